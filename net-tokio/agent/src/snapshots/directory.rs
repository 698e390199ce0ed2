//! The files of scheduled snapshots, named `DATACENTER-NODE-CLUSTER-TIME-INDEX.snap`. All functions
//! block.

use std::{
    collections::BTreeSet,
    io::{self, BufReader, BufWriter},
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime, tz::Offset};
use quorate_host::{
    fs::{self, File, WriteOptions},
    random, thread,
};
use store::{
    archive::{self, ArchiveError, Extras},
    state::{Servers, State},
};

use super::SnapshotError;

const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// A snapshot must leave this much space free, plus twice the size of the data, because Raft may
/// use the same disk.
const RESERVED_BYTES: u64 = 64 << 20;
/// Maximum number of snapshot series under one cluster ID. A server starts a new `Series` each time
/// it loses its data, so that the earlier snapshots are not rotated out.
const MAX_LOSSES: u32 = 64;
/// Maximum number of chunks that are read ahead while a snapshot file is verified.
const MAX_QUEUED_PARTS: usize = 4;

/// The snapshots of one server in one cluster. Other files are never touched, because servers may
/// share a directory, and a server that has lost its data must not delete its earlier backups.
pub(super) struct Series {
    dir: PathBuf,
    prefix: String,
    /// The server's current Raft index. A snapshot with a higher index has data that the server
    /// lacks, so it is never deleted.
    index: u64,
}

/// The parts of the name of a scheduled snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotName<'a> {
    /// `DATACENTER-NODE-CLUSTER`.
    series: &'a str,
    /// When the snapshot was saved, since 1970.
    pub time: Duration,
    /// The Raft index of the snapshot.
    pub index: u64,
}

impl<'a> SnapshotName<'a> {
    /// Parses a file name. Returns `None` if it is not that of a scheduled snapshot.
    pub fn parse(path: &'a Path) -> Option<Self> {
        let (rest, index) = path.file_name()?.to_str()?.strip_suffix(".snap")?.rsplit_once('-')?;
        let (series, time) = rest.rsplit_once('-')?;
        let time = Offset::UTC.to_timestamp(DateTime::strptime(TIME_FORMAT, time).ok()?).ok()?;
        Some(Self { series, time: time.as_duration().try_into().ok()?, index: index.parse().ok()? })
    }

    /// The part `CLUSTER` of the name, which is the same for all snapshots of one Raft log.
    pub fn cluster(&self) -> &'a str {
        self.series.rsplit_once('-').map_or("", |(_, cluster)| cluster)
    }

    /// Whether the snapshot was saved in `datacenter`, by the server `node` if that is given.
    pub fn is_from(&self, datacenter: &str, node: Option<&str>) -> bool {
        let series = self.series.to_ascii_lowercase();
        let begins = |prefix: &str| series.strip_prefix(&escape(prefix).to_ascii_lowercase());
        match node {
            Some(node) => begins(&format!("{datacenter}-{node}-")) == Some(self.cluster()),
            None => begins(&format!("{datacenter}-")).is_some(),
        }
    }
}

/// Escapes special characters in a name, because the file name may end up in a shell command.
fn escape(name: &str) -> String {
    let escaped = name.chars().map(|c| match c.is_ascii_alphanumeric() || "-._".contains(c) {
        true => c.to_string(),
        false => format!("+{:x}", u32::from(c)),
    });
    escaped.collect()
}

fn failed(path: &Path) -> impl Fn(io::Error) -> SnapshotError {
    move |e| SnapshotError::Io(path.into(), e)
}

impl Series {
    pub(super) fn new(dir: PathBuf, name: &str, index: u64) -> Self {
        Self { dir, prefix: escape(name) + "-", index }
    }

    /// Chooses the number `CLUSTER` in the file names for a Raft log that ends at `last_index`.
    ///
    /// Files with the same number form a series, whose oldest files are rotated out. A server that
    /// has lost its data must not rotate out the snapshots of that data. Normally it continues the
    /// last number in use, counting from `first`. If that series has a later index, or comes from
    /// another Raft log than that of `servers`, the next number starts a new series. Without
    /// `servers`, only the file names are compared.
    pub(super) fn cluster(
        dir: &Path,
        host: &str,
        first: u32,
        last_index: u64,
        servers: Option<&Servers>,
    ) -> u32 {
        // An unreadable directory is reported later, when the snapshot is saved.
        let paths = fs::read_dir(dir).unwrap_or_default();
        let newest = (0..MAX_LOSSES).rev().map(|n| first.wrapping_add(n)).find_map(|number| {
            let series = Self::new(dir.into(), &format!("{host}-{number:08x}"), u64::MAX);
            let files = paths.iter().filter_map(|path| Some((series.parse(path)?, path)));
            let files = BTreeSet::from_iter(files);
            let ((index, _), _) = files.last()?;
            let is_other = |now| {
                let saved = files.iter().rev().find_map(|(_, path)| verify(path).ok());
                saved.is_some_and(|saved| !saved.share_log(now))
            };
            let is_lost = *index > last_index || servers.is_some_and(is_other);
            Some(number.wrapping_add(u32::from(is_lost)))
        });
        newest.unwrap_or(first)
    }

