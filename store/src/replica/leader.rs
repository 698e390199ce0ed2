//! The regular work of a leader.
//!
//! - It ends lock delays, and sessions that were not renewed or whose node has failed. Only the
//!   durations are replicated, and a new leader restarts the timers. So a session may outlive its
//!   TTL, but never expires early.
//! - It deletes KV keys whose TTL has expired, see `clock`.
//! - It adds servers that ask for it, lets them vote once they have caught up, and removes those
//!   that have left. One server changes at a time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use bytes::Bytes;
use quorate_core::NodeId;
use raft::{
    StateRole,
    eraftpb::{ConfChange, ConfChangeType},
};

use super::{
    Body, ELECTION_TICKS, HEARTBEAT_TICKS, Identity, Presence, REVIEW_TICKS, Replica, TICK, Ticket,
    autopilot::{Autopilot, MAX_TRAILING_ENTRIES},
    verdict::Baseline,
};
use crate::{
    encoding::encode,
    journal::Author,
    state::{
        Anchor, Command, Delay, Delays, Key, Op, QuotaSize as _, ServerChange, Servers, Session,
        SessionId, State, Verb, external,
    },
};

/// Ticks after which the sessions of a failed node end. An agent that crashes and restarts must not
/// cost its clients their locks.
const FAILED_NODE_TICKS: u64 = 200;
/// Ticks after which the leader removes a Raft server that it has never seen in gossip.
const UNKNOWN_SERVER_TICKS: u64 = 1200;
/// Ticks after which the leader removes an enrolled server that is missing from gossip: three days,
/// the time until gossip reaps a failed member. The server may be missing merely because a revoked
/// host with the same name has displaced it.
const ENROLLED_SERVER_TICKS: u64 = 72 * 60 * UNKNOWN_SERVER_TICKS;
/// A request for a lock is held back, and not refused, if the lock delay ends within this many
/// ticks. Many clients retry exactly when the delay is over by their own clocks, and would wait for
/// seconds after a refusal.
const LOCK_DELAY_WAIT_TICKS: u64 = 20;
/// A longer lock delay ends after this time, because no request can end it.
const LONGEST_LOCK_DELAY: Duration = Duration::from_secs(24 * 3600);
/// A log entry ends no further lock delays once it has this many bytes of them.
const ENDED_DELAYS_BYTES: u64 = 256 << 10;
/// Ticks without a new part after which an unfinished snapshot restore is dropped, because the
/// agent that was uploading it must be gone.
const ABANDONED_RESTORE_TICKS: u64 = 12_000;
/// A new leader gives clients time to renew expired keys, except keys that expired more than this
/// many milliseconds ago.
const OVERDUE_MS: u64 = 30_000;
/// Ticks after a stall for which keys do not expire, so that waiting renewals get in first.
const AFTER_STALL_TICKS: u64 = 4;
/// The sessions that one tick checks, by their size in the quota, which grows with their checks.
/// These are about 3,700 ordinary sessions. The following ticks check the rest.
pub(super) const REVIEWED_SESSION_BYTES: u64 = 2 << 20;

/// A range of session IDs.
type SessionIds = (Bound<SessionId>, Bound<SessionId>);

/// The status of a session's node and health checks, by which the leader decides whether to end the
/// session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// The session's node is alive, and its checks pass.
    Good,
    /// The session's node has failed, but may come back.
    NodeFailed,
    /// The session's node is alive, but one of its checks is unknown. The check was removed, or is
    /// too new to be known here.
    CheckMissing,
    /// The session's node is gone, or one of its checks is critical.
    Bad,
}

/// A callback that returns the health of a session, given its stored [`Anchor`], the record of the
/// host and checks that it was created on. For a session without an anchor, it may also return one
/// for the leader to store.
pub type Judge<'a> = &'a dyn Fn(&Session, Option<Anchor>) -> (Health, Option<Anchor>);

