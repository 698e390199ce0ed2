//! The secrets that `acl.tokens.initial_management` has had. The leader creates a token for each of
//! them once, so a deleted one stays deleted, whichever server leads later.
//!
//! The record's key is below `acl/`, because servers of every version keep such records in
//! snapshots. Agents do not get its value, because they are sent only the kinds of records that
//! they need.

use super::records::hash;
use crate::state::{Op, State, content, own::key, put};

pub(crate) const DESCRIPTION: &str = "Initial Management Token";
/// Maximum number of remembered secrets. The oldest one is forgotten first.
const MAX_SECRETS: usize = 1000;

/// The operation that marks a secret as used for an initial management token. `None` if it is
/// marked already.
pub(crate) fn record_use(state: &State, secret: &str) -> Option<Op> {
    record_uses(state, [secret])
}

/// Like [`record_use`], for several secrets.
pub(crate) fn record_uses<'a>(
    state: &State,
    secrets: impl IntoIterator<Item = &'a str>,
) -> Option<Op> {
    let key = key("initial", "");
    let entry = state.own().get(&key);
    let mut hashes: Vec<String> = entry.map(content).unwrap_or_default();
    let new = Vec::from_iter(secrets.into_iter().map(hash).filter(|new| !hashes.contains(new)));
    if new.is_empty() {
        return None;
    }
    hashes.extend(new);
    let kept = &hashes[hashes.len().saturating_sub(MAX_SECRETS)..];
    Some(put(key, &kept, entry))
}
