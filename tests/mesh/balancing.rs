//! Tests how mesh proxies spread connections over the instances of a service, and what happens to
//! open connections when an agent or a host dies.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::net::{UnixListener, UnixStream},
    process::Command,
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::support::{Agent, Process, binary, eventually, http, lab, until};

const SOON: Duration = Duration::from_secs(60);

fn send(agent: &Agent, method: &str, path: &str, body: &Value) {
    eventually(path, SOON, || {
        let reply = http::request_with(agent.http(), method, path, body.to_string().as_bytes());
        reply.unwrap().status == 200
    });
}

fn register(agent: &Agent, service: &Value) {
    send(agent, "PUT", "/v1/agent/service/register", service);
}

fn proxy(agent: &Agent, flag: &str) -> Process {
    let address = format!("-http-addr={}", agent.http());
    Process::start(binary::path(), &["connect", "proxy", &address, flag])
}

/// Starts and registers an instance of `db` that tells each client its ID.
fn instance(agent: &Agent, id: &'static str, mut fields: Value) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    fields["Port"] = listener.local_addr().unwrap().port().into();
    (fields["Name"], fields["ID"]) = ("db".into(), id.into());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(id.as_bytes());
        }
    });
    register(agent, &fields);
}

/// Registers `web` and starts its sidecar proxy. The upstream on port 5000 is the service `db`.
/// Each of `queries` becomes a prepared query for `db`, with an upstream on port 5001, 5002 and so
/// on.
fn client(agent: &Agent, queries: &[Value]) -> Process {
    let mut upstreams = vec![json!({ "DestinationName": "db", "LocalBindPort": 5000 })];
    for (port, mut query) in (5001..).zip(queries.iter().cloned()) {
        let name = format!("query-{port}");
        query["Service"] = "db".into();
        send(agent, "POST", "/v1/query", &json!({ "Name": name, "Service": query }));
        upstreams.push(json!({
            "DestinationName": name, "DestinationType": "prepared_query", "LocalBindPort": port,
        }));
    }
    let sidecar = json!({ "Proxy": { "Upstreams": upstreams } });
    register(agent, &json!({ "Name": "web", "Connect": { "SidecarService": sidecar } }));
    proxy(agent, "-sidecar-for=web")
}

/// Waits until connections to `port` are spread over the instances as in `want`, three times in a
/// row.
#[track_caller]
fn shares(port: u16, want: &[(&str, usize)]) {
    let want: BTreeMap<_, _> = want.iter().map(|(id, n)| ((*id).to_owned(), *n)).collect();
    let round = || {
        let mut got = BTreeMap::new();
        for _ in 0..want.values().sum::<usize>() {
            let id = TcpStream::connect(("127.0.0.1", port)).and_then(io::read_to_string);
            *got.entry(id.unwrap_or_default()).or_default() += 1;
        }
        got
    };
    until(&format!("port {port} leads to {want:?}"), SOON, || {
        (0..3)
            .map(|_| round())
            .find(|got| *got != want)
            .map_or(Ok(()), |got| Err(format!("{got:?}")))
    });
}

#[test]
fn weights_and_queries_count_for_each_instance() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let two = lab.agent("two", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let weights = |passing: u32| json!({ "Passing": passing, "Warning": 0 });
    let check = |status: &str| json!({ "CheckID": status, "TTL": "1h", "Status": status });
    instance(&one, "a", json!({ "Tags": ["primary"] }));
    instance(&one, "b", json!({ "Weights": weights(3), "Meta": { "disk": "ssd" } }));
    instance(
        &one,
        "warned",
        json!({ "Weights": weights(5), "Check": check("warning"), "Tags": ["old"] }),
    );
    instance(&one, "failing", json!({ "Check": check("critical"), "Tags": ["lagging"] }));
    instance(&two, "c", json!({ "Meta": { "disk": "ssd" } }));
    // Sidecars listen on all addresses, and both agents would give their first one the port 21000.
    let sidecar = json!({ "SidecarService": { "Port": 21_500, "Check": check("passing") } });
    instance(&two, "d", json!({ "Weights": weights(2), "Connect": sidecar }));
    let queries = [
        json!({ "Tags": ["primary"] }),
        json!({ "Tags": ["!primary"], "OnlyPassing": true }),
        json!({ "ServiceMeta": { "disk": "ssd" } }),
        json!({ "Tags": ["old"] }),
        json!({ "Tags": ["lagging"], "IgnoreCheckIDs": ["critical"] }),
    ];
    let _hosts = [&one, &two].map(|agent| proxy(agent, "-virtual=false"));
    let sidecars = [proxy(&two, "-sidecar-for=d"), client(&one, &queries)];
    shares(5000, &[("a", 1), ("b", 3), ("c", 1), ("d", 2)]);
    shares(5001, &[("a", 4)]);
    shares(5002, &[("b", 3), ("c", 1), ("d", 2)]);
    shares(5003, &[("b", 3), ("c", 1)]);
    shares(5004, &[("warned", 2)]);
    shares(5005, &[("failing", 2)]);

    instance(&one, "a", json!({}));
    instance(&one, "b", json!({ "Tags": ["primary"] }));
    shares(5001, &[("b", 4)]);

    // Once its prepared query is deleted, the upstream on port 5001 must reach no instance.
    let found: Value = serde_json::from_str(&one.get("/v1/query/query-5001/explain").body).unwrap();
    let path = format!("/v1/query/{}", found["Query"]["ID"].as_str().unwrap());
    send(&one, "DELETE", &path, &Value::Null);
    sidecars[1].line("Query not found", SOON);
    let stream = TcpStream::connect("127.0.0.1:5001").unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    assert_eq!(io::read_to_string(stream).unwrap_or_default(), "");
}

