//! The regular work of a leader.
//!
//! - It ends sessions that were not renewed or whose node has failed, and lock delays. Their length
//!   is in the state. The leader measures it, and a new leader begins anew: so a session may live
//!   longer than it says, but never shorter.
//! - It deletes keys whose time is over, see `clock`.
//! - It adds servers that ask for it, lets them vote once they have caught up, and removes those
//!   that have left. One server changes at a time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use quorate_core::NodeId;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::{
    Body, ELECTION_TICKS, HEARTBEAT_TICKS, Identity, Presence, REVIEW_TICKS, Replica, TICK, Ticket,
    autopilot::{Autopilot, MAX_TRAILING_ENTRIES},
};
use crate::{
    encoding::encode,
    state::{
        Anchor, Command, Key, Op, ServerChange, Servers, Session, SessionId, Sessions, State, Verb,
        external,
    },
};

/// Ticks after which the sessions of a failed node end. An agent that crashes and restarts must not
/// cost its clients their locks.
const FAILED_NODE_TICKS: u64 = 200;
/// Ticks after which a server counts as gone if membership has not named it to this leader.
const UNKNOWN_SERVER_TICKS: u64 = 1200;
/// The same for a server with a record: three days, as until gossip reaps it. A revoked host with
/// its name can displace its member before that.
const ENROLLED_SERVER_TICKS: u64 = 72 * 60 * UNKNOWN_SERVER_TICKS;
/// Ticks before the end of a lock delay from which on clients wait for it. Many of them try again
/// exactly when it is over by their own clocks, and only seconds later if they are refused.
const LOCK_DELAY_WAIT_TICKS: u64 = 20;
/// Ticks after which the parts of a snapshot are dropped if no other one follows: the agent that
/// has sent them is gone.
const ABANDONED_RESTORE_TICKS: u64 = 12_000;
/// Time after its end at which even a new leader deletes a key, in milliseconds.
const OVERDUE_MS: u64 = 30_000;

/// Whether a session may go on, as membership and health checks say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// Its node is alive, and its checks pass.
    Good,
    /// Its node has failed. It may come back.
    NodeFailed,
    /// Its node is alive, but one of its checks does not exist. It was removed, or is too new to be
    /// known here.
    CheckMissing,
    /// Its node is gone, or a check is critical.
    Bad,
}

/// Gets a session and its anchor. Returns its health, and the anchor for one that has none.
pub type Judge<'a> = &'a dyn Fn(&Session, Option<Anchor>) -> (Health, Option<Anchor>);

/// What a leader remembers as long as it leads. All times are in ticks.
#[derive(Debug, Default)]
pub(super) struct Leader {
    /// When each session ends unless it is renewed.
    ends: BTreeMap<SessionId, u64>,
    /// Since when the node of a session has failed.
    failed: BTreeMap<SessionId, u64>,
    /// Sessions whose checks have all been known.
    complete: BTreeSet<SessionId>,
    /// When each lock delay ends.
    delays: BTreeMap<(Key, u64), u64>,
    /// Since when a server has failed or is unknown.
    pub(super) absent: BTreeMap<u64, u64>,
    /// Those of them that were reported as failed. If one is unknown, it was reaped or pruned.
    dead: BTreeSet<u64>,
    /// Since when a server that does not vote yet has kept up.
    pub(super) ready: BTreeMap<u64, u64>,
    /// Servers that an operator or they themselves want to remove.
    unwanted: BTreeSet<u64>,
    /// The voters to remove, and the time after which the remaining ones have to answer for that.
    pub(super) departing: BTreeMap<u64, u64>,
    /// Size of the parts of a snapshot that is being restored, and since when.
    restoring: (usize, u64),
    /// Since when it answers clients, and the index that was committed then.
    serves_since: Option<(u64, u64)>,
}

/// As in Consul, a session lives twice as long as it says.
fn lifetime(session: &Session) -> u64 {
    2 * ticks(u128::from(session.ttl_ms) * 1_000_000)
}

fn ticks(ns: u128) -> u64 {
    u64::try_from(ns.div_ceil(TICK.as_nanos())).unwrap_or(u64::MAX)
}

