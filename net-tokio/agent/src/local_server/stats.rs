//! What the metrics say about the store. Names that begin with `consul` are Consul's, and mean the
//! same as there.

use std::{
    path::PathBuf,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_host::{fs, sync::Lock as _};
use store::{
    replica::{Progress, Replica, Role, TICK, Verdict},
    server::{Overload, Request},
    state::Command,
};
use tokio::sync::watch;

use crate::samples::{Metric, Samples, Value};

/// The counters and timings of the local Raft server, for the metrics.
#[derive(Debug, Default)]
pub struct StoreStats {
    /// The database file. Its size is read when metrics are requested, so as not to slow writes.
    pub(crate) file: OnceLock<PathBuf>,
    /// Writes to the log by this server as leader.
    pub(crate) writes: AtomicU64,
    pub(crate) commits: Samples,
    pub(crate) disk_writes: Samples,
    /// The durations of the disk writes that have log entries, and their numbers of entries.
    pub(crate) log_writes: Samples,
    pub(crate) log_batches: Samples,
    pub(crate) saturation: Samples,
    pub(crate) snapshot_installs: Samples,
    /// The time for loading the database, or else for installing the leader's last snapshot.
    pub(crate) last_restore: Mutex<Option<Duration>>,
    key_writes: Samples,
    transactions: Samples,
    acl_writes: Samples,
    pub(crate) overload: Mutex<Overload>,
    contacts: Samples,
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
    /// running. `gossiped` is the leader's verdict on the servers, and `log_age` the age of the
    /// oldest log entry.
    pub(crate) fn look(
        &self,
        replica: Option<&Replica>,
        gossiped: Option<&Verdict>,
        log_age: Option<Duration>,
    ) {
        let mut now = self.now.locked();
        let role = replica.and_then(Replica::role);
        if let Some(new) = role
            && role != now.role
        {
            self.roles[new as usize].fetch_add(1, Ordering::Relaxed);
            // Most elections begin and end between two ticks.
            if new == Role::Leader && now.role != Some(Role::Candidate) {
                self.roles[Role::Candidate as usize].fetch_add(1, Ordering::Relaxed);
            }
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
        if leads && let Some(age) = log_age {
            let help = "ms since the oldest entry of this leader's log was written";
            gauge("consul.raft.leader.oldestLogAge", help, age.as_millis() as u64);
        }
        let mut fitness = replica.fitness();
        // During a live migration, only the leader knows the health of Consul's servers.
        if !leads && is_ready && !replica.state().is_migrating() {
            fitness = gossiped.map(|verdict| replica.fitness_by(verdict));
        }
        if let Some((is_healthy, tolerance)) = fitness {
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
            self.contacts.add_time(TICK * u32::try_from(ticks).unwrap_or(u32::MAX));
        }
    }

    /// The metric for the duration of this kind of request, if there is one.
    pub(crate) fn samples_for(&self, request: &Request) -> Option<&Samples> {
        match request {
            Request::Write(command) if command.is_transaction() => Some(&self.transactions),
            Request::Write(Command::Keys(_)) => Some(&self.key_writes),
            // Users change ACLs with these methods. `seen` has the reports of agents.
            Request::Manage(manage)
                if matches!(manage.method.as_str(), "PUT" | "DELETE")
                    && manage.path.strip_prefix("/v1/acl/").is_some_and(|rest| rest != "seen") =>
            {
                Some(&self.acl_writes)
            }
            _ => None,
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

    pub(crate) fn gauges(&self) -> Vec<Metric> {
        let mut all = self.now.locked().gauges.clone();
        let mut add = |name, help, value| all.push((name, help, Value::Gauge(value)));
        let file = self.file.get().and_then(|file| fs::metadata(file).ok());
        let bytes = file.map_or(0, |file| file.len);
        add("quorate.store_file_bytes", "size of the store's file", bytes);
        let help = "size of the writes that wait for room in this leader's log";
        add("quorate.store_backlog_bytes", help, self.overload.locked().waiting_bytes as u64);
        if let Some(time) = *self.last_restore.locked() {
            let help = "ms to load the state from the disk, or from the leader's last snapshot";
            add("consul.raft.fsm.lastRestoreDuration", help, time.as_millis() as u64);
        }
        if let Some(snapshots) = self.snapshots() {
            let help = "Unix time of the last scheduled snapshot that was saved and copied";
            add("quorate.snapshot_last_success", help, snapshots.last_success);
        }
        all
    }

    pub(crate) fn counters_and_summaries(&self) -> Vec<Metric> {
        let count = |c: &AtomicU64| Value::Counter(c.load(Ordering::Relaxed));
        let times = |samples: &Samples| Value::Summary(samples.clone());
        let [follower, candidate, leader] = &self.roles;
        let mut all = Vec::new();
        let mut add = |name, help, value| all.push((name, help, value));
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
        let help = "ms to write a batch of log entries to this server's disk";
        add("consul.raft.boltdb.storeLogs", help, times(&self.log_writes));
        add("consul.raft.boltdb.logsPerBatch", "log entries in a batch", times(&self.log_batches));
        let help = "part of the time in which Raft's task is busy, from 0 to 1";
        add("consul.raft.thread.main.saturation", help, times(&self.saturation));
        let help = "ms to receive and install a snapshot of the leader";
        add("consul.raft.rpc.installSnapshot", help, times(&self.snapshot_installs));
        add("consul.kvs.apply", "ms for a write of one key", times(&self.key_writes));
        add("consul.txn.apply", "ms for a write of several operations", times(&self.transactions));
        add("consul.acl.apply", "ms for a change of the ACLs", times(&self.acl_writes));
        let above_limits = self.overload.locked().above_limits;
        let help = "requests above limits.request_limits";
        add("consul.rpc.rate_limit.exceeded", help, Value::Counter(above_limits));
        if let Some(snapshots) = self.snapshots() {
            let help = "failed attempts to save or copy a scheduled snapshot";
            add("quorate.snapshot_failures", help, Value::Counter(snapshots.failures));
        }
        all
    }
}
