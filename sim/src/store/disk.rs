//! The disk of a simulated server.
//!
//! Most runs use a model: each write is there as a whole or not at all. Others run the real file
//! format on simulated blocks, which lose or tear what was not synced.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
};

use store::{
    disk::{Blocks, Disk, DiskError},
    replica::{Image, Snapshot, Write},
};

use crate::keyed::Draws;

/// Bytes that a disk writes as a whole.
const SECTOR: usize = 512;

/// A write or resize that was not synced yet.
#[derive(Clone, Debug)]
enum FileEdit {
    Write(usize, Vec<u8>),
    Resize(usize),
}

#[derive(Clone, Debug, Default)]
struct Content {
    /// The contents that the process reads, including unsynced changes.
    current: Vec<u8>,
    /// The contents as of the last sync, which survive a power loss.
    synced: Vec<u8>,
    unsynced: Vec<FileEdit>,
    /// Number of writes and resizes that still succeed before the file fails. `None`: no limit.
    power: Option<u32>,
}

impl Content {
    fn change(&mut self, change: FileEdit) -> io::Result<()> {
        if let Some(left) = &mut self.power {
            *left = left.checked_sub(1).ok_or(io::ErrorKind::Other)?;
        }
        apply(&mut self.current, &change);
        self.unsynced.push(change);
        Ok(())
    }
}

fn apply(bytes: &mut Vec<u8>, change: &FileEdit) {
    match change {
        FileEdit::Resize(len) => bytes.resize(*len, 0),
        FileEdit::Write(at, data) => {
            if bytes.len() < at + data.len() {
                bytes.resize(at + data.len(), 0);
            }
            bytes[*at..at + data.len()].copy_from_slice(data);
        }
    }
}

/// An in-memory file that can lose its unsynced changes, as in a power loss.
#[derive(Clone, Debug, Default)]
pub(crate) struct File(Arc<Mutex<Content>>);

impl File {
    fn with<T>(&self, f: impl FnOnce(&mut Content) -> T) -> T {
        f(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Makes writes and syncs fail after this many further writes or resizes. `None`: never.
    pub(crate) fn fail_after(&self, changes: Option<u32>) {
        self.with(|c| c.power = changes);
    }

    /// The host loses power: each sector that was not synced is kept or lost.
    pub(crate) fn lose_power(&self, draws: &mut Draws) {
        self.with(|c| {
            for change in std::mem::take(&mut c.unsynced) {
                match change {
                    FileEdit::Write(at, data) => {
                        for (i, sector) in data.chunks(SECTOR).enumerate() {
                            if draws.percent(50) {
                                let sector = FileEdit::Write(at + i * SECTOR, sector.to_vec());
                                apply(&mut c.synced, &sector);
                            }
                        }
                    }
                    // A resize always survives, because the file system journals the length of a
                    // file.
                    resize @ FileEdit::Resize(_) => apply(&mut c.synced, &resize),
                }
            }
            c.current.clone_from(&c.synced);
            c.power = None;
        });
    }
}

impl Blocks for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.with(|c| c.current.len() as u64))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.with(|c| {
            let at = offset as usize;
            let from = c.current.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
            out.copy_from_slice(from);
            Ok(())
        })
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|c| c.change(FileEdit::Write(offset as usize, bytes.to_vec())))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.with(|c| c.change(FileEdit::Resize(len as usize)))
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|c| {
            if c.power == Some(0) {
                return Err(io::ErrorKind::Other.into());
            }
            for change in std::mem::take(&mut c.unsynced) {
                apply(&mut c.synced, &change);
            }
            Ok(())
        })
    }
}

#[derive(Debug)]
enum Kind {
    Model(Option<Box<Image>>),
    File(File, Option<Disk>),
}

/// The disk of a server, which outlives its process.
#[derive(Debug)]
pub(super) struct SimDisk {
    kind: Kind,
    /// An earlier copy of the disk's contents, which a fault can restore.
    backup: Option<Box<Image>>,
    /// For `Kind::Model`: the number of writes until the pending snapshot is complete, and that
    /// snapshot.
    snapshot: Option<(u32, Box<Snapshot>)>,
}

/// Number of log writes that the model disk completes before a snapshot in progress is finished.
const SNAPSHOT_WRITES: u32 = 3;

impl SimDisk {
    pub(super) fn new(is_model: bool) -> Self {
        let file = || Kind::File(File::default(), None);
        Self {
            kind: if is_model { Kind::Model(None) } else { file() },
            backup: None,
            snapshot: None,
        }
    }

