//! Tests with requests that no honest agent sends.

use super::*;
use crate::state::Session;

impl Cluster {
    /// Sends a client agent's request without a token, as an attempt at write 1.
    fn ask_as_client(&mut self, request: Request, doubts: u32) -> Response {
        let attempt = Some(Attempt { name: NAME, term: self.replica().term(), doubts, known: 0 });
        self.first().request_from(Sender::CLIENT, Call { attempt, ..request.into() }, 0);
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
