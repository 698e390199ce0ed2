//! Cuts time into the intervals that counters and samples cover in JSON.
//!
//! The agent ends each interval by itself, and no request does. So all collectors see the same
//! values, however often they ask.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quorate_host::{clock::since_epoch, sync::Lock as _};
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::snapshot::{Snapshot, Sources};
use crate::{
    handle::AgentHandle,
    samples::{Interval, Value},
};

/// The length of an interval, as in Consul.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);

/// Ends an interval every `INTERVAL`, until the agent stops.
pub async fn keep(handle: AgentHandle, sources: Sources) {
    let mut began = Instant::now();
    let mut ticks = interval_at(began + INTERVAL, INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut earlier_totals = HashMap::new();
    loop {
        let began_since_epoch = since_epoch();
        ticks.tick().await;
        let Some(stats) = handle.stats().await else { return };
        handle.gossip_samples.queued_events.add(stats.activity.queued_events as f64);
        let snapshot = Snapshot::without_gauges(&handle, &stats, &sources);
        for (_, _, value) in &snapshot.named {
            if let Value::Summary(samples) = value {
                samples.end_interval();
            }
        }
        let totals: HashMap<_, _> = snapshot.totals().map(|c| (c.key(), c.total)).collect();
        let growth = growth(&earlier_totals, &totals);
        earlier_totals = totals;
        let length = std::mem::replace(&mut began, Instant::now()).elapsed();
        let interval = Interval { began: began_since_epoch, length, growth };
        *handle.metrics_interval.locked() = Some(Arc::new(interval));
    }
}

/// The counters that have risen, and by how much.
fn growth(earlier: &HashMap<u64, u64>, now: &HashMap<u64, u64>) -> HashMap<u64, u64> {
    let growth = |(key, total): (&u64, &u64)| {
        let earlier = earlier.get(key).copied().unwrap_or(0);
        // The counters of an evicted pair of services begin again at 0.
        (*key, total.checked_sub(earlier).unwrap_or(*total))
    };
    now.iter().map(growth).filter(|(_, growth)| *growth > 0).collect()
}
