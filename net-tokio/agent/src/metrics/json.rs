//! Metrics in Consul's JSON.

use std::{collections::BTreeMap, time::Duration};

use quorate_base::clock::date_and_time;
use serde::Serialize;

use super::snapshot::{PREFIX, Snapshot};
use crate::samples::{Aggregate, Value};

impl Snapshot {
    /// All metrics. `now` is the time since 1970, `uptime` the time since the agent started.
    ///
    /// As in Consul, counters and samples cover the last finished interval, or the first one while
    /// it lasts. Their field `Total` covers the time since the agent started.
    pub fn to_json(&self, now: Duration, uptime: Duration) -> MetricsJson {
        let name = |n: &str| format!("{PREFIX}.{n}");
        let gauge = |name, value| GaugeJson { name, value, labels: Labels::new() };
        let mut gauges = Vec::from_iter(self.gauges.iter().map(|(n, v)| gauge(name(n), *v)));
        gauges.extend(self.members.iter().map(|(status, n)| GaugeJson {
            labels: Labels::from([("status", status.as_str().to_owned())]),
            ..gauge(name("members"), *n as u64)
        }));
        let interval = self.interval.as_deref();
        let length = interval.map_or(uptime, |interval| interval.length);
        let counters = self.totals().map(|counter| {
            let growth = match interval {
                Some(interval) => interval.growth.get(&counter.key()).copied().unwrap_or(0),
                None => counter.total,
            };
            SeriesJson {
                name: counter.name,
                interval: AggregateJson::of_counter(growth, length),
                labels: owned(counter.labels),
                total: AggregateJson::of_counter(counter.total, uptime),
            }
        });
        let mut samples = Vec::new();
        for (name, _, value) in &self.named {
            let labels = owned(self.label_of(name));
            let name = (*name).to_owned();
            match value {
                Value::Gauge(value) => gauges.push(GaugeJson { name, value: *value, labels }),
                Value::Counter(_) => {}
                Value::Summary(all) => {
                    let total = all.total();
                    let recent = if interval.is_some() { all.last_interval() } else { total };
                    samples.push(SeriesJson {
                        name,
                        interval: AggregateJson::of_samples(recent, length),
                        labels,
                        total: AggregateJson::of_samples(total, uptime),
                    });
                }
            }
        }
        let timestamp = utc_text(interval.map_or(now.saturating_sub(uptime), |last| last.began));
        MetricsJson { timestamp, gauges, points: [], counters: counters.collect(), samples }
    }
}

fn owned<'a>(labels: impl IntoIterator<Item = (&'static str, &'a str)>) -> Labels {
    labels.into_iter().map(|(label, text)| (label, text.to_owned())).collect()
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

/// A counter, or a series of samples.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SeriesJson<T> {
    name: String,
    #[serde(flatten)]
    interval: AggregateJson<T>,
    labels: Labels,
    total: AggregateJson<T>,
}

/// The samples of some period, in Consul's format.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct AggregateJson<T> {
    count: u64,
    /// The sum per second.
    rate: f64,
    sum: T,
    min: T,
    max: T,
    mean: T,
    stddev: T,
}

fn per_second(sum: f64, period: Duration) -> f64 {
    sum / period.as_secs_f64().max(1.0)
}

impl AggregateJson<u64> {
    /// Converts a counter to Consul's format, in which each increment is a sample with the value 1.
    fn of_counter(count: u64, period: Duration) -> Self {
        let one = u64::from(count > 0);
        let rate = per_second(count as f64, period);
        Self { count, rate, sum: count, min: one, max: one, mean: one, stddev: 0 }
    }
}

impl AggregateJson<f64> {
    fn of_samples(samples: Aggregate, period: Duration) -> Self {
        let Aggregate { count, sum, min, max, .. } = samples;
        let rate = per_second(sum, period);
        Self { count, rate, sum, min, max, mean: samples.mean(), stddev: samples.deviation() }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MetricsJson {
    timestamp: String,
    gauges: Vec<GaugeJson>,
    points: [u8; 0],
    counters: Vec<SeriesJson<u64>>,
    samples: Vec<SeriesJson<f64>>,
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
