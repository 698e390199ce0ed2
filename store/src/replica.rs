//! One server's part in the replicated log.
//!
//! The driver, which does the I/O, gives a [`Replica`] packets, requests, ticks of [`TICK`] and
//! completed disk writes, and drains [`Replica::poll`] until there is nothing left. Time is counted
//! in ticks, so a pause of the process lets no timeout expire.
//!
//! - `ready` carries out the writes and sends that the `raft` crate asks for, in a safe order.
//! - `apply` applies committed entries, and turns large ones into jobs for another thread.
//! - `requests` has writes and linearizable reads.
//! - `packets` checks the sender of each packet, `convert` translates to the types of `raft`.
//! - `flow` limits the entries on their way to a follower.
//! - `transfer` sends snapshots, in parts.
//! - `keepalive` has the packets that stand for heartbeats during a long step.
//! - `clock` is the time by which keys expire.
//! - `locks` has what a leader writes for sessions and fencing tokens.
//! - `latency` times disk writes, and adapts elections to slow disks.
//! - `report` says how this server is doing, and `verdict` judges the health of all servers.
//! - `leader` has the regular work of a leader: it ends sessions and lock delays, and adds and
//!   removes servers, as `autopilot` says.
//!
//! **Lost and restored disks.** A server votes under its Raft ID. Raft is safe only if a server
//! never forgets a vote or an acknowledged entry, but disks get replaced or restored from backups.
//! So each start of a server has a [`Start`] that the others remember, and the server takes part
//! only after they have confirmed that its disk is the newest one with its Raft ID. If the disk is
//! older, or if the server was removed, it joins again with an empty log and a new Raft ID.

mod apply;
mod autopilot;
mod clock;
mod convert;
mod flow;
mod image;
mod keepalive;
mod latency;
mod leader;
mod locks;
mod log;
mod packets;
mod ready;
mod report;
mod requests;
mod transfer;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::Hasher,
    time::Duration,
};

use quorate_core::{ClusterId, NodeId};
use raft::{RawNode, StateRole};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::{
    debug::shows,
    state::{Changes, Command, State},
    versions::RELEASED,
};
use apply::Applier;
use clock::ExpiryClock;
use flow::Flow;
use latency::Latency;
use leader::{Leader, SessionPass};
use log::Log;
use ready::InFlight;
use requests::{Proposals, Reads};
use transfer::{Decoded, Incoming, SentSnapshot, Transfer};
use verdict::Baseline;

pub(crate) use apply::{FinishedJob, Job};
pub use autopilot::Autopilot;
pub(crate) use clock::MIN_STEP_MS;
pub use convert::{HardState, LogEntry, Position, RaftMessage};
pub use image::{Image, Snapshot, Write};
pub use leader::Health;
#[doc(hidden)]
pub use leader::Judge;
pub use packets::{Body, Packet};
pub use report::{Progress, Role};
pub use requests::{Ack, Refusal, Reply, Ticket};
pub use verdict::{Fault, Verdict, failure_tolerance};

/// Time between two ticks.
pub const TICK: Duration = Duration::from_millis(50);
/// Ticks between two heartbeats of the leader.
const HEARTBEAT_TICKS: usize = 2;
/// The minimum election timeout, in ticks. The actual timeout is random, below twice this value.
const ELECTION_TICKS: usize = 20;
/// Ticks between two runs of the leader's check for sessions to end, and servers to promote or
/// remove.
const REVIEW_TICKS: u64 = 10;
/// Ticks after which a starting server repeats its request to the other servers: to add it to Raft,
/// or to confirm that its disk was not lost or restored from a backup.
const JOIN_RETRY_TICKS: u64 = 4;
/// Ticks for which a starting server waits until all live voters have confirmed that its disk was
/// not lost or restored from a backup. Afterwards, a majority of the voters is enough.
const CONFIRM_TICKS: u64 = 20;

