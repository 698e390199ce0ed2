//! Tests of operator tasks: transferring leadership, replacing a server, and configuring autopilot
//! and sessions in a file.

use std::time::Duration;

use crate::support::{Agent, Lab, Spec, eventually, lab, until};

const SOON: Duration = Duration::from_secs(60);

fn server(lab: &Lab, n: usize) -> Spec {
    let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}")).arg("-server");
    spec.arg("-retry-join=127.0.0.11").arg("-retry-join=127.0.0.12").arg("-retry-interval=300ms")
}

fn put(agent: &Agent, path: &str, body: &str) -> (u16, String) {
    let reply = crate::support::http::request_with(agent.http(), "PUT", path, body.as_bytes());
    reply.map_or_else(|e| (0, e.to_string()), |r| (r.status, r.body))
}

fn is_writable(agent: &Agent) -> bool {
    put(agent, "/v1/kv/probe", "x") == (200, "true".into())
}

/// The name and the ID of the leader.
fn leader(agent: &Agent) -> (String, String) {
    until("there is a leader", SOON, || {
        let servers = agent.get("/v1/operator/raft/configuration").json();
        let servers = servers["Servers"].as_array().cloned().unwrap_or_default();
        let leader = servers
            .iter()
            .find(|s| s["Leader"] == true)
            .ok_or_else(|| "nobody leads".to_owned())?;
        let text = |name: &str| leader[name].as_str().unwrap_or_default().to_owned();
        Ok((text("Node"), text("ID")))
    })
    .0
}

#[test]
fn another_server_leads_and_a_lost_one_is_replaced() {
    let Some(lab) = lab!() else { return };
    let mut servers: Vec<Agent> =
        (11..=14).map(|n| server(&lab, n).arg("-bootstrap-expect=3").start()).collect();
    let client = lab.agent("client", "127.0.0.20").arg("-retry-join=127.0.0.12").start();
    eventually("keys can be written", SOON, || is_writable(&client));
    let voters = || client.run(&["operator", "raft", "list-peers"]).stdout.matches("true").count();
    eventually("four vote", SOON, || voters() == 4);

    let first = leader(&client);
    let done = client.run(&["operator", "raft", "transfer-leader"]);
    assert_eq!((done.code, &*done.stdout), (Some(0), "Success\n"), "{}", done.stderr);
    assert_ne!(leader(&client), first);
    let back = format!("-id={}", first.1);
    for _ in 0..2 {
        let done = client.run(&["operator", "raft", "transfer-leader", &back]);
        assert_eq!(done.code, Some(0), "{}", done.stderr);
        assert_eq!(leader(&client), first);
    }
    let wrong = client.run(&["operator", "raft", "transfer-leader", "-id=n12"]);
    assert!(wrong.stderr.contains("no server has the ID \"n12\""), "{}", wrong.stderr);

    // A living member cannot be removed.
    let alive = client.run(&["force-leave", "n14"]);
    assert_eq!(alive.code, Some(0));
    assert!(alive.stderr.contains("n14 is alive, so it stays a member"), "{}", alive.stderr);
    let place = servers.iter().position(|s| s.name != first.0).unwrap();
    let mut lost = servers.remove(place);
    lost.kill();
    let gone = (lost.name.clone(), "left".to_owned());
    eventually("the lost server has left", SOON, || client.members().contains(&gone));
    eventually("three vote", SOON, || voters() == 3);
}

/// If the former server stayed a voter, it would count against the quorum like a failed one.
#[test]
fn a_server_that_becomes_a_client_does_not_vote_any_more() {
    let Some(lab) = lab!() else { return };
    let mut servers: Vec<Agent> =
        (11..=13).map(|n| server(&lab, n).arg("-bootstrap-expect=3").start()).collect();
    let one = servers.remove(0);
    eventually("keys can be written", SOON, || is_writable(&one));
    let peers = || one.run(&["operator", "raft", "list-peers"]).stdout;
    eventually("three vote", SOON, || peers().matches("true").count() == 3);
    let mut last = servers.pop().expect("three servers");
    last.terminate();
    last.process.wait(SOON);
    let client = lab.agent("n13", "127.0.0.13").arg("-retry-join=127.0.0.11").start();
    eventually("two vote", Duration::from_secs(20), || peers().matches("true").count() == 2);
    assert!(!peers().contains("n13"), "{}", peers());
    eventually("it works as a client", SOON, || is_writable(&client));
}

#[test]
fn files_say_how_servers_replace_each_other_and_how_short_sessions_are() {
    let Some(lab) = lab!() else { return };
    let text =
        "autopilot { min_quorum = 3, cleanup_dead_servers = false }, session_ttl_min = \"2s\"";
    let spec = server(&lab, 11).arg("-bootstrap-expect=1").arg(format!("-hcl={text}"));
    let mut one = spec.start();
    let client = lab.agent("client", "127.0.0.20").arg("-retry-join=127.0.0.11").start();
    let settings = |agent: &Agent| agent.run(&["operator", "autopilot", "get-config"]).stdout;
    eventually("the settings of the file", SOON, || {
        settings(&client).starts_with("CleanupDeadServers = false\n")
    });
    assert!(settings(&client).contains("MinQuorum = 3\n"));
    let create = |ttl: &str| {
        put(
            &client,
            "/v1/session/create",
            &format!("{{\"TTL\": \"{ttl}\", \"LockDelay\": \"0s\"}}"),
        )
    };
    eventually("a short session", SOON, || create("2s").0 == 200);
    let (status, why) = create("1s");
    assert_eq!(status, 500);
    assert!(why.contains("must be between 2s and 24h"), "{why}");
    eventually("it ends by itself", SOON, || client.get("/v1/session/list").body == "[]");

    // A setting from `set-config` overrides the file, also after a restart.
    assert_eq!(client.run(&["operator", "autopilot", "set-config", "-min-quorum=1"]).code, Some(0));
    one.terminate();
    one.process.wait(SOON);
    let one = spec.start();
    eventually("keys can be written", SOON, || is_writable(&one));
    assert!(settings(&one).contains("MinQuorum = 1\n"));
}
