//! Tests of answers about services. The expected answers in the tables are from Consul 1.8.7.

use std::collections::BTreeMap;

use quorate_catalog::{
    record::{CheckRecord, CheckStatus, ServiceRecord, TaggedAddress, Weights},
    topics::Touched,
};
use quorate_core::catalog::{Body, RecordChange, RecordKey};

use super::*;

fn change(node: u8, key: RecordKey, body: Body) -> RecordChange {
    RecordChange { owner: NodeId::from_random([node; 16]), key, body: Some(body) }
}

/// A service instance with the ID `id`. The service's name is the part of `id` before a dash.
pub(super) fn instance(
    node: u8,
    id: &str,
    address: &str,
    port: u16,
    tags: &[&str],
) -> RecordChange {
    let record = ServiceRecord {
        name: id.split('-').next().unwrap().to_owned(),
        tags: tags.iter().map(|t| (*t).to_owned()).collect(),
        address: address.to_owned(),
        port,
        weights: Weights { passing: u32::from(port) % 10, warning: 1 },
        ..ServiceRecord::default()
    };
    change(node, RecordKey::service(id).unwrap(), record.encode().unwrap())
}

fn check(node: u8, service_id: &str, status: CheckStatus) -> RecordChange {
    let record = CheckRecord { service_id: service_id.into(), status, ..CheckRecord::default() };
    let key = RecordKey::check(&format!("check-{service_id}")).unwrap();
    change(node, key, record.encode().unwrap())
}

pub(super) fn with(changes: Vec<RecordChange>) -> View {
    let mut view = view(members());
    view.services.apply(changes, 10, |_| None, &mut Touched::default());
    view
}

/// Looks up `name`, and formats the result as `answers | additional records`, each sorted and with
/// `@` for `name`. For an error, returns the response code.
fn found(config: &DnsConfig, view: &View, name: &str, kind: RecordType) -> String {
    let got = reply(config.clone(), view, name, kind, UDP);
    assert_eq!(got.authorities.is_empty(), !got.answers.is_empty(), "{name}");
    let sections = [&got.answers, &got.additionals].map(|records| {
        let mut lines = lines(records);
        lines.sort();
        lines.join(", ")
    });
    let text = sections.join(" | ").replace(&format!("{name} "), "@ ").replace(" IN ", " ");
    if got.code == ResponseCode::NoError { text } else { got.code.to_string() }
}

