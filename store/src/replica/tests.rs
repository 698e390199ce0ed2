//! Replicas that talk to each other directly, for cases that the simulator meets rarely.

mod clocks;
mod elections;
mod messages;
mod probes;
mod requests;
mod servers;
mod storage;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::{ClusterId, NodeId};

use super::*;
use crate::state::{
    Command, Op, Outcome, Servers, Verb,
    tests::{session, set},
};

fn node(n: u8) -> NodeId {
    NodeId::from_random([n; 16])
}

const FIRST: Position = Position { term: 1, index: 1 };

fn settings(n: u8) -> Settings {
    Settings {
        snapshot_after_bytes: 2000,
        kept_bytes: 0,
        part_bytes: 100,
        ..Settings::new(n.into())
    }
}

/// Servers with a perfect network and disk.
#[derive(Default)]
struct Cluster {
    replicas: BTreeMap<NodeId, Replica>,
    replies: Vec<Reply>,
    /// Nothing that these write is ever finished.
    full_disks: BTreeSet<NodeId>,
    /// Whether writes wait that say what is committed.
    delays_commits: bool,
    delayed: Vec<(NodeId, u64)>,
    replaced: Vec<NodeId>,
    /// The part of a snapshot at this offset never arrives.
    lost_part: Option<u64>,
    /// The health of all sessions, if it is not good.
    health: Option<Health>,
    /// Packets from and to these are lost.
    cut: BTreeSet<NodeId>,
    /// All packets with their receivers, also the lost ones.
    sent: Vec<(NodeId, Packet)>,
    writes: Vec<(NodeId, Write)>,
}

impl Cluster {
    /// The initial voters.
    fn of(count: u8) -> Self {
        let mut cluster = Self::default();
        (1..=count).for_each(|n| cluster.start(voter_of(count, n, FIRST), n));
        cluster
    }

    /// Tells all replicas who is there, and that everybody has the newest version.
    fn know(&mut self, presence: &BTreeMap<NodeId, Presence>) {
        for replica in self.replicas.values_mut() {
            replica.set_presence(presence.clone());
            probes::check_timeout(replica);
            replica.set_versions(presence.keys().map(|id| (*id, u8::MAX)).collect());
        }
    }

    fn at(&mut self, node: NodeId) -> &mut Replica {
        self.replicas.get_mut(&node).unwrap()
    }

    fn leader(&mut self) -> &mut Replica {
        self.replicas.values_mut().find(|r| r.is_serving()).unwrap()
    }

    fn start(&mut self, mut image: Image, n: u8) {
        image.start(u64::from(n));
        self.replicas.insert(node(n), Replica::new(image, settings(n)));
    }

    /// Lets this number of ticks pass, and does everything that the replicas want.
    fn run(&mut self, ticks: u32) {
        let health = self.health.unwrap_or(Health::Good);
        for _ in 0..ticks {
            self.replicas.values_mut().for_each(|r| r.tick(&|_| health));
            self.replicas.values().for_each(probes::check_timeout);
            self.settle();
        }
    }

    fn settle(&mut self) {
        while let Some((from, output)) =
            self.replicas.iter_mut().find_map(|(id, r)| r.poll().map(|o| (*id, o)))
        {
            self.record(from, &output);
            match output {
                Output::Send(to, _) if self.cut.contains(&from) || self.cut.contains(&to) => {}
                Output::Send(to, packet) => {
                    let is_lost = |offset| self.lost_part == Some(offset);
                    if !matches!(packet.body, Body::Part { offset, .. } if is_lost(offset))
                        && let Some(replica) = self.replicas.get_mut(&to)
                    {
                        replica.receive(*packet);
                        probes::check_timeout(replica);
                    }
                }
                Output::Write(_) if self.full_disks.contains(&from) => {}
                Output::Write(write) if self.delays_commits && write.hard.is_some() => {
                    self.delayed.push((from, write.token));
                }
                Output::Write(write) => self.at(from).written(write.token),
                Output::Snapshot(_) => {}
                Output::Reply(_, reply) => self.replies.push(reply),
                Output::Replace(image, Why::Accepted) => {
                    let n = (1..).find(|n| node(*n) == from).unwrap();
                    self.start(*image, n);
                    let presence = self.replicas.keys().map(|id| (*id, Presence::Alive)).collect();
                    self.at(from).set_presence(presence);
                }
                Output::Replace(..) => self.replaced.push(from),
                Output::TooOld => panic!("{from} is too old"),
            }
        }
    }
}

