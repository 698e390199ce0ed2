//! Gives single inputs to the servers of a cluster, and looks at what they do.

use raft::eraftpb::{Message, MessageType};

use super::*;

/// The library replaces the election timeout by a random one. After each input, it has to have
/// the one that the seed gives for its term and role.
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
    (message.from, message.to, message.term) = (1, 2, term);
    change(&mut message);
    Box::new(RaftMessage::from_raft(&message).unwrap())
}

/// An entry of the first term.
pub(super) fn entry(index: u64, data: impl Into<Bytes>) -> LogEntry {
    LogEntry { at: Position { term: 1, index }, data: data.into(), servers: Bytes::new() }
}

impl Cluster {
    /// Servers that have just elected the first one.
    pub(super) fn led_by_first(count: u8) -> Self {
        let mut cluster = Self::of(count);
        cluster.know(&alive(count));
        cluster.run(10);
        assert!(cluster.server(1).is_serving());
        cluster.sent.clear();
        cluster
    }

    pub(super) fn server(&mut self, n: u8) -> &mut Replica {
        self.at(node(n))
    }

    pub(super) fn cut_off(&mut self, servers: &[u8]) {
        self.cut = servers.iter().copied().map(node).collect();
    }

    pub(super) fn record(&mut self, from: NodeId, output: &Output) {
        match output {
            Output::Send(to, packet) => self.sent.push((*to, (**packet).clone())),
            Output::Write(write) => self.writes.push((from, (**write).clone())),
            _ => {}
        }
    }

    /// Lets the leader write, and a tick pass.
    pub(super) fn write(&mut self, command: &Command) {
        self.leader().propose(Ticket::NONE, command);
        self.run(1);
    }

    /// Returns the number of ticks that it has taken.
    pub(super) fn run_until(&mut self, is_done: impl Fn(&mut Self) -> bool) -> u32 {
        for ticks in 0..1000 {
            if is_done(self) {
                return ticks;
            }
            self.run(1);
        }
        panic!("it does not happen");
    }

    /// Gives a packet to a server. Returns what it wants then, which nobody carries out.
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
