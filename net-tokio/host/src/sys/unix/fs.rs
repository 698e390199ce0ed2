//! Files, with their modes and owners.

use std::{
    fs::{DirBuilder, DirEntry, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{
        self, DirEntryExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _,
        PermissionsExt as _,
    },
    path::Path,
};

use rustix::fs::{Access, access, statvfs};

use crate::{simulated::WriteOptions, types::DiskSpace};

/// Where an installed agent has its configuration.
pub const CONFIG_DIR: &str = "/etc/quorate.d";
/// The data directory of an installed agent.
pub const DATA_DIR: &str = "/var/lib/quorate";

pub(crate) fn open(path: &Path, write: Option<WriteOptions>) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(write.is_none_or(|write| write.read));
    if let Some(WriteOptions { create, truncate, append, secret, .. }) = write {
        options.write(true).create(create).truncate(truncate).append(append);
        options.mode(if secret { 0o600 } else { 0o664 });
    }
    let file = options.open(path)?;
    if write.is_some_and(|write| write.secret) {
        // Tighten the mode in case the file existed. This fails on file systems without modes.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
    }
    Ok(file)
}

pub(crate) fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(mode).open(path)
}

pub(crate) fn sync_all(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub(crate) fn read_exact_at(file: &File, out: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(out, offset)
}

pub(crate) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

pub(crate) fn allocated(file: &Metadata) -> u64 {
    file.blocks() * 512
}

pub(crate) fn inode(file: &Metadata) -> u64 {
    file.ino()
}

/// The inode of an entry, without a system call. It is 0 on Windows.
pub fn inode_of_entry(entry: &DirEntry) -> u64 {
    entry.ino()
}

pub(crate) fn owner(path: &Path) -> io::Result<(u32, u32)> {
    path.metadata().map(|file| (file.uid(), file.gid()))
}

pub(crate) fn chown(path: &Path, user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    fs::lchown(path, user, group)
}

/// Changes the user, group or both of an open file. Fails on Windows.
pub fn set_owner(file: &File, user: Option<u32>, group: Option<u32>) -> io::Result<()> {
    fs::fchown(file, user, group)
}

/// Sets the mode of an open file, whatever the umask is. Fails on Windows.
pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

/// Checks, without writing, that this process may write a file or create files in a directory.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let search = if path.is_dir() { Access::EXEC_OK } else { Access::empty() };
    Ok(access(path, Access::WRITE_OK | search)?)
}

pub(crate) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let disk = statvfs(path)?;
    let [total, free, available] =
        [disk.f_blocks, disk.f_bfree, disk.f_bavail].map(|n| n.saturating_mul(disk.f_frsize));
    Ok(DiskSpace { total, free, available })
}

pub(crate) fn lock_of(dir: &Path) -> io::Result<File> {
    File::open(dir)
}

/// Creates a directory and its parents. They are never world-writable, whatever the umask.
pub(crate) fn create_dir_all(path: &Path) -> io::Result<()> {
    std::os::unix::fs::DirBuilderExt::mode(DirBuilder::new().recursive(true), 0o775).create(path)
}