fn log_id() -> LogId {
    LogId { cluster: ClusterId::from_random([9; 16]), recovery: (0, 0) }
}

/// The disk of voter `n`, whose log begins after this snapshot.
fn voter_of(count: u8, n: u8, at: Position) -> Image {
    let voters: Vec<NodeId> = (1..=count).map(node).collect();
    let mut image = Image::of_first_voter(node(n), log_id(), u64::from(n), &voters).unwrap();
    let mut state = State::new(Servers::new(&voters));
    state.skip(at.index);
    image.begin_at(at, state);
    image
}

fn alive(count: u8) -> BTreeMap<NodeId, Presence> {
    (1..=count).map(|n| (node(n), Presence::Alive)).collect()
}

/// Three servers that know of each other that they are alive. One of them leads.
fn three_alive() -> Cluster {
    let mut cluster = Cluster::of(3);
    cluster.know(&alive(3));
    cluster.run(60);
    cluster
}

#[test]
fn a_log_that_diverges_at_exactly_the_index_of_the_snapshot_is_replaced() {
    // The leader has nothing before its snapshot at 10, written in term 3. The follower has another
    // entry 10, of term 2, and more after it.
    let leader = voter_of(2, 1, Position { term: 3, index: 10 });
    let mut follower = voter_of(2, 2, FIRST);
    for index in 2..=14 {
        let at = Position { term: 2, index };
        let (data, servers) = (Bytes::new(), Bytes::new());
        follower.entries.insert(index, LogEntry { at, data, servers });
    }
    follower.hard.term = 3;
    let mut cluster = Cluster::default();
    cluster.start(leader, 1);
    cluster.start(follower, 2);
    cluster.run(120);
    cluster.at(node(1)).propose(Ticket(1), &set("a", "1"));
    cluster.run(5);
    assert!(matches!(cluster.replies[..], [Reply::Applied(_, Outcome::Found(_))]));
    let value = |n| cluster.replicas[&node(n)].state().keys().get("a").map(|e| e.value.clone());
    assert_eq!((value(1), value(2)), (Some("1".into()), Some("1".into())));
}

#[test]
fn without_the_others_a_write_is_refused_or_its_outcome_is_unknown() {
    let mut cluster = Cluster::of(2);
    cluster.run(40);
    let leader = cluster.leader().identity.node;
    cluster.replicas.retain(|id, _| *id == leader);
    let command = Command::Keys(Vec::new());
    cluster.at(leader).propose(Ticket(1), &command);
    cluster.run(100);
    cluster.at(leader).propose(Ticket(2), &command);
    cluster.run(1);
    assert_eq!(cluster.replies, [Reply::Unknown, Reply::Refused(Refusal::NotLeader)]);
}

/// A service that stops removes its checks. Its locks must not wait for anything then.
#[test]
fn a_session_ends_at_once_when_a_check_is_removed_but_not_while_it_is_unknown() {
    for (known_first, ticks, ends) in [(true, 20, true), (false, 20, false), (false, 300, true)] {
        let mut cluster = Cluster::of(1);
        cluster.run(60);
        if !known_first {
            cluster.health = Some(Health::CheckMissing);
        }
        let create = Command::CreateSession(Box::new(session(1)));
        cluster.at(node(1)).propose(Ticket(1), &create);
        cluster.run(20);
        assert_eq!(cluster.replicas[&node(1)].state().sessions().iter().count(), 1);
        cluster.health = Some(Health::CheckMissing);
        cluster.run(ticks);
        let left = cluster.replicas[&node(1)].state().sessions().iter().count();
        assert_eq!(left == 0, ends, "known before: {known_first}, missing for {ticks} ticks");
    }
}

