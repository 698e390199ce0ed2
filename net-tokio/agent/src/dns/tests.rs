//! Tests of replies that are computed from a fixed view.

mod hot_path;
mod reserved;
mod services;
mod wire;

use std::{net::SocketAddr, sync::Arc};

use hickory_proto::{
    op::ResponseCode,
    rr::{DNSClass, Name, Record, RecordType},
};
use quorate_catalog::view::{AgentInfo, Member, Status, View};
use quorate_core::{Label, Name as NodeName, NodeId, Pairs, Record as NodeRecord, Role};
use store::access::Who;

use super::*;
use crate::handle::{AgentHandle, HandleParts};

const SERVER: Role = Role::Server { port: 8300, expect: 1, bootstrap: false };
const SOA: &str = "consul. 0 IN SOA ns.consul. hostmaster.consul. 77 3600 600 86400 0";

/// The SOA record, as text, that negative answers for names below `<owner>.consul` must have.
fn soa_of(owner: &str) -> String {
    format!("{owner}.{SOA}")
}

fn member(n: u8, name: &str, addr: &str, role: Role, status: Status) -> Member {
    let id = NodeId::from_random([n; 16]);
    let addr = SocketAddr::new(addr.parse().unwrap(), 8301);
    let client = NodeRecord::of_client(id, NodeName::new(name).unwrap(), addr);
    Member::new(Arc::new(NodeRecord { role, ..client }), status)
}

fn members() -> Vec<Member> {
    let mut all = vec![
        member(1, "agent-one", "172.20.20.10", SERVER, Status::Alive),
        member(2, "agent-two", "172.20.20.11", Role::Client, Status::Alive),
        member(3, "web.eu.Example", "fd00::3", Role::Client, Status::Alive),
        member(4, "gone", "172.20.20.14", Role::Client, Status::Left),
        member(5, "dead", "172.20.20.15", Role::Client, Status::Failed),
        member(6, "going", "172.20.20.16", Role::Client, Status::Leaving),
        member(7, "old-server", "172.20.20.17", SERVER, Status::Failed),
        member(8, "bad..name", "172.20.20.18", Role::Client, Status::Alive),
    ];
    let record = Arc::make_mut(&mut all[1].record);
    record.meta = Pairs::new([("rack", "7"), ("rfc1035-note", "bare")]).unwrap();
    all
}

fn view(members: Vec<Member>) -> View {
    View::new(9, NodeId::from_random([1; 16]), Label::new("dc1").unwrap(), members)
}

fn many_servers(n: u8) -> View {
    let server =
        |i| member(i, &format!("server-{i:02}"), &format!("10.0.0.{i}"), SERVER, Status::Alive);
    view((1..=n).map(server).collect())
}

fn info() -> AgentInfo {
    AgentInfo {
        encrypted: false,
        version: "0.1.0".into(),
        revision: String::new(),
        name: NodeName::new("agent-one").unwrap(),
        id: NodeId::from_random([1; 16]),
        label: Label::new("dc1").unwrap(),
        role: SERVER,
        advertise: ([172, 20, 20, 10], 8301).into(),
        domain: "consul.".into(),
        alt_domain: Some("alt.example".into()),
        translates: false,
        dns_addrs: Vec::new(),
        http_addrs: Vec::new(),
        https_addrs: Vec::new(),
        grpc: Default::default(),
        http_sockets: Vec::new(),
    }
}

fn agent(view: View) -> (AgentHandle, HandleParts) {
    AgentHandle::new(info(), view, crate::acl::AccessConfig::default())
}

const UDP: Context =
    Context { max_bytes: 512, is_complete: true, now_unix_s: 77, is_outside: false, seed: 1 };

fn ask(zone: &Zone, view: &View, name: &str, kind: RecordType, cx: Context) -> Outcome {
    let raw = || Name::from_labels(name.trim_end_matches('.').split('.').map(str::as_bytes));
    let name = Name::from_ascii(name).or_else(|_| raw()).unwrap();
    answer(
        zone,
        view,
        Question { name: &name, kind, class: DNSClass::IN },
        cx,
        &Who::unrestricted(),
        None,
    )
}

