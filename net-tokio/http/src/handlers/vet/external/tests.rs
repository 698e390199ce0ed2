//! The leader's verdicts, with a view that is behind the log and a client that pins what it likes.

use std::{
    collections::BTreeMap,
    future::ready,
    pin::pin,
    task::{Context, Poll, Waker},
};

use proptest::{collection::vec, option, prelude::*, sample::select};
use quorate_catalog::{
    record::{CheckRecord, NodeRecord, ServiceRecord},
    testing::{CROWD, assert_linear},
    topics::Touched,
    view::shared::{NewTags, anticipate, host_id, node_key},
};
use quorate_core::{
    NodeId, Role,
    catalog::{Body, Entry, RecordChange, RecordKind},
};
use serde_json::json;
use store::access::{AclState, Switch};

use super::*;

/// A member that publishes the services `web`, `db` and `eu.web`, with their names as IDs.
const AGENT: NodeId = NodeId::from_bytes([11; 16]);
/// The member `gone`, which has left.
const GONE: NodeId = NodeId::from_bytes([13; 16]);
const EXT: Place = Place::External("ext");

type Log = BTreeMap<RecordKey, Option<Body>>;

#[derive(Clone, Copy, Debug)]
enum Place {
    External(&'static str),
    Agent(NodeId),
}

impl Place {
    fn key(self, kind: RecordKind, id: &str) -> RecordKey {
        let key = RecordKey::new(kind, id).unwrap();
        match self {
            Self::External(name) => key_on(name, &key).unwrap(),
            Self::Agent(agent) => temporary_key(&(agent, key)).unwrap(),
        }
    }

    fn service(self, id: &str, name: &str) -> Entry {
        let record = ServiceRecord { name: name.into(), ..ServiceRecord::default() };
        (self.key(RecordKind::SERVICE, id), record.encode().ok())
    }

