//! A file that the user has named. Unlike the agent's files, it may have any owner.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Seek as _, Write},
    path::Path,
};

use quorate_host::{
    fs::{self, WriteOptions},
    simulated::require_os,
};

/// An open file, pipe or device.
#[derive(Debug)]
pub(crate) enum UserFile {
    Os(File),
    Simulated(fs::File),
}

impl UserFile {
    /// Opens it for reading.
    pub(crate) fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        match require_os() {
            Ok(()) => File::open(path).map(Self::Os),
            Err(_) => fs::File::open(path).map(Self::Simulated),
        }
    }

    /// Opens a pipe or a device for writing.
    pub(super) fn open_device(path: &Path) -> io::Result<Self> {
        require_os().and_then(|()| OpenOptions::new().write(true).open(path)).map(Self::Os)
    }

    /// Creates a new file that only its owner can read.
    pub(super) fn create_private(path: &Path) -> io::Result<Self> {
        match require_os() {
            Ok(()) => fs::create_new(path, 0o600).map(Self::Os),
            Err(_) => fs::File::open_with(path, WriteOptions::NEW).map(Self::Simulated),
        }
    }

    /// Its size in bytes. `None`: it is no regular file.
    pub(super) fn size(&self) -> Option<u64> {
        let metadata = match self {
            Self::Os(file) => file.metadata().map(fs::Metadata::from),
            Self::Simulated(file) => file.metadata(),
        };
        metadata.ok().filter(|m| m.is_file).map(|m| m.len)
    }

    pub(super) fn rewind(&mut self) -> io::Result<()> {
        match self {
            Self::Os(file) => file.rewind(),
            Self::Simulated(file) => file.rewind(),
        }
    }

    pub(super) fn sync_all(&self) -> io::Result<()> {
        match self {
            Self::Os(file) => file.sync_all(),
            Self::Simulated(file) => file.sync_all(),
        }
    }

    pub(super) fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Os(file) => file.write_all(bytes),
            Self::Simulated(file) => file.write_all(bytes),
        }
    }
}

impl Read for UserFile {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Os(file) => file.read(out),
            Self::Simulated(file) => file.read(out),
        }
    }
}
