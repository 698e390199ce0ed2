//! Metrics in Consul's JSON.

use std::{collections::BTreeMap, time::Duration};

use quorate_base::clock::date_and_time;
use serde::Serialize;

use super::snapshot::{OF_PAIRS, PREFIX, Snapshot, labels};
use crate::local_server::stats::{Summary, Value};

impl Snapshot {
    /// All metrics. `now` is the time since 1970, `uptime` the time since the agent started.
    pub fn to_json(&self, now: Duration, uptime: Duration) -> MetricsJson {
        let name = |n: &str| format!("{PREFIX}.{n}");
        let gauge = |name, value| GaugeJson { name, value, labels: Labels::new() };
        let mut gauges = Vec::from_iter(self.gauges.iter().map(|(n, v)| gauge(name(n), *v)));
        gauges.extend(self.members.iter().map(|(status, n)| GaugeJson {
            labels: Labels::from([("status", status.as_str().to_owned())]),
            ..gauge(name("members"), *n as u64)
        }));
        let uptime_s = uptime.as_secs_f64().max(1.0);
        let counters =
            self.counters.iter().map(|(n, count)| SampleJson::counter(name(n), *count, uptime_s));
        let mut counters = Vec::from_iter(counters);
        let mut samples = Vec::new();
        for (name, _, value) in &self.named {
            let name = (*name).to_owned();
            match value {
                Value::Gauge(value) => gauges.push(gauge(name, *value)),
                Value::Counter(n) => counters.push(SampleJson::counter(name, *n, uptime_s)),
                Value::Summary(s) => samples.push(SampleJson::times(name, s, uptime_s)),
            }
        }
        for (counter, _, value) in OF_PAIRS {
            counters.extend(self.pairs.iter().map(|pair| SampleJson {
                labels: labels(pair).map(|(label, text)| (label, text.to_owned())).into(),
                ..SampleJson::counter(name(counter), value(pair), uptime_s)
            }));
        }
        MetricsJson { timestamp: utc_text(now), gauges, points: [], counters, samples }
    }
}

/// Formats the time since 1970 as `2020-11-23 22:05:09 +0000 UTC`.
fn utc_text(since_epoch: Duration) -> String {
    let (date, time) = date_and_time(since_epoch);
    format!("{date} {time} +0000 UTC")
}

type Labels = BTreeMap<&'static str, String>;

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GaugeJson {
    name: String,
    value: u64,
    labels: Labels,
}

/// A series of samples since the agent started, in Consul's format.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SampleJson<T> {
    name: String,
    count: u64,
    /// The sum per second.
    rate: f64,
    sum: T,
    min: T,
    max: T,
    mean: T,
    stddev: T,
    labels: Labels,
}

impl SampleJson<u64> {
    /// Converts a counter to Consul's format, in which each increment is a sample with the value 1.
    fn counter(name: String, count: u64, uptime_s: f64) -> Self {
        let one = u64::from(count > 0);
        let rate = count as f64 / uptime_s;
        let labels = Labels::new();
        Self { name, count, rate, sum: count, min: one, max: one, mean: one, stddev: 0, labels }
    }
}

impl SampleJson<f64> {
    /// Converts a summary of durations in milliseconds.
    fn times(name: String, s: &Summary, uptime_s: f64) -> Self {
        let Summary { count, sum, min, max, .. } = *s;
        let rate = sum / uptime_s;
        let mean = s.mean();
        let stddev = s.deviation();
        Self { name, count, rate, sum, min, max, mean, stddev, labels: Labels::new() }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MetricsJson {
    timestamp: String,
    gauges: Vec<GaugeJson>,
    points: [u8; 0],
    counters: Vec<SampleJson<u64>>,
    samples: Vec<SampleJson<f64>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_formatted() {
        for (secs, text) in [
            (0, "1970-01-01 00:00:00 +0000 UTC"),
            (951_782_399, "2000-02-28 23:59:59 +0000 UTC"),
            (951_782_400, "2000-02-29 00:00:00 +0000 UTC"),
            (1_606_169_109, "2020-11-23 22:05:09 +0000 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 +0000 UTC"),
        ] {
            assert_eq!(utc_text(Duration::from_secs(secs)), text);
        }
    }
}