impl Leader {
    /// The sessions that are over, and the anchors that others lack.
    fn ended_sessions(
        &mut self,
        now: u64,
        state: &State,
        judge: Option<Judge<'_>>,
    ) -> (Vec<SessionId>, Vec<Op>) {
        let sessions = state.sessions();
        self.ends.retain(|id, _| sessions.get(*id).is_some());
        self.failed.retain(|id, _| sessions.get(*id).is_some() && judge.is_some());
        self.complete.retain(|id| sessions.get(*id).is_some());
        let (mut over, mut anchors) = (Vec::new(), Vec::new());
        for s in sessions.iter() {
            let end = now.saturating_add(lifetime(s));
            let is_late = s.ttl_ms > 0 && *self.ends.entry(s.id).or_insert(end) <= now;
            let anchor = Anchor::of(state.own(), s.id);
            let is_lost =
                judge.map(|judge| judge(s, anchor)).is_some_and(|(health, new)| match health {
                    Health::Good => {
                        anchors.extend(new.filter(|_| anchor.is_none()).map(|new| new.write(s.id)));
                        self.failed.remove(&s.id);
                        self.complete.insert(s.id);
                        false
                    }
                    Health::CheckMissing if self.complete.contains(&s.id) => true,
                    Health::NodeFailed | Health::CheckMissing => {
                        *self.failed.entry(s.id).or_insert(now) + FAILED_NODE_TICKS <= now
                    }
                    Health::Bad => true,
                });
            // The log knows that before the copy by which the judge decides.
            let checks = s.checks.iter().chain(&s.node_checks).chain(&s.service_checks);
            let is_removed = anchor.is_some_and(|anchor| anchor.has_host_of(Anchor::new(None, 0)))
                && external::has_removed(state.own(), &s.node, checks);
            if is_late || is_lost || is_removed {
                over.push(s.id);
            }
        }
        (over, anchors)
    }

    /// Whether the other voters are a quorum without this one. It may still vote for its own
    /// removal, so they have to show that they are alive. Membership would know too late.
    fn can_spare(
        &mut self,
        id: u64,
        (me, now): (u64, u64),
        servers: &Servers,
        heard: &BTreeMap<u64, u64>,
    ) -> bool {
        let last = heard.get(&id).map_or(0, |at| now.min(at + ELECTION_TICKS as u64));
        let since = *self.departing.entry(id).or_insert(last);
        let others = || servers.voters().filter(|other| *other != id);
        let is_alive = |other: &u64| *other == me || heard.get(other).is_some_and(|at| *at > since);
        2 * others().filter(is_alive).count() > others().count()
    }

    /// Whether nobody sends the rest of a snapshot any more.
    fn is_abandoned(&mut self, now: u64, restoring: usize) -> bool {
        if self.restoring.0 != restoring {
            self.restoring = (restoring, now);
        }
        restoring > 0 && now >= self.restoring.1 + ABANDONED_RESTORE_TICKS
    }

    /// The lock delays that are over.
    fn ended_delays(&mut self, now: u64, sessions: &Sessions) -> Vec<(Key, u64)> {
        let mut delays = BTreeMap::new();
        for (key, delay) in sessions.delays() {
            let name = (key.clone(), delay.since);
            let end = now.saturating_add(ticks(u128::from(delay.length_ns)));
            let end = self.delays.get(&name).copied().unwrap_or(end);
            delays.insert(name, end);
        }
        self.delays = delays;
        let ended = self.delays.iter().filter(|(_, end)| **end <= now);
        ended.map(|(name, _)| name.clone()).collect()
    }
}

impl Replica {
    /// The term or the role has changed.
    pub(super) fn role_changed(&mut self) {
        self.leader = self.is_leader().then(Leader::default);
        self.clock.forget_rebase(self.state.index());
        self.transfers.clear();
        self.catching_up.clear();
        if self.leader.is_none() {
            self.refuse_reads();
        }
    }

    /// Begins the time of a session anew. Returns `false` if it is ending or does not exist.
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

    /// Ends lock delays. Now and then, it also looks for sessions that are over, and for servers to
    /// add or remove.
    pub(super) fn review(&mut self, judge: Option<Judge<'_>>) {
        if !self.is_serving() {
            return;
        }
        let is_due = self.now.is_multiple_of(REVIEW_TICKS);
        let Some(leader) = &mut self.leader else { return };
        let all = self.state.sessions();
        let delays = leader.ended_delays(self.now, all);
        let reviewed = is_due.then(|| leader.ended_sessions(self.now, &self.state, judge));
        let (sessions, anchors) = reviewed.unwrap_or_default();
        let is_abandoned = is_due && leader.is_abandoned(self.now, self.state.restoring());
        if is_abandoned {
            let (offset, part, is_last) = (0, Bytes::new(), false);
            self.propose(Ticket::NONE, &Command::Restore { offset, part, is_last });
        }
        if !sessions.is_empty() || !delays.is_empty() {
            // If this is lost, the next review repeats it.
            self.propose(Ticket::NONE, &Command::End { sessions, delays });
        }
        if is_due {
            self.update_anchors(anchors);
        }
        if let Some(change) = is_due.then(|| self.next_change()).flatten() {
            self.change(change);
        }
    }

