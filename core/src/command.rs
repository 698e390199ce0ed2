//! What operators and applications ask of a node.

use alloc::{string::String, vec::Vec};
use core::net::SocketAddr;

use crate::{
    catalog::{Body, RecordKey},
    identity::{Name, NodeId},
    keyring::KeyringId,
    record::Pairs,
    user::EventId,
    wire::{Key, KeyOp},
};

/// Names one join attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JoinId(pub(crate) u64);

/// A command for [`crate::Node::command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Contact `addr` and merge with its cluster, whichever that is.
    /// [`crate::Event::JoinFinished`] has the result.
    Join {
        /// The gossip address of any member.
        addr: SocketAddr,
    },
    /// Leave the cluster. [`crate::Event::LeaveFinished`] says when the process may exit.
    Leave,
    /// Mark a failed member as left. A member that is alive refutes it.
    ForceLeave {
        /// The member's name.
        name: Name,
        /// Whether to remove the member from the list at once instead of after the tombstone
        /// timeout.
        prune: bool,
    },
    /// Advertise this new gossip address to the other members, who must be able to reach it.
    SetAddr(SocketAddr),
    /// Reseed the random generator and derive a new datagram key. Use it when this process may be a
    /// copy of another one, as in a cloned VM, which would repeat random numbers and nonces.
    Reseed([u8; 32]),
    /// Suspect a live member because an operator says that it is gone. A member that still runs
    /// refutes the suspicion. Nothing happens if the member is unknown, has failed or has left.
    Suspect(NodeId),
    /// Send an event to all members. This node also reports it, as [`crate::Event::User`].
    UserEvent {
        /// The event's name, 1 to 128 bytes.
        name: String,
        /// Its payload; at most [`crate::EVENT_BYTES`] bytes together with the name.
        payload: Vec<u8>,
    },
    /// Replace the member tags that this agent gossips.
    SetTags(Pairs),
    /// Replace the node metadata (`node_meta`) that this agent gossips.
    SetMeta(Pairs),
    /// Accept packets that are encrypted with this key, too.
    InstallKey(Key),
    /// Encrypt with this key from now on. It must be in the keyring.
    UseKey(Key),
    /// Remove this gossip key. Refused while this agent encrypts with the key, or still receives
    /// packets that a member has encrypted with it.
    RemoveKey(Key),
    /// Run a keyring operation on all live members. [`crate::Event::KeyringFinished`] has the
    /// result.
    Keyring(KeyOp),
    /// Change services and checks of this agent. Other agents see all of the changes or none.
    /// Writing what is there already costs nothing.
    SetRecords {
        /// Records to write, or to remove (`None`).
        changes: Vec<(RecordKey, Option<Body>)>,
        /// Whether to remove all other records of this agent.
        replace: bool,
    },
    /// Write records that belong to no agent, or remove them (`None`): all of them or, if the
    /// catalog is full, none.
    SetShared {
        /// The records.
        entries: Vec<(RecordKey, Option<Body>)>,
    },
    /// Like [`Command::Join`], for an address from the configuration or from discovery. It may be
    /// stale, so the join can fail with [`crate::JoinError::OtherCluster`].
    AutoJoin {
        /// The gossip address of any member.
        addr: SocketAddr,
        /// Whether most join addresses have failed with [`crate::JoinError::OtherCluster`]. A node
        /// that has left or has lost its servers may then enter that other cluster.
        is_fallback: bool,
    },
    /// Like [`Command::Join`], but an agent of another cluster accepts the join only if it has the
    /// node ID `id`. This guards against a reused address.
    JoinNode {
        /// The gossip address.
        addr: SocketAddr,
        /// The agent that is expected there.
        id: NodeId,
    },
}

/// What a command started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command is complete.
    Done,
    /// A join has begun.
    Joining(JoinId),
    /// An event is being sent.
    Fired {
        /// The event's ID.
        id: EventId,
        /// The event's Lamport time.
        time: u64,
    },
    /// A keyring operation has begun.
    Keyring(KeyringId),
}
