//! Records that belong to no agent, for example services on hosts that run none.
//!
//! Every agent may write these "shared" records, and they stay until an agent removes them. Each is
//! replicated by itself, under a synthetic owner ID that is derived from its key. A change gets the
//! next change number. If two agents write a record at the same time, the version with the higher
//! hash wins everywhere. A [`SharedRecord`] already has its number, from the Raft log or from a
//! clock.
//!
//! In an enforcing cluster only servers write them, and sign each version with the authority's key.
//! A server signs only what it is told to, because it may not know yet that the cluster enforces.

use alloc::{collections::BTreeMap, vec};
use core::{
    hash::{Hash, Hasher},
    time::Duration,
};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{
    Body, Catalog, Entry, HORIZON_OWNER, RecordKey, RecordRef, Records, Top, has_room,
    proofs::{MAX_UNCHECKED_NUMBER, Proof, Settings},
    set::OVERHEAD,
    signature::Content,
    total_size,
};
use crate::{bounded::BoundedVec, identity::NodeId, signed::SecretKey, time::Instant};

/// Number of tombstones of shared records that are kept for good. If more records are removed while
/// an agent is partitioned away, that agent brings the oldest of them back when it returns. Under
/// enforcement, the [`Horizon`](super::Horizon) decides instead.
const KEPT_TOMBSTONES: usize = 4096;
/// Further tombstones stay for at least this time, in which a large removal reaches all agents.
/// Otherwise, agents that have not heard of it yet would bring the records back.
const TOMBSTONE_TIME: Duration = Duration::from_secs(60);
/// Maximum number of tombstones, however new they are.
const MAX_TOMBSTONES: usize = 65_536;

/// The removed shared records that the catalog still knows.
#[derive(Debug, Default)]
pub(super) struct Tombstones {
    /// Their owner IDs, by serial numbers in the order of arrival.
    owners: BTreeMap<u64, NodeId>,
    /// The inverse of `owners`. A record has one place, however often it is removed.
    serials: BTreeMap<NodeId, u64>,
    next_serial: u64,
    /// The value of `next_serial` at `counted_at`.
    counted: u64,
    counted_at: Instant,
}

impl Tombstones {
    pub(super) fn remove(&mut self, owner: NodeId) {
        if let Some(serial) = self.serials.remove(&owner) {
            self.owners.remove(&serial);
        }
    }
}

/// The first half of the owner ID of every shared record. It makes those IDs version 8 UUIDs (RFC
/// 9562 §5.8), which sets them apart from the IDs of agents.
const PREFIX: [u8; 8] = *b"quorat\x80\0";

/// Derives the synthetic node ID under which the catalog stores a shared record, which belongs to
/// no agent.
pub fn shared_owner(key: &RecordKey) -> NodeId {
    let mut h = SipHasher13::new();
    key.hash(&mut h);
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&PREFIX);
    bytes[8..].copy_from_slice(&h.finish().to_le_bytes());
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    NodeId::from_bytes(bytes)
}

/// Whether `owner` is the synthetic ID of a record that belongs to no agent, rather than an agent's
/// ID.
pub fn is_shared(owner: NodeId) -> bool {
    owner.as_bytes().starts_with(&PREFIX)
}

/// [`SharedRecord::next_number`] returns change numbers that are multiples of this step. The
/// numbers in between are left for `Catalog::share`, which adds 1 to a record's current number.
const NUMBER_STEP: u64 = 1 << 16;

/// One version of a catalog record that belongs to no agent, such as an external service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedRecord {
    /// The record's kind and ID.
    pub key: RecordKey,
    /// The change number of this version. The higher one wins. 0 if the record was never written.
    pub number: u64,
    /// The record's content, or `None` if the record is removed.
    pub body: Option<Body>,
}

