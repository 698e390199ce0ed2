//! Helpers that give a single input to one replica of a cluster, and return its outputs.

use raft::eraftpb::{Message, MessageType};

use super::*;

/// Asserts that the `raft` crate uses the election timeout that the replica has derived from its
/// seed. The crate draws a random timeout of its own whenever its term or role changes, which would
/// make simulations nondeterministic.
pub(super) fn check_timeout(replica: &Replica) {
    let Some(raft) = replica.raft.as_ref().map(|node| &node.raft) else { return };
    assert_eq!(replica.timeout.drawn_for, Some((raft.term, raft.state)));
    assert_eq!(raft.randomized_election_timeout(), replica.timeout.ticks);
}

pub(super) fn outputs(replica: &mut Replica) -> Vec<Output> {
    std::iter::from_fn(|| replica.poll()).collect()
}

/// The packets among these outputs.
pub(super) fn bodies(outputs: Vec<Output>) -> Vec<Body> {
    let body = |output| match output {
        Output::Send(_, packet) => Some(packet.body),
        _ => None,
    };
    outputs.into_iter().filter_map(body).collect()
}

/// A message of server 1 to server 2.
pub(super) fn message(
    kind: MessageType,
    term: u64,
    change: impl FnOnce(&mut Message),
) -> Box<RaftMessage> {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = 1;
    message.to = 2;
    message.term = term;
    change(&mut message);
    Box::new(RaftMessage::from_raft(&message).unwrap())
}

/// An entry of the first term.
pub(super) fn entry(index: u64, data: impl Into<Bytes>) -> LogEntry {
    LogEntry { at: Position { term: 1, index }, data: data.into(), servers: Bytes::new() }
}

impl Cluster {
    /// Starts `count` voters, and runs until server 1 is their leader.
    pub(super) fn led_by_first(count: u8) -> Self {
        let mut cluster = Self::of(count);
        cluster.set_gossip(&alive(count));
        cluster.run(10);
        assert!(cluster.server(1).is_serving());
        cluster.sent.clear();
        cluster
    }

    /// Proposes `command` at the leader, and lets one tick pass.
    pub(super) fn write(&mut self, command: &Command) {
        self.leader().propose(Ticket::NONE, command);
        self.run(1);
    }

    /// Delivers one packet, and returns the receiver's outputs without carrying them out.
    pub(super) fn tell(&mut self, from: u8, to: u8, body: Body) -> Vec<Output> {
        let packet = self.server(from).packet(body);
        let replica = self.server(to);
        replica.receive(*packet);
        check_timeout(replica);
        outputs(replica)
    }

    /// The receivers of the packets that a server sends because of an input, in order.
    pub(super) fn sends_after(&mut self, n: u8, input: impl FnOnce(&mut Replica)) -> Vec<NodeId> {
        self.sent.clear();
        input(self.server(n));
        self.settle();
        let own = self.sent.iter().filter(|(_, packet)| packet.from.node == node(n));
        own.map(|(to, _)| *to).collect()
    }
}
