//! The catalog: the services and checks of all agents, known to each of them.
//!
//! An agent owns the records of its services and checks, and only the owner writes them. (Shared
//! records belong to no agent, see [`shared_owner`].) Every
//! agent has a copy of all records, from which it answers DNS and HTTP. How copies reach other
//! members is up to `membership/sharing.rs`.
//!
//! # How to use it
//!
//! A record is a [`RecordKey`] and a [`Body`]. The catalog does not look into bodies.
//!
//! - **Write** with [`Command::SetRecords`](crate::Command::SetRecords). Write a service together
//!   with its checks, so that no agent sees one without the other.
//! - **Follow changes** with [`Node::poll_record`](crate::Node::poll_record), after each input. It
//!   returns every record that has appeared, changed or gone since, those of this agent included.
//!   Build an index for lookups from that.
//! - **Look up** single records with [`Node::catalog`](crate::Node::catalog).
//! - **Health:** an instance is healthy if its checks pass and its owner is alive. The records of a
//!   failed member stay, those of a member that left are removed. So look the owner up among
//!   [`Node::members`](crate::Node::members).
//! - **Before you answer "no such service"** on an agent that was told to join a cluster, ask
//!   [`Catalog::is_synced`].
//! - **Restart:** save [`Catalog::copy`] now and then and before the process exits. Hand it to
//!   [`Node::restore_catalog`](crate::Node::restore_catalog) before the first input, and then write
//!   all services and checks of this agent with `replace`. A lost or outdated copy costs a transfer
//!   and no data.
//!
//! In a large catalog, the records of other agents are [`PackedRecords`]. An index can share them,
//! see [`Catalog::packed`].
//!
//! In a cluster with an [authority](crate::signed), agents sign their records, and servers the
//! shared ones. An enforcing node shows only what the owner has signed and may announce. Give it a
//! [`Reader`], which finds the names of services in bodies.

mod copy;
#[doc(hidden)]
pub mod delta;
mod grant;
mod horizon;
mod key;
mod own;
mod packed;
mod permission;
mod proofs;
mod replica;
mod set;
mod shared;
mod signature;
mod verify;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::ops::Bound;
use serde::{Deserialize, Serialize};

pub use copy::{CatalogCopy, CatalogDecoder};
pub use grant::{Grant, MAX_GRANTS};
#[doc(hidden)]
pub use horizon::Horizon;
pub use key::{Body, RecordKey, RecordKind};
pub use packed::{PackedRecords, RecordRef, UnpackedRecords};
pub(crate) use permission::tag_quota;
pub use permission::{Needs, Reader, quota};
pub use set::{Entry, Top};
#[doc(hidden)]
pub use shared::SharedRecord;
pub use shared::{is_shared, shared_owner};
pub use signature::{sign, voucher};

pub(crate) use self::{
    horizon::HORIZON_OWNER,
    own::Publication,
    proofs::{Refused, Settings},
    signature::Hash,
    verify::{Overdue, Received},
};
use self::{
    own::OwnRecords,
    packed::Templates,
    permission::Withheld,
    proofs::Proofs,
    replica::Replica,
    set::{Set, size},
    shared::Tombstones,
};
use crate::{
    bounded::BoundedVec,
    digest::{Digest, Fingerprint},
    identity::NodeId,
};

/// Maximum number of services and checks that an agent may own.
pub const OWN_RECORDS: usize = 16_384;
/// Number of records that an agent may own on top of [`OWN_RECORDS`]. They are reserved for
/// internal records and for maintenance modes.
pub const RESERVED_RECORDS: usize = 256;
/// Maximum number of all records of an agent, with its grants and its credential.
const MAX_RECORDS: usize = OWN_RECORDS + RESERVED_RECORDS + MAX_GRANTS + 1;
/// Maximum number of entries in a transfer of one agent's records, with removals and the signature.
pub(crate) const MAX_ENTRIES: usize = MAX_RECORDS + set::REMOVED_KEPT + 1;

