//! The service instances that clients have been told exist, and how each must be listed.

use std::{collections::BTreeMap, time::Duration};

/// Time in which a change of the catalog reaches each agent that is linked to its source.
pub(crate) const PROPAGATION: Duration = Duration::from_secs(3);
/// Time in which the status of a health check is on disk.
pub(crate) const STATUS_SAVE_TIME: Duration = Duration::from_secs(2);
/// An agent that is killed this soon after a write of an external node may not have saved its copy.
const RECENT_WRITE: Duration = Duration::from_secs(10);

/// The worst status of an instance's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Passing,
    Warning,
    Critical,
}

/// An instance as `/v1/health/service` lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listing {
    pub(crate) node: String,
    /// Its only tag, which changes with each registration.
    pub(crate) tag: String,
    pub(crate) health: Health,
}

/// What becomes of an instance when the agent that has accepted it is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// It stays as it is, if the agent is killed after this time. Before, anything may happen.
    SavedAt(Duration),
    /// It goes, like the connection that has registered it.
    Held,
    /// It stays, and does not depend on any agent.
    External,
}

/// What was last acknowledged about an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) service: &'static str,
    /// `None`: it is deregistered.
    pub(crate) listing: Option<Listing>,
    /// The host whose agent owns it, or has accepted it for an external node.
    pub(crate) host: usize,
    /// Another host that the change has to come from.
    pub(crate) source: Option<usize>,
    /// When it has become true.
    pub(crate) since: Duration,
    /// Whether the agent of `host` must show it from that moment on.
    pub(crate) is_immediate: bool,
    pub(crate) durability: Durability,
    /// Whether a crash may have left it only in the Raft log, from where the leader spreads it.
    pub(crate) needs_leader: bool,
    /// What a message should say about its history. Known failures are matched by it.
    pub(crate) remark: &'static str,
}

impl Instance {
    /// One that the agent of its own host has acknowledged just now.
    pub(crate) const fn new(
        service: &'static str,
        listing: Option<Listing>,
        host: usize,
        since: Duration,
    ) -> Self {
        Self {
            service,
            listing,
            host,
            source: None,
            since,
            is_immediate: true,
            durability: Durability::SavedAt(since),
            needs_leader: false,
            remark: "",
        }
    }

    pub(crate) fn is_in_dns(&self) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.health != Health::Critical)
    }
}

/// By port: each instance has one of its own. One that is missing here may be in any state.
#[derive(Debug, Default)]
pub(crate) struct Instances(pub(crate) BTreeMap<u16, Instance>);

impl Instances {
    /// The agent of a host has ended.
    pub(crate) fn agent_ends(&mut self, host: usize, now: Duration) {
        self.0.retain(|_, instance| match instance.durability {
            Durability::External if instance.host == host => {
                let is_recent = now < instance.since + RECENT_WRITE;
                instance.needs_leader |= is_recent;
                if is_recent && instance.remark.is_empty() {
                    instance.remark = ", after the agent that has accepted it was killed";
                }
                true
            }
            Durability::Held if instance.host == host => {
                instance.listing = None;
                instance.since = now;
                instance.durability = Durability::SavedAt(now);
                true
            }
            Durability::SavedAt(at)
                if [Some(instance.host), instance.source].contains(&Some(host)) =>
            {
                at <= now
            }
            _ => true,
        });
    }

    /// A host gets an empty disk. It keeps only the services of its configuration file.
    pub(crate) fn disk_is_lost(&mut self, host: usize) {
        self.0.retain(|_, instance| {
            let is_involved = instance.host == host || instance.source == Some(host);
            !is_involved || instance.service == "web" || instance.durability == Durability::External
        });
    }

    /// A restore replaces the external nodes.
    pub(crate) fn restore(&mut self) {
        self.0.retain(|_, instance| instance.durability != Durability::External);
    }
}
