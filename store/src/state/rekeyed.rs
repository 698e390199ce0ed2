//! The mark that a rekeying leaves, and what a restore keeps because of it.
//!
//! All servers must apply a log entry in the same way, so the rules here must never change. They
//! apply only to a state with the mark, which no server of version 0.7 has written.

use serde::{Deserialize, Serialize};

use super::{
    keys::{Op, Table, content},
    own::ACL_PREFIX,
    restore::RestoreFlags,
};

/// Says which secrets the latest rekeying has given up on. Saved snapshots contain it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Rekeyed {
    /// The tokens that were created until this time are exposed, in milliseconds since 1970.
    pub(crate) until: u64,
    /// The IDs of the exposed service CAs. A primary notes its own in the last phase, and a
    /// secondary has its copies here until then.
    pub(crate) roots: Vec<String>,
    /// Whether the cluster has replaced all that it can.
    pub(crate) is_done: bool,
    /// In a secondary datacenter: the `until` of the primary at their latest link. `None` from its
    /// own rekeying until the next link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) primary_until: Option<u64>,
}

impl Rekeyed {
    pub(crate) const KEY: &str = "acl/rekeyed/";

    /// A value that grows with each rekeying, and again at its end.
    fn progress(table: &Table) -> Option<(u64, bool)> {
        table.get(Self::KEY).map(content::<Self>).map(|mark| (mark.until, mark.is_done))
    }
}

/// Drops the operations of a restore that would bring back secrets which the cluster has replaced.
/// Policies, roles and auth methods stay with the tokens, whose permissions they are.
pub(super) fn adjust(ops: &mut Vec<Op>, current: &Table, snapshot: &Table, flags: RestoreFlags) {
    if Rekeyed::progress(snapshot) < Rekeyed::progress(current) {
        ops.retain(|op| {
            let kind = op.key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split('/').next());
            matches!(kind, Some("query" | "intention" | "config" | "address"))
        });
    } else if flags.keeps_hosts && !flags.adds_hosts {
        // The mark of another cluster says nothing about the hosts of this one.
        ops.retain(|op| &*op.key != Rekeyed::KEY);
    }
}