/// The tuning of a replica: sizes of the log and of snapshots, intervals, and the random seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The seed of this server's election timeouts. It should be random.
    pub seed: u64,
    /// Minimum growth of the log, in bytes, before the next snapshot is taken.
    pub snapshot_after_bytes: usize,
    /// Bytes of entries that stay after a snapshot, for followers that are only a little behind.
    pub kept_bytes: usize,
    /// Maximum size of the log entries in memory, in bytes. A follower that needs older entries
    /// gets a snapshot. Until it has caught up, the limit is raised by the size of that snapshot.
    pub log_bytes: usize,
    /// Size of a part of a snapshot on the network, in bytes.
    pub part_bytes: usize,
    /// Interval, in ticks, at which a running server increments its [`Start::number`]. This lets
    /// the others notice a restored backup of its disk, even one that was taken since its last real
    /// start.
    pub restart_ticks: u64,
    /// Ticks for which a new leader delays the expiry of KV keys, because clients could not renew
    /// their TTLs while there was no leader.
    pub expiry_ticks: u64,
}

impl Settings {
    /// The settings for production, as opposed to tests and simulations.
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            snapshot_after_bytes: 4 << 20,
            kept_bytes: 1 << 20,
            log_bytes: 64 << 20,
            part_bytes: 256 << 10,
            restart_ticks: 1200,
            expiry_ticks: 100,
        }
    }
}

/// Identifies one start of a server with its Raft file. The other servers remember the latest
/// start, and so notice if the file was lost or restored from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// The random ID of the file.
    pub disk: u64,
    /// Number of starts with this file.
    pub number: u64,
    /// A random number. It tells apart two starts with the same `number`, which happen if a backup
    /// of the file is restored.
    pub nonce: u64,
}

/// Identifies a Raft log. A cluster gets a new log each time an operator recovers it from a loss of
/// quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    /// The cluster.
    pub cluster: ClusterId,
    /// The number of recoveries, and a random tie-breaker. A log with a higher pair replaces one
    /// with a lower pair.
    pub recovery: (u32, u64),
}

/// Identifies a server, its log and its disk. It is stored on disk, and sent with every packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node ID of the server's agent.
    pub node: NodeId,
    /// The server's Raft ID, or 0 until the leader has assigned one.
    pub id: u64,
    /// The Raft log that the server belongs to.
    pub log_id: LogId,
    /// Identifies the server's latest startup. The other servers compare it with the one that they
    /// remember, to detect a disk that was lost or restored from a backup.
    pub start: Start,
}

/// The status of a server according to gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The server is alive.
    Alive,
    /// The server has failed, and may come back.
    Failed,
    /// The server has left for good.
    Left,
}

/// An action that the replica asks of its driver, the code that does the network and disk I/O.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a packet. It may be lost.
    Send(NodeId, Box<Packet>),
    /// Write to disk, in the order of the outputs, and call [`Replica::written`] afterwards.
    Write(Box<Write>),
    /// Write this snapshot to disk after the earlier writes, without delaying later ones. Nothing
    /// waits for it, so a newer snapshot may replace it before it is finished.
    Snapshot(Box<Snapshot>),
    /// Answer a request.
    Reply(Ticket, Reply),
    /// Drop this replica and its pending writes. Write this image to disk instead, and start a new
    /// replica from it.
    Replace(Box<Image>, Why),
    /// The log has data from a newer version of quorate that this server cannot read, so the
    /// replica has stopped.
    TooOld,
}

/// Why a replica is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// The leader has accepted this server's request to join, and has given it a Raft ID.
    Accepted,
    /// This server was removed from Raft, or its disk has lost data that it had acknowledged.
    Outdated,
    /// An operator has told this server to continue alone after a loss of quorum.
    Recovery,
}

/// The election timeout. It is drawn from [`Settings::seed`], because the `raft` crate would use
/// the system's randomness, and simulated runs could not be replayed.
#[derive(Debug, Default)]
struct Timeout {
    /// The Raft term and role for which the timeout was drawn. A new one is drawn when they change.
    drawn_for: Option<(u64, StateRole)>,
    draws: u64,
    ticks: usize,
}

