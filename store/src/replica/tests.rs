//! Replicas that talk to each other directly, for cases that the simulator meets rarely.

mod clocks;
pub(crate) mod cluster;
mod elections;
mod jobs;
mod messages;
mod probes;
mod requests;
mod servers;
mod sessions;
mod storage;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::NodeId;

use super::*;
use crate::state::{
    Command, Op, Outcome, Servers, Verb,
    tests::{session, set},
};
use cluster::{RaftNode, TestCluster, log_id, node};

const FIRST: Position = Position { term: 1, index: 1 };

fn settings(n: u8) -> Settings {
    Settings {
        snapshot_after_bytes: 2000,
        kept_bytes: 0,
        part_bytes: 100,
        ..Settings::new(n.into())
    }
}

type Cluster = TestCluster<Replica>;

#[derive(Default)]
pub(crate) struct ReplicaDriver {
    /// The servers that have asked to restart with new disk content, because their disk is
    /// outdated, they were removed, or they recover from a loss of quorum.
    replaced: Vec<NodeId>,
}

impl RaftNode for Replica {
    type Output = Output;
    type Replies = Vec<Reply>;
    type Driver = ReplicaDriver;

    fn on_tick(&mut self, session_health: Health) {
        self.tick(&|_| session_health);
        probes::check_timeout(self);
    }

    fn on_packet(&mut self, packet: Packet) {
        self.receive(packet);
        probes::check_timeout(self);
    }

    fn on_written(&mut self, token: u64) {
        self.written(token);
    }

    fn next_output(&mut self) -> Option<Output> {
        self.poll()
    }

    fn dispatch(cluster: &mut Cluster, from: NodeId, output: Output) {
        match output {
            Output::Send(to, packet) => cluster.transmit(from, to, *packet),
            Output::Write(write) => cluster.persist(from, *write),
            Output::Snapshot(_) => {}
            Output::Reply(_, reply) => cluster.replies.push(reply),
            Output::Replace(image, Why::Accepted) => {
                let n = (1..).find(|n| node(*n) == from).unwrap();
                cluster.start(*image, n);
                let presence = cluster.nodes.keys().map(|id| (*id, Presence::Alive)).collect();
                cluster.at(from).set_presence(presence);
            }
            Output::Replace(..) => cluster.driver.replaced.push(from),
            Output::TooOld => panic!("{from} is too old"),
        }
    }
}

impl Cluster {
    /// Starts `count` initial voters. No tick has passed yet.
    fn of(count: u8) -> Self {
        let mut cluster = Self::default();
        (1..=count).for_each(|n| cluster.start(voter_of(count, n, FIRST), n));
        cluster
    }

    /// Tells all replicas the gossip status of each server, and that all run the newest version.
    fn set_gossip(&mut self, presence: &BTreeMap<NodeId, Presence>) {
        for replica in self.nodes.values_mut() {
            replica.set_presence(presence.clone());
            probes::check_timeout(replica);
            replica.set_versions(presence.keys().map(|id| (*id, u8::MAX)).collect());
        }
    }

    fn leader(&mut self) -> &mut Replica {
        self.nodes.values_mut().find(|r| r.is_serving()).unwrap()
    }

    fn start(&mut self, mut image: Image, n: u8) {
        image.start(u64::from(n));
        self.nodes.insert(node(n), Replica::new(image, settings(n)));
    }
}

/// The disk of voter `n` out of `count`. Its log begins after a snapshot at the position `at`.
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
    cluster.set_gossip(&alive(3));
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
        let data = Bytes::new();
        let servers = Bytes::new();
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
    let value = |n| cluster.nodes[&node(n)].state().keys().get("a").map(|e| e.value.clone());
    assert_eq!((value(1), value(2)), (Some("1".into()), Some("1".into())));
}

#[test]
fn without_the_others_a_write_is_refused_or_its_outcome_is_unknown() {
    let mut cluster = Cluster::of(2);
    cluster.run(40);
    let leader = cluster.leader().identity.node;
    cluster.nodes.retain(|id, _| *id == leader);
    let command = Command::Keys(Vec::new());
    cluster.at(leader).propose(Ticket(1), &command);
    cluster.run(100);
    cluster.at(leader).propose(Ticket(2), &command);
    cluster.run(1);
    assert_eq!(cluster.replies, [Reply::Unknown, Reply::Refused(Refusal::NotLeader)]);
}

/// A service that stops deregisters its checks, and its locks must then be released immediately. A
/// check that the leader has never seen may still be spreading by gossip, so its session gets more
/// time.
#[test]
fn a_session_ends_at_once_when_a_check_is_removed_but_not_while_it_is_unknown() {
    for (known_first, ticks, ends) in [(true, 20, true), (false, 20, false), (false, 300, true)] {
        let mut cluster = Cluster::of(1);
        cluster.run(60);
        if !known_first {
            cluster.session_health = Health::CheckMissing;
        }
        let create = Command::CreateSession(Box::new(session(1)));
        cluster.at(node(1)).propose(Ticket(1), &create);
        cluster.run(20);
        assert_eq!(cluster.nodes[&node(1)].state().sessions().iter().count(), 1);
        cluster.session_health = Health::CheckMissing;
        cluster.run(ticks);
        let left = cluster.nodes[&node(1)].state().sessions().iter().count();
        assert_eq!(left == 0, ends, "known before: {known_first}, missing for {ticks} ticks");
    }
}

