//! The file of a server: its log, and the latest snapshot of the state.
//!
//! It consists of a write-ahead log (WAL) and a database of the library `redb`. Both make each
//! [`Disk::write`] atomic, also if the host loses power.

use std::{io, ops::Bound, path::Path, sync::Arc};

use bytes::Bytes;
use quorate_core::NodeId;
use redb::{
    BackendError, Builder, Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable,
    StorageBackend, Table, TableDefinition, WriteTransaction,
};
use serde::{Serialize, de::DeserializeOwned};

use self::{
    copy::Unfinished,
    wal::{Records, Wal},
};
use crate::{
    debug::shows,
    encoding::{decode, encode},
    replica::{HardState, Identity, Image, LogEntry, Position, Start, Write},
    state::State,
};

pub use self::{
    copy::Parts as SnapshotParts,
    files::{Blocks, Files},
};

/// Version of the file. An older quorate refuses a newer one.
const FORMAT: u32 = 1;
/// Size of the database's page cache. It can be small, because the log is read only at startup.
const CACHE_BYTES: usize = 1 << 20;
/// Size of the chunks in which a snapshot is stored. Pages of the database have sizes that are
/// powers of two, so a chunk leaves 64 bytes for the page header. Chunks are small because Raft log
/// writes have to wait while one is written.
const PART_BYTES: usize = (256 << 10) - 64;

const FACTS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("facts");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const SNAPSHOT: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("snapshot");

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The operating system or `redb` has reported this error.
    #[error("{0}")]
    Io(String),
    /// Parts of the file are missing or damaged.
    #[error(
        "the file is damaged: {0} (if the other servers are fine, remove it: this server then gets \
         a copy of their data)"
    )]
    Damaged(String),
    /// The named item cannot be decoded although its checksum is correct, so another version of
    /// quorate must have written it.
    #[error(
        "{0} is from another version of quorate, probably a newer one; keep the file, and start \
         that version again"
    )]
    Unknown(&'static str),
    /// A newer quorate has written the file.
    #[error(
        "the file has format {0}, and this version of quorate reads up to {FORMAT}; upgrade it"
    )]
    Newer(u32),
}

impl From<io::Error> for DiskError {
    fn from(e: io::Error) -> Self {
        match e.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                Self::Damaged(e.to_string())
            }
            _ => Self::Io(e.to_string()),
        }
    }
}

fn failed(e: impl Into<redb::Error>) -> DiskError {
    match e.into() {
        redb::Error::Corrupted(what) => DiskError::Damaged(what),
        redb::Error::Io(e) => e.into(),
        e => DiskError::Io(e.to_string()),
    }
}

/// The storage backend for `redb`: the part of the file after the WAL.
#[derive(Debug)]
struct Backend(Arc<dyn Blocks>);

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.size()?.saturating_sub(wal::BYTES))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(wal::BYTES + offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(wal::BYTES + len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(wal::BYTES + offset, data)?)
    }
}

type Open = Box<dyn FnMut() -> Result<Box<dyn Blocks>, DiskError> + Send>;

#[derive(Debug)]
struct OpenFile {
    blocks: Arc<dyn Blocks>,
    db: Database,
    /// The write position in the write-ahead log. `None` until the first write has emptied the
    /// WAL: appending to it earlier is unsafe, because a crash may have left half a record.
    wal: Option<Wal>,
}

impl OpenFile {
    /// Opens the database in a file. An empty file gets a new WAL and database.
    fn open(blocks: Box<dyn Blocks>) -> Result<Self, DiskError> {
        let blocks: Arc<dyn Blocks> = blocks.into();
        match blocks.size()? {
            // Reserve the WAL's space now, so that appending works even on a full disk.
            0 => blocks.write(0, &vec![0; wal::BYTES as usize])?,
            1..wal::BYTES => return Err(missing("the end of the file")),
            _ => {}
        }
        let mut builder = Builder::new();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        let db = builder.create_with_backend(Backend(Arc::clone(&blocks))).map_err(failed)?;
        Ok(Self { blocks, db, wal: None })
    }
}

/// The file in which a server keeps its Raft log and its latest snapshot.
pub struct Disk {
    open: Open,
    /// The open WAL and database. `None` after an error, until the file is reopened.
    parts: Option<OpenFile>,
    /// The snapshot that is being written step by step, between other writes.
    copy: Option<Unfinished>,
    /// The node ID of the server that owns the file. It varies the size at which the WAL counts
    /// as full, so that the servers do not all pause to empty their WALs at the same moment.
    server: Option<NodeId>,
}

shows!(Disk { parts });

