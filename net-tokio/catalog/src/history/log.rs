//! The latest changes, in the order of their times.
//!
//! Agents notice a change at slightly different times, but two agents that know the same changes
//! must have the same log. So if consecutive entries give a node or record the same state, only the
//! earlier one is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hasher as _,
    task::Waker,
};

use quorate_core::{EventId, NodeId, catalog::Body};
use siphasher::sip::SipHasher13;

use super::{Change, Key, NodeState, What};

/// Approximate limit on the memory of the log. The oldest changes make room for new ones.
const MAX_BYTES: usize = 15 << 20;
/// Bytes that a change takes besides its content.
const OVERHEAD: usize = 400;
/// Agents compare their logs in time slots of this many seconds.
pub const STEP: u64 = 10;

/// A check that fails within this many seconds of its node's return is attributed to the node's
/// outage.
const REJOIN_SECONDS: u64 = 60;

/// A time range in seconds since 1970. The start is included, and the end is not.
pub type Span = (u64, u64);

type Entry<'a> = (&'a Key, &'a Change);

/// The lowest possible key at the time `at`, as a bound for range queries.
fn first(at: u64) -> Key {
    Key { at, what: What::Event(EventId::from_bytes([0; 16])), node: NodeId::from_bytes([0; 16]) }
}

/// The latest changes of nodes, records and the leader, and user events, ordered by time.
#[derive(Clone, Debug, Default)]
pub struct Log {
    changes: BTreeMap<Key, Change>,
    /// An index of `changes` by what has changed, and then by time.
    times: BTreeSet<(What, NodeId, u64)>,
    /// The sum of the hashes of all changes in each time slot of [`STEP`] seconds.
    sums: BTreeMap<u64, u64>,
    bytes: usize,
    /// The time from which the log is complete, in seconds since 1970.
    pub since: u64,
    /// Whether old changes were removed to make room.
    is_full: bool,
    /// The current Raft leader, encoded as in a [`Change`].
    pub leader: Option<Body>,
    /// When the agent first knew all members and services after its start, in seconds since 1970.
    pub ready: Option<u64>,
    /// The time up to which the agent's previous run has recorded changes, in seconds since 1970.
    /// Changes from then until `ready` were missed.
    pub gap: Option<u64>,
    /// Whether the log is saved to a history file, rather than kept only in memory.
    pub is_saved: bool,
    /// The entries that are not yet written to the history file. `None` removes an entry.
    pub news: Vec<(Key, Option<Change>)>,
    /// Wakes the task that writes `news` to the history file.
    pub saver: Option<Waker>,
}

fn hash(key: &Key, change: &Change) -> u64 {
    let mut h = SipHasher13::new();
    h.write(&postcard::to_allocvec(&(key, &change.after)).unwrap_or_default());
    h.finish()
}

fn size(change: &Change) -> usize {
    // Only `after` counts, because `before` usually shares its memory with the `after` of an
    // earlier change.
    OVERHEAD + change.after.as_ref().map_or(0, |body| body.len())
}

impl Change {
    /// The approximate memory that the change takes in a log if it has come from another agent, and
    /// so shares nothing with earlier changes.
    pub fn unshared_size(&self) -> usize {
        size(self) + self.before.as_ref().map_or(0, |body| body.len())
    }
}

/// Whether an encoded [`NodeState`] is that of a failed node. `None` if the body is missing or is
/// no node state.
fn has_failed(body: &Option<Body>) -> Option<bool> {
    Some(NodeState::decode(body.as_ref()?)?.has_failed)
}

impl Log {
    /// Records a change, unless it only repeats the last known state. Several changes of the same
    /// node or record within one second are merged into one entry.
    pub fn add(&mut self, key: Key, mut change: Change) {
        let last = self.changes_of(&key.what, key.node).next_back().map(|(_, last)| &last.after);
        if change.before == change.after || last == Some(&change.after) {
            return;
        }
        if let Some(earlier) = self.changes.get(&key) {
            change.before = earlier.before.clone();
            // Two changes in the same second have cancelled each other out.
            if change.before == change.after {
                return self.remove(&key);
            }
        }
        self.put(key, change);
        self.make_room();
    }

    fn make_room(&mut self) {
        while self.bytes > MAX_BYTES {
            let Some(oldest) = self.changes.keys().next().cloned() else { break };
            self.since = oldest.at + 1;
            self.is_full = true;
            self.take(&oldest);
        }
    }

