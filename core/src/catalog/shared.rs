//! Records that belong to no agent, for example services on hosts that run none.
//!
//! Every agent may write them, and they stay until one removes them. Each is a set of its own, with
//! an owner ID that is derived from the key. A change gets the next number. If two agents write a
//! record at the same time, all take the one with the higher hash.

use alloc::vec;
use core::hash::{Hash, Hasher};
use siphasher::sip::SipHasher13;

use super::{Body, Catalog, Entry, RecordKey, Records, has_room};
use crate::identity::NodeId;

/// Number of removed records that are remembered. An agent that was cut off while more were removed
/// brings back the oldest ones.
pub(super) const MAX_TOMBSTONES: usize = 4096;

/// The first half of the owner IDs. They are version 8 UUIDs (RFC 9562 §5.8), those of agents are
/// not.
const PREFIX: [u8; 8] = *b"quorat\x80\0";

/// The owner ID of a shared record.
pub fn shared_owner(key: &RecordKey) -> NodeId {
    let mut h = SipHasher13::new();
    key.hash(&mut h);
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&PREFIX);
    bytes[8..].copy_from_slice(&h.finish().to_le_bytes());
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    NodeId::from_bytes(bytes)
}

/// Whether this is the owner ID of a shared record.
pub fn is_shared(owner: NodeId) -> bool {
    owner.as_bytes().starts_with(&PREFIX)
}

impl Catalog {
    /// Whether all of these shared records have room.
    pub(crate) fn can_share(&self, entries: &[Entry], limit: usize) -> bool {
        let old = |key: &RecordKey| self.find(shared_owner(key), key);
        has_room(self.bytes, entries, old, self.bytes + self.room(limit))
    }

    /// Writes or removes a shared record. Returns what other agents have to be told.
    pub(crate) fn share(&mut self, key: RecordKey, body: Option<Body>) -> Option<Records> {
        let owner = shared_owner(&key);
        if self.get(owner, &key) == body.as_ref() {
            return None;
        }
        let last = self.top(owner).number;
        self.change(owner, |set| {
            set.publish(last.saturating_add(1), vec![(key.clone(), body)]);
            Some(vec![key])
        });
        Some(self.announcement(owner, last))
    }
}