/// What a leader remembers as long as it leads. All times are in ticks.
#[derive(Debug, Default)]
pub(super) struct Leader {
    /// When each session ends unless it is renewed.
    ends: BTreeMap<SessionId, u64>,
    /// Since when the node of a session has failed.
    failed: BTreeMap<SessionId, u64>,
    /// Sessions for which this leader has seen all health checks in the catalog. If such a check is
    /// missing later, it was deregistered and is not merely delayed, so the session ends.
    complete: BTreeSet<SessionId>,
    delays: DelayTimers,
    /// The tick since which gossip has not listed each server as alive, by Raft ID.
    pub(super) absent: BTreeMap<u64, u64>,
    /// The servers in `absent` that gossip has reported as failed. If one of them then vanishes
    /// from gossip, it was reaped or pruned.
    dead: BTreeSet<u64>,
    /// The tick since which each non-voter has kept up with the log, by Raft ID.
    pub(super) ready: BTreeMap<u64, u64>,
    /// The Raft IDs of servers whose removal was requested, by an operator or by the server itself.
    unwanted: BTreeMap<u64, Author>,
    /// For each voter that is to be removed, by Raft ID: a tick after which a quorum of the other
    /// voters must send a packet, to prove that the cluster survives the removal.
    pub(super) departing: BTreeMap<u64, u64>,
    /// The bytes received so far of a snapshot that is being restored.
    restoring_bytes: usize,
    /// When `restoring_bytes` last changed.
    restoring_since: u64,
    /// When this leader began to answer clients. `None` until then.
    serving: Option<Serving>,
    /// Until this tick, keys do not expire because of a recent stall.
    keeps_keys_until: u64,
}

/// The moment at which a leader began to answer clients.
#[derive(Clone, Copy, Debug)]
struct Serving {
    since: u64,
    /// The commit index at that tick. It covers all entries of earlier leaders.
    committed: u64,
}

/// The ticks for which a session lives without a renewal: twice its TTL, as in Consul.
fn lifetime(session: &Session) -> u64 {
    2 * ticks(u128::from(session.ttl_ms) * 1_000_000)
}

fn ticks(ns: u128) -> u64 {
    u64::try_from(ns.div_ceil(TICK.as_nanos())).unwrap_or(u64::MAX)
}

/// How far a server has got in checking all sessions. It outlasts the server's terms as the leader,
/// because leaders that change faster than a pass takes would otherwise never reach the high IDs.
#[derive(Debug, Default)]
pub(super) struct SessionPass {
    /// The last session that was checked, while a pass is unfinished.
    reviewed: Option<SessionId>,
}

impl SessionPass {
    /// The sessions that this tick checks. A pass begins if one `is_due`, and goes on with each
    /// tick. Its ranges cover every possible ID, so it also finds what ended sessions have left.
    fn next_sessions(&mut self, state: &State, is_due: bool) -> Option<SessionIds> {
        let start = match self.reviewed.take() {
            Some(last) => Bound::Excluded(last),
            None if is_due => Bound::Unbounded,
            None => return None,
        };
        let mut bytes = 0;
        for session in state.sessions().range((start, Bound::Unbounded)) {
            bytes += session.quota_bytes(&session.id);
            if bytes >= REVIEWED_SESSION_BYTES {
                self.reviewed = Some(session.id);
                return Some((start, Bound::Included(session.id)));
            }
        }
        Some((start, Bound::Unbounded))
    }
}

