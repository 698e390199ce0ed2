//! The member of a removed or expired host goes with its record.
//!
//! An agent that was away for long still knows that member, and brings it back as a failed one. So
//! does the former host itself, if it runs again for a moment.

use std::{collections::BTreeSet, time::Duration};

use quorate_catalog::view::Status;
use quorate_core::Name;
use tokio::time::sleep;

use crate::handle::AgentHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of polls between two reads of the expired hosts, of which there may be thousands.
const EXPIRED_POLLS: u32 = 30;

/// The failed members without a vote that have the name of a removed or an `expired` host.
fn suspects(handle: &AgentHandle, expired: &BTreeSet<String>) -> Vec<Name> {
    let view = handle.view();
    let mut named: Vec<_> = handle.access().with_book(|acls| {
        acls.revoked().removed_nodes().filter_map(|node| view.member_by_name(node)).collect()
    });
    named.extend(expired.iter().filter_map(|node| view.member_by_name(node)));
    let voters = view.voters();
    named.retain(|m| m.status == Status::Failed && !voters.contains(&m.record.id));
    named.into_iter().map(|m| m.record.name.clone()).collect()
}

/// While this server leads, prunes the failed members of former hosts.
pub(super) async fn prune_removed(handle: AgentHandle) {
    for poll in (0..EXPIRED_POLLS).cycle() {
        sleep(POLL_INTERVAL).await;
        if handle.view().lead().is_none_or(|(id, _)| id != handle.info.id) {
            continue;
        }
        let expired =
            if poll == 0 { handle.admission().expired_names().await } else { BTreeSet::new() };
        for name in suspects(&handle, &expired) {
            let node = name.as_str().to_ascii_lowercase();
            let Some(enrolled) = handle.admission().host_names(&node).await else { break };
            if !enrolled.contains(&node) {
                // It fails if the member has gone in the meantime.
                let _ = handle.force_leave(name, true).await;
            }
        }
    }
}