#[test]
fn services_are_found_by_name_and_tag() {
    use RecordType::{A, AAAA, ANY, CNAME, SRV};
    let view = with(vec![
        instance(2, "web", "", 1, &[]),
        instance(2, "web-2", "10.1.1.2", 8085, &["v1", "Canary"]),
        // The same address with another port.
        instance(2, "web-3", "10.1.1.2", 8086, &["v3"]),
        // The node of `web-4` has failed, and the node of `web-5` has left.
        instance(5, "web-4", "", 1, &["v1"]),
        instance(4, "web-5", "", 1, &["v1"]),
        instance(2, "named", "named.example.com", 81, &[]),
        instance(3, "six", "2001:db8::1", 81, &["a.b"]),
        instance(3, "web.dotted", "", 1, &["v1"]),
        instance(1, "dotted", "10.1.1.4", 1, &["other"]),
        instance(8, "odd", "", 1, &[]),
        instance(2, "Upper", "", 8, &[]),
    ]);
    let two = "agent-two.node.dc1.consul.";
    let own = "0a010102.addr.dc1.consul.";
    let six = "20010db8000000000000000000000001.addr.dc1.consul.";
    let srv = format!(
        "@ 0 SRV 1 1 1 {two}, @ 0 SRV 1 5 8085 {own}, @ 0 SRV 1 6 8086 {own} | \
         {own} 0 A 10.1.1.2, {two} 0 A 172.20.20.11"
    );
    let tagged = format!("@ 0 SRV 1 5 8085 {own} | {own} 0 A 10.1.1.2");
    let unknown = "Non-Existent Domain";
    for (name, kind, want) in [
        ("web.service", A, "@ 0 A 10.1.1.2, @ 0 A 172.20.20.11 | "),
        ("web.service.dc1", ANY, "@ 0 A 10.1.1.2, @ 0 A 172.20.20.11 | "),
        ("web.service", AAAA, " | "),
        ("WEB.Service", SRV, &srv),
        ("_web._tcp.service", SRV, &srv),
        ("_web._tcp", SRV, &srv),
        ("_web._udp.service", SRV, unknown),
        ("_web.service", SRV, " | "),
        ("V1.web.service", A, "@ 0 A 10.1.1.2 | "),
        ("_web._v1.service.dc1", SRV, &tagged),
        ("canary.web.service", SRV, &tagged),
        ("other.web.service", A, unknown),
        ("v1.canary.web.service", SRV, &tagged),
        ("v3.canary.web.service", A, unknown),
        ("named.service", A, "@ 0 CNAME named.example.com. | "),
        ("named.service", CNAME, "@ 0 CNAME named.example.com. | "),
        ("named.service", SRV, "@ 0 SRV 1 1 81 named.example.com. | "),
        ("six.service", A, " | "),
        ("six.service", ANY, "@ 0 AAAA 2001:db8::1 | "),
        ("six.service", SRV, &format!("@ 0 SRV 1 1 81 {six} | {six} 0 AAAA 2001:db8::1")),
        ("upper.service", A, "@ 0 A 172.20.20.11 | "),
        // Unlike Consul, quorate also finds services and tags with dots in their names.
        ("a.b.six.service", AAAA, "@ 0 AAAA 2001:db8::1 | "),
        ("web.dotted.service", AAAA, "@ 0 AAAA fd00::3 | "),
        ("v1.web.dotted.service", AAAA, "@ 0 AAAA fd00::3 | "),
        ("_web.dotted._v1.service", AAAA, "@ 0 AAAA fd00::3 | "),
        ("other.dotted.service", A, "@ 0 A 10.1.1.4 | "),
        // The node's name is not valid in DNS, so the SRV target is an `addr` name.
        (
            "odd.service",
            SRV,
            "@ 0 SRV 1 1 1 ac141412.addr.dc1.consul. | ac141412.addr.dc1.consul. 0 A 172.20.20.18",
        ),
    ] {
        let got = found(&DnsConfig::default(), &view, &format!("{name}.consul."), kind);
        assert_eq!(got, want, "{name} {kind}");
    }
}

/// Covers the forms of DNS names that Consul has supported since version 1.11.
#[test]
fn services_are_found_by_the_names_of_today() {
    let view = with(vec![instance(2, "web", "10.1.1.2", 1, &["canary"])]);
    for (place, is_found) in [
        ("web.service.dc1.dc", true),
        ("_web._tcp.dc1.dc", true),
        ("canary.web.service.default.ns.default.ap.DC1.dc", true),
        ("web.service.team.ns.dc1.dc", false),
        ("web.service.team.ap", false),
        ("web.service.dc1.peer", false),
        ("web.service.dc1.sg", false),
        ("web.virtual", false),
    ] {
        let got = found(&DnsConfig::default(), &view, &format!("{place}.consul."), RecordType::A);
        let want = if is_found { "@ 0 A 10.1.1.2 | " } else { "Non-Existent Domain" };
        assert_eq!(got, want, "{place}");
    }
}

#[test]
fn an_agent_without_its_cluster_does_not_deny_anything() {
    let view = with(vec![instance(1, "web", "", 80, &[])]);
    let cx = Context { is_complete: false, ..UDP };
    for (name, code) in [
        ("web.service.consul.", ResponseCode::ServFail),
        ("db.service.consul.", ResponseCode::ServFail),
        ("nobody.node.consul.", ResponseCode::ServFail),
        ("agent-one.node.consul.", ResponseCode::NoError),
    ] {
        let got = reply(DnsConfig::default(), &view, name, RecordType::A, cx);
        assert_eq!(got.code, code, "{name}");
    }
}

