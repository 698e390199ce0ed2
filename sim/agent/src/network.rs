//! The network between hosts. Packets arrive at the start of a tick.
//!
//! The simulation must not depend on the exact length of a TCP segment. TLS signatures vary in
//! length at random, so runs would not be reproducible otherwise.

mod bandwidth;
mod wiretap;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    task::Waker,
    time::Duration,
};

use crate::random::Random;
pub(crate) use bandwidth::Bandwidth;
pub(crate) use wiretap::Wiretap;

/// Virtual time advances in steps of this length.
pub(crate) const TICK: Duration = Duration::from_millis(10);
/// Time between two transmissions of a TCP segment, in ticks.
const RETRANSMISSION: u64 = 20;
/// Linux gives up on a connection after these times, unless a program has set its own.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
const SEND_TIMEOUT: Duration = Duration::from_secs(925);
const SERVER_PORT: u16 = 8300;
/// The largest datagram that passes a path with a small MTU.
const SMALL_DATAGRAM_BYTES: usize = 548;

/// The address that a host behind NAT has on its interface.
const PRIVATE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 1, 2));
/// The gossip port of a host behind NAT, and the port under which other hosts reach it. All other
/// ports keep their numbers.
pub(crate) const PUBLISHED_PORT: (u16, u16) = (8301, 31234);

pub(crate) const fn ticks(time: Duration) -> u64 {
    (time.as_millis() / TICK.as_millis()) as u64
}

/// A host's connection to the network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Link {
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_off: bool,
    pub(crate) is_behind_nat: bool,
    pub(crate) faults: Faults,
    /// `None` if it is unlimited. A limit is not among the `faults`, because it excuses nothing.
    pub(crate) bandwidth: Option<Bandwidth>,
    pub(crate) traffic: Traffic,
}

/// What the programs of a host have sent to other hosts, or have tried to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) datagrams: u64,
    pub(crate) segments: u64,
    pub(crate) connections: u64,
}

impl Link {
    /// Translates a public address to the one that this host's processes see behind its NAT.
    pub(crate) fn inside(&self, addr: SocketAddr) -> SocketAddr {
        let public = self.address.unwrap_or(PRIVATE_ADDRESS);
        self.translate(addr, (public, PRIVATE_ADDRESS), (PUBLISHED_PORT.1, PUBLISHED_PORT.0))
    }

    /// The inverse of [`Self::inside`].
    pub(crate) fn outside(&self, addr: SocketAddr) -> SocketAddr {
        let public = self.address.unwrap_or(PRIVATE_ADDRESS);
        self.translate(addr, (PRIVATE_ADDRESS, public), PUBLISHED_PORT)
    }

    fn translate(&self, addr: SocketAddr, ips: (IpAddr, IpAddr), ports: (u16, u16)) -> SocketAddr {
        let port = if addr.port() == ports.0 { ports.1 } else { addr.port() };
        match addr.ip() {
            ip if self.is_behind_nat && ip == ips.0 => SocketAddr::new(ips.1, port),
            ip if self.is_behind_nat && ip.is_unspecified() => SocketAddr::new(ip, port),
            _ => addr,
        }
    }
}

/// What is wrong with a [`Link`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Faults {
    /// The host's side of a network partition. It reaches only hosts with the same value.
    pub(crate) side: bool,
    /// If set, this host's gossip and server ports are cut off from all hosts that have no
    /// firewall.
    pub(crate) firewall: Option<Firewall>,
    /// A firewall drops what other hosts send to this port.
    pub(crate) blocked_port: Option<u16>,
    /// What this host sends to these hosts is lost: everything, or only what goes to one port.
    pub(crate) cuts: Vec<(usize, Option<u16>)>,
    pub(crate) has_small_mtu: bool,
    pub(crate) loss_percent: u64,
}

/// What a firewall does with packets to and from the agents' ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Firewall {
    Drop,
    /// As `iptables -j REJECT`: new connections are refused, as if no agent listened.
    Reject,
}

#[derive(Debug)]
pub(crate) enum Segment {
    Syn,
    Accepted,
    Data(Vec<u8>),
    Fin,
    Reset,
}

