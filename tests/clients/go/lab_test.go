package clients

// Starts agents, and has the assertions of all tests.

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/miekg/dns"
)

const (
	managementToken = "5d1c0b0e-7a52-4c0f-9d3e-000000000001"
	// patience limits every wait. Only a failing test reaches it.
	patience = 40 * time.Second
)

type object = map[string]any

var withACLs = object{"acl": object{
	"enabled":        true,
	"default_policy": "deny",
	"tokens":         object{"initial_management": managementToken},
}}

func TestMain(m *testing.M) {
	if os.Getenv("QUORATE_BIN") == "" {
		fmt.Fprintln(os.Stderr, "set QUORATE_BIN to the absolute path of the quorate binary")
		os.Exit(2)
	}
	// The client would take the address and the token of a real cluster from the environment.
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "CONSUL_") {
			check(os.Unsetenv(name))
		}
	}
	// The tests mostly wait, so the number of CPUs is too low a default.
	check(flag.Set("test.parallel", "10"))
	os.Exit(m.Run())
}

// check, must and get end the test after an error. They panic, because Go cannot pass a
// *testing.T together with the results of a call. lab.finish reports the panic as a failure.
func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func get[T, Meta any](value T, _ Meta, err error) T { return must(value, err) }

// errorOf returns the last result of a call.
func errorOf(results ...any) error {
	err, _ := results[len(results)-1].(error)
	return err
}

type lab struct {
	*testing.T
	sent sync.Map
}

func newLab(t *testing.T) *lab {
	t.Parallel()
	return &lab{T: t}
}

// finish must be deferred. It checks that the test has sent all that inventory.txt names it for.
func (l *lab) finish() {
	if cause := recover(); cause != nil {
		var places []string
		for depth := 1; depth < 12; depth++ {
			if _, file, line, _ := runtime.Caller(depth); strings.HasSuffix(file, "_test.go") {
				places = append(places, fmt.Sprintf("%s:%d", filepath.Base(file), line))
			}
		}
		l.Errorf("%v %v", cause, places)
	}
	if l.Failed() {
		return
	}
	for item, v := range table() {
		if _, isSent := l.sent.Load(item); v.test == l.Name() && !isSent {
			l.Errorf("inventory.txt names this test, but it does not send: %s", item)
		}
	}
}

// equal compares values as fmt.Sprint shows them.
func (l *lab) equal(got, want any) {
	l.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		l.Errorf("got %v, want %v", got, want)
	}
}

func (l *lab) contains(text, part string) {
	l.Helper()
	if !strings.Contains(text, part) {
		l.Errorf("got %.300q, want %q in it", text, part)
	}
}

func (l *lab) refused(err error, words string) {
	l.Helper()
	var broken net.Error
	if err == nil || errors.As(err, &broken) {
		l.Errorf("got %v, want a refusal", err)
		return
	}
	l.contains(strings.ToLower(err.Error()), strings.ToLower(words))
}

// await repeats a read until it returns the wanted value. Until then, the read may also fail.
func (l *lab) await(want any, read func() any) {
	l.Helper()
	attempt := func() (got any) {
		defer func() {
			if cause := recover(); cause != nil {
				got = cause
			}
		}()
		return read()
	}
	for end := time.Now().Add(patience); ; time.Sleep(50 * time.Millisecond) {
		got := attempt()
		if fmt.Sprint(got) == fmt.Sprint(want) {
			return
		}
		if time.Now().After(end) {
			l.Fatalf("still got %v, want %v", got, want)
		}
	}
}

func receive[T any](from <-chan T) T {
	select {
	case value := <-from:
		return value
	case <-time.After(patience):
		panic("nothing has arrived")
	}
}

