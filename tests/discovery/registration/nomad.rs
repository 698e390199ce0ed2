//! Tests of registering the services of Nomad allocations, with a mock of a Nomad client.

use std::{fs, net::TcpListener};

use serde_json::{Value, json};

use super::{SOON, agent, docker, has, mock::Mock, ports, saves};
use crate::{
    enrollment::{hosts::token, joining::Host},
    support::{Lab, Spec, eventually, lab},
};

const ALLOCATIONS: &str = "/v1/node/n1/allocations";

/// A mock Nomad client without allocations, and an agent for it. `more` is added to the agent's
/// `nomad` section.
fn client(lab: &Lab, more: &str) -> (Mock, Spec) {
    let socket = lab.path("nomad.sock");
    let mock = Mock::start(&socket);
    mock.set("/v1/agent/self", &json!({"stats": {"client": {"node_id": "n1"}}}));
    mock.set(ALLOCATIONS, &Value::Null);
    (mock, agent(lab, &format!("nomad {{\naddress = \"{}\"\n{more}\n}}", socket.display())))
}

/// An allocation that runs, with the service `web` in its group and a check that passes.
fn allocation(mock: &Mock, id: &str, namespace: &str, port: u16) -> Value {
    mock.set(&format!("/v1/allocation/{id}/services"), &json!([entry(id, "group-g", port)]));
    check(mock, id, "success");
    let group = json!({"Name": "g", "Services": [{"Provider": "nomad", "Checks": [{}]}]});
    json!({
        "ID": id, "Namespace": namespace, "ModifyIndex": 1, "ClientStatus": "running",
        "TaskGroup": "g", "Job": {"TaskGroups": [group]},
    })
}

fn entry(id: &str, owner: &str, port: u16) -> Value {
    json!({
        "ID": format!("_nomad-task-{id}-{owner}-web-http"), "ServiceName": "web", "JobID": "shop",
        "Datacenter": "dc1", "Tags": ["blue"], "Address": "127.0.0.10", "Port": port,
    })
}

fn check(mock: &Mock, id: &str, status: &str) {
    let result = json!({"Check": "up", "Service": "web", "Status": status, "Output": "it said so"});
    mock.set(&format!("/v1/client/allocation/{id}/checks"), &json!({"0123456789": result}));
}

/// Waits until the agent has polled the checks of an allocation twice, and so has applied the
/// mock's current answers.
fn next_round(mock: &Mock, id: &str) {
    mock.state().asked.clear();
    let path = format!("/v1/client/allocation/{id}/checks");
    let rounds = || mock.state().asked.iter().filter(|asked| asked.starts_with(&path)).count();
    eventually("the agent asks for checks", SOON, || rounds() > 1);
}

#[test]
fn services_are_in_dns_of_all_agents_with_their_checks() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = client(&lab, "");
    let mut a = allocation(&mock, "a", "default", 8001);
    let b = allocation(&mock, "b", "qa", 8002);
    check(&mock, "a", "pending");
    mock.set(ALLOCATIONS, &json!([a, b]));
    let one = spec.start();
    let two = lab.agent("two", "127.0.0.11").arg("-join=127.0.0.10").start();
    two.sees(&[("one", "alive"), ("two", "alive")], SOON);
    has(&two, "web-qa", &[8002]);
    assert!(ports(&two, "web").is_empty());
    check(&mock, "a", "success");
    has(&two, "blue.web", &[8001]);
    let service = &two.get("/v1/health/service/web").json()[0]["Service"];
    assert_eq!(service["ID"], "nomad-a-group-g-web-http");
    assert_eq!(service["Meta"]["nomad_job"], "shop");
    check(&mock, "a", "failure");
    has(&two, "web", &[]);
    // After an upgrade, Nomad lists a check under both its old and its new ID. The newer result
    // must win.
    let at = |time, is| json!({"Check": "up", "Service": "web", "Status": is, "Timestamp": time});
    let results = json!({"old": at(1, "failure"), "new": at(2, "success")});
    mock.set("/v1/client/allocation/a/checks", &results);
    has(&two, "web", &[8001]);
    check(&mock, "a", "failure");
    has(&two, "web", &[]);
    assert!(two.get("/v1/health/service/web").body.contains("it said so"));

    // The group's failing check must not affect a task's service with the same name.
    let both = json!([entry("a", "group-g", 8001), entry("a", "task", 8003)]);
    mock.set("/v1/allocation/a/services", &both);
    a["ModifyIndex"] = json!(2);
    mock.set(ALLOCATIONS, &json!([a, b]));
    has(&two, "web", &[8003]);

    // Nomad's servers list an allocation as `unknown` after they lose contact with its client.
    a["ClientStatus"] = json!("unknown");
    mock.set(ALLOCATIONS, &json!([a, b]));
    let page = json!({"Service": "web", "Status": "failure", "StatusCode": 404, "Output": "page"});
    next_round(&mock, "b");
    mock.set("/v1/client/allocation/a/checks", &json!({"0123456789": page}));
    let has_page = || one.get("/v1/agent/checks").body.contains("HTTP status 404 Output: page");
    eventually("the check has the status", SOON, has_page);
    has(&two, "web", &[8003]);

    // The services of a failed allocation are removed, although Nomad still lists them.
    a["ClientStatus"] = json!("failed");
    mock.set(ALLOCATIONS, &json!([a, b]));
    one.says("/v1/health/service/web", "[]", SOON);
}

