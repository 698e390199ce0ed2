//! The entry of a key, and the packed form in which a few neighbouring entries share their memory.
//!
//! As a struct in a tree, an entry takes about 300 bytes beside its key and value. In a page it
//! takes about 20, and a copy of a table shares all pages that neither side has changed.

use std::{ops::Range, sync::OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{own::Key, sessions::SessionId};

/// A page is split when it has more entries than this.
const MAX_ENTRIES: usize = 64;
/// A page with several entries is split when it has more bytes than this. A write moves up to that
/// many, and copies them if a snapshot shares the page.
const MAX_BYTES: usize = 8 << 10;
/// A longer value keeps its own allocation, which readers share instead of copying it.
const MAX_INLINE_BYTES: usize = 256;
/// What the numbers of a packed entry take at most: five varints, and the session.
const MAX_HEADER_BYTES: usize = 72;

/// The value of a key, with its lock and its indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// A number that the client has chosen.
    pub flags: u64,
    /// The session that holds the lock.
    pub session: Option<SessionId>,
    /// How many times the lock was acquired.
    pub lock_index: u64,
    /// The index at which the key was created.
    pub create_index: u64,
    /// The index of the last change.
    pub modify_index: u64,
}

/// An [`Entry`] with its key, borrowed from its page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'a [u8],
    pub(crate) flags: u64,
    pub(crate) session: Option<SessionId>,
    pub(crate) lock_index: u64,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
    /// The allocation of a value that is not inline.
    long_value: Option<&'a Bytes>,
}

impl Stored<'_> {
    pub(crate) fn to_value(self) -> Bytes {
        self.long_value.map_or_else(|| Bytes::copy_from_slice(self.value), Bytes::clone)
    }

    pub(crate) fn to_entry(self) -> Entry {
        Entry { value: self.to_value(), ..self.without_value() }
    }

    pub(super) const fn without_value(self) -> Entry {
        let Self { flags, session, lock_index, create_index, modify_index, .. } = self;
        Entry { value: Bytes::new(), flags, session, lock_index, create_index, modify_index }
    }
}

/// What a packed entry begins with: its key, and the other fields of an [`Entry`] in their order.
/// An inline value follows.
type Header<'a> = (&'a str, u64, Option<SessionId>, u64, u64, u64);

/// Entries, sorted by key.
#[derive(Debug, Default)]
pub(super) struct Page {
    packed: Vec<u8>,
    /// Where each entry ends in `packed`.
    ends: Vec<u32>,
    /// One element for each entry, which is empty if its value is inline. A page that has never had
    /// a long value has no elements.
    long_values: Vec<Bytes>,
    /// The entries as structs, from the first call of [`Page::unpacked`] until the next change.
    unpacked: OnceLock<Box<[(Key, Entry)]>>,
}

impl Clone for Page {
    fn clone(&self) -> Self {
        Self {
            packed: self.packed.clone(),
            ends: self.ends.clone(),
            long_values: self.long_values.clone(),
            unpacked: OnceLock::new(),
        }
    }
}

impl Page {
    pub(super) const fn len(&self) -> usize {
        self.ends.len()
    }

    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    fn range(&self, at: usize) -> Range<usize> {
        self.start(at)..self.ends[at] as usize
    }

    /// The position of `key`, or else the position at which it belongs.
    pub(super) fn find(&self, key: &str) -> Result<usize, usize> {
        let key_at = |at: usize| {
            let found = postcard::take_from_bytes::<&[u8]>(&self.packed[self.range(at)]);
            found.expect("a page has only what `insert` has encoded").0
        };
        let mut rest = 0..self.len();
        while !rest.is_empty() {
            let middle = rest.start.midpoint(rest.end);
            match key_at(middle).cmp(key.as_bytes()) {
                std::cmp::Ordering::Less => rest.start = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => rest.end = middle,
            }
        }
        Err(rest.start)
    }

