//! What [`super::Disk`] needs of a file system.

use std::{fmt::Debug, io, path::Path};

/// Random access to a file. This is a trait so that the simulator can drop unsynced writes.
pub trait Blocks: Debug + Send + Sync + 'static {
    /// Size in bytes.
    ///
    /// # Errors
    /// Like all methods of this trait, returns the IO error of the operating system.
    fn size(&self) -> io::Result<u64>;
    /// Fills `out` with the bytes from `offset` on.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes bytes. They may be lost until the next [`Blocks::sync`].
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Changes the size. New bytes are 0.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Returns when all earlier writes are durable, like `fdatasync`.
    fn sync(&self) -> io::Result<()>;
}

/// The file system in which a server's file lies. All methods pass on its IO errors.
pub trait Files: Sync {
    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Box<dyn Blocks>>;
    /// Creates an empty file that only its owner may read: values may be secret.
    fn create(&self, path: &Path) -> io::Result<Box<dyn Blocks>>;
    /// Syncs a file, renames it, and syncs its directory.
    fn publish(&self, from: &Path, to: &Path) -> io::Result<()>;
}
