//! Packets between servers, and the checks that keep a server with an outdated disk out of Raft.

use quorate_core::NodeId;
use raft::eraftpb::MessageType;
use serde::{Deserialize, Serialize};

use super::{
    CONFIRM_TICKS, ELECTION_TICKS, Identity, Image, LogId, Output, Replica, Start, Why,
    convert::{Position, RaftMessage},
    transfer::SnapshotPart,
};

/// A packet from one server to another. Packets may be lost, repeated, delayed and reordered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// The sending server.
    pub from: Identity,
    /// The content of the packet.
    pub body: Body,
}

impl Packet {
    /// Whether the packet belongs to the stream of log entries and snapshots. The driver should
    /// keep such packets in order, and must not let the other packets wait for them. Otherwise, a
    /// slow link would delay heartbeats and cause elections.
    pub fn is_bulk(&self) -> bool {
        match &self.body {
            Body::Raft(message) => message.is_append(),
            Body::Part { .. } => true,
            _ => false,
        }
    }
}

/// The content of a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Sent after startup: asks the receiver to confirm that the sender's disk was not lost or
    /// restored from a backup. The position is the end of the sender's log.
    Ask(Position),
    /// Answers [`Body::Ask`]: the receiver's disk is not outdated, so it may take part in Raft. The
    /// field identifies the startup of the receiver to which the answer applies.
    Confirmed(Start),
    /// Tells the receiver to discard its log and rejoin, because its disk is outdated or its Raft
    /// ID was removed. The receiver ignores this if its log has reached the given index meanwhile.
    Outdated(Start, u64),
    /// Asks the leader to add the sender to the Raft configuration.
    Join,
    /// Answers [`Body::Join`] with the receiver's new Raft ID. The `Start` is copied from the
    /// request, so that a receiver that has restarted since then ignores the answer.
    Welcome(u64, Start),
    /// A message of the `raft` crate.
    Raft(Box<RaftMessage>),
    /// A part of a snapshot.
    Part {
        /// The `MsgSnapshot` message of the `raft` crate, without the snapshot's data.
        message: Box<RaftMessage>,
        /// The last log entry that the snapshot covers.
        at: Position,
        /// Size of the whole snapshot in bytes.
        total: u64,
        /// Number of bytes before this part.
        offset: u64,
        /// The bytes of the snapshot that begin at `offset`.
        part: bytes::Bytes,
    },
    /// Acknowledges a [`Body::Part`] with the number of bytes of the snapshot that have arrived.
    Received {
        /// The last entry that the snapshot contains.
        at: Position,
        /// Number of bytes of the snapshot that have arrived so far.
        bytes: u64,
    },
}

impl Replica {
    pub(super) fn packet(&self, body: Body) -> Box<Packet> {
        Box::new(Packet { from: self.identity, body })
    }

    pub(super) fn send(&mut self, to: NodeId, body: Body) {
        self.outputs.push_back(Output::Send(to, self.packet(body)));
    }

    /// Asks the other servers to add this server to Raft or, if it has a Raft ID, to confirm that
    /// its disk is not an outdated backup. A removed server keeps asking until one of them knows of
    /// the removal and answers [`Body::Outdated`].
    pub(super) fn ask(&mut self) {
        let mut asked = Vec::new();
        let all = self.presence.keys().copied();
        if self.identity.id == 0 {
            asked.extend(all);
        } else if self.is_neglected_learner() {
            asked.extend(all.filter(|node| *node != self.identity.node));
        } else if !self.is_confirmed || self.is_removed() {
            let is_due = |id: &u64| self.is_confirmed || !self.confirmed_by.contains(id);
            let voters = self.state.servers().iter().filter(|(id, s)| s.is_voter && is_due(id));
            asked.extend(voters.map(|(_, s)| s.node));
        }
        for node in asked {
            let body = if self.identity.id == 0 { Body::Join } else { Body::Ask(self.last()) };
            self.send(node, body);
        }
    }

