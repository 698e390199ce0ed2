//! What an agent knows of the cluster while it runs. The data itself is in [`quorate_catalog`].
//!
//! A module uses only those below it in this list:
//!
//! - [`published`] is what the driver writes and everybody reads.
//! - [`history`] knows what has changed, and what would have been answered before.
//! - [`events`] handles user events, and [`notices`] has what the agent has run into.
//! - [`changes`] remembers what changed when, and wakes blocking queries.
//! - `jobs` lets other tasks read and merge shared records.

pub mod changes;
pub mod events;
pub mod history;
pub(crate) mod jobs;
pub mod notices;
pub mod published;
