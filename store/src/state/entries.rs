//! The entries of a table, sorted by key and packed into pages. They are encoded as a plain map.
//!
//! There are two ways to read them. `peek` and `scan` borrow from the pages, and are for KV keys,
//! of which there can be millions. `get` and `range` return references to structs, so they unpack
//! the pages that they visit, which then take several times the memory. They are for the internal
//! records.

use std::{collections::BTreeMap, fmt, ops::Bound, sync::Arc};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
    ser::SerializeMap as _,
};

use super::{
    own::Key,
    page::{Entry, Page, Stored},
    shareable::Shareable,
};

#[derive(Clone, Default)]
pub(super) struct Entries {
    /// Invariant: no page is empty, and each has the keys from its own key in this map up to that
    /// of the next page.
    pages: Shareable<BTreeMap<Key, Arc<Page>>>,
    len: usize,
    /// The length of all keys and values.
    bytes: usize,
}

impl Entries {
    pub(super) fn share(&self) -> Self {
        Self { pages: self.pages.share(), ..*self }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The length of all keys and values in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The pages that begin at or before `key`, backwards. Only the first one can have `key`.
    fn pages_up_to(&self, key: &str) -> impl Iterator<Item = (&Key, &Arc<Page>)> + use<'_> {
        self.pages.range::<str, _>((Bound::Unbounded, Bound::Included(key))).rev()
    }

    fn find(&self, key: &str) -> Option<(&Page, usize)> {
        let (_, page) = self.pages_up_to(key).next()?;
        Some((page, page.find(key).ok()?))
    }

    /// Each page with entries from `start` on, and the position of the first such entry in it.
    fn pages_from(&self, start: Bound<&str>) -> impl Iterator<Item = (&Page, usize)> + use<'_> {
        let key = match start {
            Bound::Included(key) | Bound::Excluded(key) => key,
            Bound::Unbounded => "",
        };
        let first = self.pages_up_to(key).next().map(|(_, page)| match page.find(key) {
            Ok(at) if matches!(start, Bound::Excluded(_)) => (&**page, at + 1),
            Ok(at) | Err(at) => (&**page, at),
        });
        let later = self.pages.range::<str, _>((Bound::Excluded(key), Bound::Unbounded));
        first.into_iter().chain(later.map(|(_, page)| (&**page, 0)))
    }

    pub(super) fn peek(&self, key: &str) -> Option<Stored<'_>> {
        self.find(key).map(|(page, at)| page.get(at))
    }

    /// The entries whose key is not before `key`, in order.
    pub(super) fn scan(&self, key: &str) -> impl Iterator<Item = Stored<'_>> + use<'_> {
        let pages = self.pages_from(Bound::Included(key));
        pages.flat_map(|(page, first)| (first..page.len()).map(|at| page.get(at)))
    }

    /// The last entry whose key is before `key`.
    pub(super) fn peek_before(&self, key: &str) -> Option<Stored<'_>> {
        self.pages_up_to(key).find_map(|(_, page)| {
            let (Ok(at) | Err(at)) = page.find(key);
            Some(page.get(at.checked_sub(1)?))
        })
    }

    pub(super) fn get(&self, key: &str) -> Option<&Entry> {
        self.find(key).map(|(page, at)| &page.unpacked()[at].1)
    }

    /// The entries from `start` on, in order.
    pub(super) fn range(
        &self,
        start: Bound<&str>,
    ) -> impl Iterator<Item = (&Key, &Entry)> + use<'_> {
        let entries = self.pages_from(start).flat_map(|(page, first)| &page.unpacked()[first..]);
        entries.map(|(key, entry)| (key, entry))
    }

    #[cfg(test)]
    pub(super) fn unpacked_pages(&self) -> usize {
        self.pages.values().filter(|page| page.is_unpacked()).count()
    }

    /// The only page that can have `key`, and its own key.
    fn page_mut(&mut self, key: &str) -> Option<(&Key, &mut Page)> {
        let mut earlier = self.pages.range_mut::<str, _>((Bound::Unbounded, Bound::Included(key)));
        earlier.next_back().map(|(start, page)| (start, Arc::make_mut(page)))
    }

    /// Adds or replaces an entry.
    pub(super) fn insert(&mut self, key: &str, entry: Entry) {
        let Some((_, page)) = self.page_mut(key) else {
            self.pages.insert("".into(), Arc::default());
            return self.insert(key, entry);
        };
        let added = key.len() + entry.value.len();
        let mut replaced = None;
        let found = page.find(key);
        if let Ok(at) = found {
            replaced = Some(key.len() + page.get(at).value.len());
            page.remove(at);
        }
        let (Ok(at) | Err(at)) = found;
        page.insert(at, key, entry);
        if let Some(second) = page.split() {
            self.pages.insert(second.get(0).key.into(), Arc::new(second));
        }
        self.len += usize::from(replaced.is_none());
        self.bytes = self.bytes + added - replaced.unwrap_or(0);
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Entry> {
        // A missing key must not cost the copy of a shared page.
        let (page, at) = self.find(key)?;
        let entry = page.get(at).to_entry();
        let (start, page) = self.page_mut(key)?;
        page.remove(at);
        page.shrink();
        if page.len() == 0 {
            let start = Key::clone(start);
            self.pages.remove(&start);
        }
        self.len -= 1;
        self.bytes -= key.len() + entry.value.len();
        debug_assert!(!self.pages.is_empty() || self.bytes == 0, "an empty map has no size");
        Some(entry)
    }

    /// Changes each entry. An old page is freed as soon as its entries are in a new one.
    pub(super) fn change_all(&mut self, mut change: impl FnMut(&str, &mut Entry)) {
        let mut former = std::mem::take(self);
        while let Some((_, page)) = former.pages.pop_first() {
            for stored in (0..page.len()).map(|at| page.get(at)) {
                let mut entry = stored.to_entry();
                change(stored.key, &mut entry);
                self.insert(stored.key, entry);
            }
        }
    }
}