    /// Whether this server is a non-voter that has heard nothing for an election timeout. It may
    /// have been removed. A non-voter calls no elections and may not know the voters yet, so it can
    /// find that out only by asking all servers.
    fn is_neglected_learner(&self) -> bool {
        let is_voter = self.state.servers().get(self.identity.id).is_some_and(|s| s.is_voter);
        let last_heard = self.heard.values().copied().max().unwrap_or(0);
        !is_voter && self.now >= last_heard + ELECTION_TICKS as u64
    }

    /// Lets this server take part in Raft once a majority of the voters has confirmed that its disk
    /// is not an outdated backup. During the first [`CONFIRM_TICKS`], it also waits for all other
    /// live voters.
    pub(super) fn confirm(&mut self) {
        let servers = self.state.servers();
        let voters: Vec<_> = servers.iter().filter(|(_, s)| s.is_voter).collect();
        let is_confirmed = |id: &u64| self.confirmed_by.contains(id);
        let confirmed = voters.iter().filter(|(id, _)| is_confirmed(id)).count();
        let is_complete = voters.iter().all(|(id, s)| is_confirmed(id) || self.is_gone(&s.node));
        let is_enough = 2 * confirmed > voters.len() && (is_complete || self.now >= CONFIRM_TICKS);
        if !self.is_confirmed && (is_enough || voters.is_empty()) {
            self.is_confirmed = true;
            self.hasten_election();
        }
    }

    /// Handles a packet.
    pub fn receive(&mut self, packet: Packet) {
        let Packet { from, body } = packet;
        let own = self.identity.log_id;
        if self.has_stopped || from.log_id.cluster != own.cluster {
            return;
        }
        match body {
            Body::Join => return self.on_join(from),
            Body::Welcome(id, start) => return self.on_welcome(&from, id, start),
            Body::Outdated(start, needed) => {
                let is_late = self.raft.is_some() && self.last().index >= needed;
                if start == self.identity.start && self.identity.id != 0 && !is_late {
                    self.begin_anew(from.log_id);
                }
                return;
            }
            _ if self.raft.is_none() => return,
            _ => {}
        }
        if from.log_id.recovery > own.recovery {
            return self.begin_anew(from.log_id);
        }
        if from.log_id.recovery < own.recovery || !self.is_newest(&from) {
            return self.send_after_writes(from.node, Body::Outdated(from.start, u64::MAX));
        }
        self.senders.insert(from.id, from.node);
        self.heard.insert(from.id, self.now);
        match body {
            Body::Ask(last) => self.on_ask(&from, last),
            Body::Confirmed(start) if start == self.identity.start => {
                self.confirmed_by.insert(from.id);
                self.confirm();
            }
            Body::Raft(message) if self.is_confirmed => self.on_raft(&from, &message),
            Body::Part { message, at, total, offset, part } if self.is_confirmed => {
                self.on_part(&from, &message, SnapshotPart { at, total, offset, part });
            }
            Body::Received { at, bytes } => self.on_received(from.id, at, bytes),
            _ => {}
        }
    }

    /// Whether the sender may use its Raft ID: the ID was not removed, and the sender's disk was
    /// neither replaced nor restored from a backup. Records the sender's latest startup, against
    /// which its later packets are checked.
    fn is_newest(&mut self, from: &Identity) -> bool {
        let servers = self.state.servers();
        if from.id == 0 || servers.was_removed(from.id) {
            return false;
        }
        if servers.get(from.id).is_some_and(|s| s.disk != 0 && s.disk != from.start.disk) {
            return false;
        }
        match self.seen.get(&from.id) {
            Some(seen) if *seen == from.start => return true,
            Some(seen) if seen.disk != from.start.disk || seen.number >= from.start.number => {
                return false;
            }
            _ => {}
        }
        self.seen.insert(from.id, from.start);
        self.has_new_starts = true;
        if !self.is_confirmed {
            // This server still needs the others to confirm that its own disk is not outdated. The
            // sender has just started and may have missed that request, so repeat it.
            self.send(from.node, Body::Ask(self.last()));
        }
        true
    }

