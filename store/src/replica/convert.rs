//! Messages and entries of the library `raft` in types of our own.
//!
//! The library's own encoding is not used, because its version of `protobuf` is not safe for
//! parsing input from the network or the disk.

use bytes::Bytes;
use raft::eraftpb::{self, EntryType, Message, MessageType};
use serde::{Deserialize, Serialize};

/// The kinds of messages that servers exchange. Packets encode a kind as its index in this array.
const KINDS: [MessageType; 10] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

/// The term and index of a log entry.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    /// The term of the leader that wrote it.
    pub term: u64,
    /// The index of the entry in the log, starting at 1.
    pub index: u64,
}

/// Raft's persistent state, which a server must not lose in a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardState {
    /// The latest term.
    pub term: u64,
    /// The Raft ID of the candidate for which this server voted in `term`, or 0.
    pub vote: u64,
    /// The highest log index that this server knows to be committed.
    pub commit: u64,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The term and index of the entry.
    pub at: Position,
    /// The encoded command or, if `servers` is not empty, the `raft` crate's `ConfChange`.
    pub data: Bytes,
    /// The encoded `ServerChange` if the entry adds, promotes or removes a server. Otherwise empty.
    pub servers: Bytes,
}

/// A message of the `raft` crate. The content of a snapshot is sent separately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "these are the fields of the library")]
pub struct RaftMessage {
    kind: u8,
    pub(super) to: u64,
    pub(super) from: u64,
    pub(super) term: u64,
    pub(super) log_term: u64,
    pub(super) index: u64,
    entries: Vec<LogEntry>,
    pub(super) commit: u64,
    commit_term: u64,
    request_snapshot: u64,
    reject: bool,
    pub(super) reject_hint: u64,
    pub(super) context: Bytes,
}

impl LogEntry {
    pub(super) fn from_raft(e: &eraftpb::Entry) -> Self {
        let at = Position { term: e.term, index: e.index };
        Self { at, data: e.data.clone(), servers: e.context.clone() }
    }

    pub(super) fn to_raft(&self) -> eraftpb::Entry {
        let mut e = eraftpb::Entry::default();
        if !self.servers.is_empty() {
            e.set_entry_type(EntryType::EntryConfChange);
        }
        e.term = self.at.term;
        e.index = self.at.index;
        e.data = self.data.clone();
        e.context = self.servers.clone();
        e
    }
}

impl RaftMessage {
    /// Converts a message for sending. `None` if its kind is not one of [`KINDS`].
    pub(super) fn from_raft(m: &Message) -> Option<Self> {
        let kind = KINDS.iter().position(|k| *k == m.get_msg_type())?;
        Some(Self {
            kind: u8::try_from(kind).ok()?,
            to: m.to,
            from: m.from,
            term: m.term,
            log_term: m.log_term,
            index: m.index,
            entries: m.entries.iter().map(LogEntry::from_raft).collect(),
            commit: m.commit,
            commit_term: m.commit_term,
            request_snapshot: m.request_snapshot,
            reject: m.reject,
            reject_hint: m.reject_hint,
            context: m.context.clone(),
        })
    }

    /// Converts a received message. `None` if it is malformed, because the `raft` crate would panic
    /// on it.
    pub(super) fn to_raft(&self) -> Option<Message> {
        let follows = |(e, n): (&LogEntry, u64)| self.index.checked_add(n) == Some(e.at.index);
        if !self.entries.iter().zip(1..).all(follows) || self.term == 0 {
            return None;
        }
        let mut m = Message::default();
        m.set_msg_type(*KINDS.get(usize::from(self.kind))?);
        m.to = self.to;
        m.from = self.from;
        m.term = self.term;
        m.log_term = self.log_term;
        m.index = self.index;
        m.set_entries(self.entries.iter().map(LogEntry::to_raft).collect::<Vec<_>>().into());
        m.commit = self.commit;
        m.commit_term = self.commit_term;
        m.request_snapshot = self.request_snapshot;
        m.reject = self.reject;
        m.reject_hint = self.reject_hint;
        m.context = self.context.clone();
        Some(m)
    }

    pub(super) fn is(&self, kind: MessageType) -> bool {
        KINDS.get(usize::from(self.kind)) == Some(&kind)
    }

    pub(super) fn is_append(&self) -> bool {
        self.is(MessageType::MsgAppend)
    }

    pub(super) fn is_heartbeat(&self) -> bool {
        self.is(MessageType::MsgHeartbeat)
    }
}
