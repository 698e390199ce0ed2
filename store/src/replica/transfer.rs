//! Snapshots for followers that are too far behind, sent in parts.
//!
//! The receiver answers each part with the number of bytes that it has, and gets the next part. So
//! a lost part is sent again, and memory stays bounded. The leader keeps the entries that follow
//! the snapshot until the receiver has them. Otherwise the receiver would immediately need another
//! snapshot.
//!
//! On a slow link, an unanswered part may still be on its way, and copies would slow it further. So
//! the leader first sends an empty part. Its answer shows whether the part before it was lost.

use bytes::Bytes;
use quorate_core::NodeId;
use raft::{
    SnapshotStatus,
    eraftpb::{Message, Snapshot},
};

use super::{
    Identity, Presence, Replica,
    apply::Task,
    autopilot::MAX_TRAILING_ENTRIES,
    convert::{Position, RaftMessage},
    log::conf_state,
    packets::Body,
};
use crate::state::State;

/// Ticks after which the leader asks whether an unanswered part was lost.
const RESEND_TICKS: u64 = 6;
/// Ticks without an answer after which the transfer ends.
const TIMEOUT_TICKS: u64 = 100;

/// A snapshot on its way to a follower.
#[derive(Debug)]
pub(super) struct Transfer {
    message: RaftMessage,
    at: Position,
    data: Bytes,
    /// What to add to the monotonic time to get the time by which the KV keys in this snapshot
    /// expire. Each part carries that time to the follower.
    clock_offset: Option<u64>,
    /// Number of bytes that the follower has.
    received: usize,
    /// When the follower last answered.
    answered: u64,
    /// When a part was last sent.
    sent: u64,
    /// Whether the latest part was an empty one, which asks how many bytes the follower has.
    is_asking: bool,
}

/// The snapshot from which a follower catches up.
#[derive(Debug)]
pub(super) struct SentSnapshot {
    index: u64,
    bytes: usize,
}

/// A received part of a snapshot. [`Body::Part`] describes the fields.
pub(super) struct SnapshotPart {
    pub(super) at: Position,
    pub(super) total: u64,
    pub(super) offset: u64,
    pub(super) part: Bytes,
}

/// A snapshot on its way to this server.
#[derive(Debug)]
pub(super) struct Incoming {
    from: u64,
    at: Position,
    parts: Vec<Bytes>,
    /// The total size of the parts received so far, in bytes.
    bytes: u64,
    /// Whether the whole snapshot has arrived. A repeated part is then only acknowledged.
    is_complete: bool,
    /// The sender of the last part and its `MsgSnapshot`, until the snapshot is decoded. That part
    /// is acknowledged only afterwards, or the leader would find this server still behind, and
    /// send another snapshot.
    undecoded: Option<(NodeId, RaftMessage)>,
}

/// The state in the leader's snapshot.
pub(super) struct Decoded {
    pub(super) state: State,
    /// A copy of `state`.
    pub(super) for_disk: State,
}

impl Decoded {
    /// `None` if the snapshot has a newer format.
    pub(super) fn from_parts(parts: Vec<Bytes>) -> Option<Box<Self>> {
        let state = State::from_parts(parts.into_iter())?;
        Some(Box::new(Self { for_disk: state.clone(), state }))
    }
}

impl Replica {
    /// Starts sending a snapshot of the current state to the follower that `m` is addressed to.
    pub(super) fn begin_transfer(&mut self, m: &Message) {
        let Some(message) = RaftMessage::from_raft(m) else { return };
        // Share the encoded state if another follower is receiving the same snapshot.
        let same = self.transfers.values().find(|t| t.at.index == self.state.index());
        let data = same.map(|t| t.data.clone());
        self.transfers.remove(&m.to);
        self.unstarted_transfers.insert(m.to, message);
        match data {
            Some(data) => self.start_transfers(&data),
            None => self.work_on_transfers(),
        }
    }

    /// The work that a snapshot waits for. Call this only while there is no job.
    pub(super) fn next_transfer_task(&mut self) -> Option<Task> {
        if let Some(incoming) = &mut self.incoming
            && incoming.undecoded.is_some()
        {
            return Some(Task::Decode(std::mem::take(&mut incoming.parts)));
        }
        if self.unstarted_transfers.is_empty() { None } else { Some(Task::Encode) }
    }

