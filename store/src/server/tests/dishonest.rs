//! Tests with requests that no honest agent sends.

use quorate_core::signed::ServiceRules;
use serde_json::json;

use super::*;
use crate::{
    access::{HostProof, bindings::Binding, enforcement},
    manage::ops::{Operation as _, RemoveHost, ReportAlias},
    state::{Session, own::key, put},
};

impl Cluster {
    /// Sends a client agent's request without a token, as an attempt at write 1.
    fn ask_as_client(&mut self, request: Request, doubts: u32) -> Response {
        self.ask_from(Sender::CLIENT, "", request, doubts)
    }

    fn ask_from(&mut self, sender: Sender, token: &str, request: Request, doubts: u32) -> Response {
        let attempt = Some(Attempt { name: NAME, term: self.replica().term(), doubts, known: 0 });
        self.first().request_from(sender, Call { request, caller: Caller::new(token), attempt }, 0);
        self.settle();
        self.replies.remove(&0).expect("an answer")
    }
}

const NAME: Name = Name { writer: 7, number: 1, open: 1 };

fn create(session: Session) -> Request {
    Request::Write(Command::CreateSession(Box::new(session)))
}

#[test]
fn a_client_cannot_dictate_the_answer_to_a_retry() {
    for more in [None, Some(Name::default().to_op(""))] {
        let mut alone = Cluster::with_acls(1);
        let accessor = alone.first().ledger.acls.accessor(SECRET).unwrap().to_owned();
        let note = serde_json::to_string(&Then::ShowOwn(format!("acl/token/{accessor}").into()));
        let ops = [NAME.to_op(&note.unwrap())].into_iter().chain(more).collect();
        alone.ask_as_client(Request::Write(Command::Keys(ops)), 0);
        assert_eq!(
            alone.ask_as_client(manage("PUT", "/v1/acl/policy", "{}"), 1),
            Response::Unknown
        );
    }
}

