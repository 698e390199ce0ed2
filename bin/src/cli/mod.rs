//! The command line.
//!
//! A module uses only those below it in this list:
//!
//! - `confirm` warns and asks before a command does harm.
//! - `complete` and `man` are completions of shells, and the manual page.
//! - `help` prints the help.
//! - `topics` has the summaries and examples.
//! - `settings` adds the flags of an agent to its settings.
//! - `ignored` warns about flags without effect.
//! - `parse` reads what somebody has typed.
//! - `table` lists the commands with their flags.

pub(crate) mod complete;
pub(crate) mod confirm;
pub(crate) mod help;
pub(crate) mod ignored;
pub(crate) mod man;
pub(crate) mod parse;
mod settings;
pub(crate) mod table;
pub(crate) mod topics;
