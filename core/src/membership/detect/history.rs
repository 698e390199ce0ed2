//! Members that caused trouble lately get longer suspicion timeouts.
//!
//! A member that keeps failing and coming back (flapping) probably has a bad network. Longer
//! timeouts keep it from flooding the cluster with updates. A member that has recently refuted a
//! suspicion gets more time too, because it is probably just slow. Neither delays a proven exit.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::{identity::NodeId, time::Instant};

/// Each time this long passes without a new flap (a failure and return), one of a member's flaps is
/// forgotten. A refuted suspicion also marks a member as slow for this long.
const DECAY: Duration = Duration::from_secs(60);
/// Maximum number of flaps that count, so that a member's timeouts are back to normal within this
/// many times [`DECAY`].
const MAX_FLAPS: u32 = 6;
/// Maximum number of members in the history.
const MAX_MEMBERS: usize = 4096;

#[derive(Clone, Copy, Debug, Default)]
struct Trouble {
    flaps: u32,
    last_flap: Instant,
    refuted: Option<Instant>,
}

impl Trouble {
    /// How often the member has failed and come back, minus one for each `DECAY` since the last
    /// time.
    fn flaps(self, now: Instant) -> u32 {
        let quiet = now.since(self.last_flap).as_nanos() / DECAY.as_nanos();
        self.flaps.saturating_sub(u32::try_from(quiet).unwrap_or(u32::MAX))
    }

    fn is_slow(self, now: Instant) -> bool {
        self.refuted.is_some_and(|at| now.since(at) < DECAY)
    }
}

#[derive(Debug, Default)]
pub(crate) struct History(BTreeMap<NodeId, Trouble>);

impl History {
    fn entry(&mut self, now: Instant, id: NodeId) -> Option<&mut Trouble> {
        if self.0.len() >= MAX_MEMBERS && !self.0.contains_key(&id) {
            self.forget_old(now);
            if self.0.len() >= MAX_MEMBERS {
                return None;
            }
        }
        Some(self.0.entry(id).or_default())
    }

    /// Counts a flap: a member has come back after it had failed. Returns its number of recent
    /// flaps.
    pub(crate) fn came_back(&mut self, now: Instant, id: NodeId) -> u32 {
        self.entry(now, id).map_or(0, |t| {
            t.flaps = (t.flaps(now) + 1).min(MAX_FLAPS);
            t.last_flap = now;
            t.flaps
        })
    }

    /// Restarts the decay of a member's flaps, because it is suspected again.
    pub(crate) fn suspected(&mut self, now: Instant, id: NodeId) {
        if let Some(t) = self.0.get_mut(&id) {
            t.flaps = t.flaps(now);
            t.last_flap = now;
        }
    }

    /// Notes that a member has refuted a suspicion, so that it counts as slow for a while.
    pub(crate) fn refuted(&mut self, now: Instant, id: NodeId) {
        if let Some(t) = self.entry(now, id) {
            t.refuted = Some(now);
        }
    }

    /// How often a member has failed and come back lately, and whether it counts as slow because it
    /// has recently refuted a suspicion.
    pub(crate) fn of(&self, now: Instant, id: NodeId) -> (u32, bool) {
        self.0.get(&id).map_or((0, false), |t| (t.flaps(now), t.is_slow(now)))
    }

    pub(crate) fn forget_old(&mut self, now: Instant) {
        self.0.retain(|_, t| t.flaps(now) > 0 || t.is_slow(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u128) -> NodeId {
        NodeId::from_bytes(n.to_be_bytes())
    }

    #[test]
    fn one_flap_is_forgotten_per_minute_without_suspicion() {
        let mut h = History::default();
        let start = Instant::from_nanos(5);
        let counted: alloc::vec::Vec<u32> = (0..8).map(|_| h.came_back(start, id(1))).collect();
        assert_eq!(counted, [1, 2, 3, 4, 5, 6, 6, 6]);
        let flaps = |h: &History, minutes| h.of(start + DECAY * minutes, id(1)).0;
        assert_eq!([0, 1, 5, 6].map(|m| flaps(&h, m)), [6, 5, 1, 0]);
        h.suspected(start + DECAY, id(1));
        assert_eq!([1, 2].map(|m| flaps(&h, m)), [5, 4]);
        h.forget_old(start + DECAY * 6);
        assert!(h.0.is_empty());
    }

    #[test]
    fn a_refutation_counts_for_a_minute_and_the_history_is_limited() {
        let mut h = History::default();
        let start = Instant::from_nanos(5);
        h.refuted(start, id(1));
        assert!(h.of(start + Duration::from_secs(59), id(1)).1);
        assert!(!h.of(start + DECAY, id(1)).1);
        (0..2 * MAX_MEMBERS as u128).for_each(|n| h.refuted(start, id(n)));
        assert_eq!(h.0.len(), MAX_MEMBERS);
    }
}
