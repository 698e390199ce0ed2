//! Reads Consul's snapshots, and converts them into the chunks of data that `Command::Restore`
//! writes to the Raft log.
//!
//! KV keys and sessions pass through one by one, with their IDs and indexes. The other records
//! refer to each other, so they stay in memory until the end.
//!
//! The [`Report`] lists whatever cannot be imported. Leaving something out never grants more access
//! than Consul did.
//!
//! A module uses only those below it in this list:
//!
//! - `records` reads the state, and passes each record on by its type.
//! - `acl`, `ca`, `mesh` and `nodes` convert them.
//! - `rules` rewrites policies that would mean something else here.
//! - `proxies` finds the settings of proxies that stop working.
//! - `output` collects the converted data and the report for the operator.
//! - `caveats` has the warnings that are about no single record.
//! - `msgpack` decodes a record.

mod acl;
mod ca;
#[doc(hidden)]
pub mod caveats;
mod mesh;
mod msgpack;
mod nodes;
mod output;
mod proxies;
mod records;
mod rules;
#[cfg(test)]
mod tests;

use std::{cell::Cell, io::Read};

use bytes::Bytes;

use crate::{
    archive::{self, ArchiveError, Extras},
    state::migration::Fence,
};

#[doc(hidden)]
pub use output::NoteTopic;
pub use output::Report;
#[doc(hidden)]
pub use proxies::{ignored_settings, missing_feature, why_held};
#[doc(hidden)]
pub use records::ImportOptions;
pub use records::convert;

pub(crate) use self::msgpack::EXPIRATION_ZONE;

/// Which program has written a snapshot, and what reading it yields besides the state.
#[derive(Debug)]
pub enum Origin {
    /// The snapshot is from a version of quorate after 0.4.0. Besides the state, it has these CAs
    /// of agents and external nodes.
    Quorate(Extras),
    /// The snapshot is from Consul. The report says what the import leaves out or changes.
    Consul(Report),
}

/// As [`archive::unpack_with`], for snapshots of both quorate and Consul.
///
/// # Errors
/// Fails if the archive is damaged, incomplete or in an unknown format. `take` then never gets the
/// last part, so a restore changes nothing.
pub fn unpack(
    input: impl Read,
    take: impl FnMut(Bytes, bool) -> bool,
    take_origin: impl FnMut(Origin),
) -> Result<u64, ArchiveError> {
    unpack_fenced(input, None, take, take_origin)
}

/// Like [`unpack`]. `fence` identifies the live migration from Consul that the import belongs to,
/// if any. Servers refuse the import if that migration has moved on or ended meanwhile.
///
/// # Errors
/// Fails if the archive is damaged, incomplete or in an unknown format.
pub fn unpack_fenced(
    input: impl Read,
    fence: Option<Fence>,
    take: impl FnMut(Bytes, bool) -> bool,
    take_origin: impl FnMut(Origin),
) -> Result<u64, ArchiveError> {
    unpack_with(input, ImportOptions { fence, holds_sidecars: false }, take, take_origin)
}

/// As [`unpack`], with options for a snapshot of Consul.
#[doc(hidden)]
pub fn unpack_with(
    input: impl Read,
    options: ImportOptions,
    mut take: impl FnMut(Bytes, bool) -> bool,
    mut take_origin: impl FnMut(Origin),
) -> Result<u64, ArchiveError> {
    let origin = Cell::new(None);
    let take = |part, is_last| {
        if is_last && let Some(origin) = origin.take() {
            take_origin(origin);
        }
        take(part, is_last)
    };
    let take_extras = |extras| origin.set(origin.take().or(Some(Origin::Quorate(extras))));
    archive::unpack_converting(input, take, take_extras, &mut |state, sink| {
        let (last, report) = records::convert_with(state, sink, options)?;
        origin.set(Some(Origin::Consul(report)));
        Ok(Some(last))
    })
}