impl Disk {
    /// Opens a file in a file system, or creates it. Only one process may use it.
    ///
    /// # Errors
    /// Fails if the file cannot be created or opened, or is damaged.
    pub fn open_in(files: &'static dyn Files, path: &Path) -> Result<Self, DiskError> {
        match files.open(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                // A half-created database cannot be opened. Create it under another name and rename
                // it, so that a crash cannot leave one behind.
                let new = path.with_extension("new");
                drop(OpenFile::open(files.create(&new)?)?);
                files.publish(&new, path)?;
            }
            found => drop(found?),
        }
        let path = path.to_owned();
        Self::new(Box::new(move || Ok(files.open(&path)?)))
    }

    /// Opens the file that `blocks` returns, or creates it if it is empty.
    ///
    /// # Errors
    /// Fails if the file cannot be read or initialized, or is damaged.
    pub fn with(
        mut blocks: impl FnMut() -> Box<dyn Blocks> + Send + 'static,
    ) -> Result<Self, DiskError> {
        Self::new(Box::new(move || Ok(blocks())))
    }

    fn new(mut open: Open) -> Result<Self, DiskError> {
        let parts = Some(OpenFile::open(open()?)?);
        Ok(Self { open, parts, copy: None, server: None })
    }

    fn parts(&mut self) -> Result<&mut OpenFile, DiskError> {
        let parts = match self.parts.take() {
            Some(parts) => parts,
            None => OpenFile::open((self.open)()?)?,
        };
        Ok(self.parts.insert(parts))
    }

    /// Loads the server's identity, snapshot and log. `None` if nothing was ever written.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is damaged, or was written by a newer version.
    pub fn load(&mut self) -> Result<Option<Image>, DiskError> {
        let parts = self.parts()?;
        let txn = parts.db.begin_read().map_err(failed)?;
        let facts = match txn.open_table(FACTS) {
            Ok(facts) => facts,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(e) => return Err(failed(e)),
        };
        let format: u32 = fact(&facts, "format")?.ok_or_else(|| missing("format"))?;
        if format > FORMAT {
            return Err(DiskError::Newer(format));
        }
        let mut entries = std::collections::BTreeMap::new();
        for row in txn.open_table(LOG).map_err(failed)?.iter().map_err(failed)? {
            let (index, bytes) = row.map_err(failed)?;
            let entry: LogEntry = decode(bytes.value()).ok_or(DiskError::Unknown("an entry"))?;
            entries.insert(index.value(), entry);
        }
        let snapshot = fact::<Position>(&facts, "snapshot")?;
        let snapshot =
            snapshot.map(|at| load_snapshot(&txn).map(|state| (at, state))).transpose()?;
        let mut image = Image {
            identity: fact(&facts, "identity")?.ok_or_else(|| missing("identity"))?,
            seen: fact(&facts, "starts")?.unwrap_or_default(),
            hard: fact(&facts, "votes")?.unwrap_or_default(),
            base: fact(&facts, "base")?.unwrap_or_default(),
            snapshot,
            entries,
        };
        let wal = fact(&facts, "journal")?.unwrap_or_default();
        let bytes = wal::read(&*parts.blocks, None)?;
        let mut records = Records { number: wal, rest: &bytes };
        records.by_ref().flatten().for_each(|write| image.apply(&write));
        if records.is_damaged() {
            return Err(missing("a recent write"));
        }
        Ok(Some(image))
    }

    /// Carries out all writes or none. They are synced to disk when this returns. After an error,
    /// call it again with the same writes.
    ///
    /// # Errors
    /// Fails if the file cannot be written, for example because the disk is full.
    pub fn write(&mut self, writes: &[Write]) -> Result<(), DiskError> {
        // `redb` refuses every call after an error, so the next write has to reopen the file.
        self.try_write(writes).inspect_err(|_| self.parts = None)
    }

    fn try_write(&mut self, writes: &[Write]) -> Result<(), DiskError> {
        if let Some(copy) = &mut self.copy {
            copy.new_entries += writes.iter().map(|write| write.entries.len()).sum::<usize>();
        }
        self.server = writes.iter().find_map(|write| Some(write.identity?.node)).or(self.server);
        let OpenFile { blocks, wal, .. } = self.parts()?;
        let has_snapshot = writes.iter().any(Write::replaces_state);
        if let Some(wal) = wal
            && !has_snapshot
            && wal.append(&**blocks, writes)?
        {
            return Ok(());
        }
        if has_snapshot {
            self.copy = None;
        }
        self.transact(|txn, last| {
            writes.iter().try_fold(last, |last, w| write_one(txn, w, last)).map(drop)
        })
    }

    /// Moves the WAL's writes into the database and then runs `change`, in one transaction.
    /// `change` gets the index of the last log entry, if it is known.
    fn transact(
        &mut self,
        change: impl FnOnce(&WriteTransaction, Option<u64>) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let server = self.server;
        let OpenFile { blocks, db, wal } = self.parts()?;
        let mut txn = db.begin_write().map_err(failed)?;
        txn.set_durability(Durability::Immediate).map_err(failed)?;
        let number: u64 =
            fact(&txn.open_table(FACTS).map_err(failed)?, "journal")?.unwrap_or_default();
        let bytes = wal::read(&**blocks, wal.as_ref())?;
        let writes = Records { number, rest: &bytes }.joined();
        let last = writes.iter().try_fold(None, |last, write| write_one(&txn, write, last))?;
        change(&txn, last)?;
        let number = number + 1;
        set(&mut txn.open_table(FACTS).map_err(failed)?, "journal", Some(&number))?;
        txn.commit().map_err(failed)?;
        *wal = Some(Wal::new(number, server));
        Ok(())
    }
}

