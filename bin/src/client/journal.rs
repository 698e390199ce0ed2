//! The journal of changes, for `history`, `kv revert`, `why` and `operator journal`.
//!
//! A module uses only those below it in this list:
//!
//! - `settings` changes what the journal keeps, and purges old values.
//! - `suspects` finds the changes before an outage.
//! - `undo` takes a change back.
//! - `entries` reads and prints entries.
//! - `diff` compares two values.

mod diff;
pub(super) mod entries;
pub(super) mod settings;
pub(super) mod suspects;
pub(super) mod undo;
