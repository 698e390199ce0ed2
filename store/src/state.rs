//! The replicated state machine: its commands, queries and snapshots.
//!
//! A module uses only those below it in this list:
//!
//! - `cost` estimates the work of a command or a query.
//! - `query` answers clients.
//! - `parts` reads snapshots.
//! - `machine` applies entries to the state.
//! - `codec` encodes commands, with their write IDs, stamps and flags.
//! - `command` has the commands of the Raft log.
//! - `journal` records who has changed what.
//! - `rekeyed` keeps replaced secrets from coming back in a restore.
//! - `restored_hosts` keeps the enrolled hosts in a restore.
//! - `restore` says what a restore keeps of the current data.
//! - `locks` has the records that tie sessions to hosts, and the minimum of fencing tokens.
//! - `import` is the format in which the data of Consul enters the log.
//! - `external` has the external nodes.
//! - `write_ids` remembers the latest writes, so that none is carried out twice.
//! - `keys` has keys with their entries.
//! - `entries` keeps those entries in order.
//! - `page` packs neighbouring entries into one allocation.
//! - `expiry` has the times at which keys are deleted.
//! - `sessions` hold locks.
//! - `delays` has the lock delays.
//! - `servers` keep the log.
//! - `snapshot_format` has the versions of snapshots.
//! - `source` joins the parts of a snapshot.
//! - `sized` counts the bytes of sessions and lock delays.
//! - `shareable` lets another thread read a collection without a copy.
//! - `own` has the keys of the cluster's internal records, such as tokens and CAs.
//! - [`migration`] has the records of a live migration from Consul.

mod codec;
mod command;
mod cost;
mod delays;
mod entries;
mod expiry;
#[doc(hidden)]
pub mod external;
pub(crate) mod import;
pub(crate) mod journal;
mod keys;
mod locks;
mod machine;
pub mod migration;
pub(crate) mod own;
mod page;
mod parts;
mod query;
mod rekeyed;
mod restore;
mod restored_hosts;
mod servers;
mod sessions;
mod shareable;
mod sized;
mod snapshot_format;
mod source;
#[cfg(test)]
pub(crate) mod tests;
mod write_ids;

#[cfg(test)]
pub(crate) use codec::ADDS_HOSTS;
pub use codec::KEEPS_HOSTS;
pub(crate) use codec::without_write_id;
#[doc(hidden)]
pub use codec::{KEEPS_ACLS, RestorePart};
pub use command::Command;
pub(crate) use delays::{Delay, Delays};
pub use expiry::Expiry;
pub use keys::{Entry, Found, Op, Outcome, Refused, Table, Verb};
pub(crate) use keys::{content, delete, entry_bytes, put, set};
#[doc(hidden)]
pub use locks::Anchor;
pub(crate) use locks::{floor, raise_floor};
pub use machine::{Changes, State};
pub use own::{AGENT_CAS, Key};
pub use parts::Contents;
pub use query::{Answer, Query, Topic};
pub(crate) use rekeyed::Rekeyed;
#[doc(hidden)]
pub use restore::RestoreFlags;
pub use servers::{Server, ServerChange, Servers};
pub use sessions::{Behavior, Session, SessionId, Sessions};
pub(crate) use sized::QuotaSize;
pub use write_ids::{Answered, Attempt, Name, Named, WriteStatus};

#[doc(hidden)]
pub use WriteStatus as Known;

/// Carries the external nodes of a restore behind the snapshot.
#[doc(hidden)]
pub mod appendix {
    pub use super::codec::{HAS_APPENDIX, attach_appendix as attach};
}
