//! Stores external nodes, which are registered in the catalog but run no agent, in the Raft log.
//! Agents answer reads from gossiped copies of these records.
//!
//! An agent bases a write on its copies, and sends them along. The write is applied only if none of
//! them is outdated. A copy that is newer than the log was written by gossip, before an upgrade or
//! by an older agent, and the log adopts it. A removed record leaves a tombstone, so that an old
//! copy of it is not adopted.
//!
//! The leader turns an [`ExternalChange`] into plain operations on internal records, which servers
//! of earlier versions can apply too. Only a transaction that also has KV operations puts the
//! change itself into the log. Every server then runs `plan` on it, so the behavior of `plan` must
//! never change.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::catalog::{self, Body, RecordKey, RecordKind, SharedRecord};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{
    keys::{Entry, Op, Table, Verb},
    own::Key,
};
use crate::encoding::{decode, decode_all, encode};

/// The key prefix of the records. The ID of a service or check begins with its node's name, so all
/// records of a node are adjacent.
pub(super) const RECORDS: &str = "external/";
/// The key prefix of an index by node ID, with an empty entry `ID/NAME` for each node that has an
/// ID.
const NODE_IDS: &str = "external-id/";
/// The key prefix of 256 guard entries, which detect concurrent writes. Each change of a node or
/// node ID rewrites the guard to which its name hashes. A write that depends on all records of a
/// node, or on all nodes with an ID, checks the guard's index and so fails if they have changed.
pub const GUARDS: &str = "external-guard/";
/// Approximate size limit, in bytes, of the records that the leader sends to an agent in one
/// response: a page of a listing, or a [`Verdict::Outdated`].
pub const PAGE_BYTES: usize = 256 << 10;
/// Maximum size of the records that the leader reads at once to check a client's change. An honest
/// client sends copies of these records, and its request cannot be larger.
const MAX_READ_BYTES: usize = 64 << 20;

/// A write of external nodes, services and checks that an agent sends to the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalChange {
    /// The agent's copies of all records that it has read or wants to write.
    pub seen: Vec<SharedRecord>,
    /// The writes, in order. Removing a node removes its services and checks, and removing a
    /// service removes its checks.
    pub writes: Vec<catalog::Entry>,
    /// The agent's wall clock, in milliseconds since 1970.
    pub now_ms: u64,
    /// Tombstones to drop.
    pub forget: Vec<RecordKey>,
}

/// The name of [`ExternalChange`] in version 0.7.
pub use ExternalChange as Change;

/// The result of an [`ExternalChange`], which the leader returns to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The change was applied. Has the new version number, and each changed record with whether it
    /// still exists.
    Written(u64, Vec<(RecordKey, bool)>),
    /// The change was refused, because the agent's copies were outdated. Has the current records.
    Outdated(Vec<SharedRecord>),
}

impl ExternalChange {
    /// A change that the log answers with [`Verdict::Outdated`] and its records with these `keys`.
    ///
    /// Its copies have the number 0 and an empty body, which no record has. The log never adopts
    /// such a copy, even if it has forgotten the record's tombstone by then.
    #[doc(hidden)]
    pub fn outdated(keys: Vec<RecordKey>, now_ms: u64) -> Self {
        let body = Body::new(Vec::new()).ok();
        let copy = |key| SharedRecord { key, number: 0, body: body.clone() };
        Self { seen: keys.into_iter().map(copy).collect(), now_ms, ..Self::default() }
    }
}

/// About how many records an encoded [`ExternalChange`] visits. A removal looks at all records
/// of its node, of which at most `most` are counted.
pub(crate) fn cost(own: &Table, change: &[u8], most: usize) -> usize {
    let Some(change) = decode_all::<ExternalChange>(change) else { return 0 };
    let removals = change.writes.iter().filter(|(_, body)| body.is_none());
    let nodes = BTreeSet::from_iter(removals.map(|(key, _)| node_of(key)));
    let stored =
        nodes.iter().flat_map(|node| own.entries_below(format!("{RECORDS}{node}\0").into()));
    change.seen.len() + change.writes.len() + change.forget.len() + stored.take(most).count()
}

fn place(key: &RecordKey) -> Key {
    format!("{RECORDS}{}\0{}", key.id(), key.kind.0).into()
}

pub(super) fn record(place: &str, entry: &Entry) -> Option<SharedRecord> {
    let (id, kind) = place.strip_prefix(RECORDS)?.rsplit_once('\0')?;
    let key = RecordKey::new(RecordKind(kind.parse().ok()?), id).ok()?;
    Some(SharedRecord { key, number: entry.flags, body: decode(&entry.value)? })
}

