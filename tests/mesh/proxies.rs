//! Two services that talk through proxies.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use hickory_proto::{op::ResponseCode, rr::RecordType};
use net_tokio::proxy::{
    Proxy,
    destinations::{Destinations, Subscribe},
    plan::{Destination, Endpoints},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::{Agent, Lab, binary, eventually, http, lab, process::Process, until};

pub(crate) const SOON: Duration = Duration::from_secs(30);
const DAY: Duration = Duration::from_hours(24);

/// A service that sends everything back, until the other side ends.
pub(crate) fn echo(at: &str) {
    let listener = TcpListener::bind(at).unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut writer = stream.try_clone().unwrap();
                let _ = io::copy(&mut &stream, &mut writer);
                let _ = stream.shutdown(Shutdown::Write);
            });
        }
    });
}

/// Sends `text` to the proxy listener at `at`, and returns the whole reply or the I/O error.
pub(crate) fn ask(at: &str, text: &str) -> Result<String, String> {
    let talk = || {
        let mut stream = TcpStream::connect(at)?;
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(text.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok::<_, io::Error>(answer)
    };
    talk().map_err(|e| e.to_string())
}

pub(crate) fn proxy(agent: &Agent, words: &[&str]) -> Process {
    let address = format!("-http-addr={}", agent.http());
    let all: Vec<&str> = ["connect", "proxy", &address].into_iter().chain(words.to_vec()).collect();
    Process::start(binary::path(), &all)
}

#[test]
fn services_connect_through_proxies_without_an_agent() {
    let Some(lab) = lab!() else { return };
    let mut agent = lab.agent("one", "127.0.0.11").server().start();
    echo("127.0.0.1:7000");
    let upstreams = json!([{ "DestinationName": "db", "LocalBindPort": 5000 }]);
    let sidecar = json!({ "Proxy": { "Upstreams": upstreams } });
    let web = json!({ "Name": "web", "Connect": { "SidecarService": sidecar } }).to_string();
    let path = "/v1/agent/service/register";
    assert_eq!(http::request_with(agent.http(), "PUT", path, web.as_bytes()).unwrap().status, 200);
    let of_db = ["-service=db", "-service-addr=127.0.0.1:7000", "-listen=127.0.0.1:20000"];
    let _db = proxy(&agent, &[&of_db[..], &["-register"]].concat());
    let _web = proxy(&agent, &["-sidecar-for=web"]);
    let answers = |text: &str| ask("127.0.0.1:5000", text).is_ok_and(|answer| answer == text);
    eventually("web reaches db", SOON, || answers("hello"));
    let large = "0123456789".repeat(100_000);
    assert!(answers(&large), "a part is missing");

    let mut open = TcpStream::connect("127.0.0.1:5000").unwrap();
    open.set_read_timeout(Some(SOON)).unwrap();
    open.write_all(b"a").unwrap();
    open.read_exact(&mut [0]).unwrap();
    assert_eq!(agent.run(&["intention", "create", "-deny", "web", "db"]).code, Some(0));
    let ended = open.read(&mut [0; 9]).unwrap_err();
    assert_eq!(ended.kind(), io::ErrorKind::ConnectionReset);
    assert!(ask("127.0.0.1:5000", "hello").is_err());
    assert_eq!(agent.run(&["intention", "delete", "web", "db"]).code, Some(0));
    eventually("web reaches db again", SOON, || answers("hello"));
    agent.kill();
    assert!(answers("nobody is there"), "{}", agent.tail());
}

fn register(agent: &Agent, service: &serde_json::Value) {
    let path = "/v1/agent/service/register";
    let body = service.to_string();
    assert_eq!(http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap().status, 200);
}

fn is_open(stream: &mut TcpStream) -> bool {
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(b"a").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

/// A proxy process that an older proxy has spawned to take over its listeners. It is stopped on
/// drop.
struct Heir(Pid);

impl Drop for Heir {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::TERM);
    }
}

fn reload(proxy: &mut Process) -> Heir {
    proxy.signal(Signal::HUP);
    let line = proxy.line("replaced: pid=", SOON).text;
    let id = line.split("pid=").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok());
    Heir(Pid::from_raw(id.unwrap()).unwrap())
}

