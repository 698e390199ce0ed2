//! The nodes without an agent. There can be many of them, so a change shares all others with the
//! view before it.

use std::net::IpAddr;

use quorate_core::NodeId;
use rpds::RedBlackTreeMapSync;

use super::{
    Member,
    members::{candidates, suffix_key, suffix_keys},
    shared::{host_id, set},
    steps::counted,
    tree::Tree,
};

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Hosts {
    by_id: RedBlackTreeMapSync<NodeId, Member>,
    by_ip: Tree<(IpAddr, NodeId), u32>,
    /// By the node ID that they were registered with.
    by_given_id: Tree<(NodeId, NodeId), u32>,
    /// By [`suffix_keys`].
    by_suffix: Tree<(u32, NodeId), u32>,
    /// Number of those that have an IPv6 address, or a host name.
    with_ipv6: usize,
}

impl Hosts {
    /// Sorted by ID.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        counted(self.by_id.values())
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.size()
    }

    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.by_id.get(&id)
    }

    /// The one with this name. Its case does not matter.
    pub fn by_name(&self, name: &str) -> Option<&Member> {
        self.get(host_id(name)?)
    }

    /// Those that were registered with this node ID. Version 0.5 allows several.
    #[doc(hidden)]
    pub fn with_given_id(&self, given: NodeId) -> impl Iterator<Item = &Member> {
        candidates(&self.by_given_id, given).filter_map(|id| self.get(id))
    }

    /// Those whose names may end with a dot and these labels.
    pub(super) fn below(&self, labels: &str) -> impl Iterator<Item = &Member> {
        candidates(&self.by_suffix, suffix_key(labels)).filter_map(|id| self.get(id))
    }

    /// The first one with this address.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Member> {
        self.get(candidates(&self.by_ip, ip).next()?)
    }

    /// Whether one has an IPv6 address, or a host name.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.with_ipv6 > 0
    }

    /// Adds, replaces or removes the node with this ID.
    pub fn set(&mut self, id: NodeId, new: Option<Member>) {
        for (host, is_added) in [(self.by_id.get(&id), false), (new.as_ref(), true)] {
            let Some(host) = host else { continue };
            let suffixes = suffix_keys(host.record.name.as_str());
            suffixes.for_each(|key| self.by_suffix.count((key, id), is_added));
            host.ips().for_each(|ip| self.by_ip.count((ip, id), is_added));
            if let Some(given) = host.external.as_ref().and_then(|node| node.id.parse().ok()) {
                self.by_given_id.count((given, id), is_added);
            }
            if host.ip().is_none() || host.ips().any(|ip| ip.is_ipv6()) {
                self.with_ipv6 = if is_added { self.with_ipv6 + 1 } else { self.with_ipv6 - 1 };
            }
        }
        set(&mut self.by_id, &id, new);
    }
}