/// One server's part in the replicated log.
pub struct Replica {
    identity: Identity,
    settings: Settings,
    /// The node of the `raft` crate. `None` until the server has a Raft ID.
    raft: Option<RawNode<Log>>,
    state: State,
    applier: Applier,
    /// Ticks since the start.
    now: u64,
    clock: ExpiryClock,
    timeout: Timeout,
    /// The latest known startup of each server, by Raft ID. A server that presents an earlier one
    /// has been restored from a backup.
    seen: BTreeMap<u64, Start>,
    has_new_starts: bool,
    /// The node ID of each server that has sent a packet, by Raft ID. The state may not list the
    /// server yet.
    senders: BTreeMap<u64, NodeId>,
    /// The tick of the latest packet from each other server, by Raft ID.
    heard: BTreeMap<u64, u64>,
    /// The highest commit index learned from another server's message or snapshot.
    known_commit: u64,
    /// The highest commit index that a leader has sent in the `index` field of a heartbeat. Leaders
    /// of version 0.6 do not fill in that field.
    leader_commit: u64,
    /// The Raft IDs of the servers that have confirmed that this server's disk is not an outdated
    /// backup. This server takes part in Raft only after a majority has done so.
    confirmed_by: BTreeSet<u64>,
    is_confirmed: bool,
    presence: BTreeMap<NodeId, Presence>,
    /// The tick since which gossip has listed each failed server as failed.
    failed_since: BTreeMap<NodeId, u64>,
    /// The newest protocol version that each server speaks.
    versions: BTreeMap<NodeId, u8>,
    /// The Raft term and vote that were last written to disk.
    written_vote: (u64, u64),
    in_flight: VecDeque<InFlight>,
    /// The tick since which the disk has made no progress: when it last finished a write, or got
    /// one while it was idle.
    written_at: u64,
    /// The tick at which this server last asked for votes, after its own vote was on disk.
    voted_at: u64,
    /// The times of this server's finished disk writes.
    finished_writes: Latency,
    /// The write times that other servers have reported to this candidate or leader, by Raft ID.
    latencies: BTreeMap<u64, Latency>,
    /// The servers that cannot write to their disks: others by gossip, this one by its own error.
    failed_disks: BTreeSet<NodeId>,
    /// The tick at which this leader steps down, because its disk is too slow.
    gives_way_at: Option<u64>,
    baseline: Baseline,
    next_token: u64,
    proposals: Proposals,
    reads: Reads,
    flow: Flow,
    /// The leader's timers. `None` unless this server leads.
    leader: Option<Leader>,
    session_pass: SessionPass,
    /// The followers whose snapshot is not encoded yet, by Raft ID, each with its `MsgSnapshot`.
    unstarted_transfers: BTreeMap<u64, RaftMessage>,
    transfers: BTreeMap<u64, Transfer>,
    /// The followers that have been sent a snapshot and still lag, by Raft ID.
    catching_up: BTreeMap<u64, SentSnapshot>,
    incoming: Option<Incoming>,
    /// The state from a received snapshot, until the `raft` crate asks for it to be installed.
    received: Option<Box<Decoded>>,
    /// Number of log bytes after which a snapshot is taken.
    snapshot_after: usize,
    /// Whether the commit index has to be written, because an entry was applied that this server
    /// needs right after a restart. See `write_commit_index`.
    must_write_commit: bool,
    /// The commit index on the disk must not fall below this, even if the state is older.
    commit_floor: u64,
    /// The voters according to this server's disk. After a crash, it would need a quorum of them.
    kept_voters: Vec<NodeId>,
    outputs: VecDeque<Output>,
    changes: Changes,
    /// See [`Replica::take_is_replaced`].
    is_replaced: bool,
    has_stopped: bool,
}

shows!(Replica { identity });