#[test]
fn one_proxy_serves_a_host_and_hands_over_to_the_next() {
    let Some(lab) = lab!() else { return };
    let shop = lab.write(
        "shop.hcl",
        r#"service { name = "shop" connect { sidecar_service { proxy { upstreams = [
            { destination_name = "db", local_bind_port = 5000 },
            { destination_name = "any-db", destination_type = "prepared_query",
              local_bind_port = 5001 },
        ] } } } }"#,
    );
    let app_spec =
        lab.agent("app", "127.0.0.11").server().arg(format!("-config-file={}", shop.display()));
    let mut app = app_spec.start();
    let other = lab.agent("other", "127.0.0.12").arg("-retry-join=127.0.0.11");
    let mut far = other.start();
    echo("127.0.0.1:7000");
    register(&far, &json!({ "Name": "db", "Port": 7000 }));
    let query = br#"{"Name": "any-db", "Service": {"Service": "db"}}"#;
    eventually("the query is stored", SOON, || {
        http::request_with(app.http(), "POST", "/v1/query", query).unwrap().status == 200
    });
    let mut near = proxy(&app, &["-virtual=false"]);
    let answers = |at: &str| ask(at, "hello").is_ok_and(|answer| answer == "hello");
    eventually("the log names the host without a proxy", SOON, || {
        !answers("127.0.0.1:5000") && !near.lines_with("127.0.0.12 has no proxy").is_empty()
    });
    let _far = proxy(&far, &["-virtual=false"]);
    eventually("shop reaches db", SOON, || answers("127.0.0.1:5000") && answers("127.0.0.1:5001"));

    let mut open = TcpStream::connect("127.0.0.1:5000").unwrap();
    assert!(is_open(&mut open));
    let _heir = reload(&mut near);
    assert!(is_open(&mut open) && answers("127.0.0.1:5000"), "{}", near.tail());
    drop(open);
    eventually("the old process exits with its last connection", SOON, || near.ended().is_some());

    far.terminate();
    app.sees(&[("app", "alive"), ("other", "left")], SOON);
    assert!(answers("127.0.0.1:5000"), "a proxy goes on while its agent is stopped");
    app.kill();
    near.line("cannot get the instances of db", SOON);
    let before = near.lines_with("received the instances of db").len();
    let _app = app_spec.start();
    eventually("the proxy hears from its agent", SOON, || {
        near.lines_with("received the instances of db").len() > before
    });
    assert!(answers("127.0.0.1:5000"), "it keeps what its new agent has not seen");
}

#[test]
fn a_service_has_a_virtual_name() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    register(&agent, &json!({ "Name": "db", "Port": 7000 }));
    let found = |name: &str, kind| agent.dig(name, kind);
    eventually("db has an address", SOON, || {
        found("DB.virtual.consul", RecordType::A).answers().concat().ends_with("240.149.0.124")
    });
    for (name, kind, code) in [
        ("db.virtual.consul", RecordType::AAAA, ResponseCode::NoError),
        ("virtual.consul", RecordType::A, ResponseCode::NoError),
        ("mail.virtual.consul", RecordType::A, ResponseCode::NXDomain),
        ("db.virtual.dc2.consul", RecordType::A, ResponseCode::NXDomain),
    ] {
        let answer = found(name, kind);
        assert_eq!((answer.code(), answer.answers().len()), (code, 0), "{name}");
    }
}

#[test]
#[ignore = "needs root, namespaces and Linux 5.9"]
fn a_virtual_address_leads_to_a_service_on_any_port() {
    let Some(lab) = lab!(private) else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    echo("127.0.0.1:7000");
    register(&agent, &json!({ "Name": "db", "Port": 7000 }));
    eventually("db has an address", SOON, || {
        !agent.dig("db.virtual.consul", RecordType::A).answers().is_empty()
    });
    let mut host = proxy(&agent, &[]);
    let line = host.line("on virtual addresses", SOON).text;
    assert!(!line.contains("cannot"), "{line}");
    for port in [1, 7000] {
        assert_eq!(ask(&format!("240.149.0.124:{port}"), "hello").as_deref(), Ok("hello"));
    }
    assert_eq!(agent.run(&["intention", "create", "-deny", "one.node", "db"]).code, Some(0));
    eventually("the rule counts", SOON, || ask("240.149.0.124:1", "hello").is_err());
    host.kill();
    assert!(ask("240.149.0.124:7000", "hello").is_err(), "nothing listens without a proxy");
}

