//! The bandwidth of a server's network interface, for Raft packets.
//!
//! As in the agent, a server has two connections to each other server. A connection delivers in
//! order, and all connections with waiting data share the bandwidth equally, as TCP roughly does.

use std::collections::{BTreeMap, VecDeque};

use store::replica::Packet;

#[derive(Debug)]
struct Queued {
    packet: Packet,
    unsent_bytes: usize,
}

/// The packets that wait to leave one host.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    /// The bandwidth in bytes per millisecond. `None`: no limit.
    pub(crate) rate: Option<usize>,
    /// Whether all packets for a host share one connection, as in version 0.6.
    pub(crate) has_one_connection: bool,
    /// The queue of each busy connection, by the receiving host and [`Packet::is_bulk`].
    connections: BTreeMap<(usize, bool), VecDeque<Queued>>,
}

pub(crate) fn size_of(packet: &Packet) -> usize {
    postcard::experimental::serialized_size(packet).expect("packets can be encoded")
}

impl Uplink {
    pub(crate) fn is_idle(&self) -> bool {
        self.connections.is_empty()
    }

    pub(crate) fn push(&mut self, to: usize, packet: Packet) {
        let is_separate = packet.is_bulk() && !self.has_one_connection;
        let queue = self.connections.entry((to, is_separate)).or_default();
        queue.push_back(Queued { unsent_bytes: size_of(&packet), packet });
    }

    /// Sends for `ms` milliseconds. Returns the packets that have left, with their receivers.
    pub(crate) fn carry(&mut self, ms: u64) -> Vec<(usize, Packet)> {
        let mut budget = self.rate.map_or(usize::MAX, |rate| rate * ms as usize);
        let mut left = Vec::new();
        while budget > 0 && !self.is_idle() {
            let share = budget.div_ceil(self.connections.len());
            for ((to, _), queue) in &mut self.connections {
                let bytes = share.min(budget).min(queue[0].unsent_bytes);
                queue[0].unsent_bytes -= bytes;
                budget -= bytes;
                let done = queue.pop_front_if(|first| first.unsent_bytes == 0);
                left.extend(done.map(|done| (*to, done.packet)));
            }
            self.connections.retain(|_, queue| !queue.is_empty());
        }
        left
    }
}
