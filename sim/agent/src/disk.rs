//! The file system of a host. A power failure loses what was not synced: contents since the last
//! sync of their file, and names since the last sync of their directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::Weak,
    time::{Duration, SystemTime},
};

use quorate_host::simulated::{Metadata, WriteOptions};

use crate::random::Random;

/// The size of a disk block. On a full disk, a file can still grow to the end of its last block.
const BLOCK_BYTES: usize = 4096;

#[derive(Clone, Debug)]
enum FileEdit {
    Write(usize, Vec<u8>),
    Resize(usize),
}

impl FileEdit {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Resize(len) => grow(bytes, *len, true),
            Self::Write(at, data) => {
                grow(bytes, at + data.len(), false);
                bytes[*at..at + data.len()].copy_from_slice(data);
            }
        }
    }
}

/// Extends `bytes` with zeros to `len`, or truncates it if `may_shrink`. [`Vec::resize`] would be
/// slow in a debug build.
fn grow(bytes: &mut Vec<u8>, len: usize, may_shrink: bool) {
    match len.checked_sub(bytes.len()) {
        Some(more) => bytes.extend_from_slice(&vec![0; more]),
        None if may_shrink => bytes.truncate(len),
        None => {}
    }
}

#[derive(Clone, Debug, Default)]
struct Inode {
    current: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<FileEdit>,
    modified: Option<SystemTime>,
    /// Whether the file was created with read permission for all users.
    is_public: bool,
}

/// The file system of a host, with both the current state and what is synced to survive a power
/// failure.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    inodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    synced_names: BTreeMap<PathBuf, usize>,
    directories: BTreeSet<PathBuf>,
    /// The lock of each inode. It is held while an open file has the strong reference.
    pub(crate) locks: BTreeMap<usize, Weak<()>>,
    pub(crate) is_full: bool,
    /// The extra time that each piece of blocking work takes, such as a batch of writes and a sync.
    pub(crate) latency: Duration,
    /// Number of file syncs on this disk so far.
    pub(crate) syncs: u64,
    /// How many writes have found no space.
    pub(crate) refused: u64,
    /// The number of disk operations until the power fails. `None` if no failure is scheduled.
    pub(crate) operations_left: Option<u32>,
}

impl Disk {
    /// Counts a disk operation towards a scheduled power failure, and returns false once that is
    /// due. The host is then switched off before it can send another packet.
    pub(crate) fn has_power(&mut self) -> bool {
        self.operations_left = self.operations_left.map(|left| left.saturating_sub(1));
        self.operations_left != Some(0)
    }

    /// Opens or creates the file at `path`, and returns its inode number, or `None` for a
    /// directory.
    pub(crate) fn open(
        &mut self,
        path: &Path,
        write: Option<WriteOptions>,
    ) -> io::Result<Option<usize>> {
        let options = write.unwrap_or_default();
        let has_parent = path.parent().is_some_and(|dir| self.directories.contains(dir));
        let inode = match self.names.get(path) {
            Some(inode) => *inode,
            None if write.is_none() && self.directories.contains(path) => return Ok(None),
            None if options.create && has_parent => {
                self.inodes.push(Inode { is_public: !options.secret, ..Inode::default() });
                self.names.insert(path.into(), self.inodes.len() - 1);
                self.inodes.len() - 1
            }
            None => return Err(ErrorKind::NotFound.into()),
        };
        if options.truncate {
            self.set_len(inode, 0)?;
        }
        Ok(Some(inode))
    }

    pub(crate) fn stat(&self, inode: Option<usize>) -> Metadata {
        let Some(inode) = inode else { return Metadata { is_dir: true, ..Metadata::default() } };
        let Inode { current, modified, .. } = &self.inodes[inode];
        let len = current.len();
        let allocated = current.len().next_multiple_of(BLOCK_BYTES);
        let [len, allocated, inode] = [len, allocated, inode].map(|n| n as u64);
        Metadata { is_file: true, is_dir: false, len, allocated, inode, modified: *modified }
    }

    pub(crate) fn read(&self, inode: usize, out: &mut [u8], offset: usize) -> usize {
        let rest = self.inodes[inode].current.get(offset..).unwrap_or_default();
        let count = rest.len().min(out.len());
        out[..count].copy_from_slice(&rest[..count]);
        count
    }

    pub(crate) fn write(
        &mut self,
        inode: usize,
        offset: usize,
        bytes: &[u8],
        now: SystemTime,
    ) -> io::Result<()> {
        self.change(inode, offset + bytes.len(), FileEdit::Write(offset, bytes.to_vec()))?;
        self.inodes[inode].modified = Some(now);
        Ok(())
    }

    pub(crate) fn set_len(&mut self, inode: usize, len: usize) -> io::Result<()> {
        self.change(inode, len, FileEdit::Resize(len))
    }

    fn change(&mut self, inode: usize, end: usize, change: FileEdit) -> io::Result<()> {
        let inode = &mut self.inodes[inode];
        if self.is_full && end > inode.current.len().next_multiple_of(BLOCK_BYTES) {
            self.refused += 1;
            return Err(ErrorKind::StorageFull.into());
        }
        change.apply(&mut inode.current);
        inode.unsynced.push(change);
        Ok(())
    }

