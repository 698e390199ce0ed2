//! The member of a removed host goes with its record.
//!
//! An agent that was away for long still knows that member, and brings it back as a failed one.

use std::{collections::BTreeSet, time::Duration};

use quorate_catalog::view::Status;
use quorate_core::Name;
use store::{
    manage::{EnrolledHost, HOSTS},
    server::{Request, Response},
    state::{Answer, Query},
};
use tokio::time::sleep;

use crate::handle::AgentHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The failed members whose names a removed host has had, if this server leads.
fn suspects(handle: &AgentHandle) -> Vec<Name> {
    let view = handle.view();
    if view.count(Status::Failed) == 0 || view.lead().is_none_or(|(id, _)| id != view.local_id) {
        return Vec::new();
    }
    let failed = view.members().filter(|m| m.status == Status::Failed).map(|m| &m.record.name);
    handle.access().with_book(|acls| {
        let removed = BTreeSet::from_iter(acls.revoked().removed_nodes());
        failed
            .filter(|name| removed.contains(&*name.as_str().to_ascii_lowercase()))
            .cloned()
            .collect()
    })
}

/// Whether an enrolled host has a name. `None`: this server does not lead any more.
async fn has_record(handle: &AgentHandle, name: &Name) -> Option<bool> {
    let node = name.as_str().to_ascii_lowercase();
    let (query, time) = (Query::Own(format!("{HOSTS}{node}").into()), POLL_INTERVAL);
    let request = Request::Query { query, is_stale: false, after: None, time, ack: None };
    let Response::Answer(_, Answer::Entries(all)) = handle.store().ask_self(request).await? else {
        return None;
    };
    Some(all.iter().any(|(_, entry)| EnrolledHost::of(entry).node == node))
}

/// While this server leads, prunes the failed members of removed hosts.
pub(super) async fn prune_removed(handle: AgentHandle) {
    loop {
        sleep(POLL_INTERVAL).await;
        for name in suspects(&handle) {
            if has_record(&handle, &name).await == Some(false) {
                // It fails if the member has gone in the meantime.
                let _ = handle.force_leave(name, true).await;
            }
        }
    }
}
