//! What a server keeps on disk.

use std::collections::BTreeMap;

use quorate_core::NodeId;
use raft::{Config, RawNode};
use serde::{Deserialize, Serialize};

use super::{
    ELECTION_TICKS, HEARTBEAT_TICKS, Identity, LogId, Start,
    convert::{HardState, LogEntry, Position},
    flow::{MAX_INFLIGHT_MESSAGES, MESSAGE_BYTES},
    log::Log,
};
use crate::state::{Servers, State};

/// Maximum size of the uncommitted entries, in bytes. Beyond it, the leader refuses writes.
const UNCOMMITTED_BYTES: u64 = 32 << 20;

/// Everything that a server keeps on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct Image {
    /// The server's node ID and Raft ID, and the IDs of its log and of its latest startup.
    pub identity: Identity,
    /// The latest known startup of each server, by Raft ID. A server that presents an earlier one
    /// has been restored from a backup.
    pub seen: BTreeMap<u64, Start>,
    /// Raft's hard state: the current term, the vote and the commit index.
    pub hard: HardState,
    /// The term and index of the last compacted entry, after which `entries` begins.
    pub base: Position,
    /// The latest snapshot. The log may begin earlier.
    pub snapshot: Option<(Position, State)>,
    /// The log.
    pub entries: BTreeMap<u64, LogEntry>,
}

/// An atomic change of what a server keeps on disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Write {
    /// The number to pass to [`super::Replica::written`] once this write is on disk.
    pub token: u64,
    /// Whether all stored data is deleted before this write is applied.
    pub wipes: bool,
    /// Whether all log entries are removed first. A snapshot from the leader needs that, because it
    /// invalidates even the entries after its index.
    pub clears_log: bool,
    /// A new value for `Image::identity`, such as after the server has counted another startup.
    pub identity: Option<Identity>,
    /// A new value for [`Image::seen`], the latest known startup of each server.
    pub seen: Option<BTreeMap<u64, Start>>,
    /// A new hard state: term, vote and commit index.
    pub hard: Option<HardState>,
    /// A new snapshot. Serde skips it, because [`State::to_parts`] encodes it separately.
    #[serde(skip)]
    pub snapshot: Option<(Position, State)>,
    /// If set, the log is compacted: entries up to and including this position are removed.
    pub base: Option<Position>,
    /// New entries. They replace those with the same index and all later ones.
    pub entries: Vec<LogEntry>,
}

impl Write {
    /// Whether this write replaces the stored state machine. If so, an earlier [`Snapshot`] that is
    /// still being written must be abandoned, or it would overwrite the new state.
    pub const fn replaces_state(&self) -> bool {
        self.wipes || self.snapshot.is_some()
    }
}

/// A copy of the state, which replaces the log up to `base`. If it is never written, the server
/// loses no data, and only has more entries to replay at its next start.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// The last log entry that was applied to `state`.
    pub at: Position,
    /// The content of the state machine.
    pub state: State,
    /// Log entries up to and including this position are removed from the disk.
    pub base: Position,
}

impl Image {
    /// The disk content of a server without a log or a Raft ID, which has to ask the leader to add
    /// it.
    pub fn empty(node: NodeId, log_id: LogId, disk: u64) -> Self {
        Self {
            identity: Identity { node, id: 0, log_id, start: Start { disk, number: 0, nonce: 0 } },
            seen: BTreeMap::new(),
            hard: HardState::default(),
            base: Position::default(),
            snapshot: None,
            entries: BTreeMap::new(),
        }
    }

    /// The disk of an initial voter. All of them must be given the same voters in the same order.
    /// `None` if `node` is not one of them.
    pub fn of_first_voter(
        node: NodeId,
        log_id: LogId,
        disk: u64,
        voters: &[NodeId],
    ) -> Option<Self> {
        let place = voters.iter().position(|v| *v == node)?;
        let mut image = Self::empty(node, log_id, disk);
        image.identity.id = place as u64 + 1;
        image.begin_at(Position { term: 1, index: 1 }, State::new(Servers::new(voters)));
        Some(image)
    }

    /// Discards the log, and starts over from `state` as a snapshot at the position `at`.
    pub(super) fn begin_at(&mut self, at: Position, state: State) {
        self.hard = HardState { term: at.term, vote: 0, commit: at.index };
        self.base = at;
        self.snapshot = Some((at, state));
        self.entries.clear();
    }

    /// Records a new start of the server, with a random `nonce`. The returned write must be on disk
    /// before the replica starts.
    pub fn start(&mut self, nonce: u64) -> Write {
        self.identity.start.number += 1;
        self.identity.start.nonce = nonce;
        Write { identity: Some(self.identity), ..Write::default() }
    }

    /// Returns a write that wipes the disk and stores this whole image.
    pub fn to_write(&self) -> Write {
        Write {
            token: 0,
            wipes: true,
            clears_log: false,
            identity: Some(self.identity),
            seen: Some(self.seen.clone()),
            hard: Some(self.hard),
            snapshot: self.snapshot.clone(),
            base: Some(self.base),
            entries: self.entries.values().cloned().collect(),
        }
    }

    /// Applies a write to this in-memory image, with the same effect as on the disk.
    pub fn apply(&mut self, write: &Write) {
        if write.wipes {
            let Identity { node, log_id, start, .. } = self.identity;
            *self = Self::empty(node, log_id, start.disk);
        }
        if write.clears_log {
            self.entries.clear();
        }
        let Write { identity, seen, hard, snapshot, base, entries, .. } = write;
        self.identity = identity.unwrap_or(self.identity);
        if let Some(seen) = seen {
            self.seen.clone_from(seen);
        }
        self.hard = hard.unwrap_or(self.hard);
        if let Some(snapshot) = snapshot {
            self.snapshot = Some(snapshot.clone());
        }
        if let Some(base) = base {
            self.base = *base;
            self.entries = self.entries.split_off(&(base.index + 1));
        }
        if let Some(first) = entries.first() {
            self.entries.split_off(&first.at.index);
            self.entries.extend(entries.iter().map(|e| (e.at.index, e.clone())));
        }
    }

    /// Returns the latest known startup of each server, the state in the snapshot, and a node of
    /// the `raft` crate with the log. That node is `None` while the server has no Raft ID.
    pub(super) fn open(self) -> (BTreeMap<u64, Start>, State, Option<RawNode<Log>>) {
        let Self { identity, seen, mut hard, base, snapshot, entries } = self;
        let (at, state) = snapshot.unwrap_or_default();
        if identity.id == 0 {
            return (seen, state, None);
        }
        // The stored commit index may lag, but everything in a snapshot is committed.
        hard.commit = hard.commit.max(at.index);
        let mut log = Log::new(hard, state.servers(), base, at.index);
        let entries: Vec<_> = entries.values().map(LogEntry::to_raft).collect();
        log.append(&entries);
        let config = Config {
            id: identity.id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            applied: at.index,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_MESSAGES,
            check_quorum: true,
            pre_vote: true,
            // Followers learn a new commit index with the next entry or heartbeat, which is early
            // enough.
            skip_bcast_commit: true,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            max_committed_size_per_ready: UNCOMMITTED_BYTES,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, log, &logger);
        debug_assert!(raft.is_ok(), "the settings above contradict each other");
        (seen, state, raft.ok())
    }
}
