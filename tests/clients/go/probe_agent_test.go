package clients

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"testing"

	"github.com/hashicorp/consul/api"
)

func TestAgent(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	l.equal(must(a.Agent().NodeName()), "one")
	l.equal(must(a.Agent().Host())["Memory"] != nil, true)
	l.await(true, func() any { return len(must(a.Agent().Metrics()).Gauges) > 0 })
	l.refused(errorOf(a.Agent().MembersOpts(api.MembersOpts{Segment: "other"})), "segment")

	l.refused(errorOf(a.Agent().Monitor("loud", nil, nil)), "loud")
	log := must(a.Agent().MonitorJSON("debug", nil, nil))
	service := `service { name = "web" tags = ["blue"] }`
	check(os.WriteFile(a.configDir+"/web.hcl", []byte(service), 0o600))
	check(a.Agent().Reload())
	l.equal(sortedKeys(must(a.Agent().Services())), "[web]")
	l.equal(json.Valid([]byte(receive(log))), true)

	for _, event := range []api.UserEvent{
		{Name: "other"},
		{Name: "deploy", NodeFilter: "two"},
		{Name: "deploy", ServiceFilter: "db"},
		{Name: "deploy", ServiceFilter: "web", TagFilter: "red"},
		{Name: "deploy", ServiceFilter: "web", TagFilter: "blue", Payload: []byte{7}},
	} {
		get(a.Event().Fire(&event, nil))
	}
	l.await("[7]", func() any { return get(a.Event().List("deploy", nil))[0].Payload })
	l.equal(must(a.Agent().Version())["HumanVersion"] != nil, true)
}

func TestLocalServices(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	a := l.start()
	own := a.Agent()
	web := &api.AgentServiceRegistration{
		ID: "web-1", Name: "web", EnableTagOverride: true,
		Checks: api.AgentServiceChecks{{CheckID: "first", TTL: "1h", Status: "passing"}},
	}
	check(own.ServiceRegister(web))
	check(own.ServiceRegister(&api.AgentServiceRegistration{Name: "db"}))
	l.equal(sortedKeys(must(own.ServicesWithFilter("Service == db"))), "[db]")
	expect := func(status string) {
		t.Helper()
		_, byID, err := own.AgentHealthServiceByID("web-1")
		l.equal(must(byID, err).AggregatedStatus, status)
		_, byName, err := own.AgentHealthServiceByName("web")
		l.equal(must(byName, err)[0].AggregatedStatus, status)
	}
	second := &api.AgentCheckRegistration{ID: "second", Name: "Second", ServiceID: "web-1"}
	second.TTL = "1h"
	check(own.CheckRegister(second))
	expect("critical")
	l.equal(sortedKeys(must(own.ChecksWithFilter("Status == critical"))), "[second]")
	check(own.CheckDeregister("second"))
	expect("passing")
	check(own.CheckRegister(second))
	check(own.ServiceRegister(web))
	expect("critical")
	check(own.ServiceRegisterOpts(web, api.ServiceRegisterOpts{ReplaceExistingChecks: true}))
	expect("passing")

	check(own.EnableServiceMaintenance("web-1", "deploy"))
	check(own.EnableNodeMaintenance("reboot"))
	expect("maintenance")
	l.equal(must(own.Checks())["_service_maintenance:web-1"].Notes, "deploy")
	l.equal(must(own.Checks())["_node_maintenance"].Notes, "reboot")
	check(own.DisableServiceMaintenance("web-1"))
	check(own.DisableNodeMaintenance())
	expect("passing")

	old := &api.QueryOptions{WaitHash: get(own.Service("db", nil)).ContentHash}
	moved := &api.AgentServiceRegistration{Name: "db", SocketPath: "/run/db"}
	l.equal(during(
		func() { check(own.ServiceRegister(moved)) },
		func() string { return get(own.Service("db", old)).SocketPath },
	), "/run/db")

	check(writeNode(a, &api.CatalogRegistration{
		Node: "one", SkipNodeUpdate: true,
		Service: &api.AgentService{ID: "web-1", Service: "web", Tags: []string{"primary"}},
	}))
	l.await("127.0.0.1", func() any { return a.dig("A primary.web.service") })
}

