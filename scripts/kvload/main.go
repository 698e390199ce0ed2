// Command kvload is the load generator of scripts/compare-kv. It sends KV requests to Consul's
// HTTP API, or to etcd's gRPC API through etcd's own client, and prints its results as JSON.
//
// Each caller sends its next request when it has the previous answer. Over HTTP, each caller has a
// connection. Over gRPC, all callers share one, as in any program that uses etcd's client.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const requestTimeout = 30 * time.Second

// A store writes keys, and reads them linearizably. Reading a missing key is an error.
type store interface {
	write(ctx context.Context, key, value string) error
	read(ctx context.Context, key string) error
}

type consul struct {
	client *http.Client
	url    string
}

func (c consul) write(ctx context.Context, key, value string) error {
	return c.send(ctx, http.MethodPut, key, strings.NewReader(value))
}

func (c consul) read(ctx context.Context, key string) error {
	return c.send(ctx, http.MethodGet, key+"?consistent", nil)
}

func (c consul) send(ctx context.Context, method, path string, body io.Reader) error {
	request, err := http.NewRequestWithContext(ctx, method, c.url+path, body)
	if err != nil {
		return err
	}
	response, err := c.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if _, err := io.Copy(io.Discard, response.Body); err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

type etcd struct {
	client *clientv3.Client
}

func (e etcd) write(ctx context.Context, key, value string) error {
	_, err := e.client.Put(ctx, key, value)
	return err
}

func (e etcd) read(ctx context.Context, key string) error {
	response, err := e.client.Get(ctx, key)
	if err == nil && response.Count != 1 {
		return fmt.Errorf("%s is missing", key)
	}
	return err
}

func connect(api, address string, callers int) (store, error) {
	switch api {
	case "consul":
		transport := &http.Transport{MaxIdleConnsPerHost: callers}
		return consul{&http.Client{Transport: transport}, "http://" + address + "/v1/kv/"}, nil
	case "etcd":
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{address}})
		return etcd{client}, err
	}
	return nil, fmt.Errorf("unknown -api %q; use consul or etcd", api)
}

// A load numbers its requests from 0, and sends them for as long as goesOn allows.
type load struct {
	goesOn func(number int64) bool
	send   func(ctx context.Context, number int64) error
}

type result struct {
	Requests int     `json:"requests"`
	Errors   int     `json:"errors"`
	Seconds  float64 `json:"seconds"`
	P99      float64 `json:"p99"`
}

func (l load) run(callers int) (result, error) {
	var next atomic.Int64
	var group sync.WaitGroup
	latencies := make([][]time.Duration, callers)
	failures := make([][]error, callers)
	began := time.Now()
	for caller := range callers {
		group.Go(func() {
			for number := next.Add(1) - 1; l.goesOn(number); number = next.Add(1) - 1 {
				ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
				sent := time.Now()
				if err := l.send(ctx, number); err != nil {
					failures[caller] = append(failures[caller], err)
				} else {
					latencies[caller] = append(latencies[caller], time.Since(sent))
				}
				cancel()
			}
		})
	}
	group.Wait()
	seconds := time.Since(began).Seconds()
	all := slices.Concat(latencies...)
	failed := slices.Concat(failures...)
	if len(all) == 0 {
		first := errors.Join(failed[:min(1, len(failed))]...)
		return result{}, fmt.Errorf("no request has succeeded: %v", first)
	}
	slices.Sort(all)
	return result{len(all), len(failed), seconds, all[len(all)*99/100].Seconds()}, nil
}

func main() {
	api := flag.String("api", "consul", "consul or etcd")
	address := flag.String("address", "127.0.0.1:8500", "the server")
	operation := flag.String("operation", "write", "write, read, or fill, which writes each key once")
	callers := flag.Int("callers", 16, "requests at a time")
	duration := flag.Duration("duration", 3*time.Second, "how long write and read go on")
	size := flag.Int("size", 100, "bytes of a value")
	keys := flag.Int64("keys", 1000, "number of keys")
	flag.Parse()
	if *callers < 1 || *keys < 1 || *size < 0 {
		log.Fatal("-callers and -keys must be at least 1, and -size at least 0")
	}
	target, err := connect(*api, *address, *callers)
	if err != nil {
		log.Fatal(err)
	}

	value := strings.Repeat("x", *size)
	key := func(number int64) string { return fmt.Sprintf("app/%07d", number%*keys) }
	write := func(ctx context.Context, n int64) error { return target.write(ctx, key(n), value) }
	read := func(ctx context.Context, n int64) error { return target.read(ctx, key(n)) }
	end := time.Now().Add(*duration)
	hasTime := func(int64) bool { return time.Now().Before(end) }
	hasKeys := func(number int64) bool { return number < *keys }
	loads := map[string]load{"write": {hasTime, write}, "read": {hasTime, read}, "fill": {hasKeys, write}}
	chosen, isKnown := loads[*operation]
	if !isKnown {
		log.Fatalf("unknown -operation %q; use write, read or fill", *operation)
	}

	measured, err := chosen.run(*callers)
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(measured)
	}
	if err != nil {
		log.Fatal(err)
	}
}
