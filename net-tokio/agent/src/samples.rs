//! The values that other modules record for the metrics. The module `metrics` reads them.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_host::sync::Lock as _;
use tokio::time::Instant;

/// Age at which a sample no longer counts for quantiles.
const SAMPLE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of recent samples from which quantiles are computed.
const MAX_SAMPLES: usize = 1024;

/// A metric's name, help text and value.
pub(crate) type Metric = (&'static str, &'static str, Value);

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Gauge(u64),
    Counter(u64),
    Summary(Samples),
}

/// Statistics of any number of samples, in constant memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Aggregate {
    pub(crate) count: u64,
    pub(crate) sum: f64,
    squares: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Aggregate {
    pub(crate) fn of(value: f64) -> Self {
        Self { count: 1, sum: value, squares: value * value, min: value, max: value }
    }

    /// The statistics of these samples together with `more`, which must not be empty.
    pub(crate) fn and(self, more: Self) -> Self {
        if self.count == 0 {
            return more;
        }
        Self {
            count: self.count + more.count,
            sum: self.sum + more.sum,
            squares: self.squares + more.squares,
            min: self.min.min(more.min),
            max: self.max.max(more.max),
        }
    }

    pub(crate) fn mean(&self) -> f64 {
        self.sum / (self.count as f64).max(1.0)
    }

    pub(crate) fn deviation(&self) -> f64 {
        let mean = self.mean();
        (self.squares / (self.count as f64).max(1.0) - mean * mean).max(0.0).sqrt()
    }
}

/// The samples of a metric with quantiles. Times are in milliseconds. Clones share their samples.
#[derive(Clone, Debug, Default)]
pub(crate) struct Samples(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    total: Aggregate,
    open_interval: Aggregate,
    last_interval: Aggregate,
    latest: VecDeque<(Instant, f64)>,
}

pub(crate) fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

impl Samples {
    pub(crate) fn add(&self, value: f64) {
        self.add_batch(Aggregate::of(value), value);
    }

    pub(crate) fn add_time(&self, time: Duration) {
        self.add(milliseconds(time));
    }

    /// Adds many samples for the price of one. Only `example` counts for the quantiles.
    pub(crate) fn add_batch(&self, batch: Aggregate, example: f64) {
        let now = Instant::now();
        let mut recorded = self.0.locked();
        recorded.total = recorded.total.and(batch);
        recorded.open_interval = recorded.open_interval.and(batch);
        let latest = &mut recorded.latest;
        if latest.len() == MAX_SAMPLES || latest.front().is_some_and(|s| now - s.0 >= SAMPLE_TTL) {
            latest.pop_front();
        }
        latest.push_back((now, example));
    }

    /// Measures the time until the result is dropped.
    pub(crate) fn timer(&self) -> Timer<'_> {
        Timer { samples: self, began: Instant::now() }
    }

    pub(crate) fn metric(&self, name: &'static str, help: &'static str) -> Metric {
        (name, help, Value::Summary(self.clone()))
    }

    /// All samples since the agent started.
    pub(crate) fn total(&self) -> Aggregate {
        self.0.locked().total
    }

    /// The samples between the last two calls of [`Self::end_interval`].
    pub(crate) fn last_interval(&self) -> Aggregate {
        self.0.locked().last_interval
    }

    pub(crate) fn end_interval(&self) {
        let mut recorded = self.0.locked();
        recorded.last_interval = std::mem::take(&mut recorded.open_interval);
    }

    /// The quantiles `parts` (0 to 1) of the recent samples, or NaN if there are none.
    pub(crate) fn quantiles<const N: usize>(&self, parts: [f64; N]) -> [f64; N] {
        // Work on a copy, because DNS and gossip must not wait for the lock.
        let latest = self.0.locked().latest.clone();
        let now = Instant::now();
        let recent = latest.into_iter().filter(|(at, _)| now - *at < SAMPLE_TTL);
        let mut values = Vec::from_iter(recent.map(|(_, value)| value));
        values.sort_by(f64::total_cmp);
        let last = values.len().saturating_sub(1) as f64;
        parts.map(|part| values.get((part * last).round() as usize).copied().unwrap_or(f64::NAN))
    }
}

/// Adds its own lifetime to a metric.
#[doc(hidden)]
#[derive(Debug)]
#[must_use]
pub struct Timer<'a> {
    samples: &'a Samples,
    began: Instant,
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.samples.add_time(self.began.elapsed());
    }
}

/// The samples that the driver of a gossip pool records.
#[derive(Debug, Default)]
pub(crate) struct GossipSamples {
    pub(crate) probes: Samples,
    pub(crate) exchanges: Samples,
    pub(crate) rounds: Samples,
    pub(crate) coordinate_steps: Samples,
    pub(crate) queued_events: Samples,
}

/// The durations of requests that an agent answers without a server.
#[derive(Debug, Default)]
pub(crate) struct RequestSamples {
    pub(crate) domain_queries: Samples,
    pub(crate) reverse_queries: Samples,
    pub(crate) registrations: Samples,
    pub(crate) deregistrations: Samples,
}

/// A finished interval of the metrics in JSON.
#[derive(Debug)]
pub(crate) struct Interval {
    /// The start of the interval, as the time since 1970.
    pub(crate) began: Duration,
    pub(crate) length: Duration,
    /// By how much each counter has risen, by the hash of its name and labels.
    pub(crate) growth: HashMap<u64, u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn quantiles_cover_the_latest_samples_and_the_total_covers_all() {
        let samples = Samples::default();
        assert!(samples.quantiles([0.5])[0].is_nan());
        (1..=2000).for_each(|ms| samples.add_time(Duration::from_millis(ms)));
        let all = samples.total();
        assert_eq!((all.count, all.min, all.max), (2000, 1.0, 2000.0));
        assert!((all.mean() - 1000.5).abs() < 0.01 && (all.deviation() - 577.35).abs() < 0.01);
        let [median, highest] = samples.quantiles([0.5, 1.0]);
        assert!((median - 1489.0).abs() < 1.0 && highest == all.max);
        tokio::time::advance(SAMPLE_TTL).await;
        assert!(samples.quantiles([0.5])[0].is_nan());
    }

    #[test]
    fn an_interval_has_only_its_own_samples() {
        let samples = Samples::default();
        samples.add(9.0);
        samples.end_interval();
        let batch = Aggregate::of(2.0).and(Aggregate::of(4.0));
        samples.add_batch(batch, 4.0);
        assert_eq!(samples.last_interval(), Aggregate::of(9.0));
        samples.end_interval();
        assert_eq!(samples.last_interval(), batch);
        samples.end_interval();
        assert_eq!(samples.last_interval(), Aggregate::default());
        let all = samples.total();
        assert_eq!((all.count, all.sum, all.min, all.max), (3, 15.0, 2.0, 9.0));
    }
}
