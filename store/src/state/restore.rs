//! What a restore keeps of the cluster's current data.

use super::{
    keys::Table,
    own::{ACL_PREFIX, FIRST, is_saved},
};

/// How the servers install a snapshot. The log entry states these decisions, because servers of
/// older versions would decide otherwise, and must stop instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreFlags {
    /// Keep the cluster's ACLs, because the snapshot is from before the ACL bootstrap. Otherwise
    /// anybody could bootstrap again and get a management token.
    pub keeps_acls: bool,
    /// Keep the cluster's enrolled hosts, with their tokens and policies.
    pub keeps_hosts: bool,
    /// With `keeps_hosts`, also add the snapshot's hosts that the cluster does not know.
    pub adds_hosts: bool,
    /// An appendix with the external nodes follows the snapshot.
    pub has_appendix: bool,
}

/// Which internal records a restore with [`RestoreFlags::keeps_acls`] replaces. `new` has those of
/// the snapshot.
pub(super) fn replaces(new: &Table) -> impl Fn(&str) -> bool {
    // Skip the anonymous token, which always exists. Further tokens without a bootstrap mean a
    // snapshot of a secondary datacenter.
    let has_tokens = new.tree("acl/token/").nth(1).is_some();
    move |key| match key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split('/').next()) {
        Some("query" | "intention" | "config" | "address" | "acme" | "authority" | "ca") => true,
        _ => has_tokens && key != FIRST && is_saved(key),
    }
}
