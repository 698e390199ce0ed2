//! A sorted map for keys that are spread evenly, such as IDs and hashes.
//!
//! The first bits of a key select its part, and each part is a short sorted vector. That needs less
//! memory and fewer memory accesses than a tree. IDs that were numbered by hand all fall into one
//! part, where an insertion takes linear time.

use alloc::vec::Vec;

use crate::identity::NodeId;

/// Every part of a `List` is split in two when the parts have more than this many entries on
/// average.
const SPLIT_THRESHOLD: usize = 16;

/// The key of a [`List`].
pub(super) trait Key: Copy + Ord {
    /// The key's first 32 bits. A greater key never has a smaller head.
    fn head(self) -> u32;
}

impl Key for NodeId {
    fn head(self) -> u32 {
        let [a, b, c, d, ..] = *self.as_bytes();
        u32::from_be_bytes([a, b, c, d])
    }
}

/// The key of the name index: the hash of a name, and a member with that name.
impl Key for (u32, NodeId) {
    fn head(self) -> u32 {
        self.0
    }
}

#[derive(Debug)]
pub(super) struct List<K, V> {
    /// The entries, split by the first bits of their keys. The number of parts is a power of two.
    parts: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The index of the part that holds keys whose first 32 bits are `head`, among `parts` parts.
const fn part_of(head: u32, parts: usize) -> usize {
    ((head as u64 * parts as u64) >> u32::BITS) as usize
}

/// Makes room for one more element. Doubling would leave up to half of the memory unused.
pub(super) fn reserve_one<T>(list: &mut Vec<T>) {
    if list.len() == list.capacity() {
        list.reserve_exact(list.len() / 8 + 2);
    }
}

impl<K: Key, V> List<K, V> {
    pub(super) fn new() -> Self {
        Self { parts: alloc::vec![Vec::new()], len: 0 }
    }

    /// The index of a key's part, and the result of a binary search for the key in that part.
    fn find(&self, key: K) -> (usize, Result<usize, usize>) {
        let n = part_of(key.head(), self.parts.len());
        (n, self.parts[n].binary_search_by_key(&key, |entry| entry.0))
    }

    pub(super) fn get(&self, key: K) -> Option<&V> {
        let (n, at) = self.find(key);
        Some(&self.parts[n][at.ok()?].1)
    }

    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let (n, at) = self.find(key);
        Some(&mut self.parts[n][at.ok()?].1)
    }

    /// The value of this key. `new` makes it if there is none.
    pub(super) fn get_or_insert(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if self.len > SPLIT_THRESHOLD * self.parts.len() {
            self.halve();
        }
        let (n, at) = self.find(key);
        let part = &mut self.parts[n];
        let at = at.unwrap_or_else(|at| {
            reserve_one(part);
            part.insert(at, (key, new()));
            self.len += 1;
            at
        });
        &mut part[at].1
    }

    fn halve(&mut self) {
        debug_assert!(self.parts.len().is_power_of_two());
        let number = 2 * self.parts.len();
        for mut first in core::mem::replace(&mut self.parts, Vec::with_capacity(number)) {
            let stays = |entry: &(K, V)| part_of(entry.0.head(), number).is_multiple_of(2);
            let second = first.split_off(first.partition_point(stays));
            first.shrink_to_fit();
            self.parts.extend([first, second]);
        }
    }

    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let (n, at) = self.find(key);
        let (_, value) = self.parts[n].remove(at.ok()?);
        self.len -= 1;
        Some(value)
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// All values, in the order of their keys.
    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.parts.iter().flatten().map(|(_, value)| value)
    }

    /// The keys whose first 32 bits are `head`, in order.
    pub(super) fn with_head(&self, head: u32) -> impl Iterator<Item = K> {
        let part = &self.parts[part_of(head, self.parts.len())];
        part.iter().map(|entry| entry.0).filter(move |key| key.head() == head)
    }

    /// All entries in key order, starting after `key` and wrapping around at the end.
    pub(super) fn ring(&self, key: K) -> impl Iterator<Item = &(K, V)> {
        let (n, at) = self.find(key);
        let (before, after) = self.parts[n].split_at(at.map_or_else(|at| at, |at| at + 1));
        let others = self.parts[n + 1..].iter().chain(&self.parts[..n]).flatten();
        after.iter().chain(others).chain(before)
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Random keys. Their first 32 bits are either arbitrary, or one of a few values that many keys
    /// share.
    fn key() -> impl Strategy<Value = (u32, NodeId)> {
        let head = prop_oneof![any::<u32>(), 0u32..3, Just(u32::MAX)];
        (head, 0u8..20).prop_map(|(head, n)| (head, NodeId::from_bytes([n; 16])))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn it_does_what_a_map_does(steps in prop::collection::vec((key(), 0u8..5), 0..400)) {
            let mut list = List::new();
            let mut map = BTreeMap::new();
            for (n, (key, what)) in steps.into_iter().enumerate() {
                if what == 0 {
                    prop_assert_eq!(list.remove(key), map.remove(&key));
                } else {
                    prop_assert_eq!(list.get_or_insert(key, || n), map.entry(key).or_insert(n));
                }
                prop_assert_eq!((list.get(key), list.len()), (map.get(&key), map.len()));
                prop_assert!(list.values().eq(map.values()));
                let same = map.keys().copied().filter(|other| other.0 == key.0);
                prop_assert!(list.with_head(key.0).eq(same));
                let ring = map.keys().filter(|k| **k > key).chain(map.range(..=key).map(|e| e.0));
                prop_assert!(list.ring(key).map(|entry| &entry.0).eq(ring));
            }
        }
    }
}
