//! Tests that every agent records the same history of changes in the cluster.

use std::time::Duration;

use hickory_proto::rr::RecordType;
use net_tokio::catalog::changes::changed_at;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::{Agent, Lab, Spec, eventually, http, lab, until};

const SOON: Duration = Duration::from_secs(90);

fn spec(lab: &Lab, n: usize) -> Spec {
    let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.1{n}"));
    if n == 1 { spec.server() } else { spec.arg("-retry-join=127.0.0.11") }
}

fn put(agent: &Agent, path: &str, body: &str) {
    let reply = http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap();
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
}

/// Fetches the agent's history of cluster changes, as pairs of time and description.
fn history(agent: &Agent) -> Vec<(String, String)> {
    let all = agent.get("/v1/quorate/history").json();
    let text = |change: &Value, field: &str| change[field].as_str().unwrap().to_owned();
    all.as_array().unwrap().iter().map(|c| (text(c, "Time"), text(c, "Text"))).collect()
}

fn texts(agent: &Agent) -> Vec<String> {
    history(agent).into_iter().map(|(_, text)| text).collect()
}

fn are_same(a: &Agent, b: &Agent) {
    until("both have the same history", SOON, || {
        let a = history(a);
        let b = history(b);
        if a == b { Ok(()) } else { Err(format!("{a:#?} {b:#?}")) }
    });
}

#[test]
fn all_agents_remember_the_same() {
    let Some(lab) = lab!() else { return };
    let one = spec(&lab, 1).start();
    let mut two = spec(&lab, 2).start();
    let mut three = spec(&lab, 3).start();
    for agent in [&one, &two, &three] {
        agent.sees(&[("n1", "alive"), ("n2", "alive"), ("n3", "alive")], SOON);
        // The history omits the state at startup, so wait until the agent records changes.
        eventually("it takes notes", SOON, || {
            put(agent, "/v1/event/fire/start", "");
            texts(agent).contains(&"event start".to_owned())
        });
    }
    let web = r#"{"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}"#;
    put(&two, "/v1/agent/service/register", web);
    let is_in_dns = |agent: &Agent| agent.dig("web.service.consul", RecordType::A).answers().len();
    eventually("it is found", SOON, || is_in_dns(&three) == 1);
    let healthy = jiff::Timestamp::now().as_second();
    std::thread::sleep(Duration::from_millis(1100));
    put(&one, "/v1/event/fire/deploy", "v2");
    put(&two, "/v1/agent/check/fail/service:web?note=disk%20full", "");
    let news = [
        "web was registered on n2",
        "event deploy: v2",
        "web on n2: check 'service:web' is critical: disk full",
    ];
    for agent in [&one, &two, &three] {
        until("the news", SOON, || {
            let all = texts(agent);
            // On a slow machine, the history has begun before the last agent joins.
            let is_setup = |text: &str| text.contains("start") || text.contains("has joined");
            let found: Vec<_> = all.iter().filter(|text| !is_setup(text)).collect();
            if found == news { Ok(()) } else { Err(format!("{all:#?}")) }
        });
    }
    are_same(&one, &two);
    are_same(&one, &three);

    // `why -at` shows what DNS would have answered at an earlier time.
    assert_eq!(is_in_dns(&three), 0);
    let at = |second: i64| three.run(&["why", "web", &format!("-at={second}")]).stdout;
    assert_eq!(at(healthy), "web on n2 (127.0.0.12:80): in DNS\n");
    assert!(at(healthy + 60).contains("is critical for"), "{}", at(healthy + 60));
    let before = three.run(&["why", "web", "-at=24h"]).stderr;
    assert!(before.contains("its history begins at 20"), "{before}");

    // An agent that was stopped fetches the changes that it has missed.
    three.process.signal(Signal::TERM);
    assert!(three.process.wait(SOON).is_some(), "{}", three.tail());
    // Wait, because the history keeps only the last of two changes within a second.
    std::thread::sleep(Duration::from_millis(1100));
    put(&two, "/v1/agent/check/pass/service:web", "");
    std::thread::sleep(Duration::from_millis(1100));
    put(&two, "/v1/agent/check/fail/service:web?note=disk%20full", "");
    three = spec(&lab, 3).start();
    let passed = "web on n2: check 'service:web' is passing".to_owned();
    until("it knows what it has missed", SOON, || match texts(&three) {
        all if all.contains(&passed) => Ok(()),
        all => Err(format!("{all:#?} {:#?}", texts(&one))),
    });
    are_same(&one, &three);
    let shown = three.run(&["history", "web", "-since=1h"]).stdout;
    assert_eq!(shown.lines().filter(|line| line.contains("disk full")).count(), 2, "{shown}");
    assert!(!shown.contains("n3 has left"), "it does not offer web: {shown}");
    two.kill();
    let failed = || one.run(&["history", "web"]).stdout.contains("n2 has failed");
    eventually("the reason is there", SOON, failed);
}