impl SharedRecord {
    /// The change number to use after `last`. It grows with the clock, so that a new write also
    /// wins over an earlier removal of the record that the writer does not know of.
    pub fn next_number(last: u64, now_ms: u64) -> u64 {
        Self::time_after(last).max(now_ms).saturating_mul(NUMBER_STEP)
    }

    /// The earliest time for which [`Self::next_number`] is always above `number`.
    pub const fn time_after(number: u64) -> u64 {
        number / NUMBER_STEP + 1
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

pub(super) fn prove(authority: &SecretKey, content: Content) -> Proof {
    let signature = content.sign(authority, &authority.public());
    Proof::new(content, signature)
}

impl Catalog {
    pub(super) fn add_tombstone(&mut self, owner: NodeId) {
        self.tombstones.owners.insert(self.tombstones.next_serial, owner);
        self.tombstones.serials.insert(owner, self.tombstones.next_serial);
        self.tombstones.next_serial += 1;
        if self.tombstones.owners.len() > MAX_TOMBSTONES {
            self.forget_oldest_tombstone();
        }
    }

    fn forget_oldest_tombstone(&mut self) {
        if let Some((_, oldest)) = self.tombstones.owners.pop_first() {
            self.tombstones.serials.remove(&oldest);
            self.sets.remove(&oldest);
            self.proofs.remove(oldest, None);
        }
    }

    const fn kept_tombstones(&self) -> usize {
        if self.is_enforced() { MAX_TOMBSTONES } else { KEPT_TOMBSTONES }
    }

    /// Forgets the tombstones that are too many, and old enough. Call it regularly.
    /// Stops after `most` of them, and returns whether more are due.
    pub(crate) fn forget_old_tombstones(&mut self, now: Instant, most: usize) -> bool {
        if now < self.tombstones.counted_at + TOMBSTONE_TIME {
            return false;
        }
        let excess = self.tombstones.owners.len().saturating_sub(self.kept_tombstones());
        let old = self.tombstones.owners.range(..self.tombstones.counted);
        let due = old.take(excess.min(most.saturating_add(1))).count();
        for _ in 0..due.min(most) {
            self.forget_oldest_tombstone();
        }
        if due > most {
            return true;
        }
        self.tombstones.counted = self.tombstones.next_serial;
        self.tombstones.counted_at = now;
        false
    }

    /// Whether `top` is void, or a tombstone that this catalog may have forgotten on purpose. If
    /// agents fetched those from each other, each would displace another one, without end.
    pub(crate) fn is_spare(&self, owner: NodeId, top: Top) -> bool {
        let is_tombstone = is_shared(owner) && top == Top::of(top.number, &[]);
        let has_enough = self.tombstones.owners.len() >= self.kept_tombstones();
        is_tombstone && has_enough && !self.has_owner(owner) || self.is_void(owner, top)
    }

    /// The change number of a shared record or its tombstone. Under enforcement, it is `None` for a
    /// version that is unsigned or void.
    #[doc(hidden)]
    pub fn shared_number(&self, owner: NodeId) -> Option<u64> {
        let top = self.sets.get(&owner)?.top();
        (self.counts(owner) && !self.is_void(owner, top)).then_some(top.number)
    }

    /// Looks up the locally known version of a shared record, one that belongs to no agent. A
    /// version without a [`Self::shared_number`] counts as never written.
    #[doc(hidden)]
    pub fn shared(&self, key: RecordKey) -> SharedRecord {
        let owner = shared_owner(&key);
        match self.shared_number(owner) {
            Some(number) => SharedRecord { number, body: self.find(owner, &key), key },
            None => SharedRecord { key, number: 0, body: None },
        }
    }

    /// A shared record or its tombstone with the signature, for another agent's
    /// [`Node::merge_signed`](crate::Node::merge_signed). `None` if it is unknown or unsigned.
    pub fn signed(&self, key: &RecordKey) -> Option<Records> {
        let owner = shared_owner(key);
        let entries = vec![(key.clone(), self.find(owner, key)), self.signature_entry(owner)?];
        let entries = BoundedVec::truncated(entries);
        Some(Records { owner, top: self.top(owner), whole: false, more: false, entries })
    }

    /// Stores a version of a shared record if it is newer than the local one, and the catalog stays
    /// within its limit. A server signs it, also if it has the same version without a signature.
    /// Returns the message that gossips the change.
    pub(crate) fn merge(
        &mut self,
        settings: Settings<'_>,
        record: SharedRecord,
    ) -> Option<Records> {
        let owner = shared_owner(&record.key);
        let top = record.top();
        if self.is_void(owner, top) {
            return None;
        }
        let secret = if settings.may_sign(top) { settings.authority_secret() } else { None };
        let lacks_signature = secret.is_some() && !self.is_signed(owner);
        let is_news = top > self.top_to_beat(owner) || top == self.top(owner) && lacks_signature;
        let entry = (record.key, record.body);
        let old = |key: &RecordKey| self.find(owner, key);
        let fits = || has_room(self.bytes, core::slice::from_ref(&entry), old, settings.limit);
        if top.number == 0 || !is_news || !settings.may_share() || !fits() {
            return None;
        }
        // The unsigned version may be forged, with any number and with further records.
        if lacks_signature
            && (top < self.top(owner) || self.all_stored(owner).any(|(key, _)| *key != entry.0))
        {
            self.forget(owner);
        }
        let proof = secret.map(|secret| {
            prove(secret, Content::new(owner, top, RecordRef::written(&entry).as_slice()))
        });
        let last = self.top(owner);
        let is_stored = top == last && self.stored(owner, &entry.0) == entry.1.as_ref();
        if !is_stored && !self.change(owner, |set| set.learn(top, false, vec![entry])) {
            return None;
        }
        if let Some(proof) = proof {
            self.attach(owner, proof);
        }
        Some(self.announcement(owner, last.number))
    }

    /// Signs the tombstone that a client has left under `owner` while that was still allowed.
    /// Returns whether it has.
    pub(crate) fn sign_tombstone(&mut self, settings: Settings<'_>, owner: NodeId) -> bool {
        let Some(secret) = settings.authority_secret() else { return false };
        let top = self.top(owner);
        let is_tombstone = owner != HORIZON_OWNER && self.tombstones.serials.contains_key(&owner);
        if !is_tombstone || self.is_signed(owner) || self.is_enforced() || !settings.may_sign(top) {
            return false;
        }
        self.attach(owner, prove(secret, Content::new(owner, top, &[])));
        true
    }

    /// Whether the catalog can take all of these shared records within its size `limit`.
    pub(crate) fn can_share(&self, entries: &[Entry], limit: usize) -> bool {
        let old = |key: &RecordKey| self.find(shared_owner(key), key);
        let room = self.room(limit);
        total_size(entries) <= room || has_room(self.bytes, entries, old, self.bytes + room)
    }

    /// Writes or removes a record that belongs to no agent. Returns the message that gossips the
    /// change, or `None` if nothing has changed.
    pub(crate) fn share(
        &mut self,
        settings: Settings<'_>,
        key: RecordKey,
        body: Option<Body>,
    ) -> Option<Records> {
        let owner = shared_owner(&key);
        let is_change = self.get(owner, &key) != body.as_ref();
        let last = self.top(owner).number;
        let horizon = self.horizon().number();
        let after = |last: u64| last.saturating_add(1).max(horizon);
        if settings.authority_secret().is_some() {
            let last = if self.counts(owner) { last } else { last.min(MAX_UNCHECKED_NUMBER) };
            let record =
                SharedRecord { key, number: if is_change { after(last) } else { last }, body };
            return self.merge(Settings { limit: usize::MAX, ..settings }, record);
        }
        if !is_change {
            return None;
        }
        self.change(owner, |set| {
            set.publish(after(last), vec![(key.clone(), body)]);
            Some(vec![key])
        });
        Some(self.announcement(owner, last))
    }
}
