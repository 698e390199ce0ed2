//! Files. The functions are those of [`std::fs`], and return the system's errors.

use std::{
    ffi::OsStr,
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::{
    simulated::{self, current, require_os},
    sys,
};
pub use crate::{
    simulated::{Metadata, WriteOptions},
    sys::{
        CONFIG_DIR, DATA_DIR, Directory, check_writable, in_memory, inode_of_entry, set_mode,
        set_owner,
    },
    types::DiskSpace,
};

impl From<std::fs::Metadata> for Metadata {
    fn from(m: std::fs::Metadata) -> Self {
        Self {
            is_file: m.is_file(),
            is_dir: m.is_dir(),
            len: m.len(),
            allocated: sys::allocated(&m),
            inode: sys::inode(&m),
            modified: m.modified().ok(),
        }
    }
}

impl WriteOptions {
    /// Writes over the content of an existing file.
    pub const IN_PLACE: Self =
        Self { read: false, create: false, truncate: false, append: false, secret: false };
    /// Writes to the end of an existing file.
    pub const APPEND: Self = Self { append: true, ..Self::IN_PLACE };
    /// Creates a file, or empties it.
    pub const NEW: Self = Self { create: true, truncate: true, ..Self::IN_PLACE };
}

/// An open file.
#[derive(Debug)]
pub struct File(Inner);

#[derive(Debug)]
enum Inner {
    Os(std::fs::File),
    /// A simulated file, and the position of its next read or write.
    Simulated(Box<dyn simulated::File>, AtomicU64),
}

#[doc(hidden)]
impl From<std::fs::File> for File {
    fn from(file: std::fs::File) -> Self {
        Self(Inner::Os(file))
    }
}

impl File {
    /// Opens a file for reading, or a directory for [`File::sync_all`].
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::with(path.as_ref(), None)
    }

    /// Opens a file for writing.
    pub fn open_with(path: impl AsRef<Path>, options: WriteOptions) -> io::Result<Self> {
        Self::with(path.as_ref(), Some(options))
    }

    /// Opens the file through which [`File::try_lock`] locks a directory: the directory itself on
    /// Unix, and a lock file in it on Windows.
    pub fn lock_of(dir: &Path) -> io::Result<Self> {
        match current() {
            Some(_) => Self::open(dir),
            None => sys::lock_of(dir).map(Inner::Os).map(Self),
        }
    }

    fn with(path: &Path, write: Option<WriteOptions>) -> io::Result<Self> {
        Ok(Self(match current() {
            Some(host) => Inner::Simulated(host.open(path, write)?, AtomicU64::new(0)),
            None => Inner::Os(sys::open(path, write)?),
        }))
    }

    /// The file's length, type and modification time.
    pub fn metadata(&self) -> io::Result<Metadata> {
        match &self.0 {
            Inner::Os(file) => file.metadata().map(Metadata::from),
            Inner::Simulated(file, _) => file.metadata(),
        }
    }

    /// Fills a buffer with the bytes from an offset on.
    pub fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        match &self.0 {
            Inner::Os(file) => sys::read_exact_at(file, out, offset),
            Inner::Simulated(file, _) if file.read_at(out, offset)? == out.len() => Ok(()),
            Inner::Simulated(..) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Writes all bytes at an offset.
    pub fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        match &self.0 {
            Inner::Os(file) => sys::write_all_at(file, bytes, offset),
            Inner::Simulated(file, _) if file.write_at(bytes, offset)? == bytes.len() => Ok(()),
            Inner::Simulated(..) => Err(io::ErrorKind::StorageFull.into()),
        }
    }

    /// Lets the next read begin at the first byte.
    pub fn rewind(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Inner::Os(file) => io::Seek::rewind(file),
            Inner::Simulated(_, position) => {
                position.store(0, Relaxed);
                Ok(())
            }
        }
    }

    /// Truncates or extends the file to `len` bytes.
    pub fn set_len(&self, len: u64) -> io::Result<()> {
        match &self.0 {
            Inner::Os(file) => file.set_len(len),
            Inner::Simulated(file, _) => file.set_len(len),
        }
    }

    /// Flushes the file's data and metadata to disk (`fsync`).
    pub fn sync_all(&self) -> io::Result<()> {
        match &self.0 {
            Inner::Os(file) => sys::sync_all(file),
            Inner::Simulated(file, _) => file.sync(),
        }
    }

    /// Flushes the file's data to disk (`fdatasync`).
    pub fn sync_data(&self) -> io::Result<()> {
        match &self.0 {
            Inner::Os(file) => file.sync_data(),
            Inner::Simulated(file, _) => file.sync(),
        }
    }

    /// Locks the file until it is closed. Returns false if another process has the lock.
    pub fn try_lock(&self) -> io::Result<bool> {
        match &self.0 {
            Inner::Os(file) => match file.try_lock() {
                Ok(()) => Ok(true),
                Err(std::fs::TryLockError::WouldBlock) => Ok(false),
                Err(std::fs::TryLockError::Error(e)) => Err(e),
            },
            Inner::Simulated(file, _) => file.try_lock(),
        }
    }
}