    /// Reads the stored Raft state for a starting server. Returns `None` if the disk is empty.
    pub(super) fn load(&mut self) -> Result<Option<Image>, DiskError> {
        match &mut self.kind {
            Kind::Model(image) => Ok(image.as_deref().cloned()),
            Kind::File(file, disk) => {
                let file = file.clone();
                let open = move || Box::new(file.clone()) as Box<dyn Blocks>;
                disk.insert(Disk::with(open)?).load()
            }
        }
    }

    /// Begins to write a snapshot in the background. Each later call of `write` stores a part of
    /// it.
    pub(super) fn begin(&mut self, snapshot: Box<Snapshot>) {
        match &mut self.kind {
            Kind::Model(_) => self.snapshot = Some((SNAPSHOT_WRITES, snapshot)),
            Kind::File(_, disk) => {
                let mut parts = Vec::new();
                snapshot.encode(|part| {
                    parts.push(part);
                    true
                });
                if let Some(disk) = disk {
                    disk.begin(snapshot.at, snapshot.base, Box::new(parts.into_iter()));
                }
            }
        }
    }

    fn step(&mut self) -> Result<(), DiskError> {
        if let Kind::File(_, Some(disk)) = &mut self.kind {
            return disk.step().map(drop);
        }
        if let Some((left, _)) = &mut self.snapshot {
            *left -= 1;
        }
        if let (Kind::Model(Some(image)), Some((_, snapshot))) =
            (&mut self.kind, self.snapshot.take_if(|(left, _)| *left == 0))
        {
            let Snapshot { at, state, base } = *snapshot;
            let snapshot = Some((at, state));
            let base = Some(base);
            image.apply(&Write { snapshot, base, ..Write::default() });
        }
        Ok(())
    }

    pub(super) fn write(&mut self, writes: &[Write]) -> Result<(), DiskError> {
        if writes.iter().any(Write::replaces_state) {
            self.snapshot = None;
        }
        self.write_all(writes)?;
        self.step()
    }

    fn write_all(&mut self, writes: &[Write]) -> Result<(), DiskError> {
        match &mut self.kind {
            Kind::Model(image) => {
                for write in writes {
                    match (&mut *image, write.identity) {
                        (Some(image), _) => image.apply(write),
                        (None, Some(identity)) => {
                            let mut new =
                                Image::empty(identity.node, identity.log_id, identity.start.disk);
                            new.apply(write);
                            *image = Some(Box::new(new));
                        }
                        // Nothing is stored on an empty disk until a write brings the server's
                        // identity.
                        (None, None) => {}
                    }
                }
                Ok(())
            }
            Kind::File(_, Some(disk)) => disk.write(writes),
            Kind::File(_, None) => Ok(()),
        }
    }

    /// Kills the process in the middle of `writes`. With `loses_power`, unsynced data may be lost.
    pub(super) fn crash(&mut self, writes: &[Write], loses_power: bool, draws: &mut Draws) {
        match &mut self.kind {
            Kind::Model(_) => {
                if draws.percent(50) {
                    // The result can be ignored, because writes to the in-memory model cannot fail.
                    let _ = self.write(writes);
                }
                self.snapshot = None;
            }
            Kind::File(file, disk) => {
                let after = u32::try_from(draws.below(24)).unwrap_or(0);
                file.fail_after(Some(after));
                if let Some(mut disk) = disk.take() {
                    // Errors are expected here: the file starts to fail at the moment of the crash.
                    if writes.is_empty() || disk.write(writes).is_ok() {
                        while disk.step().is_ok_and(|is_left| is_left) {}
                    }
                }
                if loses_power {
                    file.lose_power(draws);
                } else {
                    file.fail_after(None);
                }
            }
        }
    }

    /// Copies the disk, as a backup program does.
    pub(super) fn back_up(&mut self) {
        if let Kind::Model(image) = &self.kind {
            self.backup.clone_from(image);
        }
    }

    /// Wipes the disk. With `restores`, puts back the last backup if there is one.
    pub(super) fn lose(&mut self, restores: bool) {
        match &mut self.kind {
            Kind::Model(image) => {
                let backup = self.backup.take();
                *image = if restores { backup } else { None };
            }
            Kind::File(file, disk) => (*file, *disk) = (File::default(), None),
        }
    }
}