    /// Sends the first part of `data`, the current state, to each follower that waits for it.
    pub(super) fn start_transfers(&mut self, data: &Bytes) {
        let followers = std::mem::take(&mut self.unstarted_transfers);
        let Some(raft) = &self.raft else { return };
        // Do not use the index in a message: more entries may have been applied since it was made.
        let index = self.state.index();
        let Ok(term) = raft::Storage::term(raft.store(), index) else { return };
        for (to, message) in followers {
            self.catching_up.insert(to, SentSnapshot { index, bytes: data.len() });
            let transfer = Transfer {
                message,
                at: Position { term, index },
                data: data.clone(),
                clock_offset: self.clock.offset_at(index),
                received: 0,
                answered: self.now,
                sent: self.now,
                is_asking: false,
            };
            self.transfers.insert(to, transfer);
            self.send_part(to, self.settings.part_bytes);
        }
    }

    /// Whether log compaction has to wait, because a follower still needs the entries after the
    /// snapshot that it was sent. The log may exceed its limit by the size of that snapshot. Beyond
    /// that, sending a new snapshot is cheaper.
    pub(super) fn keeps_log(&mut self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let log = raft.store();
        let servers = self.state.servers();
        self.catching_up.retain(|id, SentSnapshot { index, bytes }| {
            let presence = servers.get(*id).and_then(|s| self.presence.get(&s.node));
            let is_behind =
                |matched| matched < *index || matched + MAX_TRAILING_ENTRIES < log.applied;
            raft.raft.prs().get(*id).is_some_and(|p| is_behind(p.matched))
                && presence.is_none_or(|presence| *presence == Presence::Alive)
                && log.bytes <= self.settings.log_bytes.saturating_add(*bytes)
        });
        !self.catching_up.is_empty()
    }

    /// Sends up to `size` of the bytes that the follower lacks.
    fn send_part(&mut self, to: u64, size: usize) {
        let Some(node) = self.node_of(to) else { return };
        let Some(t) = self.transfers.get_mut(&to) else { return };
        debug_assert!(t.received <= t.data.len(), "acknowledgements are clamped to the size");
        t.sent = self.now;
        t.is_asking = size == 0;
        if let Some(offset) = t.clock_offset {
            // Send the leader's time, by which KV keys expire, in `context`. The `raft` crate does
            // not read this field of a snapshot message, so servers of quorate 0.4 ignore it.
            t.message.context = Bytes::copy_from_slice(&self.clock.now_by(offset).to_le_bytes());
        }
        let end = (t.received + size).min(t.data.len());
        // A follower only acknowledges a part whose offset it does not expect.
        let offset = if t.is_asking { u64::MAX } else { t.received as u64 };
        let body = Body::Part {
            message: Box::new(t.message.clone()),
            at: t.at,
            total: t.data.len() as u64,
            offset,
            part: t.data.slice(t.received..end),
        };
        self.send(node, body);
    }

    /// Asks about unacknowledged parts, and aborts transfers whose follower has stopped
    /// answering.
    pub(super) fn tick_transfers(&mut self) {
        let now = self.now;
        for (to, t) in &mut self.transfers {
            // The follower answers the last part only when it has decoded the snapshot.
            let is_last = t.data.len() - t.received <= self.settings.part_bytes;
            if is_last && Self::is_heard(&self.heard, *to, now) {
                t.answered = now;
            }
        }
        let due = self.transfers.iter().filter(|(_, t)| now >= t.sent + RESEND_TICKS);
        for (to, answered) in due.map(|(to, t)| (*to, t.answered)).collect::<Vec<_>>() {
            if now >= answered + TIMEOUT_TICKS {
                self.end_transfer(to, SnapshotStatus::Failure);
            } else {
                self.send_part(to, 0);
            }
        }
    }

    fn end_transfer(&mut self, to: u64, status: SnapshotStatus) {
        self.transfers.remove(&to);
        if let Some(raft) = &mut self.raft {
            // `raft` pauses replication to the follower until it gets this report.
            raft.report_snapshot(to, status);
            self.settle();
        }
    }

