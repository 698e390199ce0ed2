//! Configuration of a node: its identity, timeouts and limits.

use alloc::sync::Arc;
use core::{net::SocketAddr, time::Duration};

use crate::{
    bootstrap::MAX_VOTERS,
    durable::Durable,
    identity::{Label, Name},
    record::{Pairs, Role},
    wire::Keyring,
};

/// Oldest and newest protocol version that this code speaks.
///
/// New features come as new messages with new tags, which older members skip and count. A member is
/// sent a newer message only if its record says that it understands it. Version 2 added
/// `PlacedAck` and the catalog. Versions 3, 4, 6 and 7 added requests to servers, and log entries.
/// Version 4 also added `Heartbeat` and `Refer`, version 5 cluster IDs, and version 7 signatures.
/// `docs/internals/protocol.md` lists them.
pub const PROTOCOL_VERSIONS: (u8, u8) = (1, 7);

/// Identity and behaviour of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, unique among live members.
    pub name: Name,
    /// The address at which other members reach this one (gossip port, UDP and TCP).
    pub addr: SocketAddr,
    /// The datacenter. Packets of other datacenters are dropped and counted.
    pub label: Label,
    /// The keyring. The node encrypts with the first key and accepts packets encrypted with any of
    /// them. `None` turns encryption off: packets are only checked for damage.
    pub keys: Option<Keyring>,
    /// Client or server.
    pub role: Role,
    /// Tags that the agent publishes. Only those that fit are gossiped, see [`Pairs::fitting`].
    pub tags: Pairs,
    /// Metadata that the operator publishes. Only the pairs that fit are gossiped, see
    /// [`Pairs::fitting`].
    pub meta: Pairs,
    /// The state an earlier run left on disk, or [`Durable::new`].
    pub durable: Durable,
    /// Whether to contact the peers in `durable` after a restart even if the node had left.
    pub rejoin_after_leave: bool,
    /// Intervals, timeouts and multipliers.
    pub tuning: Arc<Tuning>,
    /// Limits on memory and work.
    pub limits: Arc<Limits>,
}

