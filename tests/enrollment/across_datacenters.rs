//! The mesh between secure datacenters, and what `why` and `doctor` say about a step between them.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
};

use hickory_proto::{op::ResponseCode, rr::RecordType};
use serde_json::json;

use crate::{
    enrollment::{
        adoption::{has_no_fault, once},
        datacenters::{finds, send, two_datacenters},
        hosts::{SOON, secret},
        joining::Host,
    },
    mesh::proxies::echo,
    support::{Agent, eventually, lab, until},
};

fn virtual_ip(agent: &Agent, name: &str) -> String {
    let found = || agent.dig(name, RecordType::A).answers().pop().ok_or_else(|| agent.tail());
    until(name, SOON, found).0.rsplit(' ').next().unwrap().to_owned()
}

fn echoes(mut stream: &TcpStream) -> bool {
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(b"a").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

fn open(address: &str) -> Option<TcpStream> {
    TcpStream::connect(address).ok().filter(echoes)
}

fn connect(address: &str) -> TcpStream {
    until(address, SOON, || open(address).ok_or_else(String::new)).0
}

/// Waits until the output of a command has all `parts`, and returns it.
fn says(host: &Host<'_>, line: &str, parts: &[&str]) -> String {
    let (text, _) = until(line, SOON, || {
        let output = host.run(line);
        let text = output.stdout + &output.stderr;
        if parts.iter().all(|part| text.contains(part)) { Ok(text) } else { Err(text) }
    });
    text
}

#[test]
fn proxies_refuse_the_evicted_hosts_of_another_datacenter_and_a_removed_datacenter() {
    let Some(lab) = lab!() else { return };
    let [s1, t1, d1] = &[("s1", 11), ("t1", 21), ("d1", 22)].map(|(h, n)| Host::new(&lab, h, n));
    let _servers = two_datacenters(s1, t1);
    let mut client = d1.set_up(&t1.invite("-service=web"));
    echo("127.0.0.11:7000");
    s1.ok("services register -name=db -port=7000");
    s1.ok("intention create -replace web db");
    let proxy = s1.spawn("", "connect proxy -virtual=false");

    let ip = virtual_ip(&client, "db.virtual.dc1.consul");
    for name in ["DB.virtual.dc1.dc.consul", "db.virtual.default.ns.dc1.dc.consul"] {
        assert_eq!(virtual_ip(&client, name), ip);
    }
    s1.ok("services register -name=idle -port=7001");
    s1.ok("maint -enable -service=idle");
    assert_ne!(virtual_ip(&client, "idle.virtual.dc1.consul"), ip, "it needs no healthy instance");
    for (name, code) in [
        ("db.virtual.consul", ResponseCode::NXDomain),
        ("mail.virtual.dc1.consul", ResponseCode::NXDomain),
        ("db.virtual.dc9.consul", ResponseCode::NXDomain),
        ("virtual.dc1.consul", ResponseCode::NoError),
    ] {
        assert_eq!(client.dig(name, RecordType::A).code(), code, "{name}");
    }
    let _proxies = [(t1, 9191), (d1, 9192)].map(|(host, port)| {
        host.spawn("", &format!("connect proxy -service=web -upstream={ip}:{port}"))
    });
    let (of_server, of_client) = ("127.0.0.1:9191", "127.0.0.1:9192");
    let [kept, ended] = [of_server, of_client].map(connect);

    // The proxy of d1 keeps its certificate and its connections after its agent is killed.
    client.kill();
    assert!(open(of_client).is_some());
    t1.ok("force-leave -evict d1");
    proxy.line("connections ended: web to db count=1 (the other host was removed", SOON);
    assert!(!echoes(&ended) && open(of_client).is_none());
    assert!(echoes(&kept) && open(of_server).is_some());

    once(s1, "hosts -remove-datacenter=dc2 -yes");
    eventually("the connection of dc2 ends", SOON, || !echoes(&kept));
    assert!(open(of_server).is_none());
    says(s1, "why web.service.dc2.consul", &["dc2 was removed", "invite -datacenter=dc2"]);
    says(t1, "doctor", &["primary-refuses"]);
    has_no_fault(s1);

    once(t1, &s1.invite("-datacenter=dc2"));
    connect(of_server);
    assert!(open(of_client).is_none(), "the evicted host stays revoked");
    has_no_fault(t1);
}

#[test]
#[ignore = "needs root, namespaces and Linux 5.9"]
fn the_host_proxy_reaches_another_datacenter_by_a_virtual_name_and_an_upstream() {
    let Some(lab) = lab!(private) else { return };
    let [s1, c1, t1] = &[("s1", 11), ("c1", 12), ("t1", 21)].map(|(h, n)| Host::new(&lab, h, n));
    let [mut first, _second] = two_datacenters(s1, t1);
    let client = c1.set_up(&s1.invite("-service=web"));
    echo("127.0.0.21:7000");
    t1.ok("services register -name=db -port=7000");
    // A local service with the same name must not get the connections.
    s1.ok("services register -name=db -port=7001");
    let web = r#"service { name = "web" connect { user = "root" sidecar_service { proxy {
        upstreams = [{ destination_name = "db", datacenter = "dc2", local_bind_port = 5000 }]
    } } } }"#;
    fs::write(c1.file("web.hcl"), web).unwrap();
    c1.ok("reload");
    let _near = c1.spawn("", "connect proxy");
    let why = "why db.virtual.dc2.consul";
    says(s1, why, &["no proxy serves db in dc2, on t1", "intention create"]);

    let _far = t1.spawn("", "connect proxy -virtual=false");
    t1.ok("intention create -replace web db");
    let ip = virtual_ip(&client, "db.virtual.dc2.consul");
    assert_ne!(ip, virtual_ip(&client, "db.virtual.consul"));
    let addresses = [&format!("{ip}:80"), "127.0.0.1:5000"];
    let streams = addresses.map(connect);
    says(c1, why, &["db on t1"]);
    s1.ok("intention delete web db");
    eventually("the intention counts", SOON, || !streams.iter().any(echoes));

    s1.ok("intention create -replace web db");
    connect(addresses[0]);
    first.kill();
    assert_eq!(virtual_ip(&client, "db.virtual.dc2.consul"), ip, "it needs no server");
    connect(addresses[0]);
}

