//! Datagrams in the network: latency, loss, duplication, reordering, corruption, MTU, bandwidth.
//!
//! Guarantee: what happens to a packet depends only on seed, link and its number on that link.

use std::net::{SocketAddr, SocketAddrV4};

use quorate_core::wire;

use super::{
    Injected, World,
    host::{GossipHost, Input, address, number_of},
    queue::Plan,
};
use crate::{
    keyed::{self, Purpose, scale},
    network::Profile,
    trace::Kind,
};

/// Duration of a burst, in which all packets of a link are lost.
const BURST_NS: u64 = 250_000_000;
/// A packet is lost if it would wait longer than this in the queue of its link.
const QUEUE_NS: u64 = 1_000_000_000;
/// Datagrams that the socket of a stalled process buffers.
const SOCKET_DATAGRAMS: usize = 512;
/// Number of sent packets that each host remembers, so that a `replay` step can send them again.
const HISTORY: usize = 4096;

/// A datagram in the network. Hosts have IPv4 addresses only, which need less memory.
#[derive(Debug, Default)]
struct Packet {
    way: Option<(SocketAddrV4, SocketAddrV4)>,
    bytes: Vec<u8>,
    cause: u64,
}

/// Datagrams in the network, and buffers that can be reused.
#[derive(Debug, Default)]
pub(super) struct Slab {
    packets: Vec<Packet>,
    free: Vec<u32>,
    buffers: Vec<Vec<u8>>,
}

impl Slab {
    /// An empty buffer.
    pub(super) fn buffer(&mut self) -> Vec<u8> {
        self.buffers.pop().unwrap_or_default()
    }

    /// Keeps a used buffer for reuse, to save allocations.
    pub(super) fn recycle(&mut self, mut buffer: Vec<u8>) {
        if self.buffers.len() < 1024 {
            buffer.clear();
            self.buffers.push(buffer);
        }
    }

    fn put(&mut self, p: Packet) -> u32 {
        match self.free.pop() {
            Some(i) => {
                self.packets[i as usize] = p;
                i
            }
            None => {
                self.packets.push(p);
                self.packets.len() as u32 - 1
            }
        }
    }

    fn take(&mut self, i: u32) -> Packet {
        self.free.push(i);
        std::mem::take(&mut self.packets[i as usize])
    }
}

/// The names of the messages in a datagram.
fn messages(ring: Option<&wire::Keyring>, bytes: &[u8]) -> String {
    wire::describe_datagram(ring, bytes).join(",")
}

/// A cheap fingerprint of a packet for the trace hash: its last eight bytes.
fn mark(bytes: &[u8]) -> u64 {
    let short = || bytes.iter().rev().fold(0, |m, b| m << 8 | u64::from(*b));
    bytes.last_chunk().map_or_else(short, |last| u64::from_le_bytes(*last))
}

impl World {
    /// Host `h` sends a datagram from its address.
    pub(super) fn send(&mut self, h: usize, to: SocketAddr, bytes: Vec<u8>) {
        self.measures.datagrams += 1;
        self.measures.datagram_bytes += bytes.len() as u64;
        self.hosts[h].sent_bytes += bytes.len() as u64;
        let target = number_of(to).filter(|n| (*n as usize) < self.hosts.len());
        let ring = self.ring.clone();
        let seq = self.note(h, Kind::Send, target, (bytes.len(), mark(&bytes)), || {
            (messages(ring.as_ref(), &bytes), String::new())
        });
        let outer = std::mem::replace(&mut self.cause, seq);
        match target {
            Some(n) => {
                if self.keeps_history {
                    remember(&mut self.hosts[h], self.now, n, &bytes);
                }
                let from = self.hosts[h].addr;
                if self.record {
                    let at = self.now;
                    let from = self.hosts[h].number;
                    self.recorded.push(Injected { at, from, to: n, bytes: bytes.clone() });
                }
                self.travel(h, n, from, to, bytes);
            }
            None => self.lose(h, target, bytes, "no such host"),
        }
        self.cause = outer;
    }