/// One end of a TCP connection.
#[derive(Debug)]
pub(crate) struct End {
    /// The host at this end. `None` if no host has accepted the connection yet.
    pub(crate) host: Option<usize>,
    pub(crate) address: SocketAddr,
    pub(crate) received: VecDeque<Vec<u8>>,
    /// The unacknowledged segments, each with the tick at which it was first sent.
    sent: VecDeque<(u64, Segment)>,
    /// The send buffer: the segments that wait for bandwidth.
    unsent: VecDeque<Segment>,
    /// Wakes the task that waits for room in the send buffer.
    pub(crate) writer: Option<Waker>,
    next_attempt: u64,
    last_heard: u64,
    pub(crate) is_established: bool,
    pub(crate) has_fin: bool,
    pub(crate) is_shut_down: bool,
    /// Whether no process has the socket open. The kernel then answers data with a reset.
    pub(crate) is_closed: bool,
    pub(crate) resets: bool,
    pub(crate) error: Option<ErrorKind>,
    pub(crate) keepalive: Option<Duration>,
    pub(crate) send_timeout: Duration,
    pub(crate) waker: Option<Waker>,
}

impl End {
    fn new(host: Option<usize>, address: SocketAddr, now: u64) -> Self {
        Self {
            host,
            address,
            received: VecDeque::new(),
            sent: VecDeque::new(),
            unsent: VecDeque::new(),
            writer: None,
            next_attempt: 0,
            last_heard: now,
            is_established: false,
            has_fin: false,
            is_shut_down: false,
            is_closed: host.is_none(),
            resets: false,
            error: None,
            keepalive: None,
            send_timeout: CONNECT_TIMEOUT,
            waker: None,
        }
    }

    fn wake(&mut self) {
        self.waker.take().into_iter().for_each(Waker::wake);
    }

    fn fail(&mut self, kind: ErrorKind) {
        self.error.get_or_insert(kind);
        self.sent.clear();
        self.unsent.clear();
        self.writer.take().into_iter().for_each(Waker::wake);
        self.wake();
    }
}

/// A TCP connection. `ends[0]` has opened it, and `ends[1]` accepts it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) ends: [End; 2],
    /// Whether a stateful firewall has forgotten the connection, and so drops all its packets.
    is_forgotten: bool,
}

/// A bound port, with its queue of datagrams or of connections to accept.
#[derive(Debug)]
pub(crate) struct Port<T> {
    pub(crate) bound: IpAddr,
    pub(crate) waiting: VecDeque<T>,
    pub(crate) waker: Option<Waker>,
}

impl<T> Port<T> {
    pub(crate) const fn new(bound: IpAddr) -> Self {
        Self { bound, waiting: VecDeque::new(), waker: None }
    }

    fn takes(&self, to: IpAddr) -> bool {
        self.bound.is_unspecified() || self.bound == to
    }

    fn push(&mut self, item: T) {
        self.waiting.push_back(item);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Debug)]
pub(crate) struct Datagram {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) bytes: Vec<u8>,
}

/// The simulated network: the link of each host, all sockets, and the packets in flight.
#[derive(Debug)]
pub(crate) struct Network {
    /// The current tick.
    pub(crate) now: u64,
    pub(crate) links: Vec<Link>,
    /// The bound UDP ports, by host and port number.
    pub(crate) udp: BTreeMap<(usize, u16), Port<Datagram>>,
    pub(crate) listeners: BTreeMap<(usize, u16), Port<u64>>,
    pub(crate) connections: BTreeMap<u64, Connection>,
    /// The connections with unacknowledged segments.
    busy: BTreeSet<u64>,
    /// The ends of connections that wait for bandwidth, in the order in which they get it.
    turns: Vec<(u64, usize)>,
    /// The datagrams to deliver in the next tick, each with the host that has sent it.
    pub(crate) datagrams: Vec<(usize, Datagram)>,
    pub(crate) blackout: Blackout,
    pub(crate) wiretap: Option<Wiretap>,
    pub(crate) stand_ins: Option<StandIns>,
    /// The requests with the management token that were denied, each with its host.
    pub(crate) denied: Vec<(usize, String)>,
    next_id: u64,
    random: Random,
}

/// The tokens that clients send in place of the first management token, which a rekeying deletes.
#[derive(Debug)]
pub(crate) struct StandIns {
    /// An ordinary token, which must keep working.
    pub(crate) application: &'static str,
    /// The operator's current management token, for the requests that need more.
    pub(crate) operator: String,
}

/// A power failure of all hosts right after a write is acknowledged, which tests that the write was
/// durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blackout {
    None,
    /// The power fails after the next successful write whose HTTP path has this prefix.
    After(&'static str),
    Due,
}

