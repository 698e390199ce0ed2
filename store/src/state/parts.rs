//! Reads a snapshot from its parts. Each part is dropped once it was read, so a large snapshot is
//! never in memory beside the state that is made of it.

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use bytes::Bytes;
use postcard::{Deserializer, de_flavors::Flavor};
use serde::de::{self, Deserialize, DeserializeOwned};

use super::{
    expiry::Expiry,
    import::{self, IMPORT, Record},
    journal::{Journal, records::SETTINGS},
    keys::{Deleted, Entry, Table},
    machine::State,
    own::{ACL_PREFIX, ENFORCED, FIRST, Key},
    servers::Servers,
    sessions::{SessionId, Sessions},
    snapshot_format::{FORMAT, WITH_EXPIRY, WITH_NEW_RULES, WITH_OFFSET, WITH_OWN},
    source::Source,
    write_ids::Named,
};
use crate::{encoding::from_json, journal::Settings};

/// What a snapshot contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contents {
    /// Number of keys.
    pub keys: usize,
    /// Number of sessions.
    pub sessions: usize,
}

/// A summary of a snapshot, collected without keeping its values in memory.
pub(crate) struct Outline {
    contents: Contents,
    /// The keys of the internal records.
    own: Vec<Key>,
    pub(crate) index: u64,
    pub(crate) servers: Servers,
    /// The settings of the journal. Without valid ones, as from version 0.6, they keep no values.
    pub(crate) journal: Settings,
}

impl State {
    /// The state in a snapshot, or `None` if it is damaged or has a newer format.
    pub fn from_parts(parts: impl Iterator<Item = Bytes>) -> Option<Self> {
        let Sections { mut state, own, expiry, index_offset } = read::<Self, Table, Expiry>(parts)?;
        state.own = own.unwrap_or_default();
        state.named = Named::since(state.index);
        state.keys.expiry = expiry.unwrap_or_default();
        state.index_offset = index_offset.unwrap_or(0);
        state.journal = Journal::load(state.client_index(), &mut state.own).into();
        Some(state)
    }

    /// Counts the keys and sessions of a snapshot without loading it. `None` if it is damaged or
    /// has a newer format.
    pub fn contents(parts: impl Iterator<Item = Bytes>) -> Option<Contents> {
        Self::inventory(parts).map(|(contents, _)| contents)
    }

    /// Like [`State::contents`], and also counts the internal records by kind, such as `token`.
    pub fn inventory(
        parts: impl Iterator<Item = Bytes>,
    ) -> Option<(Contents, BTreeMap<String, usize>)> {
        let Outline { contents, own, .. } = Self::outline(parts)?;
        let mut kinds = BTreeMap::new();
        let names = own.iter().filter_map(|key| key.strip_prefix(ACL_PREFIX)?.split_once('/'));
        // A key without an ID, such as `acl/initial/`, is bookkeeping and is not counted.
        for (kind, id) in names.filter(|(_, id)| !id.is_empty()) {
            if kind == "address" && id.starts_with(super::own::ADDRESS_GUARD) {
                continue;
            }
            *kinds.entry(kind.to_owned()).or_default() += 1;
        }
        Some((contents, kinds))
    }

    /// Whether a snapshot predates the ACL bootstrap, so that a plain restore would delete all
    /// tokens or reopen the bootstrap. A secondary datacenter is never bootstrapped, so its
    /// snapshot counts as having ACLs if it has any token besides the anonymous one.
    #[doc(hidden)]
    pub fn lacks_acls(parts: impl Iterator<Item = Bytes>, is_secondary: bool) -> bool {
        let own = Self::outline(parts).map(|outline| outline.own).unwrap_or_default();
        let has_tokens = own.iter().filter(|key| key.starts_with("acl/token/")).count() > 1;
        let has_acls = own.contains(&FIRST.into()) || (is_secondary && has_tokens);
        !own.is_empty() && !has_acls
    }

    /// Whether the cluster of a snapshot has enforced the policies of hosts.
    #[doc(hidden)]
    pub fn has_enforced_hosts(parts: impl Iterator<Item = Bytes>) -> bool {
        Self::outline(parts).is_some_and(|outline| outline.own.contains(&ENFORCED.into()))
    }

    /// Whether the journal keeps values in a new cluster that restores a snapshot.
    #[doc(hidden)]
    pub fn has_kept_values(parts: impl Iterator<Item = Bytes>) -> bool {
        Self::outline(parts).is_some_and(|outline| outline.journal.keep_values)
    }

    /// The index of a snapshot, and the servers of its log. `None` if it is damaged or has a newer
    /// format.
    #[doc(hidden)]
    pub fn origin(parts: impl Iterator<Item = Bytes>) -> Option<(u64, Servers)> {
        Self::outline(parts).map(|outline| (outline.index, outline.servers))
    }

