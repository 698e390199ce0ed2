//! Packets that keep the leader in office while a replica is busy.
//!
//! Some steps of a leader grow with the data, such as finding expired tokens, and any step can be
//! slow. The replica sends nothing meanwhile. If it leads, its followers would call an election,
//! and if it follows, the leader might miss its quorum and step down.
//!
//! A keepalive is a heartbeat, or the answer to one, that commits no entry and confirms no read. It
//! only resets the receiver's timer, so it is safe however late and however often it arrives.

use quorate_core::NodeId;
use raft::eraftpb::{Message, MessageType};

use super::{Packet, RaftMessage, Replica};

impl Replica {
    /// The packets, with their receivers, that the driver should repeat while a later call of this
    /// replica takes longer than a tick. Fetch them again on each tick, and when the leader
    /// changes.
    pub fn keepalives(&self) -> Vec<(NodeId, Box<Packet>)> {
        let Some(raft) = &self.raft else { return Vec::new() };
        if !self.is_confirmed || self.has_stopped || self.is_stuck() {
            return Vec::new();
        }
        if !self.is_leader() {
            let answer = self.keepalive(MessageType::MsgHeartbeatResponse, raft.raft.leader_id);
            return Vec::from_iter(answer);
        }
        let others = self.state.servers().iter().filter(|(id, _)| *id != self.identity.id);
        others.filter_map(|(id, _)| self.keepalive(MessageType::MsgHeartbeat, id)).collect()
    }

    fn keepalive(&self, kind: MessageType, to: u64) -> Option<(NodeId, Box<Packet>)> {
        let body = self.raft_body(self.bare_message(kind, to)?);
        Some((self.node_of(to)?, self.packet(body)))
    }

    /// A message that has only its kind, its sender and receiver, and the current term.
    pub(super) fn bare_message(&self, kind: MessageType, to: u64) -> Option<RaftMessage> {
        let mut message = Message::default();
        message.set_msg_type(kind);
        message.from = self.identity.id;
        message.to = to;
        message.term = self.term();
        RaftMessage::from_raft(&message)
    }
}