/// Once the catalog has this many bytes, the records of other agents are packed (delta-compressed)
/// to save memory.
const PACKED_FROM_BYTES: usize = 4 << 20;
/// Compression of records begins before `PACKED_FROM_BYTES` if the catalog reaches its size limit
/// divided by this number.
const PACKED_FROM_PART: usize = 64;
/// An agent's records are not compressed if together they exceed this size, because each change
/// would have to decompress all of them.
const MAX_PACKED_BYTES: usize = 512 << 10;

/// The error for a change after which an agent would own more than [`OWN_RECORDS`] records. The
/// field is the number that it would own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} services and checks on one agent, the limit is {OWN_RECORDS}; register some of them with \
     other agents"
)]
pub struct TooManyRecords(pub usize);

/// A record that appeared, changed or is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordChange {
    /// The agent that owns the record.
    pub owner: NodeId,
    /// The record's kind and ID.
    pub key: RecordKey,
    /// The record's content, or `None` if the record was removed.
    pub body: Option<Body>,
}

/// A message that replicates the catalog records of one owner to another agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Records {
    /// The agent that the records belong to, or the synthetic ID of a record that belongs to no
    /// agent.
    pub owner: NodeId,
    /// The version of the owner's records (change number and hash) after `entries` are applied.
    pub top: Top,
    /// Whether `entries` are all of the owner's records, rather than only its latest changes. A
    /// receiver that lacks earlier changes asks the sender for them.
    pub whole: bool,
    /// Whether more entries follow in another message. That happens only over TCP, never in
    /// datagrams.
    pub more: bool,
    /// The records, sorted by key.
    pub entries: BoundedVec<Entry, 4096>,
}

/// The result of [`Catalog::learn`]: how received records relate to the local copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Learned {
    /// The records are newer, and were applied to the local copy.
    New,
    /// The local copy already has these records.
    Known,
    /// The records are older than the local copy.
    Outdated,
    /// The records are newer, but cannot be applied because the local copy lacks earlier changes.
    Incomplete,
    /// The records name this agent as their owner, but it did not write them.
    Disputed,
    /// The records would exceed the size limit of the catalog.
    Full,
    /// The records lack a valid signature, or exceed their owner's quota.
    Refused,
}

/// All records that this agent knows. See the module documentation.
#[derive(Debug)]
pub struct Catalog {
    me: NodeId,
    /// The published records, by the node that owns them. This agent's own are included.
    sets: BTreeMap<NodeId, Replica>,
    templates: Templates,
    pub(crate) packed_from: usize,
    own: OwnRecords,
    digest: Digest,
    bytes: usize,
    /// Changed records that `Node::poll_record` has not returned yet.
    changed: BTreeSet<(NodeId, RecordKey)>,
    /// Newly learned agents whose records are stored compressed, and have not been returned by
    /// `Node::poll_record` yet. Their keys are added to `changed` only when needed.
    unreported: BTreeSet<NodeId>,
    /// The decompressed records of the agent whose changes `Node::poll_record` is returning, cached
    /// so that they are not decompressed again for each change.
    reporting: Option<(NodeId, UnpackedRecords)>,
    synced: bool,
    tombstones: Tombstones,
    /// Agents that are known to be down. They are saved on disk with the catalog, so that after a
    /// restart without a network, this agent does not serve their instances as the last known
    /// healthy ones.
    down: BTreeSet<NodeId>,
    /// Counts the changes of `down`, so that such a change causes the catalog to be saved again.
    down_changes: u64,
    /// Counts the removals among the `down_changes`.
    returns: u64,
    proofs: Proofs,
    pub(crate) reader: Reader,
}

