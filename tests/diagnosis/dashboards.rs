//! Tests that the popular dashboards for Consul find their metrics, and that the values follow what
//! happens in the cluster.

use std::{io::Write as _, net::TcpStream};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use super::monitoring::SOON;
use crate::{
    acl::tokens::{MANAGEMENT, ask},
    support::{Agent, Lab, Spec, eventually, http, lab, until},
};

/// The types and names that a dashboard reads, without the prefix `consul_`. Those that quorate
/// lacks are in docs/reference/metrics.md.
type Dashboard = [(&'static str, &'static str); 3];

/// HashiCorp's "Consul Server Monitoring" for Grafana.
const GRAFANA: Dashboard = [
    ("gauge", "autopilot_healthy"),
    ("counter", "raft_apply raft_state_candidate raft_state_leader"),
    (
        "summary",
        "raft_commitTime raft_leader_lastContact dns_domain_query dns_ptr_query kvs_apply \
         txn_apply acl_ResolveToken acl_apply catalog_register catalog_deregister",
    ),
];

const NETDATA: Dashboard = [
    (
        "gauge",
        "autopilot_healthy autopilot_failure_tolerance server_isLeader raft_leader_oldestLogAge \
         raft_fsm_lastRestoreDuration runtime_alloc_bytes runtime_sys_bytes",
    ),
    (
        "counter",
        "raft_apply raft_state_candidate raft_state_leader client_rpc client_rpc_exceeded \
         client_rpc_failed",
    ),
    (
        "summary",
        "raft_thread_main_saturation raft_boltdb_logsPerBatch raft_boltdb_storeLogs kvs_apply \
         txn_apply raft_rpc_installSnapshot raft_commitTime raft_leader_lastContact",
    ),
];

const DATADOG: Dashboard = [
    ("gauge", "memberlist_health_score"),
    (
        "counter",
        "memberlist_msg_alive memberlist_msg_dead memberlist_msg_suspect memberlist_tcp_accept \
         memberlist_tcp_connect memberlist_tcp_sent memberlist_udp_received memberlist_udp_sent \
         raft_state_leader raft_state_candidate serf_events serf_member_flap serf_member_join \
         serf_member_update serf_member_left serf_member_failed",
    ),
    (
        "summary",
        "memberlist_gossip memberlist_probeNode memberlist_pushPullNode raft_commitTime \
         raft_leader_dispatchLog raft_leader_lastContact serf_coordinate_adjustment_ms \
         serf_queue_Event",
    ),
];

/// The metrics in the format that Netdata and Datadog ask for.
fn scrape(agent: &Agent) -> String {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    let request = "GET /v1/agent/metrics?format=prometheus HTTP/1.1\r\nHost: 127.0.0.1\r\n\
        Accept: text/plain;version=0.0.4\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    http::read_reply(stream).unwrap().body
}

