//! The local replica of one owner's catalog records: a plain [`Set`], or a compressed ("packed")
//! one.

use alloc::{boxed::Box, vec::Vec};

use once_cell::race::OnceBox;

use super::{
    Body, Entry, RecordKey, Top,
    packed::{PackedRecords, RecordRef, Templates},
    set::{Set, hash_of},
};

/// A `PackedSet` remembers the keys of its last change only if there are at most this many. After a
/// larger change, agents that missed it are sent all records.
const MAX_REMEMBERED: usize = 64;

#[derive(Debug)]
pub(super) enum Replica {
    Plain(Set),
    Packed(PackedSet),
}

/// A [`Set`] of records in compressed form. It remembers only its last change, so an agent that has
/// missed more than one change is sent all records.
#[derive(Debug, Default)]
pub(super) struct PackedSet {
    top: Top,
    pub(super) records: PackedRecords,
    /// The change number before the last change, and the postcard-encoded keys that the last change
    /// touched.
    last: (u64, Box<[u8]>),
    /// An unpacked copy, made on demand for methods that return references, such as `Catalog::get`.
    /// The agent avoids those methods to save memory.
    pub(super) unpacked: OnceBox<Set>,
}

impl PackedSet {
    /// The caller must have verified that `records` have the hash in `top`.
    pub(super) fn new(top: Top, records: PackedRecords) -> Self {
        Self { top, records, last: (top.number, Box::default()), unpacked: OnceBox::new() }
    }

    fn unpack(&self) -> Set {
        let mut set = Set::default();
        set.learn(self.top, true, self.records.unpack().entries());
        set
    }

    /// Applies changes or a whole set, with the same results as [`Set::learn`].
    ///
    /// The stored records and `entries` are both sorted by key, so one pass merges them and updates
    /// the hash. The set is replaced only if that hash equals the owner's.
    pub(super) fn learn(
        &mut self,
        top: Top,
        whole: bool,
        entries: &[Entry],
        templates: &mut Templates,
    ) -> Option<Vec<RecordKey>> {
        if !entries.is_sorted_by(|a, b| a.0 < b.0) {
            return None;
        }
        let unpacked = self.records.unpack();
        let mut known = unpacked.iter().peekable();
        let mut records = Vec::with_capacity(known.len() + entries.len());
        let mut changed = Vec::with_capacity(entries.len());
        let mut hash = self.top.hash;
        for entry in entries.iter().map(Some).chain([None]) {
            let place = entry.map(|(key, _)| (key.kind, key.id()));
            while let Some(other) = known.next_if(|r| place.is_none_or(|p| (r.kind, r.id) < p)) {
                if whole {
                    hash = hash.wrapping_sub(hash_of(other));
                    changed.push(other.to_key());
                } else {
                    records.push(other);
                }
            }
            let Some((key, body)) = entry else { break };
            let old = known.next_if(|r| Some((r.kind, r.id)) == place);
            let new = body.as_ref().map(|body| RecordRef::new(key, body));
            if old != new {
                let [old, new] = [old, new].map(|r| r.map_or(0, hash_of));
                hash = hash.wrapping_sub(old).wrapping_add(new);
                changed.push(key.clone());
            }
            records.extend(new);
        }
        if hash != top.hash {
            return None;
        }
        let before = self.top.number;
        *self = Self::new(top, self.records.repack(&unpacked, &records, templates));
        if before > 0
            && changed.len() <= MAX_REMEMBERED
            && let Ok(keys) = postcard::to_allocvec(&changed)
        {
            self.last = (before, keys[..].into());
        }
        Some(changed)
    }

    fn changes(&self, after: u64) -> Option<Vec<Entry>> {
        if after == self.top.number {
            return Some(Vec::new());
        }
        if after != self.last.0 {
            return None;
        }
        let keys: Vec<RecordKey> = postcard::from_bytes(&self.last.1).ok()?;
        let all = self.records.unpack();
        Some(keys.iter().map(|key| (key.clone(), all.get(key).map(RecordRef::to_body))).collect())
    }
}

impl Default for Replica {
    fn default() -> Self {
        Self::Plain(Set::default())
    }
}

