//! Limits the time that a `?filter=` takes to evaluate, for all elements of a reply together.

use std::{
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
/// An element may take this time without counting, so that a long list needs no faster filter.
const FREE_TIME: Duration = Duration::from_micros(10);
/// On the event loop, the limits are smaller by this factor.
const EVENT_LOOP_DIVISOR: u64 = 1000;
/// Maximum product of the size of a filter and the length of a text for a regular expression. A
/// match cannot be interrupted, and its worst case grows with that product.
const MAX_MATCH_COST: u64 = 16 << 30;

/// A filter with the time that it has left. Without time, nothing matches.
#[derive(Debug)]
pub(crate) struct TimedFilter {
    filter: Arc<Filter>,
    bytes: usize,
    max_text_bytes: u64,
    nanos_left: AtomicU64,
}

impl TimedFilter {
    /// `bytes`: the size of the filter.
    pub(super) fn new(filter: Filter, bytes: usize) -> Self {
        Self::with_share(Arc::new(filter), bytes, 1)
    }

    fn with_share(filter: Arc<Filter>, bytes: usize, divisor: u64) -> Self {
        let max_text_bytes = MAX_MATCH_COST / divisor / bytes.max(1) as u64;
        let nanos_left = AtomicU64::new(MAX_TIME.as_nanos() as u64 / divisor);
        Self { filter, bytes, max_text_bytes, nanos_left }
    }

    /// The same filter with the time of a new attempt.
    pub(super) fn renewed(&self, is_on_event_loop: bool) -> Self {
        let divisor = if is_on_event_loop { EVENT_LOOP_DIVISOR } else { 1 };
        Self::with_share(Arc::clone(&self.filter), self.bytes, divisor)
    }

    pub(super) fn has_time(&self) -> bool {
        self.nanos_left.load(Relaxed) > 0
    }

    pub(super) fn matches(&self, element: &Value) -> bool {
        let (start, left) = (Instant::now(), self.nanos_left.load(Relaxed));
        let spent = || start.elapsed().saturating_sub(FREE_TIME).as_nanos() as u64;
        let may_compare = |bytes: usize| bytes as u64 <= self.max_text_bytes && spent() < left;
        let result = self.filter.try_match(element, &may_compare);
        self.nanos_left.store(result.map_or(0, |_| left.saturating_sub(spent())), Relaxed);
        result == Some(true)
    }

    /// The same for an element that is not JSON yet.
    pub(super) fn accepts(&self, element: &impl Serialize) -> bool {
        serde_json::to_value(element).is_ok_and(|element| self.matches(&element))
    }

    /// Fails if the time is over, so that elements may be missing.
    pub(super) fn check(&self) -> Result<(), ApiError> {
        if self.has_time() {
            return Ok(());
        }
        Err(ApiError::Parameter(format!(
            "the filter is too slow for this data; the limit is {} s, so use fewer comparisons \
             and smaller regular expressions",
            MAX_TIME.as_secs()
        )))
    }
}
