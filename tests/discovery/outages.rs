//! Tests of the DNS and HTTP responses, and of the diagnostics, of an agent that is cut off from
//! its cluster.

use std::{process::Command, time::Duration};

use hickory_proto::{op::ResponseCode, rr::RecordType};

use crate::support::{Agent, Lab, Spec, eventually, http, lab, require};

const SOON: Duration = Duration::from_secs(60);

/// An agent that joins the one at 127.0.0.11.
fn spec(lab: &Lab, n: usize) -> Spec {
    lab.agent(&format!("n{n}"), &format!("127.0.0.{n}")).arg("-retry-join=127.0.0.11")
}

fn put(agent: &Agent, path: &str, body: &str) -> bool {
    http::request_with(agent.http(), "PUT", path, body.as_bytes()).is_ok_and(|r| r.status == 200)
}

fn register(agent: &Agent, name: &str, tag: &str) {
    let body = format!(r#"{{"Name": "{name}", "Tags": ["{tag}"], "Port": 80}}"#);
    assert!(put(agent, "/v1/agent/service/register", &body));
}

fn instances(agent: &Agent, name: &str) -> usize {
    agent.dig(&format!("{name}.service.consul"), RecordType::A).answers().len()
}

fn age_ms(reply: &http::Reply) -> u64 {
    reply.header("x-consul-lastcontact").unwrap().parse().unwrap()
}

fn nft(rules: &str) {
    assert!(Command::new("nft").arg(rules).status().unwrap().success());
}

/// Drops the agents' packets between two groups of addresses.
fn partition(one: &str, other: &str) {
    nft("add table ip t; add chain ip t in { type filter hook input priority 0; }");
    for (from, to) in [(one, other), (other, one)] {
        nft(&format!("add rule ip t in ip saddr {{ {from} }} ip daddr {{ {to} }} drop"));
    }
}

#[test]
#[ignore = "needs namespaces and nft"]
fn an_agent_behind_a_firewall_keeps_services_and_says_that_it_is_in_doubt() {
    let Some(lab) = lab!(private) else { return };
    require(&["nft"]);
    let _server = spec(&lab, 11).server().start();
    let backend = spec(&lab, 12).start();
    let agent = spec(&lab, 13).start();
    let strict = spec(&lab, 14).arg(r#"-hcl=dns_config { max_stale = "1s" }"#).start();
    register(&backend, "web", "a");
    register(&backend, "db", "primary");
    register(&strict, "db", "replica");
    eventually("all instances", SOON, || instances(&agent, "db") + instances(&strict, "db") == 4);

    partition("127.0.0.11, 127.0.0.12", "127.0.0.13, 127.0.0.14");
    eventually("it prefers the instance that it hears", SOON, || instances(&agent, "db") == 1);
    assert_eq!(instances(&agent, "web"), 1);
    assert_eq!(instances(&agent, "primary.db"), 1);
    eventually("max_stale has passed", SOON, || {
        strict.dig("web.service.consul", RecordType::A).code() == ResponseCode::ServFail
    });
    let reply = agent.get("/v1/health/service/web?passing");
    assert!(age_ms(&reply) > 0 && reply.body.contains("presumed alive"), "{}", reply.body);
    assert_eq!(agent.metric("in_doubt"), 1);
    for command in [&["doctor"][..], &["why"], &["why", "web"]] {
        let output = agent.run(command);
        assert!(output.stdout.contains("in doubt"), "{output:?}");
    }

    nft("flush ruleset");
    eventually("all is back", SOON, || {
        agent.metric("in_doubt") == 0 && instances(&agent, "db") == 2
    });
    assert_eq!(age_ms(&agent.get("/v1/health/service/web?consistent")), 0);
}

#[test]
#[ignore = "needs namespaces and nft"]
fn stale_reads_avoid_a_server_that_lags_and_tell_their_age() {
    let Some(lab) = lab!(private) else { return };
    require(&["nft"]);
    let start = |n| spec(&lab, n).arg("-server").arg("-bootstrap-expect=3").start();
    let mut servers = [11, 12, 13].map(start);
    eventually("a write", SOON, || put(&servers[0], "/v1/kv/a", "old"));
    let leader = servers[0].get("/v1/status/leader").body;
    let ip = |agent: &Agent| agent.gossip().ip().to_string();
    servers.sort_by_key(|server| leader.contains(&ip(server)));
    let [follower, other, leader] = &mut servers;
    follower.says("/v1/kv/a?stale&raw", "old", SOON);
    let watch = format!("/v1/kv/a?stale&raw&index={}", follower.get("/v1/kv/a?stale").index());

    // Cut the follower off from the leader: it gets no Raft entries, and reaches the leader only
    // through the third server.
    partition(&ip(follower), &ip(leader));
    eventually("another write", SOON, || put(other, "/v1/kv/a", "new"));
    follower.says("/v1/kv/a?stale&raw", "new", SOON);
    assert_eq!(follower.get(&watch).body, "new");

    other.kill();
    leader.kill();
    eventually("an old answer", SOON, || age_ms(&follower.get("/v1/kv/a?stale")) > 2000);
    let reply = follower.get("/v1/kv/a?max_stale=1h");
    assert_eq!((reply.status, reply.header("x-consul-knownleader")), (200, Some("false")));
    assert_eq!(follower.get("/v1/kv/a?max_stale=1s").status, 500);
}

#[test]
fn a_client_that_has_left_gives_errors_until_it_has_joined_again() {
    let Some(lab) = lab!() else { return };
    let server_spec = spec(&lab, 11).server();
    let client_spec = spec(&lab, 12).arg("-retry-interval=1h");
    let mut server = server_spec.start();
    let mut client = client_spec.start();
    register(&server, "web", "a");
    eventually("the instance", SOON, || instances(&client, "web") == 1);
    assert_eq!(client.run(&["leave"]).code, Some(0));
    client.kill();
    server.kill();

    let client = client_spec.start();
    assert_eq!(client.dig("web.service.consul", RecordType::A).code(), ResponseCode::ServFail);
    assert_eq!(client.get("/v1/catalog/services").status, 500);
    let _server = server_spec.start();
    eventually("it does not wait for retry_interval", SOON, || instances(&client, "web") == 1);
}
