//! The clock by which KV keys expire.
//!
//! The state has deadlines in wall-clock time, so that they survive restarts and snapshots. A
//! running server measures time with its monotonic clock, so a clock step moves no deadline closer
//! or further away.
//!
//! - After a step, the leader *rebases*: one entry gives every key its remaining TTL again, by the
//!   new wall clock. That entry is an ordinary write, which version 0.4.0 applies as well.
//! - Followers take the leader's time from the timestamps of writes with a TTL. So a new leader
//!   continues with the time of the previous one, whatever its own wall clock says.
//! - A snapshot may hide a rebase from its receiver, so its parts carry the leader's time.
//! - A server may start with a wrong wall clock, and no write may follow. So heartbeats carry the
//!   leader's time, too, in the field `log_term`, which the `raft` crate ignores in them.

use super::{Replica, Ticket, convert::RaftMessage};
use crate::state::{Command, Op, Verb};

/// Smallest difference between two clocks that counts as a step, in milliseconds.
pub(crate) const MIN_STEP_MS: u64 = 1000;
/// The start of 2025. A host whose wall clock shows an earlier time has not set it yet.
const EARLIEST_WALL_MS: u64 = 1_735_689_600_000;
/// Ticks without a leader after which a follower counts as disconnected. The entries that it gets
/// next may be old, so their timestamps do not show the current time.
const DISCONNECTED_TICKS: u64 = 40;
/// Ticks with a leader after which a reconnected follower is assumed to know the current commit
/// index, and thus which entries it has missed.
const RECONNECTED_TICKS: u64 = 20;
/// Maximum size of the log entry that rewrites all deadlines after a clock step (a rebase). A
/// larger rebase is skipped, and the deadlines stay relative to the clock before the step.
const MAX_REBASE_BYTES: usize = 16 << 20;
/// Upper bound on the encoded size of one operation of a rebase, without its key.
const OP_BYTES: usize = 24;

/// The time at which another leader has written a key with a TTL.
#[derive(Debug)]
struct LeaderTimestamp {
    timestamp: u64,
    /// Whether the entry was written a moment ago, so that it shows the leader's current time.
    is_recent: bool,
}

/// The clock against which the deadlines of KV keys are compared. Times are in milliseconds.
#[derive(Debug, Default)]
pub(super) struct ExpiryClock {
    pub(super) wall: u64,
    monotonic: u64,
    /// What to add to the monotonic time to get [`ExpiryClock::now`]. While this is `None`, the
    /// wall clock is used directly.
    offset: Option<u64>,
    /// The index of the entry with which this leader last rewrote all key deadlines after a clock
    /// step (a rebase), and the previous `offset`, to go back to if the entry is lost.
    rebase: Option<(u64, Option<u64>)>,
    /// Whether this leader has not rewritten the deadlines after a clock step, because the log
    /// entry would be too large.
    is_rebase_skipped: bool,
    /// The latest timestamp from another leader, until `advance` has adjusted the offset to it.
    timestamp: Option<LeaderTimestamp>,
    /// The leader's time in the latest heartbeat, until `advance` has adjusted the offset to it.
    heartbeat: Option<u64>,
    /// Whether a heartbeat has replaced the time that the wall clock showed at the server's start.
    has_leader_time: bool,
    ticks_without_leader: u64,
    /// Ticks since this server was last disconnected or paused.
    connected_ticks: u64,
    /// Log entries up to this index may be old, because this server may have missed them while it
    /// was disconnected.
    backlog_end: u64,
    /// The last log index at startup. An entry up to here that records a clock step must not shift
    /// `offset` when it is replayed, because the wall clock was read after that step.
    replay_end: u64,
}

impl ExpiryClock {
    /// The time with which deadlines are compared.
    pub(super) fn now(&self) -> u64 {
        self.offset.map_or(self.wall, |offset| self.monotonic.wrapping_add(offset))
    }

    const fn set(&mut self, now: u64) {
        self.offset = Some(now.wrapping_sub(self.monotonic));
    }

    /// Records the index of the last log entry at the server's start.
    pub(super) const fn start_after(&mut self, index: u64) {
        self.replay_end = index;
    }