/// Intervals, timeouts and multipliers. `docs/internals/constants.md` says what other values would
/// change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Time between two heartbeats, and the shortest one between two regular probes (SWIM's
    /// protocol period).
    pub probe_interval: Duration,
    /// Time to wait for an ack before indirect probes and a TCP connection are tried.
    pub probe_timeout: Duration,
    /// Number of times an unanswered ping is resent within each probe timeout, until the probe
    /// ends.
    pub ping_repeats: u32,
    /// Average number of members that probe a suspected member once more, just before its suspicion
    /// timeout ends. 0 turns these final probes off.
    pub final_probes: usize,
    /// Number of other members that are asked to ping a member that does not answer (SWIM's
    /// indirect probe).
    pub indirect_checks: u32,
    /// In an indirect probe, a member pings the target on behalf of a requester. If it has no
    /// answer after this percentage of the requester's timeout, it sends the requester a nack.
    pub nack_percent: u32,
    /// Suspicion timeout for a member that no packet reaches.
    pub unreachable: TimeoutRange,
    /// Short suspicion timeout for a member whose network was reliable, and which then misses a
    /// heartbeat and answers no indirect probe. With zero, the `unreachable` timeout applies
    /// instead.
    pub silent: Duration,
    /// Suspicion timeout for a member that accepts connections but does not answer. It must exceed
    /// the longest stall of a process that gets 5% of a CPU.
    pub unresponsive: TimeoutRange,
    /// Whether suspicion timeouts grow with `max(1, log10(members))`, as memberlist's do.
    pub timeout_by_size: bool,
    /// Number of independent confirmations that shorten a suspicion timeout to its minimum.
    pub suspicion_confirmations: u32,
    /// How long to wait after refused connections before declaring a member failed. A restarted
    /// process can answer in this time.
    pub refused_grace: Duration,
    /// Whether the suspicion timeout depends on whether the member refuses or accepts a TCP
    /// connection. If not, every member that does not answer gets the `unreachable` timeout.
    pub graded_evidence: bool,
    /// After this long without a ping or ack from any member, a node considers itself isolated and
    /// pings one member per probe interval. Zero turns this off.
    pub isolated_after: Duration,
    /// Number of members that keep an idle TCP connection to each member, so that they notice its
    /// crash when the connection closes. 0 turns this off.
    pub observers: usize,
    /// Time between two gossip rounds.
    pub gossip_interval: Duration,
    /// Number of members contacted in each gossip round.
    pub gossip_fanout: usize,
    /// How many targets of a gossip round are this node's successors in the order of IDs. The other
    /// targets are random.
    pub ring_targets: usize,
    /// Each update is sent `retransmit_mult * ceil(log10(members + 1))` times.
    pub retransmit_mult: u32,
    /// Whether receiving an update that this node is still gossiping uses up one of its own
    /// retransmissions of that update.
    pub count_received: bool,
    /// Whether new updates are sent at once instead of in the next gossip round.
    pub immediate_gossip: bool,
    /// Maximum number of extra gossip rounds that `immediate_gossip` may add between two regular
    /// rounds.
    pub immediate_rounds: u32,
    /// How long gossip still goes to a member that failed.
    pub gossip_to_failed: Duration,
    /// Highest local health score (Lifeguard). 0 is healthy.
    pub awareness_max: u32,
    /// Time between exchanges of the whole member list (push/pull) with a random member. It is
    /// multiplied by `log2(members / 32) + 1`. Zero turns these exchanges off.
    pub full_sync_interval: Duration,
    /// Members compare the digests of their member lists once the list has been unchanged for this
    /// long. If it keeps changing, they do so after eight times as long. Zero turns this off.
    pub digest_quiet: Duration,
    /// Average time between two attempts, by any member, to contact a failed one.
    pub reconnect_interval: Duration,
    /// Time after which a failed member is removed from the list.
    pub reconnect_timeout: Duration,
    /// Time after which a member that left is removed from the list.
    pub tombstone_timeout: Duration,
    /// Timeout for a join or another exchange of member lists over TCP.
    pub stream_timeout: Duration,
    /// If the TCP connection for a join or an exchange of member lists is not established after
    /// this long, a second connection is tried in parallel. Zero turns this off.
    pub connect_hedge: Duration,
    /// How long a leaving node waits at most for other members to confirm its leave.
    pub leave_timeout: Duration,
    /// Oldest and newest protocol version to speak, within [`PROTOCOL_VERSIONS`].
    pub protocol: (u8, u8),
    /// Whether to measure round trips and publish network coordinates.
    pub coordinates: bool,
    /// If a timer fires this late, the process was stalled and could not read answers. All
    /// deadlines are then extended by the delay, so that other members are not blamed.
    pub lateness: Duration,
    /// A timer that fires this late means that the process was paused.
    pub pause_threshold: Duration,
}

/// Range of a suspicion timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutRange {
    /// The timeout once enough other members have confirmed the suspicion.
    pub min: Duration,
    /// The timeout while no other member has confirmed the suspicion.
    pub max: Duration,
}

impl TimeoutRange {
    /// A range in milliseconds.
    pub const fn millis(min: u64, max: u64) -> Self {
        Self { min: Duration::from_millis(min), max: Duration::from_millis(max) }
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            probe_interval: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(500),
            ping_repeats: 2,
            final_probes: 128,
            indirect_checks: 3,
            nack_percent: 80,
            unreachable: TimeoutRange::millis(1500, 4000),
            silent: Duration::from_millis(350),
            unresponsive: TimeoutRange::millis(12_000, 15_000),
            timeout_by_size: false,
            suspicion_confirmations: 2,
            refused_grace: Duration::from_millis(300),
            graded_evidence: true,
            isolated_after: Duration::from_secs(3),
            observers: 3,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            ring_targets: 2,
            retransmit_mult: 4,
            count_received: true,
            immediate_gossip: true,
            immediate_rounds: 8,
            gossip_to_failed: Duration::from_secs(30),
            awareness_max: 8,
            full_sync_interval: Duration::ZERO,
            digest_quiet: Duration::from_millis(50),
            reconnect_interval: Duration::from_secs(5),
            reconnect_timeout: Duration::from_secs(72 * 3600),
            tombstone_timeout: Duration::from_secs(24 * 3600),
            stream_timeout: Duration::from_secs(10),
            connect_hedge: Duration::from_millis(500),
            leave_timeout: Duration::from_millis(900),
            protocol: PROTOCOL_VERSIONS,
            coordinates: true,
            lateness: Duration::from_millis(100),
            pause_threshold: Duration::from_millis(1500),
        }
    }
}

