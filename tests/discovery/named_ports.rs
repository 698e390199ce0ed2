//! Tests of services with several named ports, and of DNS names that filter by several tags.

use std::time::Duration;

use hickory_proto::{op::ResponseCode, rr::RecordType};
use serde_json::json;

use crate::support::{Agent, dns, http, lab, quorate, until};

const SOON: Duration = Duration::from_secs(30);
const API: &str = r#"service {
  name = "api"
  tags = ["eu", "v1.2"]
  ports = [{ name = "grpc", port = 9090 }, { name = "HTTP", port = 8080, default = true }]
}"#;

fn put(agent: &Agent, path: &str, body: &str) -> http::Reply {
    http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap()
}

fn register(agent: &Agent, body: &str) {
    let reply = put(agent, "/v1/agent/service/register", body);
    assert_eq!(reply.status, 200, "{}", reply.body);
}

/// Waits until the `SRV` records of a name have these ports. `None`: the name does not exist.
fn has_ports(agent: &Agent, name: &str, want: Option<&[u16]>) {
    until(&format!("{name} has the ports {want:?}"), SOON, || {
        // Ask over TCP, because answers over UDP have at most three instances.
        let question = dns::question(&format!("{name}.consul."), RecordType::SRV, None);
        let answer = dns::tcp(agent.dns(), &question).unwrap();
        let port = |line: &String| line.split(' ').nth_back(1).unwrap().parse().unwrap();
        let mut ports: Vec<u16> = answer.answers().iter().map(port).collect();
        ports.sort_unstable();
        let code = if want.is_some() { ResponseCode::NoError } else { ResponseCode::NXDomain };
        let is_right = answer.code() == code && ports == want.unwrap_or_default();
        if is_right { Ok(()) } else { Err(answer.dump()) }
    });
}

#[test]
fn named_ports_reach_all_agents_and_survive_a_crash() {
    let Some(lab) = lab!() else { return };
    let file = lab.write("api.hcl", API).display().to_string();
    let one = lab.agent("one", "127.0.0.10").arg(format!("-config-file={file}")).start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut two = spec.start();
    assert_eq!(two.run(&["services", "register", &file]).code, Some(0));
    register(&two, r#"{"ID": "old", "Name": "api", "Port": 70}"#);
    let body = r#"{"Node": "far", "Address": "192.0.2.1", "Service": {"Service": "api",
        "Port": 0, "Ports": [{"Name": "grpc", "Port": 91}, {"Name": "query", "Port": 92}]}}"#;
    assert_eq!(put(&one, "/v1/catalog/register", body).status, 200);
    two.kill();
    let two = spec.start();

    let ports = json!([
        {"Name": "grpc", "Port": 9090, "Default": false},
        {"Name": "HTTP", "Port": 8080, "Default": true},
    ]);
    for agent in [&one, &two] {
        has_ports(agent, "api.service", Some(&[70, 91, 8080, 8080]));
        has_ports(agent, "api.service.grpc.port", Some(&[91, 9090, 9090]));
        let own = agent.get("/v1/agent/service/api").json();
        assert_eq!((&own["Port"], &own["Ports"]), (&json!(8080), &ports));
        let found = agent.get("/v1/health/service/api?filter=Service.Ports.Name==HTTP").json();
        assert_eq!(found.as_array().map(Vec::len), Some(2), "{found}");
        assert_eq!(found[1]["Service"]["Ports"], ports);
        let found = agent.get("/v1/catalog/service/api?tag=eu").json();
        assert_eq!((&found[1]["ServicePort"], &found[1]["ServicePorts"]), (&json!(8080), &ports));
    }
    for (name, want) in [
        ("EU.api.service.Grpc.PORT.dc1", Some(&[9090, 9090][..])),
        ("v1.2.eu.api.service.http.port.dc1.dc", Some(&[8080, 8080])),
        ("api.service.dc1.dc.query.port", Some(&[92])),
        ("_api._tcp.service.query.port", Some(&[92])),
        ("_api._eu.grpc.port", Some(&[9090, 9090])),
        ("_query._tcp.api.service", Some(&[92])),
        ("_grpc._tcp.eu.api.service.dc1", Some(&[9090, 9090])),
        ("api.service.other.port", None),
        ("_other._tcp.api.service", None),
        ("one.node.grpc.port", None),
        // These partial names must exist, because resolvers with QNAME minimization ask for them.
        ("port", Some(&[])),
        ("port.dc1", Some(&[])),
        ("grpc.port.dc1.dc", Some(&[])),
        ("service.grpc.port", Some(&[])),
        ("_tcp.service.grpc.port", Some(&[])),
        ("_tcp.api.service", Some(&[])),
    ] {
        has_ports(&one, name, want);
    }

    // The service's `ContentHash` must also change when a port other than the default port changes.
    let hash = || two.get("/v1/agent/service/api").json()["ContentHash"].clone();
    let before = hash();
    let changed = lab.write("changed.hcl", &API.replace("9090", "9091"));
    assert_eq!(two.run(&["services", "register", changed.to_str().unwrap()]).code, Some(0));
    assert_ne!(hash(), before);
    has_ports(&one, "api.service.grpc.port", Some(&[91, 9090, 9091]));
}

