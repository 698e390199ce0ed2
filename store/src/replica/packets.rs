//! Packets between servers, and whose packets count.

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{
    CONFIRM_TICKS, ELECTION_TICKS, Identity, Image, LogId, Output, Replica, Start, Why,
    convert::{Position, RaftMessage},
};

/// A packet from one server to another. Packets may be lost, repeated, delayed and reordered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// Who sends it.
    pub from: Identity,
    /// What it says.
    pub body: Body,
}

/// The content of a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Asks whether the sender's disk is the newest one with its number. It has entries up to this
    /// one.
    Ask(Position),
    /// Confirms this start of the receiver.
    Confirmed(Start),
    /// The receiver's disk is not the newest one with its number, or the number was removed, unless
    /// it has the entry with this index.
    Outdated(Start, u64),
    /// Asks to be added to the servers.
    Join,
    /// The number of a server that has asked to join.
    Welcome(u64, Start),
    /// A message of the library.
    Raft(Box<RaftMessage>),
    /// A part of a snapshot.
    Part {
        /// The message that announces the snapshot.
        message: Box<RaftMessage>,
        /// The last entry that it contains.
        at: Position,
        /// Size of the whole snapshot in bytes.
        total: u64,
        /// Number of bytes before this part.
        offset: u64,
        /// The part.
        part: bytes::Bytes,
    },
    /// The receiver of a snapshot has this number of bytes.
    Received {
        /// The last entry that the snapshot contains.
        at: Position,
        /// Number of bytes.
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

    /// Asks the others to confirm this start, or to add this server. If it was removed, it asks
    /// until they know that, too.
    pub(super) fn ask(&mut self) {
        let (mut asked, all) = (Vec::new(), self.presence.keys().copied());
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

    /// Whether this server does not vote, and hears nothing. It may have been removed. It calls no
    /// election, and may not know the voters yet, so only asking everybody tells it.
    fn is_neglected_learner(&self) -> bool {
        let is_voter = self.state.servers().get(self.identity.id).is_some_and(|s| s.is_voter);
        let last_heard = self.heard.values().copied().max().unwrap_or(0);
        !is_voter && self.now >= last_heard + ELECTION_TICKS as u64
    }

    /// Begins to take part once all living voters have confirmed this start. After a while, a
    /// majority is enough.
    pub(super) fn confirm(&mut self) {
        let servers = self.state.servers();
        let voters: Vec<_> = servers.iter().filter(|(_, s)| s.is_voter).collect();
        let is_confirmed = |id: &u64| self.confirmed_by.contains(id);
        let confirmed = voters.iter().filter(|(id, _)| is_confirmed(id)).count();
        let is_complete = voters.iter().all(|(id, s)| is_confirmed(id) || self.is_gone(&s.node));
        let is_enough = 2 * confirmed > voters.len() && (is_complete || self.now >= CONFIRM_TICKS);
        if !self.is_confirmed && (is_enough || voters.is_empty()) {
            self.is_confirmed = true;
            self.hasten();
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
                self.on_part(&from, *message, at, (total, offset), part);
            }
            Body::Received { at, bytes } => self.on_received(from.id, at, bytes),
            _ => {}
        }
    }

    /// Whether the sender has the newest disk with its number. Remembers a new start.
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
            // It was not there when this server asked.
            self.send(from.node, Body::Ask(self.last()));
        }
        true
    }

    /// If this server leads, the last entry that another one has had on its disk, if it is later
    /// than this one. A newer leader may have replaced it.
    fn later(&self, id: u64, last: Position) -> Option<u64> {
        let raft = self.raft.as_ref()?;
        let is_leader = raft.raft.state == raft::StateRole::Leader;
        let is_newest = last.term <= raft.raft.term;
        let matched = raft.raft.prs().get(id).map_or(0, |p| p.matched);
        Some(matched).filter(|n| is_leader && is_newest && *n > last.index)
    }

    /// Confirms a start after it is on this server's disk.
    fn on_ask(&mut self, from: &Identity, last: Position) {
        if let Some(needed) = self.later(from.id, last) {
            // The question may be older than the entry.
            return self.send(from.node, Body::Outdated(from.start, needed));
        }
        self.send_after_writes(from.node, Body::Confirmed(from.start));
    }

    fn on_raft(&mut self, from: &Identity, message: &RaftMessage) {
        let is_for_me = message.from == from.id && message.to == self.identity.id;
        if !is_for_me || self.is_installing() || self.is_stuck() {
            return;
        }
        if message.is_heartbeat() {
            self.leader_commit = self.leader_commit.max(message.index);
        }
        self.known_commit = self.known_commit.max(message.commit);
        let Some(raft) = &mut self.raft else { return };
        let has_forgotten = message.is_heartbeat()
            && message.term >= raft.raft.term
            && message.commit > raft.raft.raft_log.last_index();
        if has_forgotten {
            // The leader knows that this server had the entry on its disk.
            return self.begin_anew(from.log_id);
        }
        if let Some(message) = message.to_raft() {
            // Messages that do not fit are ignored.
            let _ = raft.step(message);
            self.settle();
        }
    }

    fn on_welcome(&mut self, from: &Identity, id: u64, start: Start) {
        if self.identity.id != 0 || start != self.identity.start {
            return;
        }
        let mut image = Image::empty(self.identity.node, from.log_id, start.disk);
        (image.identity.id, image.identity.start) = (id, start);
        self.replace(image, Why::Accepted);
    }

    /// Drops the log. The others add this server again, with another number.
    pub(super) fn begin_anew(&mut self, log_id: LogId) {
        let Start { disk, nonce, .. } = self.identity.start;
        // Any other number will do.
        let disk = disk.rotate_left(7) ^ nonce ^ 1;
        self.replace(Image::empty(self.identity.node, log_id, disk), Why::Outdated);
    }

    pub(super) fn replace(&mut self, image: Image, why: Why) {
        self.has_stopped = true;
        self.outputs.push_back(Output::Replace(Box::new(image), why));
    }
}
