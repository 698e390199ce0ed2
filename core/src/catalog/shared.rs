//! Records that belong to no agent, for example services on hosts that run none.
//!
//! Every agent may write them, and they stay until one removes them. Each is a set of its own, with
//! an owner ID that is derived from the key. A change gets the next number. If two agents write a
//! record at the same time, all take the one with the higher hash. A [`SharedRecord`] brings its
//! number along, from the Raft log or from a clock.

use alloc::vec;
use core::hash::{Hash, Hasher};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{Body, Catalog, Entry, RecordKey, Records, Top, has_room, set::OVERHEAD};
use crate::identity::NodeId;

/// Number of removed records that are remembered. An agent that was cut off while more were removed
/// brings back the oldest ones.
pub(super) const MAX_TOMBSTONES: usize = 4096;

/// The first half of the owner ID of every shared record. It makes those IDs version 8 UUIDs (RFC
/// 9562 §5.8), which sets them apart from the IDs of agents.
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

/// [`SharedRecord::next_number`] returns multiples of this step. The numbers in between are left
/// for agents that write a record by adding 1 to the number in their copy.
const NUMBER_STEP: u64 = 1 << 16;

/// A version of a shared record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRecord {
    /// The record's kind and ID.
    pub key: RecordKey,
    /// The number of the change. 0: there has been none.
    pub number: u64,
    /// The record's content, or `None` if the record is removed.
    pub body: Option<Body>,
}

impl SharedRecord {
    /// The number for the change that follows `last`. It grows with the time, so that it also
    /// exceeds the numbers of tombstones that the writer does not have.
    pub fn next_number(last: u64, now_ms: u64) -> u64 {
        (last / NUMBER_STEP + 1).max(now_ms).saturating_mul(NUMBER_STEP)
    }

    /// Whether this version differs from `other` in content, and wins over it in gossip.
    pub fn supersedes(&self, other: &Self) -> bool {
        self.body != other.body && self.top() > other.top()
    }

    /// Estimated memory in bytes.
    pub fn size(&self) -> usize {
        OVERHEAD + self.key.id().len() + self.body.as_deref().map_or(0, <[u8]>::len)
    }

    fn top(&self) -> Top {
        Top::of(self.number, &[(self.key.clone(), self.body.clone())])
    }
}

impl Catalog {
    /// This agent's version of a shared record.
    #[doc(hidden)]
    pub fn shared(&self, key: RecordKey) -> SharedRecord {
        let owner = shared_owner(&key);
        SharedRecord { number: self.top(owner).number, body: self.find(owner, &key), key }
    }

    /// Stores a version of a shared record if it is newer than the local one and fits within
    /// `limit`. Returns the announcement to gossip.
    pub(crate) fn merge(&mut self, record: SharedRecord, limit: usize) -> Option<Records> {
        let owner = shared_owner(&record.key);
        let top = record.top();
        let last = self.top(owner);
        let entries = vec![(record.key, record.body)];
        if top <= last || !has_room(self.bytes, &entries, |key| self.find(owner, key), limit) {
            return None;
        }
        self.change(owner, |set| set.learn(top, false, entries));
        Some(self.announcement(owner, last.number))
    }

    /// Whether the catalog can take all of these shared records within its size `limit`.
    pub(crate) fn can_share(&self, entries: &[Entry], limit: usize) -> bool {
        let old = |key: &RecordKey| self.find(shared_owner(key), key);
        has_room(self.bytes, entries, old, self.bytes + self.room(limit))
    }

    /// Writes or removes a shared record. Returns the announcement to gossip.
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
