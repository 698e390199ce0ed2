//! The copy of the catalog, from which an agent answers after a restart. It has the same header and
//! checksum as a state file, but a format version of its own. If it is missing, damaged or of
//! another version, the agent fetches the catalog from other members. An unreadable copy is renamed
//! rather than overwritten, because it may hold the only records of external nodes.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::{
    Backoff, Instant,
    catalog::{Catalog, CatalogCopy, CatalogDecoder},
};
use quorate_host::{fs::File, thread::spawn_blocking};
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    time::timeout,
};

use super::{DataDir, format, replace_file_with, set_aside};

/// The name of the catalog's file in the data directory.
pub const CATALOG: &str = "catalog";
/// The format version. Appending fields to [`CatalogCopy`] needs no new version. Numbering starts
/// at 3, because lower versions imply a shorter file header.
const VERSION: u32 = 3;
/// The initial time between two saves, which doubles while the catalog keeps changing. The result
/// of a deployment thus reaches the disk soon, but a busy cluster does not keep the disk busy.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
/// The limit up to which the time between two saves doubles.
const INTERVAL: Duration = Duration::from_secs(60);
/// Shortest time between two saves for each megabyte of a large catalog.
const INTERVAL_PER_MB: Duration = Duration::from_secs(4);
/// The delay of an urgent save, per megabyte of the catalog, rounded up. A save is urgent if the
/// catalog file is the only place on disk for a change, such as a newly registered external node.
const URGENT_INTERVAL_PER_MB: Duration = Duration::from_secs(1);
/// How long a save waits after the catalog has grown by another megabyte. An urgent save of such a
/// catalog may take as long anyway.
const GROWTH_PAUSE: Duration = Duration::from_secs(2);
/// Time after a failed save until the next attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of owners whose records are copied at a time. Gossip answers probes in between.
const OWNERS_PER_STEP: usize = 512;

/// The copy of the catalog that an earlier run left in this data directory, if it can be used.
pub fn load_catalog(dir: &Path) -> Option<CatalogCopy> {
    let path = dir.join(CATALOG);
    let unusable = |why: &dyn std::fmt::Display| {
        let name = path.display();
        let kept = set_aside(&path);
        tracing::info!(
            path = %name, error = %why,
            "fetching all services from other members: {name}: {why} ({kept})"
        );
    };
    let mut decoder = CatalogDecoder::default();
    let read = |file| format::unseal_from(file, |bytes| decoder.push(bytes));
    let version = match File::open(&path).and_then(read) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return None,
        result => result.map_err(|e| unusable(&e)).ok()?,
    };
    let copy = if version == VERSION { decoder.finish() } else { None };
    if copy.is_none() {
        unusable(&"written by another version of quorate");
    }
    copy
}

fn megabytes(catalog: &Catalog) -> u32 {
    u32::try_from(catalog.bytes() >> 20).unwrap_or(u32::MAX)
}

/// Saves copies of the catalog in the background.
#[derive(Debug)]
pub(super) struct CatalogFile {
    path: PathBuf,
    /// Keeps the directory locked while a copy is written.
    dir: Arc<Mutex<DataDir>>,
    /// The digest of the copy that was saved last.
    saved: Option<u64>,
    /// When the next copy may be saved.
    next: Instant,
    /// The largest size that [`Self::note_size`] has seen, in megabytes.
    largest: Option<u32>,
    /// The last [`Catalog::returns`] that [`Self::note_returns`] has seen.
    returns: u64,
    /// The minimum pause after the next save. It doubles while the catalog keeps changing.
    interval: Backoff,
    /// The earliest time for another attempt after a failed save, even if the save is urgent.
    retry: Instant,
    /// The unfinished copy for the next write.
    copying: Option<CatalogCopy>,
    /// Receives whether the write in progress succeeded.
    writing: Option<oneshot::Receiver<bool>>,
}

impl CatalogFile {
    pub(super) const fn new(path: PathBuf, dir: Arc<Mutex<DataDir>>) -> Self {
        Self {
            path,
            dir,
            saved: None,
            next: Instant::ZERO,
            largest: None,
            returns: 0,
            interval: Backoff::doubling(FIRST_INTERVAL, INTERVAL),
            retry: Instant::ZERO,
            copying: None,
            writing: None,
        }
    }

    pub(super) const fn is_copying(&self) -> bool {
        self.copying.is_some()
    }

