//! The local copy of the catalog records of one owner, usually the agent that registered them.
//!
//! The owner numbers its changes. Each change comes with a hash of the whole set after it, and a
//! copy accepts the change only if the result has that hash. So a copy is always a set that the
//! owner has published, and a missed change is detected when the next one arrives.

use alloc::{
    collections::{
        BTreeMap, BTreeSet,
        btree_map::Entry::{Occupied, Vacant},
    },
    vec::Vec,
};
use core::hash::Hasher;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{
    key::{Body, RecordKey},
    packed::RecordRef,
};

/// Maximum number of tombstones (keys of removed records) in one set. They are kept so that the
/// removals can be sent to agents that missed them.
pub(super) const REMOVED_KEPT: usize = 64;
/// Memory that a record takes besides its ID and content, in bytes.
pub(super) const OVERHEAD: usize = 128;

/// A record to write, or to remove (`None`).
pub type Entry = (RecordKey, Option<Body>);

/// The version of the records that one agent owns: the number of its newest change, and their hash.
/// Two versions have the same number only if two processes write under that agent's ID. The higher
/// hash then wins.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Top {
    /// The number of the change. 0: the owner has never published anything.
    pub number: u64,
    /// Hash of all of the owner's records after the change.
    #[serde(with = "postcard::fixint::le")]
    pub hash: u64,
}

