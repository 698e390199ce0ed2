//! A process that was stopped, or that gets too little CPU, must not blame other members for
//! packets that it did not read.
//!
//! The node notices such a delay because its timers fire late, and extends all deadlines by it. A
//! budget (the credit) limits the extensions, so that a node that is always late still detects
//! failed members in the end.

use core::time::Duration;

use crate::time::Instant;

/// Maximum total by which short delays may extend deadlines. This credit refills by half a second
/// per second.
const MAX_DELAY_CREDIT: Duration = Duration::from_secs(30);
/// A token bucket that limits how often a long delay is excused as a pause of the process: the cost
/// of one pause, and the bucket's size. It refills by one second per second.
const PAUSE_CREDIT: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(64));

#[derive(Debug, Default)]
pub(crate) struct Delays {
    /// The used part of [`MAX_DELAY_CREDIT`], as of `updated`.
    spent: Duration,
    updated: Instant,
    pause_spent: Duration,
    pause_updated: Instant,
    /// Whether `PAUSE_CREDIT` was used up. No delay then counts as a pause until the credit has
    /// refilled completely.
    always_late: bool,
}

impl Delays {
    /// By how much to extend all deadlines after a timer has fired `delay` late: the whole delay,
    /// or as much credit as is left.
    pub(crate) fn extension(&mut self, now: Instant, delay: Duration) -> Duration {
        self.spent = self.spent.saturating_sub(now.since(self.updated) / 2);
        self.updated = now;
        let granted = delay.min(MAX_DELAY_CREDIT - self.spent);
        self.spent += granted;
        granted
    }

    /// Whether to excuse a long delay as a pause of this process, which uses up some of
    /// `PAUSE_CREDIT`. Returns `false` if long delays are so frequent that the credit has run out.
    pub(crate) fn is_pause(&mut self, now: Instant) -> bool {
        let (cost, max) = PAUSE_CREDIT;
        self.pause_spent = self.pause_spent.saturating_sub(now.since(self.pause_updated));
        self.pause_updated = now;
        self.always_late &= !self.pause_spent.is_zero();
        self.always_late |= self.pause_spent + cost > max;
        if !self.always_late {
            self.pause_spent += cost;
        }
        !self.always_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECS: fn(u64) -> Duration = Duration::from_secs;

    #[test]
    fn delays_extend_deadlines_until_the_credit_is_used_up() {
        let now = Instant::ZERO + SECS(100);
        let mut d = Delays::default();
        let granted = [20, 20, 1].map(|delay| d.extension(now, SECS(delay)).as_secs());
        assert_eq!(granted, [20, 10, 0]);
        assert_eq!(d.extension(now + SECS(8), SECS(20)), SECS(4), "half of the time that passed");
        assert_eq!(
            d.extension(now + SECS(1000), SECS(60)),
            MAX_DELAY_CREDIT,
            "no more is saved up"
        );
    }

    #[test]
    fn a_process_that_is_always_late_has_no_pauses() {
        let mut now = Instant::ZERO + SECS(100);
        let mut d = Delays::default();
        let mut pauses = 0;
        for _ in 0..100 {
            now = now + SECS(2);
            pauses += u32::from(d.is_pause(now));
        }
        assert!((30..70).contains(&pauses), "{pauses}");
        assert!(d.is_pause(now + SECS(64)), "the credit is full again");
    }
}
