//! The log file (`-log-file`) and its rotation.
//!
//! The current file always has the configured name. Rotation adds the time, in nanoseconds since
//! 1970, to the name of the old file: `quorate.log` becomes `quorate-1795472399000000000.log`.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use crate::config::plan::log::Rotation;

/// The name of the file if only a directory is configured.
const NAME: &str = "quorate.log";

#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    /// Size of the file.
    bytes: u64,
    /// When the file was created, or opened if the system does not know that.
    created: SystemTime,
}

impl LogFile {
    /// Opens or creates the file, and the directories above it. `path` can also be a directory.
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let is_dir = path.is_dir() || path.to_string_lossy().ends_with(std::path::is_separator);
        let path = if is_dir { path.join(NAME) } else { path.to_owned() };
        if let Some(dir) = path.parent() {
            quorate_host::fs::create_dir_all(dir)?;
        }
        let (file, bytes, created) = open(&path)?;
        Ok(Self { path, rotation, file, bytes, created })
    }

    /// Opens the path again, for example after another program has renamed the file.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The old file then stays in use.
    pub(super) fn reopen(&mut self) -> io::Result<()> {
        (self.file, self.bytes, self.created) = open(&self.path)?;
        Ok(())
    }

    /// Writes a line, to a new file if the current one is full or too old. Errors are ignored: a
    /// full disk must not stop the agent.
    pub(super) fn write(&mut self, line: &[u8], now: SystemTime) {
        let is_full = self.rotation.bytes.is_some_and(|most| self.bytes >= most);
        let age = now.duration_since(self.created).unwrap_or_default();
        if (is_full || age >= self.rotation.after)
            && let Err(e) = self.rotate(now)
        {
            // The rotation has failed. Keep the current file, and reset its size and age, so that
            // the next attempt does not come with the next line.
            self.bytes = 0;
            self.created = now;
            let _ = writeln!(self.file, "cannot rotate the log file: {e}");
        }
        if self.file.write_all(line).is_ok() {
            self.bytes += line.len() as u64;
        }
    }

    fn rotate(&mut self, now: SystemTime) -> io::Result<()> {
        let ended = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let (stem, extension) = self.name();
        fs::rename(&self.path, self.path.with_file_name(format!("{stem}-{ended}.{extension}")))?;
        self.reopen()?;
        // Do not trust the new file's creation time, which may be that of a reused inode.
        self.created = now;
        self.prune()
    }

    /// The name of the file, divided at its extension.
    fn name(&self) -> (String, String) {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, "log"));
        (stem.to_owned(), extension.to_owned())
    }

    /// Deletes the oldest rotated log files, until at most `rotation.keep` of them remain.
    fn prune(&self) -> io::Result<()> {
        let Some(keep) = self.rotation.keep else { return Ok(()) };
        let (stem, extension) = self.name();
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let mut old: Vec<(u128, PathBuf)> = Vec::new();
        for entry in fs::read_dir(dir.unwrap_or(Path::new(".")))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let ended = name.strip_prefix(&stem).and_then(|rest| rest.strip_prefix('-'));
            let ended = ended.and_then(|rest| rest.strip_suffix(&extension)?.strip_suffix('.'));
            if let Some(ended) = ended.and_then(|digits| digits.parse().ok()) {
                old.push((ended, entry.path()));
            }
        }
        old.sort();
        let surplus = old.len().saturating_sub(keep);
        old[..surplus].iter().try_for_each(|(_, path)| fs::remove_file(path))
    }
}

fn open(path: &Path) -> io::Result<(File, u64, SystemTime)> {
    // Create a missing file first, to set its mode. The `open` below reports any real error.
    let _ = quorate_host::fs::create_new(path, 0o664);
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let data = file.metadata()?;
    Ok((file, data.len(), data.created().unwrap_or_else(|_| SystemTime::now())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const DAY: Duration = Duration::from_secs(86_400);
    const ROTATION: Rotation = Rotation { bytes: None, after: DAY, keep: None };

    /// The content of all files in the directory, the oldest first, and the current one last.
    fn files(dir: &Path) -> Vec<String> {
        let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
        paths.sort();
        paths.iter().map(|p| fs::read_to_string(p).unwrap()).collect()
    }

    #[test]
    fn a_full_file_gets_a_time_in_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let rotation = Rotation { bytes: Some(4), ..ROTATION };
        let mut log = LogFile::open(&dir.path().join("a.log"), rotation).unwrap();
        let now = UNIX_EPOCH + Duration::from_nanos(1_795_472_399_000_000_007);
        log.write(b"one\n", now);
        log.write(b"two\n", now);
        let old = dir.path().join("a-1795472399000000007.log");
        assert_eq!(fs::read_to_string(old).unwrap(), "one\n");
        assert_eq!(fs::read_to_string(dir.path().join("a.log")).unwrap(), "two\n");
        // After a restart, the existing content counts towards the size limit.
        let mut log = LogFile::open(&dir.path().join("a.log"), rotation).unwrap();
        log.write(b"three\n", now + DAY);
        assert_eq!(files(dir.path()), ["one\n", "two\n", "three\n"]);
    }

    #[test]
    fn only_the_newest_old_files_are_kept() {
        for (keep, want) in [(None, 5), (Some(2), 3), (Some(0), 1)] {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("a-b.txt"), "another file").unwrap();
            let mut log =
                LogFile::open(&dir.path().join("a"), Rotation { keep, ..ROTATION }).unwrap();
            let mut now = log.created;
            for line in ["1", "2", "3", "4", "5"] {
                log.write(line.as_bytes(), now);
                now += DAY;
            }
            let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
            names.retain(|e| e.as_ref().is_ok_and(|e| e.file_name() != "a-b.txt"));
            assert_eq!(names.len(), want, "{keep:?}");
            assert_eq!(fs::read_to_string(dir.path().join("a")).unwrap(), "5");
        }
    }

    #[test]
    fn another_program_can_rotate_the_file() {
        let dir = tempfile::tempdir().unwrap();
        // Missing parent directories of the log file are created.
        let path = dir.path().join("new/dir/a.log");
        let mut log = LogFile::open(&path, ROTATION).unwrap();
        let now = log.created;
        log.write(b"one\n", now);
        fs::rename(&path, path.with_extension("log.1")).unwrap();
        log.reopen().unwrap();
        log.write(b"two\n", now);
        assert_eq!(fs::read_to_string(&path).unwrap(), "two\n");
        assert!(LogFile::open(&path.join("a.log"), ROTATION).is_err());
    }

    #[test]
    fn a_directory_gets_a_file_with_the_default_name() {
        let dir = tempfile::tempdir().unwrap();
        LogFile::open(dir.path(), ROTATION).unwrap();
        assert!(dir.path().join(NAME).exists());
        let new = format!("{}/new/", dir.path().display());
        LogFile::open(Path::new(&new), ROTATION).unwrap();
        assert!(dir.path().join("new").join(NAME).exists());
    }
}