impl Leader {
    /// Returns the sessions among `ids` that have to end. Also returns the operations that store an
    /// `Anchor`, which ties a session to its host, for healthy sessions without one.
    fn ended_sessions(
        &mut self,
        now: u64,
        state: &State,
        ids: SessionIds,
        judge: Option<Judge<'_>>,
    ) -> (Vec<SessionId>, Vec<Op>) {
        let sessions = state.sessions();
        let is_gone = |id: &SessionId| sessions.get(*id).is_none();
        self.ends.extract_if(ids, |id, _| is_gone(id)).for_each(drop);
        self.failed.extract_if(ids, |id, _| is_gone(id)).for_each(drop);
        self.complete.extract_if(ids, is_gone).for_each(drop);
        if judge.is_none() {
            self.failed.clear();
        }
        let mut over = Vec::new();
        let mut anchors = Vec::new();
        for s in sessions.range(ids) {
            let end = now.saturating_add(lifetime(s));
            let is_late = s.ttl_ms > 0 && *self.ends.entry(s.id).or_insert(end) <= now;
            let anchor = Anchor::of(state.own(), s.id);
            let mut is_lost = false;
            if let Some(judge) = judge {
                let (health, new_anchor) = judge(s, anchor);
                if health == Health::Good && anchor.is_none() {
                    anchors.extend(new_anchor.map(|new| new.write(s.id)));
                }
                is_lost = self.note_health(s.id, health, now);
            }
            // Check the store directly for a deregistered external node (one without an agent) or
            // check of the session. `judge` reads the gossiped catalog, which shows the removal
            // only later.
            let checks = s.checks.iter().chain(&s.node_checks).chain(&s.service_checks);
            let is_removed = anchor.is_some_and(|anchor| anchor.has_host_of(Anchor::new(None, 0)))
                && external::has_removed(state.own(), &s.node, checks);
            if is_late || is_lost || is_removed {
                over.push(s.id);
            }
        }
        (over, anchors)
    }

    /// Records the health of a session, and returns whether the session has to end because of it.
    fn note_health(&mut self, id: SessionId, health: Health, now: u64) -> bool {
        match health {
            Health::Good => {
                self.failed.remove(&id);
                self.complete.insert(id);
                false
            }
            Health::CheckMissing if self.complete.contains(&id) => true,
            Health::NodeFailed | Health::CheckMissing => {
                let since = *self.failed.entry(id).or_insert(now);
                since + FAILED_NODE_TICKS <= now
            }
            Health::Bad => true,
        }
    }

    /// Whether the voter `id` can be removed without losing the quorum.
    ///
    /// A departing voter can help to commit its own removal, even if too few of the others are
    /// alive to go on afterwards. Gossip would report their failure too late. So a quorum of the
    /// remaining voters must have sent a packet since the removal became due, or since the
    /// departing voter has been silent for an election timeout, whichever was first. The voters in
    /// `stalled` send packets but store nothing, so they do not count.
    fn can_spare(
        &mut self,
        id: u64,
        me: u64,
        now: u64,
        servers: &Servers,
        heard: &BTreeMap<u64, u64>,
        stalled: &BTreeSet<u64>,
    ) -> bool {
        let last = heard.get(&id).map_or(0, |at| now.min(at + ELECTION_TICKS as u64));
        let since = *self.departing.entry(id).or_insert(last);
        let others = || servers.voters().filter(|other| *other != id);
        let is_alive = |other: &u64| *other == me || heard.get(other).is_some_and(|at| *at > since);
        let working = others().filter(is_alive).filter(|other| !stalled.contains(other));
        2 * working.count() > others().count()
    }

    /// Whether the upload of a snapshot restore has been stuck at `restoring` bytes for too long.
    fn is_abandoned(&mut self, now: u64, restoring: usize) -> bool {
        if self.restoring_bytes != restoring {
            self.restoring_bytes = restoring;
            self.restoring_since = now;
        }
        restoring > 0 && now >= self.restoring_since + ABANDONED_RESTORE_TICKS
    }
}

/// A leader's timers for lock delays. A tick visits only the new and the expired delays.
#[derive(Debug, Default)]
struct DelayTimers {
    /// The tick at which each delay ends.
    ends: BTreeMap<Delay, u64>,
    /// Each delay with the tick at which it ends, earliest first.
    queue: BTreeSet<(u64, Delay)>,
    /// The delays that began before this index have a timer.
    next_index: u64,
}

impl DelayTimers {
    fn start_new(&mut self, now: u64, delays: &Delays) {
        for delay in delays.begun_from(self.next_index) {
            let length = Duration::from_nanos(delay.length_ns).min(LONGEST_LOCK_DELAY);
            let end = now.saturating_add(ticks(length.as_nanos()));
            let end = *self.ends.entry(delay).or_insert(end);
            self.queue.insert((end, delay));
            self.next_index = delay.since.saturating_add(1);
        }
    }

