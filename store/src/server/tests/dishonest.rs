//! Tests with requests that no honest agent sends.

use serde_json::json;

use super::*;
use crate::{
    access::{HostProof, enforcement},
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
