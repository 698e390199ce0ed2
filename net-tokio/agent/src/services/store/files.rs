//! The files behind [`Stored`].
//!
//! `services.json` has the whole content. Writing all of it for each change would cost more with
//! every service, so changes are added to `services.journal`, one line for each write. Now and then
//! the file is rewritten, and an empty journal begins. That also happens at shutdown, so that
//! versions without a journal find everything. `downgrade` handles a crash before that.
//!
//! Each rewrite puts a new random number into both the file and the journal's header. A journal
//! with another number is left over from before the rewrite, and is ignored.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_base::{
    limit::LogLimit,
    persist::{
        PersistError,
        checksum::{from_json, to_json},
        replace_file,
    },
};
use quorate_host::{
    fs::{self, File, WriteOptions},
    random,
    thread::spawn_blocking,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use super::{FILE, JournalEntry, Stored};
use crate::services::{Local, Progress, Registry, runner::time_left, store::downgrade};

/// The journal in the data directory.
pub(in crate::services) const JOURNAL: &str = "services.journal";
/// Longest time for which saving a check's new status is put off.
const STATUS_DELAY: Duration = Duration::from_secs(1);
/// Minimum time between two routine rewrites of `services.json`.
const MIN_REWRITE_INTERVAL: Duration = Duration::from_secs(1);
/// Time before a failed save is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Limits the average disk traffic of rewrites: the larger `services.json`, the rarer they are.
const MAX_BYTES_PER_SECOND: usize = 20_000;
/// A journal that outgrows `services.json` by this many bytes forces a rewrite of that file.
const JOURNAL_BYTES: usize = 1 << 20;

/// The first line of a journal.
#[derive(Serialize, Deserialize)]
struct Header {
    journal: u64,
}

/// Reads the journal's entries, oldest first, if its header has the `number` from `services.json`.
pub(super) fn read_journal(dir: &Path, number: u64) -> Vec<JournalEntry> {
    let file = dir.join(JOURNAL);
    let path = file.display();
    let lost = |e: &io::Error, advice: &str| {
        tracing::error!(
            %path, error = %e,
            "the latest registrations are lost: cannot read {path}: {e}{advice}"
        );
    };
    let bytes = fs::read(&file).unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            lost(&e, "");
        }
        Vec::new()
    });
    let mut lines = bytes.split_inclusive(|b| *b == b'\n');
    let header = lines.next().map(|line| from_json::<Header>(line.trim_ascii_end()));
    let header = header.and_then(|header| header.inspect_err(|e| lost(e, "; repeat them")).ok());
    if number == 0 || header.is_none_or(|h| h.journal != number) {
        return Vec::new();
    }
    // Skip a last line that a crash has cut short. Its write was never acknowledged.
    let complete = lines.filter(|line| line.ends_with(b"\n"));
    let log = |e: &io::Error| {
        tracing::error!(
            %path, error = %e,
            "a registration is lost: cannot read a line of {path}: {e}; repeat it"
        );
    };
    complete.filter_map(|line| from_json(line.trim_ascii_end()).inspect_err(log).ok()).collect()
}

/// What to write next.
enum Work {
    Nothing,
    Add(JournalEntry),
    Replace(Stored),
}

/// Writes `services.json` and its journal.
pub(super) struct Files {
    dir: PathBuf,
    /// The open journal. `None` if `services.json` has to be rewritten first.
    journal: Option<File>,
    /// The size of `services.json`.
    file_bytes: usize,
    /// The size of the journal without its header.
    journal_bytes: usize,
    /// The earliest time for the next routine rewrite of `services.json`.
    due: Instant,
}