#[test]
fn restarts_change_nothing_for_services_that_still_run() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = client(&lab, "");
    let [a, b] =
        [("a", 8001), ("b", 8002)].map(|(id, port)| allocation(&mock, id, "default", port));
    mock.set(ALLOCATIONS, &json!([a, b]));
    let mut one = spec.start();
    has(&one, "web", &[8001, 8002]);

    // A restarted Nomad client has no check results at first. The services must stay in DNS.
    mock.set("/v1/client/allocation/a/checks", &Value::Null);
    check(&mock, "b", "pending");
    next_round(&mock, "b");
    assert_eq!(ports(&one, "web"), [8001, 8002]);

    // Check results still take effect while Nomad's servers are down.
    mock.state().answers.insert(ALLOCATIONS.into(), (500, "No cluster leader".into()));
    one.line("No cluster leader", SOON);
    check(&mock, "b", "failure");
    has(&one, "web", &[8001]);
    check(&mock, "b", "success");
    has(&one, "web", &[8001, 8002]);
    saves(&spec, "nomad-services.json", "nomad-b");
    assert_eq!(one.run(&["reload"]).code, Some(0));

    // A Nomad client that shuts down lists no allocations and knows no leader. The services must
    // stay.
    mock.state().headers = "X-Nomad-Knownleader: false\r\n";
    mock.set(ALLOCATIONS, &json!([]));
    one.line("no answer from Nomad's servers", SOON);
    assert_eq!(ports(&one, "web"), [8001, 8002]);
    mock.set_down(true);
    mock.state().headers = "";
    one.kill();
    let one = spec.start();
    assert_eq!(ports(&one, "web"), [8001, 8002]);

    // While Nomad is down, a service whose TCP port closes counts as dead. A port that was never
    // open may be for UDP, so its service stays.
    let listener = TcpListener::bind("127.0.0.10:8002").unwrap();
    listener.set_nonblocking(true).unwrap();
    eventually("the agent tests the port", SOON, || listener.accept().is_ok());
    drop(listener);
    has(&one, "web", &[8001]);
    mock.set(ALLOCATIONS, &json!([a]));
    mock.set_down(false);
    one.line("service deregistered: id=nomad-b", SOON);
    next_round(&mock, "a");
    assert_eq!(ports(&one, "web"), [8001]);
    assert!(one.process.lines_with("nomad-a").is_empty(), "{}", one.tail());
}

#[test]
fn tokens_and_namespaces() {
    let Some(lab) = lab!() else { return };
    let file = lab.write("token", "old\n");
    let more = "namespaces = [\"prod\"]\nplain_namespaces = [\"*\"]";
    let (mock, spec) = client(&lab, &format!("token_file = \"{}\"\n{more}", file.display()));
    mock.state().token = Some("new".into());
    let all = [allocation(&mock, "a", "default", 8001), allocation(&mock, "b", "prod", 8002)];
    mock.set(ALLOCATIONS, &json!(all));
    mock.set("/v1/agent/self", &json!({"stats": {}}));
    let one = spec.start();
    one.line("answers 403: Permission denied; set nomad.token", SOON);
    lab.write("token", "new\r\n");
    one.line("this Nomad agent is no client", SOON);
    mock.set("/v1/agent/self", &json!({"stats": {"client": {"node_id": "n1"}}}));
    one.line("nomad connected", SOON);
    has(&one, "web", &[8002]);
    assert!(mock.state().asked.contains(&"/v1/allocation/b/services?namespace=prod".to_owned()));
}

#[test]
fn a_limited_host_announces_allocations_and_containers_with_its_default_token() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    s1.ok("hosts -enforce -yes");
    c1.ok(&format!("{} {}", s1.invite("-service=shop"), c1.flags()));
    let (nomad, _) = client(&lab, "");
    nomad.set(ALLOCATIONS, &json!([allocation(&nomad, "a", "qa", 8001)]));
    let (engine, _) = docker::engine(&lab, "");
    docker::run(&engine, &[&docker::container("b", 8002, &[])]);
    let default = token(&lab, &s1, "web", r#"service_prefix "web" { policy = "write" }"#);
    let settings = format!(
        "{}nomad {{ address = {:?} }}\nacl {{ tokens {{ default = {default:?} }} }}",
        docker::settings(&lab, ""),
        lab.path("nomad.sock")
    );
    fs::write(c1.file("workloads.hcl"), settings).unwrap();
    let _client = c1.start();
    c1.ok("acl token read -self");
    has(&server, "web-qa", &[8001]);
    has(&server, "web", &[8002]);
}