    /// Takes a reading of the host's clocks.
    pub(super) fn advance(&mut self, wall: u64, monotonic: u64) {
        if monotonic >= self.monotonic.saturating_add(MIN_STEP_MS) {
            // The process was paused. Packets have queued up meanwhile, so their timestamps must
            // not count as recent.
            self.connected_ticks = 0;
        }
        self.wall = wall;
        self.monotonic = monotonic;
        if self.offset.is_none() && wall >= EARLIEST_WALL_MS {
            self.set(wall);
        }
        self.follow_heartbeat();
        let Some(LeaderTimestamp { timestamp, is_recent }) = self.timestamp.take() else { return };
        let now = self.now();
        if !is_recent || self.connected_ticks == 0 {
            // A delayed timestamp is only a lower bound on the leader's current time. Use the
            // earlier of the expiry clock and the wall clock that is not below this bound, or else
            // the bound itself, so that no key expires early.
            let possible = [now, wall].into_iter().filter(|time| *time >= timestamp);
            self.set(possible.min().unwrap_or(timestamp));
        } else if timestamp > now || now - timestamp >= MIN_STEP_MS {
            self.set(timestamp);
        }
    }

    /// Only the first heartbeat sets this clock back, because a later one that shows an earlier
    /// time was merely delayed. If the first one was delayed, a later one corrects that.
    fn follow_heartbeat(&mut self) {
        let Some(time) = self.heartbeat.take() else { return };
        if self.connected_ticks <= RECONNECTED_TICKS {
            return;
        }
        if !self.has_leader_time || time > self.now() {
            self.install(time);
        }
        self.has_leader_time = true;
    }

    /// Takes the leader's time from the TTL operations in an entry that another leader has written,
    /// so that this clock can follow it.
    pub(super) fn observe(&mut self, index: u64, command: &Command) {
        let Command::Keys(ops) = command else { return };
        let mut timestamps = ops.iter().filter_map(|op| match op.verb {
            Verb::Expire { now_ms, .. } => Some(now_ms),
            _ => None,
        });
        let Some(first) = timestamps.next() else { return };
        self.heartbeat = None;
        // The first and last timestamp differ only in an entry that rewrites all deadlines after a
        // step of the leader's clock. Their difference is then the size of the step.
        let last = timestamps.next_back().unwrap_or(first);
        if index > self.replay_end {
            self.offset = self.offset.map(|offset| offset.wrapping_add(last.wrapping_sub(first)));
        }
        self.timestamp =
            Some(LeaderTimestamp { timestamp: last, is_recent: self.is_recent(index) });
    }

    /// Whether this entry, if it is applied now, was written a moment ago.
    const fn is_recent(&self, index: u64) -> bool {
        self.connected_ticks > RECONNECTED_TICKS && index > self.backlog_end
    }

    /// The clock offset that fits the key deadlines in the state at index `applied`. If a later log
    /// entry rewrites the deadlines for a clock step, this is the offset before the step.
    pub(super) fn offset_at(&self, applied: u64) -> Option<u64> {
        match self.rebase {
            Some((index, before)) if index > applied => before,
            _ => self.offset,
        }
    }

    /// The current time according to an offset from [`ExpiryClock::offset_at`].
    pub(super) const fn now_by(&self, offset: u64) -> u64 {
        self.monotonic.wrapping_add(offset)
    }

    /// Sets this clock to the leader's time, which was sent along with a snapshot or a heartbeat.
    pub(super) fn install(&mut self, now: u64) {
        self.timestamp = None;
        self.heartbeat = None;
        if self.now().abs_diff(now) >= MIN_STEP_MS {
            self.set(now);
        }
    }

    /// Restores the offset from before a clock step, if the entry that rewrites the deadlines for
    /// the step is not applied yet. Called when the term or the role changes, because the entry may
    /// then never be committed.
    pub(super) fn forget_rebase(&mut self, applied: u64) {
        self.offset = self.offset_at(applied);
        self.rebase = None;
    }
}

