//! Tests the size limits of the member list and the catalog, and a catalog whose records are packed
//! (kept encoded, to save memory).

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use super::{SOON, accepted, put, refused, text};
use crate::support::{Agent, Lab, eventually, lab};

/// A catalog size limit so low that the agent saves memory, by keeping records encoded, as soon as
/// the catalog has 1 KiB.
const SMALL_CATALOG: &str = "catalog_max_size = 65536";

fn client(lab: &Lab, n: u8, limits: &str, join: &Agent) -> Agent {
    let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.1{n}"));
    let spec = spec.arg(format!("-retry-join={}", join.gossip()));
    spec.arg(format!("-hcl=limits {{ {limits} }}")).start()
}

fn service(name: &str, id: u8, tag: &str) -> super::Request {
    let check = json!({"TTL": "1h", "Status": "passing"});
    let address = format!("10.9.0.{id}");
    let id = format!("{name}{id}");
    let body = json!({"Name": name, "ID": id, "Address": address, "Tags": [tag], "Check": check});
    put("agent/service/register", &body)
}

#[test]
fn an_agent_with_lower_limits_names_the_settings() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("one", "127.0.0.10").server().start();
    let small = client(&lab, 1, &format!("max_members = 2 {SMALL_CATALOG}"), &server);
    eventually("it has joined", SOON, || small.members().len() == 2);
    refused(&small, "service", &service("big", 0, &text(62_000)), "limits.catalog_max_size");
    for id in 0..2 {
        accepted(&server, "service", &service("big", id, &text(40_000)));
    }
    small.line("raise limits.catalog_max_size)", SOON);
    let _third = client(&lab, 2, "", &server);
    small.line("raise limits.max_members)", SOON);
    assert_eq!(small.members().len(), 2);
    let server = lab.agent("two", "127.0.0.13").arg(format!("-retry-join={}", server.gossip()));
    let _second = server.arg("-server").start();
    eventually("a server gets a place", SOON, || small.members().len() == 3);
    let findings = small.get("/v1/quorate/doctor").json().to_string();
    assert!(findings.contains("limits.max_members is reached"), "{findings}");
}

#[test]
fn one_node_that_exceeds_the_catalog_limit_is_reported() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("one", "127.0.0.10").server().start();
    for id in 0..4 {
        accepted(&server, "service", &service("big", id, &text(40_000)));
    }
    client(&lab, 1, SMALL_CATALOG, &server).line("raise limits.catalog_max_size)", SOON);
}

#[test]
fn a_full_leader_keeps_the_sessions_of_nodes_that_it_lacks() {
    let Some(lab) = lab!() else { return };
    let spec = || lab.agent("one", "127.0.0.10").server();
    let mut server = spec().start();
    let clients = [1, 2].map(|n| client(&lab, n, "", &server));
    for client in &clients {
        eventually("a session", SOON, || client.put("/v1/session/create").status == 200);
    }
    server.kill();
    let server = spec().arg("-hcl=limits { max_members = 2 }").start();
    server.line("raise limits.max_members)", SOON);
    eventually("it leads", SOON, || server.get("/v1/session/list").status == 200);
    // The leader's member list has no room for one client, whose session must survive anyway. To
    // wait past the grace period for sessions of unknown nodes, let a session with a longer TTL
    // expire.
    accepted(&server, "session", &put("session/create", &json!({"Name": "timer", "TTL": "12s"})));
    let sessions = || server.get("/v1/session/list").json();
    eventually("its end", 3 * SOON, || !sessions().to_string().contains("timer"));
    assert_eq!(sessions().as_array().unwrap().len(), 2);
}

/// Removes the index fields before a comparison, because each agent has its own indexes.
fn without_indexes(mut json: Value) -> Value {
    match &mut json {
        Value::Array(all) => all.iter_mut().for_each(|v| *v = without_indexes(v.take())),
        Value::Object(all) => {
            all.retain(|name, _| !name.ends_with("Index"));
            all.values_mut().for_each(|v| *v = without_indexes(v.take()));
        }
        _ => {}
    }
    json
}

#[test]
fn a_packed_catalog_gives_the_same_answers() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("one", "127.0.0.10").server().start();
    let mut owners = [1, 2].map(|n| client(&lab, n, "", &server));
    for id in 0..16 {
        let name = if id < 2 { "web" } else { "eu.db" };
        accepted(&owners[usize::from(id % 2)], "service", &service(name, id, "v1"));
    }
    let mut packed = client(&lab, 3, SMALL_CATALOG, &server);
    let agree = |packed: &Agent, healthy: usize| {
        eventually("both answer the same", SOON, || {
            let paths = ["health/service/web", "health/state/critical", "catalog/services"];
            packed.dig("web.service.consul", RecordType::A).answers().len() == healthy
                && paths.into_iter().chain(["catalog/node/n1"]).all(|path| {
                    let [a, b] = [packed, &server].map(|agent| agent.get(&format!("/v1/{path}")));
                    a.status == 200 && without_indexes(a.json()) == without_indexes(b.json())
                })
        });
    };
    agree(&packed, 2);
    owners[1].put("/v1/agent/check/fail/service:web1");
    agree(&packed, 1);
    accepted(&owners[0], "service", &service("web", 20, "v2"));
    agree(&packed, 2);
    let removal = put("catalog/deregister", &json!({"Node": "n1", "ServiceID": "web0"}));
    accepted(&packed, "removal", &removal);
    agree(&packed, 1);
    packed.kill();
    let packed = client(&lab, 3, SMALL_CATALOG, &server);
    agree(&packed, 1);
    owners[0].interrupt();
    agree(&packed, 0);
}
