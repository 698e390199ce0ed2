//! A map that knows the size of its entries, for quotas. It is encoded as a plain map.

use std::{collections::BTreeMap, ops::Deref};

use serde::{Deserialize, Serialize, Serializer};

use super::shareable::Shareable;

/// A value that counts towards a quota.
pub(crate) trait QuotaSize<K> {
    /// Approximate memory of the value with its key, in bytes.
    fn quota_bytes(&self, key: &K) -> u64;
}

/// Invariant: `bytes` is the sum of [`QuotaSize::quota_bytes`] of all entries.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<K, V>")]
#[serde(bound = "K: Deserialize<'de> + Ord, V: Deserialize<'de> + QuotaSize<K>")]
pub(super) struct SizedMap<K, V> {
    map: Shareable<BTreeMap<K, V>>,
    bytes: u64,
}

impl<K: Ord + Clone, V: QuotaSize<K> + Clone> SizedMap<K, V> {
    pub(super) fn share(&self) -> Self {
        Self { map: self.map.share(), bytes: self.bytes }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        self.remove(&key);
        self.bytes += value.quota_bytes(&key);
        self.map.insert(key, value);
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let value = self.map.remove(key)?;
        self.bytes -= value.quota_bytes(key);
        debug_assert!(!self.map.is_empty() || self.bytes == 0, "an empty map has no size");
        Some(value)
    }

    pub(super) fn change_all(&mut self, mut change: impl FnMut(&K, &mut V)) {
        self.bytes = 0;
        for (key, value) in &mut *self.map {
            change(key, value);
            self.bytes += value.quota_bytes(key);
        }
    }
}

impl<K, V> Default for SizedMap<K, V> {
    fn default() -> Self {
        Self { map: Shareable::default(), bytes: 0 }
    }
}

impl<K, V> Deref for SizedMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

impl<K, V: QuotaSize<K>> From<BTreeMap<K, V>> for SizedMap<K, V> {
    fn from(map: BTreeMap<K, V>) -> Self {
        Self { bytes: map.iter().map(|(key, value)| value.quota_bytes(key)).sum(), map: map.into() }
    }
}

impl<K: Serialize, V: Serialize> Serialize for SizedMap<K, V> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.map.serialize(out)
    }
}