func uuid() string {
	b := make([]byte, 16)
	must(rand.Read(b))
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

var usedPorts atomic.Int32

// freePort stays below the ephemeral ports, which a connection could take before the agent binds.
func freePort() int {
	for range 1000 {
		port := 22000 + int(usedPorts.Add(1))
		if listener, err := net.Listen("tcp", local(port)); err == nil {
			check(listener.Close())
			return port
		}
	}
	panic("no port is free; is the loopback interface up?")
}

func local(port int) string { return fmt.Sprint("127.0.0.1:", port) }

// file writes a file that exists until the end of the test.
func (l *lab) file(name, content string) string {
	path := filepath.Join(l.TempDir(), name)
	check(os.WriteFile(path, []byte(content), 0o600))
	return path
}

// run starts the binary, and returns a function that kills it before the end of the test does.
func (l *lab) run(arguments ...string) (kill func()) {
	var log strings.Builder
	command := exec.Command(os.Getenv("QUORATE_BIN"), arguments...)
	command.Stdout = &log
	command.Stderr = &log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(command.Start())
	kill = sync.OnceFunc(func() {
		// The process may have ended already, and Wait reports the signal as an error.
		_ = command.Process.Kill()
		_ = command.Wait()
	})
	l.Cleanup(func() {
		kill()
		if l.Failed() {
			l.Logf("the log of %v ends with:\n%s", arguments, log.String()[max(0, log.Len()-1000):])
		}
	})
	return kill
}

// An agent is a process, and a client for it that has the management token.
type agent struct {
	*api.Client
	http      *http.Client
	ports     map[string]int
	configDir string
	kill      func()
}

// start runs a single server, and waits until it leads.
func (l *lab) start(settings ...object) *agent {
	l.Helper()
	a := l.launch(append(settings, object{"bootstrap": true})...)
	l.await(1, func() any { return len(get(a.Catalog().Service("consul", "", nil))) })
	l.await(nil, func() any { return errorOf(a.KV().Delete("ready", nil)) })
	return a
}

// launch runs an agent, and waits until it answers. By default, it is the server "one".
func (l *lab) launch(settings ...object) *agent {
	l.Helper()
	a := &agent{ports: map[string]int{"grpc_tls": -1}}
	for _, name := range []string{"http", "dns", "serf_lan", "serf_wan", "server"} {
		a.ports[name] = freePort()
	}
	config := object{
		"node_name": "one", "server": true, "bind_addr": "127.0.0.1", "ports": a.ports,
		"data_dir": l.TempDir(), "disable_update_check": true,
	}
	for _, more := range settings {
		maps.Copy(config, more)
	}
	if config["tls"] != nil {
		a.ports["https"] = freePort()
	}
	a.configDir = filepath.Dir(l.file("agent.json", string(must(json.Marshal(config)))))
	a.kill = l.run("agent", "-config-dir", a.configDir)
	a.http = &http.Client{Transport: recorder{&http.Transport{}, &l.sent}, Timeout: patience}
	a.Client = a.as(managementToken)
	l.await(nil, func() any { return errorOf(a.http.Head("http://" + a.address("http"))) })
	return a
}

func (a *agent) address(port string) string { return local(a.ports[port]) }

// as returns a client with another token.
func (a *agent) as(token string) *api.Client {
	config := api.Config{Address: a.address("http"), Token: token, HttpClient: a.http}
	return must(api.NewClient(&config))
}

// send makes a request such as "GET /v1/kv/a?raw", for tests that go through a list of routes.
func (a *agent) send(line, body string) (status int, answer string) {
	method, path, _ := strings.Cut(line, " ")
	url := "http://" + a.address("http") + path
	request := must(http.NewRequest(method, url, strings.NewReader(body)))
	request.Header.Set("X-Consul-Token", managementToken)
	response := must(a.http.Do(request))
	defer response.Body.Close()
	return response.StatusCode, string(must(io.ReadAll(response.Body)))
}

// records asks a question such as "A web.service", whose name is below "consul.".
func (a *agent) records(question string) []dns.RR {
	recordType, name, _ := strings.Cut(question, " ")
	message := new(dns.Msg).SetQuestion(name+".consul.", dns.StringToType[recordType])
	client := dns.Client{Timeout: patience}
	return get(client.Exchange(message, a.address("dns"))).Answer
}

// dig returns the distinct data of the records, sorted. Of SRV records, it shows weight and port.
func (a *agent) dig(question string) string {
	var all []string
	for _, record := range a.records(question) {
		if srv, ok := record.(*dns.SRV); ok {
			all = append(all, fmt.Sprint(srv.Weight, srv.Port))
		} else {
			all = append(all, dns.Field(record, 1))
		}
	}
	slices.Sort(all)
	return strings.Join(slices.Compact(all), ", ")
}