#[test]
fn unhealthy_instances_are_left_out() {
    use CheckStatus::{Critical, Passing, Warning};
    let view = with(vec![
        instance(2, "web-1", "10.0.0.1", 5, &[]),
        instance(2, "web-2", "10.0.0.2", 5, &[]),
        instance(2, "web-3", "10.0.0.3", 5, &[]),
        check(2, "web-1", Passing),
        check(2, "web-2", Warning),
        check(2, "web-3", Critical),
        instance(1, "db-1", "10.0.0.4", 5, &[]),
        check(1, "", Warning),
    ]);
    let all = DnsConfig::default();
    let passing = DnsConfig { only_passing: true, ..DnsConfig::default() };
    let ask = |config, name| found(config, &view, name, RecordType::A);
    assert_eq!(ask(&all, "web.service.consul."), "@ 0 A 10.0.0.1, @ 0 A 10.0.0.2 | ");
    assert_eq!(ask(&passing, "web.service.consul."), "@ 0 A 10.0.0.1 | ");
    // A check of the node counts for its services.
    assert_eq!(ask(&all, "db.service.consul."), "@ 0 A 10.0.0.4 | ");
    assert_eq!(ask(&passing, "db.service.consul."), "Non-Existent Domain");
    let weights = reply(all, &view, "web.service.consul.", RecordType::SRV, UDP);
    let weights =
        lines(&weights.answers).into_iter().map(|l| l.split(' ').nth(5).unwrap().to_owned());
    assert_eq!(
        weights.collect::<std::collections::BTreeSet<_>>(),
        ["1", "5"].map(Into::into).into()
    );
}

/// Runs 4,000 SRV lookups, and counts for each weight how often an instance with it comes first.
fn first_weights(instances: Vec<RecordChange>) -> BTreeMap<String, u32> {
    let view = with(instances);
    let mut first = BTreeMap::new();
    for seed in 0..4000 {
        let cx = Context { seed, ..UDP };
        let got = reply(DnsConfig::default(), &view, "web.service.consul.", RecordType::SRV, cx);
        let mut weights: Vec<_> =
            lines(&got.answers).iter().map(|l| l.split(' ').nth(5).unwrap().to_owned()).collect();
        assert_eq!(weights.len(), 3);
        assert!(!weights[..2].contains(&"0".to_owned()), "no weight, but not the last one");
        *first.entry(weights.swap_remove(0)).or_insert(0) += 1;
    }
    first
}

#[test]
fn instances_with_a_higher_weight_come_first_more_often() {
    let web = |n: u16, port| instance(2, &format!("web-{n}"), &format!("10.0.0.{n}"), port, &[]);
    let first = first_weights(vec![web(1, 1), web(2, 3), web(3, 10)]);
    assert!((900..1100).contains(&first["1"]), "{first:?}");
    // Weights also apply to a long list, from which only a sample is drawn.
    let first =
        first_weights((1..=200).map(|n| web(n, [1, 3, 3, 10][usize::from(n) % 4])).collect());
    assert!((500..650).contains(&first["1"]), "{first:?}");
}

#[test]
fn ipv6_addresses_are_found_where_nodes_have_none() {
    let mut view = many_servers(2);
    let services = vec![
        instance(1, "four", "", 1, &[]),
        instance(1, "six-1", "10.0.0.1", 1, &[]),
        instance(2, "six-2", "2001:db8::1", 1, &[]),
        instance(2, "named", "named.example.com", 1, &[]),
    ];
    view.services.apply(services, 10, |_| None, &mut Touched::default());
    for (name, want) in [
        ("four", " | "),
        ("six", "@ 0 AAAA 2001:db8::1 | "),
        ("named", "@ 0 CNAME named.example.com. | "),
        ("none", "Non-Existent Domain"),
    ] {
        let name = format!("{name}.service.consul.");
        assert_eq!(found(&DnsConfig::default(), &view, &name, RecordType::AAAA), want, "{name}");
    }
}