#[test]
fn a_retry_of_another_kind_reveals_no_internal_records() {
    let mut alone = Cluster::alone();
    alone
        .ask_as_client(manage("POST", "/v1/query", r#"{"Name":"a","Service":{"Service":"a"}}"#), 0);
    assert_eq!(alone.ask_as_client(set("1"), 1), Response::Unknown);
}

#[test]
fn a_client_cannot_repeat_the_id_of_a_new_record() {
    let mut alone = Cluster::alone();
    alone.ask_as_client(create(session(1)), 0);
    let body = format!(r#"{{"Session": "{}", "Service": {{"Service": "a"}}}}"#, session(1).id);
    for _ in 0..2 {
        alone.ask_as_client(manage("POST", "/v1/query", &body), 0);
    }
    assert_eq!(alone.own().tree("acl/query/").count(), 2);
}

#[test]
fn long_lists_are_refused_before_they_reach_the_log() {
    let mut alone = Cluster::alone();
    let last = alone.replica().last();
    let ops = |count, verb| vec![Op { key: "a".into(), verb }; count];
    for request in [
        Request::Write(Command::Keys(ops(5000, Verb::Delete))),
        Request::Write(Command::Keys(ops(500, Verb::Get))),
        read(Query::Ops(ops(500, Verb::Get)), None),
        Request::Write(Command::End { sessions: vec![session(1).id; 5000], delays: Vec::new() }),
        create(Session { checks: vec![String::new(); 5000], ..session(1) }),
        create(Session { node: "a".repeat(5000), ..session(1) }),
    ] {
        let response = alone.ask_as_client(request, 0);
        assert!(
            matches!(&response, Response::Denied(why) if why.contains("limit")),
            "{response:?}"
        );
    }
    assert_eq!(alone.replica().last(), last);
}

#[test]
fn replacing_a_session_counts_towards_the_quota() {
    let quotas = Quotas { session_bytes: 1000, ..Quotas::default() };
    let mut alone = Cluster::new(1, &Control { quotas, ..Control::default() });
    for _ in 0..2 {
        assert!(matches!(alone.ask_as_client(create(session(1)), 0), Response::Written(..)));
    }
    let larger = Session { name: "a".repeat(1000), ..session(1) };
    assert!(matches!(alone.ask_as_client(create(larger), 0), Response::Denied(_)));
}

/// A cluster that enforces host policies. The hosts `a` and `b` have their names as secrets.
fn enforcing() -> Cluster {
    let mut alone = Cluster::with_acls(1);
    let mut records = vec![(enforcement::PREFIX.into(), json!({"is_enforced": true}))];
    for id in ["a", "b"] {
        let token = json!({"accessor": id, "secret": id, "policies": [id], "is_local": true});
        records.push((key("token", id), token));
        records.push((key("policy", id), json!({"id": id})));
        records.push((key("host", id), json!({"node": id, "accessor": id})));
    }
    alone.replica().write_own(records.into_iter().map(|(key, value)| put(key, &value, None)));
    alone.settle();
    alone
}

/// A client that shows `secret` as its host token, and calls itself `a`.
fn host(secret: &str, address: u8) -> Sender {
    Sender::new(false, Some(HostProof::new(secret)), "a".into()).at([127, 0, 0, address].into())
}

#[test]
fn only_the_author_of_a_write_gets_its_result_again() {
    let mut alone = enforcing();
    let request = manage("PUT", "/v1/acl/token", "{}");
    let first = alone.ask_from(host("a", 1), SECRET, request.clone(), 0);
    assert!(matches!(&first, Response::Managed(_, answer) if answer.status == 200), "{first:?}");
    for (secret, token) in [("a", ""), ("b", SECRET), ("made up", SECRET)] {
        assert_eq!(alone.ask_from(host(secret, 1), token, request.clone(), 1), Response::Unknown);
    }
    assert_eq!(alone.ask_from(host("a", 2), SECRET, request, 1), first);
}

#[test]
fn rate_limits_spare_a_retry_only_if_its_write_was_applied() {
    let none =
        RequestLimits { mode: LimitMode::Enforcing, read_rate: Some(0.0), write_rate: Some(0.0) };
    let write = Request::Write(Command::Keys(vec![put("a".into(), &1, None), NAME.to_op("")]));
    let mut alone = Cluster::alone();
    alone.first().set_request_limits(none);
    for request in
        [write.clone(), read(Query::Key("a".into()), None), manage("GET", "/v1/query", "")]
    {
        assert_eq!(alone.ask_as_client(request, 1), Response::Busy);
    }
    alone.first().set_request_limits(RequestLimits::default());
    let first = alone.ask_as_client(write.clone(), 1);
    assert!(matches!(first, Response::Written(..)), "{first:?}");
    alone.first().set_request_limits(none);
    assert_eq!(alone.ask_as_client(write, 2), first);
}

#[test]
fn a_client_gains_no_share_by_what_it_makes_up() {
    let mut alone = enforcing();
    let mut origin = |sender, token, writer| {
        let attempt = Some(Attempt { name: Name { writer, ..NAME }, term: 1, doubts: 0, known: 0 });
        let call = Call { request: set("1"), caller: Caller::new(token), attempt };
        alone.first().origin(&call, &sender)
    };
    assert_eq!(origin(host("a", 1), "x", 1), origin(host("a", 2), "y", 2));
    assert_eq!(origin(host("x", 1), "x", 1), origin(host("y", 1), "y", 2));
    assert_ne!(origin(host("a", 1), "", 1), origin(host("b", 1), "", 1));
    assert_ne!(origin(host("x", 1), "", 1), origin(host("x", 2), "", 1));
    assert_ne!(origin(host("a", 1), "", 1), origin(host("a", 1), SECRET, 1));
}

impl Cluster {
    fn overwrite(&mut self, kind: &str, id: &str, value: &serde_json::Value) {
        self.replica().write_own([crate::state::set(key(kind, id), value.to_string())]);
        self.settle();
    }

    /// Lets a host rewrite its record. The answer has the number `n`.
    fn report_alias(&mut self, name: &str, n: u8) {
        let request = Request::Manage(Box::new(ReportAlias { member: node(n) }.encode([n; 32])));
        let call = Call { request, caller: Caller::new(name), attempt: None };
        self.first().request_from(host(name, 1), call, n.into());
        self.settle();
    }

    fn status_of(&self, client: u32) -> Option<u16> {
        match self.replies.get(&client)? {
            Response::Managed(_, answer) => Some(answer.status),
            _ => None,
        }
    }
}

fn removal_of_a(keys: Option<&str>) -> Request {
    let removal = RemoveHost { node: "a".into(), keys: keys.map(String::from) };
    Request::Manage(Box::new(removal.encode([0; 32])))
}

#[test]
fn a_host_that_keeps_writing_its_record_holds_up_no_amendment() {
    let mut alone = enforcing();
    for (n, id) in [(2, "a"), (3, "b")] {
        let binding = Binding {
            host: n.into(),
            member: node(n),
            serial: 1,
            is_amended: false,
            services: ServiceRules::all(),
            grants: BTreeMap::new(),
            earlier: BTreeMap::new(),
            withdrawn: BTreeMap::new(),
            revision: 0,
        };
        alone.overwrite("host", id, &json!({"node": id, "accessor": id, "binding": binding}));
    }
    // The host's write comes just before each review, and wins only the first time.
    for (n, amended) in [(10, 0), (11, 2)] {
        alone.stalled_disks.insert(node(1));
        alone.report_alias("a", n);
        alone.run(10);
        alone.resume_disk(node(1));
        alone.settle();
        let hosts = alone.first().ledger.acls.bound_hosts();
        assert_eq!(hosts.filter(|(_, host)| host.binding.is_amended).count(), amended);
    }
    for n in [12, 13] {
        alone.report_alias("b", n);
        assert_eq!(alone.status_of(n.into()), Some(200), "a claim ends with its write");
    }
    alone.run(1);
    assert_eq!(alone.status_of(11), Some(200));
}

#[test]
fn a_host_that_keeps_writing_its_record_does_not_hold_up_its_eviction() {
    let mut alone = enforcing();
    alone.stalled_disks.insert(node(1));
    (10..30).for_each(|n| alone.report_alias("a", n));
    let eviction = alone.send(removal_of_a(Some("7")), 1, 0);
    alone.report_alias("b", 30);
    alone.resume_disk(node(1));
    alone.settle();
    assert_eq!([eviction, 30].map(|n| alone.status_of(n)), [Some(200); 2]);
    assert!(alone.own().get(&key("host", "a")).is_none());
    alone.run(1);
    assert!((10..30).all(|n| alone.replies.contains_key(&n)));
    assert_eq!((10..30).filter(|n| alone.status_of(*n) == Some(200)).count(), 1);
}

#[test]
fn postponed_writes_wait_for_room_in_the_window() {
    let mut alone = enforcing();
    let claim = alone.first().claims.add_for_request(&[crate::state::delete(key("host", "a"))]);
    alone.report_alias("a", 10);
    assert_eq!(alone.first().postponed.len(), 1);
    drop(claim);
    alone.stalled_disks.insert(node(1));
    while alone.first().overload().waiting_bytes == 0 {
        let request = op("a", Verb::Set(vec![0; 3000].into(), 0));
        alone.first().request(Call { request, caller: Caller::new(SECRET), attempt: None }, 0);
    }
    let waiting = alone.first().overload().waiting_bytes;
    alone.run(1);
    assert!(alone.first().overload().waiting_bytes > waiting);
    alone.resume_disk(node(1));
    alone.settle();
    assert_eq!(alone.status_of(10), Some(200));
}

#[test]
fn removing_a_host_that_may_be_alive_needs_the_permissions_of_an_eviction() {
    for (sender, keys, rights, is_removed) in [
        (Sender::SERVER, None, "operator", true),
        (Sender::SERVER, Some("7"), "operator keyring", false),
        (Sender::SERVER, Some("7"), "operator acl", false),
        (host("b", 1), None, "operator", false),
        (host("b", 1), None, "operator acl keyring", true),
    ] {
        let mut alone = enforcing();
        let rules = Vec::from_iter(rights.split(' ').map(|what| format!("{what} = \"write\"")));
        alone.overwrite("policy", "b", &json!({"id": "b", "rules": rules.join("\n")}));
        let answer = alone.ask_from(sender, "b", removal_of_a(keys), 0);
        let record = alone.own().get(&key("host", "a"));
        assert_eq!(record.is_none(), is_removed, "{rights}: {answer:?}");
    }
}