#[test]
fn why_follows_the_failover_of_a_prepared_query() {
    let Some(lab) = lab!() else { return };
    let [s1, t1] = &[("s1", 11), ("t1", 21)].map(|(h, n)| Host::new(&lab, h, n));
    let [first, mut second] = two_datacenters(s1, t1);
    let failover = json!({ "Datacenters": ["dc9", "dc2"] });
    let query = json!({ "Name": "any-db", "Service": { "Service": "db", "Failover": failover } });
    send(&first, &secret(s1, "management"), "POST /v1/query", &query);
    let why = "why any-db.query.consul";
    let unknown = "fails over to dc9, but there is no datacenter dc9";
    let empty = "fails over to dc2, but dc2 has no instance of db";
    says(s1, why, &[unknown, "invite -datacenter=SECONDARY", empty]);

    t1.ok("services register -name=db -port=5432");
    says(s1, why, &["db on t1 (127.0.0.21:5432): in DNS", "the hosts in dc2"]);
    s1.ok("services register -name=db -port=5432");
    let text = says(s1, why, &["db on s1 (127.0.0.11:5432): in DNS"]);
    assert!(!text.contains("fails over"), "{text}");
    s1.ok("maint -enable -service=db");
    says(s1, why, &["db on s1 (127.0.0.11:5432): not in DNS", "dc2, which has a healthy instance"]);
    second.kill();
    says(s1, why, &["fails over to dc2, but", "wan-unreachable"]);
}

#[test]
fn why_names_the_step_that_fails_for_a_name_in_another_datacenter() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, t1] = &[("s1", 11), ("c1", 12), ("t1", 21)].map(|(h, n)| Host::new(&lab, h, n));
    let [mut first, mut second] = two_datacenters(s1, t1);
    let client = c1.set_up(&s1.invite(""));
    let why = "why db.service.dc2.consul";
    says(c1, "why db.service.dc9.consul", &["no datacenter dc9", "dc1, dc2"]);
    says(c1, why, &["dc2 has no instance of db"]);
    t1.ok("services register -name=db -port=5432");
    finds(&client, "db.service.dc2", 21);
    for line in [why, "why db.service.default.ns.dc2.dc.consul"] {
        let text = says(c1, line, &["db on t1 (127.0.0.21:5432): in DNS"]);
        assert!(!text.contains("fault"), "{text}");
    }
    says(c1, "why new.db.service.dc2.consul", &["not in DNS", "dc2 has no address for this name"]);
    t1.ok("maint -enable -service=db");
    says(c1, why, &["not in DNS", "no instance of db in dc2 is healthy"]);
    t1.ok("maint -disable -service=db");

    let set_dns_token = |flags: &str| {
        let token = s1.ok(&format!("acl token create -templated-policy=builtin/dns {flags}"));
        let secret = token.lines().find_map(|line| line.strip_prefix("SecretID:")).unwrap();
        s1.ok(&format!("acl set-agent-token dns {secret}"));
    };
    set_dns_token("-local");
    says(s1, why, &["not in DNS", "token for DNS may not read", "create a global token"]);
    let code = || first.dig("db.service.dc2.consul", RecordType::A).code();
    eventually("DNS agrees", SOON, || code() == ResponseCode::NXDomain);
    set_dns_token("");
    finds(&first, "db.service.dc2", 21);
    says(s1, why, &["): in DNS"]);

    second.kill();
    for host in [s1, c1] {
        says(host, why, &["wan-unreachable", "no server of the datacenter dc2 answers"]);
    }
    first.kill();
    says(c1, why, &["no server of this datacenter answers"]);
}
