//! Reads a snapshot from its parts. Each part is dropped once it was read, so a large snapshot is
//! never in memory beside the state that is made of it.

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use bytes::Bytes;
use postcard::{Deserializer, de_flavors::Flavor};
use serde::de::{self, Deserialize, DeserializeOwned};

use super::{
    expiry::Expiry,
    import::{self, IMPORT, Record},
    keys::{Deleted, Entry, Table},
    machine::{FORMAT, State, WITH_EXPIRY, WITH_NEW_RULES, WITH_OFFSET, WITH_OWN},
    own::{ACL_PREFIX, FIRST, Key},
    servers::Servers,
    sessions::{SessionId, Sessions},
    source::Source,
    write_ids::Named,
};

/// What a snapshot contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contents {
    /// Number of keys.
    pub keys: usize,
    /// Number of sessions.
    pub sessions: usize,
}

impl State {
    /// The state in a snapshot, or `None` if it is damaged or has a newer format.
    pub fn from_parts(parts: impl Iterator<Item = Bytes>) -> Option<Self> {
        let (mut state, own, expiry, offset) = read::<Self, Table, Expiry>(parts)?;
        (state.own, state.named) = (own.unwrap_or_default(), Named::since(state.index));
        (state.keys.expiry, state.index_offset) = (expiry.unwrap_or_default(), offset.unwrap_or(0));
        Some(state)
    }

    /// Looks through a snapshot without keeping anything of it. `None`: as above.
    pub fn contents(parts: impl Iterator<Item = Bytes>) -> Option<Contents> {
        Self::inventory(parts).map(|(contents, _)| contents)
    }

    /// The same, and the number of the cluster's own records by kind, such as `token`.
    pub fn inventory(
        parts: impl Iterator<Item = Bytes>,
    ) -> Option<(Contents, BTreeMap<String, usize>)> {
        let (contents, own, _) = Self::outline(parts)?;
        let mut kinds = BTreeMap::new();
        let names = own.iter().filter_map(|key| key.strip_prefix(ACL_PREFIX)?.split_once('/'));
        // An entry without an ID is about the whole kind.
        for (kind, _) in names.filter(|(_, id)| !id.is_empty()) {
            *kinds.entry(kind.to_owned()).or_default() += 1;
        }
        Some((contents, kinds))
    }

    /// Whether a snapshot would delete all tokens or open the ACL bootstrap, unless its restore
    /// keeps the ACLs. A secondary datacenter has no bootstrap.
    #[doc(hidden)]
    pub fn lacks_acls(parts: impl Iterator<Item = Bytes>, is_secondary: bool) -> bool {
        let own = Self::outline(parts).map(|(_, own, _)| own).unwrap_or_default();
        let has_tokens = own.iter().filter(|key| key.starts_with("acl/token/")).count() > 1;
        !(own.is_empty() || own.contains(&FIRST.into()) || is_secondary && has_tokens)
    }

    /// The index of a snapshot, and the servers of its log. `None`: as above.
    #[doc(hidden)]
    pub fn origin(parts: impl Iterator<Item = Bytes>) -> Option<(u64, Servers)> {
        Self::outline(parts).map(|(.., origin)| origin)
    }

    /// Passes on each KV key of a snapshot, or of an import from Consul, and keeps none. Returns
    /// when they expire. `None`: as above, and then the keys are of no use.
    #[doc(hidden)]
    pub fn scan_keys(
        parts: impl Iterator<Item = Bytes>,
        mut take: impl FnMut(Key, Entry),
    ) -> Option<Expiry> {
        /// What follows the entries in the encoding of a state.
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
        rest.map(|(_, _, expiry, _)| expiry.unwrap_or_default())
    }

    /// With the keys of the cluster's own records, and the origin.
    fn outline(parts: impl Iterator<Item = Bytes>) -> Option<(Contents, Vec<Key>, (u64, Servers))> {
        /// The same as the encoding of a state.
        type Outline = (u64, Keys<Count<(Key, Entry)>>, Sessions, Servers, Count<Bytes>);
        type Own = Keys<Vec<(Key, Skipped<Entry>)>>;
        let ((index, keys, sessions, servers, _), own, ..) =
            read::<Outline, Own, Count<(Key, u64)>>(parts)?;
        let contents = Contents { keys: keys.0.number, sessions: sessions.iter().len() };
        let own = own.into_iter().flat_map(|own| own.0).map(|(key, _)| key);
        Some((contents, own.collect(), (index, servers)))
    }
}

/// The same as the encoding of a table of keys, with its entries as `E`.
type Keys<E> = (E, Count<(SessionId, Key)>, Count<(Key, Deleted)>, Deleted);

/// A value that is read and dropped.
struct Skipped<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Skipped<T> {
    fn deserialize<D: de::Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        T::deserialize(source).map(|_| Self(PhantomData))
    }
}

/// The state and, as far as the format has them, the cluster's own records, the times of expiry
/// and the offset of indexes.
type Sections<S, O, E> = (S, Option<O>, Option<E>, Option<u64>);

/// Reads all of a snapshot.
fn read<S: DeserializeOwned, O: DeserializeOwned, E: DeserializeOwned>(
    parts: impl Iterator<Item = Bytes>,
) -> Option<Sections<S, O, E>> {
    let (format, source) = begin(parts)?;
    finish(format, source)
}

/// Reads the number of its format.
fn begin<'de, I: Iterator<Item = Bytes> + 'de>(
    parts: I,
) -> Option<(u8, Deserializer<'de, Source<I>>)> {
    let mut source = Source::new(parts);
    let format = source.pop().ok().filter(|format| (FORMAT..=WITH_NEW_RULES).contains(format))?;
    Some((format, Deserializer::from_flavor(source)))
}

/// Reads all that is left. `S` is the state, or the rest of it.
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
    let own = (format >= WITH_OWN).then(|| O::deserialize(&mut source)).transpose().ok()?;
    let expiry = (format >= WITH_EXPIRY).then(|| E::deserialize(&mut source)).transpose().ok()?;
    let offset = (format >= WITH_OFFSET).then(|| u64::deserialize(&mut source)).transpose().ok()?;
    source.finalize().ok()?.then_some((state, own, expiry, offset))
}

/// The elements of a list or map, which are read and dropped.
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
