//! Tests that a container's `SERVICE_*` settings cannot take over the ID, port or checks of another
//! service, or direct the agent's health checks to another port.

use std::{
    io::{Read as _, Write as _},
    net::TcpListener,
    thread,
};

use serde_json::json;

use super::{
    SOON,
    docker::{FILE, container, engine, event, run, settings},
    has, ports, saves,
};
use crate::support::{Agent, eventually, http, lab, quorate};

fn port_of(agent: &Agent, id: &str) -> Option<u64> {
    agent.get("/v1/agent/services").json()[id]["Port"].as_u64()
}

#[test]
fn the_first_container_keeps_a_service_id_also_across_restarts() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let first = container("z", 8001, &["SERVICE_ID=pay", "SERVICE_NAME=pay"]);
    run(&mock, &[&first]);
    let mut one = spec.start();
    has(&one, "pay", &[8001]);
    let second = container("a", 8002, &["SERVICE_ID=pay"]);
    let proxy = container("b", 8003, &["SERVICE_ID=quorate-proxy"]);
    run(&mock, &[&first, &second, &proxy]);
    event(&mock, "start", "a", "");
    event(&mock, "start", "b", "");
    one.line("the ID quorate-proxy belongs to the host's proxy", SOON);
    has(&one, "web", &[8002]);
    saves(&spec, FILE, "one:a:80");
    assert_eq!(port_of(&one, "pay"), Some(8001));

    one.kill();
    let one = spec.start();
    one.line("docker connected", SOON);
    assert_eq!((port_of(&one, "pay"), port_of(&one, "one:a:80")), (Some(8001), Some(8002)));
    assert_eq!(port_of(&one, "quorate-proxy"), None);

    // When the first container dies, the second gets its service ID. If the first returns, it gets
    // a generated ID.
    run(&mock, &[&second]);
    event(&mock, "die", "z", "");
    one.line("service registered: web id=pay", SOON);
    run(&mock, &[&first, &second]);
    event(&mock, "start", "z", "");
    one.line("service registered: pay id=one:z:80", SOON);
}

#[test]
fn allowed_services_limits_names_and_ids_also_of_saved_services() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let db = container("a", 8001, &["SERVICE_NAME=db"]);
    let shop = container("b", 8002, &["SERVICE_NAME=Shop-eu", "SERVICE_ID=db"]);
    let web = container("c", 8003, &["SERVICE_ID=web-1"]);
    run(&mock, &[&db, &shop, &web]);
    let mut one = spec.start();
    has(&one, "db", &[8001]);
    saves(&spec, FILE, "one:a:80");
    one.kill();

    let one = spec.arg(r#"-hcl=docker { allowed_services = ["web", "shop-*"] }"#).start();
    assert_eq!(port_of(&one, "one:a:80"), None);
    one.line("service not registered: db id=one:a:80 (docker.allowed_services", SOON);
    one.line("docker connected", SOON);
    let ports = || ["one:a:80", "db", "one:b:80", "web-1"].map(|id| port_of(&one, id));
    eventually("the rest stays", SOON, || ports() == [None, None, Some(8002), Some(8003)]);
}

#[test]
fn allowed_services_protects_the_ports_and_dns_names_of_other_services() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, r#"allowed_services = ["web"]"#);
    let mut one = spec.start();
    one.line("docker connected", SOON);
    for body in [r#"{"Name": "db", "Port": 8001}"#, r#"{"Name": "admin.web", "Port": 7777}"#] {
        let path = "/v1/agent/service/register";
        let reply = http::request_with(one.http(), "PUT", path, body.as_bytes()).unwrap();
        assert_eq!(reply.status, 200);
    }
    let a = container("a", 8001, &[]);
    let b = container("b", 8002, &["SERVICE_TAGS=admin,v1"]);
    run(&mock, &[&a, &b]);
    event(&mock, "start", "a", "");
    event(&mock, "start", "b", "");
    let is_protected = |one: &Agent| {
        one.line("id=one:a:80: the port 8001 belongs to db", SOON);
        one.line("tag not registered: admin id=one:b:80", SOON);
        eventually("b is registered", SOON, || port_of(one, "one:b:80").is_some());
        assert_eq!(port_of(one, "one:a:80"), None);
        assert_eq!(one.get("/v1/agent/services").json()["one:b:80"]["Tags"], json!(["v1"]));
    };
    is_protected(&one);
    saves(&spec, FILE, "barred");
    one.kill();
    is_protected(&spec.start());
}

