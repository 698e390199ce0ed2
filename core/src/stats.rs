//! Counters. One table names each of them for code, metrics and docs.

use alloc::vec::Vec;
use core::time::Duration;

/// Maximum number of measurements that wait for the driver. Further ones are dropped.
const MAX_MEASUREMENTS: usize = 64;

macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)+) => {
        /// A counter. Its name is the name of the metric without the prefix.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Counter { $($(#[$doc])* $variant,)+ }

        impl Counter {
            /// All counters, in the order of the table.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)+];

            /// The name of the metric.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }
        }
    };
}

counters! {
    /// Datagrams received.
    DatagramsIn = "datagrams_in",
    /// Bytes of the datagrams received.
    DatagramBytesIn = "datagram_bytes_in",
    /// Datagrams sent.
    DatagramsOut = "datagrams_out",
    /// Bytes of the datagrams sent.
    DatagramBytesOut = "datagram_bytes_out",
    /// Streams accepted or opened.
    Streams = "streams",
    /// Bytes received on streams.
    StreamBytesIn = "stream_bytes_in",
    /// Bytes sent on streams.
    StreamBytesOut = "stream_bytes_out",
    /// Packets of another protocol or format version.
    DropNotOurs = "drop_not_ours",
    /// Packets of another datacenter.
    DropLabel = "drop_label",
    /// Packets that were damaged on the way.
    DropChecksum = "drop_checksum",
    /// Packets that were dropped because their gossip key is unknown, or because only one of the
    /// two agents uses encryption.
    DropKey = "drop_key",
    /// Encrypted packets that were received before.
    DropReplay = "drop_replay",
    /// Packets with an invalid message.
    DropMalformed = "drop_malformed",
    /// Messages with a tag that this version does not know.
    UnknownTag = "unknown_tag",
    /// Coordinates out of range, and round trips of more than 10 s.
    DropCoordinate = "drop_coordinate",
    /// Pings that were meant for another node ID.
    WrongTarget = "wrong_target",
    /// Replies that match no pending request.
    StrayReply = "stray_reply",
    /// Answers to outdated claims that were not sent because of the rate limit.
    CorrectionsWithheld = "corrections_withheld",
    /// Claims about a member that were ignored because a newer one is known.
    StaleClaim = "stale_claim",
    /// Claims with an implausibly high version.
    ImplausibleClaim = "implausible_claim",
    /// New members and catalog records that were dropped because the member list or the catalog was
    /// full.
    DropFull = "drop_full",
    /// Updates that were evicted from a full gossip queue before all their retransmissions.
    GossipDisplaced = "gossip_displaced",
    /// User events seen for the first time.
    UserEvents = "user_events",
    /// User events that were ignored because they are older than all remembered ones.
    OldEvents = "old_events",
    /// User events with an implausibly late Lamport time.
    ImplausibleEvents = "implausible_events",
    /// Removed members whose version is no longer remembered, because there were too many.
    TombstonesDropped = "tombstones_dropped",
    /// Probes started.
    Probes = "probes",
    /// Round trips measured.
    RoundTrips = "round_trips",
    /// Probes without an ack to the direct ping in time.
    ProbesLate = "probes_late",
    /// Probes answered only through a helper or a stream.
    ProbesRescued = "probes_rescued",
    /// Probes answered only over a stream.
    ProbesByStream = "probes_by_stream",
    /// Probes without any answer.
    ProbesFailed = "probes_failed",
    /// Probes that were not started because too many were running.
    ProbesDropped = "probes_dropped",
    /// Liveness connections that this node refused.
    WatchesRefused = "watches_refused",
    /// Liveness connections that broke.
    WatchesBroken = "watches_broken",
    /// Indirect probes that this node ran for other members.
    Relays = "relays",
    /// Requests for an indirect probe that this node refused.
    RelaysDropped = "relays_dropped",
    /// Suspicions raised by this node.
    Suspicions = "suspicions",
    /// Members that this node declared failed.
    FailuresDeclared = "failures_declared",
    /// Suspicions and other claims about this node that it refuted.
    Refutations = "refutations",
    /// Exchanges of member lists completed.
    Syncs = "syncs",
    /// Comparisons of the catalog with that of another member.
    CatalogSyncs = "catalog_syncs",
    /// Streams that stalled, broke the protocol or exceeded the limit.
    StreamsDropped = "streams_dropped",
    /// Datagrams and user events that were dropped because a queue was full.
    QueueOverflow = "queue_overflow",
    /// Membership events that were dropped because nobody took them.
    EventsLost = "events_lost",
    /// Times the process was stopped or short of CPU.
    Pauses = "pauses",
    /// Incoming joins that had to wait while a live member with the same name or ID was probed.
    JoinsHeld = "joins_held",
    /// Joins that got the member list from another agent, because many came at the same time.
    JoinsReferred = "joins_referred",
    /// Times a failed member came back after flapping so often that its suspicion timeouts are
    /// extended.
    FlapsDamped = "flaps_damped",
    /// Members that became reachable only through other members or over streams.
    Degradations = "degradations",
    /// Datagrams and streams of another cluster.
    DropCluster = "drop_cluster",
}