    /// Streams each KV key of a snapshot, or of an import from Consul, to `take`. Returns the
    /// deadlines of the keys. `None` if the data is damaged or has a newer format: discard the keys
    /// then.
    #[doc(hidden)]
    pub fn scan_keys(
        parts: impl Iterator<Item = Bytes>,
        mut take: impl FnMut(Key, Entry),
    ) -> Option<Expiry> {
        /// The rest of an encoded `State` after its KV entries.
        type Rest = (Keys<()>, Sessions, Servers, Count<Bytes>);
        let mut parts = parts.filter(|part| !part.is_empty()).peekable();
        if parts.peek()?[0] == IMPORT {
            let only_keys = |record| {
                if let Record::Key(key, entry) = record {
                    take(key, entry);
                }
            };
            return import::read(parts, only_keys).map(|_| Expiry::default());
        }
        let (format, mut source) = begin(parts)?;
        let (_index, count) = <(u64, u64)>::deserialize(&mut source).ok()?;
        for _ in 0..count {
            let (key, entry) = Deserialize::deserialize(&mut source).ok()?;
            take(key, entry);
        }
        let rest = finish::<Rest, Keys<Count<(Key, Entry)>>, Expiry, _>(format, source);
        Some(rest?.expiry.unwrap_or_default())
    }

    /// Summarizes a snapshot. Each value is dropped right after it is decoded, to save memory.
    pub(crate) fn outline(parts: impl Iterator<Item = Bytes>) -> Option<Outline> {
        /// Has the encoding of a [`State`], but only counts the entries.
        type Counted = (u64, Keys<Count<(Key, Entry)>>, Sessions, Servers, Count<Bytes>);
        type Own = Keys<Vec<OwnRecord>>;
        let Sections { state, own, .. } = read::<Counted, Own, Count<(Key, u64)>>(parts)?;
        let (index, keys, sessions, servers, _) = state;
        let contents = Contents { keys: keys.0.number, sessions: sessions.iter().len() };
        let records = own.map(|own| own.0).unwrap_or_default();
        let saved =
            records.iter().find_map(|record| from_json::<Settings>(record.settings.as_ref()?));
        let journal = saved.filter(|settings| settings.check().is_ok()).unwrap_or_default();
        let own = records.into_iter().map(|record| record.key).collect();
        Some(Outline { contents, own, index, servers, journal })
    }
}

/// Has the encoding of a [`Table`], but decodes the entries as `E` and only counts locks and
/// tombstones.
type Keys<E> = (E, Count<(SessionId, Key)>, Count<(Key, Deleted)>, Deleted);

/// An internal record. Its value is dropped, unless it has the settings of the journal.
struct OwnRecord {
    key: Key,
    settings: Option<Bytes>,
}

impl<'de> Deserialize<'de> for OwnRecord {
    fn deserialize<D: de::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let (key, entry) = <(Key, Entry)>::deserialize(source)?;
        let settings = (&*key == SETTINGS).then_some(entry.value);
        Ok(Self { key, settings })
    }
}

/// The sections of a snapshot, in order. A section is `None` if the snapshot's format predates it.
struct Sections<S, O, E> {
    state: S,
    own: Option<O>,
    expiry: Option<E>,
    index_offset: Option<u64>,
}

/// Reads all of a snapshot.
fn read<S: DeserializeOwned, O: DeserializeOwned, E: DeserializeOwned>(
    parts: impl Iterator<Item = Bytes>,
) -> Option<Sections<S, O, E>> {
    let (format, source) = begin(parts)?;
    finish(format, source)
}

/// Reads the format byte of a snapshot, and returns it with a decoder for the rest.
fn begin<'de, I: Iterator<Item = Bytes> + 'de>(
    parts: I,
) -> Option<(u8, Deserializer<'de, Source<I>>)> {
    let mut source = Source::new(parts);
    let format = source.pop().ok().filter(|format| (FORMAT..=WITH_NEW_RULES).contains(format))?;
    Some((format, Deserializer::from_flavor(source)))
}

/// Decodes a snapshot to its end. `S` stands for as much of the state as has not been read yet.
fn finish<'de, S, O, E, I>(
    format: u8,
    mut source: Deserializer<'de, Source<I>>,
) -> Option<Sections<S, O, E>>
where
    S: DeserializeOwned,
    O: DeserializeOwned,
    E: DeserializeOwned,
    I: Iterator<Item = Bytes> + 'de,
{
    let state = S::deserialize(&mut source).ok()?;
    let mut sections = Sections { state, own: None, expiry: None, index_offset: None };
    if format >= WITH_OWN {
        sections.own = Some(O::deserialize(&mut source).ok()?);
    }
    if format >= WITH_EXPIRY {
        sections.expiry = Some(E::deserialize(&mut source).ok()?);
    }
    if format >= WITH_OFFSET {
        sections.index_offset = Some(u64::deserialize(&mut source).ok()?);
    }
    let is_at_end = source.finalize().ok()?;
    is_at_end.then_some(sections)
}

/// Decodes a list or map, but only counts its elements instead of keeping them.
struct Count<T> {
    number: usize,
    of: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Count<T> {
    fn deserialize<D: de::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        source.deserialize_seq(Self { number: 0, of: PhantomData })
    }
}

impl<'de, T: Deserialize<'de>> de::Visitor<'de> for Count<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(mut self, mut all: A) -> Result<Self, A::Error> {
        while all.next_element::<T>()?.is_some() {
            self.number += 1;
        }
        Ok(self)
    }
}
