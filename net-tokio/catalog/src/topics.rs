//! What blocking queries wait for, and the indexes of changes.
//!
//! # Indexes
//!
//! All indexes of an agent come from one counter, which starts at the current time. That makes it
//! higher than before a restart, without a file. The lowest bits identify the agent.
//!
//! The index of another agent says nothing about what has changed here. A client that sends one is
//! behind a load balancer, and gets a *portable* index: its lowest bits are a digest of the answer,
//! which every agent can compare with its own. The other bits only make it rise.

use std::time::Duration;

use quorate_core::NodeId;

/// All indexes of one agent differ by multiples of this number, so `index % STEP` identifies the
/// agent.
pub const STEP: u64 = 1024;
/// An index counts time in units of `UNIT_MS` since `START_MS`, the beginning of 2026. That keeps
/// indexes below 10^14 until 2056, which matters because clients in Lua print only 14 digits of a
/// number.
pub(crate) const UNIT_MS: u64 = 10;
pub(crate) const START_MS: u64 = 1_767_225_600_000;
pub(crate) const INDEX_LIMIT: u64 = 100_000_000_000_000;
/// A portable index is a blocking-query index that any agent can check, because
/// `index % DIGEST_RANGE` is a digest of the answer. Each change raises it by up to this much, so a
/// larger range would reach [`INDEX_LIMIT`] in fewer than ten million changes.
const DIGEST_RANGE: u64 = 1 << 24;
/// The offset of portable indexes (those for clients that switch between agents) from an agent's
/// own clock-based indexes. It equals one day, so that no agent mistakes one for its own.
const PORTABLE_LEAD: u64 = 86_400_000 / UNIT_MS * STEP;

/// What the answer of a blocking query depends on. Names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The members, with any status.
    Members,
    /// The nodes in the catalog, with their addresses and metadata.
    Nodes,
    /// One node in the catalog, with its services.
    Node(String),
    /// All health checks.
    Checks,
    /// The health checks of one node.
    NodeChecks(String),
    /// The names and tags of all services. As in Consul, it changes with each instance.
    Services,
    /// One service: its instances and their nodes.
    Instances(String),
    /// One service: its instances, their nodes and all their checks.
    Service(String),
    /// The mesh endpoints of one service (proxies and Connect-native instances), with all their
    /// checks.
    Connect(String),
    /// All services with their instances and checks. It changes with each [`Topic::Service`], and
    /// with [`Topic::Checks`] and [`Topic::Nodes`].
    AllInstances,
    /// Pending requests from the catalog API that ask an agent to remove one of its services or
    /// checks, or to change a service's tags.
    Removals,
    /// Network coordinates.
    Coordinates,
    /// The intentions, which say which services may connect to which.
    Intentions,
    /// The intentions, and the connections that were observed between services.
    Pairs,
    /// User events. They have indexes of their own, see
    /// `EventLog::index`.
    Events,
}

impl Topic {
    /// The topic for changes of the agent's copy of the ACLs and prepared queries. It is
    /// represented as a `Node` with an impossible name, because a new variant would break the
    /// public API.
    pub fn acls() -> Self {
        Self::Node("\0acls".into())
    }

    /// The node with this name.
    pub fn node(name: &str) -> Self {
        Self::Node(name.to_ascii_lowercase())
    }

    /// The health checks of the node with this name.
    pub fn node_checks(name: &str) -> Self {
        Self::NodeChecks(name.to_ascii_lowercase())
    }

    /// The instances of the service with this name.
    pub fn instances(name: &str) -> Self {
        Self::Instances(name.to_ascii_lowercase())
    }

    /// The service with this name.
    pub fn service(name: &str) -> Self {
        Self::Service(name.to_ascii_lowercase())
    }

    /// The mesh endpoints of the service with this name.
    pub fn connect(name: &str) -> Self {
        Self::Connect(name.to_ascii_lowercase())
    }

    /// Whether the topic is about a single named node or service.
    pub const fn is_named(&self) -> bool {
        matches!(
            self,
            Self::Node(_)
                | Self::NodeChecks(_)
                | Self::Instances(_)
                | Self::Service(_)
                | Self::Connect(_)
        )
    }
}