/// A short command in which [`ExpiryClock::observe`] finds the same times as in `command`.
pub(super) fn only_timestamps(command: &Command) -> Command {
    let Command::Keys(ops) = command else { return Command::Keys(Vec::new()) };
    let mut timed = ops.iter().filter(|op| matches!(op.verb, Verb::Expire { .. }));
    Command::Keys([timed.next(), timed.next_back()].into_iter().flatten().cloned().collect())
}

impl Replica {
    /// Passes the current wall and monotonic time to the expiry clock. Returns that clock's time,
    /// from which the TTL of a new write counts. All are in milliseconds.
    pub(crate) fn set_clocks(&mut self, wall: u64, monotonic: u64) -> u64 {
        self.clock.advance(wall, monotonic);
        self.clock.now()
    }

    /// The time that fits the deadlines at this leader's commit index. `None` if no key has a
    /// deadline, or if a committed entry may still move the clock.
    pub(super) fn time_for_heartbeat(&self) -> Option<u64> {
        let applied = self.state.index();
        let is_settled = applied == self.committed() && self.clock.timestamp.is_none();
        if !is_settled || self.state.keys().expiry().is_empty() {
            return None;
        }
        Some(self.clock.now_by(self.clock.offset_at(applied)?))
    }

    /// Takes the leader's time from a heartbeat, if this server has the same state as the leader
    /// had. Otherwise a rebase could lie between the two.
    pub(super) fn note_time_of_heartbeat(&mut self, heartbeat: &RaftMessage) {
        let is_current = heartbeat.term == self.term() && heartbeat.index == self.state.index();
        if is_current && heartbeat.log_term > 0 && self.clock.timestamp.is_none() {
            self.clock.heartbeat = Some(heartbeat.log_term);
        }
    }

    /// Whether this leader has not adjusted the deadlines of keys to a step of the wall clock,
    /// because they are too many for one log entry.
    pub const fn has_skipped_rebase(&self) -> bool {
        self.clock.is_rebase_skipped
    }

    /// Tracks which log entries have recent timestamps, and realigns the expiry clock with the wall
    /// clock after a step. If keys have deadlines, the leader rewrites them for that.
    pub(super) fn tick_clock(&mut self) {
        let has_leader = self.leader().is_some();
        let last = self.last().index;
        let is_leader = self.is_leader();
        let is_serving = self.is_serving();
        let is_held_up = self.is_held_up();
        let clock = &mut self.clock;
        clock.ticks_without_leader = if has_leader { 0 } else { clock.ticks_without_leader + 1 };
        clock.connected_ticks += u64::from(has_leader);
        if clock.ticks_without_leader > DISCONNECTED_TICKS {
            clock.connected_ticks = 0;
        }
        if clock.connected_ticks <= RECONNECTED_TICKS || is_held_up {
            clock.backlog_end = self.known_commit.max(last);
        }
        // A leader adjusts its clock only once its whole log is applied, because pending writes may
        // add or remove key deadlines.
        if is_leader && !(is_serving && self.state.index() == last) {
            return;
        }
        // If no key has a deadline, the expiry clock can jump to the wall clock. A lagging follower
        // must not jump: an entry that it still lacks may set a deadline by the old time, and that
        // entry's timestamp would be too old to correct the clock.
        let is_current = is_leader || (has_leader && clock.is_recent(self.state.index() + 1));
        if is_current && self.state.keys().expiry().is_empty() && self.received.is_none() {
            clock.set(clock.wall);
        }
        if is_leader && clock.now().abs_diff(clock.wall) >= MIN_STEP_MS {
            self.rebase();
        } else {
            clock.is_rebase_skipped = false;
        }
    }

    /// Proposes one entry that gives every key its remaining TTL again, by the wall clock. The
    /// first operation carries the time before the step, so that followers can compute the step's
    /// size.
    fn rebase(&mut self) {
        let before = self.clock.now();
        let wall = self.clock.wall;
        let expiry = self.state.keys().expiry();
        // Try only every `REVIEW_TICKS`: computing the entry's size below visits many deadlines,
        // and is repeated for as long as the entry is too large.
        if !self.now.is_multiple_of(super::REVIEW_TICKS) {
            return;
        }
        self.clock.is_rebase_skipped = exceeds_rebase(expiry.iter().map(|(key, _)| key.len()));
        if self.clock.is_rebase_skipped {
            return;
        }
        let ops = |now_ms: u64| {
            expiry.iter().map(move |(key, end)| Op {
                key: key.clone(),
                verb: Verb::Expire { after_ms: end.saturating_sub(before), now_ms },
            })
        };
        let command = Command::Keys(ops(before).take(1).chain(ops(wall)).collect());
        let index = self.last().index + 1;
        self.propose(Ticket::NONE, &command);
        if self.last().index >= index {
            self.clock.rebase = Some((index, self.clock.offset));
            self.clock.set(wall);
        }
    }
}

