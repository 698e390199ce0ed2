//! Keeps a client from writing external nodes through the copies that it sends with a change.
//!
//! The log adopts a copy that has a higher number than its own record, because it takes that copy
//! for a write by gossip. If the cluster enforces the policies of hosts, such a copy must be in
//! the leader's own catalog.

use quorate_core::catalog::{RecordKey, SharedRecord};
use store::{
    access::Caller,
    client::LEADER_POLL_INTERVAL,
    manage::ops::{Binary, ReadExternal},
    state::external::Change,
};
use tokio::time::{Instant, sleep};

use super::{CONFIRM_TIMEOUT, WriteError, copies, now_ms, tombstones::earliest_ms};
use crate::handle::AgentHandle;

/// On the leader, replaces the copies in a client's change by the servers' own records. A copy
/// that is older than the log stays, so that the change is refused as usual.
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

/// On the leader, reads the records with these keys, as copies that the log takes for current.
///
/// # Errors
/// Fails if the log cannot be read, or if the agent stops.
pub async fn current_records(
    handle: &AgentHandle,
    keys: Vec<RecordKey>,
) -> Result<Vec<SharedRecord>, WriteError> {
    let all = versions(handle, keys).await?.into_iter();
    Ok(all.map(|(gossiped, stored)| newer(gossiped, stored)).collect())
}

/// Each record as this agent's gossiped catalog has it, and as the log has it.
async fn versions(
    handle: &AgentHandle,
    keys: Vec<RecordKey>,
) -> Result<Vec<(SharedRecord, SharedRecord)>, WriteError> {
    let gossiped = copies(handle, keys.clone(), Vec::new()).await?;
    let Binary(stored) = handle.store().run(&Caller::Anybody, ReadExternal { keys }).await??;
    Ok(gossiped.into_iter().zip(stored).collect())
}

/// The version that wins. The number counts even if the content is the same, because a change must
/// get a higher number than both versions, or gossip would undo it.
fn newer(gossiped: SharedRecord, stored: SharedRecord) -> SharedRecord {
    if gossiped.number > stored.number || gossiped.supersedes(&stored) { gossiped } else { stored }
}

/// Returns whether no copy is left that only the client vouches for.
async fn replace_known(handle: &AgentHandle, change: &mut Change) -> Result<bool, WriteError> {
    let keys = Vec::from_iter(change.seen.iter().map(|copy| copy.key.clone()));
    for (copy, (gossiped, stored)) in change.seen.iter_mut().zip(versions(handle, keys).await?) {
        if copy.body == stored.body {
            *copy = newer(gossiped, stored);
        } else if copy.body == gossiped.body {
            *copy = gossiped;
        } else if copy.supersedes(&stored) {
            return Ok(false);
        }
    }
    Ok(true)
}