fn reply(config: DnsConfig, view: &View, name: &str, kind: RecordType, cx: Context) -> Answer {
    match ask(&Zone::new(&info(), config).unwrap(), view, name, kind, cx) {
        Outcome::Reply(reply) | Outcome::Virtual(_, reply) => reply,
        other => panic!("{name} {kind}: {other:?}"),
    }
}

fn lines(records: &[Record]) -> Vec<String> {
    records.iter().map(ToString::to_string).collect()
}

/// Formats a reply as `RCODE | answers | authorities | additionals`.
fn shown(a: &Answer) -> String {
    let sections = [&a.answers, &a.authorities, &a.additionals].map(|s| lines(s).join(", "));
    format!("{:?} | {}", a.code, sections.join(" | "))
}

#[test]
fn questions_about_nodes() {
    use RecordType::{A, AAAA, ANY, CNAME, MX, NS, SOA as SOA_TYPE, SRV, TXT};
    let two_a = "agent-two.node.consul. 0 IN A 172.20.20.11";
    let two_txt = "agent-two.node.consul. 0 IN TXT rack=7, agent-two.node.consul. 0 IN TXT bare";
    let soa = soa_of("node");
    let none = format!("NoError |  | {soa} | ");
    let nx = format!("NXDomain |  | {soa} | ");
    let glue = "agent-one.node.dc1.consul. 0 IN A 172.20.20.10";
    let table = [
        ("agent-two.node.consul.", A, format!("NoError | {two_a} |  | {two_txt}")),
        ("agent-two.node.consul.", AAAA, format!("NoError |  | {soa} | {two_txt}")),
        ("agent-two.node.consul.", ANY, format!("NoError | {two_a}, {two_txt} |  | ")),
        ("agent-two.node.consul.", TXT, format!("NoError | {two_txt} |  | ")),
        ("agent-two.node.consul.", MX, none.clone()),
        ("agent-two.node.consul.", SRV, none.clone()),
        ("agent-two.node.consul.", CNAME, none.clone()),
        ("agent-two.node.consul.", SOA_TYPE, none.clone()),
        ("agent-two.node.consul.", NS, none.clone()),
        ("agent-one.node.dc1.consul.", A, format!("NoError | {glue} |  | ")),
        (
            "AGENT-One.Node.DC1.Consul.",
            A,
            "NoError | AGENT-One.Node.DC1.Consul. 0 IN A 172.20.20.10 |  | ".into(),
        ),
        (
            "web.eu.example.node.consul.",
            AAAA,
            "NoError | web.eu.example.node.consul. 0 IN AAAA fd00::3 |  | ".into(),
        ),
        ("web.eu.example.node.consul.", A, none.clone()),
        ("gone.node.consul.", A, nx.clone()),
        ("dead.node.consul.", A, "NoError | dead.node.consul. 0 IN A 172.20.20.15 |  | ".into()),
        ("going.node.consul.", A, "NoError | going.node.consul. 0 IN A 172.20.20.16 |  | ".into()),
        ("nobody.node.consul.", A, nx.clone()),
        ("agent-two.node.dc1.more.consul.", A, format!("NXDomain |  | {SOA} | ")),
        ("agent\\.two.node.consul.", A, format!("NXDomain |  | {SOA} | ")),
    ];
    assert_rows(table);
}

fn assert_rows<const N: usize>(table: [(&str, RecordType, String); N]) {
    let v = view(members());
    for (name, kind, want) in table {
        let got = reply(DnsConfig::default(), &v, name, kind, UDP);
        assert_eq!(shown(&got), want, "{name} {kind}");
        assert!(got.authoritative, "{name} {kind}");
    }
}

