//! The name of a record, and its content in bytes.

use alloc::{borrow::Cow, sync::Arc, vec::Vec};
use core::{fmt, ops::Deref};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::bounded::TooLong;

/// The kind of a record, which says what its body contains.
///
/// All kinds are here. To add one, take the next number. Agents that do not know a kind keep its
/// records and pass them on. A body may grow at its end: older readers skip what follows the fields
/// that they know, and newer ones take defaults for fields that are missing. What was released
/// never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordKind(pub u8);

impl RecordKind {
    /// A service instance.
    pub const SERVICE: Self = Self(1);
    /// A check.
    pub const CHECK: Self = Self(2);
    /// A node without an agent. Shared, see [`is_shared`](super::is_shared).
    pub const NODE: Self = Self(3);
    /// Asks an agent to remove a service or check. Shared.
    pub const REMOVAL: Self = Self(4);
    /// The agent stops without leaving.
    pub const STOPPING: Self = Self(5);
    /// What a server says about the store: who leads, and who votes.
    pub const LEAD: Self = Self(6);
    /// Asks an agent to give a service other tags. Shared. Since version 0.3.
    pub const TAGS: Self = Self(7);
    /// Metadata that does not fit into a member's record. Since version 0.3.
    pub const META: Self = Self(8);
    /// A service or check that others have registered on a node with an agent. Shared. Since
    /// version 0.3.
    pub const TEMPORARY: Self = Self(9);
    /// Where a node without an agent is, as others have measured it. Shared. Since version 0.3.
    pub const COORDINATE: Self = Self(10);

    /// Whether the cluster itself needs such records. They are few and small, and have room in a
    /// full catalog.
    pub(crate) const fn is_needed(self) -> bool {
        matches!(self, Self::REMOVAL | Self::STOPPING | Self::LEAD | Self::TAGS | Self::META)
    }
}

/// Names a record of one node. Clones are cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    /// The kind.
    pub kind: RecordKind,
    pub(super) id: Arc<str>,
}

impl RecordKey {
    /// Maximum length of an ID in bytes.
    pub const MAX_ID: usize = 512;

    /// The record of this kind with this ID.
    ///
    /// # Errors
    /// [`TooLong`]: the ID has more than [`RecordKey::MAX_ID`] bytes.
    pub fn new(kind: RecordKind, id: &str) -> Result<Self, TooLong> {
        TooLong::check(id.len(), Self::MAX_ID)?;
        Ok(Self { kind, id: id.into() })
    }

    /// As [`RecordKey::new`], for a service instance.
    ///
    /// # Errors
    /// As [`RecordKey::new`].
    pub fn service(id: &str) -> Result<Self, TooLong> {
        Self::new(RecordKind::SERVICE, id)
    }

    /// As [`RecordKey::new`], for a check.
    ///
    /// # Errors
    /// As [`RecordKey::new`].
    pub fn check(id: &str) -> Result<Self, TooLong> {
        Self::new(RecordKind::CHECK, id)
    }

    /// The ID, unique among the records of this kind on one node.
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind.0, self.id)
    }
}

impl Serialize for RecordKey {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        (self.kind, &*self.id).serialize(s)
    }
}

/// Borrows from the input, so that a key is decoded with one allocation.
#[derive(Deserialize)]
#[serde(transparent)]
struct RecordId<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> Deserialize<'de> for RecordKey {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let (kind, RecordId(id)) = Deserialize::deserialize(d)?;
        Self::new(kind, &id).map_err(de::Error::custom)
    }
}

/// The content of a record: a value in the encoding of its kind. The catalog never looks inside, so
/// fields of later versions are kept and passed on. Clones are cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Body(pub(super) Arc<[u8]>);

impl Body {
    /// Maximum size in bytes.
    pub const MAX: usize = 65_536;

    /// Takes encoded content.
    ///
    /// # Errors
    /// [`TooLong`]: it has more than [`Body::MAX`] bytes.
    pub fn new(bytes: Vec<u8>) -> Result<Self, TooLong> {
        TooLong::check(bytes.len(), Self::MAX)?;
        Ok(Self(bytes.into()))
    }
}

impl Deref for Body {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Body {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Body {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let bytes = <&[u8]>::deserialize(d)?;
        TooLong::check(bytes.len(), Self::MAX).map_err(de::Error::custom)?;
        Ok(Self(bytes.into()))
    }
}
