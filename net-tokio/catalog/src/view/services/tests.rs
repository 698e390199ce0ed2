//! Tests of the index of services.

use super::*;
use crate::{
    record::{ServiceRecord, TaggedAddress},
    topics::index_at,
    view::steps::steps,
};

const NODE: NodeId = NodeId::from_bytes([1; 16]);
const OTHER: NodeId = NodeId::from_bytes([2; 16]);

fn service(node: NodeId, id: &str, name: &str, tags: &[&str]) -> RecordChange {
    let tags = tags.iter().map(|t| (*t).to_owned()).collect();
    let record = ServiceRecord { name: name.into(), tags, port: 80, ..ServiceRecord::default() };
    let key = RecordKey::service(id).unwrap();
    RecordChange { owner: node, key, body: Some(record.encode().unwrap()) }
}

fn check(node: NodeId, id: &str, service_id: &str, status: CheckStatus) -> RecordChange {
    let service_id = service_id.to_owned();
    let record = CheckRecord { service_id, status, ..CheckRecord::default() };
    let key = RecordKey::check(id).unwrap();
    RecordChange { owner: node, key, body: Some(record.encode().unwrap()) }
}

fn gone(change: RecordChange) -> RecordChange {
    RecordChange { body: None, ..change }
}

/// Applies changes, and returns one line that names the blocking queries which they would wake.
fn apply(all: &mut Services, index: u64, changes: Vec<RecordChange>) -> String {
    let mut touched = Touched::default();
    let name = |id| Some(if id == NODE { "one" } else { "two" }.to_owned());
    all.apply(changes, index, name, &mut touched);
    touched.shown()
}

fn ids(instances: &Instances) -> Vec<&str> {
    instances.iter().map(|i| i.id()).collect()
}

#[test]
fn each_change_touches_only_the_answers_that_differ() {
    let mut all = Services::default();
    let web = |tags| service(NODE, "web", "Web", tags);
    let passes = check(NODE, "c", "web", CheckStatus::Passing);
    let fails = check(NODE, "c", "web", CheckStatus::Critical);
    let other = service(OTHER, "db", "db", &[]);
    let on_node = check(NODE, "disk", "", CheckStatus::Warning);
    for (changes, want) in [
        (vec![other], "Instances(db) Node(two) Service(db) Services"),
        (
            vec![web(&["a"]), passes.clone()],
            "Checks Instances(web) Node(one) NodeChecks(one) Service(web) Services",
        ),
        // Writing the same records again wakes no blocking query.
        (vec![web(&["a"]), passes.clone()], ""),
        (vec![fails], "Checks NodeChecks(one) Service(web)"),
        // New tags also wake the blocking queries about checks, because answers about a check
        // include its service's tags.
        (
            vec![web(&["b"])],
            "Checks Instances(web) Node(one) NodeChecks(one) Service(web) Services",
        ),
        (vec![on_node.clone()], "Checks NodeChecks(one) Service(web)"),
        (vec![gone(on_node)], "Checks NodeChecks(one) Service(web)"),
        (
            vec![gone(web(&[])), gone(passes)],
            "Checks Node(one) NodeChecks(one) Services -Instances(web) -Service(web)",
        ),
    ] {
        assert_eq!(apply(&mut all, 7, changes), want);
    }
    assert!(all.get("web").is_none() && all.of_node(NODE).is_none());
    assert_eq!(all.iter().map(Service::name).collect::<Vec<_>>(), ["db"]);
}

/// One batch can change a check twice: a starting agent learns of the check and of the request to
/// remove it together.
#[test]
fn of_several_changes_of_a_check_the_last_one_counts() {
    let web = || service(NODE, "web", "web", &[]);
    let with = |status| check(NODE, "c", "web", status);
    for (last, want) in [(gone(with(CheckStatus::Critical)), 0), (with(CheckStatus::Passing), 1)] {
        let mut all = Services::default();
        apply(&mut all, 1, vec![web(), with(CheckStatus::Critical), last]);
        let instance = &all.get("web").unwrap().instances()[0];
        assert_eq!((instance.status, instance.checks.len()), (CheckStatus::Passing, want));
        apply(&mut all, 2, vec![gone(with(CheckStatus::Critical)), gone(web())]);
        assert!(all.of_node(NODE).is_none());
    }
}

#[test]
fn a_check_that_this_agent_learns_late_keeps_its_time() {
    let mut all = Services::default();
    let then = 1_800_000_000;
    let hour = 1_800_003_600;
    let at = |second: u64| index_at(u64::MAX, second);
    let check = |id: &str, since| {
        let record = CheckRecord { since, ..CheckRecord::default() };
        let owner = NODE;
        let key = RecordKey::check(id).unwrap();
        RecordChange { owner, key, body: Some(record.encode().unwrap()) }
    };
    // The check `future` comes from an agent whose clock is an hour ahead.
    let changes = [check("new", hour - 1), check("old", then), check("future", hour + 3600)];
    apply(&mut all, at(hour), changes.into());
    let shown = |all: &Services, id: &str| {
        let found = all.of_node(NODE).unwrap().checks.iter().find(|c| c.id() == id).unwrap();
        crate::topics::changed_at(found.modify_index).as_secs()
    };
    assert_eq!(["new", "old", "future"].map(|id| shown(&all, id)), [hour, then, hour]);
    apply(&mut all, at(hour + 5), vec![check("old", hour + 4)]);
    assert_eq!(shown(&all, "old"), hour + 5);
}

