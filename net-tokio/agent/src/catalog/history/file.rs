//! The history on disk: a file to which changes are added. It begins with a version. Each change
//! has a length and a checksum before it, so a write that was interrupted costs at most its own
//! changes.

use std::{
    hash::Hasher as _,
    io::{self, Write},
    path::PathBuf,
    sync::Mutex,
    time::UNIX_EPOCH,
};

use quorate_base::persist::{read_file, replace_file, set_aside};
use quorate_host::{
    fs::{self, WriteOptions},
    sync::Lock as _,
};
use siphasher::sip::SipHasher13;

use super::{Change, Key, Log};

/// The name of the history file in the data directory.
const NAME: &str = "history";
/// The file's header, whose last byte is the format version. Appending fields to entries needs no
/// new version.
const START: [u8; 8] = *b"history\x01";
/// The size of an entry's header, which holds its length and checksum.
const HEAD: usize = 8;
/// Maximum size of the file in bytes.
const MAX_BYTES: usize = 1 << 28;
/// The file is compacted when it exceeds twice the size of the log in memory by this many bytes.
const SLACK: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct File {
    dir: PathBuf,
    /// The file's size in bytes. `None` if the file has to be rewritten.
    size: Option<usize>,
    /// Why the last write has failed.
    pub(super) error: Option<String>,
}

type Entry = (Key, Option<Change>);

fn write(out: &mut Vec<u8>, entry: &(&Key, Option<&Change>)) {
    let Ok(bytes) = postcard::to_allocvec(entry) else { return };
    let Ok(length) = u32::try_from(bytes.len()) else { return };
    out.extend(length.to_le_bytes());
    out.extend(sum(&bytes));
    out.extend(bytes);
}

fn sum(bytes: &[u8]) -> [u8; 4] {
    let mut h = SipHasher13::new();
    h.write(bytes);
    let [a, b, c, d, ..] = h.finish().to_le_bytes();
    [a, b, c, d]
}

/// Parses the next entry and returns it with its size, or `None` if it is damaged. An intact entry
/// that only a later version can decode yields just its size.
fn next(bytes: &[u8]) -> Option<(Option<Entry>, usize)> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (check, rest) = rest.split_first_chunk::<4>()?;
    let length = u32::from_le_bytes(*length) as usize;
    let body = rest.get(..length).filter(|body| sum(body) == *check)?;
    Some((postcard::take_from_bytes(body).ok().map(|(entry, _)| entry), HEAD + length))
}

impl File {
    pub(super) fn open(dir: PathBuf) -> (Self, Log) {
        let path = dir.join(NAME);
        let mut log = Log::default();
        log.is_saved = true;
        let file = Self { dir, size: None, error: None };
        let read = read_file(&path, MAX_BYTES).inspect_err(|e| {
            let kept = set_aside(&path);
            tracing::warn!(error = %e, "the history begins anew: {e} ({kept})");
        });
        let Ok(Some(bytes)) = read else { return (file, log) };
        let Some(mut rest) = bytes.strip_prefix(&START) else {
            let kept = set_aside(&path);
            tracing::warn!("the history begins anew: another version has written it ({kept})");
            return (file, log);
        };
        while let Some((entry, size)) = next(rest) {
            rest = &rest[size..];
            match entry {
                Some((key, Some(change))) => log.put(key, change),
                Some((key, None)) => log.remove(&key),
                None => {}
            }
        }
        log.news.clear();
        let first = log.all().next().map(|(key, _)| key.at);
        log.since = first.unwrap_or(0);
        // The time at which the previous run stopped is unknown, so assume that all changes since
        // the file's last write were missed.
        let written = fs::metadata(&path).ok().and_then(|m| m.modified);
        let written = written.and_then(|t| t.duration_since(UNIX_EPOCH).ok());
        log.gap = written.map(|t| t.as_secs());
        (Self { size: rest.is_empty().then_some(bytes.len()), ..file }, log)
    }

