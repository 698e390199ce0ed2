//! Updates that wait to be gossiped. There is one queue for members and one for events.
//!
//! Updates that were sent least go first. Among those, the newest goes first, and repeats take
//! turns.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};

/// Maximum number of updates that are considered for one datagram.
const MAX_SCANNED: usize = 64;
/// Minimum size of an encoded update in bytes. A datagram with less room is full.
const MIN_UPDATE_BYTES: usize = 40;

/// How often an update was sent, and its position among those that were sent as often.
type Place = (u32, i64);

/// A queue with at most one update per key. A newer one replaces an older one.
#[derive(Debug)]
pub(crate) struct Queue<K> {
    places: BTreeMap<K, Place>,
    /// The encoded messages.
    order: BTreeMap<Place, (K, Arc<[u8]>)>,
    pushed: i64,
    /// Whether an update has been added since this node last sent gossip from this queue.
    pub(crate) has_news: bool,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self { places: BTreeMap::new(), order: BTreeMap::new(), pushed: 0, has_news: false }
    }
}

impl<K: Copy + Ord> Queue<K> {
    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// Adds an update. If the queue is full, the update that was sent most has to go, and `false`
    /// is returned.
    pub(crate) fn push(&mut self, key: K, message: Arc<[u8]>, limit: usize) -> bool {
        self.pushed += 1;
        let place = (0, -self.pushed);
        if let Some(older) = self.places.insert(key, place) {
            self.order.remove(&older);
        }
        let has_room = self.order.len() < limit;
        if !has_room && let Some((_, (most_sent, _))) = self.order.pop_last() {
            self.places.remove(&most_sent);
        }
        self.order.insert(place, (key, message));
        debug_assert_eq!(self.places.len(), self.order.len());
        self.has_news = true;
        has_room
    }

    /// Removes an update that is no longer true.
    pub(crate) fn remove(&mut self, key: K) -> bool {
        self.places.remove(&key).is_some_and(|place| self.order.remove(&place).is_some())
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The lowest transmission count among the queued updates. `None` if the queue is empty.
    pub(crate) fn least_sent(&self) -> Option<u32> {
        self.order.first_key_value().map(|(place, _)| place.0)
    }

    /// Counts receiving an update as one transmission, but only after this node has sent it `min`
    /// times itself.
    pub(crate) fn received(&mut self, key: K, min: u32, limit: u32) {
        if self.places.get(&key).is_some_and(|place| place.0 >= min) {
            self.count_sent(key, limit);
        }
    }

    fn count_sent(&mut self, key: K, limit: u32) {
        let Some(place) = self.places.get_mut(&key) else { return };
        match self.order.remove(place) {
            Some(update) if place.0 + 1 < limit => {
                self.pushed += 1;
                *place = (place.0 + 1, self.pushed);
                self.order.insert(*place, update);
            }
            _ => drop(self.places.remove(&key)),
        }
    }

    /// Appends the updates that fit into `room` bytes, except the one with the key `skip`. Each is
    /// sent at most `limit` times.
    pub(crate) fn fill(&mut self, skip: Option<K>, room: usize, limit: u32, out: &mut Vec<u8>) {
        self.fill_with(skip, room, limit, out, |_, _, message, out| out.extend_from_slice(message));
    }

    /// Like [`Self::fill`], but `write` appends each update, and may shorten it. It gets the key,
    /// how often the update was sent, and the message.
    pub(crate) fn fill_with(
        &mut self,
        skip: Option<K>,
        room: usize,
        limit: u32,
        out: &mut Vec<u8>,
        write: impl Fn(K, u32, &[u8], &mut Vec<u8>),
    ) {
        let end = out.len() + room;
        let mut taken = Vec::with_capacity(self.len().min(room / MIN_UPDATE_BYTES));
        for ((sent, _), (key, message)) in self.order.iter().take(MAX_SCANNED) {
            if out.len() + MIN_UPDATE_BYTES > end {
                break;
            }
            if Some(*key) != skip && out.len() + message.len() <= end {
                write(*key, *sent, message, out);
                taken.push(*key);
            }
        }
        taken.into_iter().for_each(|key| self.count_sent(key, limit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIZE: usize = 50;

    fn push(q: &mut Queue<u8>, key: u8, limit: usize) -> bool {
        q.push(key, Arc::from([key; SIZE]), limit)
    }

    /// Fills a datagram that has room for `n` updates, and returns their keys.
    fn sent(q: &mut Queue<u8>, skip: u8, n: usize, limit: u32) -> Vec<u8> {
        let mut out = Vec::new();
        q.fill(Some(skip), n * SIZE, limit, &mut out);
        out.chunks(SIZE).map(|u| u[0]).collect()
    }

    #[test]
    fn least_sent_updates_go_first_and_new_ones_before_all() {
        let mut q = Queue::default();
        (1..=3).for_each(|n| assert!(push(&mut q, n, 9)));
        assert_eq!(sent(&mut q, 0, 1, 9), [3]);
        assert_eq!(sent(&mut q, 0, 2, 9), [2, 1]);
        push(&mut q, 4, 9);
        assert_eq!(sent(&mut q, 0, 2, 9), [4, 3]);
        push(&mut q, 2, 9);
        assert_eq!(sent(&mut q, 0, 1, 9), [2], "a newer update counts from zero");
        assert_eq!(sent(&mut q, 1, 1, 9), [4], "no member needs updates about itself");
    }

    #[test]
    fn a_full_queue_drops_the_update_that_was_sent_most() {
        let mut q = Queue::default();
        (1..=3).for_each(|n| assert!(push(&mut q, n, 3)));
        sent(&mut q, 0, 1, 9);
        assert!(!push(&mut q, 4, 3));
        assert_eq!(sent(&mut q, 0, 9, 9), [4, 2, 1]);
        assert!(push(&mut q, 4, 3), "it replaces the older update");
    }

    #[test]
    fn an_update_is_removed_once() {
        let mut q = Queue::default();
        (1..=2).for_each(|n| assert!(push(&mut q, n, 9)));
        assert_eq!([q.remove(1), q.remove(1)], [true, false]);
        assert_eq!(sent(&mut q, 0, 9, 9), [2]);
    }

    proptest! {
        /// Compares the queue to a map from keys to the number of times each update was sent.
        #[test]
        fn every_update_is_sent_as_often_as_the_limit_says(
            steps in prop::collection::vec((0u8..4, 0u8..12), 0..200),
        ) {
            let limit = 5;
            let min = 2;
            let mut q = Queue::default();
            let mut model: BTreeMap<u8, u32> = BTreeMap::new();
            for (what, n) in steps {
                match what {
                    0 => {
                        push(&mut q, n, 100);
                        model.insert(n, 0);
                    }
                    1 => {
                        q.received(n, min, limit);
                        model.entry(n).and_modify(|s| *s += u32::from(*s >= min));
                    }
                    _ => {
                        let least = model.iter().filter(|(m, _)| **m != n).map(|x| *x.1).min();
                        for (k, m) in sent(&mut q, n, usize::from(what), limit).iter().enumerate() {
                            prop_assert_ne!(*m, n);
                            let s = model.get_mut(m).unwrap();
                            if k == 0 {
                                prop_assert_eq!(Some(*s), least);
                            }
                            *s += 1;
                        }
                    }
                }
                model.retain(|_, s| *s < limit);
                prop_assert_eq!(q.len(), model.len());
                prop_assert_eq!(q.least_sent(), model.values().copied().min());
            }
        }
    }
}
