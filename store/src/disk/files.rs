//! What [`super::Disk`] needs of a file system.

use std::{
    fmt::Debug,
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

/// The bytes of a file, so that the simulator can lose some of them.
pub trait Blocks: Debug + Send + Sync + 'static {
    /// Size in bytes.
    ///
    /// # Errors
    /// The system's error, here and below.
    fn size(&self) -> io::Result<u64>;
    /// Fills `out` with the bytes from `offset` on.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Writes bytes. They may be lost until the next [`Blocks::sync`].
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Changes the size. New bytes are 0.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Returns when everything that was written is safe.
    fn sync(&self) -> io::Result<()>;
}

impl Blocks for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(out, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        File::set_len(self, len)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

/// A file system. All methods return its errors.
pub trait Files: Sync {
    /// Opens an existing file.
    fn open(&self, path: &Path) -> io::Result<Box<dyn Blocks>>;
    /// Creates an empty file that only its owner may read: values may be secret.
    fn create(&self, path: &Path) -> io::Result<Box<dyn Blocks>>;
    /// Syncs a file, renames it, and syncs its directory.
    fn publish(&self, from: &Path, to: &Path) -> io::Result<()>;
}

/// That of the operating system.
pub(super) struct SystemFiles;

impl Files for SystemFiles {
    fn open(&self, path: &Path) -> io::Result<Box<dyn Blocks>> {
        Ok(Box::new(OpenOptions::new().read(true).write(true).open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn Blocks>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        Ok(Box::new(options.open(path)?))
    }

    fn publish(&self, from: &Path, to: &Path) -> io::Result<()> {
        File::open(from)?.sync_all()?;
        std::fs::rename(from, to)?;
        File::open(to.parent().unwrap_or(Path::new(".")))?.sync_all()
    }
}