    /// As many expired delays as fit into one log entry. A timer stays until its delay has left the
    /// state, because that entry may be lost.
    fn expired(&mut self, now: u64, delays: &Delays) -> Vec<(Key, u64)> {
        while let Some(&(_, delay)) = self.queue.first()
            && delays.keys(delay).next().is_none()
        {
            self.queue.pop_first();
            self.ends.remove(&delay);
        }
        let mut expired = Vec::new();
        let mut bytes = 0;
        for &(_, delay) in self.queue.iter().take_while(|(end, _)| *end <= now) {
            for key in delays.keys(delay) {
                expired.push((key.clone(), delay.since));
                bytes += delay.quota_bytes(key);
                if bytes >= ENDED_DELAYS_BYTES {
                    return expired;
                }
            }
        }
        expired
    }
}

impl Replica {
    /// Resets the leader's timers and snapshot transfers after a change of the term or the role.
    pub(super) fn role_changed(&mut self) {
        self.leader = self.is_leader().then(Leader::default);
        self.baseline = Baseline::new(self.now);
        self.gives_way_at = None;
        // A candidate needs the write times that it has collected with its pre-vote.
        if self.raft.as_ref().is_none_or(|raft| raft.raft.state != StateRole::Candidate) {
            self.latencies.clear();
        }
        self.clock.forget_rebase(self.state.index());
        self.unstarted_transfers.clear();
        self.transfers.clear();
        self.catching_up.clear();
        if self.leader.is_none() {
            self.refuse_reads();
        }
    }

    /// Restarts the TTL of a session. Returns `false` if the session has expired or does not exist.
    pub(super) fn renewed(&mut self, id: SessionId) -> bool {
        let Some(leader) = &mut self.leader else { return false };
        let Some(session) = self.state.sessions().get(id) else { return false };
        if session.ttl_ms == 0 {
            return true;
        }
        let length = lifetime(session);
        let end = leader.ends.entry(id).or_insert(u64::MAX);
        if *end <= self.now {
            return false;
        }
        *end = self.now.saturating_add(length);
        true
    }

    /// Keeps the next tick from counting against TTLs, see [`crate::server::Server::note_stall`].
    pub(crate) fn note_stall(&mut self) {
        let Some(leader) = &mut self.leader else { return };
        leader.keeps_keys_until = self.now + AFTER_STALL_TICKS;
        // A session whose time is up stays expired, because its end may already be in the log.
        for end in leader.ends.values_mut().filter(|end| **end > self.now) {
            *end = end.saturating_add(1);
        }
    }

    /// The leader's work on each tick: ends expired lock delays. Every `REVIEW_TICKS`, it also
    /// begins a pass that ends expired and unhealthy sessions, and promotes or removes servers.
    pub(super) fn review(&mut self, judge: Option<Judge<'_>>) {
        if !self.is_serving() {
            return;
        }
        let is_due = self.now.is_multiple_of(REVIEW_TICKS);
        let Some(leader) = &mut self.leader else { return };
        let all = self.state.sessions().delays();
        leader.delays.start_new(self.now, all);
        let delays = leader.delays.expired(self.now, all);
        let ids = self.session_pass.next_sessions(&self.state, is_due);
        let ended = ids.map(|ids| leader.ended_sessions(self.now, &self.state, ids, judge));
        let (sessions, anchors) = ended.unwrap_or_default();
        let is_abandoned = is_due && leader.is_abandoned(self.now, self.state.restoring());
        if is_abandoned {
            // Drop the abandoned snapshot restore: an empty first part discards the parts received
            // so far.
            let discard = Command::Restore { offset: 0, part: Bytes::new(), is_last: false };
            self.propose(Ticket::NONE, &discard);
        }
        if !sessions.is_empty() || !delays.is_empty() {
            // No reply is needed: if the entry is lost, a later call proposes it again.
            self.propose(Ticket::NONE, &Command::End { sessions, delays });
        }
        if let Some(ids) = ids {
            self.update_anchors(anchors, ids);
        }
        if is_due && let Some(change) = self.next_change() {
            self.propose_server_change(change);
        }
    }