#[test]
fn an_agent_that_was_away_knows_since_when() {
    let Some(lab) = lab!() else { return };
    let one = spec(&lab, 1).start();
    let mut two = spec(&lab, 2).start();
    let mut three = spec(&lab, 3).start();
    one.sees(&[("n1", "alive"), ("n2", "alive"), ("n3", "alive")], SOON);
    let web = r#"{"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}"#;
    put(&one, "/v1/agent/service/register", web);
    let is_in_dns = |agent: &Agent| agent.dig("web.service.consul", RecordType::A).answers().len();
    eventually("it is found", SOON, || is_in_dns(&three) == 1);
    eventually("they take notes", SOON, || {
        put(&one, "/v1/event/fire/start", "");
        texts(&one).contains(&"event start".to_owned())
    });
    // Changes while n3 is down must keep their real time, and not get that of its restart.
    three.kill();
    put(&one, "/v1/agent/check/fail/service:web", "");
    two.kill();
    // An agent backdates only what has happened more than 10 s before it learns of it.
    one.sees(&[("n1", "alive"), ("n2", "failed"), ("n3", "failed")], SOON);
    std::thread::sleep(Duration::from_secs(12));
    three = spec(&lab, 3).start();
    until("n3 was restarted", SOON, || match texts(&one) {
        all if all.iter().any(|text| text.starts_with("n3 ") && text.contains("restart")) => Ok(()),
        all => Err(format!("{all:#?}")),
    });
    let since = |agent: &Agent, node: &str, check: &str| {
        let checks = agent.get(&format!("/v1/health/node/{node}")).json();
        let found = checks.as_array()?.iter().find(|found| found["CheckID"] == check)?;
        let at = changed_at(found["ModifyIndex"].as_u64()?).as_secs();
        (found["Status"] == "critical").then_some(at)
    };
    for (node, check) in [("n1", "service:web"), ("n2", "serfHealth")] {
        until("both say since when", SOON, || {
            match (since(&one, node, check), since(&three, node, check)) {
                (Some(a), Some(b)) if a.abs_diff(b) <= 1 => Ok(()),
                other => Err(format!("{node} {check}: {other:?}")),
            }
        });
    }
}

#[test]
fn a_service_that_is_gone_with_its_host_is_an_outage() {
    let Some(lab) = lab!() else { return };
    let one = spec(&lab, 1).start();
    let mut two = spec(&lab, 2).start();
    one.sees(&[("n1", "alive"), ("n2", "alive")], SOON);
    eventually("it takes notes", SOON, || {
        put(&one, "/v1/event/fire/start", "");
        texts(&one).contains(&"event start".to_owned())
    });
    let says = |want: &str| {
        until("why says it", SOON, || match one.run(&["why"]).stdout {
            shown if shown.starts_with(want) => Ok(()),
            shown => Err(shown),
        });
    };
    for name in ["web", "job"] {
        put(&two, "/v1/agent/service/register", &format!("{{\"Name\": \"{name}\"}}"));
    }
    one.says("/v1/catalog/services", r#"{"consul":[],"job":[],"web":[]}"#, SOON);
    // Wait, because the history merges changes within one second.
    std::thread::sleep(Duration::from_millis(1100));
    put(&two, "/v1/agent/service/deregister/job", "");
    std::thread::sleep(Duration::from_millis(2100));
    says("All nodes and instances are healthy.");
    two.terminate();
    says("web: no instance is left for ");
    put(&one, "/v1/agent/service/register", r#"{"Name": "web"}"#);
    says("All nodes and instances are healthy.");
}