impl Replica {
    pub(super) const fn top(&self) -> Top {
        match self {
            Self::Plain(set) => set.top(),
            Self::Packed(set) => set.top,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.packed().map_or_else(|| self.set().len(), PackedRecords::len)
    }

    pub(super) fn bytes(&self) -> usize {
        self.packed().map_or_else(|| self.set().bytes(), PackedRecords::bytes)
    }

    pub(super) const fn packed(&self) -> Option<&PackedRecords> {
        match self {
            Self::Plain(_) => None,
            Self::Packed(set) => Some(&set.records),
        }
    }

    /// The records in plain form. Packed records are unpacked and cached, so they take the memory
    /// of both forms until they change.
    pub(super) fn set(&self) -> &Set {
        match self {
            Self::Plain(set) => set,
            Self::Packed(set) => set.unpacked.get_or_init(|| Box::new(set.unpack())),
        }
    }

    /// Converts the replica to plain form, and applies `change`.
    pub(super) fn as_plain<T>(&mut self, change: impl FnOnce(&mut Set) -> T) -> T {
        let mut set = match core::mem::take(self) {
            Self::Plain(set) => set,
            Self::Packed(set) => set.unpack(),
        };
        let result = change(&mut set);
        *self = Self::Plain(set);
        result
    }

    pub(super) fn into_packed(self, templates: &mut Templates) -> PackedSet {
        match self {
            Self::Packed(set) => set,
            Self::Plain(set) => {
                let all: Vec<_> = set.iter().map(|(key, body)| RecordRef::new(key, body)).collect();
                PackedSet::new(set.top(), PackedRecords::new(&all, templates))
            }
        }
    }

    /// Returns a lookup function that unpacks the records only once, however often it is called.
    pub(super) fn finder(&self) -> impl Fn(&RecordKey) -> Option<Body> {
        let unpacked = self.packed().map(PackedRecords::unpack);
        move |key| match &unpacked {
            Some(all) => all.get(key).map(RecordRef::to_body),
            None => self.set().get(key).cloned(),
        }
    }

    /// All records, sorted by key.
    pub(super) fn entries(&self) -> Vec<Entry> {
        match self {
            Self::Plain(set) => set.iter().map(|(k, b)| (k.clone(), Some(b.clone()))).collect(),
            Self::Packed(set) => set.records.unpack().entries(),
        }
    }

    /// The records that were written or removed after the change number `after`. `None` if this
    /// replica no longer knows those changes.
    pub(super) fn changes(&self, after: u64) -> Option<Vec<Entry>> {
        match self {
            Self::Plain(set) => Some(set.changes(after)?.into_iter().map(|c| c.1).collect()),
            Self::Packed(set) => set.changes(after),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_packed_set_remembers_only_a_small_change() {
        for (count, is_remembered) in [(MAX_REMEMBERED, true), (MAX_REMEMBERED + 1, false)] {
            let mut set = PackedSet::default();
            let mut templates = Templates::default();
            for number in [1, 2] {
                let key = |id| RecordKey::service(&format!("{id:03}")).unwrap();
                let body = Body::new(vec![number]).ok();
                let all = Vec::from_iter((0..count).map(|id| (key(id), body.clone())));
                set.learn(Top::of(number.into(), &all), true, &all, &mut templates).unwrap();
            }
            assert_eq!(set.changes(1).is_some(), is_remembered, "{count} records");
        }
    }

    proptest! {
        #[test]
        fn a_packed_set_learns_and_tells_what_a_plain_one_does(
            steps in prop::collection::vec((0u8..4, 0u8..8, 0u8..4), 1..60),
        ) {
            let mut owner = Replica::default();
            let mut plain = Set::default();
            let mut packed = PackedSet::default();
            let mut templates = Templates::default();
            for (number, (how, id, body)) in (1..).zip(steps) {
                let key = RecordKey::service(&format!("web-{id}")).unwrap();
                let change = vec![(key, (body > 0).then(|| Body::new(vec![body; 9]).unwrap()))];
                owner.as_plain(|set| set.publish(number, change.clone()));
                if how == 0 {
                    continue;
                }
                let top = owner.top();
                let whole = how == 1;
                let mut behind = plain.clone();
                let entries = if whole { owner.entries() } else { change };
                let found = packed.learn(top, whole, &entries, &mut templates);
                let mut wanted = plain.learn(top, whole, entries);
                wanted.iter_mut().for_each(|keys| keys.sort());
                prop_assert_eq!(&found, &wanted);
                prop_assert!(packed.unpack().iter().eq(plain.iter()));
                prop_assert_eq!(packed.records.bytes(), plain.bytes());
                if found.is_some() && behind.top().number > 0 {
                    let told = packed.changes(behind.top().number).unwrap();
                    prop_assert!(behind.learn(top, false, told).is_some());
                }
            }
        }
    }
}