    /// Detects that server `id`, whose log ends at `last`, has lost entries that it acknowledged to
    /// this leader, and returns the highest acknowledged index. `None` if nothing is lost, or if
    /// `last` has a newer term, because a newer leader may have truncated the log.
    fn lost_index(&self, id: u64, last: Position) -> Option<u64> {
        let raft = self.raft.as_ref()?;
        let is_leader = raft.raft.state == raft::StateRole::Leader;
        let is_newest = last.term <= raft.raft.term;
        let matched = raft.raft.prs().get(id).map_or(0, |p| p.matched);
        if is_leader && is_newest && matched > last.index { Some(matched) } else { None }
    }

    /// Answers a starting server that asks whether its disk is outdated. A confirmation is sent
    /// only after this server has recorded the sender's startup on disk.
    fn on_ask(&mut self, from: &Identity, last: Position) {
        if let Some(needed) = self.lost_index(from.id, last) {
            // The sender seems to have lost an acknowledged entry, but its request may just predate
            // that entry. Include the index, so that the sender can check whether it has the entry
            // by now.
            return self.send(from.node, Body::Outdated(from.start, needed));
        }
        self.send_after_writes(from.node, Body::Confirmed(from.start));
    }

    fn on_raft(&mut self, from: &Identity, message: &RaftMessage) {
        let is_for_me = message.from == from.id && message.to == self.identity.id;
        if !is_for_me || self.is_stuck() || (message.is_append() && self.is_log_full()) {
            return;
        }
        if self.is_installing() {
            return self.answer_while_installing(from, message);
        }
        // The candidate that waits for this server's vote may be about to win. A pre-vote granted
        // now would leave together with that vote, and let its receiver unseat the winner.
        if message.is(MessageType::MsgRequestPreVote) && self.is_voting() {
            return;
        }
        if self.would_mislead(message) {
            return;
        }
        self.note_latency(message);
        if message.is_heartbeat() {
            self.leader_commit = self.leader_commit.max(message.index);
            self.note_time_of_heartbeat(message);
        }
        self.known_commit = self.known_commit.max(message.commit);
        let Some(raft) = &mut self.raft else { return };
        let has_forgotten = message.is_heartbeat()
            && message.term >= raft.raft.term
            && message.commit > raft.raft.raft_log.last_index();
        if has_forgotten {
            // A heartbeat commits only entries that this server has acknowledged. Its log ends
            // before them, so its disk has lost data, and it must rejoin.
            return self.begin_anew(from.log_id);
        }
        if let Some(message) = message.to_raft() {
            self.flow.step(raft, message);
            self.settle();
        }
    }

    /// Answers the leader's heartbeat while the `raft` crate must get no input. The leader may
    /// need this server for its quorum, and would step down while a large snapshot is written.
    fn answer_while_installing(&mut self, from: &Identity, message: &RaftMessage) {
        if !message.is_heartbeat() || message.term != self.term() {
            return;
        }
        if let Some(mut answer) = self.bare_message(MessageType::MsgHeartbeatResponse, from.id) {
            answer.context = message.context.clone();
            self.send(from.node, self.raft_body(answer));
        }
    }

    fn on_welcome(&mut self, from: &Identity, id: u64, start: Start) {
        if self.identity.id != 0 || start != self.identity.start {
            return;
        }
        let mut image = Image::empty(self.identity.node, from.log_id, start.disk);
        image.identity.id = id;
        image.identity.start = start;
        self.replace(image, Why::Accepted);
    }

    /// Discards the log. This server then joins again, and gets a new Raft ID.
    pub(super) fn begin_anew(&mut self, log_id: LogId) {
        let Start { disk, nonce, .. } = self.identity.start;
        // The new disk ID only has to differ from the old one.
        let disk = disk.rotate_left(7) ^ nonce ^ 1;
        self.replace(Image::empty(self.identity.node, log_id, disk), Why::Outdated);
    }

    pub(super) fn replace(&mut self, image: Image, why: Why) {
        self.has_stopped = true;
        self.outputs.push_back(Output::Replace(Box::new(image), why));
    }
}
