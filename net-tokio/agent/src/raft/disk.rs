//! Writes the Raft log on a background thread, which batches all pending writes.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_host::{
    fs::{self, File, WriteOptions},
    sync::Lock as _,
    thread,
};
use store::{
    disk::{Blocks, Disk, DiskError, Files},
    replica::{Image, Snapshot, Write},
};
use tokio::{
    sync::{
        mpsc::{self, error::TryRecvError},
        oneshot, watch,
    },
    time::{Instant, timeout},
};

use crate::local_server::stats::StoreStats;

/// Time for the last writes when the agent stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time before a failed disk write is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// Number of encoded parts of a snapshot that wait to be written.
const MAX_QUEUED_PARTS: usize = 2;

#[derive(Debug)]
enum Job {
    Write(Box<Write>),
    Snapshot(Box<Snapshot>),
}

/// The result of loading the Raft database at startup, with `None` if it holds no data yet.
pub(super) type Found = Result<Option<Image>, DiskError>;

#[derive(Debug)]
pub(super) struct Writer {
    jobs: mpsc::UnboundedSender<Job>,
    /// Reports finished batches of writes, each by the identifying number (`token`) of its last
    /// write.
    pub(super) done: mpsc::UnboundedReceiver<u64>,
    /// The current disk write error, if any. The channel closes when the disk thread has ended.
    problem: watch::Receiver<Option<String>>,
}

impl Writer {
    /// Starts the disk thread, which loads the database and then carries out writes. Loading can
    /// take seconds, so its result arrives on the returned channel. Without a `path`, nothing is
    /// persisted.
    pub(super) fn start(
        path: Option<PathBuf>,
        stats: Arc<StoreStats>,
    ) -> Result<(Self, oneshot::Receiver<Found>), DiskError> {
        let (jobs, waiting) = mpsc::unbounded_channel();
        let (written, done) = mpsc::unbounded_channel();
        let (status, problem) = watch::channel(None);
        let (found, image) = oneshot::channel();
        let work = async move {
            thread::before_blocking().await;
            let began = Instant::now();
            let opened = path.as_ref().map(|path| Disk::open_in(&OsFiles, path)).transpose();
            let loaded = opened.and_then(|mut disk| {
                let image = disk.as_mut().map(Disk::load).transpose()?.flatten();
                Ok((disk, image))
            });
            let (disk, image) = match loaded {
                Ok(loaded) => loaded,
                Err(e) => return drop(found.send(Err(e))),
            };
            *stats.last_restore.locked() = Some(began.elapsed());
            let has_data = image.as_ref().is_some_and(|image| !image.entries.is_empty());
            // Sending fails if the agent has stopped during the load.
            if found.send(Ok(image)).is_ok() {
                let file = path.unwrap_or_default();
                stats.file.get_or_init(|| file.clone());
                let work = WriterState {
                    disk,
                    file,
                    stats,
                    has_data,
                    next: None,
                    is_copying: false,
                    written,
                    status,
                };
                work.run(waiting).await;
            }
        };
        thread::spawn("store", work).map_err(|e| DiskError::Io(e.to_string()))?;
        Ok((Self { jobs, done, problem }, image))
    }

    pub(super) fn write(&self, write: Write) {
        // The result can be ignored: the disk thread runs until this sender is dropped.
        let _ = self.jobs.send(Job::Write(Box::new(write)));
    }

    /// Queues a snapshot, which is written in parts between the log writes.
    pub(super) fn keep(&self, snapshot: Box<Snapshot>) {
        let _ = self.jobs.send(Job::Snapshot(snapshot));
    }

    /// Finishes the pending writes, and closes the database. Gives up if the disk is full.
    pub(super) async fn finish(self) {
        let Self { jobs, done: _done, mut problem } = self;
        drop(jobs);
        let _ = timeout(CLOSE_TIMEOUT, problem.wait_for(Option::is_some)).await;
    }

    /// The error that currently prevents writes to the database, if any.
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }
}

struct WriterState {
    disk: Option<Disk>,
    file: PathBuf,
    stats: Arc<StoreStats>,
    /// Whether the database has Raft log entries, and so is worth a backup before it is wiped.
    has_data: bool,
    /// The next snapshot to write, once the snapshot in progress is finished.
    next: Option<Box<Snapshot>>,
    is_copying: bool,
    written: mpsc::UnboundedSender<u64>,
    /// The current write error. This field must be dropped after `disk`, because [`Writer::finish`]
    /// concludes from the closed channel that the file is closed.
    status: watch::Sender<Option<String>>,
}