/// Only the leader times a lock delay, so a new leader cannot know how much of it has passed.
#[test]
fn a_lock_delay_begins_anew_with_a_new_leader() {
    let mut cluster = three_alive();
    let mut holder = session(1);
    holder.lock_delay_ns = 5_000_000_000;
    let verb = Verb::Lock(Bytes::new(), 0, holder.id);
    let sessions = vec![holder.id];
    for command in [
        Command::CreateSession(Box::new(holder)),
        Command::Keys(vec![Op { key: "lock".into(), verb }]),
        Command::End { sessions, delays: Vec::new() },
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
    cluster.stalled_disks.insert(first);
    let command = set("a", "1");
    cluster.at(first).propose(Ticket(1), &command);
    // The leader does not hand over while a follower is down, because one server is no quorum.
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
    // The former leader's disk is still full, so it never learns the outcome of the write.
    cluster.run(200);
    assert_eq!(cluster.replies, [Reply::Unknown]);
    cluster.replies.clear();
    cluster.at(second).propose(Ticket(2), &command);
    cluster.run(1);
    assert!(matches!(cluster.replies[..], [Reply::Applied(..)]));
}

#[test]
fn servers_with_full_disks_do_not_ask_each_other_without_end() {
    let stalled_disks = [node(1), node(2)].into();
    let mut cluster = Cluster { stalled_disks, ..Cluster::of(2) };
    cluster.run(10);
    assert!(cluster.nodes.values().all(|r| !r.is_serving()));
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
    // The leader's disk does not yet say that the removal is committed. After a restart, the leader
    // would need the vote of the removed server, which therefore must keep its replica.
    assert_eq!(cluster.driver.replaced, []);
    assert_eq!(cluster.leader().kept_voters(), [node(1), node(2)]);
    for (from, token) in std::mem::take(&mut cluster.delayed) {
        cluster.at(from).written(token);
    }
    cluster.run(20);
    assert_eq!(cluster.leader().kept_voters(), [node(3 - other as u8)]);
    assert_eq!(cluster.driver.replaced, [node(other as u8)]);
}

#[test]
fn a_restarted_server_knows_what_the_cluster_keeps_for_itself() {
    let mut cluster = Cluster::of(2);
    cluster.set_gossip(&alive(2));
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
    let other = cluster.nodes.values().find(|r| !r.is_serving()).unwrap();
    let ack = other.ack().unwrap();
    cluster.nodes.retain(|id, _| *id == leader);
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
    // Servers 2 and 3 run an old version, and both block new commands: server 2 is down but a
    // voter, and server 3 is about to join.
    replica.set_versions([(node(1), new), (node(2), RELEASED), (node(3), RELEASED)].into());
    assert_eq!(replica.outdated(RELEASED), []);
    assert_eq!(replica.outdated(new), [node(2), node(3)]);
    replica.set_versions([(node(1), new), (node(2), new), (node(3), new)].into());
    assert_eq!(replica.outdated(new), []);
    // Gossip has forgotten server 2, as after a replacement. Its last known version still counts.
    replica.set_versions([(node(1), new), (node(3), new)].into());
    assert_eq!(replica.outdated(new), []);
}

#[test]
fn a_server_of_unknown_version_blocks_only_what_the_log_lacks() {
    let mut cluster = Cluster::of(3);
    cluster.set_gossip(&alive(3));
    cluster.run(40);
    let op = Op { key: "acl/token/a".into(), verb: Verb::Set("{}".into(), 0) };
    cluster.leader().propose(Ticket(1), &Command::Own(vec![op]));
    cluster.run(5);
    let leader = cluster.leader();
    leader.versions.remove(&node(3));
    assert_eq!(leader.outdated(RELEASED + 1), []);
    assert_eq!(leader.outdated(RELEASED + 2), [node(3)]);
}

/// A dead non-voter must not stay in the Raft configuration: it is never upgraded, so it would
/// block commands that need a newer version on all servers.
#[test]
fn a_server_that_dies_before_it_votes_is_removed() {
    let mut cluster = Cluster::of(3);
    cluster.set_gossip(&alive(4));
    cluster.run(40);
    let leader = cluster.leader().identity.node;
    cluster.start(Image::empty(node(4), log_id(), 4), 4);
    cluster.at(node(4)).set_presence(alive(4));
    let is_in_log = |c: &Cluster| {
        let servers = c.nodes[&leader].state().servers();
        servers.iter().any(|(_, s)| s.node == node(4))
    };
    cluster.run(5);
    assert!(is_in_log(&cluster));
    cluster.nodes.remove(&node(4));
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
        cluster.set_gossip(&alive(4));
        cluster.run(40);
        let leader = cluster.leader();
        let verb = Verb::Set(Bytes::from_static(wanted.as_bytes()), 0);
        leader.propose(Ticket(1), &Command::Own(vec![Op { key: "autopilot".into(), verb }]));
        let leader = leader.identity().node;
        cluster.run(5);
        cluster.start(Image::empty(node(4), log_id(), 4), 4);
        cluster.at(node(4)).set_presence(alive(4));
        let votes = |c: &Cluster, n: u8| {
            let servers = c.nodes[&leader].state().servers();
            servers.iter().any(|(_, s)| s.node == node(n) && s.is_voter)
        };
        cluster.run(100);
        assert_eq!(votes(&cluster, 4), votes_soon, "{wanted}");
        let failed = (1..=3).find(|n| node(*n) != leader).unwrap();
        cluster.nodes.remove(&node(failed));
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
        cluster.nodes.insert(node(n), Replica::new(image, Settings { seed: n.into(), ..big }));
    }
    cluster.run(60);
    let leader = cluster.leader().identity.node;
    let late = cluster.nodes.keys().copied().find(|id| *id != leader).unwrap();
    let behind = cluster.nodes.remove(&late).unwrap();
    for n in 0..40 {
        let command = set(&format!("k{n}"), vec![n; 500]);
        cluster.at(leader).propose(Ticket::NONE, &command);
        cluster.run(2);
    }
    let log = cluster.nodes[&leader].raft.as_ref().unwrap().store();
    assert!(log.bytes <= 3000 && log.new_bytes > 20_000, "{} {}", log.bytes, log.new_bytes);
    cluster.nodes.insert(late, behind);
    cluster.run(100);
    assert_eq!(cluster.nodes[&late].state().keys().len(), 40);
}

