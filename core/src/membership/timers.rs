//! The node's timers. Each has one deadline. After the process was stalled, all are postponed.

use alloc::collections::{BTreeMap, BTreeSet};
use core::time::Duration;

use super::spread::Topic;
use crate::{command::JoinId, identity::NodeId, stream::StreamId, time::Instant, wire::Cookie};

/// A timer. The order decides which of two timers with equal deadlines fires first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Start the next regular probe.
    Probe,
    /// Repeat an unanswered ping.
    ProbeRepeat(Cookie),
    /// A direct ping got no ack in time: try indirect pings and a TCP connection.
    ProbeLate(Cookie),
    /// Report that a probe for another member got no answer.
    ProbeNack(Cookie),
    /// Fail the probe of a member that has missed a heartbeat early, if nothing has reached it.
    ProbeSilent(Cookie),
    /// End a probe.
    ProbeEnd(Cookie),
    /// Begin a census of this node's successors in the ring, or take its next step.
    Census,
    /// Gossip an unconfirmed suspicion, which the suspected member has had time to refute.
    PassOn(NodeId),
    /// Probe a suspected member once more.
    FinalProbe(NodeId),
    /// Ask a member directly whether it runs, before it is listed as failed.
    DirectCheck(NodeId),
    /// A direct check was not answered in time.
    DirectCheckEnd(NodeId),
    /// A suspicion was not refuted in time.
    Suspicion(NodeId),
    /// Start the next gossip round.
    Gossip(Topic),
    /// After a burst of changes, compare digests with a random member.
    Settle,
    /// Start the periodic exchange of member lists with a random member.
    FullSync,
    /// Contact a failed member.
    Reconnect,
    /// Check whether this node is isolated, because it has heard no member for too long.
    Isolation,
    /// Remove members that have been gone for long.
    Reap,
    /// Save the members to contact after a restart.
    SavePeers,
    /// Contact members that were saved by an earlier run.
    Rejoin,
    /// After a leave, contact further members of the former cluster.
    Comeback,
    /// Try a join again.
    Join(JoinId),
    /// Send the member list to the agents that had to wait because many joined at the same time.
    JoinStorm,
    /// Learn the next members of the saved list that the other side of this stream has confirmed.
    Resume(StreamId),
    /// A stream has reached its timeout.
    Stream(StreamId),
    /// A stream does not connect: open another one beside it.
    Hedge(StreamId),
    /// Choose the members that watch this node for failure (observers), and connect to them.
    Observers,
    /// The heartbeat of a member that this node watches is overdue.
    Overdue(NodeId),
    /// Send a keep-alive on the connections to this node's observers.
    KeepAlive,
    /// Resend this node's leave to the members that have not confirmed it.
    Leave,
    /// Stop waiting for confirmations of this node's leave.
    LeaveEnd,
    /// Send this node's bootstrap state to servers again.
    Bootstrap,
    /// Retry the removal of a gossip key on the members that refused because it was still in use.
    Keyring,
    /// Publish changes of own services and checks.
    Publish,
    /// Compare the catalog with that of a member whose digest differed.
    Compare,
    /// Try the first comparison of the catalog again.
    CatchUp,
    /// List the next owners of records in a comparison of large catalogs.
    ListTops(StreamId),
    /// Forget the next tombstones of a large removal.
    Tombstones,
    /// Check the signatures of the next stored members.
    Recheck,
    /// Apply a changed verifier to the records of the next owners.
    ReviewRecords,
    /// Compare the catalog with that of a member of this node's own choice.
    AuditRecords,
    /// After a restart, stop waiting for the previously known members to come back.
    Restart,
    /// Begin or end a roll call, which pings some members to find out whether this node is cut off.
    RollCall,
    /// Stop treating a member as just back from a partition (`Standing::Returned`).
    Returned(NodeId),
    /// Mark a member as down in the saved copy of the catalog, so that a restart remembers it.
    Down(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    due: BTreeSet<(Instant, Timer)>,
    deadlines: BTreeMap<Timer, Instant>,
}

impl Timers {
    /// The deadline of a timer, if it is set.
    pub(crate) fn deadline(&self, t: Timer) -> Option<Instant> {
        self.deadlines.get(&t).copied()
    }

    /// Sets or moves a deadline.
    pub(crate) fn set(&mut self, t: Timer, at: Instant) {
        if let Some(old) = self.deadlines.insert(t, at) {
            self.due.remove(&(old, t));
        }
        self.due.insert((at, t));
        debug_assert_eq!(self.due.len(), self.deadlines.len());
    }

    /// Sets a deadline unless the timer is running.
    pub(crate) fn set_if_idle(&mut self, t: Timer, at: Instant) {
        if self.deadline(t).is_none() {
            self.set(t, at);
        }
    }

    /// Sets a deadline, unless the timer already has an earlier one.
    pub(crate) fn set_earlier(&mut self, t: Timer, at: Instant) {
        if self.deadline(t).is_none_or(|old| at < old) {
            self.set(t, at);
        }
    }

    pub(crate) fn stop(&mut self, t: Timer) {
        if let Some(old) = self.deadlines.remove(&t) {
            self.due.remove(&(old, t));
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The next deadline.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.due.first().map(|x| x.0)
    }

    /// Takes one timer that is due.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<Timer> {
        if self.next()? > now {
            return None;
        }
        let (_, t) = self.due.pop_first()?;
        self.deadlines.remove(&t);
        Some(t)
    }

    /// Extends all deadlines.
    pub(crate) fn shift(&mut self, by: Duration) {
        for at in self.deadlines.values_mut() {
            *at = *at + by;
        }
        self.due = self.deadlines.iter().map(|(t, at)| (*at, *t)).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOSSIP: Timer = Timer::Gossip(Topic::Membership);

    #[test]
    fn a_timer_has_one_deadline_and_fires_in_order() {
        let s = |n| Instant::ZERO + Duration::from_secs(n);
        let mut t = Timers::default();
        t.set(Timer::Probe, s(5));
        t.set(GOSSIP, s(3));
        t.set(Timer::Probe, s(2));
        t.set_if_idle(GOSSIP, s(1));
        t.set_earlier(GOSSIP, s(4));
        assert_eq!(t.next(), Some(s(2)));
        t.shift(Duration::from_secs(10));
        assert_eq!(t.pop(s(11)), None);
        assert_eq!(t.pop(s(20)), Some(Timer::Probe));
        assert_eq!(t.next(), Some(s(13)));
        t.stop(GOSSIP);
        assert_eq!((t.pop(s(99)), t.next()), (None, None));
    }
}