impl Replica {
    /// Starts a replica with what is on its disk, see [`Image::start`].
    pub fn new(image: Image, settings: Settings) -> Self {
        let identity = image.identity;
        let (seen, state, raft) = image.open();
        let snapshot_after = settings.snapshot_after_bytes.max(state.size());
        let mut replica = Self {
            identity,
            settings,
            raft,
            state,
            applier: Applier::default(),
            now: 0,
            clock: ExpiryClock::default(),
            timeout: Timeout::default(),
            seen,
            has_new_starts: false,
            senders: BTreeMap::new(),
            heard: BTreeMap::new(),
            known_commit: 0,
            leader_commit: 0,
            confirmed_by: [identity.id].into(),
            is_confirmed: false,
            presence: BTreeMap::new(),
            failed_since: BTreeMap::new(),
            versions: BTreeMap::new(),
            written_vote: (0, 0),
            in_flight: VecDeque::new(),
            written_at: 0,
            voted_at: 0,
            finished_writes: Latency::default(),
            latencies: BTreeMap::new(),
            failed_disks: BTreeSet::new(),
            gives_way_at: None,
            baseline: Baseline::default(),
            next_token: 1,
            proposals: Proposals::default(),
            reads: Reads::default(),
            flow: Flow::default(),
            leader: None,
            session_pass: SessionPass::default(),
            unstarted_transfers: BTreeMap::new(),
            transfers: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            incoming: None,
            received: None,
            must_write_commit: false,
            commit_floor: 0,
            kept_voters: Vec::new(),
            snapshot_after,
            outputs: VecDeque::new(),
            changes: Changes::default(),
            is_replaced: false,
            has_stopped: false,
        };
        replica.commit_floor = replica.committed();
        replica.clock.start_after(replica.last().index);
        replica.settle();
        // Apply the committed entries first: they may have changed the voters since the snapshot.
        replica.proceed();
        replica.kept_voters = replica.state.servers().voting_nodes();
        replica.confirm();
        replica.ask();
        replica
    }

    /// Advances the time by one tick. The leader calls `health` to learn the status of a session's
    /// node and checks.
    pub fn tick(&mut self, health: &dyn Fn(&crate::state::Session) -> Health) {
        self.tick_with(Some(&|session, _| (health(session), None)));
    }

    /// Like [`Replica::tick`], but the callback `judge`, which returns a session's health, also
    /// gets the session's `Anchor`: the host and checks that it was created on. With `None`, no
    /// session ends because of its health.
    pub(crate) fn tick_with(&mut self, judge: Option<Judge<'_>>) {
        if self.has_stopped {
            return;
        }
        self.now += 1;
        if self.now.is_multiple_of(JOIN_RETRY_TICKS) {
            self.ask();
        }
        if !self.is_confirmed || self.raft.is_none() {
            self.confirm();
            return;
        }
        if self.now.is_multiple_of(self.settings.restart_ticks) || self.is_recheck_due() {
            self.count_start();
        }
        if self.is_installing() {
            return;
        }
        if !self.election_awaits_disk()
            && let Some(raft) = &mut self.raft
        {
            raft.tick();
        }
        self.settle();
        self.give_way_if_outpaced();
        self.baseline.tick(self.now, self.committed());
        self.flow.tick();
        self.tick_reads();
        self.tick_proposals();
        self.tick_transfers();
        self.tick_clock();
        if self.is_held_up() {
            self.note_stall();
        } else {
            self.review(judge);
        }
    }

    /// Sets the status of the servers according to gossip. If the leader has failed, an election is
    /// called without waiting for the election timeout.
    pub fn set_presence(&mut self, presence: BTreeMap<NodeId, Presence>) {
        let leader = self.leader();
        let was_alive = leader.is_some_and(|l| self.presence.get(&l) != Some(&Presence::Failed));
        let failed = presence.iter().filter(|(_, p)| **p == Presence::Failed);
        let since = |node: &NodeId| self.failed_since.get(node).copied().unwrap_or(self.now);
        self.failed_since = failed.map(|(node, _)| (*node, since(node))).collect();
        self.presence = presence;
        if was_alive && leader.is_some_and(|l| self.is_gone(&l)) {
            self.hasten_election();
        }
    }

