//! A host and its process: state, waiting inputs, clock and disk.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use quorate_core::{
    ClusterIdentity, Instant, JoinId, Memory, Name, Node, PersistToken, StreamError, Version,
    catalog::{Body, RecordKey},
    wire::{KeyOp, Keyring},
};

use super::{
    catalog::Services, processor::Share, queue::Side, signing::Mode,
    stream::playback::RecordedStream,
};
use crate::{clock::Clock, dishonest::Liar, disk::Disk, scenario::Topic};

/// The gossip port of every node.
const PORT: u16 = 8301;

/// State of a host's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Process {
    /// Never started. The host does not exist yet.
    Never,
    /// Runs.
    Up,
    /// Ended. The host refuses connections.
    Ended,
    /// The host has no power.
    Off,
}

/// An input that waits until the process has the CPU.
#[derive(Debug)]
pub(super) enum Input {
    /// A datagram.
    Datagram { from: SocketAddr, bytes: Vec<u8>, cause: u64 },
    /// An event on a stream.
    Stream { slot: u32, generation: u32, side: Side, what: OnStream, cause: u64 },
    /// A write is acknowledged.
    Persisted { token: PersistToken, cause: u64 },
    /// An operator's command.
    Command { what: Order, cause: u64 },
}

/// An operator's or application's command.
#[derive(Clone, Debug)]
pub(super) enum Order {
    /// Contact the next one of the host's join targets.
    Join,
    /// Leave.
    Leave,
    /// Change the node's metadata, by setting the key `retag` to this number.
    Retag(u64),
    /// Force-leave the member with this name.
    ForceLeave(Name),
    /// Send an event to all members.
    Event(Topic),
    /// Change the keys of all members.
    Keyring(KeyOp),
    /// Register the services of the host's applications.
    Services,
    /// Write a service that belongs to no agent, or remove it.
    Shared(RecordKey, Option<Body>),
    /// Apply what the servers have decided about signatures.
    Signatures,
}

/// A stream event from the kernel.
#[derive(Debug)]
pub(super) enum OnStream {
    Accepted,
    Connected,
    Data(Vec<u8>),
    Finished,
    Failed(StreamError),
}

impl OnStream {
    /// Number of bytes that this event occupies in the kernel's receive buffer.
    pub(super) fn bytes(&self) -> usize {
        if let Self::Data(b) = self { b.len() } else { 0 }
    }
}

/// The progress of a node through its join addresses, which it tries repeatedly like `retry_join`.
#[derive(Clone, Debug, Default)]
pub(super) struct Joining {
    /// The numbers of the hosts to join.
    pub targets: Vec<u32>,
    /// Index in `targets` of the host to try next.
    pub next: usize,
    /// The attempt under way.
    pub id: Option<JoinId>,
    /// Targets that were joined successfully. They are skipped until the node is alone again.
    pub answered: BTreeSet<u32>,
    /// Targets whose last answer was that they belong to another cluster.
    pub foreign: BTreeSet<u32>,
}

/// A node that is isolated and connected in turns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flapping {
    pub every: u64,
    pub until: u64,
    pub isolated: bool,
    /// Time of the next change.
    pub next: u64,
}

/// A simulated machine whose agent runs only the gossip protocol.
#[derive(Debug)]
pub(super) struct GossipHost {
    pub process: Process,
    /// Whether the process already waits for its next turn on the CPU.
    pub waking: bool,
    /// The host's number, counted from 1.
    pub number: u32,
    /// World time for which the node's timer is scheduled, or `u64::MAX` if it is not.
    pub timer_at: u64,
    /// Paused (SIGSTOP) until then.
    pub paused_until: u64,
    /// Suspended with its machine until then.
    pub suspended_until: u64,
    pub node: Option<Box<Node>>,
    pub inbox: VecDeque<Input>,
    /// When the process gets the CPU, if it is starved or shares cores with others.
    pub share: Share,
    pub clock: Clock,
    pub addr: SocketAddr,
    /// The node's change counter when it was last checked. A new value triggers the checks again.
    pub revision: u64,
    /// How many tombstones (records of removed members) the node had dropped at the last check.
    pub tombstones_dropped: u64,
    /// Whether the host runs a server, and not a client agent.
    pub is_server: bool,
    /// Packets sent to each host so far, by its number.
    pub sent: Vec<u32>,
    /// Bytes of the datagrams and streams that it has sent.
    pub sent_bytes: u64,
    /// Maps the number of each of the node's streams to its slot in `World::conns`.
    pub streams: BTreeMap<u64, u32>,
    /// Number of datagrams in the inbox, which is the socket's buffer.
    pub inbox_datagrams: usize,
    /// World time at which the host has sent all queued packets, if its bandwidth is limited.
    pub link_free_at: u64,
    /// The node's latest disk write, and the generation in it: the part of the node's version that
    /// rises at each restart.
    pub asked: Option<(PersistToken, u64)>,
    /// Gossip keyrings whose write to disk has not finished yet, each with the token of that write.
    pub keys_asked: Vec<(PersistToken, Keyring)>,
    pub name: Name,
    /// How often the host has changed its address.
    pub moves: u8,
    /// Index of the host's member in `World::identities`. An empty disk makes a new member.
    pub identity: u32,
    /// Goes up whenever a process starts or ends. Queue entries carry this number, so that those of
    /// an earlier process can be ignored.
    pub life: u32,
    pub disk: Disk,
    /// Streams accepted so far.
    pub accepted: u64,
    /// Writes to disk so far.
    pub writes: u64,
    /// The latest sent datagrams (time, receiver, bytes), kept only for `replay` and `garbage`
    /// steps.
    pub history: VecDeque<(u64, u32, Vec<u8>)>,
    /// The last streams that the node opened, if the scenario replays them.
    pub recorded_streams: VecDeque<RecordedStream>,
    /// Hashes of the encrypted datagrams that this process has received.
    pub delivered: BTreeSet<u64>,
    /// The keyring on its disk.
    pub keys: Option<Keyring>,
    /// The cluster identity on its disk, and those that are being written.
    pub cluster: ClusterIdentity,
    pub clusters_asked: Vec<(PersistToken, ClusterIdentity)>,
    /// Whether the host belongs to the second cluster of the scenario.
    pub is_foreign: bool,
    pub services: Services,
    pub mode: Mode,
    /// Whether the process was lent the authority's key, to carry out an operator's command.
    pub acts_for_server: bool,
    /// The dishonest program, while it runs.
    pub liar: Option<Box<Liar>>,
    pub joining: Joining,
    pub flapping: Option<Flapping>,
    /// Protocol versions of its program, if the scenario sets them.
    pub protocol: Option<(u8, u8)>,
    /// The protocol versions of its latest process.
    pub speaks: (u8, u8),
    /// The version of the node's own record at the last check. `None` until the node is running.
    pub published: Option<Version>,
    /// The bootstrap state on its disk at the last check.
    pub memory: Option<Memory>,
    /// When the node's member list was last checked against the invariants.
    pub listed_at: u64,
    /// When the host's process last started, or resumed after a pause or suspension.
    pub well_since: u64,
    /// When its process started.
    pub started_at: u64,
    /// Time at which its process ended last.
    pub lost_at: u64,
}

