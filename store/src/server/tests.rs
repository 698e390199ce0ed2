//! A server alone: repeated writes, and locks that are free in a moment.

mod batches;
mod initial;
mod records;
mod starts;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_core::{ClusterId, PROTOCOL_VERSIONS};

use super::*;
use crate::{
    access::Switch,
    state::{Command, Name, Op, Outcome, Query, Table, Verb, tests::session},
};

/// The secret of a token that may do everything.
const SECRET: &str = "99999999-9999-4999-8999-999999999999";

fn node(n: u8) -> NodeId {
    NodeId::from_random([n; 16])
}

/// Servers with a perfect network and disk.
#[derive(Default)]
struct Cluster {
    servers: BTreeMap<NodeId, Server<u32>>,
    /// What they have said about themselves.
    leads: Leads,
    /// What the first one sends does not reach the second one.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// This one has a slow disk, which has not finished this write.
    slow: Option<NodeId>,
    late: u64,
    /// The token of the last write of each one.
    tokens: BTreeMap<NodeId, u64>,
    replies: BTreeMap<u32, Response>,
    requests: u32,
}

impl Cluster {
    fn new(count: u8, control: &Control) -> Self {
        let nodes: Vec<NodeId> = (1..=count).map(node).collect();
        let log_id = LogId { cluster: ClusterId::from_random([9; 16]), recovery: (0, 0) };
        let (presence, protocol) = (Presence::Alive, PROTOCOL_VERSIONS.1);
        let member = Member { presence, is_leaving: false, is_server: true, protocol };
        let server = |n: u8| {
            let mut members = Members::new(node(n));
            (members.first, members.is_first) = (Some((log_id.cluster, nodes.clone())), true);
            members.all = nodes.iter().map(|id| (*id, member)).collect();
            let image = Image::of_first_voter(node(n), log_id, n.into(), &nodes);
            let server = Server::new(image, members, Settings::new(n.into()));
            (node(n), server.with_control(control.clone()))
        };
        let mut cluster = Self { servers: (1..=count).map(server).collect(), ..Self::default() };
        cluster.run(100);
        cluster
    }

    fn alone() -> Self {
        Self::new(1, &Control::default())
    }