#[test]
fn an_empty_list_of_allowed_services_is_an_error() {
    let Some(lab) = lab!() else { return };
    for (source, list) in [("docker", "[]"), ("nomad", "[]"), ("docker", r#"[""]"#)] {
        let text = format!("data_dir = \"/tmp\"\n{source} {{ allowed_services = {list} }}");
        let said = quorate(&["validate", lab.write("a.hcl", &text).to_str().unwrap()]);
        assert_ne!(said.code, Some(0), "{said:?}");
        assert!((said.stdout + &said.stderr).contains("at least one name"), "{text}");
    }
}

#[test]
fn the_checks_of_a_container_never_count_for_another_service() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let db = r#"service { name = "db", port = 1, checks = [
        { ttl = "1h", status = "passing" }, { ttl = "1h", status = "passing" }] }"#;
    lab.write("one.hcl", &(settings(&lab, "") + db));
    let sick = |name, id| {
        let mut one = container(name, 8001, &[id]);
        one["State"]["Health"] = json!({"Status": "unhealthy"});
        one
    };
    let thief = container("c", 8003, &["SERVICE_ID=db:1", "SERVICE_CHECK_TTL=1s"]);
    run(&mock, &[&sick("a", "SERVICE_ID=db"), &sick("b", "SERVICE_ID=api"), &thief]);
    let mut one = spec.start();
    one.line("the check service:db:1 belongs to another service", SOON);
    one.line("service registered: web id=api", SOON);
    one.line("service not registered: id=db:", SOON);
    let path = "/v1/agent/service/register";
    let body = br#"{"Name": "api", "Port": 2}"#;
    assert_eq!(http::request_with(one.http(), "PUT", path, body).unwrap().status, 200);
    assert_eq!((ports(&one, "db"), ports(&one, "api")), (vec![1], vec![2]));
    saves(&spec, FILE, "service:db:health");

    one.kill();
    mock.set_down(true);
    let one = spec.start();
    assert_eq!((ports(&one, "db"), ports(&one, "api")), (vec![1], vec![2]));
}

#[test]
fn a_check_follows_redirects_only_within_its_port() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let other = TcpListener::bind("127.0.0.10:8009").unwrap();
    other.set_nonblocking(true).unwrap();
    let own = TcpListener::bind("127.0.0.10:8001").unwrap();
    thread::spawn(move || {
        for mut stream in own.incoming().flatten() {
            let mut bytes = [0; 1024];
            let count = stream.read(&mut bytes).unwrap_or(0);
            let head = match String::from_utf8_lossy(&bytes[..count]).split(' ').nth(1) {
                Some("/near?key=hidden") => "302 Found\r\nLocation: /up",
                Some("/far") => "302 Found\r\nLocation: /next",
                Some("/next") => "307 X\r\nLocation: http://127.0.0.10:8001@127.0.0.10:8009/",
                Some("/up") => "200 OK",
                _ => "404 Not Found",
            };
            let _ = write!(stream, "HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let near = container("a", 8001, &["SERVICE_NAME=near", "SERVICE_CHECK_HTTP=/near?key=hidden"]);
    let far = container("b", 8001, &["SERVICE_NAME=far", "SERVICE_CHECK_HTTP=/far"]);
    run(&mock, &[&near, &far]);
    let one = spec.start();
    has(&one, "near", &[8001]);
    has(&one, "far", &[8001]);
    let checks = one.get("/v1/agent/checks");
    assert!(checks.body.contains("to another host or port") && !checks.body.contains("hidden"));
    assert_eq!(checks.json()["service:one:a:80"]["Status"], "passing");
    assert_eq!(checks.json()["service:one:b:80"]["Status"], "warning");
    assert!(other.accept().is_err());
}