#[test]
fn instances_are_found_by_name_and_tag_in_any_case() {
    let mut all = Services::default();
    let changes = vec![
        service(OTHER, "w3", "WEB", &["canary"]),
        service(NODE, "w2", "web", &["Canary", "v1"]),
        service(NODE, "w1", "web", &["v1"]),
    ];
    apply(&mut all, 1, changes);
    let old = all.clone();
    let web = old.get("wEb").unwrap();
    assert_eq!(ids(web.instances()), ["w1", "w2", "w3"]);
    assert_eq!(ids(&web.tagged("CANARY")), ["w2", "w3"]);
    assert_eq!(ids(&web.tagged("v1")), ["w1", "w2"]);
    assert_eq!(web.tags().collect::<Vec<_>>(), ["Canary", "canary", "v1"]);

    // `w2` moves to the service `api` and loses a tag. The earlier clone `old` must not change.
    apply(&mut all, 2, vec![service(NODE, "w2", "api", &["v1"])]);
    assert_eq!(ids(all.get("web").unwrap().instances()), ["w1", "w3"]);
    assert_eq!(ids(&all.get("web").unwrap().tagged("canary")), ["w3"]);
    assert_eq!(ids(&all.get("api").unwrap().tagged("v1")), ["w2"]);
    assert_eq!(ids(web.instances()), ["w1", "w2", "w3"]);
    let moved = &all.get("api").unwrap().instances()[0];
    assert_eq!((moved.create_index, moved.modify_index), (1, 2));
}

#[test]
fn an_instance_has_its_own_checks_whatever_comes_first() {
    let mut all = Services::default();
    let status = |all: &Services| {
        let i = &all.get("web").unwrap().instances()[0];
        (i.status, i.checks().len(), all.of_node(NODE).unwrap().status())
    };
    use CheckStatus::{Critical, Passing, Warning};
    apply(&mut all, 1, vec![check(NODE, "a", "w", Warning), check(OTHER, "a", "w", Critical)]);
    apply(&mut all, 2, vec![service(NODE, "w", "web", &[]), check(NODE, "n", "", Critical)]);
    assert_eq!(status(&all), (Warning, 1, Critical));
    // The check moves from the service to the node.
    apply(&mut all, 3, vec![check(NODE, "a", "", Warning), check(NODE, "n", "", Passing)]);
    assert_eq!(status(&all), (Passing, 0, Warning));
}

#[test]
fn addresses_are_decoded_and_unreadable_records_are_left_out() {
    let mut all = Services::default();
    let at = |id, address: &str| {
        let address = address.to_owned();
        let tagged_addresses = vec![TaggedAddress::default()];
        let name = "web".to_owned();
        let record = ServiceRecord { name, address, tagged_addresses, ..ServiceRecord::default() };
        let key = RecordKey::service(id).unwrap();
        RecordChange { owner: NODE, key, body: Some(record.encode().unwrap()) }
    };
    let broken = Body::new(vec![200, 1]).unwrap();
    let broken = RecordChange { body: Some(broken), ..at("broken", "") };
    apply(&mut all, 1, vec![broken, at("a", ""), at("b", "::1"), at("c", "a.example")]);
    apply(&mut all, 2, vec![at("d", "::ffff:10.1.2.3")]);
    let web = all.get("web").unwrap();
    let addresses: Vec<_> = web.instances().iter().map(|i| i.address).collect();
    let ip = |text: &str| Address::Ip(text.parse().unwrap());
    assert_eq!(addresses, [Address::Node, ip("::1"), Address::Host, ip("10.1.2.3")]);
}

#[test]
fn a_new_reason_does_not_change_since_when_a_check_fails() {
    let mut all = Services::default();
    for (index, status, output, since) in [
        (1, CheckStatus::Critical, "refused", 1),
        (2, CheckStatus::Critical, "503", 1),
        (3, CheckStatus::Warning, "503", 3),
    ] {
        let record = CheckRecord { status, output: output.into(), ..CheckRecord::default() };
        let owner = NODE;
        let key = RecordKey::check("up").unwrap();
        apply(&mut all, index, vec![RecordChange { owner, key, body: record.encode().ok() }]);
        let check = all.of_node(NODE).unwrap().checks.get("up").unwrap();
        assert_eq!((check.record().output.as_str(), check.modify_index), (output, since));
    }
}

