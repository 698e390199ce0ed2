//! Waits for a condition, with a timeout.

use std::{
    thread,
    time::{Duration, Instant},
};

const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// The time until the next check of a condition that has been false for `waited`.
///
/// Many checks start a process. If they kept their pace while an agent takes seconds to notice a
/// failure, they would take the CPU from the agents of all tests.
fn pause(waited: Duration) -> Duration {
    (waited / 4).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
}

/// Calls `look` until it returns a value. Returns the value and the time it took.
///
/// # Panics
/// If `look` still fails after `within`. The message contains `what` and the last error.
pub(crate) fn until<T>(
    what: &str,
    within: Duration,
    mut look: impl FnMut() -> Result<T, String>,
) -> (T, Duration) {
    let start = Instant::now();
    loop {
        match look() {
            Ok(value) => return (value, start.elapsed()),
            Err(why) if start.elapsed() > within => {
                panic!("{what}: timeout after {within:?}; last state: {why}")
            }
            Err(_) => thread::sleep(pause(start.elapsed())),
        }
    }
}

/// Waits until `holds` returns `true`. Returns the time it took.
///
/// # Panics
/// If `holds` is still false after `within`. The message contains `what`.
pub(crate) fn eventually(
    what: &str,
    within: Duration,
    mut holds: impl FnMut() -> bool,
) -> Duration {
    until(what, within, || holds().then_some(()).ok_or_else(|| "the condition is false".into())).1
}