#[test]
fn questions_about_the_domain_and_services() {
    use RecordType::{A, AAAA, NS, SRV};
    let nx = |owner| format!("NXDomain |  | {} | ", soa_of(owner));
    let glue = "agent-one.node.dc1.consul. 0 IN A 172.20.20.10";
    let srv = "1 1 8300 agent-one.node.dc1.consul.";
    let table = [
        ("consul.", A, format!("NoError |  | {SOA} | ")),
        ("agent-two.thing.consul.", A, format!("NXDomain |  | {SOA} | ")),
        ("agent-two.thing.dc1.consul.", A, nx("dc1")),
        ("web.service.consul.", A, nx("service")),
        ("v1.web.service.dc1.consul.", SRV, nx("service.dc1")),
        (
            "consul.",
            RecordType::SOA,
            format!("NoError | {SOA} | consul. 0 IN NS agent-one.node.dc1.consul. | {glue}"),
        ),
        (
            "consul.",
            NS,
            format!("NoError | consul. 0 IN NS agent-one.node.dc1.consul. |  | {glue}"),
        ),
        ("Nobody.Node.Consul.", NS, nx("node")),
        (
            "consul.service.consul.",
            A,
            "NoError | consul.service.consul. 0 IN A 172.20.20.10 |  | ".into(),
        ),
        ("consul.service.dc1.consul.", AAAA, format!("NoError |  | {} | ", soa_of("service.dc1"))),
        (
            "consul.service.consul.",
            SRV,
            format!("NoError | consul.service.consul. 0 IN SRV {srv} |  | {glue}"),
        ),
        (
            "_consul._tcp.service.consul.",
            SRV,
            format!("NoError | _consul._tcp.service.consul. 0 IN SRV {srv} |  | {glue}"),
        ),
        (
            "_consul._tcp.dc1.consul.",
            SRV,
            format!("NoError | _consul._tcp.dc1.consul. 0 IN SRV {srv} |  | {glue}"),
        ),
    ];
    assert_rows(table);
}

/// Intermediate names must exist, because resolvers with QNAME minimization ask for one label after
/// the other, and stop at NXDOMAIN.
#[test]
fn names_with_others_below_them_exist() {
    let view = services::with(vec![
        services::instance(2, "web", "", 1, &["v1", "a.b"]),
        services::instance(2, "x.dotted", "", 1, &["v1"]),
    ]);
    let zone = Zone::new(&info(), DnsConfig::default()).unwrap();
    let ask = |name: &str, kind| match ask(&zone, &view, &format!("{name}consul."), kind, UDP) {
        Outcome::Reply(reply) | Outcome::Prepared(_, reply) | Outcome::Datacenter(_, reply) => {
            reply
        }
        other => panic!("{name}: {other:?}"),
    };
    // Each row has a queried name and the expected name of the SOA record in its answer, both
    // without `consul.`. A resolver may forward only a subdomain such as `service.consul` to the
    // agent, so the SOA record must not name a zone above that subdomain.
    for (name, owner) in [
        ("", ""),
        ("dc1.", "dc1."),
        ("DC1.dc.", "dc1.dc."),
        ("dc.", ""),
        ("service.", "service."),
        ("Service.dc1.", "service.dc1."),
        ("node.", "node."),
        ("addr.dc2.", "addr.dc2."),
        ("query.", "query."),
        ("default.ns.dc1.dc.", "default.ns.dc1.dc."),
        ("ns.dc1.dc.", "dc1.dc."),
        ("_tcp.", ""),
        ("_tcp.dc1.", "dc1."),
        ("_tcp.service.", "service."),
        ("_v1.service.dc1.", "service.dc1."),
        ("_tcp.query.", "query."),
        // Nodes, services and tags can have dots in their names.
        ("example.node.", "node."),
        ("EU.example.node.dc1.", "node.dc1."),
        ("dotted.service.", "service."),
        ("dotted._v1.service.", "service."),
        ("b.web.service.", "service."),
    ] {
        let got = ask(name, RecordType::A);
        let soa = vec![format!("{owner}{SOA}")];
        assert_eq!((got.code, lines(&got.authorities)), (ResponseCode::NoError, soa), "{name}");
    }
    for name in
        ["ample.node.", "otted.service.", "b.service.", "v2.web.service.", "other.", "a.dc1."]
    {
        assert_eq!(ask(name, RecordType::A).code, ResponseCode::NXDomain, "{name}");
    }
    // Intermediate names such as `service.consul` have no records except their own SOA record.
    let got = ask("service.", RecordType::SOA);
    assert_eq!((lines(&got.answers), got.authorities.len()), (vec![soa_of("service")], 0));
    assert!(ask("service.", RecordType::NS).answers.is_empty());
}

