//! Links with a limited bandwidth.
//!
//! What a process writes to such a link waits in the send buffer of its socket. The connections
//! take turns, one segment at a time, as with fair queuing. Bulk data thus delays what follows it
//! on the same connection, and slows other bulk data, but datagrams pass at once.
//!
//! The step `throttle n1 20` gives the link of n1 20 Mbit/s in each direction. Each TCP connection
//! has a send buffer of 512 KiB. A write below 2 KiB waits only for earlier data on its own
//! connection.

use std::{task::Waker, time::Duration};

use super::{Network, Segment, ticks};

/// A segment uses bandwidth only for each whole block of this size. That keeps the few bytes by
/// which TLS signatures vary from changing the course of a run.
const BLOCK_BYTES: usize = 2048;
/// The most that one write puts into the send buffer.
const SEGMENT_BYTES: usize = 16 << 10;
/// The size of a socket's send buffer. A write waits while the buffer is full.
const BUFFER_BYTES: usize = 512 << 10;

/// The capacity of a link in each direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bandwidth {
    bytes_per_tick: i64,
    /// The bytes that the host may still send and receive in this tick. A segment may overdraw
    /// them, and later ticks pay that back.
    credit: [i64; 2],
}

impl Bandwidth {
    pub(crate) const fn from_mbits(mbits_per_second: i64) -> Self {
        let bytes_per_tick = mbits_per_second * 125_000 / ticks(Duration::from_secs(1)) as i64;
        Self { bytes_per_tick, credit: [0; 2] }
    }
}

const fn length(segment: &Segment) -> usize {
    if let Segment::Data(bytes) = segment { bytes.len() } else { 0 }
}

impl Network {
    /// The sending and the receiving host of the end `side` of a connection, if a link with a
    /// limited bandwidth is between them.
    pub(super) fn throttled_path(&self, id: u64, side: usize) -> Option<[usize; 2]> {
        let ends = &self.connections[&id].ends;
        let hosts = [ends[side].host?, ends[1 - side].host?];
        let is_limited = hosts.iter().any(|host| self.links[*host].bandwidth.is_some());
        (is_limited && hosts[0] != hosts[1]).then_some(hosts)
    }

    /// How many bytes the next write to a socket may take. 0 means that the write has to wait.
    pub(crate) fn room(&mut self, id: u64, side: usize) -> usize {
        if self.throttled_path(id, side).is_none() {
            return usize::MAX;
        }
        let buffered: usize = self.end(id, side).unsent.iter().map(length).sum();
        if buffered < BUFFER_BYTES { SEGMENT_BYTES } else { 0 }
    }

    /// Sends as much from the send buffers as the links carry in one tick.
    pub(super) fn share_bandwidth(&mut self) {
        for link in self.links.iter_mut().filter_map(|link| link.bandwidth.as_mut()) {
            link.credit = link.credit.map(|left| left.min(0) + link.bytes_per_tick);
        }
        loop {
            let mut turns = std::mem::take(&mut self.turns);
            turns.retain(|(id, side)| {
                self.connections.get(id).is_some_and(|c| !c.ends[*side].unsent.is_empty())
            });
            let (served, waiting): (Vec<_>, _) =
                turns.into_iter().partition(|(id, side)| self.release(*id, *side));
            self.turns = waiting;
            if served.is_empty() {
                return;
            }
            self.turns.extend(served);
        }
    }

    /// Sends the first segment of a send buffer. Returns false if the segment has to wait.
    fn release(&mut self, id: u64, side: usize) -> bool {
        let now = self.now;
        let end = self.end(id, side);
        if now < end.next_attempt {
            return false;
        }
        let cost = end.unsent.front().map_or(0, length) / BLOCK_BYTES * BLOCK_BYTES;
        let path = self.throttled_path(id, side).into_iter().flatten().enumerate();
        let is_used_up = |(direction, host): (usize, usize)| {
            self.links[host].bandwidth.is_some_and(|link| link.credit[direction] <= 0)
        };
        if cost > 0 && path.clone().any(is_used_up) {
            return false;
        }
        for (direction, host) in path {
            if let Some(link) = &mut self.links[host].bandwidth {
                link.credit[direction] -= cost as i64;
            }
        }
        let end = self.end(id, side);
        end.sent.extend(end.unsent.pop_front().map(|segment| (now, segment)));
        end.writer.take().into_iter().for_each(Waker::wake);
        self.busy.insert(id);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::network::{Link, Port};

    #[test]
    fn bulk_connections_share_a_link_and_delay_no_other_connection() {
        for throttled in 0..2 {
            let link = |n| Link { address: Some([10, 0, 0, n].into()), ..Link::default() };
            let mut network = Network::new(0, vec![link(1), link(2)]);
            network.links[throttled].bandwidth = Some(Bandwidth::from_mbits(8));
            let to = SocketAddr::from(([10, 0, 0, 2], 80));
            network.listeners.insert((1, 80), Port::new(to.ip()));
            let [first, second, light] = [(); 3].map(|()| network.connect(0, to).unwrap());
            network.advance();
            for tick in 1..=100 {
                for id in [first, second] {
                    while network.room(id, 0) > 0 {
                        network.send(id, 0, Segment::Data(vec![0; SEGMENT_BYTES]));
                    }
                }
                network.send(light, 0, Segment::Data(vec![0; 50]));
                network.advance();
                assert_eq!(network.end(light, 1).received.len(), tick);
            }
            for id in [first, second] {
                let bytes = network.end(id, 1).received.len() * SEGMENT_BYTES;
                assert!(bytes.abs_diff(500_000) <= SEGMENT_BYTES, "{bytes} bytes in a second");
            }
        }
    }
}