    fn lose(&mut self, h: usize, to: Option<u32>, bytes: Vec<u8>, why: &str) {
        self.note(h, Kind::Drop, to, (bytes.len(), 0), || (String::new(), why.to_owned()));
        self.packets.recycle(bytes);
    }

    /// The latency, loss and other settings of the link from host `h` to host `n`.
    pub(super) fn profile(&self, h: usize, n: u32) -> Profile {
        self.network.profile(self.hosts[h].number, n)
    }

    /// Applies the link's faults (loss, corruption, duplication, delay) to a packet from host `h`
    /// to host `n`, and schedules its arrival unless it is lost.
    pub(super) fn travel(
        &mut self,
        h: usize,
        n: u32,
        from: SocketAddr,
        to: SocketAddr,
        mut bytes: Vec<u8>,
    ) {
        let me = self.hosts[h].number;
        let hosts = self.hosts.len();
        let nth = self.hosts[h].count_packet(n, hosts);
        let link = keyed::link(me, n);
        if me == n {
            return self.arrives_in(10_000, from, to, bytes);
        }
        if self.network.is_blocked(me, n) {
            return self.lose(h, Some(n), bytes, "blocked");
        }
        let p = self.profile(h, n);
        if bytes.len() > p.mtu as usize {
            return self.lose(h, Some(n), bytes, "larger than the MTU");
        }
        if self.loses(&p, link, nth) {
            return self.lose(h, Some(n), bytes, "lost");
        }
        let Some(queueing) = self.queueing(h, &p, bytes.len()) else {
            return self.lose(h, Some(n), bytes, "queue full");
        };
        if self.keyed.chance(Purpose::Corrupt, link, nth, p.corrupt) && !bytes.is_empty() {
            let bits = bytes.len() as u64 * 8;
            let bit = scale(self.keyed.bits(Purpose::Corrupt, !link, nth), bits) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        if self.keyed.chance(Purpose::Duplicate, link, nth, p.dup) {
            let delay = self.latency(&p, !link, nth) + queueing;
            let mut copy = self.packets.buffer();
            copy.extend_from_slice(&bytes);
            self.arrives_in(delay, from, to, copy);
        }
        let mut delay = self.latency(&p, link, nth) + queueing;
        if self.keyed.chance(Purpose::Reorder, link, nth, p.reorder) {
            let most = p.latency_max_ns.saturating_mul(10).max(1_000_000);
            delay += self.keyed.below(Purpose::Reorder, !link, nth, most);
        }
        self.arrives_in(delay, from, to, bytes);
    }

    /// Decides whether the `nth` packet on `link` is lost, at random or in a short total outage.
    pub(super) fn loses(&self, p: &Profile, link: u64, nth: u64) -> bool {
        self.keyed.chance(Purpose::Loss, link, nth, p.loss)
            || self.keyed.chance(Purpose::Burst, link, self.now / BURST_NS, p.burst)
    }

    /// Latency of a packet.
    pub(super) fn latency(&self, p: &Profile, link: u64, nth: u64) -> u64 {
        self.keyed.between(Purpose::Latency, link, nth, p.latency_min_ns, p.latency_max_ns)
    }

    /// Returns how long the bandwidth limit of host `h` delays a packet of `len` bytes, in
    /// nanoseconds. `None` if the send queue is full, so that the packet is dropped.
    pub(super) fn queueing(&mut self, h: usize, p: &Profile, len: usize) -> Option<u64> {
        if p.bandwidth == 0 {
            return Some(0);
        }
        let host = &mut self.hosts[h];
        let wait = host.link_free_at.saturating_sub(self.now);
        if wait > QUEUE_NS {
            return None;
        }
        // 28 bytes are the IP and UDP headers.
        let takes = (len as u64 + 28) * 1_000_000_000 / u64::from(p.bandwidth);
        host.link_free_at = self.now + wait + takes;
        Some(wait + takes)
    }

    pub(super) fn arrives_in(
        &mut self,
        delay: u64,
        from: SocketAddr,
        to: SocketAddr,
        bytes: Vec<u8>,
    ) {
        let (SocketAddr::V4(from), SocketAddr::V4(to)) = (from, to) else { return };
        let packet = Packet { way: Some((from, to)), bytes, cause: self.cause };
        let slot = self.packets.put(packet);
        self.queue.plan(self.now + delay, Plan::Datagram(slot));
    }

    /// A datagram arrives at its host.
    pub(super) fn datagram_arrives(&mut self, slot: u32) {
        let Packet { way, bytes, cause } = self.packets.take(slot);
        self.cause = cause;
        let Some((from, to)) = way.map(|(from, to)| (from.into(), to.into())) else { return };
        let h = number_of(to).unwrap_or(0) as usize;
        let sender = number_of(from).unwrap_or(0) as usize;
        let host = &self.hosts[h];
        if host.addr != to || !host.is_up() || !host.receives(self.now) {
            return self.lose(sender, Some(h as u32), bytes, "no process there");
        }
        if self.is_ready(h) {
            self.takes_datagram(h, from, &bytes);
            self.packets.recycle(bytes);
        } else if self.hosts[h].inbox_datagrams < SOCKET_DATAGRAMS {
            self.hosts[h].inbox_datagrams += 1;
            self.waits(h, Input::Datagram { from, bytes, cause });
        } else {
            self.lose(sender, Some(h as u32), bytes, "socket buffer full");
        }
    }

    /// Sends all packets of the last `window` again, and replays the streams that the node opened.
    pub(super) fn replay(&mut self, h: usize, window: u64) {
        let since = self.now.saturating_sub(window);
        let host = &self.hosts[h];
        let from = host.addr;
        let again: Vec<_> =
            host.history.iter().filter(|p| p.0 >= since).map(|p| (p.1, p.2.clone())).collect();
        for (n, bytes) in again {
            let to = self.hosts.get(n as usize).map_or(address(n, 0), |x| x.addr);
            self.travel(h, n, from, to, bytes);
        }
        self.replay_streams(h, since);
    }

    /// Sends `count` invalid datagrams to host `h`. About half are random bytes, and the rest are
    /// damaged copies of the last datagram that `h` has sent.
    pub(super) fn garbage(&mut self, h: usize, count: u32) {
        let n = self.hosts[h].number;
        let to = self.hosts[h].addr;
        let mut draws =
            keyed::Draws::new(self.scenario.cluster.seed, Purpose::Garbage, u64::from(n));
        for i in 0..count {
            // Mix in the time, so that a second `garbage` step does not send the same datagrams.
            let salt = self.now ^ u64::from(i);
            let mut bytes = self.packets.buffer();
            let len = (draws.bits() ^ salt) % 1401;
            if draws.percent(50)
                && let Some(real) = self.hosts[h].history.back()
            {
                bytes.extend_from_slice(&real.2);
                for _ in 0..=draws.below(4) {
                    let at = draws.below(bytes.len() as u64) as usize;
                    if let Some(b) = bytes.get_mut(at) {
                        *b = draws.bits() as u8;
                    }
                }
            } else {
                bytes.extend((0..len).map(|_| draws.bits() as u8));
            }
            let from = address(draws.below(1 << 14) as u32 + 1, 200);
            self.arrives_in(1_000 * u64::from(i), from, to, bytes);
        }
    }
}

/// Remembers a sent packet, so that a scenario's `replay` step can send it again.
fn remember(host: &mut GossipHost, now: u64, to: u32, bytes: &[u8]) {
    if host.history.len() >= HISTORY {
        host.history.pop_front();
    }
    host.history.push_back((now, to, bytes.to_vec()));
}
