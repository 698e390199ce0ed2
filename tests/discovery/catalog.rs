//! Tests of what the catalog says about a service while the agent that registered it stops, fails
//! or is cut off.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    support::{Agent, eventually, http, lab, until},
};
use hickory_proto::rr::RecordType;
use rustix::process::Signal;

const SOON: Duration = Duration::from_secs(60);

/// The addresses of the service `web`, according to an agent.
fn web(agent: &Agent) -> Vec<String> {
    agent.dig("web.service.consul.", RecordType::A).answers()
}

fn finds(agent: &Agent, found: bool) {
    until("the agent has the right answer", SOON, || match web(agent) {
        all if all.is_empty() != found => Ok(()),
        all => Err(format!("{all:?}\n{}", agent.tail())),
    });
}

fn register(agent: &Agent) {
    assert_eq!(agent.run(&["services", "register", "-name=web", "-port=80"]).code, Some(0));
}

#[test]
fn an_instance_can_be_removed_while_its_agent_is_down() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut two = spec.start();
    register(&two);
    finds(&one, true);
    two.kill();
    let body = br#"{"Node": "two", "ServiceID": "web"}"#;
    let path = "/v1/catalog/deregister";
    let reply = http::request_with(one.http(), "PUT", path, body).unwrap();
    assert_eq!((reply.status, reply.json()), (200, true.into()));
    let listed = |agent: &Agent, path: &str| agent.get(path).json().to_string();
    assert_eq!(listed(&one, "/v1/catalog/service/web"), "[]");

    // After its restart, the agent drops the service that was deregistered while it was down. It
    // can then be registered again.
    let two = spec.start();
    two.says("/v1/agent/services", "{}", SOON);
    one.sees(&[("one", "alive"), ("two", "alive")], SOON);
    finds(&one, false);
    register(&two);
    finds(&one, true);
}

#[test]
fn a_restart_without_leaving_changes_no_answer() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let file = lab.write("stays.json", r#"{"leave_on_terminate": false}"#);
    let file = format!("-config-file={}", file.display());
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").arg(file);
    let mut two = spec.start();
    register(&two);
    finds(&one, true);
    let answer = web(&one);
    two.terminate();
    assert_eq!(two.process.wait(SOON), Some(1), "{}", two.tail());
    one.sees(&[("one", "alive"), ("two", "failed")], SOON);
    assert_eq!(web(&one), answer);
    let mut two = spec.start();
    until("the agent is back", SOON, || {
        assert_eq!(web(&one), answer);
        match one.members().iter().all(|m| m.1 == "alive") {
            true => Ok(()),
            false => Err(one.tail()),
        }
    });
    // If the agent does not come back, its service leaves DNS after a grace period.
    two.terminate();
    finds(&one, false);
}

#[test]
fn after_a_crash_an_agent_knows_the_latest_services_before_it_answers() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut two = spec.start();
    two.sees(&[("one", "alive"), ("two", "alive")], SOON);
    assert_eq!(one.run(&["services", "register", "-name=older"]).code, Some(0));
    eventually("a copy of the services", SOON, || spec.data().join("catalog").exists());
    register(&one);
    finds(&two, true);
    two.kill();
    let two = spec.start();
    assert_eq!(web(&two).len(), 1, "{}", two.tail());
}

#[test]
fn an_agent_that_hears_from_nobody_keeps_answering() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").arg("-retry-join=127.0.0.11");
    let one = one.arg("-retry-interval=1s").start();
    let others = ["two", "three", "four"].into_iter().zip(11..);
    let others = others.map(|(name, n)| lab.agent(name, &format!("127.0.0.{n}")));
    let mut others: Vec<Agent> =
        others.map(|spec| spec.arg("-retry-join=127.0.0.10").start()).collect();
    register(&others[0]);
    finds(&one, true);
    others.iter_mut().for_each(|agent| agent.process.signal(Signal::STOP));
    let failed = [("four", "failed"), ("one", "alive"), ("three", "failed"), ("two", "failed")];
    // Without confirmations from other members, a suspicion takes longer to time out.
    one.sees(&failed, 2 * SOON);
    assert_eq!(web(&one).len(), 1, "{}", one.tail());
    one.line("this agent is probably cut off", SOON);
    // The isolated agent cannot tell killed agents from a firewall, so it keeps their services
    // until the operator runs `force-leave`.
    others.iter_mut().for_each(Agent::kill);
    assert_eq!(one.run(&["force-leave", "two"]).code, Some(0));
    finds(&one, false);
}

