//! The file with the process ID (`-pid-file`). It is removed when the agent exits.

use std::{
    io,
    path::{Path, PathBuf},
    process,
};

use quorate_host::fs::{self, WriteOptions};
use tracing::warn;

/// A PID file on disk. Dropping this value removes it.
#[derive(Debug)]
pub(super) struct PidFile(PathBuf);

/// The file cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("pid_file {} cannot be written: {cause}", path.display())]
pub(super) struct PidFileError {
    path: PathBuf,
    cause: io::Error,
}

impl PidFile {
    /// Creates the file and its directories if they are missing. An existing file keeps its
    /// content, because it may hold the PID of another agent that is still running.
    pub(super) fn open(path: &Path) -> Result<Self, PidFileError> {
        let failed = |cause| PidFileError { path: path.to_owned(), cause };
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir).map_err(failed)?;
        }
        fs::File::open_with(path, WriteOptions { create: true, ..WriteOptions::APPEND })
            .map_err(failed)?;
        Ok(Self(path.to_owned()))
    }

    /// Writes the process ID. Call it only when it is certain that this process is not a duplicate
    /// of a running agent, whose PID it would overwrite.
    pub(super) fn write(&self) {
        if let Err(e) = fs::write(&self.0, process::id().to_string()) {
            let path = self.0.display();
            warn!(%path, error = %e, "pid_file {path} cannot be written: {e}");
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // Another agent may have overwritten the file. Keep it then.
        let is_own = |id: String| id.is_empty() || id == process::id().to_string();
        if fs::read_to_string(&self.0).is_ok_and(is_own) {
            let _ = fs::remove_file(&self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_removed_unless_another_agent_has_overwritten_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/dir/pid");
        let file = PidFile::open(&path).unwrap();
        file.write();
        assert_eq!(fs::read_to_string(&path).unwrap(), process::id().to_string());
        drop(file);
        assert!(!path.exists());
        drop(PidFile::open(&path).unwrap());
        assert!(!path.exists());
        fs::write(&path, "1").unwrap();
        drop(PidFile::open(&path).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), "1");
        let e = PidFile::open(&path.join("pid")).unwrap_err().to_string();
        assert!(e.contains("pid/pid"), "{e}");
    }
}