/// Only a leader measures time. A new one does not know when a delay has begun.
#[test]
fn a_lock_delay_begins_anew_with_a_new_leader() {
    let mut cluster = three_alive();
    let mut holder = session(1);
    holder.lock_delay_ns = 5_000_000_000;
    let verb = Verb::Lock(Bytes::new(), 0, holder.id);
    let (sessions, delays) = (vec![holder.id], Vec::new());
    for command in [
        Command::CreateSession(Box::new(holder)),
        Command::Keys(vec![Op { key: "lock".into(), verb }]),
        Command::End { sessions, delays },
    ] {
        cluster.leader().propose(Ticket::NONE, &command);
        cluster.run(1);
    }
    cluster.run(90);
    assert!(cluster.leader().hand_over(None));
    for (ticks, is_delayed) in [(95, true), (15, false)] {
        cluster.run(ticks);
        assert_eq!(cluster.leader().state().sessions().is_delayed("lock"), is_delayed);
    }
}

#[test]
fn another_server_takes_over_when_the_disk_of_the_leader_is_full() {
    let mut cluster = Cluster::of(3);
    cluster.run(40);
    let first = cluster.leader().identity.node;
    cluster.full_disks.insert(first);
    let command = set("a", "1");
    cluster.at(first).propose(Ticket(1), &command);
    // The others are not enough while one of them is down.
    let alive = |n| (node(n), Presence::Alive);
    let down = |n| (node(n), Presence::Failed);
    let others: Vec<u8> = (1..=3).filter(|n| node(*n) != first).collect();
    let replica = cluster.at(first);
    replica.set_presence([alive(others[0]), down(others[1])].into());
    assert!(!replica.disk_failed());
    replica.set_presence([alive(others[0]), alive(others[1])].into());
    assert!(replica.disk_failed());
    cluster.run(1);
    let second = cluster.leader().identity.node;
    assert_ne!(first, second);
    // The first server does not learn what became of the write.
    cluster.run(200);
    assert_eq!(cluster.replies, [Reply::Unknown]);
    cluster.replies.clear();
    cluster.at(second).propose(Ticket(2), &command);
    cluster.run(1);
    assert!(matches!(cluster.replies[..], [Reply::Applied(..)]));
}

#[test]
fn servers_with_full_disks_do_not_ask_each_other_without_end() {
    let full_disks = [node(1), node(2)].into();
    let mut cluster = Cluster { full_disks, ..Cluster::of(2) };
    cluster.run(10);
    assert!(cluster.replicas.values().all(|r| !r.is_serving()));
}

#[test]
fn a_removed_server_takes_part_until_another_one_has_that_on_disk() {
    let mut cluster = Cluster::of(2);
    cluster.run(40);
    cluster.delays_commits = true;
    let leader = cluster.leader();
    let other = 3 - leader.identity.id;
    leader.remove_server(other);
    cluster.run(20);
    assert!(cluster.leader().state().servers().was_removed(other));
    // If the leader restarts now, it needs the vote of the other one.
    assert_eq!(cluster.replaced, []);
    assert_eq!(cluster.leader().kept_voters(), [node(1), node(2)]);
    for (from, token) in std::mem::take(&mut cluster.delayed) {
        cluster.at(from).written(token);
    }
    cluster.run(20);
    assert_eq!(cluster.leader().kept_voters(), [node(3 - other as u8)]);
    assert_eq!(cluster.replaced, [node(other as u8)]);
}

#[test]
fn a_restarted_server_knows_what_the_cluster_keeps_for_itself() {
    let mut cluster = Cluster::of(2);
    cluster.know(&alive(2));
    cluster.run(40);
    cluster.delays_commits = true;
    let ops = || vec![Op { key: "a".into(), verb: Verb::Set("1".into(), 0) }];
    for (command, is_kept) in [(Command::Keys(ops()), false), (Command::Own(ops()), true)] {
        cluster.leader().propose(Ticket(1), &command);
        cluster.run(5);
        let on_disk: BTreeSet<NodeId> = cluster.delayed.iter().map(|(from, _)| *from).collect();
        let all = [node(1), node(2)].into();
        assert_eq!(on_disk, if is_kept { all } else { BTreeSet::new() }, "{command:?}");
    }
}

