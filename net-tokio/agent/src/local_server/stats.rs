//! What the metrics say about the store. Names that begin with `consul` are Consul's, and mean the
//! same as there.

use std::{
    collections::VecDeque,
    path::PathBuf,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_host::{fs, sync::Lock as _};
use store::{
    replica::{Progress, Replica, Role, TICK},
    server::Overload,
};
use tokio::{sync::watch, time::Instant};

/// Age at which a timing sample no longer counts for a summary's quantiles.
const SAMPLE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of recent timing samples from which a summary's quantiles are computed.
const MAX_SAMPLES: usize = 1024;

/// Collects the durations of an operation for a summary metric.
#[derive(Debug, Default)]
pub(crate) struct Times(Mutex<Summary>);

/// Statistics of an operation's durations since the agent started, in milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) count: u64,
    pub(crate) sum: f64,
    squares: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
    latest: VecDeque<(Instant, f64)>,
}

impl Times {
    pub(crate) fn add(&self, time: Duration) {
        let ms = time.as_secs_f64() * 1000.0;
        let mut s = self.0.locked();
        (s.min, s.max) = if s.count == 0 { (ms, ms) } else { (s.min.min(ms), s.max.max(ms)) };
        s.count += 1;
        s.sum += ms;
        s.squares += ms * ms;
        if s.latest.len() == MAX_SAMPLES {
            s.latest.pop_front();
        }
        s.latest.push_back((Instant::now(), ms));
    }
}

impl Summary {
    pub(crate) fn mean(&self) -> f64 {
        self.sum / (self.count as f64).max(1.0)
    }

    pub(crate) fn deviation(&self) -> f64 {
        let mean = self.mean();
        (self.squares / (self.count as f64).max(1.0) - mean * mean).max(0.0).sqrt()
    }

    /// The quantile `part` (0 to 1) of the recent values, or NaN if there are none.
    pub(crate) fn quantile(&self, part: f64) -> f64 {
        let recent = self.latest.iter().filter(|(at, _)| at.elapsed() < SAMPLE_TTL);
        let mut values: Vec<f64> = recent.map(|(_, ms)| *ms).collect();
        values.sort_by(f64::total_cmp);
        let last = values.len().saturating_sub(1);
        values.get((part * last as f64).round() as usize).copied().unwrap_or(f64::NAN)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Gauge(u64),
    Counter(u64),
    /// Times in milliseconds.
    Summary(Box<Summary>),
}

/// A metric's name, help text and value.
pub(crate) type Metric = (&'static str, &'static str, Value);

/// The counters and timings of the local Raft server, for the metrics.
#[derive(Debug, Default)]
pub struct StoreStats {
    /// The database file. Its size is read when metrics are requested, so as not to slow writes.
    pub(crate) file: OnceLock<PathBuf>,
    /// Writes to the log by this server as leader.
    pub(crate) writes: AtomicU64,
    pub(crate) commits: Times,
    pub(crate) disk_writes: Times,
    pub(crate) overload: Mutex<Overload>,
    contacts: Times,
    /// How often this server became a follower, a candidate and the leader.
    roles: [AtomicU64; 3],
    now: Mutex<ServerGauges>,
    progress: Mutex<Option<Progress>>,
    /// The results of scheduled snapshots. `None` if none are scheduled.
    snapshots: Mutex<Option<SnapshotStats>>,
    /// The Raft index of the last snapshot restore. It is 0 during a live migration, whose imports
    /// from Consul must not count as restores.
    pub(crate) restored: watch::Sender<u64>,
    /// During a live migration: whether Consul's servers are healthy, and how many may fail.
    consul: Mutex<Option<(bool, u64)>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SnapshotStats {
    /// The time of the last successful snapshot, in seconds since 1970.
    pub(crate) last_success: u64,
    pub(crate) failures: u64,
}

/// The server's role and gauges as of its last tick.
#[derive(Debug, Default)]
struct ServerGauges {
    role: Option<Role>,
    gauges: Vec<Metric>,
}

impl StoreStats {
    /// Updates the gauges from the local Raft replica. `replica` is `None` while Raft is not
    /// running.
    pub(crate) fn look(&self, replica: Option<&Replica>) {
        let mut now = self.now.locked();
        let role = replica.and_then(Replica::role);
        if let Some(new) = role
            && role != now.role
        {
            self.roles[new as usize].fetch_add(1, Ordering::Relaxed);
        }
        now.role = role;
        let is_ready = replica.is_some_and(Replica::is_ready);
        let ready = "whether this server follows a leader or leads, and has all its data";
        let leads = role == Some(Role::Leader);
        now.gauges = vec![
            ("quorate.store_ready", ready, Value::Gauge(is_ready.into())),
            // Report this gauge even before Raft runs, because some tools expect it as soon as the
            // agent's HTTP API answers.
            ("consul.server.isLeader", "whether this server leads", Value::Gauge(leads.into())),
        ];
        let Some(replica) = replica else { return };
        let restored = if replica.state().is_migrating() { 0 } else { replica.state().restored() };
        self.restored.send_if_modified(|last| std::mem::replace(last, restored) != restored);
        let mut gauge = |name, help, value| now.gauges.push((name, help, Value::Gauge(value)));
        gauge("quorate.store_behind", "entries that this server still needs", replica.behind());
        gauge("quorate.store_term", "number of the latest election", replica.term());
        let applied = replica.state().index();
        gauge("consul.raft.applied_index", "last entry that was applied", applied);
        gauge("consul.raft.last_index", "last entry of the log", replica.last().index);
        if let Some((is_healthy, tolerance)) = replica.fitness() {
            let consul = *self.consul.locked();
            let (is_consul_healthy, limit) = consul.unwrap_or((true, u64::MAX));
            let healthy = "whether all servers are alive and have the latest data";
            gauge("consul.autopilot.healthy", healthy, (is_healthy && is_consul_healthy).into());
            let help = "number of servers that may fail before writes stop";
            gauge("consul.autopilot.failure_tolerance", help, limit.min(tolerance as u64));
            if consul.is_some() {
                let help = "whether the servers of Consul are healthy, while it has the data";
                gauge("quorate.migration_consul_healthy", help, is_consul_healthy.into());
            }
        }
        for ticks in replica.silences() {
            self.contacts.add(TICK * u32::try_from(ticks).unwrap_or(u32::MAX));
        }
    }