    pub(super) fn get(&self, at: usize) -> Stored<'_> {
        let decoded = postcard::take_from_bytes::<Header<'_>>(&self.packed[self.range(at)]);
        let (header, inline) = decoded.expect("a page has only what `insert` has encoded");
        let (key, flags, session, lock_index, create_index, modify_index) = header;
        let long_value = self.long_values.get(at).filter(|value| !value.is_empty());
        let value = long_value.map_or(inline, |value| value);
        Stored { key, value, flags, session, lock_index, create_index, modify_index, long_value }
    }

    /// All entries as structs. They stay in memory until the page changes.
    pub(super) fn unpacked(&self) -> &[(Key, Entry)] {
        self.unpacked.get_or_init(|| {
            let all = (0..self.len()).map(|at| self.get(at));
            all.map(|stored| (stored.key.into(), stored.to_entry())).collect()
        })
    }

    #[cfg(test)]
    pub(super) fn is_unpacked(&self) -> bool {
        self.unpacked.get().is_some()
    }

    /// Adds an entry at the position that [`Page::find`] has given for a missing key.
    pub(super) fn insert(&mut self, at: usize, key: &str, entry: Entry) {
        let Entry { value, flags, session, lock_index, create_index, modify_index } = entry;
        let is_long = value.len() > MAX_INLINE_BYTES;
        let inline: &[u8] = if is_long { &[] } else { &value };
        let needed = MAX_HEADER_BYTES + key.len() + inline.len();
        if self.packed.capacity() - self.packed.len() < needed {
            // A vector would double its size, and most pages would then be half empty.
            self.packed.reserve_exact(needed.max(self.packed.len() / 8));
        }
        let start = self.start(at);
        let former_len = self.packed.len();
        let header: Header<'_> = (key, flags, session, lock_index, create_index, modify_index);
        let appended = postcard::to_extend(&header, std::mem::take(&mut self.packed));
        self.packed = appended.expect("a vector takes any number of bytes");
        self.packed.extend_from_slice(inline);
        let added = self.packed.len() - former_len;
        self.packed[start..].rotate_right(added);
        if is_long || !self.long_values.is_empty() {
            self.long_values.resize(self.len(), Bytes::new());
            self.long_values.insert(at, if is_long { value } else { Bytes::new() });
        }
        self.ends.insert(at, start as u32);
        self.ends[at..].iter_mut().for_each(|end| *end += added as u32);
        self.unpacked.take();
    }

    pub(super) fn remove(&mut self, at: usize) {
        let range = self.range(at);
        self.ends.remove(at);
        self.ends[at..].iter_mut().for_each(|end| *end -= range.len() as u32);
        self.packed.drain(range);
        if !self.long_values.is_empty() {
            self.long_values.remove(at);
        }
        self.unpacked.take();
    }

    /// Frees the room that deletions have left, once that is most of the page.
    pub(super) fn shrink(&mut self) {
        if self.packed.len() < self.packed.capacity() / 2 {
            self.packed.shrink_to_fit();
            self.ends.shrink_to_fit();
            self.long_values.shrink_to_fit();
        }
    }

    /// Takes the second half out of a page that has grown too large.
    pub(super) fn split(&mut self) -> Option<Self> {
        if self.len() <= MAX_ENTRIES && (self.packed.len() <= MAX_BYTES || self.len() == 1) {
            return None;
        }
        let second = self.part(self.len() / 2..self.len());
        // A new allocation, because one that is shrunk leaves a gap that few others fit into.
        *self = self.part(0..self.len() / 2);
        Some(second)
    }

    fn part(&self, entries: Range<usize>) -> Self {
        let start = self.start(entries.start);
        Self {
            packed: self.packed[start..self.start(entries.end)].to_vec(),
            ends: self.ends[entries.clone()].iter().map(|end| end - start as u32).collect(),
            long_values: self.long_values.get(entries).unwrap_or_default().to_vec(),
            unpacked: OnceLock::new(),
        }
    }
}
