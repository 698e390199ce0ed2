//! Stores the leader's copy of another datacenter's revocations.

use super::{
    operation::{Handled, Step},
    request::{Managed, PlanContext, delete},
};
use crate::{
    access::elsewhere::{MAX_HOSTS, Revoked},
    state,
};

/// Maximum number of records in one write, so that a long list does not delay the leader.
const MAX_BATCH: usize = 256;
/// Maximum number of datacenters with revoked hosts, because every agent keeps those in memory.
const MAX_DATACENTERS: usize = 64;

/// Writes the next batch of differences from `wanted`. Answers whether that was the last batch.
pub(super) fn copy(cx: &PlanContext<'_>, datacenter: &str, wanted: &Revoked) -> Handled<bool> {
    let all = cx.acls.revoked_elsewhere();
    if wanted.hosts.len() > MAX_HOSTS {
        return Err(Managed::wrong(format!("the limit is {MAX_HOSTS} revoked hosts")));
    }
    let others = all.iter().filter(|(name, one)| *name != datacenter && !one.hosts.is_empty());
    if !wanted.hosts.is_empty() && others.count() >= MAX_DATACENTERS {
        return Err(Managed::wrong(format!("the limit is {MAX_DATACENTERS} datacenters")));
    }
    let old = all.get(datacenter).map(|known| known.keys(datacenter)).unwrap_or_default();
    let new = wanted.keys(datacenter);
    // Additions come first, so that no batch lets a certificate pass that both lists refuse.
    let added = new.difference(&old).map(|key| state::set(key.as_str().into(), "true"));
    let dropped = old.difference(&new).map(|key| delete(key.as_str().into()));
    let mut changes = added.chain(dropped);
    let ops = changes.by_ref().take(MAX_BATCH).collect();
    Ok(Step::Done(ops, changes.next().is_none()))
}
