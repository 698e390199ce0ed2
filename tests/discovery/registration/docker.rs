//! Tests of registering containers as services, with a mock of the Docker engine.

use std::{fs, net::TcpListener};

use serde_json::{Value, json};

use super::{SOON, agent, has, mock::Mock, ports, saves};
use crate::support::{Lab, Spec, eventually, http, lab};

pub(super) const FILE: &str = "docker-services.json";

/// A mock Docker engine without containers, and an agent for it. `more` is added to the agent's
/// `docker` section.
pub(super) fn engine(lab: &Lab, more: &str) -> (Mock, Spec) {
    let mock = Mock::start(&lab.path("docker.sock"));
    mock.set("/containers/json", &json!([]));
    (mock, agent(lab, &settings(lab, more)))
}

pub(super) fn settings(lab: &Lab, more: &str) -> String {
    let socket = lab.path("docker.sock");
    format!("docker {{\naddress = \"unix://{}\"\n{more}\n}}\n", socket.display())
}

/// A container of the image `web` that publishes its port 80.
pub(super) fn container(name: &str, port: u16, variables: &[&str]) -> Value {
    let binding = |ip| json!({"HostIp": ip, "HostPort": port.to_string()});
    json!({
        "Id": name, "Name": format!("/{name}"), "State": {"Status": "running"},
        "Config": {"Image": "web:1", "Env": variables},
        "NetworkSettings": {"Ports": {"80/tcp": [binding("0.0.0.0"), binding("::")]}},
    })
}

pub(super) fn event(mock: &Mock, action: &str, name: &str, signal: &str) {
    mock.send(&json!({"Action": action, "Actor": {"ID": name, "Attributes": {"signal": signal}}}));
}

/// Sets the containers that the mock lists, without sending Docker events.
pub(super) fn run(mock: &Mock, all: &[&Value]) {
    let mut state = mock.state();
    state.answers.clear();
    for one in all {
        let path = format!("/containers/{}/json", one["Id"].as_str().unwrap());
        state.answers.insert(path, (200, one.to_string()));
    }
    state.answers.insert("/containers/json".into(), (200, json!(all).to_string()));
}

#[test]
fn a_container_is_in_dns_of_all_agents_while_it_runs_and_is_healthy() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let one = spec.start();
    let two = lab.agent("two", "127.0.0.11").arg("-join=127.0.0.10").start();
    one.line("docker connected", SOON);
    let mut a = container("a", 8001, &[]);
    let b = container("b", 8002, &[]);
    a["State"]["Health"] = json!({"Status": "starting", "Log": null});
    run(&mock, &[&a, &b]);
    event(&mock, "start", "a", "");
    event(&mock, "start", "b", "");
    one.line("service registered: web id=one:a:80 (by docker)", SOON);
    has(&two, "web", &[8002]);
    for (status, want) in [("healthy", &[8001, 8002][..]), ("unhealthy", &[8002])] {
        a["State"]["Health"] = json!({"Status": status, "Log": [{"ExitCode": 1, "Output": "no"}]});
        run(&mock, &[&a, &b]);
        event(&mock, &format!("health_status: {status}"), "a", "");
        has(&two, "web", want);
    }
    assert!(two.get("/v1/health/service/web").body.contains("unhealthy: exit code 1 no"));

    // A `die` event removes the service even while the inspection of its container hangs.
    mock.state().answers.insert("/containers/b/json".into(), (0, String::new()));
    event(&mock, "restart", "b", "");
    event(&mock, "die", "b", "");
    has(&two, "web", &[]);
    assert!(one.process.lines_with("cannot inspect").is_empty());
}

#[test]
fn only_the_stop_signal_removes_a_running_container() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let a = container("a", 8001, &[]);
    let mut b = container("b", 8002, &[]);
    b["Config"]["StopSignal"] = json!("SIGQUIT");
    run(&mock, &[&a, &b]);
    let one = spec.start();
    has(&one, "web", &[8001, 8002]);
    event(&mock, "kill", "a", "1");
    event(&mock, "kill", "b", "3");
    has(&one, "web", &[8001]);
    event(&mock, "die", "b", "");
    event(&mock, "start", "b", "");
    has(&one, "web", &[8001, 8002]);
    assert!(one.process.lines_with("deregistered: id=one:a:80").is_empty());
}