impl Catalog {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            sets: BTreeMap::new(),
            own: OwnRecords::default(),
            digest: Digest::default(),
            bytes: 0,
            changed: BTreeSet::new(),
            templates: Templates::default(),
            packed_from: PACKED_FROM_BYTES,
            unreported: BTreeSet::new(),
            reporting: None,
            synced: false,
            tombstones: Tombstones::default(),
            down: BTreeSet::new(),
            down_changes: 0,
            returns: 0,
            proofs: Proofs::default(),
            reader: permission::read_first_fields,
        }
    }

    // ---- reading ----

    /// The content of a record. If the owner's records are stored compressed, this call caches a
    /// decompressed copy of all of them until they change. [`Catalog::find`] avoids that memory
    /// cost.
    pub fn get(&self, owner: NodeId, key: &RecordKey) -> Option<&Body> {
        if self.is_visible(owner, key) { self.stored(owner, key) } else { None }
    }

    /// Like [`Catalog::get`], also for records that lookups do not show.
    fn stored(&self, owner: NodeId, key: &RecordKey) -> Option<&Body> {
        if owner == self.me
            && let Some(waiting) = self.own.waiting.get(key)
        {
            return waiting.as_ref();
        }
        self.sets.get(&owner)?.set().get(key)
    }

    /// Looks up the content of a record. Unlike `get`, it caches no decompressed records.
    pub fn find(&self, owner: NodeId, key: &RecordKey) -> Option<Body> {
        if !self.is_visible(owner, key) {
            return None;
        }
        match self.stored_packed(owner) {
            Some(all) => all.unpack().get(key).map(RecordRef::to_body),
            None => self.get(owner, key).cloned(),
        }
    }

    /// The records of an agent in compressed form, or `None` if they are not stored that way, or
    /// if any is withheld. They include the agent's credential and grants.
    pub fn packed(&self, owner: NodeId) -> Option<&PackedRecords> {
        if self.proofs.withheld.contains_key(&owner) { None } else { self.stored_packed(owner) }
    }

    fn stored_packed(&self, owner: NodeId) -> Option<&PackedRecords> {
        self.sets.get(&owner)?.packed()
    }

    pub(crate) fn has_owner(&self, owner: NodeId) -> bool {
        self.sets.contains_key(&owner)
    }

    pub(crate) fn is_down(&self, owner: NodeId) -> bool {
        self.down.contains(&owner)
    }

    /// Whether the rate limit still holds back changes of this agent's records from gossip. Local
    /// lookups see those changes already, but [`Catalog::digest`] does not.
    pub fn has_unpublished(&self) -> bool {
        !self.own.waiting.is_empty()
    }

    /// Whether changed records wait for [`Node::poll_record`](crate::Node::poll_record).
    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty() || !self.unreported.is_empty()
    }

    pub(crate) fn owner_count(&self) -> usize {
        self.sets.len()
    }

    /// The records of an agent, in no particular order. Like [`Catalog::get`], it caches a
    /// decompressed copy if they are stored compressed.
    pub fn records(&self, owner: NodeId) -> impl Iterator<Item = (&RecordKey, &Body)> {
        self.all_stored(owner).filter(move |(key, _)| self.is_visible(owner, key))
    }

    fn all_stored(&self, owner: NodeId) -> impl Iterator<Item = (&RecordKey, &Body)> {
        let waiting = if owner == self.me { Some(&self.own.waiting) } else { None };
        let is_replaced = move |key| waiting.is_some_and(|w| w.contains_key(key));
        let published = self.sets.get(&owner).into_iter().flat_map(|s| s.set().iter());
        let waiting = waiting.into_iter().flatten().filter_map(|(k, b)| Some((k, b.as_ref()?)));
        published.filter(move |(key, _)| !is_replaced(key)).chain(waiting)
    }

    /// The IDs of all owners of published records, including those that have since removed all of
    /// their records.
    pub fn owners(&self) -> impl Iterator<Item = NodeId> {
        self.sets.keys().copied()
    }

    /// Like [`Catalog::owners`], but continues behind `last`, for a pass in several steps.
    pub fn owners_after(&self, last: Option<NodeId>) -> impl Iterator<Item = NodeId> {
        self.sets_after(last).map(|(id, _)| *id)
    }

    fn sets_after(&self, last: Option<NodeId>) -> impl Iterator<Item = (&NodeId, &Replica)> {
        self.sets.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// Estimated memory of the published records in bytes, without compression.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The part of [`Catalog::bytes`] that counts against the [`quota`] of one owner.
    pub fn bytes_of(&self, owner: NodeId) -> usize {
        self.sets.get(&owner).map_or(0, Replica::bytes)
    }

    /// Estimated memory in bytes that registrations may still take. A sixteenth of `limit` is held
    /// back, because several agents may accept registrations at the same moment.
    pub(crate) const fn room(&self, limit: usize) -> usize {
        (limit - limit / 16).saturating_sub(self.bytes)
    }

    /// Whether this agent has compared its catalog with another agent's since it started. Until
    /// then, a service that is missing locally may still exist in the cluster.
    pub const fn is_synced(&self) -> bool {
        self.synced
    }

    /// Digest of all published records. Agents that agree have the same one.
    pub const fn digest(&self) -> u64 {
        self.digest.root()
    }

    /// The catalog's digest, with one hash per bucket of node IDs. Comparing the buckets tells two
    /// agents whose records they need to exchange. It covers the owners that [`Self::counts`].
    pub(crate) const fn buckets(&self) -> &Digest {
        match &self.proofs.digest {
            Some(signed) if self.proofs.is_enforced => signed,
            _ => &self.digest,
        }
    }

    pub(crate) fn top(&self, owner: NodeId) -> Top {
        self.sets.get(&owner).map(Replica::top).unwrap_or_default()
    }

    /// The version (change number and hash) of each owner's records, sorted by the owner's ID.
    /// The list begins behind the owner `last`.
    pub(crate) fn tops_after(&self, last: Option<NodeId>) -> impl Iterator<Item = (NodeId, Top)> {
        self.sets_after(last).map(|(id, s)| (*id, s.top()))
    }

    /// Takes the next changed record for `Node::poll_record`. With `only_own`, the records of other
    /// owners stay queued.
    pub(crate) fn next_change(&mut self, only_own: bool) -> Option<RecordChange> {
        let (owner, key) = if only_own {
            let first = (self.me, RecordKey::new(RecordKind(0), "").ok()?);
            let next = self.changed.range(first..).next().filter(|c| c.0 == self.me)?.clone();
            self.changed.take(&next)?
        } else {
            while self.changed.is_empty() {
                self.reporting = None;
                let owner = self.unreported.pop_first()?;
                let all = self.sets.get(&owner).into_iter().flat_map(Replica::entries);
                let visible = all.filter(|(key, _)| self.is_visible(owner, key));
                self.changed = visible.map(|(key, _)| (owner, key)).collect();
            }
            self.changed.pop_first()?
        };
        if self.reporting.as_ref().is_none_or(|(known, _)| *known != owner) {
            self.reporting = self.stored_packed(owner).map(|all| (owner, all.unpack()));
        }
        let body = match &self.reporting {
            _ if !self.is_visible(owner, &key) => None,
            Some((_, all)) => all.get(&key).map(RecordRef::to_body),
            None => self.get(owner, &key).cloned(),
        };
        Some(RecordChange { owner, key, body })
    }

    /// Offers the compressed records of each newly learned agent to `take` in one piece. If `take`
    /// returns `true`, [`Self::next_change`] does not report those records one by one.
    pub(crate) fn report_packed(&mut self, mut take: impl FnMut(NodeId, &PackedRecords) -> bool) {
        self.unreported.retain(|owner| {
            let packed = self.sets.get(owner).and_then(Replica::packed);
            self.proofs.withheld.contains_key(owner) || !packed.is_some_and(|all| take(*owner, all))
        });
    }

    // ---- changing ----

    /// Decompresses the records of `owner` if necessary, and applies `change` to them. Returns
    /// `false` if `change` refuses by returning `None`. See [`Self::change_replica`].
    fn change(
        &mut self,
        owner: NodeId,
        change: impl FnOnce(&mut Set) -> Option<Vec<RecordKey>>,
    ) -> bool {
        self.change_replica(owner, |set, _| set.as_plain(change))
    }

    /// Applies `change` to the records of an owner. `change` returns the keys that it has changed,
    /// or `None` if it has refused the change. In that case the result is `false`.
    ///
    /// Every write to `sets` goes through this function, which keeps the digest and the byte count
    /// equal to the sums over all sets, and queues the changed keys for the driver.
    fn change_replica(
        &mut self,
        owner: NodeId,
        change: impl FnOnce(&mut Replica, &mut Templates) -> Option<Vec<RecordKey>>,
    ) -> bool {
        self.reporting = None;
        let set = self.sets.entry(owner).or_default();
        let old = fingerprint(owner, set);
        let bytes = set.bytes();
        let changed = change(set, &mut self.templates);
        if bytes == 0 && set.bytes() > 0 && set.packed().is_some() {
            self.unreported.insert(owner);
        }
        let new = fingerprint(owner, set);
        self.bytes = self.bytes + set.bytes() - bytes;
        if changed.is_some() {
            self.tombstones.remove(owner);
        }
        if set.top().number == 0 {
            self.sets.remove(&owner);
        } else if new.is_none() && changed.is_some() {
            self.add_tombstone(owner);
        }
        old.into_iter().for_each(|f| self.digest.remove(f));
        new.into_iter().for_each(|f| self.digest.add(f));
        let is_changed = changed.is_some();
        if is_changed {
            self.proofs.remove(owner, old);
        }
        if !self.unreported.contains(&owner) {
            self.report(owner, changed.into_iter().flatten());
        }
        is_changed
    }

    /// Queues changed records for [`Self::next_change`].
    fn report(&mut self, owner: NodeId, keys: impl Iterator<Item = RecordKey>) {
        let changed = keys.filter(|key| !key.kind.is_permit()).map(|key| (owner, key));
        if self.changed.is_empty() {
            // Building a tree from sorted keys is much faster than inserting each.
            self.changed = changed.collect();
        } else {
            self.changed.extend(changed);
        }
    }

    pub(crate) fn set_down(&mut self, owner: NodeId, is_down: bool) {
        let has_changed = if is_down { self.down.insert(owner) } else { self.down.remove(&owner) };
        if has_changed && self.has_owner(owner) {
            self.down_changes += 1;
            self.returns += u64::from(!is_down);
        }
    }

    pub(crate) fn forget(&mut self, owner: NodeId) {
        self.down.remove(&owner);
        if self.sets.contains_key(&owner) {
            self.change_replica(owner, |set, _| {
                Some(core::mem::take(set).entries().into_iter().map(|(key, _)| key).collect())
            });
            self.withhold(owner, Withheld::default());
            self.unreported.remove(&owner);
        }
    }

    /// Marks the catalog as compared with that of another agent. The first call also drops the
    /// records of all owners that `keep` rejects.
    pub(crate) fn synced(&mut self, keep: impl Fn(NodeId) -> bool) {
        if !core::mem::replace(&mut self.synced, true) {
            let others: Vec<NodeId> = self.owners().filter(|id| !keep(*id)).collect();
            others.into_iter().for_each(|id| self.forget(id));
        }
    }

    /// Applies records that another agent has sent about `owner`, unless the catalog would then
    /// exceed `limit` bytes.
    ///
    /// `entries` are all of the owner's records if `whole` is set, and otherwise its latest
    /// changes. They are applied only if the result has the hash in `top`, so the copy is always a
    /// set that the owner has published. Other agents never change the content of this agent's own
    /// records.
    pub(crate) fn learn(
        &mut self,
        owner: NodeId,
        top: Top,
        whole: bool,
        entries: Vec<Entry>,
        limit: usize,
    ) -> Learned {
        let known = self.top(owner);
        if top <= known {
            return if top == known { Learned::Known } else { Learned::Outdated };
        }
        self.store(owner, top, whole, entries, limit)
    }

    /// Like [`Catalog::learn`], for records that are known to be news.
    fn store(
        &mut self,
        owner: NodeId,
        top: Top,
        whole: bool,
        entries: Vec<Entry>,
        limit: usize,
    ) -> Learned {
        if owner == self.me {
            // Others know a higher change number than this agent, probably from its earlier run. If
            // the records are the same, adopting that number is enough.
            if self.change(owner, |set| set.learn(top, false, Vec::new())) {
                return Learned::New;
            }
            self.own.dispute(top.number);
            return Learned::Disputed;
        }
        let known = self.sets.get(&owner);
        let replaced = if whole { known.map_or(0, Replica::bytes) } else { 0 };
        let kept = if whole { None } else { known };
        let fits = has_room(self.bytes - replaced, &entries, |_| None, limit)
            || kept.is_some_and(|set| has_room(self.bytes, &entries, set.finder(), limit));
        if !fits {
            return Learned::Full;
        }
        let packs = self.bytes >= self.packed_from.min(limit / PACKED_FROM_PART)
            && is_packable(owner, kept.map_or(0, Replica::bytes) + total_size(&entries));
        let is_complete = self.change_replica(owner, |set, templates| {
            if !packs {
                return set.as_plain(|set| set.learn(top, whole, entries));
            }
            let mut packed = core::mem::take(set).into_packed(templates);
            let changed = packed.learn(top, whole, &entries, templates);
            *set = Replica::Packed(packed);
            changed
        });
        if is_complete { Learned::New } else { Learned::Incomplete }
    }

    /// The messages that update an agent which has the records of `owner` up to the change number
    /// `after`: the later changes if they are known, or else all records.
    pub(crate) fn tell(&self, owner: NodeId, after: u64) -> Vec<Records> {
        let set = self.sets.get(&owner);
        let changes = if after > 0 { set.and_then(|s| s.changes(after)) } else { None };
        let whole = changes.is_none();
        let entries = changes.or_else(|| set.map(Replica::entries)).unwrap_or_default();
        let top = self.top(owner);
        let part = |entries| {
            let entries = BoundedVec::truncated(entries);
            Records { owner, top, whole, more: true, entries }
        };
        let mut parts = Vec::new();
        let mut next = Vec::new();
        let mut bytes = 0;
        for e in entries.into_iter().chain(self.signature_entry(owner)) {
            let size = own::encoded(&e);
            if bytes + size > PART_BYTES || next.len() == BoundedVec::<Entry, 4096>::MAX {
                parts.push(part(core::mem::take(&mut next)));
                bytes = 0;
            }
            bytes += size;
            next.push(e);
        }
        parts.push(Records { more: false, ..part(next) });
        parts
    }
}

