//! Reads a snapshot from its parts. Each part is dropped once it was read, so a large snapshot is
//! never in memory beside the state that is made of it.

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use bytes::Bytes;
use postcard::{Deserializer, de_flavors::Flavor};
use serde::{Deserialize, de};

use super::{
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
        let mut source = Source::new(parts);
        let (mut state, own): (Self, Table) = match source.pop().ok()? {
            FORMAT => (read(source)?, Table::default()),
            WITH_OWN => read(source)?,
            WITH_EXPIRY => {
                let (mut state, own, expiry): (Self, _, _) = read(source)?;
                state.keys.expiry = expiry;
                (state, own)
            }
            WITH_OFFSET | WITH_NEW_RULES => {
                let (mut state, own, expiry, offset): (Self, _, _, _) = read(source)?;
                (state.keys.expiry, state.index_offset) = (expiry, offset);
                (state, own)
            }
            _ => return None,
        };
        (state.own, state.named) = (own, Named::since(state.index));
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

    /// With the keys of the cluster's own records, and the origin.
    fn outline(parts: impl Iterator<Item = Bytes>) -> Option<(Contents, Vec<Key>, (u64, Servers))> {
        /// The same as the encoding of a table of keys, and of a state.
        type Keys<E> = (E, Count<(SessionId, Key)>, Count<(Key, Deleted)>, Deleted);
        type Outline = (u64, Keys<Count<(Key, Entry)>>, Sessions, Servers, Count<Bytes>);
        type Own = Keys<Vec<(Key, Skipped<Entry>)>>;
        let mut source = Source::new(parts);
        let ((index, keys, sessions, servers, _), own) = match source.pop().ok()? {
            FORMAT => (read::<Outline>(source)?, Vec::new()),
            WITH_OWN => read::<(Outline, Own)>(source).map(|(state, own)| (state, own.0))?,
            WITH_EXPIRY => read::<(Outline, Own, Count<(Key, u64)>)>(source)
                .map(|(state, own, _)| (state, own.0))?,
            WITH_OFFSET | WITH_NEW_RULES => read::<(Outline, Own, Count<(Key, u64)>, u64)>(source)
                .map(|(state, own, ..)| (state, own.0))?,
            _ => return None,
        };
        let contents = Contents { keys: keys.0.number, sessions: sessions.iter().len() };
        Some((contents, own.into_iter().map(|(key, _)| key).collect(), (index, servers)))
    }
}

/// A value that is read and dropped.
struct Skipped<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Skipped<T> {
    fn deserialize<D: de::Deserializer<'de>>(source: D) -> std::result::Result<Self, D::Error> {
        T::deserialize(source).map(|_| Self(PhantomData))
    }
}

/// Reads a value that takes all of the source.
fn read<T: de::DeserializeOwned>(source: Source<impl Iterator<Item = Bytes>>) -> Option<T> {
    let mut source = Deserializer::from_flavor(source);
    let value = T::deserialize(&mut source).ok()?;
    source.finalize().ok()?.then_some(value)
}

/// The elements of a list or map, which are read and dropped.
#[derive(Debug, Default)]
pub(super) struct Count<T> {
    number: usize,
    of: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Count<T> {
    fn deserialize<D: de::Deserializer<'de>>(source: D) -> std::result::Result<Self, D::Error> {
        source.deserialize_seq(Self { number: 0, of: PhantomData })
    }
}

impl<'de, T: Deserialize<'de>> de::Visitor<'de> for Count<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(
        mut self,
        mut all: A,
    ) -> std::result::Result<Self, A::Error> {
        while all.next_element::<T>()?.is_some() {
            self.number += 1;
        }
        Ok(self)
    }
}