    pub(super) fn on_received(&mut self, from: u64, at: Position, bytes: u64) {
        let now = self.now;
        let Some(t) = self.transfers.get_mut(&from).filter(|t| t.at == at) else { return };
        let received = usize::try_from(bytes).unwrap_or(usize::MAX).min(t.data.len());
        if received <= t.received && received < t.data.len() {
            // A part was lost, the follower has started over, or this acknowledgement is late.
            // Answering each late acknowledgement would send every further part twice.
            t.received = received;
            if t.is_asking {
                self.send_part(from, self.settings.part_bytes);
            }
            return;
        }
        t.received = received;
        t.answered = now;
        if received == t.data.len() {
            self.end_transfer(from, SnapshotStatus::Finish);
        } else {
            self.send_part(from, self.settings.part_bytes);
        }
    }

    /// The leader's snapshot that this server is receiving or installing, and whether all of its
    /// parts have arrived.
    #[doc(hidden)]
    pub fn incoming_snapshot(&self) -> Option<(Position, bool)> {
        let incoming = self.incoming.as_ref()?;
        let is_pending = !incoming.is_complete || incoming.undecoded.is_some();
        (is_pending || self.is_installing()).then_some((incoming.at, incoming.is_complete))
    }

    /// Collects and acknowledges a part of a snapshot. After the last part, the snapshot is
    /// installed.
    pub(super) fn on_part(&mut self, from: &Identity, message: &RaftMessage, part: SnapshotPart) {
        let SnapshotPart { at, total, offset, part } = part;
        if self.is_installing() || self.incoming.as_ref().is_some_and(|i| i.undecoded.is_some()) {
            return;
        }
        self.known_commit = self.known_commit.max(at.index);
        let is_same = |i: &Incoming| i.from == from.id && i.at == at;
        let goes_on = |i: &Incoming| is_same(i) && !(i.is_complete && offset == 0);
        if !self.incoming.as_ref().is_some_and(goes_on) {
            self.incoming = Some(Incoming {
                from: from.id,
                at,
                parts: Vec::new(),
                bytes: 0,
                is_complete: false,
                undecoded: None,
            });
        }
        let Some(incoming) = &mut self.incoming else { return };
        if !incoming.is_complete && incoming.bytes == offset {
            incoming.bytes += part.len() as u64;
            incoming.parts.push(part);
        }
        let bytes = if incoming.is_complete { total } else { incoming.bytes };
        if bytes == total && !incoming.is_complete {
            incoming.is_complete = true;
            incoming.undecoded = Some((from.node, message.clone()));
            return self.work_on_transfers();
        }
        self.send(from.node, Body::Received { at, bytes });
    }

    /// Installs the leader's snapshot, and acknowledges its last part. To Raft, the time of the
    /// decoding is a delay on the network.
    pub(super) fn on_decoded(&mut self, decoded: Option<Box<Decoded>>) {
        let Some(incoming) = &mut self.incoming else { return };
        let Some((sender, message)) = incoming.undecoded.take() else { return };
        let Incoming { at, bytes, .. } = *incoming;
        let Some(decoded) = decoded else { return self.stop_as_too_old() };
        self.install(&message, at, decoded);
        self.send(sender, Body::Received { at, bytes });
    }

    fn install(&mut self, message: &RaftMessage, at: Position, decoded: Box<Decoded>) {
        let Some(raft) = &mut self.raft else { return };
        let Some(mut m) = message.to_raft() else { return };
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        meta.index = at.index;
        meta.term = at.term;
        meta.set_conf_state(conf_state(decoded.state.servers()));
        m.set_snapshot(snapshot);
        // `raft` silently ignores a snapshot that is too old, so keep the state only if `raft`
        // reports the snapshot as pending afterwards.
        let _ = raft.step(m);
        let accepted = raft.snap().map(raft::eraftpb::Snapshot::get_metadata);
        if accepted.is_some_and(|meta| (meta.index, meta.term) == (at.index, at.term)) {
            self.received = Some(decoded);
            self.applier.cancel();
            if let Some(now) = message.context.first_chunk() {
                self.clock.install(u64::from_le_bytes(*now));
            }
        } else {
            self.free(vec![decoded.state, decoded.for_disk]);
        }
        self.settle();
    }
}