/// Counts the elements that are visited on a node with `others` services: when it registers one
/// more with a check, when that check fails, and when the service is removed.
fn steps_of(web: fn(usize) -> RecordChange, others: usize) -> [usize; 5] {
    use CheckStatus::{Critical, Passing};
    let mut all = Services::default();
    let of = |n: usize, status| check(NODE, &format!("c{n}"), &format!("w{n}"), status);
    let mut change = |changes| {
        let name = |_| Some("one".to_owned());
        steps(|| all.apply(changes, 1, name, &mut Touched::default()))
    };
    for n in 0..others {
        change(vec![web(n), of(n, Passing)]);
    }
    let last = [
        vec![web(others), of(others, Passing)],
        vec![of(others, Critical)],
        vec![gone(web(others)), gone(of(others, Critical))],
        // A check that arrives before its service.
        vec![of(others, Passing)],
        vec![web(others)],
    ];
    last.map(change)
}

#[test]
fn a_change_costs_the_same_however_many_services_a_node_has() {
    let web = |n| service(NODE, &format!("w{n}"), &format!("web-{n}"), &[]);
    assert_eq!(steps_of(web, 200), steps_of(web, 20));
    let same = |n| service(NODE, &format!("w{n}"), "web", &["a"]);
    assert_eq!(steps_of(same, 200), steps_of(same, 20));
}

#[test]
fn an_address_leads_to_a_service_that_still_has_it() {
    let mut all = Services::default();
    let ip = "10.1.2.3".parse().unwrap();
    let at = |id, address: &str| {
        let name = "web".to_owned();
        let address = address.to_owned();
        let record = ServiceRecord { name, address, ..ServiceRecord::default() };
        let key = RecordKey::service(id).unwrap();
        RecordChange { owner: NODE, key, body: Some(record.encode().unwrap()) }
    };
    apply(&mut all, 1, vec![at("a", "10.1.2.3"), at("b", "10.1.2.3")]);
    assert_eq!(all.by_ip(ip).unwrap().id(), "a");
    apply(&mut all, 2, vec![at("a", "10.1.2.4")]);
    assert_eq!(all.by_ip(ip).unwrap().id(), "b");
    apply(&mut all, 3, vec![gone(at("b", ""))]);
    assert!(all.by_ip(ip).is_none());
}

#[test]
fn clients_with_certificates_find_proxies_and_native_services() {
    let with = |id: &str, name: &str, extra: &[(&str, &str)]| {
        let extra = extra.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let record = ServiceRecord { name: name.to_owned(), extra, ..ServiceRecord::default() };
        let key = RecordKey::service(id).unwrap();
        RecordChange { owner: NODE, key, body: Some(record.encode().unwrap()) }
    };
    let kind = ("Kind", "\"connect-proxy\"");
    let native = ("Connect", r#"{"Native": true}"#);
    let proxy = |id, name| with(id, "p", &[kind, ("Proxy", name)]);
    let of_db = || proxy("p", r#"{"DestinationServiceName": "DB"}"#);
    let mut all = Services::default();
    apply(&mut all, 1, vec![with("db", "db", &[]), with("n", "db", &[native]), of_db()]);
    assert_eq!(ids(all.secure("Db").unwrap().instances()), ["n", "p"]);
    assert_eq!(ids(all.get("db").unwrap().instances()), ["db", "n"]);
    // A failing node check wakes the blocking queries about the node's services and mesh endpoints.
    let disk = || check(NODE, "disk", "", CheckStatus::Critical);
    let want = "Checks Connect(db) NodeChecks(one) Service(db) Service(p)";
    assert_eq!(apply(&mut all, 2, vec![disk()]), want);
    // The proxy's destination changes from `db` to `web`.
    let web = proxy("p", r#"{"DestinationServiceName": "web"}"#);
    let want = "Connect(db) Connect(web) Instances(p) Node(one) Service(p) Services";
    assert_eq!(apply(&mut all, 3, vec![web]), want);
    assert_eq!(ids(all.secure("db").unwrap().instances()), ["n"]);
    apply(&mut all, 4, vec![gone(with("n", "", &[]))]);
    assert!(all.secure("db").is_none());
    assert!(all.secure("p").is_none());
}

#[test]
fn a_name_with_many_dots_has_few_index_entries_and_is_found_below_each_suffix() {
    let name = Vec::from_iter((0..200).map(|n| n.to_string())).join(".");
    let mut all = Services::default();
    apply(&mut all, 1, vec![service(NODE, "a", &name, &[])]);
    assert_eq!(all.by_suffix.iter().count(), 8);
    for (at, _) in name.match_indices('.') {
        assert_eq!(all.listings_below(&name[at + 1..]).count(), 1, "{at}");
    }
    apply(&mut all, 2, vec![gone(service(NODE, "a", &name, &[]))]);
    assert!(all.by_suffix.is_empty());
}