/// Returns a cluster of three, and the ID of a follower whose snapshot transfer is stuck after 200
/// bytes. The snapshot has four keys.
fn stopped_in_a_snapshot() -> (Cluster, NodeId) {
    let mut cluster = three_alive();
    let leader = cluster.leader().identity.node;
    let late = cluster.nodes.keys().copied().find(|id| *id != leader).unwrap();
    let behind = cluster.nodes.remove(&late).unwrap();
    for n in 0..80 {
        cluster.leader().propose(Ticket::NONE, &set(&format!("k{}", n % 4), vec![n; 1500]));
        cluster.run(2);
    }
    cluster.nodes.insert(late, behind);
    cluster.lost_part = Some(200);
    cluster.run(10);
    assert_eq!(cluster.nodes[&late].state().keys().len(), 0);
    (cluster, late)
}

#[test]
fn a_snapshot_goes_on_where_the_follower_is_if_that_has_less_than_before() {
    let (mut cluster, late) = stopped_in_a_snapshot();
    let id = cluster.at(late).identity.id;
    let at = cluster.leader().last();
    // A late acknowledgement from an earlier transfer claims 500 bytes. The follower has only 200.
    cluster.leader().on_received(id, at, 500);
    cluster.lost_part = None;
    cluster.run(10);
    assert_eq!(cluster.nodes[&late].state().keys().len(), 4);
}

#[test]
fn the_entries_after_a_snapshot_stay_for_its_receiver_up_to_a_limit() {
    let (mut cluster, _) = stopped_in_a_snapshot();
    let index = cluster.leader().last().index;
    cluster.leader().settings.log_bytes = 20_000;
    let snapshot_bytes = cluster.leader().state().to_bytes().len();
    let mut keeps_after = |bytes: usize| {
        for n in 0..15 {
            cluster.leader().propose(Ticket::NONE, &set("k0", vec![n; bytes / 15]));
            cluster.run(1);
        }
        cluster.leader().raft.as_ref().unwrap().store().base.index <= index
    };
    assert!(keeps_after(snapshot_bytes + 5000));
    assert!(!keeps_after(19_000));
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
    // The leader drops an unfinished restore after 12,000 ticks without a new part. Each part
    // restarts that timeout, so the restore survives both waits.
    for offset in [0, 100] {
        let part = Command::Restore { offset, part: vec![1; 100].into(), is_last: false };
        cluster.at(node(1)).propose(Ticket::NONE, &part);
        cluster.run(11_000);
        assert_eq!(cluster.nodes[&node(1)].state().restoring() as u64, offset + 100);
    }
    cluster.run(2000);
    assert_eq!(cluster.nodes[&node(1)].state().restoring(), 0);
}

#[test]
fn a_clock_step_rewrites_the_deadlines_of_up_to_16_mib_of_keys() {
    const START: u64 = 1_800_000_000_000;
    const STEP: u64 = 3_600_000;
    const TTL: u64 = 600_000;
    for (excess, deadline) in [(0, START + STEP + TTL), (1, START + TTL)] {
        let mut cluster = Cluster::of(1);
        cluster.set_gossip(&alive(1));
        cluster.at(node(1)).set_clocks(START, 0);
        cluster.run(60);
        for n in 0..256 {
            // In the entry that rewrites the deadlines, each key counts as its length plus 24
            // bytes. So 256 keys reach the limit of 16 MiB, plus `excess`.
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