    /// On the leader, proposes deleting the KV keys whose TTL has expired.
    pub(crate) fn expire_keys(&mut self) {
        if !self.is_serving() || self.is_held_up() {
            return;
        }
        let committed = self.committed();
        let clock = self.clock.now();
        let Some(leader) = &mut self.leader else { return };
        let serving = *leader.serving.get_or_insert(Serving { since: self.now, committed });
        // Wait until the previous leader's entries are applied, because one of them may rewrite the
        // deadlines of all keys after a clock step.
        if self.state.index() < serving.committed {
            return;
        }
        let from = (serving.since + self.settings.expiry_ticks).max(leader.keeps_keys_until);
        let clock = if self.now < from { clock.saturating_sub(OVERDUE_MS) } else { clock };
        if self.state.keys().expiry().over(clock).next().is_some() {
            // No reply is needed: if the entry is lost, the next tick proposes it again.
            self.propose(Ticket::NONE, &Command::Expire(clock));
        }
    }

    /// Whether one of the operations acquires a lock whose lock delay is about to end.
    pub fn is_free_soon(&self, ops: &[Op]) -> bool {
        let Some(leader) = &self.leader else { return false };
        let now = self.now;
        let delays = self.state.sessions().delays();
        let is_soon = |key: &Key| {
            let end = delays.get(key).and_then(|delay| leader.delays.ends.get(&delay));
            end.is_some_and(|end| (now + 1..=now + LOCK_DELAY_WAIT_TICKS).contains(end))
        };
        ops.iter().any(|op| matches!(op.verb, Verb::Lock(..)) && is_soon(&op.key))
    }

    /// Removes a server from the Raft configuration, once no other change is in progress and a
    /// quorum remains.
    pub fn remove_server(&mut self, id: u64) {
        self.remove_server_as(id, Author::default());
    }

    /// Like [`Replica::remove_server`], with the author for the journal.
    pub(crate) fn remove_server_as(&mut self, id: u64, author: Author) {
        if let Some(leader) = &mut self.leader {
            leader.unwanted.entry(id).or_insert(author);
            if let Some(change) = self.next_change() {
                self.propose_server_change(change);
            }
        }
    }

    /// Transfers leadership to `to`, or to any live voter. Returns whether a successor was found,
    /// or `to` is this server.
    ///
    /// Of the voters that are up to date, the healthiest come first, then those with the newest
    /// protocol version, and among them the next one by Raft ID. If several servers leave at the
    /// same time, leadership therefore reaches each in turn, and does not bounce between two of
    /// them.
    pub fn hand_over(&mut self, to: Option<NodeId>) -> bool {
        let verdict = self.verdict().unwrap_or_default();
        let Some(raft) = &mut self.raft else { return false };
        if to == Some(self.identity.node) {
            return true;
        }
        let me = self.identity.id;
        let servers = self.state.servers().iter();
        let is_alive = |node: &NodeId| self.presence.get(node) == Some(&Presence::Alive);
        let is_meant = |node: &NodeId| to.is_none_or(|to| to == *node) && is_alive(node);
        let others = servers.filter(|(id, s)| s.is_voter && *id != me && is_meant(&s.node));
        let progress = |id| raft.raft.prs().get(id).map_or(0, |p| p.matched);
        let rank = |node| (verdict.fault(node), Reverse(self.versions.get(&node).copied()));
        let others: Vec<_> = others.map(|(id, s)| (id, progress(id), rank(s.node))).collect();
        let latest = others.iter().map(|(_, matched, _)| *matched).max().unwrap_or(0);
        let ready =
            others.iter().filter(|(_, matched, _)| matched + MAX_TRAILING_ENTRIES >= latest);
        let next = ready.min_by_key(|(id, _, rank)| (*rank, *id < me, *id));
        let Some((id, ..)) = next else { return false };
        raft.transfer_leader(*id);
        self.settle();
        true
    }

