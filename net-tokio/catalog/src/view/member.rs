//! One member, or a node without an agent.

use std::{net::IpAddr, sync::Arc};

use quorate_core::{NodeId, Record};

use crate::{
    locality::{self, Locality},
    record::NodeRecord,
};

/// The tag in which a member publishes its WAN address, for clients in other datacenters.
pub const OUTSIDE_TAG: &str = "outside";
/// The metadata that Consul adds to every node with an agent. quorate adds it too, because clients
/// compare it.
const AGENT_META: [(&str, &str); 2] =
    [("consul-network-segment", ""), ("consul-version", super::CONSUL_VERSION)];

/// The name of the tagged address for IPv4 or IPv6. Members publish that address in a tag with this
/// name.
pub const fn version_tag(is_v4: bool) -> &'static str {
    if is_v4 { "lan_ipv4" } else { "lan_ipv6" }
}

/// The status of a member, with Serf's codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Status {
    /// The member is alive. It may be suspected.
    Alive = 1,
    /// The member is leaving the cluster.
    Leaving = 2,
    /// The member has left the cluster.
    Left = 3,
    /// The member has failed.
    Failed = 4,
}

impl Status {
    /// The text in the `Status` column of `members`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }

    /// Converts a code from JSON.
    pub const fn from_code(code: u64) -> Option<Self> {
        match code {
            1 => Some(Self::Alive),
            2 => Some(Self::Leaving),
            3 => Some(Self::Left),
            4 => Some(Self::Failed),
            _ => None,
        }
    }
}

/// A node in the catalog: a gossip member or, if `external` is set, a node without an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The data that the member has published.
    pub record: Arc<Record>,
    /// The member's current status.
    pub status: Status,
    /// Whether the member is suspected. Its status is still `Alive` then.
    pub suspect: bool,
    /// Whether this agent has reached the member since it became alive.
    pub verified: bool,
    /// The index at which the member was added.
    pub create_index: u64,
    /// The index at which the member's entry in the catalog last changed.
    pub modify_index: u64,
    /// The index at which the member's health last changed.
    pub check_index: u64,
    /// The index at which `status` last changed. `check_index` can be later, because a failed
    /// member stays healthy while `is_spared` is set.
    pub status_index: u64,
    /// Whether the member still counts as healthy although it has failed. That is so if it has
    /// announced a restart, or while this agent checks whether its own network is at fault
    /// ([`quorate_core::Standing::Pending`]).
    pub is_spared: bool,
    /// Whether this agent reaches the member only through other members or over TCP.
    pub is_degraded: bool,
    /// If the member has failed: the ID of the agent that declared the failure.
    pub failed_by: Option<NodeId>,
    /// The registration of an external node. `None` for a node that runs an agent.
    pub external: Option<Arc<NodeRecord>>,
}

impl Member {
    /// Creates a member that is marked as `verified`, with all indexes set to 0.
    pub const fn new(record: Arc<Record>, status: Status) -> Self {
        Self {
            record,
            status,
            suspect: false,
            verified: true,
            create_index: 0,
            modify_index: 0,
            check_index: 0,
            status_index: 0,
            is_spared: false,
            is_degraded: false,
            failed_by: None,
            external: None,
        }
    }

    /// Whether the member's health check passes. It does while the member is alive, even if it is
    /// suspected.
    pub const fn is_passing(&self) -> bool {
        matches!(self.status, Status::Alive | Status::Leaving) || self.is_spared
    }

    /// The node's IP address. `None` for an external node whose address is a host name.
    pub fn ip(&self) -> Option<IpAddr> {
        match &self.external {
            Some(node) => node.address.parse().ok(),
            None => Some(self.record.addr.ip()),
        }
    }

    /// The node's WAN address, for clients in other datacenters, if it has a separate one.
    pub fn outside(&self) -> Option<&str> {
        self.tagged_address(if self.external.is_some() { "wan" } else { OUTSIDE_TAG })
    }

    /// Looks up a tagged address: in the tags of a member, or in the registration of an external
    /// node.
    fn tagged_address(&self, tag: &str) -> Option<&str> {
        let Some(node) = &self.external else { return self.record.tags.get(tag) };
        let found = node.tagged_addresses.iter().find(|(name, _)| name == tag);
        found.map(|(_, address)| address.as_str())
    }

    /// The node's IPv4 or IPv6 address, if it has one.
    pub fn ip_of(&self, is_v4: bool) -> Option<IpAddr> {
        let given = self.tagged_address(version_tag(is_v4)).and_then(|text| text.parse().ok());
        given.or_else(|| self.ip()).filter(|ip| ip.is_ipv4() == is_v4)
    }

    /// All IP addresses of the node, possibly with duplicates.
    pub(super) fn ips(&self) -> impl Iterator<Item = IpAddr> {
        [self.ip(), self.ip_of(true), self.ip_of(false)].into_iter().flatten()
    }

    /// The node's metadata as the HTTP API shows it, with the keys that Consul adds for an agent.
    pub fn meta(&self) -> impl Iterator<Item = (&str, &str)> {
        let added: &[_] = if self.external.is_none() { &AGENT_META } else { &[] };
        let added = added.iter().copied().filter(|(key, _)| self.record.meta.get(key).is_none());
        added.chain(self.given_meta())
    }

    /// The metadata that an operator has given the node.
    pub fn given_meta(&self) -> impl Iterator<Item = (&str, &str)> {
        self.record.meta.iter().filter(|(key, _)| !locality::META_KEYS.contains(key))
    }

    /// The node's region and zone.
    pub fn locality(&self) -> Option<Locality> {
        if let Some(node) = &self.external {
            return node.locality();
        }
        let [region, zone] = locality::META_KEYS.map(|key| self.record.meta.get(key));
        Locality::new(region, zone)
    }

    /// The node's IP address or host name.
    pub fn address(&self) -> String {
        let external = self.external.as_ref().map(|node| node.address.clone());
        external.unwrap_or_else(|| self.record.addr.ip().to_string())
    }
}
