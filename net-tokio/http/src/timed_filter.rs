//! Limits the time that a `?filter=` takes to evaluate, for all elements of a reply together.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde::Serialize;
use serde_json::Value;
use store::text::filter::Filter;
use tokio::time::Instant;

use crate::error::ApiError;

const MAX_TIME: Duration = Duration::from_secs(2);
/// Evaluation time per list element that does not count towards `MAX_TIME`, so that a cheap filter
/// never times out, however long the list is.
const FREE_TIME: Duration = Duration::from_micros(10);
/// When a filter runs on the event loop instead of a worker thread, its limits are divided by this
/// number, because it delays all other requests.
const EVENT_LOOP_DIVISOR: u64 = 1000;
/// Limit on the filter's size times the length of a text that it matches with a regular expression.
/// A match cannot be interrupted, and its worst-case time grows with that product.
const MAX_MATCH_COST: u64 = 16 << 30;
/// The largest element, as JSON, that a filter evaluates. An instance can be far larger than its
/// records, because each of its checks repeats its tags.
const MAX_ELEMENT_BYTES: u64 = 8 << 20;

/// Discards up to this many bytes, and then fails.
struct Room(u64);

impl io::Write for Room {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0 = self.0.checked_sub(data.len() as u64).ok_or(io::ErrorKind::FileTooLarge)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A filter with its remaining evaluation time. Once the time is used up, nothing matches.
#[derive(Debug)]
pub(crate) struct TimedFilter {
    filter: Arc<Filter>,
    bytes: usize,
    max_text_bytes: u64,
    max_element_bytes: u64,
    nanos_left: AtomicU64,
}

impl TimedFilter {
    /// Wraps a filter, with none of its time limit used yet. `bytes` is the filter's size in
    /// memory.
    pub(super) fn new(filter: Filter, bytes: usize) -> Self {
        Self::with_share(Arc::new(filter), bytes, 1)
    }

    fn with_share(filter: Arc<Filter>, bytes: usize, divisor: u64) -> Self {
        let max_text_bytes = MAX_MATCH_COST / divisor / bytes.max(1) as u64;
        let nanos_left = AtomicU64::new(MAX_TIME.as_nanos() as u64 / divisor);
        let max_element_bytes = MAX_ELEMENT_BYTES / divisor;
        Self { filter, bytes, max_text_bytes, max_element_bytes, nanos_left }
    }

    /// Copies the filter and resets its time limit, for another attempt at computing the response.
    pub(super) fn renewed(&self, is_on_event_loop: bool) -> Self {
        let divisor = if is_on_event_loop { EVENT_LOOP_DIVISOR } else { 1 };
        Self::with_share(Arc::clone(&self.filter), self.bytes, divisor)
    }

    pub(super) fn has_time(&self) -> bool {
        self.nanos_left.load(Relaxed) > 0
    }

    pub(super) fn matches(&self, element: &Value) -> bool {
        let start = Instant::now();
        let left = self.nanos_left.load(Relaxed);
        let spent = || start.elapsed().saturating_sub(FREE_TIME).as_nanos() as u64;
        let may_compare = |bytes: usize| bytes as u64 <= self.max_text_bytes && spent() < left;
        let result = self.filter.try_match(element, &may_compare);
        self.nanos_left.store(result.map_or(0, |_| left.saturating_sub(spent())), Relaxed);
        result == Some(true)
    }

    /// Converts an element to JSON, and returns whether it matches. An element that is too large
    /// uses up the time.
    pub(super) fn accepts(&self, element: &impl Serialize) -> bool {
        if !self.has_time() || serde_json::to_writer(Room(self.max_element_bytes), element).is_err()
        {
            self.nanos_left.store(0, Relaxed);
            return false;
        }
        serde_json::to_value(element).is_ok_and(|element| self.matches(&element))
    }

    /// Fails if the filter has run out of time, because matching elements may then be missing.
    pub(super) fn check(&self) -> Result<(), ApiError> {
        if self.has_time() {
            return Ok(());
        }
        Err(ApiError::Parameter(format!(
            "the filter is too slow for this data; the limit is {} s, so use fewer comparisons \
             and smaller regular expressions, on elements of at most {} MiB",
            MAX_TIME.as_secs(),
            MAX_ELEMENT_BYTES >> 20
        )))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store::text::filter::{Field, Kind};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_element_above_the_limit_fails_the_attempt() {
        let filter = Filter::parse("Name != a", &[Field("Name", Kind::Text)]).unwrap();
        let on_thread = TimedFilter::new(filter, 256);
        let on_loop = on_thread.renewed(true);
        let large = json!({ "Name": "x".repeat(10_000) });
        assert!(on_loop.accepts(&json!({ "Name": "b" })));
        assert!(!on_loop.accepts(&large) && on_loop.check().is_err());
        assert!(on_thread.accepts(&large) && on_thread.check().is_ok());
    }
}
