//! Tests that quorate and the mock of Consul stay in sync while a migration runs.

use std::fs;

use serde_json::json;

use super::{Consul, SOON, put, refusal, succeeds};
use crate::support::{eventually, lab};

#[test]
fn a_registration_replaces_a_file_and_each_field_is_compared() {
    let Some(lab) = lab!() else { return };
    let file = r#"services = [{ name = "web", port = 80, meta = { version = "1" } }]"#;
    let (consul, agent) = Consul::start_with(&lab, file);
    let has_port = |port: u16| {
        let all = || agent.get("/v1/agent/services").json();
        eventually("the port changes", SOON, || all()["web"]["Port"] == port);
    };
    let web = json!({ "ID": "web", "Service": "web", "Port": 81, "Meta": { "version": "2" } });
    consul.register(web.clone());
    has_port(81);
    let differences = || agent.get("/v1/agent/migration/differences").body;
    eventually("the catalogs are equal", SOON, || differences().trim() == "[]");
    for (field, value) in [
        ("Meta", json!({ "version": "3" })),
        ("Weights", json!({ "Passing": 10, "Warning": 1 })),
        ("TaggedAddresses", json!({ "wan": { "Address": "192.0.2.1", "Port": 1 } })),
        ("SocketPath", json!("/run/web")),
        ("EnableTagOverride", json!(true)),
        ("Kind", json!("connect-proxy")),
        ("Connect", json!({ "Native": true })),
        ("Proxy", json!({ "DestinationServiceName": "db" })),
        ("Proxy", json!({ "Upstreams": [{ "DestinationName": "db", "LocalBindPort": 1 }] })),
    ] {
        let mut other = web.clone();
        other[field] = value;
        consul.state().services = vec![other];
        assert!(differences().contains(field), "{field}: {}", differences());
    }
    // The registration copied from Consul (port 81) must survive a reload of quorate. The
    // definition in the configuration (port 80) applies again once Consul deletes its saved
    // registration, as a reload of Consul does.
    assert_eq!(agent.run(&["reload"]).code, Some(0));
    has_port(81);
    fs::remove_file(consul.1.join("services/web")).unwrap();
    has_port(80);
}

#[test]
fn a_ttl_check_without_an_update_has_the_status_that_consul_shows() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let check = |status: &str| json!({ "CheckID": "ttl", "Name": "ttl", "Status": status });
    fs::create_dir(consul.1.join("checks")).unwrap();
    let file = json!({ "Check": check("passing"), "ChkType": { "TTL": "24h" } });
    lab.write("consul/checks/ttl", &file.to_string());
    // Consul changes no file when a TTL expires, so the status has to come from its API.
    for status in ["passing", "critical"] {
        consul.state().checks = vec![check(status)];
        let all = || agent.get("/v1/agent/checks").json();
        eventually(status, SOON, || all()["ttl"]["Status"] == status);
    }
}

#[test]
fn a_repaired_loss_no_longer_counts() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let gateway = (22, json!({ "Kind": "ingress-gateway", "Name": "edge" }));
    consul.state().records = vec![gateway, super::resource("mesh", "TCPRoute")];
    assert!(succeeds(&agent, "start").contains("Losses: gateways, other\n"));
    // Remove an unsupported record from Consul without raising any index that quorate's leader
    // watches, as happens when a KV key is deleted. `migrate status` must still stop listing it.
    consul.state().records.pop();
    let status = succeeds(&agent, "status");
    assert!(status.contains("Losses: gateways\n") && status.contains("left: one\n"), "{status}");
    assert!(refusal(&agent, "host").contains("-accept=gateways"));
    consul.state().records.clear();
    succeeds(&agent, "host");
    assert!(succeeds(&agent, "status").contains("Hosts left: none\n"));
}

#[test]
fn a_transaction_changes_the_catalog_without_a_snapshot() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    succeeds(&agent, "start");
    consul.state().is_stuck = Some(false);
    let node = json!({ "Node": "far", "Address": "192.0.2.9", "ModifyIndex": 7 });
    let check = json!({ "Node": "far", "CheckID": "c", "Name": "c", "Status": "warning" });
    let all = json!([
        { "KV": { "Verb": "set", "Key": "a" } },
        { "Node": { "Verb": "cas", "Node": node } },
        { "Check": { "Verb": "set", "Check": check } },
    ]);
    put(&agent, "/v1/txn", &all);
    let checks = || agent.get("/v1/health/node/far").json();
    eventually("the check is there", SOON, || checks()[0]["Status"] == "warning");
    consul.state().is_stuck = None;
}

#[test]
fn going_back_and_moving_again_repeats_no_event() {
    let Some(lab) = lab!() else { return };
    let (_consul, agent) = Consul::start(&lab);
    succeeds(&agent, "start");
    succeeds(&agent, "host");
    // A watch that began on Consul still sends the index of Consul's last event.
    let watch = || agent.get("/v1/event/list?index=77&wait=1ms");
    assert_eq!((watch().index(), watch().json()), (77, json!([])));
    put(&agent, "/v1/event/fire/deploy", &json!(1));
    eventually("it arrives", SOON, || watch().json()[0]["Name"] == "deploy");
    assert_ne!(watch().index(), 77);
    succeeds(&agent, "host -undo");
    succeeds(&agent, "host");
    assert_eq!(watch().json(), json!([]));
}