#[test]
fn hosts_are_found_under_the_name_that_they_have_already() {
    let client =
        |n: u8, name| member(n, name, &format!("172.20.20.{n}"), Role::Client, Status::Alive);
    let v = view(vec![
        client(1, "web-1.Node.consul"),
        client(2, "web-2.node.dc1.consul"),
        client(3, "web-3.node.alt.example"),
        client(4, "web-4"),
        client(5, "web-4.node.consul"),
        client(6, "web-6.example.com"),
    ]);
    for (name, found) in [
        ("web-1.node.consul.", Some(1)),
        ("web-1.node.dc1.consul.", Some(1)),
        ("web-1.node.dc1.dc.alt.example.", Some(1)),
        ("web-1.node.consul.node.consul.", Some(1)),
        ("web-2.node.consul.", Some(2)),
        ("WEB-2.node.dc1.consul.", Some(2)),
        ("web-3.node.alt.example.", Some(3)),
        ("web-4.node.consul.", Some(4)),
        ("web-4.node.consul.node.consul.", Some(5)),
        ("web-6.example.com.node.dc1.dc.consul.", Some(6)),
        ("web-6.node.consul.", None),
    ] {
        let got = reply(DnsConfig::default(), &v, name, RecordType::A, UDP);
        let want: Vec<_> =
            found.map(|n| format!("{name} 0 IN A 172.20.20.{n}")).into_iter().collect();
        assert_eq!(lines(&got.answers), want, "{name}");
    }
}

#[test]
fn questions_about_other_datacenters_are_passed_on() {
    let zone = Zone::new(&info(), DnsConfig::default()).unwrap();
    let v = view(members());
    for name in [
        "agent-two.node.dc2.consul.",
        "v1.web.service.DC2.consul.",
        "web.service.dc2.dc.consul.",
        "_web._tcp.dc2.consul.",
        "_web._v1.service.default.ns.dc2.dc.consul.",
    ] {
        let got = ask(&zone, &v, name, RecordType::ANY, UDP);
        let Outcome::Pass(datacenter, unknown) = got else { panic!("{name}: {got:?}") };
        assert_eq!((&*datacenter, unknown.code), ("dc2", ResponseCode::NXDomain), "{name}");
    }
    for name in ["dc2.consul.", "dc2.dc.consul."] {
        let got = ask(&zone, &v, name, RecordType::A, UDP);
        assert!(matches!(&got, Outcome::Datacenter(name, _) if name == "dc2"), "{name}: {got:?}");
    }
    // An `addr` name encodes its answer, so it is not forwarded to its datacenter.
    let got = reply(DnsConfig::default(), &v, "7f000001.addr.dc2.consul.", RecordType::A, UDP);
    assert_eq!(got.answers.len(), 1);
}

#[test]
fn another_datacenter_may_help_out_if_a_name_has_none() {
    let fallback_datacenters = vec!["dc2".to_owned()];
    let config = DnsConfig { fallback_datacenters, ..DnsConfig::default() };
    let zone = Zone::new(&info(), config).unwrap();
    let v = view(members());
    for (name, may) in [
        ("none.service.consul.", true),
        ("v1.none.service.alt.example.", true),
        ("_none._tcp.consul.", true),
        ("none.service.DC1.consul.", false),
        ("none.service.dc1.dc.consul.", false),
        ("none.node.consul.", false),
        ("consul.service.consul.", false),
    ] {
        let got = ask(&zone, &v, name, RecordType::A, UDP);
        assert_eq!(matches!(got, Outcome::FallBack(_)), may, "{name}: {got:?}");
    }
}

