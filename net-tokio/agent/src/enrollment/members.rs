//! The member of a removed host goes with its record.
//!
//! An agent that was away for long still knows that member, and brings it back as a failed one.

use std::{collections::BTreeSet, time::Duration};

use quorate_catalog::view::Status;
use quorate_core::{Name, NodeId};
use store::manage::{EnrolledHost, HOSTS};
use tokio::time::sleep;

use crate::handle::AgentHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The failed members with the name of a removed host that this server has never seen alive, if it
/// leads. One that it has seen may be a successor, whose record a restore has taken away.
fn suspects(handle: &AgentHandle, seen: &mut BTreeSet<NodeId>) -> Vec<Name> {
    let view = handle.view();
    let named: Vec<_> = handle.access().with_book(|acls| {
        acls.revoked().removed_nodes().filter_map(|node| view.member_by_name(node)).collect()
    });
    seen.retain(|id| view.member(*id).is_some());
    seen.extend(named.iter().filter(|m| m.status != Status::Failed).map(|m| m.record.id));
    let Some((_, lead)) = view.lead().filter(|(id, _)| *id == view.local_id) else {
        return Vec::new();
    };
    let is_unseen = |id: &NodeId| !seen.contains(id) && !lead.voters.contains(id);
    named.into_iter().filter(|m| is_unseen(&m.record.id)).map(|m| m.record.name.clone()).collect()
}

/// Whether an enrolled host has a name. `None`: this server does not lead any more.
async fn has_record(handle: &AgentHandle, name: &Name) -> Option<bool> {
    let node = name.as_str().to_ascii_lowercase();
    let all = handle.store().own_entries(&format!("{HOSTS}{node}"), false, POLL_INTERVAL).await?;
    Some(all.iter().any(|(_, entry)| EnrolledHost::of(entry).node == node))
}

/// While this server leads, prunes the failed members of removed hosts.
pub(super) async fn prune_removed(handle: AgentHandle) {
    let mut seen = BTreeSet::new();
    loop {
        sleep(POLL_INTERVAL).await;
        for name in suspects(&handle, &mut seen) {
            if has_record(&handle, &name).await == Some(false) {
                // It fails if the member has gone in the meantime.
                let _ = handle.force_leave(name, true).await;
            }
        }
    }
}
