//! Tests of how a `Server` handles requests: retried writes, lock delays and changes of leader.

mod batches;
mod dishonest;
mod initial;
mod jobs;
mod limits;
mod records;
mod starts;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_core::PROTOCOL_VERSIONS;

use super::*;
use crate::{
    access::Switch,
    replica::tests::cluster::{RaftNode, TestCluster, log_id, node},
    state::{Command, Name, Op, Outcome, Query, Table, Verb, tests::session},
};

/// The secret of a token that may do everything.
const SECRET: &str = "99999999-9999-4999-8999-999999999999";

type Cluster = TestCluster<Server<u32>>;

#[derive(Default)]
pub(crate) struct ServerDriver {
    /// The Raft status that each server has last gossiped. In these tests it reaches all servers
    /// immediately, even isolated ones.
    leads: Leads,
    /// The number of the latest request that `Cluster::send` has made.
    requests: u32,
}

impl RaftNode for Server<u32> {
    type Output = Output<u32>;
    type Replies = BTreeMap<u32, Response>;
    type Driver = ServerDriver;

    fn on_tick(&mut self, session_health: Health) {
        self.tick(&|_| session_health);
    }

    fn on_packet(&mut self, packet: Packet) {
        self.receive(packet);
    }

    fn on_written(&mut self, token: u64) {
        self.written(token);
    }

    fn next_output(&mut self) -> Option<Output<u32>> {
        self.poll()
    }

    fn dispatch(cluster: &mut Cluster, from: NodeId, output: Output<u32>) {
        match output {
            Output::Send(to, packet) => {
                assert!(cluster.nodes.contains_key(&to), "{to} is no server");
                cluster.transmit(from, to, *packet);
            }
            Output::Write(write) => {
                let last = cluster.last_write_token(from);
                assert!(last < Some(write.token), "a token stands for all earlier writes");
                cluster.persist(from, *write);
            }
            Output::Reply(client, response) => drop(cluster.replies.insert(client, response)),
            Output::Announce(lead) => {
                cluster.driver.leads.insert(from, lead);
                for server in cluster.nodes.values_mut() {
                    let leads = cluster.driver.leads.clone();
                    server.set_members(Members { leads, ..server.members.clone() });
                }
            }
            Output::Snapshot(_) | Output::Report(_) => {}
        }
    }
}

impl Cluster {
    /// Starts `count` initial voters, and gives them time to elect a leader.
    fn new(count: u8, control: &Control) -> Self {
        let nodes: Vec<NodeId> = (1..=count).map(node).collect();
        let log_id = log_id();
        let member = Member {
            presence: Presence::Alive,
            is_leaving: false,
            is_server: true,
            protocol: PROTOCOL_VERSIONS.1,
        };
        let server = |n: u8| {
            let mut members = Members::new(node(n));
            members.first = Some((log_id.cluster, nodes.clone()));
            members.is_first = true;
            members.all = nodes.iter().map(|id| (*id, member)).collect();
            let image = Image::of_first_voter(node(n), log_id, n.into(), &nodes);
            let server = Server::new(image, members, Settings::new(n.into()));
            (node(n), server.with_control(control.clone()))
        };
        let mut cluster = Self { nodes: (1..=count).map(server).collect(), ..Self::default() };
        cluster.run(100);
        cluster
    }

    fn alone() -> Self {
        Self::new(1, &Control::default())
    }

    /// Starts servers whose ACLs deny by default. [`SECRET`] is their management token.
    fn with_acls(count: u8) -> Self {
        let switch = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
        Self::new(count, &Control { switch, management: Some(SECRET.into()), ..Control::default() })
    }

    fn replica(&mut self) -> &mut Replica {
        self.first().running().unwrap()
    }

    fn own(&mut self) -> &Table {
        self.replica().state().own()
    }

    fn first(&mut self) -> &mut Server<u32> {
        self.server(1)
    }

    /// The value of the key `a` on server 1.
    fn value(&mut self) -> Option<Bytes> {
        let state = self.first().replica().unwrap().state();
        state.keys().get("a").map(|entry| entry.value.clone())
    }

