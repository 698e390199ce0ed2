//! The Raft cluster for the unit tests of both `Replica` and `Server`.
//!
//! Packets and disk writes complete at once, unless the test holds them back. A test can stop
//! between two outputs of a node, inject a packet, and read or change private state, so it can set
//! up an exact interleaving. The simulator's harnesses cannot, because they see only the public
//! API. Use `sim/src/drill/raft` for bounds on time and cost, and `sim/src/store` for random
//! faults.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{ClusterId, NodeId};

use crate::replica::{Body, Health, LogId, Packet, Write};

pub(crate) fn node(n: u8) -> NodeId {
    NodeId::from_random([n; 16])
}

pub(crate) fn log_id() -> LogId {
    LogId { cluster: ClusterId::from_random([9; 16]), recovery: (0, 0) }
}

/// The layer under test: a bare `Replica`, or a `Server` with its replica.
pub(crate) trait RaftNode: Sized {
    type Output;
    /// The collection in which a test finds the replies to its requests.
    type Replies: Default;
    /// Extra state that `dispatch` keeps for the tests of this node type.
    type Driver: Default;

    fn on_tick(&mut self, session_health: Health);
    fn on_packet(&mut self, packet: Packet);
    fn on_written(&mut self, token: u64);
    fn next_output(&mut self) -> Option<Self::Output>;
    /// Carries out one output of the node `from`. Packets go to [`TestCluster::transmit`], and disk
    /// writes to [`TestCluster::persist`].
    fn dispatch(cluster: &mut TestCluster<Self>, from: NodeId, output: Self::Output);
}

/// Nodes whose network and disks are perfect until a test sets a fault.
pub(crate) struct TestCluster<N: RaftNode> {
    pub(crate) nodes: BTreeMap<NodeId, N>,
    pub(crate) replies: N::Replies,
    pub(crate) driver: N::Driver,
    /// The health that each tick reports for every session.
    pub(crate) session_health: Health,
    /// Packets from and to these nodes are lost.
    pub(crate) isolated: BTreeSet<NodeId>,
    /// Packets from the first node of a pair to the second node are lost.
    pub(crate) cut_links: BTreeSet<(NodeId, NodeId)>,
    /// The part of a snapshot at this offset never arrives.
    pub(crate) lost_part: Option<u64>,
    /// The disks of these nodes finish no write.
    pub(crate) stalled_disks: BTreeSet<NodeId>,
    /// Whether disks hold back writes of Raft's hard state, which has the commit index.
    pub(crate) delays_commits: bool,
    /// The node and the sequence number (`Write::token`) of each write that `delays_commits` has
    /// held back.
    pub(crate) delayed: Vec<(NodeId, u64)>,
    /// Every packet that was sent, with its receiver, even if the packet was lost.
    pub(crate) sent: Vec<(NodeId, Packet)>,
    /// Every disk write with its node, even if the write has not finished.
    pub(crate) writes: Vec<(NodeId, Write)>,
}

impl<N: RaftNode> Default for TestCluster<N> {
    fn default() -> Self {
        Self {
            nodes: BTreeMap::new(),
            replies: N::Replies::default(),
            driver: N::Driver::default(),
            session_health: Health::Good,
            isolated: BTreeSet::new(),
            cut_links: BTreeSet::new(),
            lost_part: None,
            stalled_disks: BTreeSet::new(),
            delays_commits: false,
            delayed: Vec::new(),
            sent: Vec::new(),
            writes: Vec::new(),
        }
    }
}

impl<N: RaftNode> TestCluster<N> {
    pub(crate) fn at(&mut self, id: NodeId) -> &mut N {
        self.nodes.get_mut(&id).unwrap()
    }

    pub(crate) fn server(&mut self, n: u8) -> &mut N {
        self.at(node(n))
    }

    /// Isolates the servers with these numbers, and ends the isolation of all others.
    pub(crate) fn cut_off(&mut self, servers: &[u8]) {
        self.isolated = servers.iter().copied().map(node).collect();
    }

    /// Lets `ticks` ticks pass, and carries out all outputs after each tick.
    pub(crate) fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.tick();
            self.settle();
        }
    }

    /// Runs whole ticks until `is_done` returns true. Returns the number of ticks.
    pub(crate) fn run_until(&mut self, is_done: impl Fn(&mut Self) -> bool) -> u32 {
        for ticks in 0..1000 {
            if is_done(self) {
                return ticks;
            }
            self.run(1);
        }
        panic!("the condition does not hold after 1000 ticks");
    }

    /// Carries out one output at a time, and stops as soon as `is_done` returns true, even if more
    /// outputs are pending. A tick passes whenever no node has an output.
    pub(crate) fn step_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..10_000 {
            if is_done(self) {
                return;
            }
            if !self.step() {
                self.tick();
            }
        }
        panic!("the condition does not hold after 10,000 steps");
    }

    /// Carries out outputs until no node has any left. No time passes.
    pub(crate) fn settle(&mut self) {
        while self.step() {}
    }

    fn tick(&mut self) {
        for node in self.nodes.values_mut() {
            node.on_tick(self.session_health);
        }
    }

    /// Carries out one output of the first node that has any. Returns false if all nodes are idle.
    fn step(&mut self) -> bool {
        let next = self.nodes.iter_mut().find_map(|(id, node)| Some((*id, node.next_output()?)));
        let Some((from, output)) = next else { return false };
        N::dispatch(self, from, output);
        true
    }

    /// Records a packet, and delivers it unless a network fault loses it.
    pub(crate) fn transmit(&mut self, from: NodeId, to: NodeId, packet: Packet) {
        self.sent.push((to, packet.clone()));
        let is_isolated = self.isolated.contains(&from) || self.isolated.contains(&to);
        if is_isolated || self.cut_links.contains(&(from, to)) {
            return;
        }
        if let Body::Part { offset, .. } = packet.body
            && self.lost_part == Some(offset)
        {
            return;
        }
        if let Some(receiver) = self.nodes.get_mut(&to) {
            receiver.on_packet(packet);
        }
    }

    /// Records a disk write, and finishes it unless a disk fault holds it back.
    pub(crate) fn persist(&mut self, id: NodeId, write: Write) {
        let token = write.token;
        let is_delayed = self.delays_commits && write.hard.is_some();
        self.writes.push((id, write));
        if self.stalled_disks.contains(&id) {
            return;
        }
        if is_delayed {
            self.delayed.push((id, token));
        } else {
            self.at(id).on_written(token);
        }
    }

    pub(crate) fn last_write_token(&self, id: NodeId) -> Option<u64> {
        let (_, write) = self.writes.iter().rfind(|(writer, _)| *writer == id)?;
        Some(write.token)
    }

    /// Lets a stalled disk finish all its writes. The node's resulting outputs stay pending.
    pub(crate) fn resume_disk(&mut self, id: NodeId) {
        assert!(self.stalled_disks.remove(&id), "the disk of {id} is not stalled");
        let token = self.last_write_token(id).expect("a write");
        self.at(id).on_written(token);
    }
}
