//! A file that the user has named. Unlike the agent's files, it may have any owner.

use std::{fs::OpenOptions, io, path::Path};

use quorate_host::{
    fs::{self, File, WriteOptions},
    simulated::require_os,
};

/// Opens a file, pipe or device for reading.
pub(crate) fn open(path: impl AsRef<Path>) -> io::Result<File> {
    match require_os() {
        Ok(()) => std::fs::File::open(path).map(File::from),
        Err(_) => File::open(path),
    }
}

/// Opens a pipe or a device for writing.
pub(super) fn open_device(path: &Path) -> io::Result<File> {
    require_os().and_then(|()| OpenOptions::new().write(true).open(path)).map(File::from)
}

/// Creates a new file that only its owner can read.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    match require_os() {
        Ok(()) => fs::create_new(path, 0o600).map(File::from),
        Err(_) => File::open_with(path, WriteOptions::NEW),
    }
}

/// The size of a regular file in bytes. `None` for a pipe or a device.
pub(super) fn size(file: &File) -> Option<u64> {
    file.metadata().ok().filter(|m| m.is_file).map(|m| m.len)
}