    /// The servers that gossip lists as failed, although Raft hears them. Any member can report a
    /// failure, whereas only a server can send a Raft packet.
    ///
    /// Only packets that arrive after the report count, so a true report takes effect at once.
    pub fn falsely_failed(&self) -> Vec<NodeId> {
        let is_disproved = |id: u64, node: &NodeId| {
            let Some(reported) = self.failed_since.get(node) else { return false };
            self.heard.get(&id).is_some_and(|at| at > reported)
                && Self::is_heard(&self.heard, id, self.now)
        };
        let servers = self.state.servers().iter();
        servers.filter(|(id, s)| is_disproved(*id, &s.node)).map(|(_, s)| s.node).collect()
    }

    /// Sets the newest protocol version of each server, including this one. Until this is called,
    /// only commands that version 0.2.0 knows are written.
    pub fn set_versions(&mut self, versions: BTreeMap<NodeId, u8>) {
        let before = std::mem::replace(&mut self.versions, versions);
        // Gossip forgets a replaced server before Raft removes it, so keep its last known version.
        for (_, server) in self.state.servers().iter() {
            if let Some(version) = before.get(&server.node) {
                self.versions.entry(server.node).or_insert(*version);
            }
        }
    }

    /// The servers whose protocol version is older than `since`. They could not apply a command
    /// that needs this version.
    pub(crate) fn outdated(&self, since: u8) -> Vec<NodeId> {
        if since <= RELEASED {
            return Vec::new();
        }
        let in_log = self.state.servers().iter().map(|(_, s)| s.node);
        let alive = self.presence.iter().filter(|(_, p)| **p == Presence::Alive);
        let all: BTreeSet<NodeId> = in_log.chain(alive.map(|(id, _)| *id)).collect();
        // A new server never learns the version of a dead server that it replaces. Assume that such
        // a server supports the kinds of records that are already stored, so that it does not block
        // further writes of those kinds.
        let has = |start: &str| self.state.own().tree(start).next().is_some();
        let needed = || crate::state::own::needed_version(has);
        let is_outdated = |id: &NodeId| match self.versions.get(id) {
            Some(version) => *version < since,
            None => needed() < since && self.state.reported_version(*id) < Some(since),
        };
        all.into_iter().filter(is_outdated).collect()
    }

    /// The servers whose version is too old to apply `command`.
    pub fn outdated_for(&self, command: &Command) -> Vec<NodeId> {
        self.outdated(command.since())
    }

    /// The next output for the driver to carry out. Call this until `None` after each batch of
    /// inputs.
    pub fn poll(&mut self) -> Option<Output> {
        if self.outputs.is_empty() && !self.has_stopped {
            self.proceed();
        }
        self.outputs.pop_front()
    }

    /// What has changed in the state since the last call.
    pub fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Whether a restore, a very large entry or the leader's snapshot has replaced the state since
    /// the last call.
    pub(crate) fn take_is_replaced(&mut self) -> bool {
        std::mem::take(&mut self.is_replaced)
    }

    /// The state as this server knows it. Other servers may be ahead.
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// The voters according to this server's disk. After a crash, it would need a quorum of them,
    /// so a removed server must keep running while it is still in this list.
    pub fn kept_voters(&self) -> &[NodeId] {
        &self.kept_voters
    }

    /// This server's node ID and Raft ID, and the IDs of its log and of its latest startup.
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The leader that this server follows, or itself.
    pub fn leader(&self) -> Option<NodeId> {
        let id = self.raft.as_ref()?.raft.leader_id;
        self.node_of(id)
    }

