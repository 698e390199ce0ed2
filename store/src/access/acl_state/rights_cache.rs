//! Caches the merged rules for each combination of policies and identities. A full cache evicts
//! entries at random. Entries of deleted tokens thus disappear over time, and a working set that
//! exceeds the cache still gets some hits.

use std::{collections::BTreeMap, sync::Arc};

use siphasher::sip::SipHasher13;

use super::Rights;

/// Maximum size of the rules of all entries as text, in bytes.
const MAX_BYTES: usize = 32 << 20;
/// Estimated overhead of a cache entry, and of each policy or identity in it, in bytes.
const OVERHEAD_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct RightsCache {
    entries: BTreeMap<Arc<[String]>, Arc<Rights>>,
    /// The keys of the entries, with their sizes.
    sizes: Vec<(Arc<[String]>, usize)>,
    bytes: usize,
    /// Number of insertions so far.
    pub(super) inserted: u64,
}

impl RightsCache {
    pub(super) fn get(&self, names: &[String]) -> Option<Arc<Rights>> {
        self.entries.get(names).cloned()
    }

    /// Caches the merged rules for the grants `names`, which must not be cached yet. `policy_bytes`
    /// is the size of the rule texts of their policies.
    pub(super) fn insert(&mut self, names: Vec<String>, rights: Arc<Rights>, policy_bytes: usize) {
        let name_bytes: usize = names.iter().map(|name| name.len() + OVERHEAD_BYTES).sum();
        let bytes = OVERHEAD_BYTES + name_bytes + policy_bytes;
        self.inserted += 1;
        while self.bytes + bytes > MAX_BYTES && !self.sizes.is_empty() {
            let random = SipHasher13::new_with_keys(self.inserted, self.bytes as u64).hash(&[]);
            let (names, freed) =
                self.sizes.swap_remove((random % self.sizes.len() as u64) as usize);
            self.entries.remove(&names);
            self.bytes -= freed;
        }
        let names: Arc<[String]> = names.into();
        self.bytes += bytes;
        self.sizes.push((Arc::clone(&names), bytes));
        self.entries.insert(names, rights);
        debug_assert_eq!(self.entries.len(), self.sizes.len(), "each entry is inserted once");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_stays_within_its_size_and_keeps_most_hits() {
        let mut cache = RightsCache::default();
        let mut misses = |count: usize| {
            let before = cache.inserted;
            for names in (0..count).map(|n| vec![format!("{n:04}")]) {
                if cache.get(&names).is_none() {
                    cache.insert(names, Arc::default(), MAX_BYTES / 128 - 2 * OVERHEAD_BYTES - 4);
                }
            }
            assert_eq!((cache.entries.len(), cache.bytes), (128, MAX_BYTES));
            cache.inserted - before
        };
        assert_eq!([misses(128), misses(128), misses(129)], [128, 0, 1]);
        assert!((1..32).contains(&misses(129)));
    }
}
