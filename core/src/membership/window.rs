//! The most recent events, so that each of them is handled once.

use alloc::collections::BTreeMap;
use core::hash::Hasher;
use siphasher::sip::SipHasher13;

use crate::user::{EVENT_WINDOW, EventId};

/// Identifies a user event by its Lamport time and ID. Older events sort first.
pub(crate) type EventKey = (u64, EventId);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    Never,
    Before,
    /// The event is older than all in the full window, so it may or may not have been seen.
    TooOld,
}

/// The newest [`EVENT_WINDOW`] items. Two windows that received the same items hold the same ones,
/// in whatever order they came. An item that fell out never comes back, since the oldest time only
/// rises.
#[derive(Debug)]
pub(crate) struct Window<T> {
    items: BTreeMap<EventKey, T>,
    digest: u64,
}

impl<T> Default for Window<T> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), digest: 0 }
    }
}

fn hash(key: &EventKey) -> u64 {
    let mut h = SipHasher13::new_with_keys(0x71_75_6f_72_61_74_65, 7);
    h.write(&key.0.to_le_bytes());
    h.write(key.1.as_bytes());
    h.finish()
}

impl<T> Window<T> {
    pub(crate) fn seen(&self, key: &EventKey) -> Seen {
        let is_full = self.items.len() >= EVENT_WINDOW;
        match self.items.first_key_value() {
            _ if self.items.contains_key(key) => Seen::Before,
            Some((oldest, _)) if is_full && key < oldest => Seen::TooOld,
            _ => Seen::Never,
        }
    }

    pub(crate) fn insert(&mut self, key: EventKey, item: T) {
        if self.items.insert(key, item).is_none() {
            self.digest = self.digest.wrapping_add(hash(&key));
        }
        if self.items.len() > EVENT_WINDOW
            && let Some((old, _)) = self.items.pop_first()
        {
            self.digest = self.digest.wrapping_sub(hash(&old));
        }
    }

    pub(crate) fn get(&self, key: &EventKey) -> Option<&T> {
        self.items.get(key)
    }

    /// Removes an item. The window then has room again, also for an item that fell out earlier.
    pub(crate) fn remove(&mut self, key: &EventKey) {
        if self.items.remove(key).is_some() {
            self.digest = self.digest.wrapping_sub(hash(key));
        }
    }

    /// A hash of the keys in the window, independent of their order of arrival. 0 if the window is
    /// empty.
    pub(crate) const fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&EventKey, &T)> {
        self.items.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::{collections::BTreeSet, vec::Vec};
    use proptest::prelude::*;

    proptest! {
        /// The same items in any order, with repeats, give the same window, and none is new twice.
        #[test]
        fn windows_converge_and_take_nothing_twice(
            mut all in proptest::collection::vec((0u64..400, any::<u8>()), 0..700),
            seed in any::<u64>(),
        ) {
            let take = |all: &[(u64, u8)]| {
                let mut w = Window::default();
                let mut new = BTreeSet::new();
                for (time, n) in all {
                    let key = (*time, EventId::from_bytes([*n; 16]));
                    if w.seen(&key) == Seen::Never {
                        assert!(new.insert(key), "twice");
                        w.insert(key, ());
                    }
                }
                assert!(w.iter().len() <= EVENT_WINDOW);
                (w.digest(), w.iter().map(|(k, ())| *k).collect::<Vec<_>>())
            };
            let first = take(&all);
            let n = all.len().max(1);
            for i in 0..all.len() {
                all.swap(i, (seed.wrapping_mul(i as u64 + 1) >> 7) as usize % n);
            }
            all.extend_from_within(..);
            prop_assert_eq!(take(&all), first);
        }
    }
}
