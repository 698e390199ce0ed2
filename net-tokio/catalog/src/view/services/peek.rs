//! Lookups that do not cache the records that they decompress, so that a scan of a large catalog
//! does not keep all of it in memory.

use std::sync::Arc;

use quorate_core::NodeId;

use super::{
    Check, Instance, OfNode, ServiceListing, Services, find, outline::NodeRecords,
    packed_node::PackedNode,
};
use crate::record::CheckStatus;

/// The counts that are known of a node without decompressing its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeTotals {
    /// Number of the node's instances.
    pub instances: usize,
    /// Number of the node's checks, including those of its instances.
    pub checks: usize,
    /// Whether any check on the node does not pass.
    pub has_failing: bool,
}

impl NodeTotals {
    fn of_plain(node: &OfNode) -> Self {
        let has_failing = node.checks.iter().any(|check| check.status != CheckStatus::Passing);
        Self { instances: node.instances.len(), checks: node.checks.len(), has_failing }
    }

    const fn of_packed(node: &PackedNode) -> Self {
        let instances = node.instances as usize;
        let checks = node.checks as usize;
        Self { instances, checks, has_failing: !node.is_passing }
    }
}

impl<'a> ServiceListing<'a> {
    /// Number of the service's instances.
    pub fn instance_count(self) -> usize {
        self.0.len()
    }

    /// The service's instances with their nodes, sorted by node and ID. A node whose records are
    /// compressed has a single entry with `None`: read its instances with
    /// [`Services::peek_services`].
    pub fn places(self) -> Vec<(NodeId, Option<&'a Arc<Instance>>)> {
        let plain = self.0.instances().iter().map(|i| (i.node, Some(i)));
        let packed = self.0.packed.iter().flat_map(|p| p.nodes.iter()).map(|(id, _)| (*id, None));
        let mut all: Vec<_> = plain.chain(packed).collect();
        all.sort_by_key(|(node, _)| *node);
        all
    }
}

impl Services {
    /// Number of all instances.
    pub const fn instance_count(&self) -> usize {
        self.instance_count
    }

    /// The proxies and Connect-native instances of a service. Unlike [`Services::secure`], it
    /// decompresses no records.
    pub fn secure_listing(&self, name: &str) -> Option<ServiceListing<'_>> {
        find(&self.secure, name).map(ServiceListing)
    }

    /// How many instances and checks a node has, and whether any check is not passing.
    pub fn totals(&self, node: NodeId) -> NodeTotals {
        let packed = self.packed.get(&node).map(|packed| NodeTotals::of_packed(packed));
        packed.or_else(|| Some(NodeTotals::of_plain(self.nodes.get(&node)?))).unwrap_or_default()
    }

    /// The totals of every node that has a service or check.
    pub fn all_totals(&self) -> impl Iterator<Item = (NodeId, NodeTotals)> {
        let plain = self.nodes.iter().map(|(id, node)| (*id, NodeTotals::of_plain(node)));
        plain.chain(self.packed.iter().map(|(id, node)| (*id, NodeTotals::of_packed(node))))
    }

    fn peek_with(
        &self,
        node: NodeId,
        unpack: impl FnOnce(&PackedNode) -> Option<OfNode>,
    ) -> Option<Arc<OfNode>> {
        let Some(packed) = self.packed.get(&node) else { return self.nodes.get(&node).cloned() };
        packed.whole.value.get().cloned().or_else(|| unpack(packed).map(Arc::new))
    }

    /// The services and checks of a node. Unlike [`Services::of_node`], it does not cache the
    /// records that it decompresses.
    pub fn peek(&self, node: NodeId) -> Option<Arc<OfNode>> {
        self.peek_with(node, |packed| Some(packed.unpack_all(node)))
    }

    /// A node's own checks and failing instances. Unlike [`Services::notable_of`], it does not
    /// cache the records that it decompresses.
    pub fn peek_notable(&self, node: NodeId) -> Option<Arc<OfNode>> {
        self.peek_with(node, |p| if p.has_notable() { Some(p.unpack_notable(node)) } else { None })
    }

    /// The checks of a node that belong to no service. Unlike [`Services::own_checks`], it does not
    /// cache the records that it decompresses.
    pub fn peek_own_checks(&self, node: NodeId) -> Vec<Arc<Check>> {
        let own = |p: &PackedNode| p.status.map(|_| p.unpack(node, |row| row.group.is_empty()));
        self.peek_with(node, own).map_or_else(Vec::new, |n| n.own_checks().cloned().collect())
    }

    /// A node's node-level checks, and its instances of the `wanted` services or, with `is_secure`,
    /// its mesh endpoints for them. If the node is already decoded, its other instances are
    /// included too.
    pub fn peek_services(
        &self,
        node: NodeId,
        is_secure: bool,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Option<Arc<OfNode>> {
        self.peek_with(node, |packed| {
            Some(packed.unpack(node, |r| r.group.is_empty() || r.is_instance(is_secure, wanted)))
        })
    }

    /// The encoded records of a node. Their [`Outline`](super::Outline) lists its instances and
    /// checks without decoding them in full.
    pub fn records_on(&self, node: NodeId) -> NodeRecords<'_> {
        let packed = self.packed.get(&node).map(|packed| packed.records.unpack());
        NodeRecords { packed, plain: self.nodes.get(&node).map(|plain| &**plain) }
    }
}