#[test]
fn a_held_service_ends_with_its_connection_and_an_alias_on_another_node_follows() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let two = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").start();
    let alias = r#"{"check": {"name": "far", "alias_node": "two", "alias_service": "web"}}"#;
    let file = lab.write("alias.json", alias);
    let other = lab.agent("three", "127.0.0.12").arg("-retry-join=127.0.0.10");
    let other = other.arg(format!("-config-file={}", file.display())).start();
    let is = |status: &str| {
        until("the alias follows", SOON, || {
            let found = other.get("/v1/agent/checks").json()["far"]["Status"].clone();
            if found == status { Ok(()) } else { Err(format!("{found}\n{}", other.tail())) }
        });
    };
    is("critical");

    let mut program = TcpStream::connect(two.http()).unwrap();
    let body = r#"{"Name": "web", "Port": 80}"#;
    let path = "/v1/agent/service/register?hold";
    let length = body.len();
    write!(program, "PUT {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    finds(&one, true);
    let mut start = [0; 12];
    program.read_exact(&mut start).unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    is("passing");
    drop(program);
    finds(&one, false);
    is("critical");
}

#[test]
fn a_host_without_an_agent_survives_a_power_cut_and_gives_way_to_an_agent() {
    let Some(lab) = lab!() else { return };
    let specs = ["one", "two"].into_iter().zip(10..);
    let specs = specs.map(|(name, n)| lab.agent(name, &format!("127.0.0.{n}")));
    let specs: Vec<_> = specs.map(|spec| spec.arg("-retry-join=127.0.0.10")).collect();
    let mut agents: Vec<Agent> = specs.iter().map(|spec| spec.start()).collect();
    agents[1].sees(&[("one", "alive"), ("two", "alive")], SOON);
    let put = |agent: &Agent, body: &str| {
        let path = "/v1/catalog/register";
        http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap()
    };
    let host = r#"{"Node": "Box", "Address": "127.0.0.12", "Service": {"Service": "web"}}"#;
    assert_eq!(put(&agents[0], host).status, 200);
    finds(&agents[1], true);
    let lost = put(
        &agents[0],
        r#"{"Node": "box", "SkipNodeUpdate": true, "Check": {"Name": "c",
        "ServiceID": "other"}}"#,
    );
    assert!(lost.body.contains("no service with the ID 'other' on 'box'"), "{}", lost.body);
    for spec in &specs {
        spec.saves(&["catalog"], "127.0.0.12", SOON);
        spec.saves(&["catalog"], "web", SOON);
    }
    agents.iter_mut().for_each(Agent::kill);

    let agents: Vec<Agent> = specs.iter().map(|spec| spec.start()).collect();
    finds(&agents[1], true);
    let third = lab.agent("box", "127.0.0.12").arg("-retry-join=127.0.0.10").start();
    third.sees(&[("box", "alive"), ("one", "alive"), ("two", "alive")], SOON);
    finds(&agents[1], false);
    let nodes = agents[0].get("/v1/catalog/nodes").json();
    assert_eq!(nodes.as_array().map(Vec::len), Some(3), "{nodes}");
}

#[test]
fn a_tag_moves_through_the_catalog_also_while_the_agent_is_down() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut two = spec.start();
    let put = |agent: &Agent, path: &str, body: &str| {
        http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap().status
    };
    let service = |tag: &str, port: u16| {
        let name = "\"ID\": \"db\", \"Name\": \"db\", \"Service\": \"db\"";
        format!("{{{name}, \"Tags\": [\"{tag}\"], \"Port\": {port}, \"EnableTagOverride\": true}}")
    };
    let register = |agent: &Agent, tag: &str| {
        assert_eq!(put(agent, "/v1/agent/service/register", &service(tag, 1)), 200);
    };
    let move_to = |tag: &str| {
        // As in Consul, this catalog write changes only the tags, although its address and port
        // differ too.
        let body = format!(r#"{{"Node": "two", "Address": "x", "Service": {}}}"#, service(tag, 2));
        assert_eq!(put(&one, "/v1/catalog/register", &body), 200);
    };
    let is = |agent: &Agent, tag: &str| {
        until("the service has the tag", SOON, || {
            let found = agent.get("/v1/catalog/service/db").json()[0].clone();
            let is_right = found["ServiceTags"][0] == tag && found["ServicePort"] == 1;
            if is_right { Ok(()) } else { Err(format!("{found}\n{}", agent.tail())) }
        });
    };
    register(&two, "first");
    is(&one, "first");
    move_to("second");
    is(&one, "second");
    until("the agent has changed the tag", SOON, || {
        let own = two.get("/v1/agent/service/db").json()["Tags"][0].clone();
        if own == "second" { Ok(()) } else { Err(own.to_string()) }
    });
    register(&two, "third");
    is(&one, "third");

    two.kill();
    move_to("fourth");
    move_to("fifth");
    is(&one, "fifth");
    let two = spec.start();
    until("the agent has changed the tag", SOON, || {
        let own = two.get("/v1/agent/service/db").json()["Tags"][0].clone();
        if own == "fifth" { Ok(()) } else { Err(own.to_string()) }
    });
    is(&one, "fifth");
}