#[test]
fn few_healthy_instances_among_many_are_found() {
    let web = |n: u16| instance(2, &format!("web-{n}"), &format!("10.0.0.{n}"), 5, &[]);
    let critical = (1..=200).filter(|n| n % 100 != 0);
    let critical = critical.map(|n| check(2, &format!("web-{n}"), CheckStatus::Critical));
    let view = with((1..=200).map(web).chain(critical).collect());
    for seed in 0..50 {
        let cx = Context { seed, ..UDP };
        let got = reply(DnsConfig::default(), &view, "web.service.consul.", RecordType::A, cx);
        let mut ips: Vec<_> = got.answers.iter().map(|r| r.data.to_string()).collect();
        ips.sort();
        assert_eq!(ips, ["10.0.0.100", "10.0.0.200"]);
    }
}

#[test]
fn the_address_of_a_service_leads_back_to_it() {
    let web = "2.1.1.10.in-addr.arpa.";
    let db = "11.20.20.172.in-addr.arpa.";
    let mut view = with(vec![
        instance(2, "web.dotted", "10.1.1.2", 1, &[]),
        instance(3, "other", "10.1.1.2", 1, &[]),
        instance(1, "db", "172.20.20.11", 1, &[]),
    ]);
    let config = DnsConfig { recursors: vec![([127, 0, 0, 1], 53).into()], ..DnsConfig::default() };
    let ask = |view: &View, name| match ask(
        &Zone::new(&info(), config.clone()).unwrap(),
        view,
        name,
        RecordType::PTR,
        UDP,
    ) {
        Outcome::Reply(reply) => reply.answers[0].data.to_string(),
        Outcome::Forward => "forwarded".to_owned(),
        other => panic!("{other:?}"),
    };
    assert_eq!(ask(&view, web), "web.dotted.service.dc1.consul.");
    assert_eq!(ask(&view, db), "agent-two.node.dc1.consul.", "nodes come first");
    let mut change = |records| {
        view.services.apply(records, 11, |_| None, &mut Touched::default());
        ask(&view, web)
    };
    assert_eq!(
        change(vec![instance(2, "web.dotted", "10.1.1.3", 1, &[])]),
        "other.service.dc1.consul."
    );
    let gone = RecordChange { body: None, ..instance(3, "other", "", 1, &[]) };
    assert_eq!(change(vec![gone]), "forwarded");
}

#[test]
fn ttls_and_limits_are_those_of_the_service() {
    let ttl = [("*", 5), ("we*", 6), ("WEB", 7), ("w*", 8)];
    let ttl = ServiceTtl::new(ttl.map(|(name, s)| (name.to_owned(), s)).into());
    let names = ["web", "Wet", "wax", "db", "w"];
    assert_eq!(names.map(|name| ttl.of(name)), [7, 6, 8, 5, 8]);
    assert_eq!(ServiceTtl::default().of("web"), 0);

    let config = DnsConfig { service_ttl: ttl, a_record_limit: Some(2), ..DnsConfig::default() };
    let instances =
        (1..=9).map(|n| instance(2, &format!("web-{n}"), &format!("10.0.0.{n}"), 1, &[]));
    let view = with(instances.collect());
    let back = reply(config.clone(), &view, "3.0.0.10.in-addr.arpa.", RecordType::PTR, UDP);
    assert_eq!(lines(&back.answers), ["3.0.0.10.in-addr.arpa. 7 IN PTR web.service.dc1.consul."]);
    let tcp = Context { max_bytes: u16::MAX, ..UDP };
    let ask = |kind| reply(config.clone(), &view, "web.service.consul.", kind, tcp);
    let a = ask(RecordType::A);
    let srv = ask(RecordType::SRV);
    assert_eq!((a.answers.len(), srv.answers.len()), (2, 9));
    let all = [a.answers, srv.answers, srv.additionals].concat();
    assert!(all.iter().all(|r| r.ttl == 7), "{all:?}");
}