impl Files {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, journal: None, file_bytes: 0, journal_bytes: 0, due: Instant::now() }
    }

    /// When to rewrite `services.json`, or `None` if it is up to date.
    fn due(&self) -> Option<Instant> {
        let is_behind = self.journal.is_none() || self.journal_bytes > 0;
        is_behind.then_some(self.due)
    }

    fn next(&self, registry: &mut Registry, stops: bool) -> Work {
        let keys = registry.take_unsaved();
        // Prefer rewriting a small file: it costs little more than a journal line, and versions
        // without a journal can read it.
        let is_small = self.file_bytes <= MAX_BYTES_PER_SECOND;
        let is_behind = self.due().is_some() || (is_small && !keys.is_empty());
        let is_due = is_behind && self.due <= Instant::now();
        let is_long = self.journal_bytes > self.file_bytes + JOURNAL_BYTES;
        let has_news = !keys.is_empty() || self.due().is_some();
        // At shutdown, rewrite `services.json` if it is outdated or any TTL check exists, because
        // the deadlines of TTL checks are saved only then.
        let is_last =
            stops && (has_news || registry.checks().values().find_map(time_left).is_some());
        if self.journal.is_none() || is_due || is_long || is_last {
            Work::Replace(Stored::of(registry, stops))
        } else if keys.is_empty() {
            Work::Nothing
        } else {
            Work::Add(JournalEntry::of(registry, &keys))
        }
    }

    /// Appends to the journal or rewrites both files. On success, the data is on stable storage.
    fn write(&mut self, work: Work) -> Result<(), PersistError> {
        let done = match work {
            Work::Nothing => Ok(()),
            Work::Add(changed) => self.add(&changed),
            Work::Replace(stored) => self.replace(stored),
        };
        if done.is_err() {
            // The journal may now end with half a line, so abandon it and rewrite both files.
            self.journal = None;
            self.due = Instant::now() + RETRY_INTERVAL;
        }
        done
    }

    pub(super) fn add(&mut self, changed: &JournalEntry) -> Result<(), PersistError> {
        let Some(file) = &mut self.journal else { return Ok(()) };
        let line = line(changed)?;
        let written = file.write_all(&line).and_then(|()| file.sync_data());
        written.map_err(|source| {
            let path = self.dir.join(JOURNAL);
            PersistError::Io { action: "write", path, source }
        })?;
        if self.journal_bytes == 0 {
            let seconds = u64::try_from(self.file_bytes / MAX_BYTES_PER_SECOND).unwrap_or(u64::MAX);
            self.due = Instant::now() + MIN_REWRITE_INTERVAL + Duration::from_secs(seconds);
        }
        self.journal_bytes += line.len();
        Ok(())
    }

    /// Writes both files anew. Only their owner can read them, because checks can contain
    /// passwords.
    pub(super) fn replace(&mut self, stored: Stored) -> Result<(), PersistError> {
        let journal = random::u64().map_err(PersistError::Random)?.max(1);
        let bytes = encode(&Stored { journal, ..stored })?;
        replace_file(&self.dir, FILE, &bytes, true)?;
        downgrade::keep(&self.dir, &bytes)?;
        self.file_bytes = bytes.len();
        self.journal_bytes = 0;
        // The file has a new journal number, so nothing may be appended to the old journal.
        self.journal = None;
        replace_file(&self.dir, JOURNAL, &line(&Header { journal })?, true)?;
        let path = self.dir.join(JOURNAL);
        let file = File::open_with(&path, WriteOptions::APPEND);
        let file = file.map_err(|source| PersistError::Io { action: "open", path, source })?;
        self.journal = Some(file);
        self.due = Instant::now() + MIN_REWRITE_INTERVAL;
        Ok(())
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, PersistError> {
    to_json(value).map_err(|e| PersistError::Thread(e.to_string()))
}

fn line(value: &impl Serialize) -> Result<Vec<u8>, PersistError> {
    let mut line = encode(value)?;
    line.push(b'\n');
    Ok(line)
}

/// The task that saves changes of the local services and checks to disk. Changes that arrive during
/// a write are batched into the next write.
pub(in crate::services) async fn save(
    local: Arc<Local>,
    dir: Option<PathBuf>,
    done: watch::Sender<Progress>,
) {
    let mut changes = local.changes();
    let mut urgent = local.urgent.subscribe();
    let mut files = dir.clone().map(Files::new);
    let mut log = LogLimit::default();
    loop {
        urgent.borrow_and_update();
        let number = *changes.borrow_and_update();
        let mut error = None;
        if let Some(mut open) = files.take() {
            let work = open.next(&mut local.registry(), local.stops.load(Ordering::Relaxed));
            let written = spawn_blocking(move || (open.write(work), open)).await;
            (error, files) = match written {
                Ok((result, open)) => (result.err().map(|e| e.to_string()), Some(open)),
                Err(e) => (Some(e.to_string()), dir.clone().map(Files::new)),
            };
            match &error {
                Some(e) if log.admits() => {
                    tracing::error!(error = %e, "services and checks not saved: {e}");
                }
                Some(_) => {}
                None => log = LogLimit::default(),
            }
        }
        done.send_replace((number, error));
        let due = files.as_ref().and_then(Files::due);
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => continue,
        }
        tokio::select! {
            _ = urgent.changed() => {}
            () = sleep(STATUS_DELAY) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::{CheckFields, ServiceDefinition, ServiceFields, Source};

    fn register(registry: &mut Registry, name: &str, ttl: Option<Duration>) {
        let checks = ttl.map(|ttl| CheckFields { ttl: Some(ttl), ..CheckFields::default() });
        let name = Some(name.into());
        let checks = Vec::from_iter(checks);
        let service = ServiceDefinition::new(ServiceFields { name, checks, ..Default::default() });
        registry.put_service(service.unwrap(), Source::Api, false).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_writes_the_file_if_it_lacks_a_change_or_the_end_of_a_ttl() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Files::new(dir.path().into());
        let mut registry = Registry::new("one");
        let mut write = |registry: &mut Registry, stops| {
            let work = files.next(registry, stops);
            let is_whole = matches!(work, Work::Replace(_));
            files.write(work).map(|()| is_whole).unwrap()
        };
        assert!(write(&mut registry, false));
        assert!(!write(&mut registry, true), "nothing has changed");
        register(&mut registry, "web", None);
        assert!(write(&mut registry, true), "a change is not saved");
        register(&mut registry, "db", None);
        assert!(!write(&mut registry, false));
        assert!(write(&mut registry, true), "a change is only in the journal");
        register(&mut registry, "mail", Some(Duration::from_secs(60)));
        assert!(write(&mut registry, true));
        assert!(write(&mut registry, true), "a TTL runs");
    }

    #[test]
    fn a_new_file_without_its_journal_is_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Files::new(dir.path().into());
        files.replace(Stored::default()).unwrap();
        assert_eq!(files.due(), None);
        fs::create_dir_all(dir.path().join(format!("{JOURNAL}.tmp"))).unwrap();
        files.replace(Stored::default()).unwrap_err();
        assert!(files.due().is_some());
    }
}
