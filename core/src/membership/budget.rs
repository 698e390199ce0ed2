//! The rate limit for anti-entropy. A large cluster needs one, because some update is always on its
//! way there, so digests always differ, and a comparison takes time in proportion to the cluster's
//! size.

use core::time::Duration;

use crate::time::Instant;

/// The minimum time between two comparisons grows by this much per compared entry (a member, or an
/// owner of catalog records). For 100,000 entries it is 10 s.
const INTERVAL_PER_ENTRY: Duration = Duration::from_micros(100);
/// Size of the token bucket: the number of comparisons that may run without a wait after an idle
/// time.
const BURST: u32 = 8;

/// A token bucket.
#[derive(Debug, Default)]
pub(super) struct ComparisonBudget {
    /// When the bucket is full again.
    full_at: Instant,
    /// The earliest time at which the rate limit allows the next comparison.
    pub(super) next: Instant,
}

impl ComparisonBudget {
    /// Charges the bucket for a comparison of this many entries.
    pub(super) fn spend(&mut self, now: Instant, entries: usize) {
        let interval = INTERVAL_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX);
        self.full_at = self.full_at.max(now) + interval;
        self.next = now + self.full_at.since(now).saturating_sub(interval * (BURST - 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_clusters_wait() {
        let per_minute = |members| {
            let mut budget = ComparisonBudget::default();
            let tries = (0..1200).map(|n| Instant::ZERO + Duration::from_millis(50) * n);
            tries
                .filter(|&now| {
                    let is_allowed = now >= budget.next;
                    if is_allowed {
                        budget.spend(now, members);
                    }
                    is_allowed
                })
                .count()
        };
        assert_eq!([500, 100_000].map(per_minute), [1200, 13]);
    }
}