fn load_snapshot(txn: &ReadTransaction) -> Result<State, DiskError> {
    let mut problem = None;
    let table = txn.open_table(SNAPSHOT).map_err(failed)?;
    let rows = table.iter().map_err(failed)?;
    let rows = rows.map_while(|row| row.map_err(|e| problem = Some(failed(e))).ok());
    let state = State::from_parts(rows.map(|(_, part)| Bytes::copy_from_slice(part.value())));
    if let Some(problem) = problem {
        return Err(problem);
    }
    state.ok_or(DiskError::Unknown("the snapshot"))
}

fn missing(what: &str) -> DiskError {
    DiskError::Damaged(format!("{what} is missing or cannot be read"))
}

fn fact<T: DeserializeOwned>(
    facts: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &'static str,
) -> Result<Option<T>, DiskError> {
    let bytes = facts.get(name).map_err(failed)?;
    bytes.map(|bytes| decode(bytes.value()).ok_or(DiskError::Unknown(name))).transpose()
}

fn set<T: Serialize>(
    facts: &mut Table<'_, &'static str, &'static [u8]>,
    name: &'static str,
    value: Option<&T>,
) -> Result<(), DiskError> {
    if let Some(value) = value {
        facts.insert(name, &*encode(value)).map_err(failed)?;
    }
    Ok(())
}

/// Applies one write to the database. `last` is the index of the last log entry, if it is known,
/// which saves the search for entries to overwrite. Returns that index after the write.
fn write_one(
    txn: &WriteTransaction,
    write: &Write,
    last: Option<u64>,
) -> Result<Option<u64>, DiskError> {
    if write.wipes {
        txn.delete_table(FACTS).map_err(failed)?;
        txn.delete_table(LOG).map_err(failed)?;
        txn.delete_table(SNAPSHOT).map_err(failed)?;
        set(&mut txn.open_table(FACTS).map_err(failed)?, "format", Some(&FORMAT))?;
        txn.open_table(SNAPSHOT).map_err(failed)?;
    }
    let Write { identity, seen, hard, snapshot, base, entries, .. } = write;
    let has_facts = identity.is_some() || seen.is_some() || hard.is_some() || base.is_some();
    if has_facts || snapshot.is_some() {
        let mut facts = txn.open_table(FACTS).map_err(failed)?;
        set::<Identity>(&mut facts, "identity", identity.as_ref())?;
        set::<std::collections::BTreeMap<u64, Start>>(&mut facts, "starts", seen.as_ref())?;
        set::<HardState>(&mut facts, "votes", hard.as_ref())?;
        set::<Position>(&mut facts, "base", base.as_ref())?;
        set::<Position>(&mut facts, "snapshot", snapshot.as_ref().map(|(at, _)| at))?;
    }
    if let Some((_, state)) = snapshot {
        txn.delete_table(SNAPSHOT).map_err(failed)?;
        let mut parts = txn.open_table(SNAPSHOT).map_err(failed)?;
        let mut count = 0;
        let mut written = Ok(());
        state.to_parts(PART_BYTES, |part, _| {
            written = parts.insert(count, &*part).map(drop).map_err(failed);
            count += 1;
            written.is_ok()
        });
        written?;
    }
    let mut log = txn.open_table(LOG).map_err(failed)?;
    if write.clears_log {
        log.retain(|_, _| false).map_err(failed)?;
    }
    if let Some(base) = base {
        log.retain_in(..=base.index, |_, _| false).map_err(failed)?;
    }
    if let Some(first) = entries.first()
        && last.is_none_or(|last| first.at.index <= last)
    {
        log.retain_in(first.at.index.., |_, _| false).map_err(failed)?;
    }
    // A cursor builds each page once, whereas `insert` would search and rewrite it for each entry.
    let mut end = log.upper_bound_mut(Bound::<u64>::Unbounded).map_err(failed)?;
    for entry in entries {
        end.insert_before(entry.at.index, &*encode(entry)).map_err(failed)?;
    }
    end.close().map_err(failed)?;
    Ok(entries.last().map(|e| e.at.index).or(last))
}

mod copy;
mod files;
#[cfg(test)]
mod tests;
mod unix;
mod wal;