impl Tuning {
    /// Settings that imitate the LAN profile of HashiCorp's memberlist, so that the simulator can
    /// compare it with the defaults.
    pub fn memberlist() -> Self {
        Self {
            ping_repeats: 0,
            final_probes: 0,
            nack_percent: 100,
            unreachable: TimeoutRange::millis(4000, 24_000),
            silent: Duration::ZERO,
            timeout_by_size: true,
            graded_evidence: false,
            isolated_after: Duration::ZERO,
            observers: 0,
            ring_targets: 0,
            count_received: false,
            immediate_gossip: false,
            full_sync_interval: Duration::from_secs(30),
            digest_quiet: Duration::ZERO,
            reconnect_interval: Duration::from_secs(30),
            connect_hedge: Duration::ZERO,
            lateness: Duration::from_secs(u32::MAX as u64),
            pause_threshold: Duration::from_secs(u32::MAX as u64),
            ..Self::default()
        }
    }

    /// Settings for WAN gossip between datacenters, with latencies of up to half a second.
    pub fn wan() -> Self {
        Self {
            probe_interval: Duration::from_secs(2),
            probe_timeout: Duration::from_millis(1200),
            unreachable: TimeoutRange::millis(6000, 15_000),
            silent: Duration::ZERO,
            // Gossip that declares a suspected server failed is ignored for half of
            // `refused_grace`. Over a WAN, the server needs that long to refute the suspicion.
            refused_grace: Duration::from_secs(4),
            isolated_after: Duration::from_secs(8),
            gossip_interval: Duration::from_millis(500),
            digest_quiet: Duration::from_millis(500),
            connect_hedge: Duration::from_secs(2),
            leave_timeout: Duration::from_secs(2),
            ..Self::default()
        }
    }

    /// Checks that the values fit together. [`Node::new`](crate::Node::new) does this, too.
    ///
    /// # Errors
    /// Fails with [`ConfigError::Tuning`], which names the values that do not fit together.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.probe_interval.is_zero() || self.gossip_interval.is_zero() {
            return Err(ConfigError::Tuning("probe and gossip intervals must not be zero"));
        }
        if self.probe_timeout >= self.probe_interval {
            return Err(ConfigError::Tuning("the probe timeout must be below the probe interval"));
        }
        if [self.unreachable, self.unresponsive].iter().any(|t| t.min > t.max) {
            return Err(ConfigError::Tuning(
                "the minimum of a suspicion timeout must not exceed its maximum",
            ));
        }
        let (min, max) = self.protocol;
        if min > max || min < PROTOCOL_VERSIONS.0 || max > PROTOCOL_VERSIONS.1 {
            return Err(ConfigError::Tuning("this agent speaks protocol versions 1 to 7"));
        }
        Ok(())
    }
}

/// Size limits for all tables and queues that traffic from other members can fill.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a datagram's payload in bytes.
    pub datagram_bytes: usize,
    /// Maximum number of members in the list, in any state.
    pub members: usize,
    /// Number of live servers that are accepted beyond `members`. Without this reserve, a full list
    /// could cost Raft its quorum.
    pub server_reserve: usize,
    /// Maximum number of removed members whose version is remembered, so that old gossip cannot
    /// bring them back.
    pub tombstones: usize,
    /// Maximum number of open TCP streams, inbound and outbound together.
    pub streams: usize,
    /// Maximum number of members that this node watches for failure over an idle connection.
    pub watched: usize,
    /// Maximum number of joins that this node runs at the same time.
    pub joins: usize,
    /// Maximum number of indirect probes that this node runs for other members at the same time.
    pub relays: usize,
    /// Maximum number of datagrams that wait to be sent.
    pub transmits: usize,
    /// Maximum number of events that wait for `Node::poll_event`.
    pub events: usize,
    /// Maximum length of each of two gossip queues: that of member updates, and that of catalog
    /// updates.
    pub queued_claims: usize,
    /// Maximum estimated memory for the services and checks of all agents, in bytes.
    pub catalog_bytes: usize,
}