fn stored(own: &Table, key: &RecordKey) -> SharedRecord {
    let place = place(key);
    let found = own.get(&place).and_then(|entry| record(&place, entry));
    found.unwrap_or_else(|| SharedRecord { key: key.clone(), number: 0, body: None })
}

/// The name of a stored node or service, which is the first field of its record.
pub(super) fn stored_name(own: &Table, kind: RecordKind, id: &str) -> Option<String> {
    decode(&stored(own, &RecordKey::new(kind, id).ok()?).body?)
}

/// Whether an external node, or one of these checks on it, was deregistered and has left a
/// tombstone.
pub(crate) fn has_removed<'a>(
    own: &Table,
    node: &str,
    checks: impl Iterator<Item = &'a String>,
) -> bool {
    // No record has a longer ID, and the leader asks too often to copy long texts.
    if node.len() > RecordKey::MAX_ID {
        return false;
    }
    let checks = checks.filter(|id| id.len() <= RecordKey::MAX_ID);
    let node = node.to_ascii_lowercase();
    let checks = checks.map(|id| RecordKey::new(RecordKind::CHECK, &format!("{node}\0{id}")));
    let mut all = checks.chain([RecordKey::new(RecordKind::NODE, &node)]).flatten();
    all.any(|key| own.get(&place(&key)).is_some() && stored(own, &key).body.is_none())
}

/// The first records of `all` that fit into `PAGE_BYTES`. The very first is included whatever its
/// size.
fn limited(all: impl Iterator<Item = SharedRecord>) -> Vec<SharedRecord> {
    let mut bytes = 0;
    all.take_while(|r| {
        let has_room = bytes < PAGE_BYTES;
        bytes += r.size();
        has_room
    })
    .collect()
}

/// The next page of records and tombstones after the key `after`. Empty at the end.
pub(crate) fn page(own: &Table, after: Option<&RecordKey>) -> Vec<SharedRecord> {
    let all = own.behind(after.map_or_else(|| RECORDS.into(), place));
    limited(all.map_while(|(place, entry)| record(place, entry)))
}

/// The records with these keys. `None` if their bodies exceed [`MAX_READ_BYTES`].
pub(crate) fn read(own: &Table, keys: &[RecordKey]) -> Option<Vec<SharedRecord>> {
    let mut room = MAX_READ_BYTES;
    let mut records = Vec::new();
    for key in keys {
        let record = stored(own, key);
        room = room.checked_sub(record.body.as_deref().map_or(0, <[u8]>::len))?;
        records.push(record);
    }
    Some(records)
}

/// The ID that an encoded record has as its second field: a node's node ID, or a check's service
/// ID.
pub(super) fn reference(body: Option<&Body>) -> String {
    body.and_then(|body| decode::<(String, String)>(body)).unwrap_or_default().1
}

/// The node ID in a record, if it is a node that has one.
fn node_id(key: &RecordKey, body: Option<&Body>) -> Option<String> {
    if key.kind != RecordKind::NODE {
        return None;
    }
    let id = reference(body).to_ascii_lowercase();
    if id.is_empty() { None } else { Some(id) }
}

fn node_of(key: &RecordKey) -> &str {
    key.id().split('\0').next().unwrap_or_default()
}

fn guard(name: &str) -> Key {
    format!("{GUARDS}{:02x}", SipHasher13::new().hash(name.as_bytes()) as u8).into()
}

/// The stored records of external nodes, overlaid with those writes of an [`ExternalChange`] that
/// have been processed so far.
struct Overlay<'a> {
    own: &'a Table,
    /// The agent's copies of records that are newer than the stored ones, and will replace them.
    adopted: BTreeMap<RecordKey, SharedRecord>,
    written: BTreeMap<RecordKey, Option<Body>>,
    /// The keys on which the change depends. Its transaction fails if one of them is modified
    /// before the transaction is applied.
    read: BTreeSet<Key>,
    /// The records of which the agent has an outdated copy.
    outdated: Vec<RecordKey>,
    /// The node IDs that the writes take, in order.
    claimed: Vec<String>,
    /// What a removal may take along, by node. Without this index, a change that removes each
    /// service of a node would scan the node once per service.
    dependents: BTreeMap<String, Dependents>,
}