/// Where the pages are divided depends on the history, and does not count.
impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.scan("").eq(other.scan(""))
    }
}

impl Eq for Entries {}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.scan("").map(|stored| (stored.key, stored.to_entry()))).finish()
    }
}

impl Serialize for Entries {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut map = out.serialize_map(Some(self.len))?;
        for stored in self.scan("") {
            map.serialize_entry(stored.key, &stored.to_entry())?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        source.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Entries {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, entry)) = map.next_entry::<String, Entry>()? {
            self.insert(&key, entry);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::{
        encoding::{decode_all, encode},
        state::SessionId,
    };

    type Model = BTreeMap<Key, Entry>;

    /// Few enough keys to meet again, some of which fill a page by themselves.
    fn keys() -> impl Strategy<Value = String> {
        prop_oneof![50 => "[abé/]{0,4}", 1 => "[ab]".prop_map(|key| key.repeat(5000))]
    }

    fn entries() -> impl Strategy<Value = Entry> {
        let length = prop_oneof![0..4usize, 255..259usize];
        let session = option::of(any::<[u8; 16]>().prop_map(SessionId::from_random));
        (length, any::<u64>(), session).prop_map(|(length, n, session)| Entry {
            value: vec![n as u8; length].into(),
            flags: n,
            session,
            lock_index: n >> 20,
            create_index: n >> 40,
            modify_index: n >> 60,
        })
    }

    fn agrees(entries: &Entries, model: &Model, key: &str) {
        let owned = |stored: Stored<'_>| (Key::from(stored.key), stored.to_entry());
        let cloned = |(key, entry): (&Key, &Entry)| (key.clone(), entry.clone());
        let from = |start| model.range::<str, _>((start, Bound::Unbounded));
        assert_eq!(entries.peek(key).map(Stored::to_entry).as_ref(), model.get(key));
        assert_eq!(entries.get(key), model.get(key));
        let scanned = entries.scan(key).map(owned);
        assert!(scanned.take(70).eq(from(Bound::Included(key)).map(cloned).take(70)));
        assert_eq!(entries.range(Bound::Excluded(key)).next(), from(Bound::Excluded(key)).next());
        let before = model.range::<str, _>((Bound::Unbounded, Bound::Excluded(key))).next_back();
        assert_eq!(entries.peek_before(key).map(owned), before.map(cloned));
        assert_eq!(entries.len(), model.len());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn pages_behave_like_a_map_and_have_its_encoding(
            writes in vec((keys(), option::weighted(0.8, entries())), 0..600),
        ) {
            let mut entries = Entries::default();
            let mut model = Model::new();
            let mut copies = Vec::new();
            for (n, (key, entry)) in writes.into_iter().enumerate() {
                if n % 100 == 0 {
                    copies.push((entries.share(), model.clone()));
                }
                if let Some(entry) = entry {
                    entries.insert(&key, entry.clone());
                    model.insert(key.as_str().into(), entry);
                } else {
                    assert_eq!(entries.remove(&key), model.remove(&*key));
                }
                agrees(&entries, &model, &key);
            }
            entries.change_all(|key, entry| entry.flags = key.len() as u64);
            model.iter_mut().for_each(|(key, entry)| entry.flags = key.len() as u64);
            copies.push((entries, model));
            for (mut entries, mut model) in copies {
                let bytes = model.iter().map(|(key, entry)| key.len() + entry.value.len());
                assert_eq!(entries.bytes(), bytes.sum::<usize>());
                assert_eq!(encode(&entries), encode(&model));
                assert_eq!(decode_all::<Entries>(&encode(&model)).as_ref(), Some(&entries));
                while let Some((key, entry)) = model.pop_first() {
                    assert_eq!(entries.remove(&key), Some(entry));
                    agrees(&entries, &model, &key);
                }
                assert!(entries.pages.is_empty());
            }
        }
    }
}
