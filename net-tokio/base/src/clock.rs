//! The gossip driver's monotonic clock, and date formatting. The clock is a trait, so that tests
//! can use simulated time.

use std::{future::Future, time::Duration};

use jiff::Timestamp;
use quorate_core::Instant;

/// Formats a Unix time as a UTC date and time, like `2020-11-23` and `22:05:09`. Times beyond the
/// year 9999 are clamped.
pub fn date_and_time(since_epoch: Duration) -> (String, String) {
    let seconds = i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX);
    let time = Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    (time.strftime("%Y-%m-%d").to_string(), time.strftime("%H:%M:%S").to_string())
}

/// Formats seconds since 1970 as `2020-11-23T22:05:09Z`.
#[doc(hidden)]
pub fn timestamp(seconds: u64) -> String {
    let (date, time) = date_and_time(Duration::from_secs(seconds));
    format!("{date}T{time}Z")
}

/// A monotonic clock.
pub trait Clock: Clone + Send + Sync + 'static {
    /// The current time. It never goes back.
    fn now(&self) -> Instant;

    /// Waits until `now() >= at`. Returns at once if `at` is in the past.
    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send;
}

/// tokio's clock. It starts at zero when it is created.
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    origin: tokio::time::Instant,
}

impl TokioClock {
    /// Creates a clock that starts at zero.
    pub fn new() -> Self {
        Self { origin: tokio::time::Instant::now() }
    }
}

impl Default for TokioClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Instant {
        let ns = self.origin.elapsed().as_nanos();
        Instant::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
    }

    async fn sleep_until(&self, at: Instant) {
        let wait = Duration::from_nanos(at.as_nanos());
        match self.origin.checked_add(wait) {
            Some(at) => tokio::time::sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sleep_until_waits_for_the_given_time() {
        let clock = TokioClock::new();
        let start = clock.now();
        clock.sleep_until(start + Duration::from_millis(20)).await;
        assert!(clock.now() >= start + Duration::from_millis(20));
        clock.sleep_until(start).await;
    }
}