#[test]
fn a_read_needs_a_server_that_is_in_no_newer_term() {
    let mut cluster = Cluster::of(3);
    cluster.run(40);
    let leader = cluster.leader().identity.node;
    let other = cluster.replicas.values().find(|r| !r.is_serving()).unwrap();
    let ack = other.ack().unwrap();
    cluster.replicas.retain(|id, _| *id == leader);
    let newer = Ack { term: ack.term + 1, ..ack };
    let replica = cluster.at(leader);
    replica.confirm_read(Ticket(1), Some(newer));
    replica.confirm_read(Ticket(2), Some(ack));
    cluster.settle();
    assert_eq!(cluster.replies, [Reply::Current]);
}

#[test]
fn a_new_kind_of_command_needs_servers_that_know_it() {
    let mut cluster = Cluster::of(2);
    let replica = cluster.at(node(1));
    let new = RELEASED + 1;
    replica.set_presence([(node(2), Presence::Failed), (node(3), Presence::Alive)].into());
    // A server in the log matters although it is down, and so does one that is about to join.
    replica.set_versions([(node(1), new), (node(2), RELEASED), (node(3), RELEASED)].into());
    assert_eq!(replica.outdated(RELEASED), []);
    assert_eq!(replica.outdated(new), [node(2), node(3)]);
    replica.set_versions([(node(1), new), (node(2), new), (node(3), new)].into());
    assert_eq!(replica.outdated(new), []);
    // The second server was replaced.
    replica.set_versions([(node(1), new), (node(3), new)].into());
    assert_eq!(replica.outdated(new), []);
}

#[test]
fn a_server_of_unknown_version_blocks_only_what_the_log_lacks() {
    let mut cluster = Cluster::of(3);
    cluster.know(&alive(3));
    cluster.run(40);
    let op = Op { key: "acl/token/a".into(), verb: Verb::Set("{}".into(), 0) };
    cluster.leader().propose(Ticket(1), &Command::Own(vec![op]));
    cluster.run(5);
    let leader = cluster.leader();
    leader.versions.remove(&node(3));
    assert_eq!(leader.outdated(RELEASED + 1), []);
    assert_eq!(leader.outdated(RELEASED + 2), [node(3)]);
}

/// It would block new kinds of commands.
#[test]
fn a_server_that_dies_before_it_votes_is_removed() {
    let mut cluster = Cluster::of(3);
    cluster.know(&alive(4));
    cluster.run(40);
    let leader = cluster.leader().identity.node;
    cluster.start(Image::empty(node(4), log_id(), 4), 4);
    cluster.at(node(4)).set_presence(alive(4));
    let is_in_log = |c: &Cluster| {
        let servers = c.replicas[&leader].state().servers();
        servers.iter().any(|(_, s)| s.node == node(4))
    };
    cluster.run(5);
    assert!(is_in_log(&cluster));
    cluster.replicas.remove(&node(4));
    cluster.at(leader).set_presence(alive(3));
    cluster.run(300);
    assert!(!is_in_log(&cluster));
}