    /// Servers that deny by default, and have a token with [`SECRET`].
    fn controlled(count: u8) -> Self {
        let switch = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
        Self::new(count, &Control { switch, management: Some(SECRET.into()), ..Control::default() })
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.servers.values_mut().for_each(|server| server.tick(&|_| Health::Good));
            self.settle();
        }
    }

    fn settle(&mut self) {
        while self.step() {}
    }

    /// Does one thing that a server wants. Returns whether there was one.
    fn step(&mut self) -> bool {
        let next = self.servers.iter_mut().find_map(|(id, s)| s.poll().map(|o| (*id, o)));
        let Some((from, output)) = next else { return false };
        if let Output::Write(write) = &output {
            let last = self.tokens.insert(from, write.token);
            assert!(last < Some(write.token), "a token stands for all earlier writes");
        }
        match output {
            Output::Send(to, packet) if !self.cut.contains(&(from, to)) => {
                self.servers.get_mut(&to).unwrap().receive(*packet);
            }
            Output::Write(write) if self.slow == Some(from) => self.late = write.token,
            Output::Write(write) => self.servers.get_mut(&from).unwrap().written(write.token),
            Output::Reply(client, response) => drop(self.replies.insert(client, response)),
            Output::Announce(lead) => {
                self.leads.insert(from, lead);
                for server in self.servers.values_mut() {
                    let members = Members { leads: self.leads.clone(), ..server.members.clone() };
                    server.set_members(members);
                }
            }
            _ => {}
        }
        true
    }

    /// Stops as soon as something holds, even if servers want more to be done.
    fn step_until(&mut self, holds: impl Fn(&Self) -> bool) {
        for _ in 0..10_000 {
            if holds(self) {
                return;
            }
            if !self.step() {
                self.servers.values_mut().for_each(|server| server.tick(&|_| Health::Good));
            }
        }
        panic!("it does not happen");
    }

    /// Lets no packet through any more, from or to this server.
    fn isolate(&mut self, one: NodeId) {
        self.cut.extend(self.servers.keys().flat_map(|other| [(one, *other), (*other, one)]));
    }

    fn replica(&mut self) -> &mut Replica {
        self.first().running().unwrap()
    }

    fn own(&mut self) -> &Table {
        self.replica().state().own()
    }

    fn first(&mut self) -> &mut Server<u32> {
        self.servers.get_mut(&node(1)).unwrap()
    }

    /// The value of `a`.
    fn value(&mut self) -> Option<Bytes> {
        let state = self.first().replica().unwrap().state();
        state.keys().get("a").map(|entry| entry.value.clone())
    }

    /// Sends an attempt at a write. Returns the number of the request.
    fn send(&mut self, mut request: Request, number: u64, doubts: u32) -> u32 {
        let name = Name { writer: 1, number, open: 1 };
        if let Request::Write(Command::Keys(ops)) = &mut request {
            ops.push(name.to_op(""));
        }
        let term = self.first().replica().map_or(0, Replica::term);
        let attempt = Some(Attempt { name, term, doubts, known: 0 });
        let caller = Caller::new(if self.first().control.switch.is_some() { SECRET } else { "" });
        self.requests += 1;
        let client = self.requests;
        self.first().request(Call { request, caller, attempt }, client);
        self.settle();
        client
    }

    /// The answer to an attempt at a write.
    fn ask(&mut self, request: Request, number: u64, doubts: u32) -> Response {
        let client = self.send(request, number, doubts);
        self.replies.remove(&client).expect("an answer")
    }

    /// The server to which agents send their writes.
    fn leader(&self) -> Option<NodeId> {
        leader(&self.leads, None, |_| true).map(|(id, _)| id)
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
    let (method, path, body) = (method.into(), path.into(), body.into());
    let random = std::array::from_fn(|place| place as u8);
    Request::Manage(Box::new(Manage { method, path, body, random, ..Manage::default() }))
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
    // This one was lost on its way.
    assert!(matches!(alone.ask(set("3"), 3, 1), Response::Written(..)));
    assert_eq!(alone.value(), Some("3".into()));
    // A condition was not met the first time. That stays so.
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
        let (offset, part) = (offset as u64, Bytes::copy_from_slice(part));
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

/// Consul's clients try again after 15 seconds by their own clocks, and then after 5 more.
#[test]
fn a_lock_that_is_free_in_a_moment_is_worth_waiting_for() {
    let mut alone = Cluster::alone();
    let (mut old, new) = (session(1), session(2));
    old.lock_delay_ns = 15_000_000_000;
    let (old_id, new_id) = (old.id, new.id);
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
    // The next one has the write when it begins to lead, but this is no majority yet.
    let next = node(former.as_bytes()[0] % 3 + 1);
    let third = node(next.as_bytes()[0] % 3 + 1);
    (three.slow, three.cut) = (Some(former), [(former, third)].into());
    let server = three.servers.get_mut(&former).unwrap();
    server.request(set("1").into(), 1);
    server.request(Request::Remove(former).into(), 2);
    three.run(10);
    assert!(three.servers[&next].replica().unwrap().is_serving());
    assert_eq!((three.leader(), three.replies.get(&1)), (None, None));
    three.slow = None;
    three.servers.get_mut(&former).unwrap().written(three.late);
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
    let (method, path, body) = ("PUT".into(), "/v1/acl/token".into(), r#"{"ExpirationTTL": "1h"}"#);
    let create = Manage { method, path, body: body.into(), ..Manage::default() };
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
fn writes_that_are_not_committed_have_up_to_32_mib() {
    let mut cluster = Cluster::alone();
    cluster.slow = Some(node(1));
    let value = Bytes::from(vec![0; (1 << 20) - 100]);
    let clients = (1..=33).map(|n| cluster.send(op("a", Verb::Set(value.clone(), 0)), n, 0));
    let last = clients.max().unwrap();
    assert_eq!(cluster.replies, BTreeMap::from([(last, Response::Busy)]));
}

/// Agents learn an index from each read. After an import, it is higher than that of the log.
#[test]
fn an_imported_index_does_not_let_a_forgotten_write_count_twice() {
    let mut alone = Cluster::alone();
    // Nothing but the last index, 2^20.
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
    // So many agents write that the server forgets the first one.
    let last = (2..4_106).map(|writer| ask(writer, 0, (1 << 20) + 1)).reduce(|_, last| last);
    let Some(Response::Written(last, _)) = last else { panic!("{last:?}") };
    assert_eq!(ask(2, 1, (1 << 20) + 1), Response::Unknown);
    assert!(matches!(ask(4_106, 1, last), Response::Written(..)));
}

#[test]
fn a_leader_whose_disk_has_failed_hands_over_before_anybody_writes() {
    let mut three = Cluster::new(3, &Control::default());
    let former = three.leader().expect("a leader");
    three.servers.get_mut(&former).unwrap().set_problem(Some("the disk is full".into()));
    three.run(40);
    assert!(three.leader().is_some_and(|next| next != former));
}