impl Network {
    pub(crate) fn new(seed: u64, links: Vec<Link>) -> Self {
        Self {
            now: 0,
            links,
            udp: BTreeMap::new(),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            busy: BTreeSet::new(),
            turns: Vec::new(),
            datagrams: Vec::new(),
            blackout: Blackout::None,
            wiretap: None,
            stand_ins: None,
            denied: Vec::new(),
            next_id: 0,
            random: Random::new(seed, "network"),
        }
    }

    /// Notes that a request such as `PUT /v1/kv/a` has got status 200, which may trigger a pending
    /// [`Blackout`].
    pub(crate) fn acknowledged(&mut self, line: &str) {
        if let (Blackout::After(prefix), Some((method, path))) =
            (self.blackout, line.split_once(' '))
            && method != "GET"
            && path.starts_with(prefix)
        {
            self.blackout = Blackout::Due;
        }
    }

    /// Whether the kernel of `host` still retransmits data to a server port from a socket that its
    /// process has closed. Such a request takes effect although its sender has long given up.
    pub(crate) fn has_abandoned_request(&self, host: usize) -> bool {
        self.connections.values().any(|Connection { ends: [caller, server], .. }| {
            let has_data = caller.sent.iter().any(|(_, sent)| matches!(sent, Segment::Data(_)));
            caller.host == Some(host)
                && caller.is_closed
                && has_data
                && server.address.port() == SERVER_PORT
        })
    }

    pub(crate) fn has_address(&self, host: usize, ip: IpAddr) -> bool {
        ip.is_loopback() || ip.is_unspecified() || self.links[host].address == Some(ip)
    }

    /// The address from which a host sends.
    pub(crate) fn source(&self, host: usize, to: IpAddr) -> io::Result<IpAddr> {
        let own = self.links[host].address.ok_or_else(|| ErrorKind::NetworkUnreachable.into());
        if to.is_loopback() { Ok(Ipv4Addr::LOCALHOST.into()) } else { own }
    }

    /// A port that no other socket has got lately.
    pub(crate) const fn ephemeral_port(&mut self) -> u16 {
        self.next_id += 1;
        32_768 + (self.next_id % 28_000) as u16
    }

    /// Returns the host that receives a packet, or `None` if the packet is lost.
    fn route(&self, sender: usize, from: SocketAddr, to: SocketAddr, id: u64) -> Option<usize> {
        let own = &self.links[sender];
        if own.is_off || !self.has_address(sender, from.ip()) {
            return None;
        } else if self.has_address(sender, to.ip()) {
            return Some(sender);
        }
        let host = self.links.iter().position(|l| !l.is_off && l.address == Some(to.ip()))?;
        if self.firewall_between(from, to).is_some() {
            return None;
        }
        let own = &own.faults;
        let other = &self.links[host].faults;
        let loss = own.loss_percent.max(other.loss_percent);
        let is_lost = loss > 0 && self.random.of(id << 32 | self.now) % 100 < loss;
        let is_blocked = other.blocked_port == Some(to.port()) || self.is_cut(sender, host, to);
        (own.side == other.side && !is_blocked && !is_lost).then_some(host)
    }

    /// The firewall that stops a packet, if there is one.
    fn firewall_between(&self, from: SocketAddr, to: SocketAddr) -> Option<Firewall> {
        let is_agent_port = |port| (8300..=8302).contains(&port) || port == PUBLISHED_PORT.1;
        if !is_agent_port(from.port()) && !is_agent_port(to.port()) {
            return None;
        }
        let firewall_at = |addr: SocketAddr| {
            self.links.iter().find(|link| link.address == Some(addr.ip()))?.faults.firewall
        };
        firewall_at(from).xor(firewall_at(to))
    }

    fn is_cut(&self, sender: usize, host: usize, to: SocketAddr) -> bool {
        let cuts = &self.links[sender].faults.cuts;
        cuts.iter().any(|(peer, port)| *peer == host && port.is_none_or(|port| port == to.port()))
    }

    /// Whether a one-way network fault drops the TCP acknowledgements that `host` sends back to the
    /// end `side` of connection `id`.
    fn lacks_acks(&self, id: u64, side: usize, host: usize) -> bool {
        let own = &self.connections[&id].ends[side];
        own.host.is_some_and(|sender| self.is_cut(host, sender, own.address))
    }

