//! The files of scheduled snapshots, named `DATACENTER-NODE-CLUSTER-TIME-INDEX.snap`, or
//! `.snap.age` if they are encrypted. All functions block.

use std::{
    collections::BTreeSet,
    io::{self, BufWriter},
    path::{Path, PathBuf},
    time::Duration,
};

use jiff::{Timestamp, civil::DateTime, tz::Offset};
use quorate_base::encryption::{Identities, Recipients};
use quorate_host::{
    fs::{self, File, WriteOptions},
    random, thread,
};
use store::{
    archive::{self, ArchiveError, Extras},
    state::{Servers, State},
};

use super::{
    SnapshotError,
    note::{self, Note},
};

/// What follows `.snap` in the name of an encrypted snapshot.
const ENCRYPTED: &str = ".age";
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
    /// The keys to which new snapshots are encrypted.
    recipients: Recipients,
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
        let name = path.file_name()?.to_str()?;
        let name = name.strip_suffix(ENCRYPTED).unwrap_or(name);
        let (rest, index) = name.strip_suffix(".snap")?.rsplit_once('-')?;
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
        Self { dir, prefix: escape(name) + "-", index, recipients: Recipients::default() }
    }

    pub(super) fn encrypted_to(self, recipients: Recipients) -> Self {
        Self { recipients, ..self }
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
                let saved = files.iter().rev().find_map(|(_, path)| examine(path).ok());
                saved.is_some_and(|saved| !saved.servers.share_log(now))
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
    /// good remote copy with it. Also `None` if it has other recipients than a new one would have,
    /// so that the operator need not wait for a file that the new keys open.
    pub(super) fn newest(&self) -> Result<Option<(PathBuf, Duration)>, SnapshotError> {
        let warn = |error: &SnapshotError| tracing::warn!(%error, "last snapshot ignored: {error}");
        let is_usable = |path: &Path| {
            let found = examine(path).inspect_err(warn);
            found.is_ok_and(|note| note.recipients == self.recipients.to_string())
        };
        Ok(self.list()?.pop().filter(|(path, _)| is_usable(path)))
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
        let Self { dir, prefix, index, recipients } = self;
        let time = Timestamp::UNIX_EPOCH.checked_add(time).unwrap_or(Timestamp::MAX);
        let end = if recipients.is_empty() { "" } else { ENCRYPTED };
        let path = dir.join(format!("{prefix}{}-{index}.snap{end}", time.strftime(TIME_FORMAT)));
        older.retain(|(old, _)| *old != path);
        // Prune before writing too, so that lowering `retain` frees space on a full disk.
        prune(&mut older, retain);
        let partial = self.new_partial().map_err(failed(dir))?;
        let written = self.write(&partial, state, extras);
        let written = written.and_then(|servers| self.write_note(&partial, &path, servers));
        // Ignore a failed cleanup, so that the error of the write is the one reported.
        written.inspect_err(|_| drop(fs::remove_file(&partial)))?;
        fs::rename(&partial, &path).map_err(failed(&path))?;
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed(dir))?;
        prune(&mut older, retain.saturating_sub(1));
        self.prune_notes();
        Ok(path)
    }

    /// Writes the note for the verified file `partial`, which is about to be renamed to `path`.
    fn write_note(
        &self,
        partial: &Path,
        path: &Path,
        servers: Servers,
    ) -> Result<(), SnapshotError> {
        if self.recipients.is_empty() {
            return Ok(());
        }
        let hash = note::hash(partial).map_err(failed(partial))?;
        let path = Note::path(path);
        // There is a note already if a snapshot with the same time and index is replaced.
        let _ = fs::remove_file(&path);
        let note = Note { servers, recipients: self.recipients.to_string(), hash };
        note.write(&path).map_err(failed(&path))
    }

    /// Removes the notes whose snapshots were rotated out, or moved away by another program.
    fn prune_notes(&self) {
        for path in fs::read_dir(&self.dir).unwrap_or_default() {
            let own = Note::snapshot_of(&path).filter(|snapshot| self.parse(snapshot).is_some());
            if own.is_some_and(|snapshot| !fs::exists(snapshot)) {
                remove(&path);
            }
        }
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

    /// Writes a snapshot, and verifies it by reading it back. Returns its Raft servers.
    ///
    /// A file is encrypted while it is written, so that no plain copy is ever on the disk. To read
    /// it back, it is also encrypted to a key that exists only during this call.
    fn write(&self, path: &Path, state: &State, extras: &Extras) -> Result<Servers, SnapshotError> {
        let options = WriteOptions { secret: true, ..WriteOptions::NEW };
        let file = File::open_with(path, options).map_err(failed(path))?;
        let needed = 3 * (state.keys().size() + state.own().size()) as u64 + RESERVED_BYTES;
        // Skip the check for free space on network file systems that report no size.
        let disk = fs::disk_space(&self.dir).ok().filter(|disk| disk.total > 0);
        if disk.is_some_and(|disk| disk.available < needed) {
            return Err(SnapshotError::NoSpace(self.dir.clone(), needed.div_ceil(1 << 20)));
        }
        let (recipients, identities) = self.recipients.with_temporary_key();
        let pack = || {
            let mut writer = recipients.writer(&file)?;
            archive::pack_with(self.index, state, Some(extras), BufWriter::new(&mut writer))?;
            writer.finish()?.sync_all()
        };
        pack().map_err(failed(path))?;
        verify(path, &identities)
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

/// Checks that an earlier snapshot is intact, and says what it is. That needs no private key.
fn examine(path: &Path) -> Result<Note, SnapshotError> {
    if !path.to_string_lossy().ends_with(ENCRYPTED) {
        let servers = verify(path, &Identities::default())?;
        return Ok(Note { servers, recipients: String::new(), hash: String::new() });
    }
    let note_path = Note::path(path);
    let note = Note::read(&note_path).map_err(failed(&note_path))?;
    if note::hash(path).map_err(failed(path))? != note.hash {
        return Err(corrupt(path, "it has changed since it was saved"));
    }
    Ok(note)
}

fn corrupt(path: &Path, why: impl ToString) -> SnapshotError {
    SnapshotError::Corrupt(path.into(), ArchiveError::Broken(why.to_string()))
}

/// Verifies a snapshot by reading it as a restore does, without keeping its content in memory.
/// Returns the Raft servers that it lists.
fn verify(path: &Path, identities: &Identities) -> Result<Servers, SnapshotError> {
    let file = File::open(path).map_err(failed(path))?;
    let file = identities.reader(file).map_err(|e| corrupt(path, e))?;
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
    fn encrypted_files_are_rotated_and_resumed_without_a_private_key() {
        let dir = tempfile::tempdir().unwrap();
        let private = "AGE-SECRET-KEY-1AEAHF626EUQZJAAJ56PXS4TXTNNUX4EDYVJHRLJ8DA7G728DCX8SADRJA6";
        let public = "age1wcz7zfhjlzw52h44ffhld604e7d4ewf2vhmhdnkm6a3l5fa0hf9sefc869";
        let other = "age12uwqvdgvgqczcq7ugy7wwhgcq4f7ygvxya7f8gza582wtv5vjvws84vscd";
        let series = |key: &str, index| {
            let series = Series::new(dir.path().into(), "dc1-s1-0000000a", index);
            series.encrypted_to(Recipients::parse([key]).unwrap())
        };
        save(dir.path(), "dc1-s1-0000000a", 1, 0);
        assert_eq!(series(public, 1).newest().unwrap(), None, "a plain file is not sent again");
        let [old, new] = [1, 2].map(|n| Servers::new(&[quorate_core::NodeId::from_bytes([n; 16])]));
        let state = State::new(old.clone());
        let [.., replaced, newest] = [2, 3, 4, 4].map(|index| {
            series(public, index).save(&state, &Extras::default(), Duration::ZERO, 2).unwrap()
        });
        assert_eq!(replaced, newest);
        let kept = dir.path().join("dc1-s1-0000000a-19700101T000000Z-3.snap.age");
        let mut left = fs::read_dir(dir.path()).unwrap();
        left.sort();
        assert_eq!(left, [Note::path(&kept), Note::path(&newest), kept, newest.clone()]);
        assert!(verify(&newest, &Identities::default()).is_err());
        assert_eq!(verify(&newest, &Identities::parse(private.as_bytes()).unwrap()).unwrap(), old);

        let cluster = |servers| Series::cluster(dir.path(), "dc1-s1", 10, 900, Some(servers));
        assert_eq!([cluster(&old), cluster(&new)], [10, 11]);
        assert_eq!(series(public, 4).newest().unwrap(), Some((newest.clone(), Duration::ZERO)));
        assert_eq!(series(other, 4).newest().unwrap(), None);
        let good = fs::read(&newest).unwrap();
        fs::write(&newest, &good[..good.len() - 1]).unwrap();
        assert_eq!(series(public, 4).newest().unwrap(), None);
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
            assert!(matches!(examine(&path), Err(SnapshotError::Corrupt(..))));
            assert_eq!(Series::new(dir.path().into(), "dc1-s1-aa", 1).newest().unwrap(), None);
        }
    }
}
