//! How long disks take, and what Raft does about it.
//!
//! Raft assumes that a disk write is much shorter than the election timeout. An overloaded network
//! volume takes seconds, and often does so for all servers at once. No fixed timeout tells that
//! case, in which the leader must stay, from one bad disk, whose server must give way. So each
//! server times its own writes, and tells the others in its answers to heartbeats and pre-votes.
//!
//! - A leader hands over only if a quorum of the other voters has much faster disks.
//! - The election timeout does not run while a vote is on its way to a disk.
//! - A server drops out of Raft only if its disk has failed, or has hung for so long that no
//!   client waits for the write any more.
//!
//! None of this affects safety, because it only changes when elections take place.

use std::collections::BTreeSet;

use quorate_core::NodeId;
use raft::{INVALID_ID, StateRole, eraftpb::MessageType};

use super::{Body, ELECTION_TICKS, Replica, convert::RaftMessage};

/// Ticks from which one disk write counts as slow.
const SLOW_WRITE_TICKS: u64 = 20;
/// Ticks after which a write is overdue. A disk counts as slow once it has spent this long on
/// consecutive slow writes, so a single short stall is no fault.
const OVERDUE_TICKS: u64 = 60;
/// Ticks after which a write counts as hanging.
const HANG_TICKS: u64 = 400;
/// Like [`HANG_TICKS`], for a write of the leader's snapshot, whose duration grows with the data.
const INSTALL_HANG_TICKS: u64 = 1200;
/// Ticks after a slow write at which an idle server writes again, to learn whether its disk is
/// still slow.
const RECHECK_TICKS: u64 = 100;

/// The value of a heartbeat's `reject_hint` by which a leader says that it reads [`Latency`].
const READS_LATENCY: u64 = 1;

/// The recent write times of one server's disk, in ticks. All are 0 for a server of version 0.7,
/// which reports none.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Latency {
    /// How long the current write has taken so far. 0 if the disk is idle.
    current: u64,
    /// How long the last finished write took.
    last: u64,
    /// The total time of the finished writes since the last one that was not slow.
    slow_streak: u64,
}

impl Latency {
    pub(super) const fn is_overdue(self) -> bool {
        self.current >= OVERDUE_TICKS
    }

    pub(super) const fn is_slow(self) -> bool {
        let current = if self.current >= SLOW_WRITE_TICKS { self.current } else { 0 };
        self.slow_streak.saturating_add(current) >= OVERDUE_TICKS
    }

    /// How long this disk may need for a new write, which first waits for the one in progress.
    fn allowance(self) -> u64 {
        2 * self.current.max(self.last).min(HANG_TICKS)
    }

    fn finish_write(&mut self, ticks: u64) {
        self.last = ticks;
        self.slow_streak = if ticks >= SLOW_WRITE_TICKS { self.slow_streak + ticks } else { 0 };
    }
}

/// Whether this kind of message carries its sender's [`Latency`]. The fields for that are `index`,
/// `log_term` and `reject_hint`, which the `raft` crate ignores in these two kinds.
fn carries_latency(message: &RaftMessage) -> bool {
    message.is(MessageType::MsgHeartbeatResponse)
        || message.is(MessageType::MsgRequestPreVoteResponse)
}

impl Replica {
    /// Ticks for which the disk has had work and has finished none of it.
    fn write_wait(&self) -> u64 {
        if self.in_flight.is_empty() { 0 } else { self.now - self.written_at }
    }

    /// The write times of this server's disk. A snapshot from the leader does not count, because it
    /// takes long on a healthy disk, too.
    pub(super) fn latency(&self) -> Latency {
        let current = if self.is_installing() { 0 } else { self.write_wait() };
        Latency { current, ..self.finished_writes }
    }

    /// The write times of the server with this Raft ID, as it has last reported them.
    pub(super) fn latency_of(&self, id: u64) -> Latency {
        if id == self.identity.id {
            return self.latency();
        }
        self.latencies.get(&id).copied().unwrap_or_default()
    }

    /// Records that the disk has finished a batch of writes. A write that had to be repeated after
    /// errors says nothing about the disk's speed.
    pub(super) fn time_write(&mut self) {
        if self.failed_disks.contains(&self.identity.node) {
            self.finished_writes = Latency::default();
        } else if !self.in_flight.is_empty() && !self.is_installing() {
            self.finished_writes.finish_write(self.write_wait());
        }
        self.written_at = self.now;
    }

    /// The content of the packet for a Raft message, with this server's write times if it carries
    /// them.
    pub(super) fn raft_body(&self, mut message: RaftMessage) -> Body {
        if carries_latency(&message) {
            let Latency { current, last, slow_streak } = self.latency();
            message.index = current;
            message.log_term = last;
            message.reject_hint = slow_streak;
        } else if message.is_heartbeat() {
            message.reject_hint = READS_LATENCY;
        }
        Body::Raft(Box::new(message))
    }

    /// Whether an answer to `message` would hide an overdue write from a leader of version 0.7 or
    /// older. Such a leader takes an answer to its heartbeat as proof of a working disk, for
    /// example before it removes another server.
    pub(super) fn would_mislead(&self, message: &RaftMessage) -> bool {
        message.is_heartbeat()
            && message.reject_hint != READS_LATENCY
            && self.latency().is_overdue()
    }

