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
    /// An external node, which runs no agent. The record is shared: it belongs to no agent, see
    /// [`is_shared`](super::is_shared).
    pub const NODE: Self = Self(3);
    /// A shared record that asks an agent to remove a service or check.
    pub const REMOVAL: Self = Self(4);
    /// Announces that the owning agent stops without leaving the cluster.
    pub const STOPPING: Self = Self(5);
    /// A server's Raft status: which server leads, and which ones vote.
    pub const LEAD: Self = Self(6);
    /// A shared record that asks an agent to change the tags of a service. Since version 0.3.
    pub const TAGS: Self = Self(7);
    /// Node metadata that does not fit into the member's gossip record. Since version 0.3.
    pub const META: Self = Self(8);
    /// A shared record with a service or check that was registered through the catalog API on a
    /// node that runs an agent. Since version 0.3.
    pub const TEMPORARY: Self = Self(9);
    /// A shared record with the network coordinate of an external node. Since version 0.3.
    pub const COORDINATE: Self = Self(10);
    /// A [`Grant`](super::Grant) of the owning agent, under the service's name. Since version 0.7.
    pub const GRANT: Self = Self(11);
    /// The [`Credential`](crate::signed::Credential) of the owning agent, under the empty ID. Since
    /// version 0.7.
    pub const CREDENTIAL: Self = Self(12);
    /// A part of the list of shared records that have outlived the old tombstones. Since version
    /// 0.7.
    pub const HORIZON: Self = Self(13);
    /// The newest kind that this version knows.
    pub(super) const LAST: Self = Self::HORIZON;
    /// Never stored: the entry that carries the signature in a message. Since version 0.7.
    pub const SIGNATURE: Self = Self(255);

    /// Whether the record is a credential or a grant. Only the catalog itself reads and writes
    /// these, so lookups do not show them.
    pub const fn is_permit(self) -> bool {
        matches!(self, Self::GRANT | Self::CREDENTIAL)
    }

    /// Whether a client may not own records of this kind. A new kind is for servers only until it
    /// is listed here. Agents of earlier versions cannot read it, and so need not object.
    pub(super) const fn is_of_servers(self) -> bool {
        let is_of_clients =
            matches!(self, Self::SERVICE | Self::CHECK | Self::STOPPING | Self::META);
        self.0 <= Self::LAST.0 && !is_of_clients && !self.is_permit()
    }

    /// Whether the cluster itself needs records of this kind. They are few and small, so even a
    /// full catalog accepts them.
    pub(crate) const fn is_needed(self) -> bool {
        matches!(
            self,
            Self::REMOVAL
                | Self::STOPPING
                | Self::LEAD
                | Self::TAGS
                | Self::META
                | Self::CREDENTIAL
                | Self::HORIZON
        )
    }
}

/// The key of a catalog record: its kind and ID, unique within one node. Clones are cheap.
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

    /// The key of the service instance with this ID.
    ///
    /// # Errors
    /// Fails if the ID has more than [`RecordKey::MAX_ID`] bytes.
    pub fn service(id: &str) -> Result<Self, TooLong> {
        Self::new(RecordKind::SERVICE, id)
    }

    /// The key of the check with this ID.
    ///
    /// # Errors
    /// Fails if the ID has more than [`RecordKey::MAX_ID`] bytes.
    pub fn check(id: &str) -> Result<Self, TooLong> {
        Self::new(RecordKind::CHECK, id)
    }

    /// The ID, unique among the records of this kind on one node.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The key in the form in which it compares with [`super::RecordRef::place`].
    pub(super) fn place(&self) -> (RecordKind, &str) {
        (self.kind, &self.id)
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
    /// Fails if the content has more than [`Body::MAX`] bytes.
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
