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
    state::external::ExternalChange,
};
use tokio::time::{Instant, sleep};

use super::{CONFIRM_TIMEOUT, WriteError, copies, now_ms, tombstones::earliest_ms};
use crate::handle::AgentHandle;

/// On the leader, replaces the copies in a client's change by the servers' own records. Returns
/// the keys of the copies that are older than the log. Nobody vouches for their content, so they
/// must not reach the log.
///
/// # Errors
/// Fails if a copy is newer than all that the leader knows, even after a wait for gossip.
pub async fn confirm_copies(
    handle: &AgentHandle,
    change: &mut ExternalChange,
) -> Result<Vec<RecordKey>, WriteError> {
    // The number of a record follows from this time, and a huge one could never be exceeded.
    change.now_ms = change.now_ms.min(now_ms()).max(earliest_ms(handle).await?);
    let end = Instant::now() + CONFIRM_TIMEOUT;
    loop {
        if let Some(outdated) = replace_known(handle, change).await? {
            return Ok(outdated);
        }
        if Instant::now() >= end {
            return Err(WriteError::Contended);
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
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
    let Binary(stored) = handle.leader().run(&Caller::Anybody, ReadExternal { keys }).await??;
    Ok(gossiped.into_iter().zip(stored).collect())
}

/// The version that wins. The number counts even if the content is the same, because a change must
/// get a higher number than both versions, or gossip would undo it.
fn newer(gossiped: SharedRecord, stored: SharedRecord) -> SharedRecord {
    if gossiped.number > stored.number || gossiped.supersedes(&stored) { gossiped } else { stored }
}

/// Returns the keys of the outdated copies. `None` if a copy is newer than all that this agent has.
async fn replace_known(
    handle: &AgentHandle,
    change: &mut ExternalChange,
) -> Result<Option<Vec<RecordKey>>, WriteError> {
    let keys = Vec::from_iter(change.seen.iter().map(|copy| copy.key.clone()));
    let mut outdated = Vec::new();
    for (copy, (gossiped, stored)) in change.seen.iter_mut().zip(versions(handle, keys).await?) {
        if copy.body == stored.body {
            *copy = newer(gossiped, stored);
        } else if copy.body == gossiped.body && gossiped.supersedes(&stored) {
            *copy = gossiped;
        } else if copy.body != gossiped.body && copy.supersedes(&stored) {
            return Ok(None);
        } else {
            outdated.push(stored.key);
        }
    }
    Ok(Some(outdated))
}