impl Top {
    /// Computes the version of a set that consists of exactly `records` after the change `number`.
    pub fn of(number: u64, records: &[Entry]) -> Self {
        Self { number, hash: Set::default().hash_after(records) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Stored {
    /// The change number at which this copy stored the record. It can be higher than that of the
    /// change which wrote the record, if several changes arrived together.
    number: u64,
    body: Body,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Set {
    top: Top,
    /// The changes after this number are known individually. An agent that is further behind needs
    /// the whole set.
    since: u64,
    records: BTreeMap<RecordKey, Stored>,
    /// The keys of removed records, each with the number of the change that removed it.
    removed: BTreeMap<RecordKey, u64>,
    bytes: usize,
}

fn hash(key: &RecordKey, body: &Body) -> u64 {
    hash_of(RecordRef::new(key, body))
}

pub(super) fn hash_of(RecordRef { kind, id, body }: RecordRef<'_>) -> u64 {
    let mut h = SipHasher13::new_with_keys(0x71_75_6f_72_61_74_65, 6);
    h.write(&[kind.0]);
    h.write(id.as_bytes());
    h.write(&[0xff]);
    h.write(body);
    h.finish()
}

/// Estimated memory that a record takes, in bytes.
pub(super) fn size(key: &RecordKey, body: &Body) -> usize {
    OVERHEAD + key.id().len() + body.len()
}

impl Set {
    pub(super) const fn top(&self) -> Top {
        self.top
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// Estimated memory in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, key: &RecordKey) -> Option<&Body> {
        self.records.get(key).map(|s| &s.body)
    }

    /// All records, sorted by key.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&RecordKey, &Body)> {
        self.records.iter().map(|(key, s)| (key, &s.body))
    }

    /// The hash that the set would have after these changes. `changes` must not repeat a key.
    fn hash_after(&self, changes: &[Entry]) -> u64 {
        changes.iter().fold(self.top.hash, |sum, (key, body)| {
            let old = self.get(key).map_or(0, |b| hash(key, b));
            let new = body.as_ref().map_or(0, |b| hash(key, b));
            sum.wrapping_sub(old).wrapping_add(new)
        })
    }

    /// The changes that turn this set into one with these records only.
    pub(super) fn replacing(&self, mut records: Vec<Entry>) -> Vec<Entry> {
        let named: BTreeSet<&RecordKey> = records.iter().map(|e| &e.0).collect();
        let others = self.records.keys().filter(|key| !named.contains(key));
        let others: Vec<Entry> = others.map(|key| (key.clone(), None)).collect();
        records.extend(others);
        records
    }

    /// Applies changes that this agent makes itself, as the change with this number.
    pub(super) fn publish(&mut self, number: u64, changes: Vec<Entry>) {
        let top = Top { number, hash: self.hash_after(&changes) };
        self.take(top, changes);
    }

    /// Applies received `entries`: changed records, or with `whole` all records. Returns the keys
    /// that have changed. Returns `None` and changes nothing if the entries are unsorted, or if the
    /// result would not have the hash in `top`.
    pub(super) fn learn(
        &mut self,
        top: Top,
        whole: bool,
        entries: Vec<Entry>,
    ) -> Option<Vec<RecordKey>> {
        if !entries.is_sorted_by(|a, b| a.0 < b.0) {
            return None;
        }
        let changes = if whole { self.replacing(entries) } else { entries };
        if self.hash_after(&changes) != top.hash {
            return None;
        }
        let changed = self.take(top, changes);
        if whole {
            self.forget_history();
        }
        Some(changed)
    }

    fn take(&mut self, top: Top, changes: Vec<Entry>) -> Vec<RecordKey> {
        self.top = top;
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        for (key, body) in changes {
            let added = body.as_ref().map_or(0, |body| size(&key, body));
            let new = body.map(|body| Stored { number: top.number, body });
            // One search for each record, because a change can have thousands.
            let old = match (self.records.entry(key.clone()), new) {
                (Vacant(_), None) => continue,
                (Occupied(old), Some(new)) if old.get().body == new.body => continue,
                (Occupied(mut old), Some(new)) => Some(old.insert(new)),
                (Vacant(place), Some(new)) => {
                    place.insert(new);
                    self.removed.remove(&key);
                    None
                }
                (Occupied(old), None) => {
                    removed.push((key.clone(), top.number));
                    Some(old.remove())
                }
            };
            self.bytes = self.bytes + added - old.map_or(0, |old| size(&key, &old.body));
            changed.push(key);
        }
        if self.removed.len() + removed.len() > REMOVED_KEPT {
            self.forget_history();
        } else {
            self.removed.extend(removed);
        }
        changed
    }

    /// Forgets the individual changes so far. Agents that lack one of them are sent the whole set.
    pub(super) fn forget_history(&mut self) {
        self.since = self.top.number;
        self.removed.clear();
    }

    /// The changes after the number `after`, sorted by key, each with its number. `None` if they
    /// are not known individually, so that the whole set must be sent.
    pub(super) fn changes(&self, after: u64) -> Option<Vec<(u64, Entry)>> {
        if after < self.since || after > self.top.number {
            return None;
        }
        let written = self.records.iter().filter(|(_, s)| s.number > after);
        let written = written.map(|(k, s)| (s.number, (k.clone(), Some(s.body.clone()))));
        let removed = self.removed.iter().filter(|(_, n)| **n > after);
        let removed = removed.map(|(k, n)| (*n, (k.clone(), None)));
        let mut all: Vec<(u64, Entry)> = written.chain(removed).collect();
        all.sort_by(|a, b| a.1.0.cmp(&b.1.0));
        Some(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;
    use proptest::prelude::*;

    fn key(n: u8) -> RecordKey {
        RecordKey::service(&alloc::format!("{n}")).unwrap()
    }

    fn entry(n: u8, body: u8) -> Entry {
        (key(n), (body > 0).then(|| Body::new(vec![body]).unwrap()))
    }

    fn plain(changes: Vec<(u64, Entry)>) -> Vec<Entry> {
        changes.into_iter().map(|c| c.1).collect()
    }

    #[test]
    fn a_copy_that_missed_a_change_refuses_the_next_one() {
        let mut owner = Set::default();
        let mut copy = Set::default();
        owner.publish(1, vec![entry(1, 1), entry(2, 1)]);
        assert_eq!(copy.learn(owner.top(), false, vec![entry(2, 1)]), None);
        assert_eq!(copy, Set::default());
        owner.publish(2, vec![entry(3, 1)]);
        owner.publish(3, vec![entry(2, 0)]);
        assert_eq!(copy.learn(owner.top(), false, vec![entry(2, 0)]), None);
        let all = plain(owner.changes(0).unwrap());
        assert_eq!(copy.learn(owner.top(), false, all), Some(vec![key(1), key(3)]));
        assert!(copy.iter().eq(owner.iter()));
    }

    /// A copy that receives all records as of change 3 never learns of a record that was removed
    /// before then. It could not pass on that removal, so it must not offer the changes since 2.
    #[test]
    fn a_copy_that_took_the_whole_set_cannot_tell_earlier_changes() {
        let all = vec![entry(1, 1)];
        let mut copy = Set::default();
        copy.learn(Top::of(3, &all), true, all).unwrap();
        assert_eq!((copy.changes(2), copy.changes(3)), (None, Some(vec![])));
    }

    #[test]
    fn only_a_limited_number_of_removals_is_remembered() {
        let mut set = Set::default();
        let kept = REMOVED_KEPT as u8;
        set.publish(1, (0..=kept).map(|n| entry(n, 1)).collect());
        set.publish(2, (0..kept).map(|n| entry(n, 0)).collect());
        assert_eq!(set.changes(1).unwrap().len(), REMOVED_KEPT);
        set.publish(3, vec![entry(kept, 0)]);
        assert_eq!((set.changes(1), set.removed.len()), (None, 0));
    }

    proptest! {
        /// Whichever changes, deltas or whole sets a copy receives, it equals a set that the owner
        /// has published, and can bring other copies up to date.
        #[test]
        fn a_copy_is_always_a_set_that_the_owner_published(
            steps in prop::collection::vec((0u8..5, 0u8..6, 0u8..4), 1..200),
        ) {
            let mut owner = Set::default();
            let mut copies = [Set::default(), Set::default()];
            let mut published = vec![owner.clone()];
            for (what, n, body) in steps {
                match what {
                    0 | 1 => {
                        owner.publish(owner.top().number + 1, vec![entry(n, body)]);
                        published.push(owner.clone());
                    }
                    _ => {
                        let (a, b) = copies.split_at_mut(1);
                        let (to, from) = match what {
                            2 => (&mut a[0], &owner),
                            3 => (&mut b[0], &a[0]),
                            _ => (&mut b[0], &owner),
                        };
                        if from.top() > to.top() {
                            let old = to.clone();
                            let known = from.changes(to.top().number).map(plain);
                            let learned = known.and_then(|c| to.learn(from.top(), false, c));
                            if learned.is_none() {
                                prop_assert_eq!(&old, &*to);
                                let all = from.iter().map(|(k, b)| (k.clone(), Some(b.clone())));
                                prop_assert!(to.learn(from.top(), true, all.collect()).is_some());
                            }
                            prop_assert!(to.iter().eq(from.iter()));
                        }
                    }
                }
                for c in &copies {
                    let same = published.iter().find(|p| p.top() == c.top());
                    prop_assert!(same.is_some_and(|p| p.iter().eq(c.iter())));
                    prop_assert_eq!(c.bytes(), c.iter().map(|(k, b)| size(k, b)).sum::<usize>());
                }
            }
        }
    }
}
