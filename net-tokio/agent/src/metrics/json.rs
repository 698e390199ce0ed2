//! Metrics in Consul's JSON.

use std::{collections::BTreeMap, time::Duration};

use quorate_base::clock::date_and_time;
use serde::Serialize;

use super::snapshot::{OF_PAIRS, PREFIX, Snapshot, labels};
use crate::servers::{Summary, Value};

impl Snapshot {
    /// All metrics. `now` is the time since 1970, `uptime` the time since the agent started.
    pub fn to_json(&self, now: Duration, uptime: Duration) -> MetricsJson {
        let name = |n: &str| format!("{PREFIX}.{n}");
        let mut gauges: Vec<_> = self
            .gauges
            .iter()
            .map(|(n, v)| GaugeJson { name: name(n), value: *v, labels: Labels::new() })
            .collect();
        gauges.extend(self.members.iter().map(|(status, n)| GaugeJson {
            name: name("members"),
            value: *n as u64,
            labels: Labels::from([("status", status.as_str().to_owned())]),
        }));
        let uptime_s = uptime.as_secs_f64().max(1.0);
        let counters =
            self.counters.iter().map(|(n, count)| CounterJson::new(name(n), *count, uptime_s));
        let (mut counters, mut samples) = (Vec::from_iter(counters), Vec::new());
        for (name, _, value) in &self.named {
            let (name, labels) = ((*name).to_owned(), Labels::new());
            match value {
                Value::Gauge(value) => gauges.push(GaugeJson { name, value: *value, labels }),
                Value::Counter(n) => counters.push(CounterJson::new(name, *n, uptime_s)),
                Value::Summary(s) => samples.push(SampleJson::new(name, s, uptime_s)),
            }
        }
        for (counter, _, value) in OF_PAIRS {
            counters.extend(self.pairs.iter().map(|pair| CounterJson {
                labels: labels(pair).map(|(label, text)| (label, text.to_owned())).into(),
                ..CounterJson::new(name(counter), value(pair), uptime_s)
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

/// A counter in Consul's format, which treats it as a series of samples with the value 1.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CounterJson {
    name: String,
    count: u64,
    /// Average per second since the agent started.
    rate: f64,
    sum: u64,
    min: u8,
    max: u8,
    mean: u8,
    stddev: u8,
    labels: Labels,
}

impl CounterJson {
    fn new(name: String, count: u64, uptime_s: f64) -> Self {
        let one = u8::from(count > 0);
        let rate = count as f64 / uptime_s;
        let labels = Labels::new();
        Self { name, count, rate, sum: count, min: one, max: one, mean: one, stddev: 0, labels }
    }
}

/// Times in milliseconds since the agent started, in Consul's format.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SampleJson {
    name: String,
    count: u64,
    rate: f64,
    sum: f64,
    min: f64,
    max: f64,
    mean: f64,
    stddev: f64,
    labels: Labels,
}

impl SampleJson {
    fn new(name: String, s: &Summary, uptime_s: f64) -> Self {
        Self {
            name,
            count: s.count,
            rate: s.sum / uptime_s,
            sum: s.sum,
            min: s.min,
            max: s.max,
            mean: s.mean(),
            stddev: s.deviation(),
            labels: Labels::new(),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MetricsJson {
    timestamp: String,
    gauges: Vec<GaugeJson>,
    points: [u8; 0],
    counters: Vec<CounterJson>,
    samples: Vec<SampleJson>,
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
