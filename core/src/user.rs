//! User events, which applications send to all members.
//!
//! An event fits a datagram beside a ping. A random ID and a Lamport time (Lamport 1978) identify
//! it.

use core::fmt;
use serde::{Deserialize, Serialize};

use crate::{
    bounded::{BoundedString, BoundedVec},
    identity::NodeId,
};

/// Maximum size in bytes of an event's name and payload.
pub const EVENT_BYTES: usize = 512;
/// Number of recent user events that a node remembers, to recognize duplicates. Events that are
/// older than all of those are ignored.
pub const EVENT_WINDOW: usize = 256;
/// Maximum number of events that are being spread at the same time.
pub const EVENT_QUEUE: usize = 256;
/// The ID of an event: 16 random bytes, printed as a UUID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventId([u8; 16]);

impl EventId {
    /// The ID with these bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// The 16 bytes, in the order in which they are printed.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        NodeId::from_bytes(self.0).fmt(f)
    }
}

impl fmt::Debug for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The name of an event, 1 to 128 bytes.
pub type EventName = BoundedString<128>;
/// The payload of an event: any bytes.
pub type Payload = BoundedVec<u8, EVENT_BYTES>;

/// An event that an application sent to all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserEvent {
    /// Lamport time. It is higher than that of every event its origin knew.
    pub time: u64,
    /// The event's random ID.
    pub id: EventId,
    /// The member that sent the event.
    pub origin: NodeId,
    /// The event's name.
    pub name: EventName,
    /// The event's payload.
    pub payload: Payload,
}

impl UserEvent {
    /// Whether the sizes are within the limits.
    pub(crate) fn is_valid(&self) -> bool {
        !self.name.is_empty() && self.name.len() + self.payload.len() <= EVENT_BYTES
    }

    /// The event's Lamport time and ID. Sorting by this key puts older events first.
    pub const fn key(&self) -> (u64, EventId) {
        (self.time, self.id)
    }
}
