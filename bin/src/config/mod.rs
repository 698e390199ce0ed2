//! Configuration: files and flags are merged ([`files`]), then checked as a whole ([`plan`]).
//! Errors are reported before the agent opens any socket or file.
//!
//! A module uses only those below it in this list:
//!
//! - `validate` checks files for a command, and `changes` compares two configurations.
//! - `upgrade` finds the steps of an upgrade that this host's files need.
//! - `identity` compares an enrolled host's settings with its files.
//! - `plan` computes the configuration of the agent.
//! - `files` reads files, and merges them with flags.
//! - `keys` finds keys by their names, and `precedence` decides between two values of one.
//! - `table` lists the settings.
//! - `ca`, `certificate`, `entries` and `watches` read settings with keys of their own.
//! - `services` reads definitions of services and checks.
//! - `settings` has what was read.
//! - `key` stores values in the fields of their keys.
//! - `value` says which values a field takes.
//! - `local_state` reads the marker files of an enrolled host.
//! - `layout` names the files of an enrolled or migrated host.
//! - `datacenter` compares the configured datacenter with that of the data directory.
//! - `error` says what is wrong.
//! - `addr` chooses addresses, `ignored` lists keys without effect, and `subject` is what a watch
//!   looks at.

pub(crate) mod addr;
mod ca;
mod certificate;
mod changes;
pub(crate) mod datacenter;
mod entries;
pub(crate) mod error;
pub(crate) mod files;
pub(crate) mod identity;
mod ignored;
pub(crate) mod key;
pub(crate) mod keys;
pub(crate) mod layout;
pub(crate) mod local_state;
pub(crate) mod plan;
mod precedence;
mod services;
pub(crate) mod settings;
pub(crate) mod subject;
mod table;
pub(crate) mod upgrade;
pub(crate) mod validate;
mod value;
mod watches;