    /// Begins to open a connection, and returns its ID.
    pub(crate) fn connect(&mut self, host: usize, to: SocketAddr) -> io::Result<u64> {
        let from = SocketAddr::new(self.source(host, to.ip())?, self.ephemeral_port());
        let ends = [End::new(Some(host), from, self.now), End::new(None, to, self.now)];
        self.connections.insert(self.next_id, Connection { ends, is_forgotten: false });
        self.send(self.next_id, 0, Segment::Syn);
        Ok(self.next_id)
    }

    pub(crate) fn end(&mut self, id: u64, side: usize) -> &mut End {
        &mut self.connections.get_mut(&id).expect("it stays until both ends close").ends[side]
    }

    pub(crate) fn send(&mut self, id: u64, side: usize, segment: Segment) {
        let now = self.now;
        let is_throttled = self.throttled_path(id, side).is_some();
        if let (Some(wiretap), Segment::Data(bytes)) = (&mut self.wiretap, &segment) {
            wiretap.note_segment(self.connections[&id].ends[1].address, (id, side), bytes);
        }
        let end = self.end(id, side);
        if end.error.is_none() {
            let host = end.host;
            let is_syn = matches!(segment, Segment::Syn);
            let sender = if end.address.ip().is_loopback() { None } else { host };
            if is_throttled || !end.unsent.is_empty() {
                end.unsent.push_back(segment);
                if !self.turns.contains(&(id, side)) {
                    self.turns.push((id, side));
                }
            } else {
                end.sent.push_back((now, segment));
                self.busy.insert(id);
            }
            if let Some(traffic) = sender.map(|host| &mut self.links[host].traffic) {
                traffic.segments += 1;
                traffic.connections += u64::from(is_syn);
            }
        }
    }

    /// A process closes its end. Unread data causes a reset, as on Linux.
    pub(crate) fn close(&mut self, id: u64, side: usize) {
        let end = self.end(id, side);
        end.is_closed = true;
        if end.resets || !end.received.is_empty() || !end.is_established {
            end.sent.clear();
            end.unsent.clear();
            self.send(id, side, Segment::Reset);
        } else if !end.is_shut_down {
            self.send(id, side, Segment::Fin);
        }
    }

    /// A host loses power, and with it the state of its connections.
    pub(crate) fn power_off(&mut self, host: usize) {
        self.links[host].is_off = true;
        let ends = self.connections.values_mut().flat_map(|c| &mut c.ends);
        ends.filter(|end| end.host == Some(host)).for_each(|e| e.fail(ErrorKind::ConnectionReset));
    }

    /// A firewall forgets the connections between this host and others.
    pub(crate) fn forget_connections(&mut self, host: usize) {
        for Connection { ends: [a, b], is_forgotten } in self.connections.values_mut() {
            *is_forgotten |= b.host.is_some() && (a.host == Some(host)) != (b.host == Some(host));
        }
    }

    /// Advances the network by one tick of virtual time, and delivers the packets that are due.
    pub(crate) fn advance(&mut self) {
        self.share_bandwidth();
        self.now += 1;
        for (n, (sender, datagram)) in std::mem::take(&mut self.datagrams).into_iter().enumerate() {
            let Datagram { from, to, .. } = datagram;
            self.links[sender].traffic.datagrams += 1;
            self.wiretap.iter_mut().for_each(|wiretap| wiretap.note_datagram(&datagram));
            let Some(host) = self.route(sender, from, to, !(n as u64)) else { continue };
            let is_narrow = [sender, host].iter().any(|h| self.links[*h].faults.has_small_mtu);
            let fits = host == sender || !is_narrow || datagram.bytes.len() <= SMALL_DATAGRAM_BYTES;
            match self.udp.get_mut(&(host, to.port())) {
                Some(port) if fits && port.takes(to.ip()) => port.push(datagram),
                _ => {}
            }
        }
        // Only segments from earlier ticks are due. A reply that they cause leaves in the next
        // tick.
        let due = std::mem::take(&mut self.busy).into_iter().flat_map(|id| [(id, 0), (id, 1)]);
        for (id, side) in due.collect::<Vec<_>>() {
            self.transmit(id, side);
            if !self.end(id, side).sent.is_empty() {
                self.busy.insert(id);
            }
        }
        if self.now.is_multiple_of(ticks(Duration::from_secs(1))) {
            self.probe_idle_connections();
        }
    }

    /// Returns the host that receives a packet from the end `side` of connection `id`, and whether
    /// that host still has the connection. `None` if the packet is lost.
    fn reach(&self, id: u64, side: usize) -> Option<(usize, bool)> {
        let connection = self.connections.get(&id).filter(|c| !c.is_forgotten)?;
        let own = &connection.ends[side];
        let other = &connection.ends[1 - side];
        let host = self.route(own.host?, own.address, other.address, id * 2 + side as u64)?;
        Some((host, other.host == Some(host) && other.error.is_none()))
    }