// checkTarget is healthy for gRPC, and for one particular HTTP request.
func checkTarget(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	request := fmt.Sprintf("%s %s %s %s", r.Method, r.TLS.ServerName, r.Header["Color"], body)
	switch {
	case r.URL.Path == "/grpc.health.v1.Health/Check":
		w.Header().Set("Content-Type", "application/grpc")
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
		const serving = "\x00\x00\x00\x00\x02\x08\x01"
		fmt.Fprint(w, serving)
	case request != "POST web.test [blue] ping":
		http.Error(w, request, http.StatusBadRequest)
	}
}

func answerDatagrams(socket net.PacketConn) {
	for {
		_, from, err := socket.ReadFrom(make([]byte, 1))
		if err != nil {
			return
		}
		socket.WriteTo([]byte("."), from)
	}
}

func TestChecks(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	server := l.serveTLS(newIdentity(false), checkTarget)
	at := server.Listener.Addr().String()
	udp := must(net.ListenPacket("udp", "127.0.0.1:0"))
	defer udp.Close()
	go answerDatagrams(udp)
	a := l.start(object{"enable_script_checks": true})
	addNodes(l, a)
	// Each check starts with a warning, so that both results are a change.
	wanted := map[string]string{}
	for want, checks := range map[string][]api.AgentServiceCheck{
		"passing": {
			{
				HTTP: server.URL, Method: "POST",
				Header: http.Header{"Color": {"blue"}}, Body: "ping",
				TLSServerName: "web.test", TLSSkipVerify: true,
			},
			{TCP: at},
			{UDP: udp.LocalAddr().String()},
			{GRPC: at, GRPCUseTLS: true, TLSSkipVerify: true},
			{H2PING: at, H2PingUseTLS: true, TLSSkipVerify: true},
			{Args: []string{"sleep", "1"}},
			{AliasNode: "east", AliasService: "web"},
		},
		"critical": {
			{HTTP: server.URL, TLSSkipVerify: true},
			{TCP: at, TCPUseTLS: true},
			{GRPC: at},
			{Args: []string{"sleep", "5"}, Timeout: "100ms"},
			{AliasNode: "east", AliasService: "missing"},
			{TTL: "1s"},
		},
	} {
		for i, c := range checks {
			name := fmt.Sprint(want, i)
			c.Status = "warning"
			if c.TTL == "" && c.AliasNode == "" {
				c.Interval = "1s"
			}
			registration := &api.AgentCheckRegistration{Name: name, AgentServiceCheck: c}
			check(a.Agent().CheckRegister(registration))
			wanted[name] = want
		}
	}
	l.await(wanted, func() any {
		got := map[string]string{}
		for name, c := range must(a.Agent().Checks()) {
			got[name] = c.Status
		}
		return got
	})
}

// The target answers one probe at a time. When a probe arrives, the one before it has counted.
func TestCheckThresholds(t *testing.T) {
	l := newLab(t)
	defer l.finish()
	probes := make(chan chan int, 100)
	server := l.serveTLS(newIdentity(false), func(w http.ResponseWriter, r *http.Request) {
		answer := make(chan int, 1)
		probes <- answer
		select {
		case status := <-answer:
			w.WriteHeader(status)
		case <-r.Context().Done():
		}
	})
	own := l.start().Agent()
	definition := &api.AgentServiceCheck{
		HTTP: server.URL, TLSSkipVerify: true, Interval: "1s", Timeout: "1m",
		SuccessBeforePassing: 2, FailuresBeforeWarning: 2, FailuresBeforeCritical: 3,
	}
	check(own.ServiceRegister(&api.AgentServiceRegistration{Name: "web", Check: definition}))
	var got []string
	probe := receive(probes)
	for _, status := range []int{200, 500, 500, 500, 200, 200} {
		probe <- status
		probe = receive(probes)
		got = append(got, must(own.Checks())["service:web"].Status)
	}
	l.equal(got, "[passing passing warning critical critical passing]")
}
