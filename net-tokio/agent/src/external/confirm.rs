//! Keeps a client from writing external nodes through the copies that it sends with a change.
//!
//! The log adopts a copy that has a higher number than its own record, because it takes that copy
//! for a write by gossip. If the cluster enforces the policies of hosts, such a copy must be in
//! the leader's own catalog.

use store::{
    access::Caller,
    client::LEADER_POLL_INTERVAL,
    manage::ops::{Binary, ReadExternal},
    state::external::Change,
};
use tokio::time::{Instant, sleep};

use super::{CONFIRM_TIMEOUT, WriteError, copies, now_ms, tombstones::earliest_ms};
use crate::handle::AgentHandle;

/// On the leader, replaces the copies in a client's change by the servers' own records with the
/// same content. A copy that is older than the log stays, so that the change is refused as usual.
///
/// # Errors
/// Fails if a copy is newer than all that the leader knows, even after a wait for gossip.
pub async fn confirm_copies(handle: &AgentHandle, change: &mut Change) -> Result<(), WriteError> {
    // The number of a record follows from this time, and a huge one could never be exceeded.
    change.now_ms = change.now_ms.min(now_ms()).max(earliest_ms(handle).await?);
    let end = Instant::now() + CONFIRM_TIMEOUT;
    while !replace_known(handle, change).await? {
        if Instant::now() >= end {
            return Err(WriteError::Contended);
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns whether no copy is left that only the client vouches for.
async fn replace_known(handle: &AgentHandle, change: &mut Change) -> Result<bool, WriteError> {
    let keys = Vec::from_iter(change.seen.iter().map(|copy| copy.key.clone()));
    let gossiped = copies(handle, keys.clone(), Vec::new()).await?;
    let Binary(stored) = handle.store().run(&Caller::Anybody, ReadExternal { keys }).await??;
    for ((copy, gossiped), stored) in change.seen.iter_mut().zip(gossiped).zip(stored) {
        if copy.body == stored.body {
            // The change must get a higher number than both, or gossip would undo it.
            let is_renumbered = gossiped.body == stored.body && gossiped.number > stored.number;
            *copy = if is_renumbered { gossiped } else { stored };
        } else if copy.body == gossiped.body {
            *copy = gossiped;
        } else if copy.supersedes(&stored) {
            return Ok(false);
        }
    }
    Ok(true)
}