    fn parse(&self, path: &Path) -> Option<(u64, Duration)> {
        let name = SnapshotName::parse(path)?;
        let is_own = self.prefix.strip_suffix('-') == Some(name.series) && name.index <= self.index;
        is_own.then_some((name.index, name.time))
    }

    /// The snapshots with their times, oldest first. They are sorted by Raft index, as clocks can
    /// step.
    fn list(&self) -> Result<Vec<(PathBuf, Duration)>, SnapshotError> {
        let paths = fs::create_dir_all(&self.dir).and_then(|()| fs::read_dir(&self.dir));
        let paths = paths.map_err(failed(&self.dir))?.into_iter();
        let mut all: Vec<_> = paths.filter_map(|path| Some((self.parse(&path)?, path))).collect();
        all.sort();
        Ok(all.into_iter().map(|((_, time), path)| (path, time)).collect())
    }

    /// The newest snapshot. `None` if it is damaged, because `snapshots.command` could overwrite a
    /// good remote copy with it.
    pub(super) fn newest(&self) -> Result<Option<(PathBuf, Duration)>, SnapshotError> {
        let warn = |error: &SnapshotError| tracing::warn!(%error, "last snapshot ignored: {error}");
        Ok(self.list()?.pop().filter(|(path, _)| verify(path).inspect_err(warn).is_ok()))
    }

    /// Writes a new snapshot file, and keeps `retain` files in all. The snapshot that it displaces
    /// is deleted only after the new file is verified and durable.
    pub(super) fn save(
        &self,
        state: &State,
        extras: &Extras,
        time: Duration,
        retain: usize,
    ) -> Result<PathBuf, SnapshotError> {
        let mut older = self.list()?;
        let Self { dir, prefix, index } = self;
        let time = Timestamp::UNIX_EPOCH.checked_add(time).unwrap_or(Timestamp::MAX);
        let path = dir.join(format!("{prefix}{}-{index}.snap", time.strftime(TIME_FORMAT)));
        older.retain(|(old, _)| *old != path);
        // Prune before writing too, so that lowering `retain` frees space on a full disk.
        prune(&mut older, retain);
        let partial = self.new_partial().map_err(failed(dir))?;
        let written = self.write(&partial, state, extras).and_then(|()| verify(&partial));
        // Ignore a failed cleanup, so that the error of the write is the one reported.
        written.inspect_err(|_| drop(fs::remove_file(&partial)))?;
        fs::rename(&partial, &path).map_err(failed(&path))?;
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed(dir))?;
        prune(&mut older, retain.saturating_sub(1));
        Ok(path)
    }

    /// Removes partial files left by a crash, and returns the path for a new one. The name is
    /// random, so that no other user can create the file or a symlink in advance.
    fn new_partial(&self) -> io::Result<PathBuf> {
        let stem = format!(".{}partial", self.prefix);
        let paths = fs::read_dir(&self.dir)?;
        paths.iter().filter(|path| path.file_stem() == Some(stem.as_ref())).for_each(|p| remove(p));
        let suffix = random::u64().map_err(|e| io::Error::other(e.to_string()))?;
        Ok(self.dir.join(format!("{stem}.{suffix:x}")))
    }

    fn write(&self, path: &Path, state: &State, extras: &Extras) -> Result<(), SnapshotError> {
        let options = WriteOptions { secret: true, ..WriteOptions::NEW };
        let file = File::open_with(path, options).map_err(failed(path))?;
        let needed = 3 * (state.keys().size() + state.own().size()) as u64 + RESERVED_BYTES;
        // Skip the check for free space on network file systems that report no size.
        let disk = fs::disk_space(&self.dir).ok().filter(|disk| disk.total > 0);
        if disk.is_some_and(|disk| disk.available < needed) {
            return Err(SnapshotError::NoSpace(self.dir.clone(), needed.div_ceil(1 << 20)));
        }
        let packed = archive::pack_with(self.index, state, Some(extras), BufWriter::new(&file));
        packed.and_then(|()| file.sync_all()).map_err(failed(path))
    }
}

