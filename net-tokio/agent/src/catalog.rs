//! What an agent knows of the cluster while it runs. The data itself is in [`quorate_catalog`].
//!
//! A module uses only those below it in this list:
//!
//! - [`published`] is the cluster state that the gossip task writes and all other tasks read.
//! - [`history`] knows what has changed, and what would have been answered before.
//! - [`events`] handles user events, and [`notices`] collects problems for `quorate doctor`.
//! - `failures` counts what keeps failing, also for `quorate doctor`.
//! - [`changes`] remembers what changed when, and wakes blocking queries.
//! - `jobs` lets other tasks read and merge the catalog records that belong to no agent.

pub mod changes;
pub mod events;
#[doc(hidden)]
pub mod failures;
pub mod history;
pub(crate) mod jobs;
pub mod notices;
pub mod published;
