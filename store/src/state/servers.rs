//! The Raft configuration: which servers replicate the log, and which of them vote.

use std::collections::BTreeMap;

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

/// A server in the Raft configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// The node ID of the server's agent.
    pub node: NodeId,
    /// The random ID of the server's Raft file. 0 for the initial voters, which were chosen before
    /// their files existed.
    pub disk: u64,
    /// Whether the server votes. A new server first has to catch up.
    pub is_voter: bool,
}

/// A change of the list of servers. Only one is made at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerChange {
    /// Adds a non-voter with this node ID and disk ID. It gets the next Raft ID.
    Add(NodeId, u64),
    /// Promotes the server with this Raft ID to a voter.
    Promote(u64),
    /// Removes a server.
    Remove(u64),
}

/// The Raft configuration: the servers by Raft ID. No ID is ever reused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Servers {
    all: BTreeMap<u64, Server>,
    next: u64,
    /// Number of initial voters.
    expected: u32,
}

impl Servers {
    /// The initial voters. They get the Raft IDs from 1 on, in this order.
    pub fn new(voters: &[NodeId]) -> Self {
        let voter = |node: &NodeId| Server { node: *node, disk: 0, is_voter: true };
        let all: BTreeMap<_, _> = (1..).zip(voters.iter().map(voter)).collect();
        let expected = u32::try_from(all.len()).unwrap_or(u32::MAX);
        Self { next: u64::from(expected) + 1, all, expected }
    }

    /// The server with this Raft ID.
    pub fn get(&self, id: u64) -> Option<&Server> {
        self.all.get(&id)
    }

    /// All servers, sorted by Raft ID.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u64, &Server)> {
        self.all.iter().map(|(id, server)| (*id, server))
    }

    /// The Raft IDs of the voters.
    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.iter().filter(|(_, s)| s.is_voter).map(|(id, _)| id)
    }

    pub(crate) fn voting_nodes(&self) -> Vec<NodeId> {
        self.iter().filter(|(_, s)| s.is_voter).map(|(_, s)| s.node).collect()
    }

    /// The Raft ID that the next new server gets.
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    /// Number of initial voters.
    pub(crate) const fn expected(&self) -> u32 {
        self.expected
    }

    pub(crate) fn was_removed(&self, id: u64) -> bool {
        id < self.next && !self.all.contains_key(&id)
    }

    /// A copy with the ID of each server's Raft file filled in from `disks`, which yields pairs of
    /// Raft ID and file ID.
    pub(crate) fn with_disks(&self, disks: impl Iterator<Item = (u64, u64)>) -> Self {
        let mut servers = self.clone();
        for (id, disk) in disks {
            servers.all.entry(id).and_modify(|server| server.disk = disk);
        }
        servers
    }

    /// Whether these servers, from a snapshot, had the same Raft log as the current servers `now`.
    /// They did if both lists share the random ID of a Raft file. Node IDs can survive a loss of
    /// all data, so they are compared only for snapshots of version 0.5.0 that lack file IDs.
    #[doc(hidden)]
    pub fn share_log(&self, now: &Self) -> bool {
        let has_disks = self.all.values().any(|server| server.disk != 0);
        let is_same = |old: &Server, new: &Server| match has_disks {
            true => old.disk != 0 && old.disk == new.disk,
            false => old.node == new.node,
        };
        self.iter().any(|(_, old)| now.iter().any(|(_, new)| is_same(old, new)))
    }

    pub(super) fn apply(&mut self, change: ServerChange) {
        match change {
            ServerChange::Add(node, disk) => {
                self.all.insert(self.next, Server { node, disk, is_voter: false });
                self.next += 1;
            }
            ServerChange::Promote(id) => {
                self.all.entry(id).and_modify(|server| server.is_voter = true);
            }
            ServerChange::Remove(id) => drop(self.all.remove(&id)),
        }
    }

    pub(super) fn reduce_to(&mut self, node: NodeId, disk: u64) {
        self.all = [(self.next, Server { node, disk, is_voter: true })].into();
        self.next += 1;
    }
}