    /// Appends new changes, or rewrites the file if it has become much larger than the log. When
    /// this returns true, everything is on stable storage.
    pub(super) fn save(&mut self, log: &Mutex<Log>) -> bool {
        let mut out = Vec::new();
        let mut log = log.locked();
        let news = std::mem::take(&mut log.news);
        if news.is_empty() && self.size.is_some() {
            return true;
        }
        let size = self.size.filter(|size| *size < 2 * log.bytes() + SLACK);
        match size {
            Some(_) => news.iter().for_each(|(key, c)| write(&mut out, &(key, c.as_ref()))),
            None => {
                out.extend(START);
                log.all().for_each(|(key, change)| write(&mut out, &(key, Some(change))));
            }
        }
        drop(log);
        let done = match size {
            Some(_) => self.append(&out).map_err(|e| e.to_string()),
            None => replace_file(&self.dir, NAME, &out, true).map_err(|e| e.to_string()),
        };
        if let Err(e) = &done
            && self.error.is_none()
        {
            tracing::warn!(error = %e, "the history is not saved: {e}");
        }
        self.size = done.is_ok().then_some(size.unwrap_or(0) + out.len());
        self.error = done.err();
        self.error.is_none()
    }

    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut file = fs::File::open_with(self.dir.join(NAME), WriteOptions::APPEND)?;
        file.write_all(bytes)?;
        file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{NodeId, catalog::Body};

    use super::*;
    use crate::catalog::history::What;

    fn add(log: &Mutex<Log>, at: u64) {
        let key = Key { at, what: What::Node, node: NodeId::from_bytes([1; 16]) };
        let after = Body::new(vec![u8::try_from(at).unwrap()]).ok();
        log.lock().unwrap().add(key, Change { before: None, after });
    }

    fn times(log: &Log) -> Vec<u64> {
        log.all().map(|(key, _)| key.at).collect()
    }

    #[test]
    fn what_was_saved_is_read_up_to_the_damage() {
        let place = tempfile::tempdir().unwrap();
        let open = || File::open(place.path().to_owned());
        let (mut file, log) = open();
        let log = Mutex::new(log);
        for at in 1..4 {
            add(&log, at);
            file.save(&log);
        }
        let first = log.lock().unwrap().all().next().unwrap().0.clone();
        log.lock().unwrap().adopt((1, 2), 0, Vec::new(), |_| false);
        file.save(&log);
        let (_, read) = open();
        assert!(first.at == 1 && read.gap.is_some());
        assert_eq!((times(&read), read.since), (vec![2, 3], 2));

        // Cut off the file's end, as if the disk had filled up in the middle of a write.
        let path = place.path().join(NAME);
        let bytes = std::fs::read(&path).unwrap();
        std::fs::write(&path, &bytes[..bytes.len() - 3]).unwrap();
        let (mut file, log) = open();
        assert_eq!(times(&log), [1, 2, 3]);
        let log = Mutex::new(log);
        add(&log, 5);
        file.save(&log);
        assert_eq!(times(&open().1), [1, 2, 3, 5]);

        std::fs::write(&path, b"history\x02...").unwrap();
        assert_eq!(times(&open().1), [0; 0]);
        assert!(!path.exists(), "it is kept under another name");
    }

    #[test]
    fn a_changed_entry_is_not_read() {
        let place = tempfile::tempdir().unwrap();
        let (mut file, log) = File::open(place.path().to_owned());
        let log = Mutex::new(log);
        let path = place.path().join(NAME);
        (1..3).for_each(|at| add(&log, at));
        file.save(&log);
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(times(&File::open(place.path().to_owned()).1), [1]);
    }

    #[test]
    fn a_failure_is_logged_once_until_a_write_succeeds() {
        let place = tempfile::tempdir().unwrap();
        let logged = quorate_fixtures::Log::capture();
        let dir = place.path().join("missing");
        let (mut file, log) = File::open(dir.clone());
        let log = Mutex::new(log);
        for time in 1..=2 {
            add(&log, time as u64);
            assert!(!file.save(&log) && !file.save(&log));
            assert_eq!(logged.count("the history is not saved"), time);
            std::fs::create_dir(&dir).unwrap();
            assert!(file.save(&log));
            std::fs::remove_dir_all(&dir).unwrap();
        }
    }
}