#[test]
fn mistakes_in_ports_are_named() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    for (ports, want) in [
        (r#"{"Name": "a"}"#, "no valid number for 'a'"),
        (r#"{"Name": "a", "Port": 1}, {"Name": "b", "Port": 65536}"#, "no valid number for 'b'"),
        (r#"{"Name": "a", "Port": 1}, {"Name": "A", "Port": 2}"#, "the name 'A' twice"),
        (
            r#"{"Name": "a", "Port": 1, "Default": true},
               {"Name": "b", "Port": 2, "Default": true}"#,
            "two defaults, 'a' and 'b'",
        ),
    ] {
        let body = format!(r#"{{"Name": "api", "Ports": [{ports}]}}"#);
        let reply = put(&one, "/v1/agent/service/register", &body);
        assert!(reply.status == 400 && reply.body.contains(want), "{}", reply.body);
    }
    let same = r#"[{"Name": "a", "Port": 1}, {"Name": "b", "Port": 1, "Default": true}]"#;
    register(&one, &format!(r#"{{"Name": "api", "Ports": {same}}}"#));
    assert_eq!(one.get("/v1/agent/service/api").json()["Ports"][1]["Default"], true);

    let text = format!("data_dir = \"/none\"\nbind_addr = \"127.0.0.1\"\n{API}");
    let file = lab.write("twice.hcl", &text.replace("HTTP", "grpc"));
    let out = quorate(&["validate", file.to_str().unwrap()]);
    let said = out.stdout + &out.stderr;
    assert!(out.code == Some(0) && said.contains("only the default port is used"), "{said}");
}

#[test]
fn a_name_can_have_several_tags() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let add = |name: &str, port: u16, tags: &[&str]| {
        let id = format!("i{port}");
        register(&one, &json!({"ID": id, "Name": name, "Port": port, "Tags": tags}).to_string());
    };
    add("web", 1, &["a", "B", "c"]);
    add("web", 2, &["A", "b", "v1.2"]);
    add("web", 3, &["a", "d"]);
    add("port", 4, &["a", "b"]);
    add("my.web", 5, &["a", "b"]);
    for (name, want) in [
        ("a.b.web.service", Some(&[1, 2][..])),
        ("B.A.a.web.service.dc1", Some(&[1, 2])),
        ("c.a.b.web.service.dc1.dc", Some(&[1])),
        ("_web._a._b.service", Some(&[1, 2])),
        ("_web._d._a._tcp", Some(&[3])),
        ("v1.2.a.web.service", Some(&[2])),
        ("b.v1.2.web.service", Some(&[2])),
        ("2.a.web.service", Some(&[])),
        ("b.d.web.service", None),
        ("x.a.web.service", None),
        ("a.b.port.service", Some(&[4])),
        ("port.service", Some(&[4])),
        ("a.b.my.web.service", Some(&[5])),
    ] {
        has_ports(&one, name, want);
    }
    // The tag `a.b` takes precedence over the tags `a` and `b`, even if its instances are
    // unhealthy.
    add("web", 6, &["a.b"]);
    has_ports(&one, "a.b.web.service", Some(&[6]));
    assert_eq!(one.put("/v1/agent/service/maintenance/i6?enable=true").status, 200);
    has_ports(&one, "a.b.web.service", None);
    has_ports(&one, "b.a.web.service", Some(&[1, 2]));

    // A `_tcp` lookup omits instances that are tagged `udp` but not `tcp`, unless all instances are
    // tagged `udp`.
    add("log", 7, &["udp"]);
    add("log", 8, &["udp", "tcp"]);
    has_ports(&one, "_log._tcp.service", Some(&[7, 8]));
    add("log", 9, &[]);
    has_ports(&one, "_log._tcp.service", Some(&[8, 9]));
}