#[test]
fn a_proxy_waits_for_its_token_and_gets_only_what_that_allows() {
    let Some(lab) = lab!() else { return };
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" } }"#;
    let agent = lab.agent("one", "127.0.0.11").server().arg(acl).start();
    let root = |words: &[&str]| agent.run(&[words, &["-token=root"]].concat()).code == Some(0);
    eventually("there is a leader", SOON, || root(&["services", "register", "-name=web"]));
    assert!(root(&["services", "register", "-name=db"]));
    let secret = "5b1f8c0e-7a52-4c1d-9e33-2f6a8d4b7c90";
    let host = proxy(&agent, &["-virtual=false", &format!("-token={secret}")]);
    host.line("ACL not found", SOON);
    let rights = ["-service-identity=web", "-node-identity=one:dc1", &format!("-secret={secret}")];
    assert!(root(&[&["acl", "token", "create"], &rights[..]].concat()));
    host.line("listening on 127.0.0.11:20999", SOON);
    let left_out = host.lines_with("service left out");
    assert!(matches!(&left_out[..], [one] if one.text.contains(r#"'service:write' on "db""#)));
    // The agent may have checked the proxy's port before it was open. Until the next check, `why`
    // names only that failure.
    until("why names the service", SOON, || {
        let why = agent.run(&["why", "-token=root"]).stdout;
        if why.contains("the proxy leaves out db") { Ok(()) } else { Err(why) }
    });
    let other = proxy(&agent, &["-service=db", &format!("-token={secret}")]);
    other.line("lacks permission 'service:write'", SOON);
}

#[test]
fn a_name_that_fits_no_certificate_stops_no_other_service() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    for (id, name) in ["a/b", "a%", "bär", "db"].into_iter().enumerate() {
        register(&agent, &json!({ "ID": id.to_string(), "Name": name, "Port": 7000 }));
    }
    let host = proxy(&agent, &["-virtual=false"]);
    host.line("listening on 127.0.0.11:20999", SOON);
    let left_out = host.lines_with("service left out");
    assert_eq!(left_out.len(), 3, "{}", host.tail());
    assert!(left_out.iter().all(|line| line.text.contains("a certificate cannot have")));
}

#[test]
fn upstreams_reach_other_datacenters() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let two = lab.agent("two", "127.0.0.21").server().arg("-datacenter=dc2").start();
    assert_eq!(one.put("/v1/agent/join/127.0.0.21?wan=1").status, 200);
    let query = br#"{"Name": "any", "Service": {"Service": "db", "Failover": {"NearestN": 1}}}"#;
    eventually("both have a leader, and know each other", SOON, || {
        one.get("/v1/connect/ca/roots?dc=dc2").status == 200
            && two.get("/v1/connect/ca/roots?dc=dc1").status == 200
    });
    assert_eq!(http::request_with(one.http(), "POST", "/v1/query", query).unwrap().status, 200);
    let upstreams = json!([
        { "DestinationName": "db", "Datacenter": "dc2", "LocalBindPort": 5000 },
        { "DestinationName": "any", "DestinationType": "prepared_query", "LocalBindPort": 5001 },
    ]);
    let sidecar = json!({ "Proxy": { "Upstreams": upstreams } });
    register(&one, &json!({ "Name": "web", "Connect": { "SidecarService": sidecar } }));
    let _both = (proxy(&one, &["-sidecar-for=web"]), proxy(&two, &["-virtual=false"]));
    echo("127.0.0.1:7000");
    register(&two, &json!({ "Name": "db", "Port": 7000 }));
    let answers = |at: &str| ask(at, "hello").is_ok_and(|answer| answer == "hello");
    eventually("web reaches db", SOON, || answers("127.0.0.1:5000") && answers("127.0.0.1:5001"));
    assert_eq!(two.run(&["intention", "create", "-deny", "web", "db"]).code, Some(0));
    eventually("the rule there counts", SOON, || !answers("127.0.0.1:5000"));
}

/// Starts a server with default-deny ACLs, an echo service `db`, and a service `shop` that has an
/// upstream for `db` on port 5000 and an intention that allows it.
pub(crate) fn closed_host(lab: &Lab) -> Agent {
    let hcl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" } }
        service { name = "db" port = 7000 }
        service { name = "shop" connect { sidecar_service { proxy { upstreams = [
            { destination_name = "db", local_bind_port = 5000 },
        ] } } } }"#;
    let agent = lab.agent("one", "127.0.0.11").server().arg(hcl).start();
    echo("127.0.0.1:7000");
    let intention = ["intention", "create", "-token=root", "shop", "db"];
    eventually("there is a leader", SOON, || agent.run(&intention).code == Some(0));
    agent
}

/// Creates a token for the proxy of [`closed_host`]. Returns its secret and its accessor.
pub(crate) fn proxy_token(agent: &Agent, ttl: &str) -> [String; 2] {
    let token = json!({
        "ServiceIdentities": [{ "ServiceName": "db" }, { "ServiceName": "shop" }],
        "NodeIdentities": [{ "NodeName": "one", "Datacenter": "dc1" }],
        "ExpirationTTL": ttl,
    });
    let path = "/v1/acl/token?token=root";
    let body = token.to_string();
    let made = http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap().json();
    ["SecretID", "AccessorID"].map(|field| made[field].as_str().unwrap().to_owned())
}

pub(crate) fn connect_to_db() -> TcpStream {
    let connect = || {
        let mut stream = TcpStream::connect("127.0.0.1:5000").map_err(|e| e.to_string())?;
        is_open(&mut stream).then_some(stream).ok_or_else(|| "it is reset".to_owned())
    };
    until("shop reaches db", SOON, connect).0
}

#[test]
fn a_reload_reads_the_token_file_and_ends_no_connection() {
    let Some(lab) = lab!() else { return };
    let agent = closed_host(&lab);
    let [secret, accessor] = proxy_token(&agent, "1h");
    let variable = format!("CONSUL_HTTP_TOKEN_FILE={}", lab.write("token", &secret).display());
    let program = binary::path().to_str().unwrap();
    let address = "-http-addr=127.0.0.11:8500";
    let words = [variable.as_str(), program, "connect", "proxy", address, "-virtual=false"];
    let mut old = Process::start("env".as_ref(), &words);
    let mut before = connect_to_db();

    lab.write("token", &proxy_token(&agent, "1h")[0]);
    let _heir = reload(&mut old);
    assert!(is_open(&mut before), "{}", old.tail());
    drop(before);
    eventually("the old process exits", SOON, || old.ended().is_some());
    let mut after = connect_to_db();
    assert_eq!(
        agent.request("DELETE", &format!("/v1/acl/token/{accessor}?token=root")).status,
        200
    );
    // Register a service with an invalid name, and wait for the proxy's warning about it. A proxy
    // that still used the deleted token would have noticed the deletion by then, and closed
    // `after`.
    let body = br#"{"Name": "a/b", "ID": "later", "Port": 7001}"#;
    let path = "/v1/agent/service/register?token=root";
    assert_eq!(http::request_with(agent.http(), "PUT", path, body).unwrap().status, 200);
    old.line("service left out", SOON);
    assert!(is_open(&mut after), "{}", old.tail());
    connect_to_db();
}

#[test]
fn the_registration_of_a_stopped_proxy_stays_for_three_days() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("one", "127.0.0.11").server();
    let mut agent = spec.start();
    let mut host = proxy(&agent, &["-virtual=false"]);
    let is_registered = |agent: &Agent| agent.get("/v1/agent/service/quorate-proxy").status == 200;
    eventually("it is registered", SOON, || is_registered(&agent));
    host.signal(Signal::TERM);
    host.wait(SOON);
    agent.terminate();
    agent.process.wait(SOON);
    // Read the saved file, because the API does not show `deregister_critical_service_after`.
    let saved = std::fs::read_to_string(spec.data().join("services.json")).unwrap();
    assert!(saved.contains(&(3 * DAY).as_secs().to_string()), "{saved}");
    assert!(is_registered(&spec.start()));
}

/// While its agent is down, a proxy can reach only the instances that it has cached.
#[tokio::test(start_paused = true)]
async fn a_proxy_keeps_the_instances_of_a_service_for_a_week_after_its_last_connection() {
    let proxy = Arc::new(Proxy::new(false));
    let subscribe: Subscribe = Box::new(|_, _| tokio::spawn(async {}).abort_handle());
    let all = Destinations::new(subscribe, Arc::clone(&proxy));
    let db = Destination { name: "db".into(), ..Destination::default() };
    proxy.set_reach(&all.get(&db), Endpoints::default());
    let second = Duration::from_secs(1);
    for (time, known) in [(7 * DAY - second, 1), (2 * second, 0)] {
        tokio::time::advance(time).await;
        all.tidy();
        assert_eq!(all.known().len(), known);
    }
}
