package clients

import (
	"fmt"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

func TestIntentions(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	mesh := a.Connect()
	leaf := get(a.Agent().ConnectCALeaf("web", nil))
	question := &api.IntentionCheck{Source: "web", Destination: "db", SourceType: "consul"}
	expect := func(isAllowed bool) {
		t.Helper()
		l.equal(get(mesh.IntentionCheck(question, nil)), isAllowed)
		caller := &api.AgentAuthorizeParams{Target: "db", ClientCertURI: leaf.ServiceURI}
		l.await(isAllowed, func() any {
			return must(a.Agent().ConnectAuthorize(caller)).Authorized
		})
	}
	rule := api.Intention{SourceName: "web", DestinationName: "db", Action: "allow"}
	rule.ID = get(mesh.IntentionCreate(&rule, nil))
	expect(true)
	rule.Action = "deny"
	must(mesh.IntentionUpdate(&rule, nil))
	expect(false)
	l.equal(get(mesh.IntentionGet(rule.ID, nil)).Action, "deny")
	must(mesh.IntentionDelete(rule.ID, nil))
	expect(true)

	rule.ID = ""
	must(mesh.IntentionUpsert(&rule, nil))
	expect(false)
	l.equal(get(mesh.IntentionGetExact("web", "db", nil)).Action, "deny")
	l.equal(len(get(mesh.Intentions(&api.QueryOptions{Filter: "Action == deny"}))), 1)
	l.equal(len(get(mesh.Intentions(&api.QueryOptions{Filter: "Action == allow"}))), 0)
	for by, want := range map[api.IntentionMatchType]int{"source": 0, "destination": 1} {
		found := get(mesh.IntentionMatch(&api.IntentionMatch{By: by, Names: []string{"db"}}, nil))
		l.equal(len(found["db"]), want)
	}
	must(mesh.IntentionDeleteExact("web", "db", nil))
	expect(true)

	entries := a.ConfigEntries()
	entry := &api.ServiceIntentionsConfigEntry{
		Kind: api.ServiceIntentions, Name: "db",
		Sources: []*api.SourceIntention{{Name: "web", Action: "deny"}},
	}
	l.equal(get(entries.CAS(entry, 0, nil)), true)
	expect(false)
	entry.Sources[0].Action = "allow"
	l.equal(get(entries.CAS(entry, 0, nil)), false)
	index := get(entries.Get(entry.Kind, "db", nil)).GetModifyIndex()
	l.equal(get(entries.DeleteCAS(entry.Kind, "db", index-1, nil)), false)
	for filter, want := range map[string]int{"": 1, "Name == db": 1, "Name == web": 0} {
		l.equal(len(get(entries.List(entry.Kind, &api.QueryOptions{Filter: filter}))), want)
	}
	l.equal(get(entries.DeleteCAS(entry.Kind, "db", index, nil)), true)
	expect(true)

	question.SourceType = "other"
	l.refused(errorOf(mesh.IntentionCheck(question, nil)), "SourceType")
}

func TestCA(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start(object{"connect": object{"enabled": true}})
	configure := func(config object) error {
		whole := &api.CAConfig{Provider: "consul", Config: config}
		return errorOf(a.Connect().CASetConfig(whole, nil))
	}
	active := func(list *api.CARootList) string {
		for _, root := range list.Roots {
			if root.Active {
				return root.RootCertPEM
			}
		}
		return ""
	}
	own := newIdentity(true)
	config := object{"RootCert": own.certificate, "PrivateKey": own.private, "LeafCertTTL": "30m"}
	l.refused(configure(config), "TTL")
	config["SkipValidate"] = true
	check(configure(config))
	l.await(own.certificate, func() any { return active(get(a.Agent().ConnectCARoots(nil))) })

	// What was read can be written back, and the CA stays.
	check(configure(get(a.Connect().CAGetConfig(nil)).Config))
	leaf := parseCertificate(get(a.Agent().ConnectCALeaf("web", nil)).CertPEM)
	check(leaf.CheckSignatureFrom(parseCertificate(own.certificate)))
	l.equal(time.Until(leaf.NotAfter).Round(30*time.Minute), 30*time.Minute)

	check(configure(object{"RootCertTTL": "20000h"}))
	root := parseCertificate(active(get(a.Connect().CARoots(nil))))
	l.equal(time.Until(root.NotAfter).Round(100*time.Hour), 20000*time.Hour)

	// The second write is based on an outdated read.
	read := get(a.Connect().CAGetConfig(nil))
	read.Config["LeafCertTTL"] = "30h"
	must(a.Connect().CASetConfig(read, nil))
	read.Config["LeafCertTTL"] = "40h"
	l.refused(errorOf(a.Connect().CASetConfig(read, nil)), "ModifyIndex")
}

func TestCentralConfig(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	expose := func(path string) api.ExposeConfig {
		paths := []api.ExposePath{{Path: path, ListenerPort: 1, LocalPathPort: 2}}
		return api.ExposeConfig{Paths: paths}
	}
	get(a.ConfigEntries().Set(&api.ProxyConfigEntry{
		Kind: api.ProxyDefaults, Name: "global", Config: object{"side": "east"},
		Expose: expose("/all"),
	}, nil))
	get(a.ConfigEntries().Set(&api.ServiceConfigEntry{
		Kind: api.ServiceDefaults, Name: "web", MaxInboundConnections: 7, LocalConnectTimeoutMs: 8,
		Expose: expose("/web"),
	}, nil))
	proxy := &api.AgentServiceConnectProxyConfig{DestinationServiceName: "web"}
	check(writeNode(a, &api.CatalogRegistration{
		Node: "first", Address: "127.0.1.1",
		Service: &api.AgentService{Kind: "connect-proxy", Service: "proxy", Port: 80, Proxy: proxy},
	}))
	for _, path := range []string{
		"catalog/service/proxy", "catalog/connect/web", "catalog/node-services/first",
		"health/service/proxy", "health/connect/web",
	} {
		l.equal(a.sides(path), "")
		l.equal(a.sides(path+"?merge-central-config"), "east")
	}
	check(a.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Kind: "connect-proxy", Name: "proxy", Port: 80, Proxy: proxy,
	}))
	config := get(a.Agent().Service("proxy", nil)).Proxy.Config
	l.equal(config["side"], "east")
	l.equal(config["max_inbound_connections"], 7)
	l.equal(config["local_connect_timeout_ms"], 8)
	exposed := func() any { return get(a.Agent().Service("proxy", nil)).Proxy.Expose.Paths[0].Path }
	l.equal(exposed(), "/web")
	must(a.ConfigEntries().Delete(api.ServiceDefaults, "web", nil))
	l.await("/all", exposed)
}