    /// Sends a request to server 1, and returns the key under which `replies` gets the response.
    /// `number` identifies a write across its retries, and `doubts` is the number of earlier
    /// attempts that may have taken effect.
    fn send(&mut self, mut request: Request, number: u64, doubts: u32) -> u32 {
        let name = Name { writer: 1, number, open: 1 };
        if let Request::Write(Command::Keys(ops)) = &mut request {
            ops.push(name.to_op(""));
        }
        let term = self.first().replica().map_or(0, Replica::term);
        let attempt = Some(Attempt { name, term, doubts, known: 0 });
        let caller = Caller::new(if self.first().control.switch.is_some() { SECRET } else { "" });
        self.driver.requests += 1;
        let client = self.driver.requests;
        self.first().request(Call { request, caller, attempt }, client);
        self.settle();
        client
    }

    /// Calls [`Self::send`] and returns the response, which must come before the next tick.
    fn ask(&mut self, request: Request, number: u64, doubts: u32) -> Response {
        let client = self.send(request, number, doubts);
        self.replies.remove(&client).expect("an answer")
    }

    /// The server to which agents send their writes.
    fn leader(&self) -> Option<NodeId> {
        leader(&self.driver.leads, None, |_| true).map(|(id, _)| id)
    }
}

fn op(key: &str, verb: Verb) -> Request {
    Request::Write(Command::Keys(vec![Op { key: key.into(), verb }]))
}

fn set(value: &'static str) -> Request {
    op("a", Verb::Set(Bytes::from_static(value.as_bytes()), 0))
}

fn read(query: Query, after: Option<u64>) -> Request {
    Request::Query { query, is_stale: false, after, time: Duration::from_secs(60), ack: None }
}

fn manage(method: &str, path: &str, body: &str) -> Request {
    let random = std::array::from_fn(|place| place as u8);
    Request::Manage(Box::new(Manage {
        method: method.into(),
        path: path.into(),
        body: body.into(),
        random,
        ..Manage::default()
    }))
}

#[test]
fn a_write_is_carried_out_once_and_has_the_first_answer_again() {
    let mut alone = Cluster::alone();
    let first = alone.ask(set("1"), 1, 0);
    assert!(matches!(first, Response::Written(_, Outcome::Found(_))), "{first:?}");
    alone.ask(set("2"), 2, 0);
    assert_eq!(alone.ask(set("1"), 1, 1), first);
    assert_eq!(alone.ask(set("1"), 1, 0), Response::NotLeader, "it has come late");
    assert_eq!(alone.value(), Some("2".into()));
    // The first attempt at write 3 never arrived, so the server carries out the retry.
    assert!(matches!(alone.ask(set("3"), 3, 1), Response::Written(..)));
    assert_eq!(alone.value(), Some("3".into()));
    // The retry of a refused check-and-set gets the same refusal as the first attempt.
    let refused = alone.ask(op("a", Verb::Cas(Bytes::new(), 0, 1)), 4, 0);
    assert!(matches!(refused, Response::Written(_, Outcome::Refused(_))), "{refused:?}");
    assert_eq!(alone.ask(op("a", Verb::Cas(Bytes::new(), 0, 1)), 4, 1), refused);
}

#[test]
fn an_operator_who_repeats_a_request_gets_the_first_answer() {
    let switch = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
    let management = Some(SECRET.to_owned());
    let control = Control { datacenter: "dc1".into(), switch, management, ..Control::default() };
    let mut alone = Cluster::new(1, &control);
    let create = |random| {
        Request::Manage(Box::new(Manage {
            method: "PUT".into(),
            path: "/v1/acl/policy".into(),
            body: br#"{"Name": "readers", "Rules": "key_prefix \"\" { policy = \"read\" }"}"#
                .into(),
            random: [random; 32],
            ..Manage::default()
        }))
    };
    let mut ask = |random, number, doubts| match alone.ask(create(random), number, doubts) {
        Response::Managed(_, managed) => (managed.status, managed.body),
        other => panic!("{other:?}"),
    };
    let first = ask(7, 1, 0);
    assert_eq!(first.0, 200);
    assert_eq!(ask(7, 1, 1), first);
    assert_eq!(ask(8, 2, 0).0, 500, "the name is taken");
}