    /// Sets Consul's health and failure tolerance during a live migration, or clears them.
    #[doc(hidden)]
    pub fn set_consul_health(&self, health: Option<(bool, u64)>) {
        *self.consul.locked() = health;
    }

    /// Records the progress of the Raft log. `replica` is `None` while it does not run.
    pub(crate) fn set_progress(&self, replica: Option<&Replica>) {
        *self.progress.locked() = replica.and_then(Replica::progress);
    }

    /// The progress of this server's Raft log, or `None` if it has no log.
    pub fn progress(&self) -> Option<Progress> {
        *self.progress.locked()
    }

    pub(crate) fn update_snapshots(&self, update: impl FnOnce(&mut SnapshotStats)) {
        update(self.snapshots.locked().get_or_insert_default());
    }

    pub(crate) fn snapshots(&self) -> Option<SnapshotStats> {
        *self.snapshots.locked()
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let count = |c: &AtomicU64| Value::Counter(c.load(Ordering::Relaxed));
        let times = |t: &Times| Value::Summary(Box::new(t.0.locked().clone()));
        let mut all = self.now.locked().gauges.clone();
        let file = self.file.get().and_then(|file| fs::metadata(file).ok());
        let bytes = Value::Gauge(file.map_or(0, |file| file.len));
        let [follower, candidate, leader] = &self.roles;
        let mut add = |name, help, value| all.push((name, help, value));
        add("quorate.store_file_bytes", "size of the store's file", bytes);
        add("consul.raft.apply", "writes to the log by this server as leader", count(&self.writes));
        add("consul.raft.state.follower", "how often it became a follower", count(follower));
        add("consul.raft.state.candidate", "how often it called an election", count(candidate));
        add("consul.raft.state.leader", "how often it was elected", count(leader));
        let help = "ms until a majority had a write of this leader";
        add("consul.raft.commitTime", help, times(&self.commits));
        let help = "ms to write entries to this server's disk";
        add("consul.raft.leader.dispatchLog", help, times(&self.disk_writes));
        let help = "ms since this leader last heard from each follower";
        add("consul.raft.leader.lastContact", help, times(&self.contacts));
        let overload = *self.overload.locked();
        let help = "size of the writes that wait for room in this leader's log";
        add("quorate.store_backlog_bytes", help, Value::Gauge(overload.waiting_bytes as u64));
        let help = "requests above limits.request_limits";
        add("consul.rpc.rate_limit.exceeded", help, Value::Counter(overload.above_limits));
        if let Some(SnapshotStats { last_success, failures }) = *self.snapshots.locked() {
            let help = "Unix time of the last scheduled snapshot that was saved and copied";
            add("quorate.snapshot_last_success", help, Value::Gauge(last_success));
            let help = "failed attempts to save or copy a scheduled snapshot";
            add("quorate.snapshot_failures", help, Value::Counter(failures));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_summarised() {
        let times = Times::default();
        assert!(times.0.locked().quantile(0.5).is_nan());
        (1..=2000).for_each(|ms| times.add(Duration::from_millis(ms)));
        let s = times.0.locked().clone();
        assert_eq!((s.count, s.min, s.max), (2000, 1.0, 2000.0));
        assert!((s.mean() - 1000.5).abs() < 0.01 && (s.deviation() - 577.35).abs() < 0.01);
        // Quantiles cover only the latest 1024 values.
        assert!((s.quantile(0.5) - 1489.0).abs() < 1.0 && s.quantile(1.0) == s.max);
    }
}