#[test]
fn hosts_and_services_can_have_addresses_of_both_kinds() {
    use RecordType::{A, AAAA, SRV};
    let with_tag = |id: &str, address: &str, name: &str, other: &str| {
        let mut change = instance(2, id, address, 1, &[]);
        let mut record = ServiceRecord::decode(change.body.as_ref().unwrap()).unwrap();
        let name = name.to_owned();
        let address = other.to_owned();
        record.tagged_addresses.push(TaggedAddress { name, address, port: 2 });
        change.body = Some(record.encode().unwrap());
        change
    };
    let mut all = members();
    Arc::make_mut(&mut all[1].record).tags = Pairs::new([("lan_ipv6", "fd00::99")]).unwrap();
    let mut view = view(all);
    let changes = vec![
        instance(2, "plain", "", 1, &[]),
        with_tag("web", "10.0.0.1", "lan_ipv6", "fd00::1"),
        with_tag("six", "fd00::6", "lan_ipv4", "10.0.0.6"),
        with_tag("same", "10.0.0.1", "lan_ipv4", "10.0.0.1"),
    ];
    view.services.apply(changes, 10, |_| None, &mut Touched::default());
    let two = "agent-two.node.dc1.consul.";
    for (name, kind, want) in [
        ("plain.service", A, "@ 0 A 172.20.20.11 | ".to_owned()),
        ("plain.service", AAAA, "@ 0 AAAA fd00::99 | ".into()),
        ("plain.service", SRV, format!("@ 0 SRV 1 1 1 {two} | {two} 0 A 172.20.20.11")),
        ("web.service", A, "@ 0 A 10.0.0.1 | ".into()),
        ("web.service", AAAA, "@ 0 AAAA fd00::1 | ".into()),
        ("six.service", A, "@ 0 A 10.0.0.6 | ".into()),
        ("six.service", AAAA, "@ 0 AAAA fd00::6 | ".into()),
        ("same.service", AAAA, " | ".into()),
        ("agent-two.node", AAAA, "@ 0 AAAA fd00::99 | @ 0 TXT bare, @ 0 TXT rack=7".into()),
    ] {
        let name = format!("{name}.consul.");
        assert_eq!(found(&DnsConfig::default(), &view, &name, kind), want, "{name} {kind}");
    }
    assert_eq!(view.by_ip("fd00::99".parse().unwrap()).unwrap().record.name.as_str(), "agent-two");
}

#[test]
fn clients_with_certificates_have_names_of_their_own() {
    use RecordType::{A, SRV};
    let mut native = instance(2, "web-2", "10.1.1.2", 8085, &[]);
    let record = ServiceRecord::decode(native.body.as_ref().unwrap()).unwrap();
    let extra = vec![("Connect".to_owned(), r#"{"Native":true}"#.to_owned())];
    native.body = ServiceRecord { extra, ..record }.encode().ok();
    let view = with(vec![instance(2, "web", "10.1.1.3", 1, &[]), native]);
    let config = DnsConfig::default();
    for name in ["web.connect.consul.", "v1.web.connect.dc1.consul."] {
        assert_eq!(found(&config, &view, name, A), "@ 0 A 10.1.1.2 | ", "{name}");
    }
    let srv = found(&config, &view, "WEB.connect.consul.", SRV);
    assert!(srv.contains(" 8085 "), "{srv}");
    assert_eq!(found(&config, &view, "db.connect.consul.", A), "Non-Existent Domain");
}