    /// Whether this server leads and answers requests.
    pub fn is_serving(&self) -> bool {
        self.is_leader()
            && self.raft.as_ref().is_some_and(|r| r.raft.commit_to_current_term())
            && !self.applier.has_entries_before(self.term())
    }

    /// The current term. 0 if the server has no Raft ID yet.
    pub fn term(&self) -> u64 {
        self.raft.as_ref().map_or(0, |r| r.raft.term)
    }

    /// The term and index of the last entry in this server's log, committed or not.
    pub fn last(&self) -> Position {
        let Some(raft) = &self.raft else { return Position::default() };
        let log = &raft.raft.raft_log;
        Position { index: log.last_index(), term: log.last_term() }
    }

    /// The term and index of the last entry that is on this server's disk.
    pub fn on_disk(&self) -> Position {
        let Some(raft) = &self.raft else { return Position::default() };
        let log = &raft.raft.raft_log;
        let index = log.persisted.min(log.last_index());
        Position { index, term: log.term(index).unwrap_or(0) }
    }

    /// The commit index, as far as this server knows it.
    pub fn committed(&self) -> u64 {
        self.raft.as_ref().map_or(0, |r| r.raft.raft_log.committed)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.as_ref().is_some_and(|r| r.raft.state == StateRole::Leader)
    }

    /// Whether gossip says that a server has failed or left.
    fn is_gone(&self, node: &NodeId) -> bool {
        matches!(self.presence.get(node), Some(Presence::Failed | Presence::Left))
    }

    /// Whether a server has sent a packet within an election timeout. The `raft` crate's flag
    /// `recent_active` would flap, because it is cleared once per election timeout.
    fn is_heard(heard: &BTreeMap<u64, u64>, id: u64, now: u64) -> bool {
        heard.get(&id).is_some_and(|at| now < at + ELECTION_TICKS as u64)
    }

    /// Whether this server's Raft ID was removed from the Raft configuration.
    fn is_removed(&self) -> bool {
        self.state.servers().was_removed(self.identity.id)
    }

    fn node_of(&self, id: u64) -> Option<NodeId> {
        let listed = self.state.servers().get(id).map(|s| s.node);
        listed.or_else(|| self.senders.get(&id).copied())
    }

    /// Sets the election timeout for the current term and role, and reacts if they have changed.
    /// Call this after each input to the `raft` crate, which may replace the timeout by one from
    /// the system's randomness.
    fn settle(&mut self) {
        let Some(raft) = &mut self.raft else { return };
        let now = (raft.raft.term, raft.raft.state);
        let is_new = self.timeout.drawn_for != Some(now);
        if is_new {
            self.timeout.drawn_for = Some(now);
            self.timeout.draws += 1;
            let mut h = SipHasher13::new_with_keys(self.settings.seed, self.identity.id);
            h.write_u64(self.identity.start.number);
            h.write_u64(self.timeout.draws);
            // The cast loses nothing, because the remainder is below `ELECTION_TICKS`.
            self.timeout.ticks = ELECTION_TICKS + (h.finish() % ELECTION_TICKS as u64) as usize;
        }
        raft.raft.set_randomized_election_timeout(self.timeout.ticks);
        if is_new {
            self.role_changed();
        }
    }

    /// Lets the election timeout expire soon. The delays of the live voters are staggered by Raft
    /// ID, which avoids a split vote.
    fn hasten_election(&mut self) {
        let servers = self.state.servers();
        let alive = servers.iter().filter(|(_, s)| s.is_voter && !self.is_gone(&s.node));
        let rank = alive.take_while(|(id, _)| *id != self.identity.id).count();
        if self.is_leader() {
            return;
        }
        let Some(raft) = &mut self.raft else { return };
        self.timeout.ticks = (ELECTION_TICKS + 2 + 3 * rank).min(2 * ELECTION_TICKS - 1);
        raft.raft.election_elapsed = ELECTION_TICKS;
        raft.raft.set_randomized_election_timeout(self.timeout.ticks);
    }
}

#[cfg(test)]
pub(crate) mod tests;
