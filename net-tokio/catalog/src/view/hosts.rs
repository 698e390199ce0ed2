//! The nodes without an agent. There can be many of them, so a change shares all others with the
//! view before it.

use std::net::IpAddr;

use quorate_core::NodeId;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::{
    Member,
    members::{candidates, suffix_key, suffix_keys},
    shared::host_id,
    steps::counted,
    tree::Tree,
};

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Hosts {
    by_id: RedBlackTreeMapSync<NodeId, Member>,
    by_ip: RedBlackTreeSetSync<(IpAddr, NodeId)>,
    /// By the node ID that they were registered with.
    by_given_id: RedBlackTreeSetSync<(NodeId, NodeId)>,
    /// By [`suffix_keys`].
    by_suffix: Tree<(u32, NodeId), u32>,
    /// Number of those that have a host name instead of an IP address.
    named: usize,
}

impl Hosts {
    /// Sorted by ID.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        counted(self.by_id.values())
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
        let from = self.by_given_id.range((given, NodeId::from_bytes([0; 16]))..);
        from.take_while(move |(found, _)| *found == given).filter_map(|(_, id)| self.get(*id))
    }

    /// Those whose names may end with a dot and these labels.
    pub(super) fn below(&self, labels: &str) -> impl Iterator<Item = &Member> {
        candidates(&self.by_suffix, suffix_key(labels)).filter_map(|id| self.get(id))
    }

    /// The first one with this address.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Member> {
        let first = (ip, NodeId::from_bytes([0; 16]));
        let (_, id) = self.by_ip.range(first..).next().filter(|(found, _)| *found == ip)?;
        self.get(*id)
    }

    /// Whether one has an IPv6 address, or a host name.
    pub(crate) fn has_ipv6(&self) -> bool {
        // IPv6 addresses are sorted behind all others.
        self.named > 0 || self.by_ip.last().is_some_and(|(ip, _)| ip.is_ipv6())
    }

    /// Adds, replaces or removes the node with this ID.
    pub fn set(&mut self, id: NodeId, new: Option<Member>) {
        for (host, is_added) in [(self.by_id.get(&id), false), (new.as_ref(), true)] {
            let keys = host.into_iter().flat_map(|m| suffix_keys(m.record.name.as_str()));
            keys.for_each(|key| self.by_suffix.count((key, id), is_added));
        }
        let given = |m: &Member| Some((m.external.as_ref()?.id.parse::<NodeId>().ok()?, id));
        if let Some(old) = self.by_id.get(&id) {
            if let Some(key) = given(old) {
                self.by_given_id.remove_mut(&key);
            }
            for ip in old.ips() {
                self.by_ip.remove_mut(&(ip, id));
            }
            self.named -= usize::from(old.ip().is_none());
        }
        if let Some(new) = &new {
            given(new).into_iter().for_each(|key| self.by_given_id.insert_mut(key));
            new.ips().for_each(|ip| self.by_ip.insert_mut((ip, id)));
            self.named += usize::from(new.ip().is_none());
        }
        if let Some(new) = new {
            self.by_id.insert_mut(id, new);
        } else {
            self.by_id.remove_mut(&id);
        }
    }
}
