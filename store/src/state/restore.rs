//! Restores of snapshots from before the ACL bootstrap. They keep the cluster's ACLs, or anybody
//! could bootstrap again and get a management token.

use super::{
    appendix::HAS_APPENDIX,
    keys::Table,
    own::{ACL_PREFIX, FIRST, is_saved},
    restored_hosts::{ADDS_HOSTS, KEEPS_HOSTS},
};

/// A flag bit in the `offset` of the last `Command::Restore`: keep the cluster's current ACLs. It
/// is explicit in the log entry, because servers older than the protocol version
/// [`FORWARDING`](crate::versions::FORWARDING) would delete the tokens, and must stop instead.
pub const KEEPS_ACLS: u64 = 1 << 63;
/// All flag bits in the `offset` of a `Command::Restore`.
pub(super) const FLAGS: u64 = KEEPS_ACLS | HAS_APPENDIX | KEEPS_HOSTS | ADDS_HOSTS;

/// Which internal records a restore with [`KEEPS_ACLS`] replaces. `new` has those of the snapshot.
pub(super) fn replaces(new: &Table) -> impl Fn(&str) -> bool {
    // Skip the anonymous token, which always exists. Further tokens without a bootstrap mean a
    // snapshot of a secondary datacenter.
    let has_tokens = new.tree("acl/token/").nth(1).is_some();
    move |key| match key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split('/').next()) {
        Some("query" | "intention" | "config" | "address" | "acme" | "authority" | "ca") => true,
        _ => has_tokens && key != FIRST && is_saved(key),
    }
}
