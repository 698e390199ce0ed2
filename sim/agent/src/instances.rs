//! The service instances that clients have been told exist, and how each must be listed.

use std::{collections::BTreeMap, time::Duration};

/// Time within which a catalog change must reach each agent that can reach the agent that made it.
pub(crate) const PROPAGATION: Duration = Duration::from_secs(3);
/// Time within which an agent must have saved a new status of a health check to disk.
pub(crate) const STATUS_SAVE_TIME: Duration = Duration::from_secs(2);
/// For this long after a write to an external node, an agent may not have saved it to disk yet.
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
    /// The instance's only tag. It changes with each registration, so it reveals an outdated
    /// listing.
    pub(crate) tag: String,
    pub(crate) health: Health,
}

/// What becomes of an instance when the agent that has accepted it is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// The instance is on disk from this time on. If the agent is killed earlier, its state is
    /// unknown.
    SavedAt(Duration),
    /// The instance was registered with `?hold`, so it ends with its connection to the agent.
    Held,
    /// The instance belongs to an external node, so it outlives any agent.
    External,
}

/// The last change of a node's maintenance mode, with the time at which it was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Maintenance {
    Unknown,
    Began(Duration),
    Ended(Duration),
}

/// The expected state of a service instance, according to the last change that an agent has
/// acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) service: &'static str,
    /// How the instance must be listed. `None` if it is deregistered.
    pub(crate) listing: Option<Listing>,
    /// The host whose agent owns the instance, or has accepted it for an external node.
    pub(crate) host: usize,
    /// The host where the change originates, if it has to travel to `host` first. That is so for
    /// alias checks and for writes through the catalog API.
    pub(crate) source: Option<usize>,
    /// When this state took effect.
    pub(crate) since: Duration,
    /// Whether the agent of `host` must show this state at `since`, with no time for propagation.
    pub(crate) is_immediate: bool,
    pub(crate) durability: Durability,
    /// Whether a crash may have left the change only in the Raft log, so that agents learn of it
    /// only when there is a leader.
    pub(crate) needs_leader: bool,
    /// A suffix for failure messages about the instance's history. `tests/known-failures.txt` can
    /// match this text.
    pub(crate) remark: &'static str,
}

impl Instance {
    /// An instance whose change the agent of `host` has saved and acknowledged at `since`.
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

    /// The instance as agents must list it, given the maintenance mode of the nodes on these hosts.
    /// `None` if that is unknown.
    pub(crate) fn under(&self, maintenance: &BTreeMap<usize, Maintenance>) -> Option<Self> {
        let mut instance = self.clone();
        if self.durability == Durability::External {
            return Some(instance);
        }
        for host in self.source.into_iter().chain([self.host]) {
            let changed_at = match maintenance.get(&host) {
                None => continue,
                Some(Maintenance::Ended(at)) => at,
                Some(Maintenance::Began(at)) if host == self.host => {
                    instance.listing.iter_mut().for_each(|own| own.health = Health::Critical);
                    at
                }
                Some(_) => return None,
            };
            instance.since = instance.since.max(*changed_at);
        }
        Some(instance)
    }

    pub(crate) fn is_in_dns(&self) -> bool {
        self.listing.as_ref().is_some_and(|listing| listing.health != Health::Critical)
    }
}

/// The expected instances, by their unique ports. An instance without an entry may be in any state,
/// and is not checked.
#[derive(Debug, Default)]
pub(crate) struct Instances(pub(crate) BTreeMap<u16, Instance>);

impl Instances {
    /// Updates the expectations after the agent of `host` has ended, as each instance's
    /// [`Durability`] says.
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

    /// Drops the expected instances that `host` loses with its disk: those not in its config file.
    pub(crate) fn disk_is_lost(&mut self, host: usize) {
        self.0.retain(|_, instance| {
            let is_involved = instance.host == host || instance.source == Some(host);
            !is_involved || instance.service == "web" || instance.durability == Durability::External
        });
    }

    /// Stops checking the instances of external nodes, because a snapshot restore replaces them.
    pub(crate) fn restore(&mut self) {
        self.0.retain(|_, instance| instance.durability != Durability::External);
    }
}
