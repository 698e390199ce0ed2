//! The journal of changes as its readers see it: selections, entries, cursors and settings.
//!
//! The journal says who has changed what. The state machine keeps it (`state/journal.rs`), and the
//! leader answers its readers (`manage/journal.rs`). It has nothing to do with the write-ahead log
//! in [`crate::disk`]. Agents and HTTP clients get these types as JSON.

use std::{fmt, str::FromStr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

/// The default for [`Settings::kv_bytes`].
const DEFAULT_KV_BYTES: u64 = 16 << 20;
const MIN_KV_BYTES: u64 = 16 << 10;
/// A purge visits all entries in one step of Raft, so their size has an upper limit.
const MAX_KV_BYTES: u64 = 128 << 20;
const MAX_EXCLUDED_PREFIXES: usize = 64;
const MAX_PREFIX_BYTES: usize = 512;

/// The name of the kind of entries that are about KV keys.
pub const KV: &str = "kv";

/// A place in the order of all changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The index of the write, as clients see it.
    pub(crate) index: u64,
    /// Orders the changes of one write.
    pub(crate) part: u32,
}

impl Place {
    /// The place behind all changes of the write at `index`.
    pub(crate) const fn end_of(index: u64) -> Self {
        Self { index, part: u32::MAX }
    }
}

/// How far a reader has come. It is valid at every agent of a datacenter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Cursor {
    pub(crate) place: Place,
    /// Identifies the Raft log, because indexes repeat after a loss of data. 0: any log.
    pub(crate) epoch: u64,
}

impl Cursor {
    /// The cursor behind the write at `index`, such as the `X-Consul-Index` of a KV listing.
    pub const fn at(index: u64) -> Self {
        Self { place: Place::end_of(index), epoch: 0 }
    }

    /// The index of the write that this cursor is in, or behind.
    pub const fn index(self) -> u64 {
        self.place.index
    }
}

/// A text is not a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("use a Cursor from the journal, or the X-Consul-Index of a KV listing")]
pub struct InvalidCursor;

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let whole = || {
            let (index, rest) = text.split_once('-')?;
            let (part, epoch) = rest.split_once('-')?;
            let part = u32::from_str_radix(part, 16).ok()?;
            let place = Place { index: index.parse().ok()?, part };
            Some(Self { place, epoch: u64::from_str_radix(epoch, 16).ok()? })
        };
        text.parse().ok().map(Self::at).or_else(whole).ok_or(InvalidCursor)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}-{:x}", self.place.index, self.place.part, self.epoch)
    }
}

impl From<Cursor> for String {
    fn from(cursor: Cursor) -> Self {
        cursor.to_string()
    }
}

impl TryFrom<String> for Cursor {
    type Error = InvalidCursor;

    fn try_from(text: String) -> Result<Self, InvalidCursor> {
        text.parse()
    }
}

/// One KV key, or all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keys {
    /// Exactly this key.
    One(String),
    /// All keys that begin with this text.
    Prefix(String),
}

impl Keys {
    pub(crate) fn contain(&self, key: &str) -> bool {
        match self {
            Self::One(wanted) => wanted == key,
            Self::Prefix(prefix) => key.starts_with(prefix.as_str()),
        }
    }

    /// Whether one of these keys can begin with `prefix`.
    pub(crate) fn overlap(&self, prefix: &str) -> bool {
        let (Self::One(text) | Self::Prefix(text)) = self;
        text.starts_with(prefix) || self.contain(prefix)
    }
}

/// The entries that a reader wants. An entry must meet all conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Selection {
    /// Read forward from here. Without this cursor, the newest entry comes first.
    pub after: Option<Cursor>,
    /// Read backward from here.
    pub before: Option<Cursor>,
    /// Only the entries of this write.
    pub id: Option<u64>,
    /// Only entries of this kind.
    pub kind: Option<String>,
    /// Only the entries of these KV keys.
    pub keys: Option<Keys>,
    /// Only entries about this service.
    pub service: Option<String>,
    /// Only entries about this node, and changes that were made on it.
    pub node: Option<String>,
    /// Only changes by the token with this accessor ID, name or description.
    pub author: Option<String>,
    /// The earliest time, in seconds since 1970.
    pub since: Option<u64>,
    /// The latest time, in seconds since 1970.
    pub until: Option<u64>,
    /// Maximum number of entries.
    pub limit: Option<usize>,
    /// Whether the entries have their values.
    pub has_values: bool,
    /// With `after`: for how many milliseconds the leader may wait for an entry.
    pub wait_ms: u64,
}

/// Who has made a change. A field is empty if it is unknown, or hidden from the reader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Author {
    /// The accessor ID of the token.
    #[serde(rename = "AccessorID", skip_serializing_if = "String::is_empty")]
    pub accessor: String,
    /// The name of the token. After a login, it names the person.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The auth method that has created the token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_method: String,
    /// The description of the token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// The agent that has sent the request to the servers.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub host: String,
}

impl Author {
    /// The author of an enrollment, for which an invitation takes the place of a token.
    pub(crate) fn invitation(id: &str, host: String) -> Self {
        Self { name: id.into(), description: "invitation".into(), host, ..Self::default() }
    }
}

/// An object before or after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Version {
    /// The value in Base64. `None` if it was not requested, or is not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The flags of a KV key.
    pub flags: u64,
    /// The session that holds the lock of a KV key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// When this value of a KV key was to expire, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration_time: Option<String>,
}

impl Version {
    /// The decoded value.
    pub fn bytes(&self) -> Option<Vec<u8>> {
        STANDARD.decode(self.value.as_ref()?).ok()
    }
}