#[test]
fn restarts_change_nothing_for_containers_that_still_run() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let _listeners = [8001, 8003].map(|port| TcpListener::bind(("127.0.0.10", port)).unwrap());
    let mut a = container("a", 8001, &[]);
    a["State"]["Health"] = json!({"Status": "healthy"});
    let b = container("b", 8002, &[]);
    let c = container("c", 8003, &["SERVICE_NAME=db"]);
    run(&mock, &[&a, &b, &c]);
    let mut one = spec.start();
    has(&one, "web", &[8001, 8002]);
    has(&one, "db", &[8003]);
    assert_eq!(one.put("/v1/agent/service/maintenance/one:c:80?enable=true").status, 200);
    for id in ["one:a:80", "one:b:80", "one:c:80"] {
        saves(&spec, FILE, id);
    }
    assert_eq!(one.run(&["reload"]).code, Some(0));
    assert_eq!(ports(&one, "web"), [8001, 8002]);

    // While Docker is down, the agent takes a closed port as the sign that a container has died.
    mock.set_down(true);
    one.line("cannot ask docker", SOON);
    has(&one, "web", &[8001]);
    saves(&spec, FILE, "connection refused");
    one.kill();
    let mut one = spec.start();
    assert_eq!((ports(&one, "web"), ports(&one, "db")), (vec![8001], vec![]));

    run(&mock, &[&a, &c]);
    mock.set_down(false);
    one.line("service deregistered: id=one:b:80", SOON);
    one.line("docker connected", SOON);
    assert_eq!((ports(&one, "web"), ports(&one, "db")), (vec![8001], vec![]));
    assert!(one.process.lines_with("one:a:80").is_empty(), "{}", one.tail());

    // Simulate a reboot by changing the saved kernel boot ID. No container survives a reboot, so
    // the agent must not restore the saved services.
    one.kill();
    mock.set_down(true);
    let mut saved: Value =
        serde_json::from_slice(&fs::read(spec.data().join(FILE)).unwrap()).unwrap();
    saved["boot"] = json!("another");
    fs::write(spec.data().join(FILE), saved.to_string()).unwrap();
    let mut one = spec.start();
    assert_eq!(one.get("/v1/agent/services").json(), json!({}));

    one.kill();
    fs::write(spec.data().join(FILE), "{").unwrap();
    mock.set_down(false);
    has(&spec.start(), "web", &[8001]);
}

#[test]
fn a_lost_event_and_a_removal_by_hand_are_repaired() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let a = container("a", 8001, &[]);
    let b = container("b", 8002, &[]);
    run(&mock, &[&a, &b]);
    let one = spec.start();
    one.line("docker connected", SOON);
    assert_eq!(one.put("/v1/agent/service/deregister/one:a:80").status, 200);
    assert_eq!(ports(&one, "web"), [8002]);
    run(&mock, &[&a]);
    one.line("service deregistered: id=one:b:80", 4 * SOON);
    has(&one, "web", &[8001]);
}

#[test]
fn an_event_does_not_wait_for_a_slow_round() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let slow: Vec<_> = (100..200).map(|n| json!({"Id": format!("c{n}")})).collect();
    mock.set("/containers/json", &json!(slow));
    for n in 100..200 {
        mock.state().answers.insert(format!("/containers/c{n}/json"), (0, String::new()));
    }
    let one = spec.start();
    let asked = |id: &str| mock.state().asked.iter().filter(|path| path.contains(id)).count();
    eventually("the round begins", SOON, || asked("c100") == 1);
    mock.set("/containers/z/json", &container("z", 8001, &[]));
    event(&mock, "start", "z", "");
    has(&one, "web", &[8001]);
    assert_eq!(asked("c199"), 0);
    // Each inspection hangs until its timeout, so the next periodic resync is due before the agent
    // reaches `c135`. The agent must continue with its list of containers, and not start over.
    eventually("the round goes on", 4 * SOON, || asked("c135") == 1);
    assert_eq!((asked("c100"), asked("/containers/json")), (1, 1));
}