/// The services and checks of one node.
#[derive(Default)]
struct Dependents {
    /// Whether the stored records are included, and not only those of the change.
    has_stored: bool,
    services: Vec<RecordKey>,
    /// The checks by the ID of their service. A check that has moved to another service is also
    /// still listed under the former service.
    checks: BTreeMap<String, Vec<RecordKey>>,
}

impl Dependents {
    fn add(&mut self, key: &RecordKey, body: Option<&Body>) {
        match key.kind {
            _ if body.is_none() => {}
            RecordKind::SERVICE => self.services.push(key.clone()),
            RecordKind::CHECK => self.checks.entry(reference(body)).or_default().push(key.clone()),
            _ => {}
        }
    }
}

impl<'a> Overlay<'a> {
    const fn new(own: &'a Table) -> Self {
        Self {
            own,
            adopted: BTreeMap::new(),
            written: BTreeMap::new(),
            read: BTreeSet::new(),
            outdated: Vec::new(),
            claimed: Vec::new(),
            dependents: BTreeMap::new(),
        }
    }

    fn dependents_of(&mut self, node: &str) -> &mut Dependents {
        self.dependents.entry(node.to_owned()).or_default()
    }

    fn write(&mut self, key: &RecordKey, body: Option<&Body>) {
        match body {
            Some(_) => self.dependents_of(node_of(key)).add(key, body),
            None => self.remove_below(key),
        }
        self.written.insert(key.clone(), body.cloned());
    }

    fn before(&self, key: &RecordKey) -> SharedRecord {
        self.adopted.get(key).cloned().unwrap_or_else(|| stored(self.own, key))
    }

    fn body(&self, key: &RecordKey) -> Option<Body> {
        self.written.get(key).cloned().unwrap_or_else(|| self.before(key).body)
    }

    fn compare(&mut self, copy: &SharedRecord) {
        self.read.insert(place(&copy.key));
        let stored = stored(self.own, &copy.key);
        let is_placeholder = copy.number == 0 && copy.body.as_deref().is_some_and(<[u8]>::is_empty);
        if copy.supersedes(&stored) && !is_placeholder {
            self.adopted.insert(copy.key.clone(), copy.clone());
            self.dependents_of(node_of(&copy.key)).add(&copy.key, copy.body.as_ref());
        } else if copy.body != stored.body {
            self.outdated.push(stored.key);
        }
    }

    fn claim(&mut self, id: String) {
        self.read.insert(guard(&id));
        self.claimed.push(id);
    }

    /// The first page of the records that the agent has missed. Besides outdated copies, these are
    /// the unseen nodes with a claimed ID, because the node that takes an ID replaces them.
    ///
    /// A change can claim one ID many times, so only the records of that page are loaded.
    fn missed(&self, seen: &[SharedRecord]) -> Vec<SharedRecord> {
        let seen = BTreeSet::from_iter(seen.iter().map(|copy| &copy.key));
        let mut unseen = BTreeMap::new();
        for id in BTreeSet::from_iter(&self.claimed) {
            let prefix = format!("{NODE_IDS}{id}/");
            let names = self.own.tree(&prefix).map(|(place, _)| &place[prefix.len()..]);
            let holders = names.filter_map(|name| RecordKey::new(RecordKind::NODE, name).ok());
            unseen.insert(id, Vec::from_iter(holders.filter(|key| !seen.contains(key))));
        }
        let holders = self.claimed.iter().flat_map(|id| &unseen[id]);
        limited(self.outdated.iter().chain(holders).map(|key| stored(self.own, key)))
    }

    /// Removes the services and checks of a node, or the checks of a service. They are looked up
    /// here, because the agent may not know all of them.
    fn remove_below(&mut self, key: &RecordKey) {
        let (node, service) = match (key.kind, key.id().split_once('\0')) {
            (RecordKind::NODE, _) => (key.id(), None),
            (RecordKind::SERVICE, Some((node, service))) => (node, Some(service)),
            _ => return,
        };
        self.read.insert(guard(node));
        let own = self.own;
        let known = self.dependents_of(node);
        if !known.has_stored {
            known.has_stored = true;
            let prefix = format!("{RECORDS}{node}\0");
            let stored = own.tree(&prefix).filter_map(|(place, entry)| record(place, entry));
            for record in stored.filter(|record| node_of(&record.key) == node) {
                known.add(&record.key, record.body.as_ref());
            }
        }
        let candidates = match service {
            Some(service) => known.checks.remove(service).unwrap_or_default(),
            None => {
                let checks = std::mem::take(&mut known.checks).into_values().flatten();
                checks.chain(known.services.drain(..)).collect()
            }
        };
        let below =
            candidates.into_iter().filter(|key| match (key.kind, service, self.body(key)) {
                (RecordKind::SERVICE | RecordKind::CHECK, None, Some(_)) => true,
                (RecordKind::CHECK, Some(service), Some(body)) => reference(Some(&body)) == service,
                _ => false,
            });
        let removals = Vec::from_iter(below.map(|key| (key, None)));
        self.written.extend(removals);
    }
}

