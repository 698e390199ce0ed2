//! The format in which `Command::Restore` carries data imported from Consul: the byte [`IMPORT`],
//! followed by postcard-encoded records. Unlike a snapshot, it can be written before the number of
//! keys is known.

use bytes::Bytes;
use postcard::{Deserializer, de_flavors::Flavor as _};
use serde::{Deserialize, Serialize};

use super::{
    keys::{Entry, Table},
    migration::Fence,
    own::{ACL_PREFIX, Key},
    sessions::Session,
    source::Source,
};

/// The first byte of an import. It differs from the format byte of every snapshot.
pub(crate) const IMPORT: u8 = 128;
/// The highest Consul index that an import accepts. This leaves room below 2^53, where JavaScript
/// clients lose precision.
pub(crate) const MAX_INDEX: u64 = 1 << 52;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    /// Ends the import. Has Consul's last index, which no index in the other records exceeds.
    End(u64),
    Key(Key, Entry),
    Session(Box<Session>),
    /// An internal record, such as a token or an intention.
    Own(Key, Bytes),
    Fence(Fence),
}

/// Passes each record of an import to `take`, and returns the index in [`Record::End`]. `None` if
/// the import is incomplete or invalid.
pub(crate) fn read(
    parts: impl Iterator<Item = Bytes>,
    mut take: impl FnMut(Record),
) -> Option<u64> {
    let mut source = Source::new(parts);
    source.pop().ok()?;
    let mut source = Deserializer::from_flavor(source);
    loop {
        match Record::deserialize(&mut source).ok()? {
            Record::End(last) => {
                let is_at_end = source.finalize().ok()?;
                return if is_at_end && last <= MAX_INDEX { Some(last) } else { None };
            }
            record => take(record),
        }
    }
}

/// A predicate for the keys of the internal records that an import with the records `new` replaces.
/// The existing ACLs stay if the import has no tokens, and the CA stays if it has no CA.
pub(super) fn replaces(new: &Table) -> impl Fn(&str) -> bool {
    let [has_acls, has_ca] =
        ["acl/token/", "acl/authority/"].map(|kind| new.tree(kind).next().is_some());
    move |key| match key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split('/').next()) {
        Some("token" | "policy" | "role" | "method" | "binding" | "initial") => has_acls,
        Some("authority" | "ca") => has_ca,
        Some(kind) => matches!(kind, "query" | "intention" | "config"),
        None => new.get(key).is_some(),
    }
}