#[test]
fn a_service_that_an_agent_does_not_have_can_be_registered_on_its_node_for_a_while() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").arg("-server").arg("-bootstrap").start();
    let two = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").start();
    until("both agents know the cluster", SOON, || {
        let found = [&one, &two].map(|agent| agent.get("/v1/catalog/nodes").body);
        let is_complete = found.iter().all(|nodes| nodes.contains("one") && nodes.contains("two"));
        if is_complete { Ok(()) } else { Err(found.concat()) }
    });
    let put = |agent: &Agent, path: &str, body: &str| {
        let reply = http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap();
        (reply.status, reply.body)
    };
    let register = |port: u16| {
        let service = format!(r#"{{"ID": "web", "Service": "web", "Port": {port}}}"#);
        let check = r#"{"CheckID": "up", "ServiceID": "web", "Status": "passing"}"#;
        let node = r#""Node": "two", "SkipNodeUpdate": true"#;
        let body = format!(r#"{{{node}, "Service": {service}, "Check": {check}}}"#);
        put(&one, "/v1/catalog/register", &body)
    };
    let has_port = |port: Option<u16>| {
        until("both agents know the service", SOON, || {
            let found = [&one, &two].map(|agent| {
                let all = agent.get("/v1/health/service/web?passing").json();
                all[0]["Service"]["Port"].as_u64()
            });
            let wanted = port.map(u64::from);
            if found == [wanted; 2] { Ok(()) } else { Err(format!("{found:?}\n{}", two.tail())) }
        });
    };
    assert_eq!(register(1), (200, "true".into()));
    has_port(Some(1));
    assert_eq!(register(2).0, 200);
    has_port(Some(2));
    assert_eq!(two.get("/v1/agent/services").body, "{}");
    let session = put(&two, "/v1/session/create", r#"{"ServiceChecks": [{"ID": "up"}]}"#);
    assert_eq!(session.0, 200, "{session:?}");
    let gone = r#"{"Node": "two", "ServiceID": "web"}"#;
    assert_eq!(put(&two, "/v1/catalog/deregister", gone).0, 200);
    has_port(None);
    assert_eq!(one.get("/v1/health/node/two").json().as_array().map(Vec::len), Some(1));

    // A registration at the agent itself completely replaces the one made through the catalog.
    assert_eq!(register(3).0, 200);
    has_port(Some(3));
    assert_eq!(put(&two, "/v1/agent/service/register", r#"{"Name": "web", "Port": 4}"#).0, 200);
    has_port(Some(4));
    // The end of the temporary record may reach `one` later. This request shows when it has, and
    // writes nothing before that, because its address is wrong.
    let probe = r#"{"Node": "two", "Address": "192.0.2.1", "Service": {"Service": "web"}}"#;
    until("the service belongs to the agent", SOON, || {
        let (_, why) = put(&one, "/v1/catalog/register", probe);
        if why.contains("the service 'web' belongs") { Ok(()) } else { Err(why) }
    });
    let (status, why) = register(5);
    let advice = "change it there: PUT /v1/agent/service/register at 127.0.0.11";
    assert!(status == 400 && why.contains(advice), "{why}");
    assert_eq!(register(4).0, 200);
    assert_eq!(put(&two, "/v1/agent/service/deregister/web", "").0, 200);
    has_port(None);
}

#[test]
fn a_service_in_a_file_outlasts_what_is_done_over_http() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let file = lab.write("web.hcl", r#"service { name = "web" port = 1 }"#);
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let spec = spec.arg(format!("-config-file={}", file.display()));
    let mut two = spec.start();
    let port = |agent: &Agent| agent.get("/v1/agent/services").json()["web"]["Port"].as_u64();
    register(&two);
    assert_eq!(port(&two), Some(80));
    assert_eq!(two.run(&["reload"]).code, Some(0));
    assert_eq!(port(&two), Some(1));
    register(&two);
    assert_eq!(two.run(&["services", "register", "-name=db"]).code, Some(0));
    eventually("db is known", SOON, || one.get("/v1/catalog/services").body.contains("db"));

    two.kill();
    for id in ["web", "db"] {
        let body = format!(r#"{{"Node": "two", "ServiceID": "{id}"}}"#);
        let reply = http::request_with(one.http(), "PUT", "/v1/catalog/deregister", body.as_ref());
        assert_eq!(reply.unwrap().status, 200);
    }
    let two = spec.start();
    eventually("db is dropped", SOON, || two.get("/v1/agent/service/db").status == 404);
    assert_eq!(port(&two), Some(1));
    finds(&one, true);

    lab.write("web.hcl", "");
    assert_eq!(two.run(&["reload"]).code, Some(0));
    finds(&one, false);
}

#[test]
fn the_response_to_a_held_registration_ends_when_another_one_replaces_it() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let path = "/v1/agent/service/register?hold";
    let body = br#"{"Name": "web"}"#;
    let to = one.http();
    let held = std::thread::spawn(move || http::request_with(to, "PUT", path, body));
    finds(&one, true);
    register(&one);
    assert_eq!(held.join().unwrap().unwrap().body, "true\n");
    assert_eq!(one.get("/v1/agent/service/web").json()["Port"], 80);
}

#[test]
fn maintenance_takes_a_node_out_of_dns_and_all_agents_know_the_reason() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let two = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").start();
    register(&two);
    finds(&one, true);
    assert_eq!(two.run(&["maint", "-enable", "-reason=disk swap"]).code, Some(0));
    finds(&one, false);
    let why = one.run(&["why", "web"]).stdout;
    assert!(why.contains("disk swap"), "{why}");
    assert_eq!(two.run(&["maint", "-disable"]).code, Some(0));
    finds(&one, true);
}

#[test]
fn a_short_deregister_critical_service_after_is_extended() {
    let Some(lab) = lab!() else { return };
    let hcl = r#"-hcl=service {
        name = "web" check { ttl = "1h" deregister_critical_service_after = "1ms" }
    }"#;
    let one = lab.agent("one", "127.0.0.10").arg(hcl).start();
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(one.get("/v1/agent/checks").json()["service:web"]["Status"], "critical");
}

#[test]
fn a_check_of_the_type_session_follows_its_session() {
    let Some(lab) = lab!() else { return };
    // Deny by default: the check must work although the anonymous token cannot read sessions.
    let tokens = format!(r#"tokens {{ master = "{MANAGEMENT}", dns = "{MANAGEMENT}" }}"#);
    let acl = format!(r#"-hcl=acl {{ enabled = true, default_policy = "deny", {tokens} }}"#);
    let one = lab.agent("one", "127.0.0.10").server().arg(acl).start();
    let send = |path: &str, body: &str| ask(&one, MANAGEMENT, "PUT", &format!("/v1/{path}"), body);
    let node = r#"{"Node": "far", "Address": "192.0.2.9", "Service": {"Service": "web"},
        "Check": {"Name": "alive", "Type": "session", "Definition": {"SessionName": "monitor"}}}"#;
    eventually("it is registered", SOON, || send("catalog/register", node).0 == 200);
    let create = |name: &str| {
        let session = format!(r#"{{"Node": "far", "Name": "{name}", "NodeChecks": ["alive"]}}"#);
        send("session/create", &session)
    };
    for _ in 0..2 {
        assert!(create("other").1.contains("critical state"));
        let session: serde_json::Value = serde_json::from_str(&create("monitor").1).unwrap();
        finds(&one, true);
        assert_eq!(create("other").0, 200);
        assert_eq!(
            send(&format!("session/destroy/{}", session["ID"].as_str().unwrap()), "").0,
            200
        );
        finds(&one, false);
        one.says(&format!("/v1/session/list?token={MANAGEMENT}"), "[]", SOON);
    }
}

#[test]
fn the_token_of_a_node_deregisters_its_services_and_checks() {
    let Some(lab) = lab!() else { return };
    let acl = format!(r#"default_policy = "deny", tokens {{ master = "{MANAGEMENT}" }}"#);
    let spec = lab.agent("one", "127.0.0.10").server();
    let one = spec.arg(format!("-hcl=acl {{ enabled = true, {acl} }}")).start();
    let [far, near] = ["far", "near"]
        .map(|node| token(&one, node, &format!(r#"node "{node}" {{ policy = "write" }}"#)).0);
    let node = r#"{"Node": "far", "Address": "192.0.2.9", "Service": {"Service": "db"},
        "Check": {"Name": "up", "ServiceID": "db"}}"#;
    assert_eq!(ask(&one, MANAGEMENT, "PUT", "/v1/catalog/register", node).0, 200);
    for (part, list) in [(r#""CheckID": "up""#, "checks"), (r#""ServiceID": "db""#, "service")] {
        let body = format!(r#"{{"Node": "far", {part}}}"#);
        for (token, status) in [(&near, 403), (&far, 200)] {
            assert_eq!(ask(&one, token, "PUT", "/v1/catalog/deregister", &body).0, status);
            let left = ask(&one, MANAGEMENT, "GET", &format!("/v1/health/{list}/db"), "").1;
            assert_eq!(left.trim() == "[]", status == 200, "{left}");
        }
    }
}