    /// Deletes the keys whose time is over.
    pub(crate) fn expire_keys(&mut self) {
        let (is_serving, committed, clock) =
            (self.is_serving(), self.committed(), self.clock.now());
        let Some(leader) = self.leader.as_mut().filter(|_| is_serving) else { return };
        let (since, inherited) = *leader.serves_since.get_or_insert((self.now, committed));
        // An entry of the previous leader may be a rebase.
        if self.state.index() < inherited {
            return;
        }
        let from = since + self.settings.expiry_ticks;
        let clock = if self.now < from { clock.saturating_sub(OVERDUE_MS) } else { clock };
        if self.state.keys().expiry().over(clock).next().is_some() {
            // If this is lost, the next tick repeats it.
            self.propose(Ticket::NONE, &Command::Expire(clock));
        }
    }

    /// Whether an operation needs a lock that nobody gets yet, but in a moment.
    pub fn is_free_soon(&self, ops: &[Op]) -> bool {
        let Some(leader) = &self.leader else { return false };
        let (now, delays) = (self.now, self.state.sessions().delays());
        let is_soon = |key: &Key| {
            let name = delays.get(key).map(|delay| (key.clone(), delay.since));
            let end = name.and_then(|name| leader.delays.get(&name));
            end.is_some_and(|end| (now + 1..=now + LOCK_DELAY_WAIT_TICKS).contains(end))
        };
        ops.iter().any(|op| matches!(op.verb, Verb::Lock(..)) && is_soon(&op.key))
    }

    /// Removes a server from the log, once no other change is in progress and a quorum remains.
    pub fn remove_server(&mut self, id: u64) {
        if let Some(leader) = &mut self.leader {
            leader.unwanted.insert(id);
            if let Some(change) = self.next_change() {
                self.change(change);
            }
        }
    }

    /// Lets another server lead, if there is one that can: the next one by number of those that
    /// have the latest entries. So if several servers leave at once, each one is asked in turn, and
    /// the lead does not go back and forth between two of them. During an upgrade, the newest ones
    /// come first. `to`: only this one. Returns whether one was found, or leads already.
    pub fn hand_over(&mut self, to: Option<NodeId>) -> bool {
        let Some(raft) = &mut self.raft else { return false };
        if to == Some(self.identity.node) {
            return true;
        }
        let (me, servers) = (self.identity.id, self.state.servers().iter());
        let is_alive = |node: &NodeId| self.presence.get(node) == Some(&Presence::Alive);
        let is_meant = |node: &NodeId| to.is_none_or(|to| to == *node) && is_alive(node);
        let others = servers.filter(|(id, s)| s.is_voter && *id != me && is_meant(&s.node));
        let progress = |id| raft.raft.prs().get(id).map_or(0, |p| p.matched);
        let version = |node| self.versions.get(node).copied();
        let others: Vec<_> = others.map(|(id, s)| (id, progress(id), version(&s.node))).collect();
        let latest = others.iter().map(|(_, matched, _)| *matched).max().unwrap_or(0);
        let ready =
            others.iter().filter(|(_, matched, _)| matched + MAX_TRAILING_ENTRIES >= latest);
        let next = ready.min_by_key(|(id, _, version)| (Reverse(*version), *id < me, *id));
        let Some((id, ..)) = next else { return false };
        raft.transfer_leader(*id);
        self.settle();
        true
    }

    /// Gossip says that the quorum has failed. If a failed voter still answers in Raft, it is this
    /// leader whose gossip is cut off. No agent asks it any more, so that voter takes over.
    pub(crate) fn hand_over_if_unseen(&mut self) {
        let since = self.leader.as_ref().and_then(|leader| leader.serves_since);
        // After a partition, gossip needs a moment longer than Raft.
        let is_settled = since.is_some_and(|(since, _)| self.now >= since + ELECTION_TICKS as u64);
        let is_due = is_settled && self.is_serving() && self.now.is_multiple_of(REVIEW_TICKS);
        let Some(raft) = self.raft.as_mut().filter(|_| is_due) else { return };
        let has_failed = |node| self.presence.get(node) == Some(&Presence::Failed);
        let answers =
            |id| self.heard.get(&id).is_some_and(|at| self.now <= at + HEARTBEAT_TICKS as u64);
        let servers = self.state.servers();
        let able =
            servers.iter().filter(|(id, s)| s.is_voter && has_failed(&s.node) && answers(*id));
        // In turn, because another one may be cut off, too.
        if let Some((id, _)) = able.min_by_key(|(id, _)| (*id < self.identity.id, *id)) {
            raft.transfer_leader(id);
            self.settle();
        }
    }