#[test]
fn a_shared_network_and_a_port_for_tcp_and_udp() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let mut vpn = container("vpn", 8001, &["SERVICE_IGNORE=true"]);
    vpn["NetworkSettings"]["Ports"]["80/udp"] = json!([{"HostIp": "", "HostPort": "8002"}]);
    let mut guest = container("guest", 0, &["SERVICE_80_NAME=files"]);
    guest["NetworkSettings"] = json!({"Ports": {}});
    guest["HostConfig"] = json!({"NetworkMode": "container:vpn"});
    run(&mock, &[&vpn, &guest]);
    let one = spec.start();
    has(&one, "files", &[8001, 8002]);
    has(&one, "_files._tcp", &[8001]);
    has(&one, "_files._udp", &[8002]);
    run(&mock, &[&guest]);
    event(&mock, "die", "vpn", "");
    has(&one, "files", &[]);
}

#[test]
fn what_users_have_registered_stays() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let a = container("a", 8001, &["SERVICE_CHECK_TTL=1h"]);
    run(&mock, &[&a]);
    let mut one = spec.start();
    saves(&spec, FILE, "one:a:80");
    let own = json!({
        "ID": "one:a:80", "Name": "mine", "Port": 1, "Check": {"TTL": "2h", "Status": "passing"},
    });
    let path = "/v1/agent/service/register";
    let reply = http::request_with(one.http(), "PUT", path, own.to_string().as_bytes()).unwrap();
    assert_eq!(reply.status, 200);
    assert_eq!(one.put("/v1/agent/check/pass/service:one:a:80").status, 200);
    one.terminate();
    one.process.wait(SOON);

    let one = spec.start();
    one.line("service not registered: id=one:a:80: a service from a file or from HTTP", SOON);
    one.line("docker connected", SOON);
    let b = container("b", 8002, &[]);
    run(&mock, &[&b]);
    event(&mock, "die", "a", "");
    event(&mock, "start", "b", "");
    has(&one, "web", &[8002]);
    assert_eq!(ports(&one, "mine"), [1]);
    assert_eq!(one.get("/v1/agent/checks").json()["service:one:a:80"]["Status"], "passing");
    // Containers stay out of `services.json`, so that an older version does not load them.
    let saved = fs::read(spec.data().join("services.json")).unwrap();
    assert!(serde_json::from_slice::<Value>(&saved).unwrap()["services"]["one:b:80"].is_null());
}

#[test]
fn labels_run_commands_only_if_the_operator_allows_it() {
    let Some(lab) = lab!() else { return };
    let (mock, spec) = engine(&lab, "");
    let ran = lab.path("ran");
    let script = format!("SERVICE_CHECK_SCRIPT=echo $SERVICE_PORT >{}", ran.display());
    run(&mock, &[&container("a", 8001, &[&script, "SERVICE_CHECK_INTERVAL=1s"])]);
    let allowed = settings(&lab, "enable_script_checks = true");
    lab.write("one.hcl", &allowed);
    spec.spawn().line("use it together with enable_local_script_checks", SOON);

    lab.write("one.hcl", &(allowed + "enable_local_script_checks = true"));
    let mut one = spec.start();
    has(&one, "web", &[8001]);
    eventually("the script runs", SOON, || fs::read(&ran).is_ok_and(|text| text == b"8001\n"));
    saves(&spec, FILE, "Script");
    one.kill();

    // `enable_script_checks` alone allows neither the saved script check nor the one in the label.
    lab.write("one.hcl", &(settings(&lab, "") + "enable_script_checks = true"));
    mock.set_down(true);
    let one = spec.start();
    assert_eq!(one.get("/v1/agent/checks").json(), json!({}));
    mock.set_down(false);
    one.line("container a: SERVICE_CHECK_SCRIPT may not run a command", SOON);
    one.line("docker connected", SOON);
    eventually("a check is registered", SOON, || one.get("/v1/agent/checks").json() != json!({}));
    let checks = one.get("/v1/agent/checks").json();
    let ids: Vec<_> = checks.as_object().unwrap().keys().collect();
    assert_eq!(ids, ["service:one:a:80:labels"]);
    assert!(ports(&one, "web").is_empty());
}
