//! A cache that does not thrash. When it is full, only idle entries make room for new ones. So a
//! working set that is too large keeps the hits that it has, and a scan evicts nothing that is in
//! use.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// Shortest time between two searches for idle entries.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Shortest time between two warnings about a full cache.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The limits of a cache.
#[derive(Debug)]
pub struct Capacity {
    /// Maximum number of entries.
    pub entries: usize,
    /// Maximum total size of the entries, in bytes.
    pub bytes: usize,
    /// Time without use after which an entry may be evicted from a full cache.
    pub idle: Duration,
    /// What the cache holds, for the warning that it is full.
    pub what: &'static str,
    /// How a full cache affects the user, for the warning that it is full.
    pub consequence: &'static str,
}

#[derive(Debug)]
struct Slot<V> {
    value: V,
    bytes: usize,
    used: Instant,
}

/// A map with a [`Capacity`]. When it is full, it evicts idle entries or refuses new ones.
#[derive(Debug)]
pub struct BoundedCache<K, V> {
    capacity: &'static Capacity,
    slots: BTreeMap<K, Slot<V>>,
    bytes: usize,
    swept: Option<Instant>,
    warned: Option<Instant>,
}

/// Whether `last` is unset or at least `interval` ago. If so, sets `last` to the current time.
fn is_due(last: &mut Option<Instant>, interval: Duration) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= interval);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

impl<K: Ord, V> BoundedCache<K, V> {
    /// An empty cache.
    pub const fn new(capacity: &'static Capacity) -> Self {
        Self { capacity, slots: BTreeMap::new(), bytes: 0, swept: None, warned: None }
    }

    /// Looks up an entry and marks it as used, which protects it from eviction.
    pub fn get(&mut self, key: &K) -> Option<&V> {
        let slot = self.slots.get_mut(key)?;
        slot.used = Instant::now();
        Some(&slot.value)
    }

    /// Adds or replaces an entry of size `bytes`, and returns whether it fits. The key's previous
    /// value is removed in either case.
    pub fn insert(&mut self, key: K, value: V, bytes: usize) -> bool {
        self.bytes -= self.slots.remove(&key).map_or(0, |old| old.bytes);
        let fits = bytes <= self.capacity.bytes && self.make_room(bytes);
        if fits {
            self.bytes += bytes;
            self.slots.insert(key, Slot { value, bytes, used: Instant::now() });
        }
        debug_assert!(self.bytes <= self.capacity.bytes);
        fits
    }

    fn make_room(&mut self, more: usize) -> bool {
        let Capacity { entries, bytes, idle, what, consequence } = self.capacity;
        let has_room = |cache: &Self| cache.slots.len() < *entries && cache.bytes + more <= *bytes;
        if !has_room(self) && is_due(&mut self.swept, SWEEP_INTERVAL) {
            self.slots.retain(|_, slot| slot.used.elapsed() < *idle);
            self.bytes = self.slots.values().map(|slot| slot.bytes).sum();
        }
        if !has_room(self) && is_due(&mut self.warned, WARNING_INTERVAL) {
            let count = self.slots.len();
            tracing::warn!(
                subject = %what, %count,
                "cache is full: {what} entries={count} ({consequence})"
            );
        }
        has_room(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Duration = Duration::from_secs(10);
    const SMALL: Capacity =
        Capacity { entries: 4, bytes: 100, idle: IDLE, what: "", consequence: "" };

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_keeps_what_is_in_use() {
        let mut cache = BoundedCache::new(&SMALL);
        for round in 0..5 {
            let mut is_hit = |key: &u8| {
                let is_hit = cache.get(key).is_some();
                assert!(is_hit || cache.insert(*key, (), 1) == (*key < 4));
                is_hit
            };
            let hits = (0..5).filter(|key| is_hit(key)).count();
            assert_eq!(hits, if round == 0 { 0 } else { 4 });
            tokio::time::advance(IDLE / 2).await;
        }
        cache.get(&0);
        tokio::time::advance(IDLE / 2).await;
        assert!(cache.insert(4, (), 1), "the others are idle");
        assert_eq!(Vec::from_iter(cache.slots.keys().copied()), [0, 4]);
    }

    #[test]
    fn the_bytes_of_all_entries_count() {
        let mut cache = BoundedCache::new(&SMALL);
        assert!(cache.insert(0, "a", 60) && cache.insert(1, "b", 40));
        assert!(!cache.insert(2, "c", 1));
        assert!(cache.insert(0, "d", 59) && cache.insert(2, "c", 1));
        assert!(!cache.insert(0, "e", 60));
        assert_eq!(cache.get(&0), None, "an outdated value does not stay");
    }
}
