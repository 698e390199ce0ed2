//! The leader's answers about the journal of changes.
//!
//! A module uses only those below it in this list:
//!
//! - `settings` changes what the journal keeps, and purges old values.
//! - `undo` takes a write back.
//! - `later` finds out which objects of a write were changed again.
//! - `links` finds the links to policies and roles that an undo does not bring back.
//! - `read` selects entries, a page at a time.
//! - `show` decides who may see an entry, and words it.

mod later;
mod links;
pub(crate) mod read;
pub(super) mod settings;
mod show;
pub(super) mod undo;

use super::operation::{Handled, commit};
use crate::state::{delete, journal::records::SAVED_SNAPSHOT, set};

/// Gives the caller an entry for a snapshot that it has saved.
pub(super) fn record_snapshot() -> Handled<bool> {
    // Delete the record first, because writing the same value again would not count as a change.
    commit(vec![delete(SAVED_SNAPSHOT.into()), set(SAVED_SNAPSHOT.into(), "true")])
}