/// The topics that one update has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched(
    /// Each topic, and whether the node or service that it names still exists.
    pub Vec<(Topic, bool)>,
);

impl Touched {
    /// Adds a topic that has changed.
    pub fn change(&mut self, topic: Topic) {
        self.0.push((topic, true));
    }

    /// Adds later changes.
    pub fn extend(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Adds the topic of a node or service that no longer exists.
    pub fn forget(&mut self, topic: Topic) {
        self.0.push((topic, false));
    }

    /// Whether the update contains this pair of a topic and whether its node or service still
    /// exists.
    #[cfg(feature = "testing")]
    pub fn contains(&self, entry: &(Topic, bool)) -> bool {
        self.0.contains(entry)
    }

    /// Formats the topics as one sorted line. Those of removed nodes and services have a minus sign
    /// and come last.
    #[cfg(feature = "testing")]
    pub fn shown(&self) -> String {
        let text = |(topic, exists): &(Topic, bool)| {
            let text = format!("{topic:?}").replace('"', "");
            (!exists, if *exists { text } else { format!("-{text}") })
        };
        let all: std::collections::BTreeSet<_> = self.0.iter().map(text).collect();
        all.into_iter().map(|t| t.1).collect::<Vec<_>>().join(" ")
    }

    /// Whether nothing has changed.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The first index of an agent that starts at this time.
pub fn first_index(agent: NodeId, since_epoch: Duration) -> u64 {
    let [.., a, b] = *agent.as_bytes();
    let tag = u64::from(u16::from_be_bytes([a, b])) % STEP;
    time_part(since_epoch).max(STEP) + tag
}

/// Converts a time since 1970 to an index, without the low bits that identify the agent.
fn time_part(since_epoch: Duration) -> u64 {
    let ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
    (ms.saturating_sub(START_MS) / UNIT_MS).saturating_mul(STEP)
}

/// Whether `index` was issued by the agent whose latest index is `latest`.
pub const fn is_own(index: u64, latest: u64) -> bool {
    index <= latest && index % STEP == latest % STEP
}

/// Whether `index`, a result of `portable_index` on any agent, has this digest of an answer in its
/// low bits. If so, the client that sent the index already has that answer.
pub const fn has_digest(index: u64, digest: u64) -> bool {
    index % DIGEST_RANGE == digest % DIGEST_RANGE
}

/// Builds a blocking-query index with the answer's `digest` in its low bits, so that any agent can
/// later tell whether the answer has changed. `own` is this agent's ordinary index. The result is
/// higher than the client's index `known`, unless that is close to `INDEX_LIMIT`.
pub fn portable_index(known: u64, own: u64, digest: u64) -> u64 {
    let mut lowest = own.saturating_add(PORTABLE_LEAD);
    if known < INDEX_LIMIT - DIGEST_RANGE {
        lowest = lowest.max(known + 1);
    }
    lowest.saturating_add(digest.wrapping_sub(lowest) % DIGEST_RANGE)
}

/// The index after `index`, for a change at this time.
pub fn next_index(index: u64, since_epoch: Duration) -> u64 {
    index.saturating_add(STEP).max(time_part(since_epoch).saturating_add(index % STEP))
}

/// Backdates `index`, at which this agent learned of a change, to the second `since` at which the
/// change happened. It does so only if that was more than 10 s earlier, because the clocks of other
/// agents may be a little wrong.
pub fn index_at(index: u64, since: u64) -> u64 {
    let at = |second| time_part(Duration::from_secs(second));
    let is_old = since > 0 && at(since.saturating_add(10)) < index;
    if is_old { at(since) + index % STEP } else { index }
}

/// The index of a change at this second since 1970. `index` is any index of the same agent, and
/// supplies the bits that identify it.
pub fn index_of(index: u64, second: u64) -> u64 {
    time_part(Duration::from_secs(second)) + index % STEP
}

/// When the change with this index happened: the time since 1970. Changes before the agent's start
/// have the index of the start.
pub const fn changed_at(index: u64) -> Duration {
    Duration::from_millis(START_MS + index / STEP * UNIT_MS)
}