    pub(crate) fn sync_file(&mut self, inode: usize) {
        self.syncs += 1;
        let Inode { synced, unsynced, .. } = &mut self.inodes[inode];
        unsynced.drain(..).for_each(|change| change.apply(synced));
    }

    pub(crate) fn sync_dir(&mut self, dir: &Path) {
        self.synced_names.retain(|path, _| path.parent() != Some(dir));
        let here = self.names.iter().filter(|(path, _)| path.parent() == Some(dir));
        self.synced_names.extend(here.map(|(path, inode)| (path.clone(), *inode)));
    }

    pub(crate) fn read_dir(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let all = self.names.keys().chain(&self.directories);
        let here = all.filter(|path| path.parent() == Some(dir)).cloned().collect();
        if self.directories.contains(dir) { Ok(here) } else { Err(ErrorKind::NotFound.into()) }
    }

    pub(crate) fn create_dir_all(&mut self, path: &Path) {
        self.directories.extend(path.ancestors().map(PathBuf::from));
    }

    pub(crate) fn link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = *self.names.get(from).ok_or(ErrorKind::NotFound)?;
        self.names.insert(to.into(), inode);
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.names.remove(path).map(drop).ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Writes a file and creates its directory. The file needs no sync to survive a power failure.
    pub(crate) fn install(&mut self, path: &Path, content: impl Into<Vec<u8>>) {
        self.create_dir_all(path.parent().unwrap_or(path));
        let current = content.into();
        self.inodes.push(Inode { synced: current.clone(), current, ..Inode::default() });
        self.names.insert(path.into(), self.inodes.len() - 1);
        self.synced_names.insert(path.into(), self.inodes.len() - 1);
    }

    /// Removes a file or a directory tree, so that no power failure can bring it back.
    pub(crate) fn uninstall(&mut self, path: &Path) {
        self.names.retain(|name, _| !name.starts_with(path));
        self.synced_names.retain(|name, _| !name.starts_with(path));
        self.directories.retain(|name| !name.starts_with(path));
    }

    /// The files below a directory that all users can read.
    pub(crate) fn readable_by_all(&self, dir: &Path) -> Vec<PathBuf> {
        let public = self.names.iter().filter(|(_, inode)| self.inodes[**inode].is_public);
        public.map(|(path, _)| path).filter(|path| path.starts_with(dir)).cloned().collect()
    }

    pub(crate) fn content(&self, path: &Path) -> Option<Vec<u8>> {
        self.names.get(path).map(|inode| self.inodes[*inode].current.clone())
    }

    /// The content of each file.
    pub(crate) fn contents(&self) -> impl Iterator<Item = Vec<u8>> {
        self.names.values().map(|inode| self.inodes[*inode].current.clone())
    }

    /// Flips a bit in the middle of a file, or cuts it there.
    pub(crate) fn damage(&mut self, path: &Path, cuts: bool) {
        let Some(inode) = self.names.get(path).copied() else { return };
        self.sync_file(inode);
        let Inode { current, synced, .. } = &mut self.inodes[inode];
        let middle = current.len() / 2;
        match current.get_mut(middle) {
            Some(byte) if !cuts => *byte ^= 1,
            _ => current.truncate(middle),
        }
        synced.clone_from(current);
    }

    /// Simulates a power failure. Each file keeps none, the first half, or all of its unsynced
    /// changes. Unsynced directory entries are lost half of the time.
    pub(crate) fn lose_power(&mut self, random: &mut Random) {
        self.operations_left = None;
        self.locks.clear();
        let halves = Random::new(random.bits(), "torn");
        for (n, inode) in self.inodes.iter_mut().enumerate() {
            if !inode.unsynced.is_empty() {
                let kept = inode.unsynced.len() * (halves.of(n as u64) % 3) as usize / 2;
                inode.unsynced.drain(..).take(kept).for_each(|c| c.apply(&mut inode.synced));
                inode.current.clone_from(&inode.synced);
            }
        }
        if random.percent(50) {
            self.names.clone_from(&self.synced_names);
        }
        self.synced_names.clone_from(&self.names);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_failure_keeps_what_was_synced_and_may_lose_the_rest() {
        let path = Path::new("/data/file");
        let after = |seed| {
            let mut disk = Disk::default();
            disk.install(path, "old");
            let inode = disk.open(path, Some(WriteOptions::IN_PLACE)).unwrap().unwrap();
            disk.write(inode, 0, b"new", SystemTime::UNIX_EPOCH).unwrap();
            disk.sync_file(inode);
            disk.write(inode, 3, b"er", SystemTime::UNIX_EPOCH).unwrap();
            disk.lose_power(&mut Random::new(seed, ""));
            String::from_utf8(disk.inodes[inode].current.clone()).unwrap()
        };
        assert_eq!(
            (0..20).map(after).collect::<BTreeSet<_>>(),
            ["new".into(), "newer".into()].into()
        );
    }
}