    /// Tries to deliver the segments that one end of a connection has queued.
    ///
    /// The model has no sequence numbers: an attempt delivers the whole queue in order, or nothing.
    /// A failed attempt is repeated with backoff until the send timeout ends the connection. A
    /// connection therefore survives a short partition without losing or reordering data.
    fn transmit(&mut self, id: u64, side: usize) {
        let now = self.now;
        let end = self.end(id, side);
        let Some(since) = end.sent.front().map(|(since, _)| *since) else { return };
        if now < end.next_attempt || since == now {
            return;
        }
        // On a link that is cut in the reverse direction, no handshake completes. An established
        // connection still delivers data for a moment, as if until its TCP window were full.
        let is_open = end.is_established && now - end.last_heard < RETRANSMISSION;
        let [opener, target] = &self.connections[&id].ends;
        let firewall = self.firewall_between(opener.address, target.address);
        if target.host.is_none() && firewall == Some(Firewall::Reject) {
            return self.end(id, side).fail(ErrorKind::ConnectionRefused);
        }
        let reach = self.reach(id, side);
        let is_one_way = reach.is_some_and(|(host, _)| self.lacks_acks(id, side, host));
        let receiver = if is_one_way && !is_open { None } else { reach };
        let Some((host, is_known)) = receiver else {
            let end = self.end(id, side);
            end.next_attempt = now + RETRANSMISSION.max((now - since) / 2);
            if now - since >= ticks(end.send_timeout) || end.is_closed && end.resets {
                end.fail(ErrorKind::TimedOut);
            }
            end.next_attempt = end.next_attempt.min(since + ticks(end.send_timeout));
            return;
        };
        if !is_one_way {
            self.end(id, side).last_heard = now;
        }
        while let Some((_, segment)) = self.end(id, side).sent.pop_front() {
            let other = self.end(id, 1 - side);
            match segment {
                Segment::Syn => self.accept(id, host),
                Segment::Reset if !is_known => {}
                Segment::Reset => other.fail(ErrorKind::ConnectionReset),
                Segment::Data(bytes) if is_known && !other.is_closed => {
                    other.received.push_back(bytes);
                }
                Segment::Fin if is_known => other.has_fin = true,
                Segment::Accepted if is_known && !other.is_closed => {
                    other.is_established = true;
                    other.send_timeout = SEND_TIMEOUT;
                }
                _ => self.end(id, side).fail(ErrorKind::ConnectionReset),
            }
        }
        let other = self.end(id, 1 - side);
        other.last_heard = now;
        other.wake();
    }

    fn accept(&mut self, id: u64, host: usize) {
        let to = self.end(id, 1).address;
        match self.listeners.get_mut(&(host, to.port())).filter(|port| port.takes(to.ip())) {
            Some(port) => port.push(id),
            None => return self.end(id, 0).fail(ErrorKind::ConnectionRefused),
        }
        let end = self.end(id, 1);
        end.host = Some(host);
        end.is_closed = false;
        end.is_established = true;
        end.send_timeout = SEND_TIMEOUT;
        self.send(id, 1, Segment::Accepted);
    }

    /// Sends keepalive probes, and forgets connections that have ended.
    fn probe_idle_connections(&mut self) {
        let is_over = |end: &End| end.is_closed && end.sent.is_empty() && end.unsent.is_empty();
        self.connections.retain(|_, connection| !connection.ends.iter().all(is_over));
        self.busy.retain(|id| self.connections.contains_key(id));
        let now = self.now;
        let all: Vec<_> = self.connections.keys().flat_map(|id| [(*id, 0), (*id, 1)]).collect();
        for (id, side) in all {
            let reach = self.reach(id, side).filter(|(host, _)| !self.lacks_acks(id, side, *host));
            let end = self.end(id, side);
            let silence = now - end.last_heard;
            let limit = end.keepalive.map(ticks).filter(|limit| silence >= limit / 2);
            match (limit, reach) {
                (None, _) => {}
                (_, Some((_, true))) => end.last_heard = now,
                (_, Some((_, false))) => end.fail(ErrorKind::ConnectionReset),
                (Some(limit), None) if silence >= limit => end.fail(ErrorKind::TimedOut),
                _ => {}
            }
        }
    }
}