/// Whether keys of these lengths are too much for one entry. Stops counting at the limit.
fn exceeds_rebase(mut lengths: impl Iterator<Item = usize>) -> bool {
    let mut bytes = 0;
    lengths.any(|length| {
        bytes += length + OP_BYTES;
        bytes > MAX_REBASE_BYTES
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;
    const START: u64 = EARLIEST_WALL_MS + 1000 * HOUR;

    #[test]
    fn keys_beyond_the_limit_of_a_rebase_are_not_visited() {
        let mut lengths = std::iter::repeat_n(MAX_REBASE_BYTES / 4 - OP_BYTES, 100);
        assert!(!exceeds_rebase(lengths.clone().take(4)));
        assert!(exceeds_rebase(&mut lengths));
        assert_eq!(lengths.len(), 95);
    }

    /// The clock of a follower at [`START`].
    fn follower(is_connected: bool) -> ExpiryClock {
        let mut clock = ExpiryClock::default();
        clock.advance(START, 0);
        clock.connected_ticks = if is_connected { RECONNECTED_TICKS + 1 } else { 0 };
        clock
    }

    fn entry(timestamps: &[u64]) -> Command {
        let verbs = timestamps.iter().map(|at| Verb::Expire { after_ms: 1, now_ms: *at });
        Command::Keys(verbs.map(|verb| Op { key: "a".into(), verb }).collect())
    }

    #[test]
    fn a_follower_continues_with_the_time_of_its_leader() {
        let behind = START - HOUR;
        let ahead = START + HOUR;
        for (what, is_connected, timestamps, wall, expected) in [
            ("its own clock steps", true, &[][..], ahead, START),
            ("the leader is behind", true, &[behind], START, behind),
            ("the leader is ahead", false, &[ahead], START, ahead),
            ("an old entry", false, &[behind], START, START),
            ("an old entry, and its own clock steps", false, &[behind], ahead, START),
            ("it has missed a rebase", false, &[START, behind], START, behind),
            ("all clocks have stepped", false, &[START - 9, ahead - 9], ahead, ahead),
        ] {
            let mut clock = follower(is_connected);
            clock.observe(7, &entry(timestamps));
            clock.advance(wall, 0);
            assert_eq!(clock.now(), expected, "{what}");
        }
    }

    #[test]
    fn only_the_first_heartbeat_sets_the_clock_back() {
        let mut clock = follower(true);
        let leader = START - HOUR;
        let delayed = leader - 5000;
        for (time, expected) in [(delayed, delayed), (leader, leader), (delayed, leader)] {
            clock.heartbeat = Some(time);
            clock.advance(START, 0);
            assert_eq!(clock.now(), expected);
        }
    }

    #[test]
    fn a_clock_that_is_set_after_the_start_moves_no_deadline() {
        let mut clock = ExpiryClock::default();
        clock.advance(5000, 0);
        clock.advance(START, 50);
        assert_eq!(clock.now(), START);
    }

    #[test]
    fn the_time_of_a_snapshot_replaces_that_of_the_entries_before_it() {
        let mut clock = follower(true);
        clock.observe(7, &entry(&[START]));
        clock.install(START - HOUR);
        clock.advance(START, 0);
        assert_eq!(clock.now(), START - HOUR);
    }

    #[test]
    fn a_rebase_that_may_be_lost_is_taken_back() {
        for (applied, expected) in [(6, START), (7, START + HOUR)] {
            let mut clock = follower(true);
            clock.rebase = Some((7, clock.offset));
            clock.set(START + HOUR);
            clock.forget_rebase(applied);
            assert_eq!(clock.now(), expected);
        }
    }
}
