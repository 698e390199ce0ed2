//! What a server does about large queries and new ACLs. Jobs run only when a test says so.

use super::*;
use crate::state::{Answer, delete, own::key};

const KEYS: usize = 20;

fn call(request: Request) -> Call {
    Call { request, caller: Caller::new(SECRET), attempt: None }
}

fn stale(query: Query, after: Option<u64>) -> Call {
    call(Request::Query { query, is_stale: true, after, time: Duration::from_secs(60), ack: None })
}

fn tree() -> Query {
    Query::Tree("tree/".into())
}

fn write(cluster: &mut Cluster, request: Request) {
    let leader = cluster.leader().unwrap();
    cluster.at(leader).request(call(request), 0);
    cluster.run(5);
}

fn add_key(cluster: &mut Cluster, n: usize) {
    write(cluster, op(&format!("tree/{n}"), Verb::Set("1".into(), 0)));
}

fn filled(servers: u8) -> Cluster {
    let mut cluster = Cluster::with_acls(servers);
    (0..KEYS).for_each(|n| add_key(&mut cluster, n));
    cluster
}

fn limit_steps(cluster: &mut Cluster, records: usize) {
    for server in cluster.nodes.values_mut() {
        server.step_records = Some(records);
        server.running().unwrap().limit_steps(Some(records));
    }
}

/// Runs the next job of server 1. Returns `false` if there is none.
fn run_job(cluster: &mut Cluster) -> bool {
    let Some(job) = cluster.first().take_job() else { return false };
    cluster.first().finish_job(job.run());
    cluster.settle();
    true
}

fn listed(cluster: &Cluster, client: u32) -> usize {
    match &cluster.replies[&client] {
        Response::Answer(_, Answer::Entries(all)) => all.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_follower_votes_while_a_job_answers_its_large_query() {
    for query in [
        tree(),
        Query::Names("".into(), "/".into()),
        Query::Ops(vec![Op { key: "tree/".into(), verb: Verb::GetTree }]),
        Query::Snapshot,
        Query::Access(0),
    ] {
        let mut cluster = filled(3);
        let leader = cluster.leader().unwrap();
        let follower = node(leader.as_bytes()[0] % 3 + 1);
        cluster.at(follower).request(stale(query.clone(), None), 1);
        limit_steps(&mut cluster, KEYS / 2);
        cluster.at(follower).request(stale(query.clone(), None), 2);
        cluster.at(follower).request(stale(Query::Key("tree/1".into()), None), 3);
        let job = cluster.at(follower).take_job().unwrap();
        cluster.isolated.insert(leader);
        cluster.run_until(|c| {
            c.at(follower).replica().unwrap().leader().is_some_and(|next| next != leader)
        });
        assert_eq!((cluster.replies.get(&2), listed(&cluster, 3)), (None, 1), "{query:?}");
        cluster.at(follower).finish_job(job.run());
        cluster.settle();
        assert!(matches!(cluster.replies[&2], Response::Answer(..)), "{query:?}");
        assert_eq!(cluster.replies[&2], cluster.replies[&1]);
    }
}

#[test]
fn a_blocking_query_sees_a_write_that_was_committed_during_its_job() {
    let mut cluster = filled(1);
    limit_steps(&mut cluster, KEYS / 2);
    let index = cluster.replica().state().index();
    cluster.first().request(stale(tree(), Some(index)), 1);
    let job = cluster.first().take_job().unwrap();
    add_key(&mut cluster, KEYS);
    cluster.first().finish_job(job.run());
    cluster.settle();
    while run_job(&mut cluster) {}
    assert_eq!(listed(&cluster, 1), KEYS + 1);
}

#[test]
fn many_queries_take_several_steps_and_writes_get_their_turn() {
    let mut cluster = filled(1);
    limit_steps(&mut cluster, KEYS + 1);
    (1..=9).for_each(|client| cluster.first().request(stale(tree(), None), client));
    let job = cluster.first().take_job().unwrap();
    add_key(&mut cluster, KEYS);
    assert_eq!((listed(&cluster, 1), cluster.replies.get(&2)), (KEYS, None));
    cluster.first().finish_job(job.run());
    while run_job(&mut cluster) {}
    assert_eq!((listed(&cluster, 2), listed(&cluster, 9)), (KEYS, KEYS + 1));
}

#[test]
fn a_token_is_checked_against_the_state_that_its_query_reads() {
    let mut cluster = filled(1);
    limit_steps(&mut cluster, KEYS / 2);
    cluster.first().request_backup(1);
    cluster.first().request(stale(tree(), None), 2);
    while run_job(&mut cluster) {}
    let Response::Answer(_, Answer::Copy(backup)) = &cluster.replies[&1] else { panic!() };
    let restore = Command::Restore { offset: 0, part: backup.to_bytes().into(), is_last: true };

    cluster.first().request(stale(tree(), None), 3);
    let token = key("token", cluster.first().ledger.acls.accessor(SECRET).unwrap());
    write(&mut cluster, Request::Write(Command::Own(vec![delete(token)])));
    while run_job(&mut cluster) {}
    assert_eq!(listed(&cluster, 2), KEYS);
    assert!(matches!(cluster.replies[&3], Response::Denied(_)));

    // The job of the restore brings the token back, and leaves no ACLs for the server to read.
    cluster.replica().propose(Ticket::NONE, &restore);
    cluster.settle();
    let job = cluster.first().take_job().unwrap().run();
    assert!(cluster.first().ledger.acls.accessor(SECRET).is_none());
    cluster.first().finish_job(job);
    assert!(cluster.first().ledger.acls.accessor(SECRET).is_some());
    assert!(!cluster.replica().take_is_replaced());
}

#[test]
fn queries_do_not_hold_up_a_recovery() {
    let mut cluster = filled(1);
    limit_steps(&mut cluster, KEYS / 2);
    cluster.first().request(stale(tree(), None), 1);
    let late = cluster.first().take_job().unwrap();
    cluster.first().request(call(Request::Recover), 2);
    cluster.run(5);
    assert_eq!(cluster.replies[&2], Response::Done);
    cluster.first().finish_job(late.run());
    cluster.settle();
    assert_eq!(cluster.replies.get(&1), None, "the agent asks the new replica");
}