/// What Consul's metrics of Serf and memberlist count, and no [`Counter`] does.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Members that were new, or came back.
    pub joins: u64,
    /// Members that came back soon after they had failed.
    pub flaps: u64,
    /// Changes of a live member's name, address, role, tags or metadata.
    pub updates: u64,
    /// Live members that failed.
    pub failures: u64,
    /// Members that left.
    pub leaves: u64,
    /// Accepted claims that a member is alive.
    pub alive_claims: u64,
    /// Accepted claims that a member is suspected.
    pub suspect_claims: u64,
    /// Streams that other members opened.
    pub streams_accepted: u64,
    /// Exchanges of member lists that this node began.
    pub exchanges_opened: u64,
    /// Datagrams that gossip rounds sent.
    pub gossip_datagrams: u64,
    /// Number of user events that wait to be gossiped now.
    pub queued_events: usize,
}

/// One value for a metric with quantiles, which the driver keeps.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measurement {
    /// The duration of a probe, with or without an answer.
    Probe(Duration),
    /// The duration of an exchange of member lists that this node began.
    Exchange(Duration),
    /// The distance by which a round trip has moved this node's coordinate.
    CoordinateStep(Duration),
}

/// All counters of a node since its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Local health score (Lifeguard). 0 is healthy.
    pub awareness: u32,
    /// Number of member updates that wait to be gossiped.
    pub queued_claims: usize,
    /// Number of live members that can be reached only through others or over streams.
    pub degraded: usize,
    /// The counts for metrics with Consul's names.
    #[doc(hidden)]
    pub activity: Activity,
    counts: [u64; Counter::ALL.len()],
    pub(crate) measurements: Vec<Measurement>,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            awareness: 0,
            queued_claims: 0,
            degraded: 0,
            activity: Activity::default(),
            counts: [0; Counter::ALL.len()],
            measurements: Vec::new(),
        }
    }
}

impl Stats {
    /// The value of a counter.
    pub const fn get(&self, c: Counter) -> u64 {
        self.counts[c as usize]
    }

    /// All counters with their names.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        Counter::ALL.iter().map(|&c| (c.name(), self.get(c)))
    }

    pub(crate) const fn add(&mut self, c: Counter, n: u64) {
        let x = &mut self.counts[c as usize];
        *x = x.saturating_add(n);
    }

    pub(crate) const fn count(&mut self, c: Counter) {
        self.add(c, 1);
    }

    pub(crate) fn measure(&mut self, measurement: Measurement) {
        if self.measurements.len() < MAX_MEASUREMENTS {
            self.measurements.push(measurement);
        }
    }
}