#[test]
fn a_part_of_a_snapshot_is_restored_once() {
    let mut alone = Cluster::alone();
    alone.ask(set("old"), 1, 0);
    let state = alone.first().replica().unwrap().state().to_bytes();
    alone.ask(set("new"), 2, 0);
    let (one, two) = state.split_at(state.len() / 2);
    let part = |offset: usize, part: &[u8], is_last| {
        let offset = offset as u64;
        let part = Bytes::copy_from_slice(part);
        Request::Write(Command::Restore { offset, part, is_last })
    };
    for (request, number) in [(part(0, one, false), 3), (part(one.len(), two, true), 4)] {
        for doubts in 0..3 {
            let answer = alone.ask(request.clone(), number, doubts);
            assert!(matches!(answer, Response::Written(_, Outcome::Done)), "{answer:?}");
        }
    }
    assert_eq!(alone.value(), Some("old".into()));
}

/// Consul's clients retry a lock after 15 seconds, just as the default lock delay ends, and then
/// only 5 seconds later. The server therefore holds a request that comes slightly too early.
#[test]
fn a_lock_that_is_free_in_a_moment_is_worth_waiting_for() {
    let mut alone = Cluster::alone();
    let mut old = session(1);
    let new = session(2);
    old.lock_delay_ns = 15_000_000_000;
    let old_id = old.id;
    let new_id = new.id;
    for session in [old, new] {
        alone.ask(Request::Write(Command::CreateSession(Box::new(session))), 1, 0);
    }
    let lock = |id| op("lock", Verb::Lock(Bytes::new(), 0, id));
    alone.ask(lock(old_id), 2, 0);
    alone.ask(Request::Write(Command::End { sessions: vec![old_id], delays: Vec::new() }), 3, 0);
    let is_refused = |response| matches!(response, Response::Written(_, Outcome::Refused(_)));
    assert!(is_refused(alone.ask(lock(new_id), 4, 0)));
    alone.run(200);
    assert!(is_refused(alone.ask(lock(new_id), 5, 0)));
    alone.run(99);
    let client = alone.send(lock(new_id), 6, 0);
    assert_eq!(alone.replies.get(&client), None, "it waits");
    alone.run(3);
    let answer = alone.replies.remove(&client).unwrap();
    assert!(matches!(answer, Response::Written(_, Outcome::Found(_))), "{answer:?}");
}

#[test]
fn a_new_leader_is_named_when_the_former_one_can_answer_its_writes() {
    let mut three = Cluster::new(3, &Control::default());
    let former = three.leader().expect("a leader");
    // Only `next` gets the write onto its disk before the handover. The write is therefore not
    // committed yet when `next` begins to lead.
    let next = node(former.as_bytes()[0] % 3 + 1);
    let third = node(next.as_bytes()[0] % 3 + 1);
    three.stalled_disks.insert(former);
    three.cut_links.insert((former, third));
    let server = three.at(former);
    server.request(set("1").into(), 1);
    server.request(Request::Remove(former).into(), 2);
    three.run(10);
    assert!(three.nodes[&next].replica().unwrap().is_serving());
    assert_eq!((three.leader(), three.replies.get(&1)), (None, None));
    three.resume_disk(former);
    three.run(3);
    assert!(matches!(three.replies[&1], Response::Written(..)), "{:?}", three.replies);
    assert_eq!(three.leader(), Some(next));
}

#[test]
fn a_token_outlives_a_clock_step_that_is_taken_back() {
    const HOUR: u64 = 3_600_000;
    const START: u64 = 1_800_000_000_000;
    let switch = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
    let control = Control { switch, management: Some(SECRET.into()), ..Control::default() };
    let mut cluster = Cluster::new(1, &control);
    assert_eq!(cluster.first().set_clocks(START, 0), None);
    let body = r#"{"ExpirationTTL": "1h"}"#.into();
    let create =
        Manage { method: "PUT".into(), path: "/v1/acl/token".into(), body, ..Manage::default() };
    cluster.send(Request::Manage(Box::new(create)), 1, 0);
    let mut tokens_at = |wall, monotonic, step| {
        assert_eq!(cluster.first().set_clocks(wall, monotonic), step);
        cluster.run(20);
        cluster.first().replica().unwrap().state().own().tree("acl/token/").count()
    };
    let all = tokens_at(START, 0, None);
    assert_eq!(tokens_at(START + 2 * HOUR, 0, Some(7_200_000)), all);
    assert_eq!(tokens_at(START, 0, Some(-7_200_000)), all);
    assert_eq!(tokens_at(START + 2 * HOUR, 2 * HOUR, None), all - 1);
}

