//! Access to the records in the Raft log that evictions and rotations need.

use std::collections::BTreeSet;

use store::{
    access::Caller,
    client::REQUEST_TIMEOUT,
    manage::ops::ListHosts,
    server::{Request, Response},
    state::{Command, Entry, Op, Outcome},
};

use crate::{handle::AgentHandle, store_error::StoreError};

pub(crate) fn leads(handle: &AgentHandle) -> bool {
    handle.view().lead().is_some_and(|(id, _)| id == handle.info.id)
}

fn deposed() -> StoreError {
    StoreError::NoLeader("this server does not lead any more".into())
}

/// Reads an internal record from the local server. The result may be outdated, so a write that is
/// based on it must be a check-and-set.
pub(crate) async fn read(handle: &AgentHandle, key: &str) -> Result<Option<Entry>, StoreError> {
    let all =
        handle.local_server().own_entries(key, true, REQUEST_TIMEOUT).await.ok_or_else(deposed)?;
    Ok(all.into_iter().find(|(found, _)| **found == *key).map(|(_, entry)| entry))
}

/// Commits an operation if this server leads. Returns `false` if its condition has failed.
pub(crate) async fn write(handle: &AgentHandle, op: Op) -> Result<bool, StoreError> {
    write_all(handle, vec![op]).await
}

/// Like [`write`], for operations that succeed or fail together.
pub(crate) async fn write_all(handle: &AgentHandle, ops: Vec<Op>) -> Result<bool, StoreError> {
    match handle.local_server().submit(Request::Write(Command::Own(ops))).await {
        Some(Response::Written(_, outcome)) => Ok(!matches!(outcome, Outcome::Refused(_))),
        _ => Err(deposed()),
    }
}

/// The names of the enrolled hosts in lower case, or at least `node` if it is one of them. The
/// leader reads them itself, and another agent gets those that `caller` may see.
pub(super) async fn enrolled_names(
    handle: &AgentHandle,
    caller: &Caller,
    node: Option<&str>,
) -> Result<BTreeSet<String>, StoreError> {
    if leads(handle)
        && let Some(names) = handle.admission().host_names(node.unwrap_or_default()).await
    {
        return Ok(names);
    }
    let hosts = handle.leader().run(caller, ListHosts { node: node.map(str::to_owned) }).await?;
    let hosts = hosts.map_err(|refusal| StoreError::Denied(refusal.to_string()))?;
    Ok(hosts.into_iter().map(|host| host.node).collect())
}
