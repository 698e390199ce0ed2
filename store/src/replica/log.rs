//! The log in memory, where the library reads it.

use std::collections::VecDeque;

use raft::{
    Error, GetEntriesContext, RaftState, Result, Storage, StorageError,
    eraftpb::{self, ConfState, Entry, Snapshot},
    util::limit_size,
};

use super::convert::{HardState, Position};
use crate::state::Servers;

/// The entries that are still needed, with what the library wants to know at its start.
pub(super) struct Log {
    pub(super) hard: HardState,
    pub(super) servers: ConfState,
    /// The entry before the first one.
    pub(super) base: Position,
    entries: VecDeque<Entry>,
    /// Size of the entries.
    pub(super) bytes: usize,
    /// Size of those that came since the last snapshot. Some may only be on disk.
    pub(super) new_bytes: usize,
    /// The last entry that the state contains.
    pub(super) applied: u64,
}

fn size(e: &Entry) -> usize {
    e.data.len() + e.context.len() + 64
}

/// The servers in the library's type, sorted.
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
        (self.bytes, self.new_bytes) = (self.bytes + new, self.new_bytes + new);
        self.entries.extend(entries.iter().cloned());
    }

    /// Removes everything. The log continues after a snapshot.
    pub(super) fn reset(&mut self, base: Position) {
        self.entries.clear();
        (self.base, self.bytes, self.applied) = (base, 0, base.index);
        self.new_bytes = 0;
    }

    /// Removes entries that the state contains, until the rest has at most `max_bytes`.
    pub(super) fn compact(&mut self, max_bytes: usize) {
        while self.base.index < self.applied && self.bytes > max_bytes {
            let Some(e) = self.entries.pop_front() else { return };
            self.bytes -= size(&e);
            self.base = Position { term: e.term, index: e.index };
        }
    }

    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip(self.place(index + 1).unwrap_or(0))
    }
}

impl Storage for Log {
    fn initial_state(&self) -> Result<RaftState> {
        let mut hard = eraftpb::HardState::default();
        (hard.term, hard.vote, hard.commit) = (self.hard.term, self.hard.vote, self.hard.commit);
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
        let (mut found, mut bytes) = (Vec::new(), 0);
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

    /// Only names the snapshot. Its content is the current state, which `transfer` sends apart.
    fn snapshot(&self, request_index: u64, _: u64) -> Result<Snapshot> {
        if self.applied < request_index {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (self.applied, self.term(self.applied)?);
        meta.set_conf_state(self.servers.clone());
        Ok(snapshot)
    }
}