#[test]
fn a_query_prefers_another_datacenter_to_a_failed_node() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let mut near = lab.agent("near", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let far = lab.agent("far", "127.0.0.21").server().arg("-datacenter=dc2").start();
    assert_eq!(one.put("/v1/agent/join/127.0.0.21?wan=1").status, 200);
    eventually("both have a leader, and know each other", SOON, || {
        one.get("/v1/connect/ca/roots?dc=dc2").status == 200
            && far.get("/v1/connect/ca/roots?dc=dc1").status == 200
    });
    instance(&near, "near", json!({ "Tags": ["primary"] }));
    instance(&far, "far", json!({ "Tags": ["primary"] }));
    instance(&far, "replica", json!({}));
    let _hosts = [&near, &far].map(|agent| proxy(agent, "-virtual=false"));
    let query = json!({ "Tags": ["primary"], "Failover": { "Datacenters": ["dc2"] } });
    let _web = client(&one, &[query]);
    shares(5001, &[("near", 2)]);
    near.kill();
    shares(5001, &[("far", 2)]);
    shares(5000, &[("near", 2)]);
}

/// The test simulates a dead host by taking the loopback interface down. Both applications talk to
/// their proxies over Unix sockets, so only the connection between the proxies breaks.
#[test]
#[ignore = "needs namespaces"]
fn connections_outlive_a_failed_agent_but_not_a_dead_host() {
    let Some(lab) = lab!(private) else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let mut two = lab.agent("two", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let inner = lab.path("db.sock");
    let outer = lab.path("upstream.sock");
    let service = UnixListener::bind(&inner).unwrap();
    let settings = json!({ "DestinationServiceName": "db", "LocalServiceSocketPath": inner });
    register(
        &two,
        &json!({ "Name": "in", "Kind": "connect-proxy", "Port": 21_500, "Proxy": settings }),
    );
    let upstream = json!({ "DestinationName": "db", "LocalBindSocketPath": outer });
    let sidecar = json!({ "SidecarService": { "Proxy": { "Upstreams": [upstream] } } });
    register(&one, &json!({ "Name": "web", "Connect": sidecar }));
    let db = proxy(&two, "-proxy-id=in");
    db.line("listening on", SOON);
    eventually("db is known", SOON, || one.run(&["catalog", "services"]).stdout.contains("in\n"));
    let _web = proxy(&one, "-sidecar-for=web");
    let [mut idle, mut asking, mut answering] = [(); 3].map(|()| {
        let mut program = None;
        eventually("web listens", SOON, || {
            program = UnixStream::connect(&outer).ok();
            program.is_some()
        });
        let ends = [program.unwrap(), service.accept().unwrap().0];
        ends.iter().for_each(|end| end.set_read_timeout(Some(SOON)).unwrap());
        ends
    });

    two.kill();
    one.sees(&[("one", "alive"), ("two", "failed")], SOON);
    for [program, service] in [&mut idle, &mut asking, &mut answering] {
        program.write_all(b"a").unwrap();
        service.read_exact(&mut [0]).unwrap();
    }

    assert!(Command::new("ip").args(["link", "set", "lo", "down"]).status().unwrap().success());
    asking[0].write_all(b"query").unwrap();
    answering[1].write_all(b"answer").unwrap();
    for mut end in [idle, asking, answering].into_iter().flatten() {
        assert_eq!(end.read(&mut [0]).unwrap(), 0);
    }
}