// greet starts a server that sends a word on each connection.
func (l *lab) greet(network, address, word string) {
	listener := must(net.Listen(network, address))
	l.Cleanup(func() { listener.Close() })
	go func() {
		for {
			connection, err := listener.Accept()
			if err != nil {
				return
			}
			fmt.Fprint(connection, word)
			connection.Close()
		}
	}()
}

func greeting(network, address string) string {
	connection := must(net.Dial(network, address))
	defer connection.Close()
	check(connection.SetDeadline(time.Now().Add(patience)))
	return string(must(io.ReadAll(connection)))
}

// sidecar registers a service with a sidecar, and runs that proxy.
func (l *lab) sidecar(a *agent, name string, proxy api.AgentServiceConnectProxyConfig) {
	check(a.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Name: name,
		Connect: &api.AgentServiceConnect{SidecarService: &api.AgentServiceRegistration{
			Address: "127.0.0.1", Port: freePort(), Proxy: &proxy,
			Check: &api.AgentServiceCheck{TTL: "1h", Status: "passing"},
		}},
	}))
	l.run("connect", "proxy", "-http-addr", a.address("http"), "-sidecar-for", name)
}

func TestSidecars(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	dir := t.TempDir()
	port := freePort()
	l.greet("tcp", fmt.Sprint("127.0.0.2:", port), "db")
	l.greet("unix", dir+"/mail", "mail")
	get(a.PreparedQuery().Create(&api.PreparedQueryDefinition{
		Name: "nearest", Service: api.ServiceQuery{Service: "mail"},
	}, nil))
	l.sidecar(a, "db", api.AgentServiceConnectProxyConfig{
		LocalServiceAddress: "127.0.0.2", LocalServicePort: port,
	})
	l.sidecar(a, "mail", api.AgentServiceConnectProxyConfig{LocalServiceSocketPath: dir + "/mail"})
	l.sidecar(a, "web", api.AgentServiceConnectProxyConfig{Upstreams: []api.Upstream{
		{
			DestinationType: "service", DestinationName: "db",
			LocalBindAddress: "127.0.0.3", LocalBindPort: port,
		},
		{
			DestinationType: "prepared_query", DestinationName: "nearest",
			LocalBindSocketPath: dir + "/out", LocalBindSocketMode: "0604",
		},
	}})
	l.await("db", func() any { return greeting("tcp", fmt.Sprint("127.0.0.3:", port)) })
	l.await("mail", func() any { return greeting("unix", dir+"/out") })
	l.equal(must(os.Stat(dir+"/out")).Mode().Perm(), os.FileMode(0o604))
}
