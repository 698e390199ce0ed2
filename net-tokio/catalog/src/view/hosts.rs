//! The external nodes, which run no agent. There can be many, so they are kept in persistent trees:
//! changing one node does not copy the others.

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

/// The external nodes, which run no agent, indexed by ID, address and name.
#[derive(Clone, Debug, Default)]
pub struct Hosts {
    by_id: RedBlackTreeMapSync<NodeId, Member>,
    by_ip: Tree<(IpAddr, NodeId), u32>,
    /// Maps the node ID that a client gave in the registration to the internal ID. The internal ID
    /// is the key of `by_id`, and is derived from the node's name.
    by_given_id: Tree<(NodeId, NodeId), u32>,
    /// Finds nodes by the hash of a name suffix, such as `example.com` for `db.example.com`. See
    /// [`suffix_keys`].
    by_suffix: Tree<(u32, NodeId), u32>,
    /// Number of external nodes that have an IPv6 address, or a host name.
    with_ipv6: usize,
}

impl Hosts {
    /// All external nodes, sorted by ID.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        counted(self.by_id.values())
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.size()
    }

    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.by_id.get(&id)
    }

    /// The external node with this name, ignoring case.
    pub fn by_name(&self, name: &str) -> Option<&Member> {
        self.get(host_id(name)?)
    }

    /// The external nodes that were registered with this node ID. There can be several, because
    /// version 0.5 allowed that.
    #[doc(hidden)]
    pub fn with_given_id(&self, given: NodeId) -> impl Iterator<Item = &Member> {
        candidates(&self.by_given_id, given).filter_map(|id| self.get(id))
    }

    /// The external nodes whose names end with a dot and these labels, and any whose hash collides.
    pub(super) fn below(&self, labels: &str) -> impl Iterator<Item = &Member> {
        candidates(&self.by_suffix, suffix_key(labels)).filter_map(|id| self.get(id))
    }

    /// The first external node with this address.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Member> {
        self.get(candidates(&self.by_ip, ip).next()?)
    }

    /// Whether any external node has an IPv6 address, or a host name.
    pub(crate) fn has_ipv6(&self) -> bool {
        self.with_ipv6 > 0
    }

    /// Adds, replaces or removes the node with this ID.
    pub fn set(&mut self, id: NodeId, new: Option<Member>) {
        for (node, is_added) in [(self.by_id.get(&id), false), (new.as_ref(), true)] {
            let Some(node) = node else { continue };
            for key in suffix_keys(node.record.name.as_str()) {
                self.by_suffix.count((key, id), is_added);
            }
            for ip in node.ips() {
                self.by_ip.count((ip, id), is_added);
            }
            if let Some(given) = node.external.as_ref().and_then(|record| record.id.parse().ok()) {
                self.by_given_id.count((given, id), is_added);
            }
            if node.ip().is_none() || node.ips().any(|ip| ip.is_ipv6()) {
                self.with_ipv6 = if is_added { self.with_ipv6 + 1 } else { self.with_ipv6 - 1 };
            }
        }
        set(&mut self.by_id, &id, new);
    }
}