    /// Lets another server lead, but not while a voter gets a snapshot. The next leader would begin
    /// that anew. If it leaves as well, it hands the lead back, and the voter never catches up.
    pub(crate) fn hand_over_to_leave(&mut self) {
        if !self.state.servers().voters().any(|id| self.transfers.contains_key(&id)) {
            self.hand_over(None);
        }
    }

    /// Whether it has begun to lead a moment ago.
    pub(crate) fn is_new_leader(&self) -> bool {
        let is_new = |(since, _)| self.now <= since + REVIEW_TICKS;
        self.leader.as_ref().is_some_and(|leader| leader.serves_since.is_none_or(is_new))
    }

    /// This server cannot write to its disk. If it leads and enough others are alive to elect a
    /// leader without it, one of them takes over. Returns `false` if they are not enough.
    pub fn disk_failed(&mut self) -> bool {
        let (me, servers) = (self.identity.id, self.state.servers());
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
            None => self.change(ServerChange::Add(from.node, from.start.disk)),
        }
    }

    /// The next server to remove or to promote.
    fn next_change(&mut self) -> Option<ServerChange> {
        let (now, me) = (self.now, self.identity.id);
        let (Some(raft), Some(leader)) = (&self.raft, &mut self.leader) else { return None };
        let servers = self.state.servers();
        leader.absent.retain(|id, _| servers.get(*id).is_some());
        leader.dead.retain(|id| leader.absent.contains_key(id));
        leader.departing.retain(|id, _| servers.get(*id).is_some());
        leader.ready.retain(|id, _| servers.get(*id).is_some());
        let (wanted, voters) = (Autopilot::of(&self.state), servers.voters().count());
        let surplus = voters > servers.expected() as usize;
        let is_enough = surplus && voters as u64 > wanted.min_quorum;
        for (id, server) in servers.iter().filter(|(id, _)| *id != me) {
            let presence = self.presence.get(&server.node);
            let since = *leader.absent.entry(id).or_insert(now);
            if presence == Some(&Presence::Alive) {
                leader.absent.remove(&id);
            } else if presence == Some(&Presence::Failed) {
                leader.dead.insert(id);
            }
            // The same agent has begun anew with another disk.
            let is_replaced = servers.iter().any(|(n, s)| n > id && s.node == server.node);
            let is_gone = match presence {
                Some(Presence::Left) => true,
                Some(Presence::Alive) => false,
                // Another one has taken its place, or it has never had one.
                _ if wanted.cleanup_dead_servers && (is_enough || !server.is_voter) => {
                    now >= since + FAILED_NODE_TICKS
                }
                Some(Presence::Failed) => false,
                None if self.state.is_enrolled_server(server.node) => {
                    now >= since + ENROLLED_SERVER_TICKS
                }
                None => leader.dead.contains(&id) || now >= since + UNKNOWN_SERVER_TICKS,
            };
            if is_replaced || is_gone || leader.unwanted.contains(&id) {
                if !server.is_voter || leader.can_spare(id, (me, now), servers, &self.heard) {
                    return Some(ServerChange::Remove(id));
                }
                continue;
            }
            leader.departing.remove(&id);
            let progress = raft.raft.prs().get(id);
            // The library's `recent_active` is false for a moment in each election timeout.
            let is_heard = self.heard.get(&id).is_some_and(|at| now < at + ELECTION_TICKS as u64);
            // A server that has confirmed nothing may not know yet that it was added.
            let is_close = progress.is_some_and(|p| {
                let is_active = is_heard && p.matched > 0;
                is_active && p.matched + MAX_TRAILING_ENTRIES >= raft.raft.raft_log.committed
            });
            // With two votes on one host, the loss of that host would cost the quorum.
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

    fn change(&mut self, change: ServerChange) {
        let Some(raft) = &mut self.raft else { return };
        if raft.raft.has_pending_conf() {
            return;
        }
        let cc = for_library(change, self.state.servers().next());
        // If it is refused, the next review repeats it.
        let _ = raft.propose_conf_change(encode(&change), cc);
        self.settle();
    }
}

/// A change in the library's type. `next` is the number of the next server.
pub(super) fn for_library(change: ServerChange, next: u64) -> ConfChange {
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
