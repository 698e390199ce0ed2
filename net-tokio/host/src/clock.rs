//! The wall clock. It can step either way, so timeouts use [`tokio::time::Instant`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::simulated::current;

/// The time by the clock of this host.
pub fn now() -> SystemTime {
    current().map_or_else(SystemTime::now, |host| host.now())
}

/// The time since 1970, or zero if the clock shows an earlier time.
pub fn since_epoch() -> Duration {
    now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The time since 1970 in milliseconds.
pub fn now_ms() -> u64 {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}
