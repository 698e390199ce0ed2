//! Flow control for the log entries that a leader sends.
//!
//! Heartbeats overtake entries on the network (see [`Packet::is_bulk`](super::Packet::is_bulk)), so
//! a follower behind a slow link answers many heartbeats while one append message is on its way.
//! The `raft` crate takes each such answer as a sign of loss, and sends more entries, or the same
//! ones again. That would fill the link with duplicates.
//!
//! This module keeps the invariant that only the answer to an append message makes room for more
//! entries. To detect a real loss, the leader sends an empty append message. It queues behind the
//! entries, so its answer shows whether they have arrived.

use std::collections::BTreeSet;

use raft::{
    ProgressState, RawNode, StateRole,
    eraftpb::{Entry, Message, MessageType},
};

use super::log::Log;

/// Maximum size of the log entries in one append message, unless it has only one entry.
pub(super) const MESSAGE_BYTES: u64 = 256 << 10;
/// Maximum number of unacknowledged append messages from the leader to one follower.
pub(super) const MAX_INFLIGHT_MESSAGES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Flow {
    /// Whether a follower may have room for entries that were not sent to it yet.
    has_unsent: bool,
    /// The Raft IDs of the followers that have answered a heartbeat in this tick. Each read causes
    /// a heartbeat, but one check for lost entries per tick is enough.
    checked: BTreeSet<u64>,
}

impl Flow {
    pub(super) fn tick(&mut self) {
        self.checked.clear();
    }

    /// Appends an entry to the leader's log. Returns `false` if too much is uncommitted.
    ///
    /// Only [`Flow::send`] sends the entry, so that concurrent writes share a message. The crate's
    /// own `batch_append` is of no use for that, because it ignores [`MESSAGE_BYTES`].
    pub(super) fn append(&mut self, raft: &mut RawNode<Log>, data: Vec<u8>) -> bool {
        let mut entry = Entry::default();
        entry.set_data(data.into());
        self.has_unsent = true;
        raft.raft.append_entry(&mut [entry])
    }

    /// Sends new entries to each follower that has room for them.
    pub(super) fn send(&mut self, raft: &mut RawNode<Log>) {
        let raft = &mut raft.raft;
        if !std::mem::take(&mut self.has_unsent) || raft.state != StateRole::Leader {
            return;
        }
        let last = raft.raft_log.last_index();
        let followers = raft.prs().iter().map(|(id, _)| *id).filter(|id| *id != raft.id);
        for id in Vec::from_iter(followers) {
            for _ in 0..MAX_INFLIGHT_MESSAGES {
                if raft.prs().get(id).is_none_or(|p| p.is_paused() || p.next_idx > last) {
                    break;
                }
                raft.send_append(id);
            }
        }
    }

    /// Gives a message from another server to the `raft` crate.
    pub(super) fn step(&mut self, raft: &mut RawNode<Log>, message: Message) {
        let is_for_leader = raft.raft.state == StateRole::Leader && message.term == raft.raft.term;
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse if is_for_leader => {
                self.on_heartbeat_response(raft, message);
            }
            MessageType::MsgAppendResponse if is_for_leader => {
                self.on_append_response(raft, message);
            }
            _ => deliver(raft, message),
        }
    }

    fn on_heartbeat_response(&mut self, raft: &mut RawNode<Log>, message: Message) {
        let from = message.from;
        let paused = raft.raft.prs().get(from).filter(|p| p.is_paused()).cloned();
        let earlier_messages = raft.raft.msgs.len();
        deliver(raft, message);
        let is_check_due = self.checked.insert(from);
        let is_append = |m: &Message| m.get_msg_type() == MessageType::MsgAppend;
        let Some(at) = raft.raft.msgs[earlier_messages..].iter().position(is_append) else {
            return;
        };
        let mut append = raft.raft.msgs.remove(earlier_messages + at);
        if let Some(before) = paused
            && let Some(progress) = raft.raft.mut_prs().get_mut(from)
        {
            append.clear_entries();
            progress.next_idx = before.next_idx;
            progress.ins = before.ins;
        }
        if is_check_due || !append.entries.is_empty() {
            raft.raft.msgs.push(append);
        }
    }

    fn on_append_response(&mut self, raft: &mut RawNode<Log>, message: Message) {
        if is_stale_rejection(raft, &message) {
            return;
        }
        let from = message.from;
        let Some(progress) = raft.raft.mut_prs().get_mut(from) else { return };
        // The crate ends probing only when a follower acknowledges something new, which the answer
        // to an empty probe need not do.
        let answers_probe =
            progress.state == ProgressState::Probe && message.index == progress.next_idx - 1;
        if answers_probe && !message.reject && message.index == progress.matched {
            progress.become_replicate();
            self.has_unsent = true;
        }
        deliver(raft, message);
        debug_assert!(
            raft.raft.prs().get(from).is_none_or(|p| p.next_idx > p.matched),
            "the leader goes back to entries that {from} has acknowledged"
        );
    }
}

/// Whether a follower has sent this rejection before an acknowledgement that has overtaken it.
///
/// Unless it is replicating, `raft` 0.7 believes such a rejection, and goes back to entries that
/// the follower already has. If those are compacted, it sends a whole snapshot.
fn is_stale_rejection(raft: &RawNode<Log>, message: &Message) -> bool {
    let Some(progress) = raft.raft.prs().get(message.from) else { return false };
    if !message.reject || progress.state == ProgressState::Replicate {
        return false;
    }
    let matched = progress.matched;
    let matched_term = raft.raft.raft_log.term(matched).unwrap_or(0);
    message.index <= matched || message.reject_hint < matched || message.log_term < matched_term
}

fn deliver(raft: &mut RawNode<Log>, message: Message) {
    // An error only means that `raft` has dropped the message, like a lost packet.
    let _ = raft.step(message);
}
