//! Measures how long the agent was down, and so how old the saved results of its checks are.
//!
//! Results are saved only when they change, so their file does not show when the agent crashed. A
//! running agent therefore keeps writing the time to `services.alive`. The write is not synced, so
//! it costs almost nothing. A power failure may leave an earlier time, which errs on the safe side:
//! the results then look older than they are.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_base::persist::checksum::Checksum;
use quorate_host::{
    clock::now_ms,
    fs::{self, File, WriteOptions},
    thread::spawn_blocking,
};
use tokio::time::sleep;

use super::Local;

/// The name of the file in the data directory.
const FILE: &str = "services.alive";
/// Time between two writes of the file.
const INTERVAL: Duration = Duration::from_secs(1);
/// After a longer downtime, other agents have taken this agent's services out of DNS. They wait 10
/// seconds for a restart, and the rest is for noticing the stop.
const MAX_RESTART_TIME: Duration = Duration::from_secs(12);

/// The time between the end of the agent's last run and now.
#[derive(Clone, Copy, Debug)]
pub(super) struct Downtime {
    /// The latest time at which the last run can have ended, in milliseconds since 1970.
    began: u64,
}

impl Downtime {
    /// `alive` is the last time at which the agent is known to have run.
    pub(super) const fn after(alive: u64) -> Self {
        Self { began: alive.saturating_add(INTERVAL.as_millis() as u64) }
    }

    /// Whether the downtime was more than a restart. If the wall clock has gone back, as on a host
    /// that boots without knowing the time, the downtime is unknown and counts as long.
    pub(super) fn is_long(self) -> bool {
        Duration::from_millis(now_ms().abs_diff(self.began)) > MAX_RESTART_TIME
    }

    /// What is left of a TTL whose last heartbeat came just before the downtime.
    pub(super) fn rest_of(self, ttl: Duration) -> Duration {
        ttl.saturating_sub(Duration::from_millis(now_ms().saturating_sub(self.began)))
    }
}

/// The time in the file, in milliseconds since 1970. `None` if the file is missing or damaged.
pub(super) fn last_alive(dir: &Path) -> Option<u64> {
    let bytes = fs::read(dir.join(FILE)).ok()?;
    let line = Checksum::LINE.verify(&bytes).ok()??;
    str::from_utf8(line).ok()?.trim().parse().ok()
}

/// Overwrites the file in place, which also works on a full disk.
fn write(dir: &Path) -> io::Result<()> {
    let mut text = format!("{:020}\n", now_ms());
    text += &Checksum::LINE.of(text.as_bytes());
    let options = WriteOptions { create: true, secret: true, ..WriteOptions::IN_PLACE };
    let file = File::open_with(dir.join(FILE), options)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.set_len(text.len() as u64)
}

/// The task that keeps the file current while the agent has checks.
pub(super) async fn record(local: Arc<Local>, dir: Option<PathBuf>) {
    let Some(dir) = dir else { return };
    loop {
        sleep(INTERVAL).await;
        if local.registry().checks().is_empty() {
            continue;
        }
        // Until the first save has succeeded, the disk has the results of the previous run, and
        // after a failed save it lacks the latest ones. Neither may be marked as current.
        if !matches!(*local.saved.borrow(), (1.., None)) {
            continue;
        }
        let dir = dir.clone();
        // A failed write only makes the next start distrust the saved results.
        let _ = spawn_blocking(move || write(&dir)).await;
    }
}
