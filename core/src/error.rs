//! Why a command or a join did not work.

use core::net::SocketAddr;

use crate::{
    catalog::TooManyRecords,
    identity::{Label, Name, NodeId},
    stream::StreamError,
    user::EVENT_BYTES,
    wire::KeyError,
};

/// Why a command was refused. The node's state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// No member has that name.
    #[error("No node found with name '{0}'")]
    UnknownMember(Name),
    /// The node is leaving or has left.
    #[error("the agent is leaving")]
    Leaving,
    /// `force-leave` of the node itself.
    #[error("'{0}' is this agent; use 'leave' instead")]
    Myself(Name),
    /// Other members cannot reach this address.
    #[error("other agents cannot reach the address {0}")]
    Address(SocketAddr),
    /// The limit on concurrent joins is reached.
    #[error("{0} joins are running already; try again when they have finished")]
    Busy(usize),
    /// The name of an event is empty or too long.
    #[error("the event name is {0} bytes long; use 1 to 128")]
    EventName(usize),
    /// An event does not fit a datagram.
    #[error(
        "event too large: name, payload and filters take {0} bytes, the limit is {EVENT_BYTES}; \
         shorten the payload"
    )]
    EventTooLarge(usize),
    /// The gossip queue for user events is full.
    #[error("{0} events are still being sent; try again in a few seconds")]
    EventsBusy(usize),
    /// The Lamport clock for user events has reached its maximum, so no further event can be sent.
    #[error("the event clock is exhausted")]
    EventClock,
    /// A keyring operation was requested, but gossip encryption is off.
    #[error("this agent is not encrypted; start it with -encrypt")]
    NotEncrypted,
    /// Another keyring operation is still running on this node.
    #[error("another keyring operation is running on this agent; try again when it has finished")]
    KeyringBusy,
    /// More services and checks than an agent may have.
    #[error("{0}")]
    TooManyRecords(#[from] TooManyRecords),
    /// The catalog has reached its size limit, so it cannot take another record.
    #[error(
        "the catalog is full; remove services that are not needed, or raise \
         limits.catalog_max_size on all agents"
    )]
    CatalogFull,
    /// The requested change of the gossip keyring is invalid.
    #[error("{0}")]
    Key(#[from] KeyError),
}

/// Why a join did not work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The connection could not be made, or broke.
    #[error("{}", stream_error(*.0))]
    Stream(StreamError),
    /// The program at the join address does not speak quorate's gossip protocol.
    #[error(
        "the answer is not from a quorate agent; check address and port (quorate and Consul \
         cannot share a cluster: see docs/moving-from-consul.md)"
    )]
    NotQuorate,
    /// The other agent closed the connection without an answer.
    #[error(
        "the other agent closed the connection without an answer; its log may say why (agents of \
         Consul do that, because quorate and Consul cannot share a cluster: see \
         docs/moving-from-consul.md)"
    )]
    Closed,
    /// The answer did not come in time.
    #[error("no answer in time")]
    TimedOut,
    /// The other agent belongs to another datacenter.
    #[error("Member '{name}' part of wrong datacenter '{label}'")]
    WrongLabel {
        /// The member that answered.
        name: Name,
        /// The datacenter of the member that answered.
        label: Label,
    },
    /// Another live member uses this node's name.
    #[error(
        "the name '{name}' is taken by a live member at {addr} (node ID {holder}); start one of \
         them with another -node"
    )]
    NameTaken {
        /// The name.
        name: Name,
        /// The member that uses it.
        holder: NodeId,
        /// The address of the member that uses the name.
        addr: SocketAddr,
    },
    /// Another live member uses this node's ID.
    #[error(
        "the node ID {id} is taken by a live member at {addr}; if this host or its data directory \
         is a copy, stop this agent and start it with an empty data directory"
    )]
    IdTaken {
        /// The ID.
        id: NodeId,
        /// The address of the member that uses the ID.
        addr: SocketAddr,
    },
    /// There is no common protocol version.
    #[error(
        "no protocol version in common: the other agent speaks {min} to {max}; upgrade the older \
         agent, or check -protocol on both"
    )]
    Incompatible {
        /// Oldest version the other agent speaks.
        min: u8,
        /// Newest version the other agent speaks.
        max: u8,
    },
    /// The other agent is leaving, is starting, or has reached a limit.
    #[error(
        "that agent cannot accept this request now (it may be shutting down); try again, or use \
         another agent"
    )]
    Unavailable,
    /// Only one side is encrypted, or there is no common key.
    #[error(
        "encryption keys do not match: the other agent uses a different key, or only one of the \
         two is encrypted; check -encrypt on both, and serf/local.keyring in the data \
         directories, which takes precedence"
    )]
    Key,
    /// The address is this agent's own.
    #[error("that is this agent itself")]
    Myself,
    /// This agent left the cluster before the join had finished.
    #[error("the agent is leaving")]
    Leaving,
    /// The other agent belongs to another cluster.
    #[error(
        "that agent belongs to another cluster; correct the address, or run 'quorate join' with it \
         to merge the two clusters"
    )]
    OtherCluster,
}

const fn stream_error(e: StreamError) -> &'static str {
    match e {
        StreamError::Refused => "connection refused",
        StreamError::Reset => "connection reset by peer",
        StreamError::Unreachable => "no route to host",
        StreamError::TimedOut => "i/o timeout",
    }
}
