//! The bootstrap quorum as seen by one node.

use alloc::{
    string::{String, ToString},
    vec::Vec,
};
use core::{fmt, net::SocketAddr};

use super::ClusterId;
use crate::identity::{Name, NodeId};

/// A node's progress towards the bootstrap quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BootstrapState {
    /// The node is no server, and knows of no quorum yet.
    #[default]
    Client,
    /// The server has no `bootstrap_expect` value, and waits for a server that has one.
    Joining,
    /// Too few servers are reachable, or none of them has proposed the initial voters yet.
    Waiting,
    /// The server has agreed to a proposed set of initial voters, and waits for the decision on it.
    Agreeing,
    /// The bootstrap is complete: the initial Raft voters are chosen.
    Final,
    /// The server's disk is outdated, as after a restore from a backup, so it takes no part in
    /// choosing the initial voters.
    Stale,
}

impl fmt::Display for BootstrapState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Client => "client",
            Self::Joining => "joining",
            Self::Waiting => "waiting",
            Self::Agreeing => "agreeing",
            Self::Final => "final",
            Self::Stale => "stale",
        })
    }
}

/// A voter of the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumVoter {
    /// The server.
    pub id: NodeId,
    /// The server's RPC address (port 8300). If the member list no longer has the server, this is
    /// its address when the quorum was formed.
    pub addr: SocketAddr,
}

/// The bootstrap quorum: the initial voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// The quorum's ID.
    pub cluster: ClusterId,
    /// The voters, sorted by ID.
    pub voters: Vec<QuorumVoter>,
}

/// The bootstrap quorum as seen by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapStatus {
    /// The node's progress.
    pub state: BootstrapState,
    /// Number of servers that this node expects. 0 if it has no `bootstrap_expect` value.
    pub expect: u8,
    /// Names of the reachable servers whose `bootstrap_expect` equals this server's or is unset,
    /// this one included. Empty once the quorum exists.
    pub contact: Vec<Name>,
    /// How many more servers are needed to reach `expect`. 0 once the quorum exists.
    pub missing: usize,
    /// The proposed initial voters that this server cannot reach while the proposal is undecided.
    pub awaited: Vec<(NodeId, Option<Name>)>,
    /// The quorum, once it exists.
    pub quorum: Option<Quorum>,
    /// Whether this node is a voter of the bootstrap quorum.
    pub voter: bool,
}

impl BootstrapStatus {
    /// The names of the awaited servers, or their IDs if the names are unknown.
    pub fn awaited_names(&self) -> Vec<String> {
        let text = |(id, name): &(NodeId, Option<Name>)| match name {
            Some(name) => name.to_string(),
            None => id.to_string(),
        };
        self.awaited.iter().map(text).collect()
    }
}

/// Why two servers cannot bootstrap together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapConflict {
    /// The two servers have different `-bootstrap-expect` values, so neither counts the other.
    Expect {
        /// The value of this server.
        ours: u8,
        /// The value of the other server.
        theirs: u8,
    },
    /// The two servers belong to different quorums.
    Cluster {
        /// The quorum of this server.
        ours: ClusterId,
        /// The quorum of the other one.
        theirs: ClusterId,
    },
    /// This server's disk is outdated, as after a restore from a backup. The server may have
    /// forgotten that it agreed to another set of voters, so it does not become an initial voter.
    Stale,
}