    /// Transfers leadership if this leader is cut off from gossip. Called while gossip reports that
    /// the quorum is lost.
    ///
    /// If a voter has failed according to gossip but still answers Raft heartbeats, the fault is in
    /// this leader's gossip. Agents then send it no requests any more, so that voter takes over.
    pub(crate) fn hand_over_if_unseen(&mut self) {
        let Some(serving) = self.leader.as_ref().and_then(|leader| leader.serving) else { return };
        // A new leader keeps its leadership for an election timeout, because after a partition,
        // gossip reports servers as failed for a while after Raft works again.
        let is_settled = self.now >= serving.since + ELECTION_TICKS as u64;
        if !is_settled || !self.is_serving() || !self.now.is_multiple_of(REVIEW_TICKS) {
            return;
        }
        let Some(raft) = &mut self.raft else { return };
        let has_failed = |node| self.presence.get(node) == Some(&Presence::Failed);
        let answers =
            |id| self.heard.get(&id).is_some_and(|at| self.now <= at + HEARTBEAT_TICKS as u64);
        let servers = self.state.servers();
        let able =
            servers.iter().filter(|(id, s)| s.is_voter && has_failed(&s.node) && answers(*id));
        // Choose the next voter by Raft ID, so that each gets its turn if several are cut off.
        if let Some((id, _)) = able.min_by_key(|(id, _)| (*id < self.identity.id, *id)) {
            raft.transfer_leader(id);
            self.settle();
        }
    }

    /// Transfers leadership, unless a voter is receiving a snapshot. The next leader would have to
    /// restart the snapshot. If that leader is leaving too, it would hand leadership back, and the
    /// voter would never catch up.
    pub(crate) fn hand_over_to_leave(&mut self) {
        let is_receiving =
            |id| self.transfers.contains_key(&id) || self.unstarted_transfers.contains_key(&id);
        if !self.state.servers().voters().any(is_receiving) {
            self.hand_over(None);
        }
    }

    /// Whether this server leads, and has served clients for at most [`REVIEW_TICKS`].
    pub(crate) fn is_new_leader(&self) -> bool {
        let is_new = |serving: Serving| self.now <= serving.since + REVIEW_TICKS;
        self.leader.as_ref().is_some_and(|leader| leader.serving.is_none_or(is_new))
    }

    /// Called when this server cannot write to its disk. If it leads and enough others are alive to
    /// elect a leader without it, one of them takes over. Returns `false` if too few are alive.
    pub fn disk_failed(&mut self) -> bool {
        let me = self.identity.id;
        let servers = self.state.servers();
        let is_alive = |node| self.presence.get(node) == Some(&Presence::Alive);
        let others = servers.iter().filter(|(id, s)| s.is_voter && *id != me && is_alive(&s.node));
        let is_enough = 2 * others.count() > servers.voters().count();
        if is_enough && self.is_serving() {
            self.hand_over(None);
        }
        is_enough
    }

    pub(super) fn on_join(&mut self, from: Identity) {
        if !self.is_serving() {
            return;
        }
        let is_it = |s: &crate::state::Server| s.node == from.node && s.disk == from.start.disk;
        let known = self.state.servers().iter().find(|(_, s)| is_it(s)).map(|(id, _)| id);
        match known {
            Some(id) => self.send(from.node, Body::Welcome(id, from.start)),
            None => self.propose_server_change(ServerChange::Add(from.node, from.start.disk)),
        }
    }

