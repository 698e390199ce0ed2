//! Tests of inputs that reach a server in one batch, before its outputs are drained. ACL checks
//! must see every change of a token that the state machine has applied, even within the batch.

use super::*;
use crate::{
    access::records::{ALL_RULES, Grants, MANAGEMENT, Policy, Token},
    manage::UNKNOWN_TOKEN,
    state::{self, content, delete, own::key, put},
};

/// The operations that delete the token with [`SECRET`].
fn deletion(cluster: &mut Cluster) -> Vec<Op> {
    vec![delete(key("token", cluster.first().ledger.acls.accessor(SECRET).unwrap()))]
}

/// The operations that create a management token with this secret.
fn creation(secret: &str) -> Vec<Op> {
    let token = Token {
        accessor: "new".into(),
        secret: secret.into(),
        grants: Grants::only(MANAGEMENT),
        ..Token::default()
    };
    vec![put(key("token", "new"), &token, None)]
}

/// Writes `ops` and reports them as on disk, but does not poll the server afterwards. The test's
/// next input is therefore in the same batch as the commit.
fn commit(alone: &mut Cluster, ops: Vec<Op>) {
    alone.stalled_disks.insert(node(1));
    alone.replica().write_own(ops);
    alone.settle();
    alone.resume_disk(node(1));
}

/// Writes `ops` and stops right after the reply, so that the test's next input follows it directly.
fn acknowledge(alone: &mut Cluster, ops: Vec<Op>) {
    alone.first().request(Request::Write(Command::Own(ops)).into(), 0);
    alone.step_until(|alone| alone.replies.contains_key(&0));
}

fn unknown_token() -> Response {
    Response::Denied(UNKNOWN_TOKEN.into())
}

#[test]
fn a_token_reads_nothing_once_its_deletion_is_committed() {
    for request in [read(Query::Key("a".into()), None), manage("GET", "/v1/acl/tokens", "")] {
        let mut alone = Cluster::with_acls(1);
        let ops = deletion(&mut alone);
        commit(&mut alone, ops);
        assert_eq!(alone.ask(request, 1, 0), unknown_token());
    }
}

#[test]
fn a_token_writes_nothing_once_its_deletion_is_acknowledged() {
    let mut alone = Cluster::with_acls(1);
    let ops = deletion(&mut alone);
    acknowledge(&mut alone, ops);
    assert_eq!(alone.ask(set("1"), 1, 0), unknown_token());
}

#[test]
fn a_deleted_token_does_not_get_the_first_answer_again() {
    let mut alone = Cluster::with_acls(1);
    assert!(matches!(alone.ask(set("1"), 1, 0), Response::Written(..)));
    let ops = deletion(&mut alone);
    commit(&mut alone, ops);
    assert_eq!(alone.ask(set("1"), 1, 1), Response::Unknown);
}

#[test]
fn a_token_writes_as_soon_as_it_is_committed() {
    let mut alone = Cluster::with_acls(1);
    let ops = deletion(&mut alone);
    acknowledge(&mut alone, ops);
    commit(&mut alone, creation(SECRET));
    alone.ask(set("1"), 1, 0);
    assert_eq!(alone.value(), Some("1".into()));
}

#[test]
fn a_new_leader_refuses_a_token_that_the_former_one_has_deleted() {
    let mut three = Cluster::with_acls(3);
    let former = three.leader().expect("a leader");
    let ops = deletion(&mut three);
    three.at(former).running().unwrap().write_own(ops);
    three.settle();
    three.isolated.insert(former);
    let next = |three: &Cluster| {
        let mut others = three.nodes.iter().filter(|(id, _)| **id != former);
        others.find(|(_, s)| s.replica().is_some_and(Replica::is_serving)).map(|(id, _)| *id)
    };
    three.step_until(|three| next(three).is_some());
    let next = next(&three).unwrap();
    let server = three.at(next);
    assert!(server.ledger.acls.accessor(SECRET).is_some(), "the deletion is not applied yet");
    server.request(Call { caller: Caller::new(SECRET), ..set("1").into() }, 1);
    three.run(10);
    assert_eq!(three.replies[&1], unknown_token());
}

#[test]
fn an_answer_shows_the_records_at_its_index() {
    let mut alone = Cluster::with_acls(1);
    alone.stalled_disks.insert(node(1));
    let body = r#"{"Policies": [{"Name": "global-management"}]}"#;
    let client = alone.send(manage("PUT", "/v1/acl/token", body), 1, 0);
    let policy = Policy {
        id: MANAGEMENT.into(),
        name: "renamed".into(),
        rules: ALL_RULES.into(),
        ..Policy::default()
    };
    let policy = crate::encoding::to_json(&policy);
    commit(&mut alone, vec![state::set(key("policy", MANAGEMENT), policy)]);
    alone.settle();
    let Response::Managed(_, answer) = &alone.replies[&client] else { panic!("it was refused") };
    assert!(answer.body.contains("renamed"), "{}", answer.body);
}

#[test]
fn an_initial_token_that_was_just_written_is_not_created_again() {
    let mut alone = initial::start(None);
    acknowledge(&mut alone, creation("another"));
    alone.first().control.management = Some("another".into());
    (0..20).for_each(|_| alone.first().tick(&|_| Health::Good));
    alone.settle();
    let tokens = alone.own().tree("acl/token/").map(|(_, entry)| content::<Token>(entry));
    assert_eq!(tokens.filter(|token| token.secret == "another").count(), 1);
}

#[test]
fn an_attempt_writes_nothing_if_the_next_one_has_come_while_it_waited() {
    let mut alone = Cluster::with_acls(1);
    let request = manage("PUT", "/v1/acl/token", "{}");
    let name = Name { writer: 1, number: 1, open: 1 };
    let term = alone.replica().term();
    let attempt = Some(Attempt { name, term, doubts: 0, known: 0 });
    alone
        .first()
        .request(Call { request: request.clone(), caller: Caller::new(SECRET), attempt }, 0);
    let second = alone.ask(request, 1, 1);
    assert!(matches!(&second, Response::Managed(_, m) if m.status == 200), "{second:?}");
    assert_eq!(alone.replies[&0], Response::NotLeader);
}