    /// The changes of one node, record or other subject, the oldest first.
    fn changes_of(&self, what: &What, node: NodeId) -> impl DoubleEndedIterator<Item = Entry<'_>> {
        let of = |at| (what.clone(), node, at);
        let times = self.times.range(of(0)..=of(u64::MAX)).cloned();
        times.filter_map(|(what, node, at)| self.changes.get_key_value(&Key { at, what, node }))
    }

    /// When the current failure of a node began, in seconds since 1970. 0 if the log has no such
    /// failure.
    pub fn failed_since(&self, node: NodeId) -> u64 {
        let latest = self.changes_of(&What::Node, node).rev();
        let failed = latest.take_while(|(_, change)| has_failed(&change.after) == Some(true));
        failed.last().map_or(0, |(key, _)| key.at)
    }

    /// If the node came back from an outage within a minute before or after the time `second`,
    /// returns when that outage began. Both times are in seconds since 1970.
    pub fn away_before(&self, node: NodeId, second: u64) -> Option<u64> {
        let is_up = |body| has_failed(body) == Some(false);
        let changes = self.changes_of(&What::Node, node).rev();
        let changes = changes.map(|(key, c)| (key.at, is_up(&c.before), is_up(&c.after)));
        let mut changes = changes.skip_while(|(at, was_up, is_up)| {
            let is_too_late = *at > second + REJOIN_SECONDS;
            let came_back = !*was_up && *is_up;
            is_too_late || (*at + REJOIN_SECONDS >= second && !came_back)
        });
        let (at, was_up, is_up) = changes.next()?;
        let is_return = at + REJOIN_SECONDS >= second && !was_up && is_up;
        if !is_return {
            return None;
        }
        let away = changes.take_while(|(_, _, is_up)| !is_up);
        away.map(|(at, ..)| at).last()
    }

    /// Adds or replaces a change.
    pub fn put(&mut self, key: Key, change: Change) {
        self.take(&key);
        self.note(&key, Some(&change));
        let sum = self.sums.entry(key.at / STEP).or_default();
        *sum = sum.wrapping_add(hash(&key, &change));
        self.bytes += size(&change);
        self.times.insert((key.what.clone(), key.node, key.at));
        self.changes.insert(key, change);
    }

    fn take(&mut self, key: &Key) {
        let Some(change) = self.changes.remove(key) else { return };
        self.times.remove(&(key.what.clone(), key.node, key.at));
        let step = key.at / STEP;
        let left = self.sums.get(&step).map(|sum| sum.wrapping_sub(hash(key, &change)));
        match left {
            Some(0) | None => drop(self.sums.remove(&step)),
            Some(left) => drop(self.sums.insert(step, left)),
        }
        self.bytes -= size(&change);
    }

    /// Removes a change.
    pub fn remove(&mut self, key: &Key) {
        self.take(key);
        self.note(key, None);
    }

    fn note(&mut self, key: &Key, change: Option<&Change>) {
        if self.is_saved {
            self.news.push((key.clone(), change.cloned()));
            self.saver.iter().for_each(Waker::wake_by_ref);
        }
    }

    /// Removes the changes of one node or record that only repeat the state of the previous change.
    fn tidy(&mut self, what: &What, node: NodeId) {
        let all: Vec<_> = self.changes_of(what, node).collect();
        let runs = all.chunk_by(|(_, a), (_, b)| a.after == b.after);
        let repeated: Vec<_> =
            runs.flat_map(|run| &run[1..]).map(|&(key, _)| key.clone()).collect();
        repeated.iter().for_each(|key| self.remove(key));
    }

    /// The changes in a span, the oldest first.
    pub fn within(&self, (from, to): Span) -> impl DoubleEndedIterator<Item = (&Key, &Change)> {
        self.changes.range(first(from)..first(to.max(from)))
    }

    /// A checksum of the changes in a span, with which two agents compare their logs. Both ends
    /// must be multiples of `STEP`.
    pub fn sum(&self, (from, to): Span) -> u64 {
        let sums = self.sums.range(from / STEP..to.max(from) / STEP);
        sums.fold(0, |all, (_, sum)| all.wrapping_add(*sum))
    }

    /// The earliest time for which to ask other agents for changes. Changes that were dropped for
    /// lack of room are not fetched again.
    pub fn wanted(&self) -> u64 {
        if self.is_full { self.since.next_multiple_of(STEP) } else { 0 }
    }

    /// The span in which this agent has recorded no changes, because it was not running.
    pub fn gap(&self) -> Span {
        self.gap.zip(self.ready).unwrap_or_default()
    }

    /// Replaces the changes in a span with `new` from another agent, except those that `keeps`
    /// selects. `since` is the time from which that agent's log is complete.
    pub fn adopt(
        &mut self,
        span: Span,
        since: u64,
        new: Vec<(Key, Change)>,
        keeps: impl Fn(&Key) -> bool,
    ) {
        if !self.is_full && since > 0 {
            self.since = self.since.min(since.max(span.0));
        }
        let old = self.within(span).map(|(key, _)| key.clone()).filter(|key| !keeps(key));
        let old: Vec<Key> = old.collect();
        let about = old.iter().chain(new.iter().map(|(key, _)| key));
        let about: BTreeSet<_> = about.map(|key| (key.what.clone(), key.node)).collect();
        let known: BTreeSet<&Key> = new.iter().map(|(key, _)| key).collect();
        old.iter().filter(|key| !known.contains(key)).for_each(|key| self.remove(key));
        for (key, change) in new {
            if self.changes.get(&key) != Some(&change) {
                self.put(key, change);
            }
        }
        about.iter().for_each(|(what, node)| self.tidy(what, *node));
        self.make_room();
    }

    /// All changes, to save them.
    pub fn all(&self) -> impl Iterator<Item = (&Key, &Change)> {
        self.changes.iter()
    }

    /// The approximate size in memory.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_core::{Record, catalog::RecordKey};

    use super::*;
    use crate::history::encode;

    fn key(at: u64, id: u8) -> Key {
        let what = What::Record(RecordKey::check(&id.to_string()).unwrap());
        Key { at, what, node: NodeId::from_bytes([1; 16]) }
    }

    fn state(value: u8) -> Option<Body> {
        (value > 0).then(|| Body::new(vec![value]).unwrap())
    }

    fn log(seen: &[(u64, u8, u8)]) -> Log {
        let mut log = Log::default();
        let mut last = BTreeMap::new();
        for (at, id, value) in seen {
            let before = last.insert(id, *value).unwrap_or(0);
            log.add(key(*at, *id), Change { before: state(before), after: state(*value) });
        }
        log
    }

    fn shown(log: &Log) -> Vec<(u64, Option<u8>)> {
        log.all().map(|(key, change)| (key.at, change.after.as_ref().map(|b| b[0]))).collect()
    }

    #[test]
    fn what_says_nothing_new_is_left_out() {
        let seen = [(1, 1, 5), (2, 1, 5), (3, 1, 6), (3, 1, 7), (4, 1, 0), (5, 1, 8), (5, 1, 0)];
        let log = log(&seen);
        assert_eq!(shown(&log), [(1, Some(5)), (3, Some(7)), (4, None)]);
        assert_eq!(log.within((3, 4)).next().unwrap().1.before, state(5));
    }

    #[test]
    fn the_absence_before_a_return_is_found() {
        let node = NodeId::from_bytes([7; 16]);
        let name = quorate_core::Name::new("n").unwrap();
        let record = Record::of_client(node, name, ([127, 0, 0, 1], 8301).into());
        let state =
            |has_failed| encode(&NodeState { record: record.clone(), has_failed, host: None });
        let up = state(false);
        let down = state(true);
        let mut log = Log::default();
        let changes = [(100, None, &up), (1000, up.clone(), &down), (1500, down.clone(), &up)];
        for (at, before, after) in changes {
            log.add(Key { at, what: What::Node, node }, Change { before, after: after.clone() });
        }
        for (failed_at, away_since) in
            [(100, None), (1450, Some(1000)), (1550, Some(1000)), (1561, None), (1400, None)]
        {
            assert_eq!(log.away_before(node, failed_at), away_since, "{failed_at}");
        }
    }

    #[test]
    fn the_oldest_changes_make_room() {
        let mut log = Log::default();
        for at in 0..60_000 {
            let after = Body::new(at.to_string().into_bytes()).ok();
            log.add(key(at, 1), Change { before: None, after });
        }
        assert!(log.bytes() <= MAX_BYTES && log.bytes() > MAX_BYTES - 1000);
        let oldest = log.all().next().unwrap().0.at;
        assert_eq!((log.since, log.times.len()), (oldest, log.changes.len()));
        assert!(log.wanted() >= oldest);
        assert!(log.news.is_empty(), "without a file, nothing waits for it");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::with_cases(200) })]

        /// Two agents have seen different parts of the same changes, one of them a bit later.
        #[test]
        fn logs_are_the_same_after_an_exchange(
            changes in prop::collection::vec((0_u64..40, 0_u8..3, 0_u8..4, 0_u8..3), 0..40),
            delay in 0_u64..3,
        ) {
            let mut changes = changes;
            changes.sort_unstable();
            let seen = |by: u8, delay| {
                let seen = changes.iter().filter(|c| c.3 == 2 || c.3 == by);
                log(&seen.map(|(at, id, value, _)| (at + delay, *id, *value)).collect::<Vec<_>>())
            };
            let mut a = seen(0, 0);
            let mut b = seen(1, delay);
            let all = (0, 50);
            let copy = |log: &Log| log.all().map(|(k, c)| (k.clone(), c.clone())).collect();
            a.adopt(all, 0, copy(&b), |_| true);
            b.adopt(all, 0, copy(&a), |_| true);
            prop_assert_eq!(shown(&a), shown(&b));
            prop_assert_eq!(a.sum(all), b.sum(all));
            for id in 0..3 {
                let of_id = b.all().filter(|(k, _)| k.what == key(0, id).what);
                let said: Vec<_> = of_id.map(|(_, change)| change.after.clone()).collect();
                prop_assert!(said.windows(2).all(|pair| pair[0] != pair[1]), "{:?}", shown(&b));
            }
            let bytes: usize = b.all().map(|(_, change)| size(change)).sum();
            prop_assert_eq!(b.bytes(), bytes);
        }
    }
}
