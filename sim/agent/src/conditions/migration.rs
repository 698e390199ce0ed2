//! What a live migration adds to the time bounds of requests that quorate forwards to Consul.
//!
//! Until the migration has finished, these invariants differ:
//!
//! - `unavailable`, `no-quorum` and `failover-time` apply on hosts that have moved to quorate,
//!   while Consul has a leader. A slow Consul adds 6 s to the time bound, and 20 s are added once
//!   the operator has asked for a handover.
//! - `stale-read` applies on moved hosts, and needs a leader in both clusters. Only quorate's
//!   leader can confirm that Consul still owns the data.
//! - `fencing-token` demands that `LockIndex` grows, also across the handover. Conditional writes
//!   are refused, because Consul lacks them.
//! - `quiet-log` lets the leader warn of an aborted handover, and of a copy that has failed because
//!   Consul was down.

use std::time::Duration;

use super::DETECTION;

/// The longest delay that the step `consul-slow` adds before a write, and again after it.
pub(crate) const CONSUL_DELAY: Duration = Duration::from_secs(3);
/// The longest time for which a handover from Consul holds requests back.
const HANDOVER_TIME: Duration = Duration::from_secs(20);

/// The true state of Consul, and how far the operator has got with the migration.
#[derive(Debug, Default)]
pub(crate) struct Migration {
    /// The last time at which Consul had no leader.
    down_at: Option<Duration>,
    /// The last time at which Consul delayed writes.
    slow_at: Option<Duration>,
    /// Whether an operator has asked for a handover.
    pub(crate) may_hand_over: bool,
    /// Requests that begin before this time may go to Consul. It is zero without a migration.
    pub(crate) forwards_until: Duration,
}

impl Migration {
    pub(crate) const fn update(&mut self, now: Duration, has_leader: bool, is_slow: bool) {
        if !has_leader {
            self.down_at = Some(now);
        }
        if is_slow {
            self.slow_at = Some(now);
        }
    }

    /// The extra time that a request which `began` then may take. `None` if it may fail.
    pub(crate) fn allowance(&self, began: Duration) -> Option<Duration> {
        if began >= self.forwards_until {
            return Some(Duration::ZERO);
        }
        if self.down_at >= Some(began) {
            return None;
        }
        let mut time = Duration::ZERO;
        if self.slow_at >= Some(began) {
            time += 2 * CONSUL_DELAY;
        }
        if self.may_hand_over {
            time += HANDOVER_TIME;
        }
        Some(time)
    }

    /// Whether a warning reports a refused or interrupted handover, or a recent outage of Consul.
    pub(crate) fn explains(&self, line: &str, now: Duration) -> bool {
        let was_down = self.down_at.is_some_and(|at| now < at + DETECTION);
        let is_explained = self.may_hand_over && line.contains("migration: handover aborted")
            || was_down && line.contains("migration: copy failed");
        is_explained && now < self.forwards_until
    }
}
