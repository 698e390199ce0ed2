//! The history of a cluster: each change with the state before and after it.
//!
//! - `log` has the latest changes.
//! - [`past`] computes an earlier view from them, and [`timeline`] the health of services.

mod log;
pub mod past;
pub mod timeline;

use quorate_core::{
    EventId, NodeId, Record, Version,
    catalog::{Body, RecordKey},
};
use serde::{Deserialize, Serialize};

use crate::{
    events::Filters,
    record::NodeRecord,
    view::{Member, Status},
};

pub use log::{Log, STEP, Span};

/// What a change is about. Changes of the same second are shown in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum What {
    /// A user event.
    Event(EventId),
    /// The Raft leader has changed. `Key::node` is then a fixed placeholder, not the leader's ID.
    Leader,
    /// The node itself.
    Node,
    /// A service or check of the node.
    Record(RecordKey),
}

/// Identifies an entry of the history by its time, the thing that changed, and the node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// The time of the change, in seconds since 1970.
    pub at: u64,
    /// What has changed.
    pub what: What,
    /// The node that the change belongs to.
    pub node: NodeId,
}

/// The state of a node or record before and after a change. `None` means that it did not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The record before the change.
    pub before: Option<Body>,
    /// The record after the change.
    pub after: Option<Body>,
}

/// The state of a node in the history. New fields must be added at the end, where older versions
/// ignore them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeState {
    /// The member's record.
    pub record: Record,
    /// Whether the node has failed.
    pub has_failed: bool,
    /// The registration of an external node. `None` for a node that runs an agent.
    pub host: Option<NodeRecord>,
}

impl NodeState {
    /// Encodes the state of a member. Returns `None` if there is no member, or if it has left.
    pub fn of(member: Option<&Member>) -> Option<Body> {
        let m = member.filter(|m| m.status != Status::Left)?;
        // Zero the gossip incarnation number. It rises whenever the member refutes a suspicion,
        // which should not appear in the history as a change.
        let version = Version { generation: m.record.version.generation, incarnation: 0 };
        let record = Record { version, name_epoch: 0, ..Record::clone(&m.record) };
        encode(&Self { record, has_failed: !m.is_passing(), host: m.external.as_deref().cloned() })
    }

    /// Decodes the state of a node from an entry of the history.
    pub fn decode(body: &Body) -> Option<Self> {
        postcard::take_from_bytes(body).ok().map(|(state, _)| state)
    }
}

/// A user event in the history. New fields must be added at the end, where older versions ignore
/// them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EventState {
    /// The event's name.
    pub name: String,
    /// The first bytes of the event's payload.
    pub payload: Vec<u8>,
    /// The filters that selected the event's receivers.
    pub filters: Filters,
}

impl EventState {
    /// Decodes an event from an entry of the history.
    pub fn decode(body: &Body) -> Option<Self> {
        postcard::take_from_bytes(body).ok().map(|(event, _)| event)
    }

    /// The event's name with its filters, such as `deploy to service web`.
    pub fn title(&self) -> String {
        let to = |what, pattern: &str| match pattern {
            "" => String::new(),
            pattern => format!(" to {what} {pattern}"),
        };
        let Filters { node, service, .. } = &self.filters;
        self.name.clone() + &to("service", service) + &to("node", node)
    }
}

/// Encodes a state for a [`Change`]. Returns `None` if it is too large for a record.
pub fn encode(state: &impl Serialize) -> Option<Body> {
    Body::new(postcard::to_allocvec(state).ok()?).ok()
}