/// Runs a read or write on a simulated file, and advances `position` by the bytes transferred.
fn advance(
    position: &AtomicU64,
    transfer: impl FnOnce(u64) -> io::Result<usize>,
) -> io::Result<usize> {
    let count = transfer(position.load(Relaxed))?;
    position.fetch_add(count as u64, Relaxed);
    Ok(count)
}

impl Read for &File {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Inner::Os(file) => (&*file).read(out),
            Inner::Simulated(file, position) => advance(position, |at| file.read_at(out, at)),
        }
    }
}

impl Read for File {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        (&*self).read(out)
    }
}

impl Write for &File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Inner::Os(file) => (&*file).write(bytes),
            Inner::Simulated(file, position) => advance(position, |at| file.write_at(bytes, at)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The content of a file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    if current().is_none() {
        return std::fs::read(path.as_ref());
    }
    let mut bytes = Vec::new();
    File::open(path.as_ref())?.read_to_end(&mut bytes).map(|_| bytes)
}

/// The content of a file in UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(&read(path.as_ref())?[..])
}

/// Replaces the content of a file, without `fsync`.
pub fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    File::open_with(path, WriteOptions::NEW)?.write_all(bytes.as_ref())
}

/// Copies a file with its permissions.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    match current() {
        Some(_) => write(to, read(from)?),
        None => std::fs::copy(from, to).map(drop),
    }
}

/// The metadata of a file or directory. Follows symbolic links.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    match current() {
        Some(host) => host.metadata(path.as_ref()),
        None => std::fs::metadata(path.as_ref()).map(Metadata::from),
    }
}

/// Whether a path is known to exist.
pub fn exists(path: impl AsRef<Path>) -> bool {
    metadata(path.as_ref()).is_ok()
}

/// Whether a path is known to be a directory.
pub fn is_dir(path: impl AsRef<Path>) -> bool {
    metadata(path.as_ref()).is_ok_and(|m| m.is_dir)
}

/// Whether a path is known to be a regular file.
pub fn is_file(path: impl AsRef<Path>) -> bool {
    metadata(path.as_ref()).is_ok_and(|m| m.is_file)
}

/// The paths in a directory, in any order.
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<Vec<PathBuf>> {
    match current() {
        Some(host) => host.read_dir(path.as_ref()),
        None => std::fs::read_dir(path.as_ref())?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Creates a directory and those above it.
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    match current() {
        Some(host) => host.create_dir_all(path.as_ref()),
        None => sys::create_dir_all(path.as_ref()),
    }
}

/// Renames a file, and replaces the one that has the new name.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    match current() {
        Some(host) => host.rename(from.as_ref(), to.as_ref()),
        None => std::fs::rename(from.as_ref(), to.as_ref()),
    }
}

/// Gives a file a second name.
pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    match current() {
        Some(host) => host.hard_link(from.as_ref(), to.as_ref()),
        None => std::fs::hard_link(from.as_ref(), to.as_ref()),
    }
}

