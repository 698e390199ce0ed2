//! Lock delays: times in which nobody can acquire a lock, because its last holder may not know yet
//! that its session has ended.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};

use super::{
    own::Key,
    shareable::Shareable,
    sized::{QuotaSize, SizedMap},
};

/// What a lock delay counts towards the quota besides its key.
const DELAY_OVERHEAD_BYTES: usize = 256;

/// A lock delay. All keys that one session has held get the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Delay {
    pub(crate) length_ns: u64,
    /// The index at which the lock delay began.
    pub(crate) since: u64,
}

impl QuotaSize<Key> for Delay {
    fn quota_bytes(&self, key: &Key) -> u64 {
        (key.len() + DELAY_OVERHEAD_BYTES) as u64
    }
}

/// The running lock delays. They are encoded as a plain map by key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<Key, Delay>")]
pub(crate) struct Delays {
    by_key: SizedMap<Key, Delay>,
    /// An index of `by_key` by `(since, length_ns, key)`, so that the leader finds the new and the
    /// expired ones without visiting the others.
    by_age: Shareable<BTreeSet<(u64, u64, Key)>>,
}

impl Delays {
    pub(super) fn share(&self) -> Self {
        Self { by_key: self.by_key.share(), by_age: self.by_age.share() }
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// What all lock delays count towards the quota of KV keys, in bytes.
    pub(crate) const fn quota_bytes(&self) -> u64 {
        self.by_key.bytes()
    }

    pub(crate) fn get(&self, key: &str) -> Option<Delay> {
        self.by_key.get(key).copied()
    }

    /// The delay of each key whose delay began at `index` or later, the oldest first.
    pub(crate) fn begun_from(&self, index: u64) -> impl Iterator<Item = Delay> {
        let later = self.by_age.range((index, 0, Key::from(""))..);
        later.map(|&(since, length_ns, _)| Delay { length_ns, since })
    }

    /// The keys that have this delay.
    pub(crate) fn keys(&self, delay: Delay) -> impl Iterator<Item = &Key> {
        self.by_age
            .range((delay.since, delay.length_ns, Key::from(""))..)
            .take_while(move |&&(since, length_ns, _)| delay == Delay { length_ns, since })
            .map(|(.., key)| key)
    }

    pub(super) fn insert(&mut self, key: Key, delay: Delay) {
        self.remove(&key);
        self.by_age.insert((delay.since, delay.length_ns, key.clone()));
        self.by_key.insert(key, delay);
    }

    pub(super) fn remove(&mut self, key: &Key) {
        if let Some(old) = self.by_key.remove(key) {
            self.by_age.remove(&(old.since, old.length_ns, key.clone()));
        }
        debug_assert_eq!(self.by_key.len(), self.by_age.len());
    }

    /// Lets all delays begin anew at the index `since`.
    pub(super) fn restart(&mut self, since: u64) {
        let all = self.by_key.iter().map(|(key, delay)| (key.clone(), Delay { since, ..*delay }));
        *self = BTreeMap::from_iter(all).into();
    }
}

impl From<BTreeMap<Key, Delay>> for Delays {
    fn from(by_key: BTreeMap<Key, Delay>) -> Self {
        let by_age = by_key.iter().map(|(key, delay)| (delay.since, delay.length_ns, key.clone()));
        Self { by_age: BTreeSet::from_iter(by_age).into(), by_key: by_key.into() }
    }
}

impl Serialize for Delays {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.by_key.serialize(out)
    }
}