impl Limits {
    /// The lowest valid value of `transmits` and `events`. Such short queues still work: a datagram
    /// that does not fit is like a lost packet, and the application is told how many events it
    /// missed.
    pub const QUEUE_MIN: usize = 4;
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            datagram_bytes: 1400,
            members: 131_072,
            server_reserve: 32,
            tombstones: 16_384,
            streams: 256,
            watched: 64,
            joins: 64,
            relays: 512,
            transmits: 4096,
            events: 65_536,
            queued_claims: 2048,
            catalog_bytes: 256 << 20,
        }
    }
}

/// Why a node cannot start with this configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Other members could not reach the address.
    #[error("other members cannot reach {0}; advertise an address with a port")]
    Address(SocketAddr),
    /// The generation, a counter on disk that is raised at every start, has reached its maximum.
    #[error("the generation counter is exhausted; use another data directory to get a new node ID")]
    GenerationExhausted,
    /// `bootstrap_expect` exceeds the maximum number of initial voters.
    #[error("a bootstrap quorum of {0} servers is not possible; use at most {MAX_VOTERS}")]
    Expect(u8),
    /// Intervals or timeouts do not fit together.
    #[error("{0}")]
    Tuning(&'static str),
    /// A limit is too low to work.
    #[error("{0}")]
    Limit(&'static str),
}

/// Whether other members can send packets to an address.
pub(crate) const fn is_reachable(addr: SocketAddr) -> bool {
    !addr.ip().is_unspecified() && addr.port() != 0
}

impl Config {
    /// A client without encryption, tags or metadata, with the default timeouts and limits. `label`
    /// names the datacenter, and `durable` is what the last run has saved, or [`Durable::new`].
    pub fn new(name: Name, addr: SocketAddr, label: Label, durable: Durable) -> Self {
        Self {
            name,
            addr,
            label,
            keys: None,
            role: Role::Client,
            tags: Pairs::default(),
            meta: Pairs::default(),
            durable,
            rejoin_after_leave: false,
            tuning: Arc::default(),
            limits: Arc::default(),
        }
    }

    /// Validates the address, the saved state, `bootstrap_expect`, the timeouts and the limits.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        if !is_reachable(self.addr) {
            return Err(ConfigError::Address(self.addr));
        }
        if self.durable.generation >= u64::MAX - 1 {
            return Err(ConfigError::GenerationExhausted);
        }
        if let Role::Server { expect, .. } = self.role
            && usize::from(expect) > MAX_VOTERS
        {
            return Err(ConfigError::Expect(expect));
        }
        self.tuning.check()?;
        let l = &self.limits;
        if l.datagram_bytes < 1400 {
            return Err(ConfigError::Limit("datagrams need at least 1400 bytes"));
        }
        if l.queued_claims == 0
            || l.members < 2
            || l.streams < 4
            || l.joins == 0
            || l.transmits < Limits::QUEUE_MIN
            || l.events < Limits::QUEUE_MIN
        {
            return Err(ConfigError::Limit(
                "a node needs room for 2 members, 4 streams, 1 join, 4 datagrams, 4 events and 1 \
                 update",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_do_not_fit_together_are_refused() {
        assert_eq!(Tuning::default().check(), Ok(()));
        assert_eq!(Tuning::memberlist().check(), Ok(()));
        assert_eq!(Tuning::wan().check(), Ok(()));
        let with = |change: fn(&mut Tuning)| {
            let mut t = Tuning::default();
            change(&mut t);
            t.check()
        };
        assert!(with(|t| t.gossip_interval = Duration::ZERO).is_err());
        assert!(with(|t| t.probe_timeout = t.probe_interval).is_err());
        assert!(
            with(|t| t.unreachable.min = t.unreachable.max + Duration::from_millis(1)).is_err()
        );
        assert!(with(|t| t.unresponsive.max = t.unresponsive.min).is_ok());
        assert!(with(|t| t.protocol = (2, 1)).is_err());
    }
}
