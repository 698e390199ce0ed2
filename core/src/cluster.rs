//! The identity of a cluster, and what agents tell each other about it.
//!
//! `membership/admission.rs` has the rules that keep clusters apart.

use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

use crate::{
    bounded::BoundedVec,
    identity::{Name, NodeId},
};

/// Maximum number of cluster IDs that a node remembers after clusters have merged. The highest ones
/// are dropped.
const MAX_IDS: usize = 8;

/// The cluster that a node belongs to. The program that runs the node must keep it on disk, see
/// [`crate::Node::cluster`].
///
/// A cluster gets a random ID when its first two agents meet. Clusters that merge keep the IDs of
/// both, so that a member that was down in the meantime is still recognized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The IDs of all clusters that have merged into this one, sorted. The lowest is the cluster
    /// ID. Empty until the node has met another node.
    pub(crate) ids: BoundedVec<u64, MAX_IDS>,
    /// Whether servers of the cluster have formed a bootstrap quorum.
    pub(crate) is_bootstrapped: bool,
    /// Whether this node has created the cluster ID, when it accepted the cluster's first join.
    pub(crate) is_founder: bool,
    /// The cluster IDs that this node has used before, the latest one first. They are kept
    /// separately because a full `ids` drops its highest entries.
    pub(crate) former: BoundedVec<u64, MAX_IDS>,
}

impl ClusterIdentity {
    /// The cluster ID. `None` until this node has met another node.
    pub fn id(&self) -> Option<u64> {
        self.ids.first().copied()
    }

    /// Whether servers of the cluster have formed a quorum. A restarted node knows that before it
    /// has met any of them again.
    pub const fn is_bootstrapped(&self) -> bool {
        self.is_bootstrapped
    }

    /// Whether the cluster has, or once had, one of these IDs.
    pub(crate) fn has_any(&self, ids: &[u64]) -> bool {
        ids.iter().any(|id| self.ids.contains(id) || self.former.contains(id))
    }

    /// Adds the IDs of a cluster that merges with this cluster. The resulting `self.ids` does not
    /// depend on the order of the merges.
    pub(crate) fn add(&mut self, ids: &[u64]) {
        let mut all: Vec<u64> = self.ids.iter().chain(ids).copied().filter(|id| *id != 0).collect();
        all.sort_unstable();
        all.dedup();
        if let Some(own) = self.id().filter(|own| all.first() != Some(own)) {
            self.former = BoundedVec::truncated([&[own], &self.former[..]].concat());
        }
        self.ids = BoundedVec::truncated(all);
    }

    /// Undoes the loss of a former ID since `before`. A dishonest member could otherwise displace
    /// the real IDs with invented ones, and lock out the members that are down meanwhile.
    pub(crate) fn keep_former(&mut self, before: &Self) {
        if before.former.len() == MAX_IDS {
            self.former = before.former.clone();
        }
    }
}

impl fmt::Display for ClusterIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id() {
            Some(id) => write!(f, "{id:016x}"),
            None => f.write_str("none"),
        }
    }
}

/// Names the cluster of a datagram's sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStamp {
    /// The cluster ID. 0: the sender has none.
    #[serde(with = "postcard::fixint::le")]
    pub cluster: u64,
    /// A hash of the node IDs of the sender and the intended receiver, by which the receiver
    /// recognizes a known member despite a different cluster ID. 0 if the sender knows only the
    /// receiver's address.
    #[serde(with = "postcard::fixint::le")]
    pub pair: u64,
}

impl ClusterStamp {
    /// The encoded size of this message in a datagram, including its tag and length prefix.
    pub(crate) const BYTES: usize = 3 + 16;
}

/// Why an agent opens a TCP connection to another agent's gossip port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// The agent expects a member of its own cluster at the address.
    Member,
    /// The address is one of the agent's join addresses: `retry_join`, `start_join` or discovery.
    AutoJoin,
    /// The address is a join address, and most of the agent's join addresses have turned out to
    /// belong to another cluster.
    Fallback,
    /// An operator has asked for the join.
    Join,
    /// The agent expects the node with this ID at the address, because another gossip pool lists it
    /// there.
    Node(NodeId),
}

/// The message with which each side of a gossip TCP connection names its cluster. It precedes the
/// handshake messages `Hello` and `Welcome`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHello {
    /// The IDs of the sender's cluster. Empty: it has none.
    pub ids: BoundedVec<u64, MAX_IDS>,
    /// Whether servers of the sender's cluster have formed a bootstrap quorum.
    pub is_bootstrapped: bool,
    /// Whether the sender is a client whose servers are all gone.
    pub is_orphan: bool,
    /// Why the stream was opened.
    pub intent: Intent,
    /// The member that the sender knows at the address to which the stream was opened.
    pub addressee: Option<(NodeId, Name)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_ids_stay_in_whatever_order_clusters_merge() {
        let mut up = ClusterIdentity::default();
        let mut down = ClusterIdentity::default();
        (0..20).for_each(|id| up.add(&[id, id]));
        (0..20).rev().for_each(|id| down.add(&[id]));
        assert_eq!(up.ids, down.ids);
        assert!(down.has_any(&[9]) && !up.has_any(&[9]), "only one of them has used it");
        assert_eq!((up.id(), &up.ids[..]), (Some(1), &[1, 2, 3, 4, 5, 6, 7, 8][..]));
    }
}