#[test]
fn an_operator_decides_when_servers_vote_and_when_they_go() {
    for (wanted, votes_soon, is_removed) in [
        (r#"{"cleanup_dead_servers": true}"#, true, true),
        (r#"{"cleanup_dead_servers": false}"#, true, false),
        (r#"{"min_quorum": 4}"#, true, false),
        (r#"{"server_stabilization_time": {"secs": 60, "nanos": 0}}"#, false, false),
    ] {
        let mut cluster = Cluster::of(3);
        cluster.know(&alive(4));
        cluster.run(40);
        let leader = cluster.leader();
        let verb = Verb::Set(Bytes::from_static(wanted.as_bytes()), 0);
        leader.propose(Ticket(1), &Command::Own(vec![Op { key: "autopilot".into(), verb }]));
        let leader = leader.identity().node;
        cluster.run(5);
        cluster.start(Image::empty(node(4), log_id(), 4), 4);
        cluster.at(node(4)).set_presence(alive(4));
        let votes = |c: &Cluster, n: u8| {
            let servers = c.replicas[&leader].state().servers();
            servers.iter().any(|(_, s)| s.node == node(n) && s.is_voter)
        };
        cluster.run(100);
        assert_eq!(votes(&cluster, 4), votes_soon, "{wanted}");
        let failed = (1..=3).find(|n| node(*n) != leader).unwrap();
        cluster.replicas.remove(&node(failed));
        let mut rest = alive(4);
        rest.insert(node(failed), Presence::Failed);
        cluster.at(leader).set_presence(rest);
        cluster.run(300);
        assert_eq!(!votes(&cluster, failed), is_removed, "{wanted}");
    }
}

#[test]
fn a_server_stops_at_what_only_newer_ones_know() {
    let log = |data: &'static [u8], servers: &'static [u8]| {
        let mut image = voter_of(1, 1, FIRST);
        let at = Position { term: 1, index: 2 };
        image.entries.insert(2, LogEntry { at, data: data.into(), servers: servers.into() });
        image.hard.commit = 2;
        image
    };
    let known = Command::Keys(Vec::new()).to_bytes();
    for (image, is_known) in [
        (log(known.leak(), &[]), true),
        (log(&[1, 99], &[]), false),
        (log(&[2, 0, 0], &[]), false),
        (log(&[], &[99, 1]), false),
    ] {
        let mut replica = Replica::new(image, settings(1));
        let outputs: Vec<Output> = std::iter::from_fn(|| replica.poll()).collect();
        assert_eq!(outputs.contains(&Output::TooOld), !is_known);
        assert_eq!(replica.state().index(), if is_known { 2 } else { 1 });
    }
}

#[test]
fn the_lead_goes_to_the_wanted_server() {
    let mut cluster = three_alive();
    for to in [3, 1, 2, 2].map(node) {
        let before = cluster.leader().identity.node;
        assert!(cluster.at(before).hand_over(Some(to)));
        cluster.run(10);
        assert_eq!(cluster.leader().identity.node, to);
    }
    let before = cluster.leader().identity.node;
    let replica = cluster.at(before);
    assert!(!replica.hand_over(Some(node(9))), "nobody knows it");
    assert!(replica.hand_over(None));
    cluster.run(10);
    assert_ne!(cluster.leader().identity.node, before);
}

#[test]
fn the_log_in_memory_has_a_limit_and_those_behind_it_get_a_snapshot() {
    let mut cluster = Cluster::default();
    let big = Settings { snapshot_after_bytes: usize::MAX, log_bytes: 3000, ..settings(1) };
    for n in 1..=3 {
        let mut image = voter_of(3, n, FIRST);
        image.start(u64::from(n));
        cluster.replicas.insert(node(n), Replica::new(image, Settings { seed: n.into(), ..big }));
    }
    cluster.run(60);
    let leader = cluster.leader().identity.node;
    let late = cluster.replicas.keys().copied().find(|id| *id != leader).unwrap();
    let behind = cluster.replicas.remove(&late).unwrap();
    for n in 0..40 {
        let command = set(&format!("k{n}"), vec![n; 500]);
        cluster.at(leader).propose(Ticket::NONE, &command);
        cluster.run(2);
    }
    let log = cluster.replicas[&leader].raft.as_ref().unwrap().store();
    assert!(log.bytes <= 3000 && log.new_bytes > 20_000, "{} {}", log.bytes, log.new_bytes);
    cluster.replicas.insert(late, behind);
    cluster.run(100);
    assert_eq!(cluster.replicas[&late].state().keys().len(), 40);
}

/// Three servers, and the one of them that has the first 200 bytes of a snapshot with four keys.
fn stopped_in_a_snapshot() -> (Cluster, NodeId) {
    let mut cluster = three_alive();
    let leader = cluster.leader().identity.node;
    let late = cluster.replicas.keys().copied().find(|id| *id != leader).unwrap();
    let behind = cluster.replicas.remove(&late).unwrap();
    for n in 0..80 {
        cluster.leader().propose(Ticket::NONE, &set(&format!("k{}", n % 4), vec![n; 1500]));
        cluster.run(2);
    }
    cluster.replicas.insert(late, behind);
    cluster.lost_part = Some(200);
    cluster.run(10);
    assert_eq!(cluster.replicas[&late].state().keys().len(), 0);
    (cluster, late)
}

#[test]
fn a_snapshot_goes_on_where_the_follower_is_if_that_has_less_than_before() {
    let (mut cluster, late) = stopped_in_a_snapshot();
    let (id, at) = (cluster.at(late).identity.id, cluster.leader().last());
    // An answer from before it began again.
    cluster.leader().on_received(id, at, 500);
    cluster.lost_part = None;
    cluster.run(10);
    assert_eq!(cluster.replicas[&late].state().keys().len(), 4);
}

#[test]
fn the_entries_after_a_snapshot_stay_for_its_receiver_up_to_a_limit() {
    let (mut cluster, _) = stopped_in_a_snapshot();
    let index = cluster.leader().last().index;
    cluster.leader().settings.log_bytes = 20_000;
    let mut keeps_after = |writes| {
        for n in 0..writes {
            cluster.leader().propose(Ticket::NONE, &set("k0", vec![n; 1000]));
            cluster.run(1);
        }
        cluster.leader().raft.as_ref().unwrap().store().base.index <= index
    };
    assert!(keeps_after(15));
    assert!(!keeps_after(15));
}

#[test]
fn a_leader_that_leaves_finishes_a_snapshot_first() {
    let (mut cluster, _) = stopped_in_a_snapshot();
    let before = cluster.leader().identity.node;
    for (lost_part, stays) in [(Some(200), true), (None, false)] {
        cluster.lost_part = lost_part;
        cluster.run(10);
        cluster.leader().hand_over_to_leave();
        cluster.run(10);
        assert_eq!(cluster.leader().identity.node == before, stays);
    }
}

#[test]
fn half_a_snapshot_is_dropped_after_some_time() {
    let mut cluster = Cluster::of(1);
    cluster.run(60);
    // Each part begins that time anew.
    for offset in [0, 100] {
        let part = Command::Restore { offset, part: vec![1; 100].into(), is_last: false };
        cluster.at(node(1)).propose(Ticket::NONE, &part);
        cluster.run(11_000);
        assert_eq!(cluster.replicas[&node(1)].state().restoring() as u64, offset + 100);
    }
    cluster.run(2000);
    assert_eq!(cluster.replicas[&node(1)].state().restoring(), 0);
}

#[test]
fn a_clock_step_rewrites_the_deadlines_of_up_to_16_mib_of_keys() {
    const START: u64 = 1_800_000_000_000;
    const STEP: u64 = 3_600_000;
    const TTL: u64 = 600_000;
    for (excess, deadline) in [(0, START + STEP + TTL), (1, START + TTL)] {
        let mut cluster = Cluster::of(1);
        cluster.know(&alive(1));
        cluster.at(node(1)).set_clocks(START, 0);
        cluster.run(60);
        for n in 0..256 {
            // A key counts 24 bytes more.
            let bytes = (64 << 10) - 24 + if n == 0 { excess } else { 0 };
            let key = format!("{n:03}{}", "k".repeat(bytes - 3));
            let verbs = [Verb::Set(Bytes::new(), 0), Verb::Expire { after_ms: TTL, now_ms: START }];
            let ops = verbs.map(|verb| Op { key: key.as_str().into(), verb });
            cluster.leader().propose(Ticket::NONE, &Command::Keys(ops.into()));
            cluster.settle();
        }
        cluster.leader().set_clocks(START + STEP, 0);
        cluster.run(20);
        let deadlines = cluster.leader().state().keys().expiry().iter().map(|(_, end)| end);
        assert_eq!(Vec::from_iter(deadlines), [deadline; 256]);
        let left = deadline - cluster.leader().set_clocks(START + STEP, 0);
        assert_eq!(left, TTL, "the TTL holds");
        assert_eq!(cluster.leader().has_skipped_rebase(), excess > 0);
        cluster.leader().set_clocks(deadline - TTL, 0);
        cluster.run(1);
        assert!(!cluster.leader().has_skipped_rebase(), "both clocks agree again");
    }
}
