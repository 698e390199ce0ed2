//! What a server does about large requests and new ACLs. Jobs run only when a test says so.

use super::*;
use crate::{
    manage::ROUTES,
    state::{Answer, Found, delete, own::key},
};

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

/// Runs the jobs of server 1, and returns the response to `client`.
fn after_jobs(cluster: &mut Cluster, client: u32) -> Response {
    while run_job(cluster) {}
    cluster.replies.remove(&client).expect("an answer")
}

/// A transaction that sets the key `a`, and reads the tree so many `times`.
fn transaction(times: usize) -> Request {
    let mut ops = vec![Op { key: "tree/".into(), verb: Verb::GetTree }; times];
    ops.push(crate::state::set("a".into(), "1"));
    Request::Write(Command::Keys(ops))
}

fn new_policy() -> Request {
    manage("PUT", "/v1/acl/policy", r#"{"Name": "a"}"#)
}

fn limited(servers: u8) -> Cluster {
    let mut cluster = filled(servers);
    limit_steps(&mut cluster, KEYS / 2);
    cluster
}

#[test]
fn every_route_without_an_estimate_of_its_own_is_planned_in_a_job() {
    let mut cluster = filled(1);
    let large = crate::state::set("large".into(), vec![b' '; 64 << 10]);
    write(&mut cluster, Request::Write(Command::Own(vec![large])));
    limit_steps(&mut cluster, 1000);
    let mut at_once = Vec::new();
    for route in ROUTES {
        let client = cluster.send(Request::Manage(Box::new(route.request([0; 32]))), 1, 0);
        if cluster.replies.contains_key(&client) {
            at_once.push(route.pattern);
        }
    }
    let estimated =
        ["/v1/connect/ca/sign/{*service}", "/v1/quorate/external", "/v1/quorate/external/records"];
    assert_eq!(at_once, estimated);
    assert!(matches!(cluster.ask(set("1"), 2, 0), Response::Written(..)), "it needs no job");
}

#[test]
fn a_job_gives_the_answer_that_the_server_would() {
    for request in
        [manage("GET", "/v1/acl/tokens", ""), new_policy(), transaction(1), transaction(9)]
    {
        let expected = filled(1).ask(request.clone(), 1, 0);
        let mut cluster = limited(1);
        let last = cluster.replica().last();
        let client = cluster.send(request, 1, 0);
        assert_eq!(cluster.replies.get(&client), None);
        assert_eq!(cluster.replica().last(), last);
        assert_eq!(after_jobs(&mut cluster, client), expected);
    }
}

#[test]
fn of_two_plans_in_one_job_only_one_takes_a_name() {
    let mut cluster = limited(1);
    for client in [1, 2] {
        cluster.first().request_from(Sender::CLIENT, call(new_policy()), client);
    }
    cluster.settle();
    let [first, second] = [1, 2].map(|client| after_jobs(&mut cluster, client));
    assert!(matches!(first, Response::Managed(_, answer) if answer.status == 200));
    assert!(matches!(second, Response::Managed(_, answer) if answer.body.contains("exists")));
}

#[test]
fn a_retry_overtakes_the_attempt_that_is_in_a_job() {
    for request in [new_policy(), transaction(1)] {
        let mut cluster = limited(1);
        let last = cluster.replica().last().index;
        let first = cluster.send(request.clone(), 1, 0);
        let job = cluster.first().take_job().unwrap();
        cluster.send(request, 1, 1);
        assert_eq!(cluster.ask(Request::Retire, 2, 0), Response::Busy);
        cluster.first().finish_job(job.run());
        assert_eq!(after_jobs(&mut cluster, first), Response::NotLeader);
        assert_eq!(cluster.replica().last().index, last + 1);
    }
}

#[test]
fn a_write_does_not_outlive_its_token_while_it_waits_for_a_job() {
    for request in [new_policy(), transaction(1)] {
        let mut cluster = limited(1);
        let client = cluster.send(request, 1, 0);
        let token = key("token", cluster.first().ledger.acls.accessor(SECRET).unwrap());
        write(&mut cluster, Request::Write(Command::Own(vec![delete(token)])));
        let last = cluster.replica().last();
        let response = after_jobs(&mut cluster, client);
        assert!(matches!(response, Response::Denied(_) | Response::NotLeader), "{response:?}");
        assert_eq!(cluster.replica().last(), last);
    }
}

#[test]
fn a_leader_that_was_replaced_during_a_job_drops_its_writes() {
    for request in [new_policy(), transaction(1)] {
        let mut cluster = limited(3);
        let leader = cluster.leader().unwrap();
        let other = node(leader.as_bytes()[0] % 3 + 1);
        cluster.at(leader).request(call(request), 1);
        cluster.settle();
        let job = cluster.at(leader).take_job().unwrap();
        for (from, to) in [(leader, other), (other, leader)] {
            cluster.at(from).running().unwrap().hand_over(Some(to));
            cluster.run_until(|c| c.at(to).replica().unwrap().is_leader());
        }
        cluster.at(leader).finish_job(job.run());
        cluster.settle();
        assert_eq!(cluster.replies[&1], Response::NotLeader);
    }
}

#[test]
fn a_job_removes_the_hidden_keys_from_the_results_of_a_transaction() {
    let mut cluster = limited(1);
    let index = cluster.replica().last().index + 1;
    cluster.first().request(op("tree/", Verb::GetTree).into(), 1);
    cluster.settle();
    while cluster.replica().state().index() < index {
        assert!(run_job(&mut cluster));
    }
    assert_eq!(cluster.replies.get(&1), None);
    let nothing = Outcome::Found(vec![Found::Read(Vec::new())]);
    assert_eq!(after_jobs(&mut cluster, 1), Response::Written(index, nothing));
}

#[test]
fn writes_that_wait_for_a_job_fill_the_window_until_their_clients_are_gone() {
    let mut cluster = limited(1);
    cluster.send(manage("POST", "/v1/acl/used", &" ".repeat(9 << 20)), 1, 0);
    let client = cluster.send(op("a", Verb::Set(vec![0; 8192].into(), 0)), 2, 0);
    assert!(cluster.first().overload().waiting_bytes > 0);
    cluster.first().forget_clients(|other| *other != client);
    cluster.settle();
    assert!(matches!(cluster.replies[&client], Response::Written(..)));
}

#[test]
fn jobs_parse_and_send_many_changed_acl_records() {
    for (count, is_replaced) in [(2, false), (17_000, true)] {
        let mut cluster = limited(1);
        let version = cluster.first().ledger.version();
        let role = |n: usize| crate::state::set(key("role", &n.to_string()), "{}");
        write(&mut cluster, Request::Write(Command::Own((0..count).map(role).collect())));
        if is_replaced {
            let job = cluster.first().take_job().unwrap();
            cluster.first().finish_job(job.run());
        }
        assert_eq!(cluster.first().ledger.acls.roles().count(), count);
        cluster.first().request(stale(Query::Access(version), None), 1);
        cluster.settle();
        assert_eq!(cluster.replies.get(&1), None);
        let Response::Answer(_, Answer::Access { is_whole, records }) = after_jobs(&mut cluster, 1)
        else {
            panic!()
        };
        assert_eq!(is_whole, is_replaced);
        assert_eq!(records.iter().filter(|(key, _)| key.starts_with("acl/role/")).count(), count);
    }
}

#[test]
fn a_management_request_does_not_wait_behind_large_queries() {
    let mut cluster = limited(1);
    (1..=20).for_each(|client| cluster.first().request(stale(tree(), None), client));
    cluster.first().request(call(new_policy()), 21);
    cluster.settle();
    while !cluster.replies.contains_key(&21) {
        assert!(run_job(&mut cluster));
    }
    assert!(!cluster.replies.contains_key(&20));
}

#[test]
fn management_requests_that_wait_for_a_job_leave_the_step_to_queries() {
    let mut cluster = filled(1);
    limit_steps(&mut cluster, KEYS + 1);
    (1..=20).for_each(|client| cluster.first().request(call(new_policy()), client));
    cluster.first().request(call(read(tree(), None)), 21);
    cluster.settle();
    assert_eq!(cluster.replies.get(&1), None);
    assert_eq!(listed(&cluster, 21), KEYS);
}