#[test]
fn one_mib_of_writes_enters_a_stalled_log_and_64_mib_wait() {
    let mut cluster = Cluster::alone();
    cluster.stalled_disks.insert(node(1));
    let value = Bytes::from(vec![0; (1 << 20) - 1000]);
    let clients =
        (1..=2 + 64 + 1).map(|n| cluster.send(op("a", Verb::Set(value.clone(), 0)), n, 0));
    let last = clients.max().unwrap();
    assert_eq!(cluster.replies, BTreeMap::from([(last, Response::Busy)]));
}

/// A retry carries an index that the agent knew before its first attempt, from which the server
/// tells whether it may have forgotten that attempt. This must also work after an import, when the
/// indexes that agents see are higher than those of the Raft log.
#[test]
fn an_imported_index_does_not_let_a_forgotten_write_count_twice() {
    let mut alone = Cluster::alone();
    // The imported data has no records. It only sets the last index to 2^20.
    let part = Bytes::from_static(b"\x80\0\x80\x80\x40");
    let import = Request::Write(Command::Restore { offset: 0, part, is_last: true });
    assert_eq!(alone.ask(import, 1, 0), Response::Written((1 << 20) + 1, Outcome::Done));
    let term = alone.first().replica().unwrap().term();
    let mut ask = |writer, doubts, known| {
        let name = Name { writer, number: 1, open: 1 };
        let request = Request::Write(Command::Keys(vec![name.to_op("")]));
        let attempt = Some(Attempt { name, term, doubts, known });
        alone.first().request(Call { request, caller: Caller::Anybody, attempt }, 0);
        alone.settle();
        alone.replies.remove(&0).unwrap()
    };
    // So many agents write that the server forgets its answer to the first of them, writer 2.
    let last = (2..4_106).map(|writer| ask(writer, 0, (1 << 20) + 1)).reduce(|_, last| last);
    let Some(Response::Written(last, _)) = last else { panic!("{last:?}") };
    assert_eq!(ask(2, 1, (1 << 20) + 1), Response::Unknown);
    assert!(matches!(ask(4_106, 1, last), Response::Written(..)));
}

#[test]
fn a_leader_whose_disk_has_failed_hands_over_before_anybody_writes() {
    let mut three = Cluster::new(3, &Control::default());
    let former = three.leader().expect("a leader");
    three.at(former).set_problem(Some("the disk is full".into()));
    three.run(40);
    assert!(three.leader().is_some_and(|next| next != former));
}

#[test]
fn a_leader_refuses_writes_only_if_the_voters_that_are_reported_as_failed_are_silent() {
    for are_silent in [false, true] {
        let mut cluster = Cluster::new(3, &Control::default());
        // A leader that has just taken over does not hand over because of the reports.
        for n in [2, 1] {
            let leader = cluster.leader().unwrap();
            assert!(cluster.at(leader).running().unwrap().hand_over(Some(node(n))));
            cluster.run_until(|c| c.leader() == Some(node(n)));
        }
        if are_silent {
            cluster.cut_off(&[2, 3]);
        }
        let mut members = cluster.first().members.clone();
        for n in [2, 3] {
            members.all.get_mut(&node(n)).unwrap().presence = Presence::Failed;
        }
        cluster.first().set_members(members);
        cluster.run(3);
        let response = cluster.ask(set("1"), 1, 0);
        assert_eq!(response == Response::NotLeader, are_silent, "{response:?}");
        assert_eq!(cluster.value().is_none(), are_silent);
    }
}
