//! Scheduled snapshots. Each server saves its own replica, so they need no token and no election,
//! and any one disk that survives has a backup.

mod directory;
mod note;
#[cfg(test)]
mod tests;

use std::{
    io,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use quorate_base::encryption::Recipients;
use quorate_catalog::{
    doctor::report::{
        Notice, NoticeKind,
        subject::{FIRST_DAY, SNAPSHOTS_ENCRYPTED, SNAPSHOTS_LOCAL},
    },
    record::CheckStatus,
    view::external,
};
use quorate_core::ClusterId;
use quorate_host::{clock, fs, thread::spawn_blocking};
use store::{
    archive::{ArchiveError, Extras},
    state::{Servers, State},
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{handle::AgentHandle, local_server::ReplicaCopy, services::run_program};
use directory::Series;
#[doc(hidden)]
pub use directory::SnapshotName;

/// What stands for the path of the snapshot in [`SnapshotConfig::command`].
pub const FILE_PLACEHOLDER: &str = "{}";
const DEFAULT_RETAIN: NonZeroUsize = NonZeroUsize::new(24).unwrap();
/// Time before a failed snapshot is retried, unless the snapshot interval is shorter.
const RETRY_BACKOFF: Duration = Duration::from_secs(60);
/// Time for a server to find a leader and to catch up, before that counts as a failure.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// `snapshots.command` may run for one snapshot interval, but at least for this long.
const MIN_COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// Time from a snapshot restore to the next scheduled snapshot. The delay lets that snapshot
/// include what is written just after a restore: the first server's tokens, and the external nodes
/// while a server has version 0.6.
const RESTORE_DELAY: Duration = Duration::from_secs(3);
/// Grace period in which `doctor` does not expect a new server to copy its snapshots elsewhere.
const SETUP_TIME: Duration = Duration::from_hours(24);

/// The settings in `snapshots`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotConfig {
    /// Whether this server saves snapshots on a schedule. `None` (not configured) means no.
    pub enabled: Option<bool>,
    /// Time between two snapshots.
    pub interval: Duration,
    /// Number of snapshots to keep.
    pub retain: NonZeroUsize,
    /// The directory for the snapshots. The default is `snapshots` in the data directory.
    pub dir: Option<PathBuf>,
    /// A program and its arguments, which copies each snapshot elsewhere.
    pub command: Vec<String>,
}

impl Default for SnapshotConfig {
    fn default() -> Self {
        let interval = Duration::from_secs(3600);
        Self { enabled: None, interval, retain: DEFAULT_RETAIN, dir: None, command: Vec::new() }
    }
}

impl SnapshotConfig {
    /// The directory for the snapshots, or `None` if none are saved.
    pub fn directory(&self, data_dir: Option<&Path>) -> Option<PathBuf> {
        if self.enabled != Some(true) {
            return None;
        }
        self.dir.clone().or_else(|| Some(data_dir?.join("snapshots")))
    }
}

#[derive(Debug, thiserror::Error)]
enum SnapshotError {
    #[error("this server has no leader, or has not caught up; see 'quorate why'")]
    NotReady,
    #[error("{}: {} (see the setting snapshots.dir)", .0.display(), .1)]
    Io(PathBuf, io::Error),
    #[error("{} has less than {} MiB free; free some space there", .0.display(), .1)]
    NoSpace(PathBuf, u64),
    #[error("{} does not read back: {} (check its disk)", .0.display(), .1)]
    Corrupt(PathBuf, ArchiveError),
    #[error("snapshots.command has failed for {}: {:?}", .0.display(), .1)]
    Command(PathBuf, String),
    #[error("internal error: {0}")]
    Panic(#[from] tokio::task::JoinError),
}

impl SnapshotError {
    /// Describes this failure for `quorate doctor`. Returns `None` for a missing leader, which
    /// `doctor` already reports separately.
    fn notice(&self) -> Option<Notice> {
        let why = match self {
            Self::NotReady => return None,
            // Omit the command's output, which may contain credentials.
            Self::Command(..) => "snapshots.command has failed".to_owned(),
            other => other.to_string(),
        };
        Some(Notice::new(NoticeKind::SnapshotFails, "", &why))
    }
}

/// Saves snapshots in `dir` on schedule, until the future is dropped.
pub async fn run(handle: AgentHandle, config: SnapshotConfig, dir: PathBuf) {
    let stats = &handle.local_server().stats;
    stats.update_snapshots(|_| {});
    let is_encrypted = !handle.snapshot_recipients.is_empty();
    let _encrypted =
        is_encrypted.then(|| handle.history().notices.hold(Notice::about(SNAPSHOTS_ENCRYPTED, "")));
    let backoff = config.interval.min(RETRY_BACKOFF);
    let mut schedule = Schedule {
        handle: &handle,
        config,
        dir,
        cluster: None,
        due: None,
        index: 0,
        pending: None,
    };
    let mut _held;
    loop {
        let result = schedule.advance().await;
        let notice = result.as_ref().err().and_then(SnapshotError::notice);
        _held = notice.map(|notice| handle.history().notices.hold(notice));
        match result {
            Ok(due) => schedule.wait(due).await,
            Err(error) => {
                tracing::error!(%error, "scheduled snapshot failed: {error}");
                stats.update_snapshots(|s| s.failures += 1);
                if !matches!(error, SnapshotError::NotReady) {
                    sleep(backoff).await;
                }
            }
        }
    }
}

/// Makes `quorate doctor` report, for as long as this future runs, that the snapshots are stored
/// only on the same disk as the data directory. Returns if that is not the case.
#[doc(hidden)]
pub async fn note_if_local(handle: AgentHandle, config: SnapshotConfig, data_dir: PathBuf) {
    if !config.command.is_empty() {
        return;
    }
    let Some(dir) = config.directory(Some(&data_dir)) else { return };
    let look = spawn_blocking(move || {
        // Guess whether the snapshots share the data directory's disk by comparing the sizes of the
        // two file systems. One of another size may be remote, so `doctor` does not warn of it.
        let size =
            |dir: &Path| dir.ancestors().find_map(|dir| Some(fs::disk_space(dir).ok()?.total));
        let created = fs::metadata(data_dir.join("node-id")).ok().and_then(|file| file.modified);
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let age = created.and_then(|time| clock::since_epoch().checked_sub(time));
        let is_same_disk = size(&dir) == size(&data_dir);
        is_same_disk.then_some(age.unwrap_or_default())
    });
    let Ok(Some(age)) = look.await else { return };
    let hold = |detail| handle.history().notices.hold(Notice::about(SNAPSHOTS_LOCAL, detail));
    if let Some(rest) = SETUP_TIME.checked_sub(age) {
        let _new = hold(FIRST_DAY);
        sleep(rest).await;
    }
    let _old = hold("");
    std::future::pending().await
}

struct Schedule<'a> {
    handle: &'a AgentHandle,
    config: SnapshotConfig,
    dir: PathBuf,
    /// The cluster ID, the `CLUSTER` part of the file name, and the Raft servers at the last
    /// snapshot. They tell whether the next snapshot comes from the same Raft log.
    cluster: Option<(ClusterId, u32, Servers)>,
    /// When to save the next snapshot. `None` until the directory has been read.
    due: Option<Instant>,
    /// The Raft index of the newest snapshot.
    index: u64,
    /// The path and Unix time of the newest snapshot, as long as `snapshots.command` has yet to
    /// succeed in copying it elsewhere.
    pending: Option<(PathBuf, Duration)>,
}

impl Schedule<'_> {
    /// Saves a snapshot if one is due, and runs `snapshots.command` if it has not yet succeeded for
    /// the newest one. Returns the time at which the next snapshot is due.
    async fn advance(&mut self) -> Result<Instant, SnapshotError> {
        let mut due = match self.due {
            Some(due) => due,
            None => self.resume().await?,
        };
        if due <= Instant::now() {
            due = self.save().await?;
        }
        self.due = Some(due);
        if let Some((file, time)) = &self.pending {
            self.run_command(file).await?;
            self.handle.local_server().stats.update_snapshots(|s| s.last_success = time.as_secs());
        }
        self.pending = None;
        Ok(due)
    }

    /// Waits until the next snapshot is due. A restore makes it due early, because no scheduled
    /// snapshot has the restored data yet.
    async fn wait(&mut self, due: Instant) {
        let mut restored = self.handle.local_server().stats.restored.subscribe();
        let saved = self.index;
        if timeout_at(due, restored.wait_for(|index| *index > saved)).await.is_ok() {
            sleep(RESTORE_DELAY.min(due.saturating_duration_since(Instant::now()))).await;
            self.due = Some(Instant::now());
        }
    }

    /// Computes when the next snapshot is due from the newest file of an earlier run, so that
    /// frequent restarts do not rotate old snapshots out. That run may have ended before
    /// `snapshots.command` finished, so the command is run on that file again.
    async fn resume(&mut self) -> Result<Instant, SnapshotError> {
        let (series, ..) = self.copy().await?;
        self.pending = spawn_blocking(move || series.newest()).await??;
        let name = self.pending.as_ref().and_then(|(file, _)| SnapshotName::parse(file));
        self.index = name.map_or(0, |name| name.index);
        let age = self.pending.as_ref().and_then(|(_, at)| clock::since_epoch().checked_sub(*at));
        let wait = age.map_or(Duration::ZERO, |age| self.config.interval.saturating_sub(age));
        Ok(Instant::now() + wait)
    }

    /// Copies this server's Raft state for a snapshot, and chooses the series of files to add it
    /// to. Waits until the server has caught up with a leader, so that an outage does not replace
    /// good snapshots with stale ones.
    async fn copy(&mut self) -> Result<(Series, Box<State>, Extras), SnapshotError> {
        let info = &self.handle.info;
        let handle = &self.handle;
        let current = async {
            loop {
                // Retry until the agent CAs can be read, because `init -restore` needs them. They
                // are unreadable while ACLs are being turned on.
                if let Some(copy) = handle.local_server().copy_replica().await
                    && let Some(agent_cas) = handle.agent_cas().export_agent_cas().await
                    && !(agent_cas.is_empty() && handle.own_host().is_enrolled())
                {
                    return (copy, Extras { agent_cas, ..Extras::default() });
                }
            }
        };
        let (ReplicaCopy { cluster, last_index, state }, extras) =
            timeout(READY_TIMEOUT, current).await.map_err(|_| SnapshotError::NotReady)?;
        let servers = state.servers().clone();
        let (first, is_known) = match &self.cluster {
            Some((id, number, last)) if *id == cluster => (*number, last.share_log(&servers)),
            _ => {
                let digits = format!("{:.8}", cluster.to_string());
                (u32::from_str_radix(&digits, 16).unwrap_or(0), false)
            }
        };
        let dir = self.dir.clone();
        let host = format!("{}-{}", info.label, info.name);
        let servers_to_check = if is_known { None } else { Some(servers.clone()) };
        let find =
            move || Series::cluster(&dir, &host, first, last_index, servers_to_check.as_ref());
        let number = spawn_blocking(find).await?;
        self.cluster = Some((cluster, number, servers));
        let name = format!("{}-{}-{number:08x}", info.label, info.name);
        let series = Series::new(self.dir.clone(), &name, state.index());
        Ok((series.encrypted_to(Recipients::clone(&handle.snapshot_recipients)), state, extras))
    }

    async fn save(&mut self) -> Result<Instant, SnapshotError> {
        let (series, state, mut extras) = self.copy().await?;
        // Bring the gossiped external nodes in line with the Raft store before exporting them. If
        // that fails, they are still worth saving as they are.
        let _ = crate::external::reconcile(self.handle).await;
        let began = Instant::now();
        let time = clock::since_epoch();
        let index = state.index();
        let view = self.handle.view();
        let retain = self.config.retain.get();
        let saving = spawn_blocking(move || {
            extras.external = external::export(&view);
            series.save(&state, &extras, time, retain)
        });
        let file = saving.await??;
        let path = file.display();
        tracing::info!(%path, %index, "snapshot saved and verified: {path} index={index}");
        self.index = index;
        self.pending = Some((file, time));
        Ok(began + self.config.interval)
    }

    async fn run_command(&self, file: &Path) -> Result<(), SnapshotError> {
        let SnapshotConfig { command, interval, .. } = &self.config;
        if command.is_empty() {
            return Ok(());
        }
        let path = file.to_string_lossy();
        let args: Vec<_> = command.iter().map(|a| a.replace(FILE_PLACEHOLDER, &path)).collect();
        let outcome = run_program(&args, MIN_COMMAND_TIMEOUT.max(*interval)).await;
        match outcome.status {
            CheckStatus::Passing => Ok(()),
            _ => Err(SnapshotError::Command(file.into(), outcome.output.trim().into())),
        }
    }
}