impl WriterState {
    /// Alternates between one batch of log writes and one part of a snapshot, so that a large
    /// snapshot does not stall commits. A write is acknowledged only once it is on disk.
    async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        loop {
            let first = match jobs.try_recv() {
                Ok(job) => Some(job),
                Err(TryRecvError::Disconnected) => return,
                Err(TryRecvError::Empty) if self.is_copying => None,
                Err(TryRecvError::Empty) => match jobs.recv().await {
                    Some(job) => Some(job),
                    None => return,
                },
            };
            thread::before_blocking().await;
            let mut last = 0;
            let mut writes = Vec::new();
            for job in first.into_iter().chain(std::iter::from_fn(|| jobs.try_recv().ok())) {
                match job {
                    Job::Write(write) => {
                        last = write.token;
                        if write.replaces_state() {
                            self.next = None;
                        }
                        writes.push(*write);
                    }
                    Job::Snapshot(snapshot) => self.next = Some(snapshot),
                }
            }
            self.keep_replaced(&writes);
            if !writes.is_empty() {
                let is_written = self.write(&writes).await;
                if !is_written || self.written.send(last).is_err() {
                    return;
                }
            }
            self.copy();
        }
    }

    /// Backs up the database before other servers' data replaces it, in case an operator has
    /// recovered the cluster from an outdated server by mistake.
    fn keep_replaced(&mut self, writes: &[Write]) {
        if self.has_data && self.disk.is_some() && writes.iter().any(|write| write.wipes) {
            let copy = self.file.with_extension("redb.replaced");
            match fs::copy(&self.file, &copy) {
                Ok(()) => tracing::warn!(
                    path = %copy.display(),
                    "store: a copy of the data as it was until now is in {}",
                    copy.display()
                ),
                Err(e) => tracing::warn!(
                    error = %e,
                    "store: cannot copy the data that is replaced: {e}"
                ),
            }
            self.has_data = false;
        }
        self.has_data |= writes.iter().any(|write| !write.entries.is_empty());
    }

    /// Repeats writes until they are on disk. Returns `false` if the agent stops before.
    async fn write(&mut self, writes: &[Write]) -> bool {
        let began = Instant::now();
        while let Some(Err(e)) = self.disk.as_mut().map(|disk| disk.write(writes)) {
            let e = e.to_string();
            if self.status.borrow().as_ref() != Some(&e) {
                let path = self.file.display();
                tracing::error!(%path, error = %e, "store: cannot write {path}, trying again: {e}");
            }
            self.status.send_replace(Some(e));
            if self.written.is_closed() {
                return false;
            }
            thread::sleep(RETRY_BACKOFF).await;
        }
        let time = began.elapsed();
        self.stats.disk_writes.add_time(time);
        let entries: usize = writes.iter().map(|write| write.entries.len()).sum();
        if entries > 0 {
            self.stats.log_writes.add_time(time);
            self.stats.log_batches.add(entries as f64);
        }
        if self.status.send_replace(None).is_some() {
            tracing::info!("store: writing again");
        }
        true
    }

    /// Writes the next part of a snapshot.
    fn copy(&mut self) {
        let Some(disk) = &mut self.disk else {
            // Without a database file, drop the snapshot, which would only occupy memory.
            self.next = None;
            return;
        };
        if !self.is_copying
            && let Some(snapshot) = self.next.take()
        {
            let at = snapshot.at;
            let base = snapshot.base;
            // Encode on another thread, because a large state would hold up log writes.
            let parts =
                thread::produce("snapshot", MAX_QUEUED_PARTS, move |send| snapshot.encode(send));
            let Ok(parts) = parts else { return };
            disk.begin(at, base, parts);
            self.is_copying = true;
        }
        if !self.is_copying {
            return;
        }
        self.is_copying = disk.step().unwrap_or_else(|e| {
            // A failed snapshot loses no data, because the Raft log is intact. Another snapshot is
            // taken as the log grows.
            let path = self.file.display();
            tracing::warn!(%path, error = %e, "store: cannot write a snapshot to {path}: {e}");
            false
        });
    }
}

struct OsFiles;

#[derive(Debug)]
struct OsFile(File);

impl Files for OsFiles {
    fn open(&self, path: &Path) -> io::Result<Box<dyn Blocks>> {
        let options = WriteOptions { read: true, ..WriteOptions::IN_PLACE };
        Ok(Box::new(OsFile(File::open_with(path, options)?)))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn Blocks>> {
        let options = WriteOptions { read: true, secret: true, ..WriteOptions::NEW };
        Ok(Box::new(OsFile(File::open_with(path, options)?)))
    }

    fn publish(&self, from: &Path, to: &Path) -> io::Result<()> {
        File::open(from)?.sync_all()?;
        fs::rename(from, to)?;
        File::open(to.parent().unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Blocks for OsFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests;