    /// The next server to remove or to promote.
    fn next_change(&mut self) -> Option<ServerChange> {
        let stalled = self.stalled_servers();
        let now = self.now;
        let me = self.identity.id;
        let raft = self.raft.as_ref()?;
        let leader = self.leader.as_mut()?;
        let servers = self.state.servers();
        leader.absent.retain(|id, _| servers.get(*id).is_some());
        leader.dead.retain(|id| leader.absent.contains_key(id));
        leader.departing.retain(|id, _| servers.get(*id).is_some());
        leader.ready.retain(|id, _| servers.get(*id).is_some());
        let wanted = Autopilot::of(&self.state);
        let voters = servers.voters().count();
        let surplus = voters > servers.expected() as usize;
        let is_enough = surplus && voters as u64 > wanted.min_quorum;
        for (id, server) in servers.iter().filter(|(id, _)| *id != me) {
            let presence = self.presence.get(&server.node);
            let mut since = *leader.absent.entry(id).or_insert(now);
            if presence == Some(&Presence::Alive) {
                leader.absent.remove(&id);
            } else if presence == Some(&Presence::Failed) {
                leader.dead.insert(id);
                // Any member can report a failure, so it counts only while Raft hears nothing.
                since = since.max(self.heard.get(&id).copied().unwrap_or(0));
            }
            // A higher Raft ID with the same node ID means that the agent has rejoined with a new
            // disk.
            let is_replaced = servers.iter().any(|(n, s)| n > id && s.node == server.node);
            let is_gone = match presence {
                Some(Presence::Left) => true,
                Some(Presence::Alive) => false,
                // A dead server is cleaned up if there are enough voters without it, or if it never
                // became a voter.
                _ if wanted.cleanup_dead_servers && (is_enough || !server.is_voter) => {
                    now >= since + FAILED_NODE_TICKS
                }
                Some(Presence::Failed) => false,
                None if self.state.is_enrolled_server(server.node) => {
                    now >= since + ENROLLED_SERVER_TICKS
                }
                None => leader.dead.contains(&id) || now >= since + UNKNOWN_SERVER_TICKS,
            };
            if is_replaced || is_gone || leader.unwanted.contains_key(&id) {
                if !server.is_voter || leader.can_spare(id, me, now, servers, &self.heard, &stalled)
                {
                    return Some(ServerChange::Remove(id));
                }
                continue;
            }
            leader.departing.remove(&id);
            let progress = raft.raft.prs().get(id);
            let is_heard = Self::is_heard(&self.heard, id, now);
            // Require `matched > 0`: a server that has acknowledged no entry may not know yet that
            // it was added.
            let is_close = progress.is_some_and(|p| {
                let is_active = is_heard && p.matched > 0 && !stalled.contains(&id);
                is_active && p.matched + MAX_TRAILING_ENTRIES >= raft.raft.raft_log.committed
            });
            // Do not promote a node that still votes under an older Raft ID. With two votes on one
            // host, the loss of that host could cost the quorum.
            let has_vote = servers.iter().any(|(_, s)| s.is_voter && s.node == server.node);
            if !is_close {
                leader.ready.remove(&id);
            } else if !has_vote {
                let since = *leader.ready.entry(id).or_insert(now);
                if now >= since + ticks(wanted.server_stabilization_time.as_nanos()) {
                    return Some(ServerChange::Promote(id));
                }
            }
        }
        None
    }

    fn propose_server_change(&mut self, change: ServerChange) {
        let author = match (change, &self.leader) {
            (ServerChange::Remove(id), Some(leader)) => leader.unwanted.get(&id).cloned(),
            _ => None,
        };
        let stamp = self.stamp(&author.unwrap_or_default());
        let Some(raft) = &mut self.raft else { return };
        if raft.raft.has_pending_conf() {
            return;
        }
        let mut cc = to_conf_change(change, self.state.servers().next());
        if let Some(stamp) = stamp {
            cc.context = stamp.to_context().into();
        }
        // An error can be ignored, because the change is proposed again as long as it is needed.
        let _ = raft.propose_conf_change(encode(&change), cc);
        self.settle();
    }
}

/// Converts a change of the servers for the `raft` crate. An added server gets the Raft ID `next`.
pub(super) fn to_conf_change(change: ServerChange, next: u64) -> ConfChange {
    let (kind, id) = match change {
        ServerChange::Add(..) => (ConfChangeType::AddLearnerNode, next),
        ServerChange::Promote(id) => (ConfChangeType::AddNode, id),
        ServerChange::Remove(id) => (ConfChangeType::RemoveNode, id),
    };
    let mut cc = ConfChange::default();
    cc.set_change_type(kind);
    cc.node_id = id;
    cc
}
