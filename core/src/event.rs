//! The events that a node reports to the program that runs it.

use alloc::{boxed::Box, sync::Arc};
use core::net::SocketAddr;

use crate::{
    bootstrap::{BootstrapConflict, BootstrapStatus},
    command::JoinId,
    error::JoinError,
    identity::{NodeId, Version},
    keyring::{KeyringId, KeyringReport},
    record::{Evidence, Record},
    user::UserEvent,
};

/// A change in the cluster or in this node, as `Node::poll_event` returns it.
///
/// Invariant (S7 in the protocol): the events of one member alternate between `Alive` and down
/// (`Failed`, `Left`, or `Failed` and later `Left`). Replaying the events gives the live members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A member is new, or back.
    Alive {
        /// The member.
        record: Arc<Record>,
    },
    /// A live member changed its address, name, tags or metadata.
    Updated {
        /// The member as it is now.
        record: Arc<Record>,
    },
    /// A member is suspected. It still counts as alive.
    Suspected {
        /// The member.
        record: Arc<Record>,
        /// The member that suspects it.
        by: NodeId,
        /// What the probe of the suspecting member found.
        evidence: Evidence,
    },
    /// A suspected member refuted the suspicion.
    SuspicionRefuted {
        /// The member.
        record: Arc<Record>,
    },
    /// A member failed.
    Failed {
        /// The member.
        record: Arc<Record>,
    },
    /// A member left.
    Left {
        /// The member.
        record: Arc<Record>,
    },
    /// A failed or left member was removed from the list.
    Reaped {
        /// The member.
        record: Arc<Record>,
    },
    /// This node was suspected or reported as gone, and refuted it.
    Refuted {
        /// The member that suspected this node, or reported it as gone.
        by: NodeId,
        /// The new version of this node's member record, which overrides the suspicion in gossip.
        version: Version,
    },
    /// A join ended.
    JoinFinished {
        /// The join.
        id: JoinId,
        /// The address that was contacted.
        addr: SocketAddr,
        /// Number of live members learned, or what went wrong.
        result: Result<usize, JoinError>,
    },
    /// The leave is complete: enough members know of it, no other member is there, or time is up.
    LeaveFinished {
        /// Number of members that confirmed the leave.
        confirmed: usize,
    },
    /// A node's join was refused, because a live member at another address has its name or its ID.
    /// Both the joining node and the member that refused it emit this event.
    Refused {
        /// The node whose join was refused.
        record: Arc<Record>,
        /// The live member that already has the name or the ID.
        holder: NodeId,
        /// The address of `holder`.
        addr: SocketAddr,
    },
    /// Two members use the same name or the same ID, and both have shown that they are alive.
    NameConflict {
        /// The member that keeps the name in DNS, or the ID.
        holder: Arc<Record>,
        /// The member that loses the name or the ID.
        other: Arc<Record>,
    },
    /// A keyring operation ended.
    KeyringFinished {
        /// The operation.
        id: KeyringId,
        /// The result of the operation on each member.
        report: Box<KeyringReport>,
    },
    /// An agent encrypts with a key that this node does not have, or the other way round. This is
    /// reported once a minute at most. A failed join has its own report.
    KeysDiffer {
        /// The address of the agent.
        addr: SocketAddr,
    },
    /// A live member can be reached only through other members or over TCP, or it can be reached
    /// directly over UDP again.
    Degraded {
        /// The member.
        record: Arc<Record>,
        /// Whether the member can now be reached only indirectly.
        degraded: bool,
    },
    /// The process was stopped or short of CPU; timeouts were extended.
    Paused {
        /// Length of the pause in milliseconds.
        gap_ms: u64,
    },
    /// The bootstrap quorum, as this node sees it, changed.
    Bootstrap {
        /// The new status.
        status: Box<BootstrapStatus>,
    },
    /// Another server cannot bootstrap Raft together with this server, or this server's disk is
    /// outdated.
    BootstrapConflict {
        /// The server.
        server: Arc<Record>,
        /// The reason.
        conflict: BootstrapConflict,
    },
    /// An application sent an event to all members.
    User {
        /// The event.
        event: Arc<UserEvent>,
    },
    /// Events were dropped because the event queue was full. `Node::members` still returns the
    /// correct list.
    Lost {
        /// Number of events that were dropped.
        count: u64,
    },
    /// An agent of another cluster was contacted, or has contacted this node. This is reported once
    /// a minute at most.
    OtherCluster {
        /// The address of the agent.
        addr: SocketAddr,
    },
}