/// What a change has done to its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The object did not exist before.
    Created,
    /// The object exists before and after the change.
    Changed,
    /// The object no longer exists.
    Deleted,
    /// The entry stands for more changes than the journal lists one by one.
    Bulk,
}

/// The change of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Entry {
    /// The index of the write. All changes of a transaction have the same one.
    #[serde(rename = "ID")]
    pub id: u64,
    /// Where a reader continues after this entry.
    pub cursor: Cursor,
    /// The leader's time, in RFC 3339.
    pub time: String,
    /// The kind of the object, such as `kv` or `policy`.
    pub kind: String,
    /// What has happened to the object.
    pub action: Action,
    /// The KV key, or the name of a record.
    pub name: String,
    /// The ID of a record.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub object: String,
    /// Who has made the change.
    pub author: Author,
    /// The entry as a sentence. It contains users' text, unescaped.
    pub text: String,
    /// The object before the change, if it existed.
    pub before: Option<Version>,
    /// The object after the change, if it exists.
    pub after: Option<Version>,
    /// Whether the journal has what an undo needs.
    pub undoable: bool,
}

/// A part of the journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Page {
    /// The selected entries.
    pub entries: Vec<Entry>,
    /// Where a reader continues for newer entries.
    pub cursor: Cursor,
    /// Whether the page ends before the journal does.
    pub more: bool,
    /// Where a reader continues for older entries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub older: Option<Cursor>,
    /// Whether changes after [`Selection::after`] may be missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub gap: bool,
    /// The leader's work for this page, in the unit of its limit for a page.
    #[serde(skip)]
    pub(crate) cost: usize,
}

/// What an undo would do to one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The object was not changed again, or its later changes were undone.
    Ready,
    /// The object was changed again, or the journal cannot rule that out.
    Conflict,
    /// The object is already as it was before the write.
    Done,
    /// The key exists or was deleted again, and the client wants only missing keys back.
    Kept,
    /// The key is or was a lock, which belongs to its holder. An undo skips it.
    Locked,
    /// The TTL of the old value is over. An undo skips the key.
    Expired,
    /// The journal lacks the old value of the key. Only an undo of the missing keys can skip it.
    Unknown,
}

impl Status {
    /// Whether an undo that may overwrite later changes writes the object.
    pub const fn writes(self) -> bool {
        matches!(self, Self::Ready | Self::Conflict)
    }
}

/// One object of an undo.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UndoStep {
    /// The kind of the object, as in [`Entry::kind`].
    pub kind: String,
    /// The KV key, or the name of a record.
    pub name: String,
    /// Whether the undo would write the object.
    pub status: Status,
    /// The object as it is now. It has no value if the reader may no longer read the object.
    pub current: Option<Version>,
    /// The object as it would be after the undo.
    pub restored: Option<Version>,
    /// The current index of the object, for a check-and-set. 0: it does not exist.
    pub modify_index: u64,
    /// What is left of the TTL of the old value, in milliseconds.
    #[serde(default, rename = "TTLMillis", skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// The result of an undo, or of its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UndoReport {
    /// Number of objects that were written.
    pub undone: usize,
    /// Number of selected objects that the write has changed.
    pub total: usize,
    /// Number of objects with [`Status::Conflict`].
    pub conflicts: usize,
    /// The first objects, beginning with the conflicts.
    pub steps: Vec<UndoStep>,
    /// The missing keys that the undo skips because of [`Status::Unknown`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<String>,
    /// What the undo does not restore, and after a dry run also the outages that it would cause.
    pub warnings: Vec<String>,
}

/// The entries whose values a purge removes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purge {
    /// All entries of these KV keys.
    Keys(Keys),
    /// All entries of the objects that the write with this ID has changed.
    Write(u64),
}

/// What the journal keeps. The settings are in the Raft log, so that all servers agree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Settings {
    /// Whether entries have the values before and after their change.
    pub keep_values: bool,
    /// The prefixes of the KV keys whose values are never kept.
    pub excluded_prefixes: Vec<String>,
    /// Maximum size of the entries of KV keys, in bytes.
    #[serde(rename = "KVBytes")]
    pub kv_bytes: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { keep_values: false, excluded_prefixes: Vec::new(), kv_bytes: DEFAULT_KV_BYTES }
    }
}

impl Settings {
    /// Fails if a setting is beyond its limit.
    pub(crate) fn check(&self) -> Result<(), String> {
        if !(MIN_KV_BYTES..=MAX_KV_BYTES).contains(&self.kv_bytes) {
            return Err(format!("KVBytes must be {MIN_KV_BYTES} to {MAX_KV_BYTES}"));
        }
        let prefixes = &self.excluded_prefixes;
        if prefixes.len() > MAX_EXCLUDED_PREFIXES
            || prefixes.iter().any(|p| p.len() > MAX_PREFIX_BYTES)
        {
            return Err(format!(
                "ExcludedPrefixes can have {MAX_EXCLUDED_PREFIXES} prefixes of up to \
                 {MAX_PREFIX_BYTES} bytes"
            ));
        }
        Ok(())
    }

    /// These settings, changed so that they keep no value which `other` would not keep.
    pub(crate) fn restricted_by(&self, other: &Self) -> Self {
        let mut both = self.clone();
        both.keep_values &= other.keep_values;
        let added = other.excluded_prefixes.iter().filter(|p| !self.excluded_prefixes.contains(p));
        both.excluded_prefixes.extend(added.cloned());
        if both.check().is_ok() { both } else { Self { keep_values: false, ..self.clone() } }
    }

    pub(crate) fn keeps_values_of(&self, key: &str) -> bool {
        let mut excluded = self.excluded_prefixes.iter();
        self.keep_values && !excluded.any(|prefix| key.starts_with(prefix.as_str()))
    }
}
