package clients

// What an ordinary program does with the client.

import (
	"context"
	"fmt"
	"net/http/httptrace"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
	apiv2 "github.com/hashicorp/consul/api/v2"
	"github.com/hashicorp/consul/api/watch"
)

const programRules = `
	key_prefix "shop/" { policy = "write" }
	session "one" { policy = "write" }`

// programToken does what a setup script does: it creates the policy if that is missing.
func programToken(a *agent) *api.ACLToken {
	if get(a.ACL().PolicyReadByName("shop", nil)) == nil {
		get(a.ACL().PolicyCreate(&api.ACLPolicy{Name: "shop", Rules: programRules}, nil))
	}
	return get(a.ACL().TokenCreate(&api.ACLToken{
		Policies:          []*api.ACLLink{{Name: "shop"}},
		ServiceIdentities: []*api.ACLServiceIdentity{{ServiceName: "shop"}},
		ExpirationTTL:     30 * 24 * time.Hour,
	}, nil))
}

// watching runs a watch, and returns a function that counts the entries of its latest result.
func watching(l *lab, client *api.Client, parameters object) func() any {
	var latest sync.Map
	plan := must(watch.Parse(parameters))
	plan.Handler = func(_ uint64, result any) { latest.Store("count", len(convert[[]any](result))) }
	go plan.RunWithClientAndHclog(client, nil)
	l.Cleanup(plan.Stop)
	return func() any {
		count, _ := latest.Load("count")
		return count
	}
}

func TestProgramRegisters(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	token := programToken(a)
	shop := a.as(token.SecretID)
	healthy := watching(l, shop, object{"type": "service", "service": "shop", "passingonly": true})
	service := &api.AgentServiceRegistration{
		Name: "shop", Port: 80, Check: &api.AgentServiceCheck{CheckID: "heartbeat", TTL: "1h"},
	}
	check(shop.Agent().ServiceRegister(service))
	l.await(0, healthy)
	check(shop.Agent().UpdateTTL("heartbeat", "ready", api.HealthPassing))
	l.await(1, healthy)
	l.equal(must(shop.Agent().Checks())["heartbeat"].Output, "ready")

	// Status 404 tells the program that it has to register again.
	check(shop.Agent().ServiceDeregister("shop"))
	l.await(0, healthy)
	l.refused(shop.Agent().UpdateTTL("heartbeat", "", api.HealthPassing), "404")
	check(shop.Agent().ServiceRegister(service))
	check(shop.Agent().PassTTL("heartbeat", "again"))
	l.await(1, healthy)
	l.equal(must(shop.Agent().Checks())["heartbeat"].Output, "again")

	other := &api.AgentServiceRegistration{Name: "bank"}
	l.refused(shop.Agent().ServiceRegister(other), "Permission denied")
	check(shop.Agent().ServiceRegisterOpts(other, api.ServiceRegisterOpts{Token: managementToken}))

	// DestinationServiceID ties a proxy to an instance, which has to be the program's own.
	proxy := &api.AgentServiceConnectProxyConfig{DestinationServiceID: "bank"}
	service.Connect = &api.AgentServiceConnect{SidecarService: &api.AgentServiceRegistration{
		Port: freePort(), Proxy: proxy, Check: &api.AgentServiceCheck{TTL: "1h"},
	}}
	l.refused(shop.Agent().ServiceRegister(service), "Permission denied")
	proxy.DestinationServiceID = "shop"
	check(shop.Agent().ServiceRegister(service))

	must(a.ACL().TokenDelete(token.AccessorID, nil))
	l.refused(shop.Agent().ServiceRegister(service), "ACL not found")
}

func TestProgramLeads(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(withACLs)
	shop := a.as(programToken(a).SecretID)
	settings := watching(l, shop, object{"type": "keyprefix", "prefix": "shop/settings/"})
	l.await(0, settings)

	lost := must(must(shop.LockOpts(&api.LockOptions{
		Key: "shop/leader", LockDelay: time.Millisecond,
	})).Lock(nil))
	session := get(shop.KV().Get("shop/leader", nil)).Session
	writeAsLeader := func() bool {
		isDone, _, _, err := shop.KV().Txn(api.KVTxnOps{
			{Verb: api.KVCheckSession, Key: "shop/leader", Session: session},
			{Verb: api.KVSet, Key: "shop/settings/a"}, {Verb: api.KVSet, Key: "shop/settings/b"},
		}, nil)
		return must(isDone, err)
	}
	l.equal(writeAsLeader(), true)
	l.await(2, settings)
	l.refused(errorOf(shop.KV().Put(&api.KVPair{Key: "bank/a"}, nil)), "Permission denied")

	// The successor uses version 2 of the client.
	v2 := must(apiv2.NewClient(&apiv2.Config{Address: a.address("http"), Token: managementToken}))
	successor := must(v2.LockKey("shop/leader"))
	elected := make(chan error, 1)
	go func() { elected <- errorOf(successor.Lock(nil)) }()
	must(a.Session().Destroy(session, nil))
	receive(lost)
	check(receive(elected))
	l.equal(writeAsLeader(), false)
	check(successor.Unlock())

	for _, isFree := range []bool{true, true, false} {
		slot := must(shop.SemaphoreOpts(&api.SemaphoreOptions{
			Prefix: "shop/slots", Limit: 2,
			SemaphoreTryOnce: !isFree, SemaphoreWaitTime: time.Second,
		}))
		l.equal(must(slot.Acquire(nil)) != nil, isFree)
	}
}

func TestProgramWatchesOverHTTP2(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	id := newIdentity(false)
	a := l.start(object{"tls": object{"https": object{
		"cert_file": l.file("cert.pem", id.certificate), "key_file": l.file("key.pem", id.private),
	}}})
	config := api.DefaultConfig()
	config.Address = "https://" + a.address("https")
	config.TLSConfig.CAPem = []byte(id.certificate)
	kv := must(api.NewClient(config)).KV()
	l.equal(must(config.HttpClient.Head("https://"+a.address("https"))).Proto, "HTTP/2.0")
	must(kv.Put(&api.KVPair{Key: "color", Value: []byte("red")}, nil))

	const watches = 50
	connections := make(chan string, watches)
	values := make(chan string, watches)
	trace := &httptrace.ClientTrace{GotConn: func(c httptrace.GotConnInfo) {
		connections <- c.Conn.LocalAddr().String()
	}}
	options := &api.QueryOptions{WaitIndex: get(kv.Get("color", nil)).ModifyIndex}
	options = options.WithContext(httptrace.WithClientTrace(context.Background(), trace))
	distinct := map[string]bool{}
	for range watches {
		go func() {
			if pair, _, err := kv.Get("color", options); pair == nil {
				values <- fmt.Sprint(err)
			} else {
				values <- string(pair.Value)
			}
		}()
		distinct[receive(connections)] = true
	}
	l.equal(len(distinct), 1)
	must(kv.Put(&api.KVPair{Key: "color", Value: []byte("blue")}, nil))
	for range watches {
		l.equal(receive(values), "blue")
	}
}