    /// At the first call, the catalog has just been loaded from the file. So the start counts as a
    /// save, and a large catalog is not written back while the agent is busiest.
    ///
    /// Nor is a catalog saved while it grows quickly, as when a new agent fetches it. The partial
    /// copy would be useless, and the pause after it would delay the complete one by minutes.
    pub(super) fn note_size(&mut self, now: Instant, catalog: &Catalog) {
        let size = megabytes(catalog);
        match self.largest {
            None => self.next = now + INTERVAL_PER_MB * size,
            Some(largest) if size > largest => self.next = self.next.max(now + GROWTH_PAUSE),
            Some(_) => return,
        }
        self.largest = Some(size);
    }

    /// Once a member is back, saves as soon as the catalog's size allows. A copy that lists the
    /// member as down would hide its services after a restart without a network.
    pub(super) fn note_returns(&mut self, now: Instant, catalog: &Catalog) {
        if std::mem::replace(&mut self.returns, catalog.returns()) != self.returns {
            self.save_by(now + FIRST_INTERVAL.max(INTERVAL_PER_MB * megabytes(catalog)));
        }
    }

    pub(super) fn save(&mut self, now: Instant, catalog: &Catalog) {
        if self.is_copying() {
            return self.copy_and_write(catalog, OWNERS_PER_STEP);
        }
        match self.writing.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(true)) | None => {}
            // The write failed, perhaps on a full disk. Record a digest that cannot match, so that
            // the write is repeated even if the catalog does not change.
            Some(Ok(false) | Err(TryRecvError::Closed)) => {
                self.saved = Some(!catalog.copy_digest());
                self.next = now + RETRY_INTERVAL;
                self.retry = now + RETRY_INTERVAL;
            }
        }
        self.writing = None;
        if now >= self.next && self.write(catalog, OWNERS_PER_STEP) {
            if now >= self.next + INTERVAL {
                self.interval.reset();
            }
            let pause = self.interval.next_pause();
            self.next = now + pause.max(INTERVAL_PER_MB * megabytes(catalog));
        }
    }

    /// Moves the next save to an earlier time. This is for changes that are saved nowhere but in
    /// the catalog file, such as the registration of an external node.
    pub(super) fn hurry(&mut self, now: Instant, catalog: &Catalog) {
        self.save_by(now + URGENT_INTERVAL_PER_MB * megabytes(catalog).saturating_add(1));
    }

    fn save_by(&mut self, time: Instant) {
        self.next = self.next.min(time.max(self.retry));
    }

    /// Starts a background write if the catalog has changed. Returns whether it started one.
    fn write(&mut self, catalog: &Catalog, owners: usize) -> bool {
        // An agent that has never seen a service needs no file.
        let digest = catalog.copy_digest();
        if self.saved == Some(digest) || self.saved.is_none() && digest == 0 {
            return false;
        }
        self.saved = Some(digest);
        self.copy_and_write(catalog, owners);
        true
    }

    /// Copies the records of some more owners, and writes the copy once it is complete.
    fn copy_and_write(&mut self, catalog: &Catalog, owners: usize) {
        if self.saved != Some(catalog.copy_digest()) {
            // The copy mixes several states of the catalog, so no digest may match it.
            self.saved = Some(!catalog.copy_digest());
        }
        let mut copy = self.copying.take().unwrap_or_default();
        if !catalog.extend_copy(&mut copy, owners) {
            self.copying = Some(copy);
            return;
        }
        let path = self.path.clone();
        let dir = Arc::clone(&self.dir);
        let (done, writing) = oneshot::channel();
        self.writing = Some(writing);
        spawn_blocking(move || {
            let written = replace_file_with(&path, CATALOG, true, |file| {
                format::seal_into(VERSION, &copy, file)
            });
            if let Err(e) = &written {
                tracing::warn!(error = %e, "the copy of the services is not saved: {e}");
            }
            drop(dir);
            // The receiver is gone if the agent is shutting down.
            let _ = done.send(written.is_ok());
        });
    }

    /// Saves the catalog a last time at shutdown, and waits at most `limit` for the write.
    pub(super) async fn finish(mut self, limit: Duration, catalog: Option<&Catalog>) {
        if self.copying.take().is_some() {
            self.saved = catalog.map(|c| !c.copy_digest());
        }
        let written = async {
            if let Some(writing) = self.writing.take() {
                // If the write failed or panicked, set `saved` to a digest that differs from the
                // catalog's, so that `write` below does not skip the catalog as unchanged.
                if writing.await != Ok(true) {
                    self.saved = catalog.map(|c| !c.copy_digest());
                }
            }
            if catalog.is_some_and(|c| self.write(c, usize::MAX))
                && let Some(writing) = self.writing.take()
            {
                let _ = writing.await;
            }
        };
        if timeout(limit, written).await.is_err() {
            tracing::warn!("the copy of the services could not be saved in time");
        }
    }
}