/// Plans a change of external nodes: returns the operations on internal records, and the result for
/// the agent. The operations fail if another write first changes a record that they depend on.
pub(crate) fn plan(own: &Table, change: &ExternalChange) -> (Vec<Op>, Verdict) {
    let mut all = Overlay::new(own);
    change.seen.iter().for_each(|copy| all.compare(copy));
    for (key, body) in &change.writes {
        if let Some(id) = node_id(key, body.as_ref())
            && node_id(key, all.body(key).as_ref()).as_ref() != Some(&id)
        {
            all.claim(id);
        }
        all.write(key, body.as_ref());
    }
    let missed = all.missed(&change.seen);
    if !missed.is_empty() {
        return (Vec::new(), Verdict::Outdated(missed));
    }
    conclude(all, change)
}

/// Plans the writes of a snapshot restore. Unlike other writes they cannot be refused, because they
/// do not depend on what the agent has seen.
pub(super) fn plan_restore(own: &Table, change: &ExternalChange) -> Vec<Op> {
    let mut all = Overlay::new(own);
    for (key, body) in &change.writes {
        all.write(key, body.as_ref());
    }
    conclude(all, change).0
}

/// Numbers the records that `change` has written to `all`, and turns them into operations.
fn conclude(mut all: Overlay<'_>, change: &ExternalChange) -> (Vec<Op>, Verdict) {
    let own = all.own;
    let mut written = std::mem::take(&mut all.written);
    written.retain(|key, body| all.before(key).body != *body);
    let stored = written.keys().map(|key| all.before(key).number);
    let last = stored.chain(change.seen.iter().map(|copy| copy.number)).max().unwrap_or(0);
    let number = SharedRecord::next_number(last, change.now_ms);
    let changed = written.iter().map(|(key, body)| (key.clone(), body.is_some())).collect();
    let Overlay { adopted: mut records, mut read, .. } = all;
    records.extend(
        written.into_iter().map(|(k, body)| (k.clone(), SharedRecord { key: k, number, body })),
    );
    let is_tombstone = |key: &&RecordKey| self::stored(own, key).body.is_none();
    let forgotten = Vec::from_iter(change.forget.iter().filter(is_tombstone).map(place));
    read.extend(forgotten.iter().cloned());
    let mut writes =
        Vec::from_iter(forgotten.into_iter().map(|key| Op { key, verb: Verb::Delete }));
    writes.extend(operations(own, records.into_values()));
    let unchanged = |key: Key| {
        let verb = own.get(&key).map_or(Verb::CheckNotExists, |e| Verb::CheckIndex(e.modify_index));
        Op { key, verb }
    };
    let mut ops = Vec::new();
    if !writes.is_empty() {
        ops.extend(read.into_iter().map(unchanged));
    }
    ops.extend(writes);
    (ops, Verdict::Written(number, changed))
}

/// The operations that store these records, update the index by node ID, and rewrite the guard
/// entries by which concurrent writes to the same nodes detect the conflict.
fn operations(own: &Table, records: impl Iterator<Item = SharedRecord>) -> Vec<Op> {
    let mut ops = Vec::new();
    let mut guards = BTreeSet::new();
    let empty = || Verb::Set(Bytes::new(), 0);
    for SharedRecord { key, number, body } in records {
        let [old, new] = [&stored(own, &key).body, &body].map(|body| node_id(&key, body.as_ref()));
        for (id, verb) in [(&old, Verb::Delete), (&new, empty())] {
            if old != new
                && let Some(id) = id
            {
                ops.push(Op { key: format!("{NODE_IDS}{id}/{}", key.id()).into(), verb });
                guards.insert(guard(id));
            }
        }
        guards.insert(guard(node_of(&key)));
        ops.push(Op { key: place(&key), verb: Verb::Set(encode(&body).into(), number) });
    }
    // Concurrent writes detect a conflict by the modify index of these guard entries. Delete each
    // one first, because writing the same value again would not raise that index.
    let rewrite = |key: Key| [Verb::Delete, empty()].map(|verb| Op { key: key.clone(), verb });
    ops.extend(guards.into_iter().flat_map(rewrite));
    ops
}
