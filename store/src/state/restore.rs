//! A snapshot from before the ACL bootstrap must not open a cluster that has ACLs.

use super::{
    keys::Table,
    own::{ACL_PREFIX, FIRST, is_saved},
};

/// A bit in the offset of the last part of such a snapshot. Servers before
/// [`FORWARDING`](crate::versions::FORWARDING) would delete the tokens, so the log has to say it.
pub const KEEPS_ACLS: u64 = 1 << 63;

/// Which of the cluster's own records that snapshot replaces.
pub(super) fn replaces(new: &Table) -> impl Fn(&str) -> bool {
    // The anonymous token always exists. A secondary datacenter has others, and no bootstrap.
    let has_tokens = new.tree("acl/token/").nth(1).is_some();
    move |key| match key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split('/').next()) {
        Some("query" | "intention" | "config" | "address" | "acme" | "authority" | "ca") => true,
        _ => has_tokens && key != FIRST && is_saved(key),
    }
}