#[test]
fn questions_about_encoded_addresses() {
    use RecordType::{A, AAAA};
    let nx = format!("NXDomain |  | {} | ", soa_of("addr"));
    let table = [
        (
            "7f00000b.addr.consul.",
            A,
            "NoError | 7f00000b.addr.consul. 0 IN A 127.0.0.11 |  | ".into(),
        ),
        (
            "7F00000B.addr.dc1.consul.",
            A,
            "NoError | 7F00000B.addr.dc1.consul. 0 IN A 127.0.0.11 |  | ".into(),
        ),
        (
            "7f00000b.addr.consul.",
            AAAA,
            format!("NoError |  | {} | 7f00000b.addr.consul. 0 IN A 127.0.0.11", soa_of("addr")),
        ),
        (
            "fd000000000000000000000000000003.addr.consul.",
            AAAA,
            "NoError | fd000000000000000000000000000003.addr.consul. 0 IN AAAA fd00::3 |  | "
                .into(),
        ),
        ("7f00000.addr.consul.", A, nx.clone()),
        ("+f00000b.addr.consul.", A, nx.clone()),
        ("1.7f00000b.addr.consul.", A, nx.clone()),
    ];
    assert_rows(table);
}

#[test]
fn reverse_lookups() {
    use RecordType::PTR;
    let v = view(members());
    let six = "3.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.D.f.ip6.arpa.";
    let found = [
        ("11.20.20.172.in-addr.arpa.", "agent-two.node.dc1.consul."),
        ("15.20.20.172.IN-ADDR.arpa.", "dead.node.dc1.consul."),
        (six, "web.eu.Example.node.dc1.consul."),
    ];
    for (name, target) in found {
        let got = reply(DnsConfig::default(), &v, name, PTR, UDP);
        let want = format!("NoError | {name} 0 IN PTR {target} |  | ");
        assert_eq!(shown(&got), want);
        assert!(got.authoritative);
    }
    // Query types other than PTR do not get the node's name.
    let own = "11.20.20.172.in-addr.arpa.";
    for kind in [RecordType::NS, RecordType::A, RecordType::SOA] {
        let got = reply(DnsConfig::default(), &v, own, kind, UDP);
        let records = lines(&[got.answers, got.authorities].concat());
        assert_eq!(
            (got.code, records),
            (ResponseCode::NoError, vec![SOA.replacen("consul.", own, 1)])
        );
    }
    // Reverse lookups are refused for an unknown address, a member that has left, and invalid
    // names.
    let refused = [
        ("99.20.20.172.in-addr.arpa.", PTR),
        ("14.20.20.172.in-addr.arpa.", PTR),
        ("18.20.20.172.in-addr.arpa.", PTR),
        ("20.20.172.in-addr.arpa.", PTR),
        ("+1.20.20.172.in-addr.arpa.", PTR),
    ];
    for (name, kind) in refused {
        let got = reply(DnsConfig::default(), &v, name, kind, UDP);
        assert_eq!(shown(&got), "Refused |  |  | ", "{name}");
        assert!(!got.authoritative, "{name}");
    }
}

#[test]
fn other_domains_are_refused_or_forwarded() {
    let v = view(members());
    let got = reply(DnsConfig::default(), &v, "example.com.", RecordType::A, UDP);
    assert_eq!(shown(&got), "Refused |  |  | ");
    let recursors = vec![([192, 0, 2, 1], 53).into()];
    let config = DnsConfig { recursors, ..DnsConfig::default() };
    let zone = Zone::new(&info(), config.clone()).unwrap();
    for (name, kind) in [
        ("example.com.", RecordType::A),
        ("notconsul.", RecordType::A),
        ("99.20.20.172.in-addr.arpa.", RecordType::PTR),
        (".", RecordType::NS),
    ] {
        assert_eq!(ask(&zone, &v, name, kind, UDP), Outcome::Forward, "{name}");
    }
    // Names in the agent's own domain are never forwarded.
    let got = reply(config, &v, "nobody.node.consul.", RecordType::A, UDP);
    assert_eq!(got.code, ResponseCode::NXDomain);
}

#[test]
fn transfers_and_other_classes_are_refused() {
    let v = view(members());
    let zone = Zone::new(&info(), DnsConfig::default()).unwrap();
    let name = Name::from_ascii("consul.").unwrap();
    for (kind, class, code) in [
        (RecordType::AXFR, DNSClass::IN, ResponseCode::NotImp),
        (RecordType::IXFR, DNSClass::IN, ResponseCode::NotImp),
        (RecordType::SOA, DNSClass::CH, ResponseCode::Refused),
    ] {
        let q = Question { name: &name, kind, class };
        assert_eq!(
            answer(&zone, &v, q, UDP, &Who::unrestricted(), None),
            Outcome::Reply(Answer::bare(code))
        );
    }
}

