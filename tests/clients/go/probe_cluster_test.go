package clients

import (
	"encoding/base64"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

// Values of AgentMember.Status.
const (
	memberLeft   = 3
	memberFailed = 4
)

func (a *agent) memberStatus(name string, isWAN bool) any {
	for _, member := range must(a.Agent().Members(isWAN)) {
		if member.Name == name {
			return member.Status
		}
	}
	return nil
}

func TestMembers(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	client := l.launch(object{"node_name": "two", "server": false})
	check(a.Agent().Join(client.address("serf_lan"), false))
	l.await(2, func() any { return len(must(a.Agent().Members(false))) })
	l.equal(len(must(a.Agent().MembersOpts(api.MembersOpts{Filter: "Name == two"}))), 1)
	check(client.Agent().Leave())
	l.await(memberLeft, func() any { return a.memberStatus("two", false) })
	check(a.Agent().ForceLeavePrune("two"))
	l.await(nil, func() any { return a.memberStatus("two", false) })
}

func TestServers(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	one := l.start()
	operator := one.Operator()
	config := must(operator.AutopilotGetConfiguration(nil))
	config.CleanupDeadServers = false
	config.ServerStabilizationTime = api.NewReadableDuration(100 * time.Millisecond)
	l.equal(must(operator.AutopilotCASConfiguration(config, nil)), true)
	l.equal(must(operator.AutopilotCASConfiguration(config, nil)), false)
	servers := map[string]*agent{}
	for _, name := range []string{"two", "three", "four"} {
		servers[name] = l.launch(object{"node_name": name})
		check(servers[name].Agent().Join(one.address("serf_lan"), false))
	}
	l.await(4, func() any { return len(must(operator.AutopilotState(nil)).Voters) })
	l.await(1, func() any { return must(operator.AutopilotServerHealth(nil)).FailureTolerance })
	for _, threshold := range []time.Duration{time.Nanosecond, time.Minute} {
		config.LastContactThreshold = api.NewReadableDuration(threshold)
		check(operator.AutopilotSetConfiguration(config, nil))
		isHealthy := func() any { return must(operator.AutopilotServerHealth(nil)).Healthy }
		l.await(threshold == time.Minute, isHealthy)
	}
	ids := map[string]string{}
	for _, server := range must(operator.RaftGetConfiguration(nil)).Servers {
		ids[server.Node] = server.ID
	}
	l.await(true, func() any { return must(operator.RaftLeaderTransfer(ids["two"], nil)).Success })
	l.await(servers["two"].address("server"), func() any { return must(one.Status().Leader()) })

	peers := func() any { return len(must(one.Status().Peers())) }
	servers["four"].kill()
	l.await(nil, func() any { return operator.RaftRemovePeerByID(ids["four"], nil) })
	l.await(3, peers)
	servers["three"].kill()
	address := servers["three"].address("server")
	l.await(nil, func() any { return operator.RaftRemovePeerByAddress(address, nil) })
	l.await(2, peers)

	must(one.KV().Put(&api.KVPair{Key: "a"}, nil))
	stale := &api.QueryOptions{AllowStale: true}
	readStale := func() any { return get(one.KV().Get("a", stale)).Key }
	l.await("a", readStale)
	servers["two"].kill()
	l.refused(errorOf(one.KV().Get("a", &api.QueryOptions{RequireConsistent: true})), "leader")
	l.await("a", readStale)
}

func gossipKey(letter string) string {
	return base64.StdEncoding.EncodeToString([]byte(strings.Repeat(letter, 32)))
}

func TestDatacenters(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	shared := object{
		"encrypt": gossipKey("a"), "primary_datacenter": "dc1",
		"gossip_wan": object{"probe_interval": "1s", "probe_timeout": "500ms"},
	}
	a := l.start(shared)
	far := l.start(shared, object{"datacenter": "dc2", "node_name": "two"})
	check(a.Agent().Join(far.address("serf_wan"), true))
	l.await("[dc1 dc2]", func() any { return must(a.Catalog().Datacenters()) })
	l.await(2, func() any { return len(must(a.Coordinate().Datacenters())) })
	there := &api.WriteOptions{Datacenter: "dc2"}
	l.await(nil, func() any { return errorOf(a.KV().Put(&api.KVPair{Key: "a"}, there)) })
	l.equal(get(far.KV().Keys("", "", nil)), "[a]")

	check(writeNode(a, &api.CatalogRegistration{
		Datacenter: "dc2", Node: "east", Address: "127.0.1.1",
		Service: &api.AgentService{Service: "db"},
	}))
	for _, failover := range []api.QueryFailoverOptions{
		{NearestN: 1},
		{Datacenters: []string{"dc2"}},
		{Targets: []api.QueryFailoverTarget{{Datacenter: "dc2"}}},
	} {
		id := get(a.PreparedQuery().Create(&api.PreparedQueryDefinition{
			Name: "q" + uuid(), Service: api.ServiceQuery{Service: "db", Failover: failover},
		}, nil))
		l.equal(get(a.PreparedQuery().Execute(id, nil)).Datacenter, "dc2")
	}
	l.equal(far.sides("catalog/nodes"), "east")
	must(a.Catalog().Deregister(&api.CatalogDeregistration{Datacenter: "dc2", Node: "east"}, nil))
	l.equal(far.sides("catalog/nodes"), "")

	service := freePort()
	l.greet("tcp", local(service), "mail")
	l.sidecar(far, "mail", api.AgentServiceConnectProxyConfig{LocalServicePort: service})
	upstream := api.Upstream{DestinationName: "mail", Datacenter: "dc2", LocalBindPort: freePort()}
	l.sidecar(a, "web", api.AgentServiceConnectProxyConfig{Upstreams: []api.Upstream{upstream}})
	l.await("mail", func() any { return greeting("tcp", local(upstream.LocalBindPort)) })

	check(a.Operator().KeyringInstall(gossipKey("b"), nil))
	check(a.Operator().KeyringUse(gossipKey("b"), nil))
	check(a.Operator().KeyringRemove(gossipKey("a"), nil))
	l.equal(len(must(a.Operator().KeyringList(nil))), 3)
	rings := must(far.Operator().KeyringList(&api.QueryOptions{LocalOnly: true}))
	l.equal(len(rings), 1)
	l.equal(sortedKeys(rings[0].Keys), []string{gossipKey("b")})

	far.kill()
	l.await(memberFailed, func() any { return a.memberStatus("two.dc2", true) })
	check(a.Agent().ForceLeaveOpts("two.dc2", api.ForceLeaveOpts{WAN: true}))
	l.await(memberLeft, func() any { return a.memberStatus("two.dc2", true) })
}
