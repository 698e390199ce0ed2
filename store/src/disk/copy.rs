//! Writes a snapshot to disk in small steps, so that log writes can go on in between.
//!
//! Writing a large state takes seconds, and new Raft log entries cannot wait that long. So each
//! step is a short transaction, and other writes may come between two steps. The stages are:
//!
//! 1. The chunks of the new snapshot go to a table of their own. Nobody reads it yet.
//! 2. This table replaces the previous snapshot.
//! 3. The log entries that the new snapshot makes unnecessary are removed, oldest first.
//!
//! The file can be read after each step. If the process ends before stage 2, the previous snapshot
//! and the log still have everything.

use redb::{ReadableTable, TableDefinition};

use super::{Disk, DiskError, FACTS, LOG, PART_BYTES, SNAPSHOT, failed, set, write_one};
use crate::{
    debug::shows,
    encoding::decode,
    replica::{LogEntry, Position, Snapshot, Write},
};

/// The table that collects the parts of a new snapshot until it is complete.
const NEXT: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("next snapshot");
/// Number of Raft log entries that one step of log compaction removes, in about a millisecond. To
/// outpace new writes, a step removes two more for each entry written since the previous step.
const REMOVED_ENTRIES: usize = 128;
/// A step of log compaction ends once it has removed this many bytes of Raft log entries.
const REMOVED_BYTES: usize = 2 << 20;

/// The encoded parts of a snapshot, in order. `true` marks the last one.
pub type Parts = Box<dyn Iterator<Item = (Vec<u8>, bool)> + Send>;

/// A snapshot that is being written.
pub(super) struct Unfinished {
    at: Position,
    base: Position,
    parts: Parts,
    /// Number of parts that are in the file.
    written: u32,
    stage: Stage,
    /// Number of Raft log entries that were appended since the last call of `Disk::step`.
    pub(super) new_entries: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Parts,
    Place,
    Log,
}

shows!(Unfinished { at, stage });

impl Snapshot {
    /// Encodes the state. `take` gets the parts for [`Disk::begin`], and returns `false` to stop.
    pub fn encode(&self, mut take: impl FnMut((Vec<u8>, bool)) -> bool) {
        self.state.to_parts(PART_BYTES, |part, is_last| take((part, is_last)));
    }
}

impl Disk {
    /// Starts to write the snapshot at log position `at`, and abandons any unfinished snapshot.
    /// Calls of [`Disk::step`] then write `parts`, which come from [`Snapshot::encode`], and remove
    /// the log entries up to `base`.
    pub fn begin(&mut self, at: Position, base: Position, parts: Parts) {
        let stage = Stage::Parts;
        self.copy = Some(Unfinished { at, base, parts, written: 0, stage, new_entries: 0 });
    }

    /// Writes the next part of a snapshot. Returns `false` when there is nothing left to do.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The snapshot is then abandoned, which loses no data.
    pub fn step(&mut self) -> Result<bool, DiskError> {
        let Some(mut copy) = self.copy.take() else { return Ok(false) };
        // `redb` refuses every call after an error, so the next write has to reopen the file.
        let is_left = self.try_step(&mut copy).inspect_err(|_| self.parts = None)?;
        if is_left {
            self.copy = Some(copy);
        }
        Ok(is_left)
    }

    fn try_step(&mut self, copy: &mut Unfinished) -> Result<bool, DiskError> {
        let removed = REMOVED_ENTRIES + 2 * std::mem::take(&mut copy.new_entries);
        match copy.stage {
            Stage::Parts => {
                // If the parts end early, the encoding thread has stopped: abandon the snapshot.
                let Some((part, is_last)) = copy.parts.next() else { return Ok(false) };
                let txn = self.parts()?.db.begin_write().map_err(failed)?;
                if copy.written == 0 {
                    txn.delete_table(NEXT).map_err(failed)?;
                }
                txn.open_table(NEXT)
                    .map_err(failed)?
                    .insert(copy.written, &*part)
                    .map_err(failed)?;
                txn.commit().map_err(failed)?;
                copy.written += 1;
                if is_last {
                    copy.stage = Stage::Place;
                }
            }
            Stage::Place => {
                self.transact(|txn, _| {
                    txn.delete_table(SNAPSHOT).map_err(failed)?;
                    txn.rename_table(NEXT, SNAPSHOT).map_err(failed)?;
                    set(&mut txn.open_table(FACTS).map_err(failed)?, "snapshot", Some(&copy.at))
                })?;
                copy.stage = Stage::Log;
            }
            Stage::Log => return self.shorten_log(copy.base, removed),
        }
        Ok(true)
    }

    /// Removes at most `most` of the oldest log entries, and none after `to`. Returns whether
    /// entries up to `to` remain for another step.
    fn shorten_log(&mut self, to: Position, most: usize) -> Result<bool, DiskError> {
        let mut is_left = false;
        self.transact(|txn, last| {
            let mut base = to;
            let mut count = 0;
            let mut bytes = 0;
            for row in txn.open_table(LOG).map_err(failed)?.range(..=to.index).map_err(failed)? {
                let row = row.map_err(failed)?.1;
                count += 1;
                bytes += row.value().len();
                if count >= most || bytes > REMOVED_BYTES {
                    let entry: LogEntry =
                        decode(row.value()).ok_or(DiskError::Unknown("an entry"))?;
                    base = entry.at;
                    is_left = entry.at != to;
                    break;
                }
            }
            let write = Write { base: Some(base), ..Write::default() };
            write_one(txn, &write, last).map(drop)
        })?;
        Ok(is_left)
    }
}