/// Whether a catalog of `bytes` stays within `limit` after these entries are written. `old` looks
/// up the record that an entry replaces. Changes that do not grow the catalog, or that write only
/// records which the cluster itself needs, are always accepted.
fn has_room(
    bytes: usize,
    entries: &[Entry],
    old: impl Fn(&RecordKey) -> Option<Body>,
    limit: usize,
) -> bool {
    let mut more = 0;
    let mut less = 0;
    let mut is_needed = true;
    for (key, body) in entries {
        less += old(key).map_or(0, |old| size(key, &old));
        more += body.as_ref().map_or(0, |new| size(key, new));
        is_needed &= body.is_none() || key.kind.is_needed();
    }
    is_needed || more <= less || bytes + more - less <= limit
}

/// Maximum size of the entries in one message on a stream, in bytes. A larger entry gets a message
/// of its own.
const PART_BYTES: usize = 65_536;

/// The hash that an owner's records contribute to the catalog's digest. A removed shared record
/// (one that belongs to no agent) contributes nothing, because agents forget its tombstone at
/// different times.
fn fingerprint(owner: NodeId, set: &Replica) -> Option<Fingerprint> {
    let top = set.top();
    let is_tombstone = set.len() == 0 && is_shared(owner);
    if top.number == 0 || is_tombstone {
        return None;
    }
    Some(Fingerprint::of_records(owner, top.number, top.hash))
}

pub(crate) fn total_size(entries: &[Entry]) -> usize {
    entries.iter().filter_map(|(key, body)| Some(size(key, body.as_ref()?))).sum()
}

fn is_packable(owner: NodeId, bytes: usize) -> bool {
    !is_shared(owner) && bytes <= MAX_PACKED_BYTES
}

#[cfg(test)]
mod tests;