/// Deletes all but the newest `keep` of `files`, which are sorted oldest first.
fn prune(files: &mut Vec<(PathBuf, Duration)>, keep: usize) {
    files.drain(..files.len().saturating_sub(keep)).for_each(|(old, _)| remove(&old));
}

fn remove(file: &Path) {
    if let Err(error) = fs::remove_file(file) {
        let path = file.display();
        tracing::warn!(%path, %error, "old snapshot not removed: {path}: {error}");
    }
}

/// Verifies a snapshot by reading it as a restore does, without keeping its content in memory.
/// Returns the Raft servers that it lists.
fn verify(path: &Path) -> Result<Servers, SnapshotError> {
    let file = BufReader::new(File::open(path).map_err(failed(path))?);
    let parts = thread::produce("snapshot", MAX_QUEUED_PARTS, |send| {
        if let Err(e) = archive::unpack(file, |part, _| send(Ok(part))) {
            send(Err(e));
        }
    });
    let mut error = ArchiveError::Broken("its content cannot be read".into());
    let parts = parts.map_err(failed(path))?.map_while(|part| part.map_err(|e| error = e).ok());
    // `unpack` yields the last chunk only if the whole archive is intact, so decoding the state to
    // its end verifies the file.
    let servers = State::origin(parts).map(|(_, servers)| servers);
    servers.ok_or_else(|| SnapshotError::Corrupt(path.into(), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn save(dir: &Path, name: &str, index: u64, seconds: u64) -> PathBuf {
        let series = Series::new(dir.into(), name, index);
        let time = Duration::from_secs(seconds);
        series.save(&State::default(), &Extras::default(), time, 2).unwrap()
    }

    #[test]
    fn only_the_oldest_of_the_own_series_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(".dc1-s1-aa-partial.7"), "left by a crash").unwrap();
        save(dir.path(), "dc1-s/2-aa", 1, 0);
        save(dir.path(), "dc1-s1-bb", 1, 0);
        // The server loses its data after the first snapshot, and its clock steps back later.
        for (index, seconds) in [(900, 0), (8, 50), (9, 59), (10, 20), (10, 10), (10, 10)] {
            save(dir.path(), "dc1-s1-aa", index, seconds);
        }
        let mut left = fs::read_dir(dir.path()).unwrap();
        left.sort();
        let names = [
            "dc1-s+2f2-aa-19700101T000000Z-1.snap",
            "dc1-s1-aa-19700101T000000Z-900.snap",
            "dc1-s1-aa-19700101T000010Z-10.snap",
            "dc1-s1-aa-19700101T000020Z-10.snap",
            "dc1-s1-bb-19700101T000000Z-1.snap",
        ];
        assert_eq!(left, names.map(|name| dir.path().join(name)));
    }

    #[test]
    fn a_log_that_has_gone_back_begins_another_series() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = |last_index| Series::cluster(dir.path(), "dc1-s1", 10, last_index, None);
        save(dir.path(), "dc1-s1-0000000a", 900, 0);
        assert_eq!([cluster(900), cluster(5)], [10, 11]);
        save(dir.path(), "dc1-s1-0000000b", 5, 0);
        assert_eq!([cluster(5), cluster(1000), cluster(4)], [11, 11, 12]);
    }

    #[test]
    fn another_log_begins_another_series_whatever_its_index() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = [1, 2].map(|n| Servers::new(&[quorate_core::NodeId::from_bytes([n; 16])]));
        let series = Series::new(dir.path().into(), "dc1-s1-0000000a", 9);
        series.save(&State::new(old.clone()), &Extras::default(), Duration::ZERO, 2).unwrap();
        let cluster = |servers| Series::cluster(dir.path(), "dc1-s1", 10, 900, Some(servers));
        assert_eq!([cluster(&old), cluster(&new)], [10, 11]);
    }

    #[test]
    fn a_changed_or_truncated_file_is_not_verified() {
        let dir = tempfile::tempdir().unwrap();
        let path = save(dir.path(), "dc1-s1-aa", 1, 0);
        let good = fs::read(&path).unwrap();
        let mut changed = good.clone();
        changed[good.len() - 6] ^= 1;
        for bad in [&changed[..], &good[..good.len() - 1], &[]] {
            fs::write(&path, bad).unwrap();
            assert!(matches!(verify(&path), Err(SnapshotError::Corrupt(..))));
            assert_eq!(Series::new(dir.path().into(), "dc1-s1-aa", 1).newest().unwrap(), None);
        }
    }
}
