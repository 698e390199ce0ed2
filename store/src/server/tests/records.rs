//! Tests of the internal records, such as tokens and prepared queries: how the leader maintains
//! them in the background, and how agents replicate them.

use super::*;
use crate::{
    access::{
        INDEX_BITS,
        initial::record_use,
        revocations::{self, Revocation},
    },
    state::{self, Answer, put},
    versions::RELEASED,
};

/// Creates the prepared query `web`, bound to `session`. Returns the HTTP status.
fn create_query(alone: &mut Cluster, session: &str) -> u16 {
    let body =
        format!(r#"{{"Name": "web", "Session": "{session}", "Service": {{"Service": "a"}}}}"#);
    match alone.ask(manage("POST", "/v1/query", &body), 1, 0) {
        Response::Managed(_, managed) => managed.status,
        other => panic!("{other:?}"),
    }
}

/// A server that has just ended the session of a prepared query, as it does after its TTL.
fn with_ended_query() -> Cluster {
    let mut alone = Cluster::alone();
    let id = session(1).id;
    alone.ask(Request::Write(Command::CreateSession(Box::new(session(1)))), 1, 0);
    assert_eq!(create_query(&mut alone, &id.to_string()), 200);
    alone.replica().propose(Ticket::NONE, &Command::End { sessions: vec![id], delays: Vec::new() });
    alone.settle();
    alone
}

#[test]
fn a_prepared_query_is_deleted_after_its_session_has_expired() {
    let mut alone = with_ended_query();
    alone.run(20);
    assert_eq!(alone.own().tree("acl/query/").count(), 0);
}

#[test]
fn the_name_of_an_ended_query_is_free_at_once_and_a_read_writes_nothing() {
    let mut alone = with_ended_query();
    let last = alone.replica().last();
    let answer = alone.ask(manage("GET", "/v1/query", ""), 1, 0);
    assert!(matches!(&answer, Response::Managed(_, m) if m.body == "[]"), "{answer:?}");
    assert_eq!(alone.replica().last(), last);
    assert_eq!(create_query(&mut alone, ""), 200);
}

#[test]
fn the_use_of_an_initial_secret_is_written_together_with_its_token() {
    let mut alone = initial::start(None);
    alone.first().control.management = Some("another".into());
    alone.step_until(|alone| alone.nodes[&node(1)].ledger.acls.accessor("another").is_some());
    assert_eq!(record_use(alone.replica().state(), "another"), None);
}

#[test]
fn a_slow_disk_does_not_get_the_same_repair_with_each_tick() {
    let mut alone = initial::start(None);
    let before = alone.replica().last().index;
    alone.stalled_disks.insert(node(1));
    alone.first().control.management = Some("another".into());
    alone.run(50);
    let entries = alone.replica().last().index - before;
    assert!((1..=25).contains(&entries), "{entries}");
}

#[test]
fn a_restored_revocation_takes_effect_once_the_leader_can_write_it() {
    let mut alone = Cluster::with_acls(1);
    let [entry, saved] = revocations::keys("host");
    alone.replica().write_own([put(saved, &Revocation::default(), None)]);
    for (protocol, is_written) in [(RELEASED, false), (PROTOCOL_VERSIONS.1, true)] {
        let mut members = alone.first().members.clone();
        members.all.values_mut().for_each(|member| member.protocol = protocol);
        alone.first().set_members(members);
        alone.run(20);
        assert_eq!(alone.own().get(&entry).is_some(), is_written);
    }
}

#[test]
fn an_agent_waits_for_changes_of_access_and_gets_only_those() {
    let mut alone = Cluster::with_acls(1);
    let version = alone.first().ledger.version();
    let client = alone.send(read(Query::Access(version), Some(version)), 1, 0);
    for key in ["authority/1", "acl/role/a"] {
        assert_eq!(alone.replies.get(&client), None, "before {key}");
        alone.replica().write_own([state::set(key.into(), "{}")]);
        alone.settle();
    }
    let records = vec![("acl/role/a".into(), "{}".into())];
    let expected = Answer::Access { is_whole: false, records };
    assert!(matches!(&alone.replies[&client], Response::Answer(_, got) if *got == expected));
}

#[test]
fn a_copy_from_a_lost_log_is_replaced_although_the_new_one_has_its_id_and_indexes() {
    let switch = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
    let [mut lost, mut new] = [1, 2].map(|seed| {
        let mut alone = Cluster::alone();
        alone.first().settings.seed = seed;
        alone.first().control.switch = switch;
        alone.first().control.management = Some(SECRET.into());
        alone.run(20);
        alone
    });
    let copy = lost.first().ledger.version();
    assert_eq!(new.first().ledger.index, lost.first().ledger.index);
    let answer = new.ask(read(Query::Access(copy), None), 1, 0);
    let is_whole = matches!(answer, Response::Answer(_, Answer::Access { is_whole: true, .. }));
    assert!(is_whole, "{answer:?}");
}

#[test]
fn a_copy_fits_every_server_of_its_log_and_outlasts_another_default_policy() {
    let mut cluster = Cluster::with_acls(3);
    let copy = cluster.first().ledger.version();
    for server in cluster.nodes.values_mut() {
        server.settings.seed += 10;
        server.control.switch = Some(Switch { is_on: true, ..Switch::default() });
    }
    cluster.run(100);
    for server in cluster.nodes.values_mut() {
        server.read_ledger();
        assert!(!server.ledger.acls.switch().denies);
        assert_eq!(server.ledger.version() >> INDEX_BITS, copy >> INDEX_BITS);
    }
}

#[test]
fn a_server_remembers_what_it_allows_only_by_default() {
    let switch = Some(Switch { is_on: true, denies: false, lists_need_rule: false });
    let [first, second] = [(); 2].map(|()| Control { switch, ..Control::default() });
    let mut alone = Cluster::new(1, &first);
    let write = |alone: &mut Cluster, control: &Control| {
        alone.first().request(set("1").into(), 0);
        alone.settle();
        Vec::from_iter(control.seen.take().into_iter().map(|(_, need)| need.name))
    };
    assert_eq!(write(&mut alone, &first), ["a"]);
    // A running server switches to a new configuration (`Control`) immediately, so the next write
    // is recorded in `second.seen`.
    let server = alone.nodes.remove(&node(1)).unwrap().with_control(second.clone());
    alone.nodes.insert(node(1), server);
    assert_eq!(write(&mut alone, &second), ["a"]);
}