/// Removes a file.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    match current() {
        Some(host) => host.remove_file(path.as_ref()),
        None => std::fs::remove_file(path.as_ref()),
    }
}

/// The size and free space of the file system that contains `path`.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    require_os().and_then(|()| sys::disk_space(path))
}

/// Creates a file that does not exist yet. On Windows, a mode without permissions for others
/// restricts access to this user, administrators and SYSTEM.
pub fn create_new(path: impl AsRef<Path>, mode: u32) -> io::Result<std::fs::File> {
    require_os().and_then(|()| sys::create_new(path.as_ref(), mode))
}

/// The IDs of a file's user and group. Fails on Windows.
pub fn owner(path: impl AsRef<Path>) -> io::Result<(u32, u32)> {
    require_os().and_then(|()| sys::owner(path.as_ref()))
}

/// Changes a file's user, group or both, without following a symbolic link. Fails on Windows.
pub fn chown(path: impl AsRef<Path>, user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    require_os().and_then(|()| sys::chown(path.as_ref(), user, group))
}

/// Removes an empty directory.
pub fn remove_dir(path: &Path) -> io::Result<()> {
    require_os()?;
    std::fs::remove_dir(path)
}

/// Makes a private file or directory readable for the primary group of `user`. Does nothing unless
/// that user exists, and this process is root.
pub fn share_with(path: &Path, user: &str) -> io::Result<()> {
    let Some((user, (dir, name))) = crate::user::find(user).zip(guarded_parent(path)?) else {
        return Ok(());
    };
    let file = dir.open_file(name)?;
    set_owner(&file, None, Some(user.group))?;
    set_mode(&file, if file.metadata()?.is_dir() { 0o750 } else { 0o640 })
}

/// Like [`share_with`], and also lets the primary group of `other` read the file, or pass through
/// the directory. A file has only one group, so `user` becomes its owner.
pub fn share_with_both(path: &Path, user: &str, other: &str) -> io::Result<()> {
    let users = crate::user::find(user).zip(crate::user::find(other));
    let Some(((user, other), (dir, name))) = users.zip(guarded_parent(path)?) else {
        return share_with(path, user);
    };
    let file = dir.open_file(name)?;
    if file.metadata()?.is_dir() {
        return set_owner(&file, None, Some(user.group)).and_then(|()| set_mode(&file, 0o751));
    }
    set_mode(&file, 0o440)?;
    set_owner(&file, Some(user.id), Some(other.group))
}

/// If this process is root, opens `dir` so that other users' symbolic links cannot redirect its
/// file operations. Returns `None` otherwise, because plain paths are then safe.
#[doc(hidden)]
pub fn guarded(dir: &Path) -> io::Result<Option<Directory>> {
    let is_root = require_os().is_ok() && sys::own_id() == Some(0);
    if !is_root {
        return Ok(None);
    }
    Directory::find(dir, false).map(Some)
}

fn guarded_parent(path: &Path) -> io::Result<Option<(Directory, &OsStr)>> {
    let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(guarded(dir)?.map(|dir| (dir, name)))
}

/// Like [`File::open`], but if this process is root, another user's symbolic links cannot redirect
/// it to a file elsewhere.
#[doc(hidden)]
pub fn open_guarded(path: &Path) -> io::Result<File> {
    match guarded_parent(path)? {
        Some((dir, name)) => dir.open_file(name).map(File::from),
        None => File::open(path),
    }
}

/// Like [`remove_file`], but if this process is root, another user's symbolic links cannot redirect
/// it to a file elsewhere.
#[doc(hidden)]
pub fn remove_guarded(path: &Path) -> io::Result<()> {
    guarded_parent(path)?.map_or_else(|| remove_file(path), |(dir, name)| dir.remove_file(name))
}

/// The available and the total bytes of the file system that contains `path`.
pub fn space(path: &Path) -> io::Result<(u64, u64)> {
    if let Some(host) = current() {
        return Ok(host.space());
    }
    disk_space(path).map(|disk| (disk.available, disk.total))
}
