//! A write-ahead log (WAL) for recent writes, at the start of the server's file.
//!
//! A transaction of the database writes many pages, even for a single log entry. Small writes are
//! appended here instead. When the WAL is full, one transaction moves its content into the
//! database, and the WAL starts over. All writes wait for that transaction, so to keep it short
//! only the beginning of the WAL's space is used. Versions up to 0.3 have used all of it.
//!
//! A record consists of the length of its content (4 bytes), a checksum (4 bytes) and the content:
//! a number that rises whenever the WAL starts over, and writes. The database has the current
//! number, so that older records are ignored. An incomplete last record was never acknowledged.

use std::io;

use quorate_core::{NodeId, wire::checksum};

use super::Blocks;
use crate::{
    encoding::{decode, decode_start, encode},
    replica::Write,
};

pub(super) const BYTES: u64 = 1 << 20;
/// How much of the WAL's space is used at most, in bytes. It holds several batches of a busy
/// server, and moving it into the database takes about a millisecond.
const USED_BYTES: u64 = 128 << 10;
const HEAD_BYTES: usize = 8;
/// The WAL's space is examined in pieces of this size. The allocator would keep a buffer for
/// all of it, which is a third of an idle server's memory.
const PIECE_BYTES: usize = USED_BYTES as usize;

/// The write position in the current WAL.
#[derive(Debug)]
pub(super) struct Wal {
    /// Rises each time the WAL is emptied into the database. Each record carries this number,
    /// so that leftover records from before can be ignored.
    pub(super) number: u64,
    /// Where the next record begins.
    pub(super) end: u64,
    /// The offset at which the WAL counts as full.
    limit: u64,
}

impl Wal {
    /// An empty WAL with a pseudo-random size limit. All servers get the same writes, so with
    /// equal limits they would all pause to empty their WALs at the same moment, and commits
    /// would stall.
    pub(super) fn new(number: u64, server: Option<NodeId>) -> Self {
        let chance = u32::from_le_bytes(checksum(&encode(&(number, server))));
        Self { number, end: 0, limit: USED_BYTES - u64::from(chance) % (USED_BYTES / 2) }
    }

    /// Appends writes and syncs them. Returns `false`, and writes nothing, if they do not fit.
    pub(super) fn append(&mut self, blocks: &dyn Blocks, writes: &[Write]) -> io::Result<bool> {
        let entries = writes.iter().flat_map(|write| &write.entries);
        if self.end + entries.map(|entry| entry.data.len() as u64).sum::<u64>() > self.limit {
            return Ok(false);
        }
        let content = encode(&(self.number, writes));
        let end = self.end + (HEAD_BYTES + content.len()) as u64;
        if end > self.limit {
            return Ok(false);
        }
        let Ok(length) = u32::try_from(content.len()) else { return Ok(false) };
        let record = [&length.to_le_bytes()[..], &checksum(&content), &content].concat();
        blocks.write(self.end, &record)?;
        blocks.sync()?;
        self.end = end;
        Ok(true)
    }
}

/// Reads the WAL's bytes up to the write position of `open`. If `open` is `None`, reads all the
/// space that may have records.
pub(super) fn read(blocks: &dyn Blocks, open: Option<&Wal>) -> io::Result<Vec<u8>> {
    let length = match open {
        Some(wal) => wal.end as usize,
        None if fits_first_piece(blocks)? => PIECE_BYTES,
        None => BYTES as usize,
    };
    let mut bytes = vec![0; length];
    blocks.read(0, &mut bytes)?;
    Ok(bytes)
}

/// Whether nothing was ever written behind the first piece of the WAL's space.
fn fits_first_piece(blocks: &dyn Blocks) -> io::Result<bool> {
    let zeros = [0; 4096];
    let mut piece = vec![0; PIECE_BYTES];
    for offset in (0..BYTES).step_by(PIECE_BYTES).skip(1) {
        blocks.read(offset, &mut piece)?;
        if piece.chunks(zeros.len()).any(|page| page != zeros) {
            return Ok(false);
        }
    }
    // The zeros could still be the end of a large record, so follow the records' lengths.
    blocks.read(0, &mut piece)?;
    let mut end = 0_usize;
    while let Some(length) = piece.get(end..).and_then(|rest| rest.first_chunk()) {
        let length = u32::from_le_bytes(*length);
        if length == 0 || u64::from(length) > BYTES {
            return Ok(true);
        }
        end += HEAD_BYTES + length as usize;
    }
    Ok(false)
}

/// Iterates over the WAL records in `rest`. It stops at a record that is damaged, or that has
/// another `number` because it is left over from before the WAL was last emptied.
#[derive(Clone, Copy)]
pub(super) struct Records<'a> {
    pub(super) number: u64,
    pub(super) rest: &'a [u8],
}

impl Iterator for Records<'_> {
    type Item = Vec<Write>;

    fn next(&mut self) -> Option<Vec<Write>> {
        let (length, rest) = self.rest.split_first_chunk()?;
        let (sum, rest) = rest.split_first_chunk()?;
        let (content, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        // The number comes first, or `is_damaged` would compute a checksum at most offsets.
        let (number, writes) = decode_start::<u64>(content)?;
        if number != self.number || checksum(content) != *sum {
            return None;
        }
        let writes = decode(writes)?;
        self.rest = rest;
        Some(writes)
    }
}

impl Records<'_> {
    /// All writes in the WAL. Consecutive appends to the log are merged, so that the database
    /// applies them faster.
    pub(super) fn joined(self) -> Vec<Write> {
        let mut all: Vec<Write> = Vec::new();
        for write in self.flatten() {
            match all.last_mut().filter(|last| continues(last, &write)) {
                Some(last) => {
                    last.hard = write.hard.or(last.hard);
                    last.entries.extend(write.entries);
                }
                None => all.push(write),
            }
        }
        all
    }

    /// Whether a valid record follows the unreadable one at which the iteration has stopped. A
    /// crash can tear only the last record, so in that case an acknowledged write is lost.
    pub(super) fn is_damaged(self) -> bool {
        (1..self.rest.len()).any(|at| Self { rest: &self.rest[at..], ..self }.next().is_some())
    }
}

/// Whether the write `next` can be merged into `last`. That requires that `next` has nothing but
/// Raft's hard state (term, vote, commit index) and log entries that follow those of `last`.
fn continues(last: &Write, next: &Write) -> bool {
    let ends = last.entries.last().zip(next.entries.first());
    let Write { wipes, clears_log, identity, seen, snapshot, base, token: _, hard: _, entries: _ } =
        next;
    let has_facts = identity.is_some() || seen.is_some() || snapshot.is_some() || base.is_some();
    !(*wipes || *clears_log || has_facts)
        && ends.is_none_or(|(last, next)| next.at.index > last.at.index)
}