    /// Records the write times of the sender of `message`, if it carries them.
    pub(super) fn note_latency(&mut self, message: &RaftMessage) {
        if carries_latency(message) {
            let latency = Latency {
                current: message.index,
                last: message.log_term,
                slow_streak: message.reject_hint,
            };
            self.latencies.insert(message.from, latency);
        }
        // This voter's disk has done its part. After a split vote, the candidate would otherwise
        // wait for it as long as an earlier stall has taken.
        let is_current = self.raft.as_ref().is_some_and(|raft| {
            raft.raft.state == StateRole::Candidate && raft.raft.term == message.term
        });
        if is_current && message.is(MessageType::MsgRequestVoteResponse) {
            self.latencies.remove(&message.from);
        }
    }

    /// Sets the servers, including this one, that are known to be unable to write to their disks.
    pub(crate) fn set_failed_disks(&mut self, servers: BTreeSet<NodeId>) {
        self.failed_disks = servers;
    }

    /// Whether the disk hangs, or has failed for some time. The server then ignores Raft messages,
    /// so that its queue of writes stops growing, and so that it steps down if it leads.
    pub(crate) fn is_stuck(&self) -> bool {
        let limit = if self.is_installing() {
            INSTALL_HANG_TICKS
        } else if self.failed_disks.contains(&self.identity.node) {
            OVERDUE_TICKS
        } else {
            HANG_TICKS
        };
        self.write_wait() >= limit
    }

    /// On the leader: the Raft IDs of the servers whose disks store nothing at the moment.
    pub(super) fn stalled_servers(&self) -> BTreeSet<u64> {
        let is_stalled = |id: u64, node: &NodeId| {
            self.latency_of(id).is_overdue() || self.failed_disks.contains(node)
        };
        let servers = self.state.servers().iter();
        servers.filter(|(id, s)| is_stalled(*id, &s.node)).map(|(id, _)| id).collect()
    }

    /// Whether it is time for a write that only measures the disk. Otherwise an idle server would
    /// need minutes to confirm that its disk is slow, or to notice that it has recovered.
    pub(super) fn is_recheck_due(&self) -> bool {
        self.finished_writes.slow_streak > 0
            && self.in_flight.is_empty()
            && self.now >= self.written_at + RECHECK_TICKS
    }

    /// Transfers the leadership if this leader's disk holds up faster servers, and steps down if
    /// the transfer takes longer than an election timeout. The successor may just be writing its
    /// vote then, so a second transfer could split the vote.
    pub(super) fn give_way_if_outpaced(&mut self) {
        if self.gives_way_at.is_none() && self.is_outpaced() {
            self.gives_way_at = Some(self.now + ELECTION_TICKS as u64);
            self.hand_over(None);
        }
        if self.gives_way_at.is_some_and(|at| self.now >= at)
            && let Some(raft) = &mut self.raft
        {
            let term = raft.raft.term;
            raft.raft.become_follower(term, INVALID_ID);
            self.settle();
        }
    }

    /// Whether this leader's write is overdue, and a quorum of the other voters would have finished
    /// it long ago. Those voters can elect a leader without this server's disk.
    fn is_outpaced(&self) -> bool {
        let own = self.latency();
        if !self.is_leader() || !own.is_overdue() {
            return false;
        }
        let is_faster = |id: u64, node: &NodeId| {
            Self::is_heard(&self.heard, id, self.now)
                && !self.failed_disks.contains(node)
                && own.current >= OVERDUE_TICKS + self.latency_of(id).allowance()
        };
        let servers = self.state.servers();
        let faster = servers.iter().filter(|(id, s)| s.is_voter && is_faster(*id, &s.node));
        2 * faster.count() > servers.voters().count()
    }

    /// Whether an election waits for a disk, so that this tick must not count towards the election
    /// timeout.
    ///
    /// A candidate writes its vote before it asks for others, and each voter writes its vote before
    /// it answers. If the timeout ran meanwhile, the candidate would always give up before the
    /// answers arrive. The candidate knows the voters' disks from their answers to its pre-vote.
    pub(super) fn election_awaits_disk(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        if raft.raft.leader_id != INVALID_ID {
            return false;
        }
        if !self.in_flight.is_empty() {
            return true;
        }
        let all = self.latencies.values().chain([&self.finished_writes]);
        let allowance = all.map(|latency| latency.allowance()).max().unwrap_or(0);
        raft.raft.state == StateRole::Candidate && self.now < self.voted_at + allowance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(writes: &[u64], current: u64) -> Latency {
        let mut latency = Latency { current, ..Latency::default() };
        for ticks in writes {
            latency.finish_write(*ticks);
        }
        latency
    }

    #[test]
    fn a_disk_is_slow_after_three_seconds_of_slow_writes() {
        assert!(!after(&[19; 100], 19).is_slow(), "a busy disk");
        assert!(!after(&[59, 0], 59).is_slow(), "two stalls");
        assert!(after(&[20, 20], 20).is_slow());
        assert!(after(&[], 60).is_slow());
        assert!(after(&[60], 0).is_slow());
        assert!(!after(&[400, 1], 0).is_slow(), "a recovered disk");
    }

    #[test]
    fn no_reported_time_overflows() {
        let huge = Latency { current: u64::MAX, last: u64::MAX, slow_streak: u64::MAX };
        assert!(huge.is_slow());
        assert_eq!(huge.allowance(), 2 * HANG_TICKS);
    }
}
