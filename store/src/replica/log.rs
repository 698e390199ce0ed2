//! The Raft log in memory, as the `Storage` of the `raft` crate.

use std::collections::VecDeque;

use raft::{
    Error, GetEntriesContext, RaftState, Result, Storage, StorageError,
    eraftpb::{self, ConfState, Entry, Snapshot},
    util::limit_size,
};

use super::convert::{HardState, Position};
use crate::state::Servers;

/// Maximum number of applied entries in memory. A small entry takes about twice its [`size`] there,
/// so a limit in bytes is not enough. This is several seconds of writes at the highest rate.
const MAX_ENTRIES: usize = 100_000;

/// The log entries in memory, and the hard state and configuration with which `raft` starts.
pub(super) struct Log {
    pub(super) hard: HardState,
    pub(super) servers: ConfState,
    /// The term and index of the last compacted entry, after which the entries in memory begin.
    pub(super) base: Position,
    entries: VecDeque<Entry>,
    /// Size of the entries.
    pub(super) bytes: usize,
    /// Size of the entries since the last snapshot, including those that were dropped from memory.
    pub(super) new_bytes: usize,
    /// The index of the last entry that was applied to the state machine.
    pub(super) applied: u64,
}

fn size(e: &Entry) -> usize {
    e.data.len() + e.context.len() + 64
}

/// The voters and learners in the type of the `raft` crate, sorted by Raft ID.
pub(super) fn conf_state(servers: &Servers) -> ConfState {
    let (voters, learners): (Vec<_>, Vec<_>) = servers.iter().partition(|(_, s)| s.is_voter);
    let numbers = |all: Vec<(u64, _)>| all.into_iter().map(|(id, _)| id).collect::<Vec<_>>();
    (numbers(voters), numbers(learners)).into()
}

impl Log {
    pub(super) fn new(hard: HardState, servers: &Servers, base: Position, applied: u64) -> Self {
        let servers = conf_state(servers);
        Self { hard, servers, base, entries: VecDeque::new(), bytes: 0, new_bytes: 0, applied }
    }

    fn place(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.index + 1)?).ok()
    }

    /// Appends entries. They replace those with the same index and all later ones.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(at) = entries.first().and_then(|e| self.place(e.index)) else { return };
        for old in self.entries.drain(at.min(self.entries.len())..) {
            self.bytes -= size(&old);
        }
        let new = entries.iter().map(size).sum::<usize>();
        self.bytes += new;
        self.new_bytes += new;
        self.entries.extend(entries.iter().cloned());
    }

    /// Drops all entries, so that the log continues after a snapshot at `base`.
    pub(super) fn reset(&mut self, base: Position) {
        self.entries.clear();
        self.bytes = 0;
        self.base = base;
        self.applied = base.index;
        self.new_bytes = 0;
    }

    /// Drops the oldest applied entries until the log has at most `max_bytes` and
    /// [`MAX_ENTRIES`]. Unapplied entries stay.
    pub(super) fn compact(&mut self, max_bytes: usize) {
        while self.base.index < self.applied
            && (self.bytes > max_bytes || self.entries.len() > MAX_ENTRIES)
        {
            let Some(e) = self.entries.pop_front() else { return };
            self.bytes -= size(&e);
            self.base = Position { term: e.term, index: e.index };
        }
        if self.entries.len() <= MAX_ENTRIES {
            // A restart loads all entries since the last snapshot, which may be far more.
            self.entries.shrink_to(MAX_ENTRIES.next_power_of_two());
        }
        debug_assert_eq!(self.entries.is_empty(), self.bytes == 0, "the size follows the entries");
    }

    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip(self.place(index + 1).unwrap_or(0))
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        let mut hard = eraftpb::HardState::default();
        hard.term = self.hard.term;
        hard.vote = self.hard.vote;
        hard.commit = self.hard.commit;
        Ok(RaftState::new(hard, self.servers.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let low = self.place(low).ok_or(Error::Store(StorageError::Compacted))?;
        let high = self.place(high).filter(|high| *high <= self.entries.len());
        let high = high.ok_or(Error::Store(StorageError::Unavailable))?;
        let max_size = max_size.into();
        let mut found = Vec::new();
        let mut bytes = 0;
        for e in self.entries.range(low..high) {
            bytes += size(e) as u64;
            found.push(e.clone());
            if max_size.is_some_and(|max| bytes > max) {
                break;
            }
        }
        limit_size(&mut found, max_size);
        Ok(found)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.base.index {
            return Ok(self.base.term);
        }
        let place = self.place(index).ok_or(Error::Store(StorageError::Compacted))?;
        self.entries.get(place).map(|e| e.term).ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.base.index + self.entries.len() as u64)
    }

    /// Returns only the metadata of a snapshot. The module `transfer` sends the state separately.
    fn snapshot(&self, request_index: u64, _: u64) -> Result<Snapshot> {
        if self.applied < request_index {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = self.applied;
        meta.term = self.term(self.applied)?;
        meta.set_conf_state(self.servers.clone());
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_of_small_entries_gives_its_memory_back_once_they_are_applied() {
        let mut log = Log::new(HardState::default(), &Servers::default(), Position::default(), 0);
        let count = 3 * MAX_ENTRIES as u64;
        log.append(&Vec::from_iter((1..=count).map(|index| Entry { index, ..Entry::default() })));
        log.applied = 10;
        log.compact(usize::MAX);
        assert_eq!(log.base.index, 10);
        log.applied = count;
        log.compact(usize::MAX);
        assert_eq!(log.after(log.base.index).count(), MAX_ENTRIES);
        assert!(log.entries.capacity() < 2 * MAX_ENTRIES);
    }
}
