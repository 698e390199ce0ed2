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
    /// Who leads the store. The node is always the same one.
    Leader,
    /// The node itself.
    Node,
    /// A service or check of the node.
    Record(RecordKey),
}

/// Names a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// In seconds since 1970.
    pub at: u64,
    /// What has changed.
    pub what: What,
    /// The node that it belongs to.
    pub node: NodeId,
}

/// The state before and after a change. `None`: it did not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The record before the change.
    pub before: Option<Body>,
    /// The record after it.
    pub after: Option<Body>,
}

/// The state of a node. It may grow at its end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeState {
    /// The member's record.
    pub record: Record,
    /// Whether it has failed.
    pub has_failed: bool,
    /// What was registered, if it is a node without an agent.
    pub host: Option<NodeRecord>,
}

impl NodeState {
    /// `None`: it has left, or there is none.
    pub fn of(member: Option<&Member>) -> Option<Body> {
        let m = member.filter(|m| m.status != Status::Left)?;
        // The rest of the version changes without a visible difference.
        let version = Version { generation: m.record.version.generation, incarnation: 0 };
        let record = Record { version, name_epoch: 0, ..Record::clone(&m.record) };
        encode(&Self { record, has_failed: !m.is_passing(), host: m.external.as_deref().cloned() })
    }

    /// Reads it from an entry of the history.
    pub fn decode(body: &Body) -> Option<Self> {
        postcard::take_from_bytes(body).ok().map(|(state, _)| state)
    }
}

/// A user event. It may grow at its end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EventState {
    /// Its name.
    pub name: String,
    /// The beginning.
    pub payload: Vec<u8>,
    /// For whom it was sent.
    pub filters: Filters,
}

impl EventState {
    /// Reads it from an entry of the history.
    pub fn decode(body: &Body) -> Option<Self> {
        postcard::take_from_bytes(body).ok().map(|(event, _)| event)
    }

    /// The name, with those for whom it was sent.
    pub fn title(&self) -> String {
        let to = |what, pattern: &str| match pattern {
            "" => String::new(),
            pattern => format!(" to {what} {pattern}"),
        };
        let Filters { node, service, .. } = &self.filters;
        self.name.clone() + &to("service", service) + &to("node", node)
    }
}

/// A state as a part of a [`Change`]. `None`: it is too large.
pub fn encode(state: &impl Serialize) -> Option<Body> {
    Body::new(postcard::to_allocvec(state).ok()?).ok()
}
