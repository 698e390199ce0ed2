//! When keys expire. All times are in milliseconds since 1970, by the clock of a leader.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize};

use super::{own::Key, shareable::Shareable};

/// The times at which keys are deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Expiry {
    by_key: Shareable<BTreeMap<Key, u64>>,
    #[serde(skip)]
    by_time: Shareable<BTreeSet<(u64, Key)>>,
}

impl Expiry {
    pub(super) fn share(&self) -> Self {
        Self { by_key: self.by_key.share(), by_time: self.by_time.share() }
    }

    /// Whether no key expires.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// When a key expires. `None`: it stays, or does not exist.
    pub fn of(&self, key: &str) -> Option<u64> {
        self.by_key.get(key).copied()
    }

    /// All keys that expire, with their deadlines.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, u64)> {
        self.by_key.iter().map(|(key, end)| (key, *end))
    }

    /// The keys that have expired at `now`, earliest deadline first.
    pub fn over(&self, now: u64) -> impl Iterator<Item = &Key> {
        self.by_time.iter().take_while(move |(end, _)| *end <= now).map(|(_, key)| key)
    }

    /// Sets when a key expires. `None`: never.
    pub(super) fn set(&mut self, key: &Key, end: Option<u64>) {
        if let Some(old) = self.by_key.remove(key) {
            self.by_time.remove(&(old, key.clone()));
        }
        if let Some(end) = end {
            self.by_key.insert(key.clone(), end);
            self.by_time.insert((end, key.clone()));
        }
    }
}

impl<'de> Deserialize<'de> for Expiry {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let by_key = BTreeMap::<Key, u64>::deserialize(source)?;
        let by_time: BTreeSet<_> = by_key.iter().map(|(key, end)| (*end, key.clone())).collect();
        Ok(Self { by_key: by_key.into(), by_time: by_time.into() })
    }
}

#[cfg(test)]
mod tests;