    fn check(self, id: &str, service: &str) -> Entry {
        let record = CheckRecord { service_id: service.into(), ..CheckRecord::default() };
        (self.key(RecordKind::CHECK, id), record.encode().ok())
    }
}

fn node(name: &str, id: &str) -> Entry {
    let record = NodeRecord { name: name.into(), id: id.into(), ..NodeRecord::default() };
    (node_key(name).unwrap(), record.encode().ok())
}

fn removal(agent: NodeId, id: &str) -> Entry {
    (removal_key(&(agent, RecordKey::service(id).unwrap())).unwrap(), Body::new(vec![0]).ok())
}

fn retag(id: &str, tag: &str) -> Entry {
    let tags = NewTags { generation: 0, from: vec![Vec::new()], to: vec![tag.into()] };
    (tags_key(&(AGENT, RecordKey::service(id).unwrap())).unwrap(), tags.encode().ok())
}

/// A token that may write the service `web` and the node `mine`.
fn who() -> Who {
    let rules = "service \"web\" { policy = \"write\" }\nnode \"mine\" { policy = \"write\" }";
    let mut acls = AclState::new("dc1");
    for (key, value) in [
        ("acl/switch/", json!(Switch { is_on: true, denies: true, lists_need_rule: false })),
        ("acl/policy/p", json!({"rules": rules})),
        ("acl/token/t", json!({"secret": "web", "policies": ["p"]})),
    ] {
        acls.set(key, value.to_string().as_bytes());
    }
    acls.who("web", 0).unwrap()
}

fn view_of(log: &Log) -> View {
    let mut view = quorate_catalog::testing::view(1);
    anticipate(&mut view, &Vec::from_iter(log.clone()));
    let published = ["db", "eu.web", "web"].map(|name| RecordChange {
        owner: AGENT,
        key: RecordKey::service(name).unwrap(),
        body: EXT.service(name, name).1,
    });
    view.services.apply(published.into(), 3, |_| None, &mut Touched::default());
    view
}

fn copy(log: &Log, key: &RecordKey) -> SharedRecord {
    SharedRecord { key: key.clone(), number: 1, body: log.get(key).cloned().flatten() }
}

/// What a leader passes on to its `log`, while its view has the records in `gossiped`.
fn vet(gossiped: &Log, log: &Log, mut change: ExternalChange) -> Option<ExternalChange> {
    let view = view_of(gossiped);
    let read = |keys: Vec<_>| ready(Some(keys.iter().map(|key| copy(log, key)).collect()));
    let mut context = Context::from_waker(Waker::noop());
    let verdict =
        pin!(pin_and_judge(&who(), &mut change, || view.clone(), read)).poll(&mut context);
    match verdict {
        Poll::Ready(Ok(())) => Some(change),
        Poll::Ready(Err(Response::Denied(_))) => None,
        other => panic!("no verdict: {other:?}"),
    }
}

fn blind(writes: &[Entry]) -> ExternalChange {
    ExternalChange { writes: writes.to_vec(), ..ExternalChange::default() }
}

fn allows(records: &[Entry], writes: &[Entry]) -> bool {
    let log = Log::from_iter(records.to_vec());
    vet(&log, &log, blind(writes)).is_some()
}

#[test]
fn a_client_must_learn_of_the_node_whose_id_it_takes() {
    let id = "00000000-0000-4000-8000-00000000000a";
    let old = node("old", id);
    let log = Log::from_iter([old.clone(), node("new", id), node("plain", "")]);
    let pinned = Vec::from_iter(log.keys().map(|key| copy(&log, key)));
    let rename = node("new", &id.to_uppercase());
    assert_eq!(replaced_nodes(&pinned, &[(old.0.clone(), None), rename.clone()]), []);
    assert_eq!(replaced_nodes(&pinned, &[rename, node("other", "")]), [old.0]);
}

/// The reference model: whether a record is none of the business of the service `web`, in a catalog
/// that `view` shows.
fn is_foreign(view: &View, key: &RecordKey, body: &Body) -> bool {
    let name = |node, id: &str| Some(view.services.of_node(node)?.instance(id)?.record().name);
    match About::new(key).unwrap() {
        About::Node | About::Coordinate(_) => true,
        About::On((node, _)) if view.by_id(node).is_none() => true,
        About::On((node, key)) | About::Temporary((node, key)) => {
            if key.kind == RecordKind::SERVICE {
                return ServiceRecord::decode(body).unwrap().name != "web";
            }
            let service = CheckRecord::decode(body).unwrap().service_id;
            service.is_empty() || name(node, &service).is_some_and(|name| name != "web")
        }
        About::Removal((_, key)) => key.id() != "web",
        About::Tags((_, key)) => key.id() != "web" || NewTags::decode(body).unwrap().to == ["eu"],
    }
}

/// Catalogs in which the IDs `a` and `b` belong to anybody.
fn logs() -> impl Strategy<Value = Log> {
    let mut records = vec![Just(node("ext", "")).boxed()];
    for place in [EXT, Place::Agent(AGENT)] {
        for id in ["a", "b"] {
            records.push(
                select(&["web", "db"][..]).prop_map(move |name| place.service(id, name)).boxed(),
            );
            records
                .push(select(&["a", "b", ""][..]).prop_map(move |of| place.check(id, of)).boxed());
        }
    }
    let records = Vec::from_iter(records.into_iter().map(|record| option::weighted(0.8, record)));
    records.prop_map(|all| all.into_iter().flatten().collect())
}

fn writes() -> impl Strategy<Value = Vec<Entry>> {
    let place = || select(vec![EXT, Place::Agent(AGENT)]);
    let id = || select(&["a", "a", "a", "b", "b", "web", "db", ""][..]);
    let name = select(&["web", "web", "web", "db"][..]);
    let write = prop_oneof![
        4 => (place(), id(), name).prop_map(|(place, id, name)| place.service(id, name)),
        4 => (place(), id(), id()).prop_map(|(place, id, of)| place.check(id, of)),
        1 => select(&["ext", "Ext"][..]).prop_map(|name| node(name, "")),
        1 => id().prop_map(|id| removal(AGENT, id)),
        2 => (id(), select(&["eu", "us"][..])).prop_map(|(id, tag)| retag(id, tag)),
    ];
    let write = (write, 0..4).prop_map(|((key, body), n)| (key, if n == 0 { None } else { body }));
    vec(write, 1..4)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// A rule that consults a record without pinning it fails this test, whatever the rule says.
    #[test]
    fn a_verdict_rests_only_on_pinned_records(log in logs(), other in logs(), writes in writes()) {
        let vetted = vet(&other, &log, blind(&writes));
        prop_assert_eq!(vetted.is_some(), vet(&log, &log, blind(&writes)).is_some());
        if let Some(change) = vetted {
            let mut later = other;
            later.extend(change.seen.into_iter().map(|copy| (copy.key, copy.body)));
            prop_assert!(vet(&later, &later, blind(&writes)).is_some());
        }
    }

    #[test]
    fn a_token_of_a_service_changes_nothing_of_others(
        log in logs(),
        stale in logs(),
        writes in writes(),
        pins in vec(0..8, 9),
    ) {
        let seen = stale.keys().zip(pins).filter(|(_, pin)| *pin < 4);
        let seen = seen.map(|(key, pin)| copy(if pin == 0 { &stale } else { &log }, key)).collect();
        let vetted = vet(&stale, &log, ExternalChange { seen, ..blind(&writes) });
        let committed = vetted.filter(|c| c.seen.iter().all(|seen| *seen == copy(&log, &seen.key)));
        let before = view_of(&log);
        for (key, new) in committed.unwrap_or_default().writes {
            for body in copy(&log, &key).body.iter().chain(&new) {
                prop_assert!(!is_foreign(&before, &key, body), "{key:?}");
            }
        }
    }
}

#[test]
fn the_leader_pins_the_service_of_a_check() {
    for place in [EXT, Place::Agent(AGENT)] {
        let [web, db] =
            ["web", "db"].map(|name| Log::from([node("ext", ""), place.service("a", name)]));
        let change = blind(&[place.check("c", "a")]);
        assert_eq!(vet(&web, &db, change.clone()), None);
        let seen = vet(&db, &web, change).unwrap().seen;
        assert!(seen.contains(&copy(&web, &place.key(RecordKind::SERVICE, "a"))));
    }
}

#[test]
fn new_tags_hide_no_service_with_a_dotted_name() {
    for (tag, is_allowed) in [("us", true), ("eu", false), ("EU", false)] {
        assert_eq!(allows(&[], &[retag("web", tag)]), is_allowed, "{tag}");
    }
}

#[test]
fn an_instance_or_check_needs_an_id() {
    for (id, is_valid) in [("web", true), ("", false)] {
        assert_eq!(allows(&[node("ext", "")], &[EXT.service(id, "web")]), is_valid);
        assert_eq!(allows(&[], &[Place::Agent(AGENT).check(id, "web")]), is_valid);
    }
}

#[test]
fn only_a_node_owner_writes_for_what_the_catalog_does_not_show() {
    assert!(allows(&[], &[Place::External("mine").service("a", "web")]));
    for place in [EXT, Place::External("agent-two"), Place::Agent(GONE)] {
        assert!(!allows(&[], &[place.service("a", "web")]), "{place:?}");
    }
    let namesake = [node("gone", ""), Place::External("gone").service("a", "web")];
    assert!(!allows(&namesake, &[removal(GONE, "a")]));
    assert!(!allows(&namesake, &[removal(host_id("gone").unwrap(), "a")]));
    assert!(!allows(&[Place::Agent(AGENT).service("a", "web")], &[removal(AGENT, "a")]));
    assert!(allows(&[], &[removal(AGENT, "web")]));
}

#[test]
fn a_temporary_service_does_not_stand_for_the_published_one() {
    let place = Place::Agent(AGENT);
    assert!(!allows(&[place.service("db", "web")], &[place.check("c", "db")]));
}

#[test]
fn a_node_takes_no_id_of_another_node() {
    let [free, taken] = [1, 2].map(|n| NodeId::from_bytes([n; 16]));
    for id in [free, taken, AGENT] {
        let is_allowed =
            allows(&[node("ext", &taken.to_string())], &[node("mine", &id.to_string())]);
        assert_eq!(is_allowed, id == free, "{id}");
    }
}

#[test]
fn a_repeated_node_is_not_stored() {
    let log = Log::from([node("ext", "")]);
    let padded = NodeRecord { name: "ext".into(), more: vec![255; 9], ..NodeRecord::default() };
    let writes = [(node("ext", "").0, padded.encode().ok()), EXT.service("a", "web")];
    assert_eq!(vet(&log, &log, blind(&writes)).unwrap().writes, writes[1..]);
}

#[test]
fn a_change_has_only_one_copy_of_a_record() {
    let seen = vec![copy(&Log::new(), &node("ext", "").0); 2];
    assert!(!has_canonical_keys(&ExternalChange { seen, ..ExternalChange::default() }));
}

#[test]
fn a_change_may_spell_each_key_in_only_one_way() {
    const AGENT: &str = "aaaaaaaa-1111-4111-8111-111111111111";
    for (kind, right, wrong) in [
        (RecordKind::NODE, "ext", "Ext"),
        (RecordKind::COORDINATE, "ext", "Ext"),
        (RecordKind::SERVICE, "ext/DB", "EXT/DB"),
        (RecordKind::CHECK, "ext/DB", "ext"),
        (RecordKind::TEMPORARY, "@/1/db", "@/01/db"),
        (RecordKind::REMOVAL, "@/1/db", "@/+1/db"),
        (RecordKind::TAGS, "@/db", "AAAAAAAA-1111-4111-8111-111111111111/db"),
    ] {
        for id in [right, wrong] {
            let key = RecordKey::new(kind, &id.replace('@', AGENT).replace('/', "\0")).unwrap();
            let copy = SharedRecord { key: key.clone(), number: 0, body: None };
            let reads = ExternalChange { seen: vec![copy], ..ExternalChange::default() };
            let writes = ExternalChange { writes: vec![(key, None)], ..ExternalChange::default() };
            assert_eq!(has_canonical_keys(&reads), id == right, "{id}");
            assert_eq!(has_canonical_keys(&writes), id == right, "{id}");
        }
    }
}

#[test]
fn a_change_has_limits_for_new_and_for_repeated_records() {
    let repeated = vec![node("ext", ""); MAX_REPEATS + 2];
    let added = Vec::from_iter((0..=MAX_ADDED).map(|n| EXT.check(&n.to_string(), "")));
    for writes in [repeated, added] {
        assert!(has_too_many_writes(&blind(&writes)));
        assert!(!has_too_many_writes(&blind(&writes[1..])));
    }
}

#[test]
fn a_removal_has_only_a_generation() {
    for length in [0, 1, 2, 60_000] {
        let write = (removal(AGENT, "web").0, Body::new(vec![0; length]).ok());
        assert_eq!(allows(&[], &[write]), length == 1, "{length}");
    }
}

#[test]
fn the_records_of_a_host_count_from_their_admission_until_they_are_gone() {
    let batch =
        |agent| Vec::from_iter((0..200).map(|n| Place::Agent(agent).check(&n.to_string(), "")));
    let successor = quorate_catalog::testing::member("agent-two", 20, Role::Client, Status::Alive);
    let [first, second] = [AGENT, successor.record.id].map(batch);
    let mut without = view_of(&Log::new());
    without.set_member(successor.record.id, Some(successor));
    let mut with = without.clone();
    anticipate(&mut with, &first);
    let start = Instant::now();
    let late = start + admitted::ARRIVAL_TIMEOUT;
    let admitted = Admitted::default();
    for (what, view, writes, now, is_allowed) in [
        ("the first batch", &without, &first, start, true),
        ("its retry", &without, &first, start, true),
        ("another before the view has it", &without, &second, start, false),
        ("another while the view has it", &with, &second, late, false),
        ("another after it is gone", &without, &second, late, true),
        ("another after a failed write", &without, &first, late + admitted::ARRIVAL_TIMEOUT, true),
    ] {
        assert_eq!(admitted.add(view, writes, now).is_ok(), is_allowed, "{what}");
    }
}

#[test]
fn a_new_leader_counts_what_earlier_leaders_have_admitted() {
    let checks = Vec::from_iter((0..255).map(|n| Place::Agent(AGENT).check(&n.to_string(), "")));
    let mut view = view_of(&Log::from_iter(checks[..200].to_vec()));
    let web = (AGENT, RecordKey::service("web").unwrap());
    view.removals.insert_mut(web.clone(), 0);
    view.tags.insert_mut(web, NewTags { generation: 0, from: Vec::new(), to: Vec::new() });
    let admitted = Admitted::default();
    assert!(admitted.add(&view, &checks[200..254], Instant::now()).is_ok());
    assert!(admitted.add(&view, &checks[254..], Instant::now()).is_err());
}

#[test]
fn an_instance_is_not_rebuilt_for_each_of_its_checks() {
    for place in [EXT, Place::Agent(AGENT)] {
        let checks = Vec::from_iter((0..CROWD).map(|n| place.check(&n.to_string(), "a")));
        assert_linear(|| assert!(allows(&[node("ext", ""), place.service("a", "web")], &checks)));
    }
}

#[test]
fn a_change_may_remove_the_check_that_it_has_added() {
    for place in [EXT, Place::Agent(AGENT)] {
        let records = [node("ext", ""), place.service("a", "web")];
        let writes = [place.check("c", "a"), (place.key(RecordKind::CHECK, "c"), None)];
        assert!(allows(&records, &writes));
        assert!(!allows(&records, &writes[1..]));
    }
}

#[test]
fn a_check_needs_the_permission_for_the_destination_of_its_instance() {
    for kind in ["connect-proxy", "typical"] {
        for destination in ["web", "db", ""] {
            let proxy = json!({"DestinationServiceName": destination});
            let extra =
                vec![("Kind".into(), json!(kind).to_string()), ("Proxy".into(), proxy.to_string())];
            let record = ServiceRecord { name: "web".into(), extra, ..ServiceRecord::default() };
            let service = (EXT.key(RecordKind::SERVICE, "a"), record.encode().ok());
            let is_allowed = allows(&[node("ext", ""), service], &[EXT.check("c", "a")]);
            assert_eq!(is_allowed, destination != "db", "{kind} {destination}");
        }
    }
}