impl GossipHost {
    /// A host without a process.
    pub(super) fn new(number: u32, name: Name) -> Self {
        Self {
            number,
            name,
            addr: address(number, 0),
            moves: 0,
            identity: 0,
            process: Process::Never,
            node: None,
            life: 0,
            clock: Clock::new(0, 0),
            disk: Disk::default(),
            paused_until: 0,
            suspended_until: 0,
            share: Share::default(),
            timer_at: u64::MAX,
            waking: false,
            inbox: VecDeque::new(),
            inbox_datagrams: 0,
            streams: BTreeMap::new(),
            accepted: 0,
            sent: Vec::new(),
            sent_bytes: 0,
            writes: 0,
            history: VecDeque::new(),
            recorded_streams: VecDeque::new(),
            delivered: BTreeSet::new(),
            keys: None,
            keys_asked: Vec::new(),
            cluster: ClusterIdentity::default(),
            clusters_asked: Vec::new(),
            is_foreign: false,
            services: Services::default(),
            mode: Mode::Off,
            acts_for_server: false,
            liar: None,
            joining: Joining::default(),
            flapping: None,
            is_server: false,
            protocol: None,
            speaks: (0, 0),
            revision: 0,
            tombstones_dropped: 0,
            published: None,
            memory: None,
            asked: None,
            listed_at: 0,
            link_free_at: 0,
            well_since: 0,
            started_at: 0,
            lost_at: 0,
        }
    }

    /// What the node's clock shows at world time `t`.
    pub(super) fn clock_shows(&self, t: u64) -> Instant {
        Instant::from_nanos(self.clock.monotonic(t))
    }

    /// The earliest simulation time at which the host's clock reads `shown`. `None` while the clock
    /// is stopped because the machine is suspended.
    pub(super) fn when_clock_shows(&self, shown: Instant) -> Option<u64> {
        self.clock.when(shown.as_nanos())
    }

    /// Does a process run, even if it is paused?
    pub(super) fn is_up(&self) -> bool {
        self.process == Process::Up
    }

    /// Is the process paused, or its machine suspended?
    pub(super) fn is_stopped(&self, now: u64) -> bool {
        self.paused_until > now || self.suspended_until > now
    }

    /// Does the host's kernel receive packets?
    pub(super) fn receives(&self, now: u64) -> bool {
        matches!(self.process, Process::Up | Process::Ended) && self.suspended_until <= now
    }

    /// Counts a packet to host `to`, and returns the packet's sequence number on that link.
    pub(super) fn count_packet(&mut self, to: u32, hosts: usize) -> u64 {
        let to = to as usize;
        if self.sent.len() < hosts {
            self.sent.reserve_exact(hosts - self.sent.len());
            self.sent.resize(hosts, 0);
        }
        self.sent[to] = self.sent[to].wrapping_add(1);
        u64::from(self.sent[to])
    }

    /// Deletes the state of the process.
    pub(super) fn forget_process(&mut self) {
        self.node = None;
        self.liar = None;
        self.acts_for_server = false;
        self.services.shown.clear();
        self.life += 1;
        self.inbox.clear();
        self.inbox_datagrams = 0;
        self.delivered.clear();
        self.timer_at = u64::MAX;
        self.waking = false;
        self.joining = Joining::default();
        self.published = None;
        self.asked = None;
        self.paused_until = 0;
        self.share.forget();
    }
}

/// The address of host `number` after `moves` address changes: `10.<moves>.x.y`, where `x.y` are
/// the two low bytes of `number`.
pub(super) fn address(number: u32, moves: u8) -> SocketAddr {
    let [_, _, high, low] = number.to_be_bytes();
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, moves, high, low)), PORT)
}

/// The number of the host that has or had this address.
pub(super) fn number_of(addr: SocketAddr) -> Option<u32> {
    match addr.ip() {
        IpAddr::V4(ip) if ip.octets()[0] == 10 => {
            let [_, _, high, low] = ip.octets();
            Some(u32::from(high) << 8 | u32::from(low))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_tell_their_host() {
        for (n, moves) in [(1, 0), (255, 3), (256, 0), (10_000, 255)] {
            assert_eq!(number_of(address(n, moves)), Some(n));
        }
        assert_eq!(number_of("127.0.0.1:8301".parse().unwrap()), None);
    }
}