/// The value of the first series with this name, whatever its labels.
fn value(agent: &Agent, name: &str) -> Option<f64> {
    let name = format!("consul_{name}");
    let text = scrape(agent);
    let line = text.lines().find(|line| line.split([' ', '{']).next() == Some(&name))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn is_positive(agent: &Agent, names: &str) {
    for name in names.split(' ') {
        let what = format!("{name} of {} is above 0", agent.name);
        eventually(&what, SOON, || value(agent, name) > Some(0.0));
    }
}

/// Asserts that `action` raises each of the metrics `names` at `agent`.
fn raises<T>(agent: &Agent, names: &str, action: impl FnOnce() -> T) -> T {
    let before = Vec::from_iter(names.split(' ').map(|name| (name, value(agent, name).unwrap())));
    let result = action();
    for (name, before) in before {
        let what = format!("{name} of {} rises above {before}", agent.name);
        eventually(&what, SOON, || value(agent, name) > Some(before));
    }
    result
}

fn put(agent: &Agent, path: &str, body: &Value) {
    until(path, SOON, || match ask(agent, MANAGEMENT, "PUT", path, &body.to_string()) {
        (200, _) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

fn first_server(lab: &Lab, settings: &str) -> Agent {
    let acl = format!(
        r#"acl {{ enabled = true, default_policy = "allow",
            tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
    );
    let spec = lab.agent("s1", "127.0.0.11").server();
    let server = spec.arg(format!("-hcl={acl}\n{settings}")).start();
    put(&server, "/v1/kv/ready", &json!(1));
    server
}

fn joining(lab: &Lab, name: &str, ip: &str) -> Spec {
    lab.agent(name, ip).arg("-retry-join=127.0.0.11").arg("-retry-interval=300ms")
}

#[test]
fn dashboards_for_consul_find_their_metrics_and_requests_move_them() {
    let Some(lab) = lab!() else { return };
    let leader = first_server(&lab, "");
    let client = joining(&lab, "c1", "127.0.0.21").start();

    let written = "kvs_apply_count kvs_apply_sum raft_apply raft_commitTime_count \
        raft_boltdb_storeLogs_count raft_boltdb_logsPerBatch_sum raft_leader_dispatchLog_count";
    raises(&leader, written, || put(&client, "/v1/kv/a?ttl=1h", &json!(1)));
    assert_eq!(value(&leader, "txn_apply_count"), Some(0.0));
    let set = |key| json!({ "KV": { "Verb": "set", "Key": key } });
    raises(&leader, "txn_apply_count", || put(&client, "/v1/txn", &json!([set("a"), set("b")])));
    raises(&leader, "acl_apply_count", || put(&client, "/v1/acl/policy", &json!({ "Name": "a" })));
    raises(&client, "client_rpc acl_ResolveToken_count", || client.get("/v1/kv/a"));
    raises(&client, "client_rpc_failed", || ask(&client, "unknown", "GET", "/v1/kv/a", ""));

    let external = json!({ "Node": "db", "Address": "10.0.0.1" });
    for (metric, path, body) in [
        ("catalog_register_count", "/v1/agent/service/register", json!({ "Name": "web" })),
        ("catalog_deregister_count", "/v1/agent/service/deregister/web", Value::Null),
        ("catalog_register_count", "/v1/catalog/register", external.clone()),
        ("catalog_deregister_count", "/v1/catalog/deregister", external),
    ] {
        raises(&leader, metric, || put(&leader, path, &body));
    }

    let lookup = || client.dig("s1.node.consul", RecordType::A);
    raises(&client, "dns_domain_query_count dns_domain_query_sum", lookup);
    let reverse_lookup = || client.dig("11.0.0.127.in-addr.arpa", RecordType::PTR);
    raises(&client, "dns_ptr_query_count", reverse_lookup);
    is_positive(&leader, "raft_state_candidate raft_state_leader raft_thread_main_saturation");
    is_positive(&leader, "runtime_sys_bytes raft_leader_oldestLogAge autopilot_healthy");

    let text = scrape(&leader);
    assert!(text.contains(r#"consul_dns_ptr_query{node="s1",quantile="0.99"} "#), "{text}");
    let json = leader.get("/v1/agent/metrics").json();
    for (kind, names) in [GRAFANA, NETDATA, DATADOG].concat() {
        let list = match kind {
            "gauge" => "Gauges",
            "counter" => "Counters",
            _ => "Samples",
        };
        for name in names.split(' ').map(|name| format!("consul_{name}")) {
            assert!(text.contains(&format!("\n# TYPE {name} {kind}\n")), "{name}:\n{text}");
            let is_meant = |m: &Value| m["Name"].as_str().unwrap().replace(['.', '-'], "_") == name;
            assert!(json[list].as_array().unwrap().iter().any(is_meant), "{name}: {json}");
        }
    }
}

#[test]
fn members_and_servers_that_come_and_go_move_the_metrics_for_consul() {
    let Some(lab) = lab!() else { return };
    let leader = first_server(&lab, "");
    let arrival = "serf_member_join memberlist_msg_alive memberlist_tcp_accept memberlist_tcp_sent";
    let follower =
        raises(&leader, arrival, || joining(&lab, "s2", "127.0.0.12").arg("-server").start());
    is_positive(&follower, "memberlist_tcp_connect memberlist_pushPullNode_count");
    is_positive(&follower, "raft_rpc_installSnapshot_count autopilot_healthy");
    is_positive(&leader, "memberlist_udp_sent memberlist_udp_received memberlist_probeNode_sum");
    is_positive(&leader, "serf_coordinate_adjustment_ms_sum");
    let gossiped = "serf_events memberlist_gossip_count";
    raises(&leader, gossiped, || put(&leader, "/v1/event/fire/deploy", &json!(1)));

    let config = lab.write("c1.json", "{}");
    let spec = joining(&lab, "c1", "127.0.0.21").arg(format!("-config-file={}", config.display()));
    let mut client = raises(&leader, "serf_member_join", || spec.start());
    let failure = "memberlist_msg_suspect memberlist_msg_dead serf_member_failed";
    raises(&leader, failure, || client.kill());
    assert_eq!(value(&leader, "serf_member_flap"), Some(0.0));
    let client = raises(&leader, "serf_member_flap", || spec.start());
    lab.write("c1.json", r#"{"node_meta": {"rack": "r2"}}"#);
    raises(&leader, "serf_member_update", || put(&client, "/v1/agent/reload", &Value::Null));
    raises(&leader, "serf_member_left memberlist_msg_dead", || client.put("/v1/agent/leave"));
}

#[test]
fn requests_above_a_rate_limit_count_as_exceeded() {
    let Some(lab) = lab!() else { return };
    let limits = r#"limits { request_limits { mode = "enforcing", write_rate = 1 } }"#;
    let server = first_server(&lab, limits);
    raises(&server, "client_rpc_exceeded", || {
        eventually("a write is refused", SOON, || server.put("/v1/kv/a").status == 429);
    });
}

#[test]
fn counters_and_samples_in_json_cover_an_interval_and_keep_their_totals() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("s1", "127.0.0.11").server().start();
    let read = |list: &str, name: &str| {
        let all = agent.get("/v1/agent/metrics").json();
        all[list].as_array().unwrap().iter().find(|m| m["Name"] == name).unwrap().clone()
    };
    let counter = || read("Counters", "quorate.dns_queries");
    let samples = || read("Samples", "consul.dns.domain_query");
    // The first query takes the hot path, and the others do not.
    agent.dig("s1.node.consul", RecordType::A);
    agent.dig("s1.node.consul", RecordType::TXT);
    agent.dig("11.0.0.127.in-addr.arpa", RecordType::PTR);
    agent.dig("example.test", RecordType::A);
    eventually("an interval has queries", SOON, || counter()["Count"] != 0);
    eventually("a later one has none", SOON, || counter()["Count"] == 0);
    let reverse = read("Samples", "consul.dns.ptr_query");
    for (metric, total) in [(counter(), 4), (samples(), 2), (reverse, 1)] {
        assert_eq!(metric["Total"]["Count"], total, "{metric}");
        assert_eq!(metric["Sum"].as_f64(), Some(0.0), "{metric}");
        assert!(metric["Total"]["Sum"].as_f64() > Some(0.0), "{metric}");
    }
    assert_eq!(samples()["Labels"], json!({ "node": "s1" }));
    agent.dig("s1.node.consul", RecordType::A);
    eventually("the next has one", SOON, || counter()["Count"] == 1 && samples()["Count"] == 1);
    is_positive(&agent, "serf_queue_Event_count");
}