#[test]
fn replies_use_the_alternative_domain_if_it_was_requested() {
    let v = view(members());
    let got = reply(DnsConfig::default(), &v, "alt.example.", RecordType::NS, UDP);
    assert_eq!(
        shown(&got),
        "NoError | alt.example. 0 IN NS agent-one.node.dc1.alt.example. |  | \
         agent-one.node.dc1.alt.example. 0 IN A 172.20.20.10"
    );
    let got = reply(DnsConfig::default(), &v, "x.node.alt.example.", RecordType::A, UDP);
    assert_eq!(got.code, ResponseCode::NXDomain);
    let soa =
        "node.alt.example. 0 IN SOA ns.alt.example. hostmaster.alt.example. 77 3600 600 86400 0";
    assert_eq!(lines(&got.authorities), [soa]);
}

#[test]
fn records_use_the_configured_ttls() {
    let soa = SoaConfig { refresh_s: 1, retry_s: 2, expire_s: 3, min_ttl_s: 4 };
    let config = DnsConfig { node_ttl_s: 5, node_meta_txt: false, soa, ..DnsConfig::default() };
    let v = view(members());
    let got = reply(config.clone(), &v, "agent-two.node.consul.", RecordType::A, UDP);
    assert_eq!(shown(&got), "NoError | agent-two.node.consul. 5 IN A 172.20.20.11 |  | ");
    let got = reply(config.clone(), &v, "x.node.consul.", RecordType::A, UDP);
    let want = "node.consul. 4 IN SOA ns.consul. hostmaster.consul. 77 1 2 3 4";
    assert_eq!(lines(&got.authorities), [want]);
    let got = reply(config, &v, "11.20.20.172.in-addr.arpa.", RecordType::PTR, UDP);
    assert_eq!(got.answers[0].ttl, 5);
    let bad = AgentInfo { domain: "a..b".into(), ..info() };
    let error = Zone::new(&bad, DnsConfig::default()).unwrap_err();
    assert_eq!(error, ZoneError::Domain("a..b".into()));
}

#[test]
fn long_meta_is_split_into_character_strings() {
    let mut all = members();
    let value = "v".repeat(400);
    Arc::make_mut(&mut all[1].record).meta = Pairs::new([("k", value.as_str())]).unwrap();
    let got =
        reply(DnsConfig::default(), &view(all), "agent-two.node.consul.", RecordType::TXT, UDP);
    let hickory_proto::rr::RData::TXT(txt) = &got.answers[0].data else { panic!("no TXT") };
    assert_eq!(txt.txt_data.iter().map(|s| s.len()).collect::<Vec<_>>(), [255, 147]);
    assert_eq!(txt.txt_data.concat(), format!("k={value}").into_bytes());
}

#[test]
fn servers_are_shuffled_and_their_number_is_limited() {
    let v = many_servers(20);
    let name = "consul.service.consul.";
    let ask = |seed, max_bytes| {
        let cx = Context { seed, max_bytes, ..UDP };
        reply(DnsConfig::default(), &v, name, RecordType::A, cx)
    };
    let config = DnsConfig { enable_truncate: true, ..DnsConfig::default() };
    assert!(reply(config, &v, name, RecordType::A, UDP).truncated);
    let first = ask(1, 512);
    assert_eq!((first.answers.len(), first.truncated), (3, false));
    let all = ask(1, 1232);
    assert_eq!((all.answers.len(), all.truncated), (20, false));
    let mut sorted = lines(&all.answers);
    sorted.sort();
    sorted.dedup();
    assert_eq!(sorted.len(), 20, "one server twice");
    let heads: std::collections::BTreeSet<String> =
        (0..200).map(|s| ask(s, u16::MAX).answers[0].to_string()).collect();
    assert!(heads.len() > 10, "the order of servers is not random: {heads:?}");
    let ns = reply(DnsConfig::default(), &v, "consul.", RecordType::NS, UDP);
    assert_eq!((ns.answers.len(), ns.additionals.len()), (8, 8));
}
