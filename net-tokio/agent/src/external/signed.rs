//! Shared records in a cluster whose servers sign them. Under enforcement, a client cannot merge
//! what it has committed, so it fetches the signed records from the leader.

use quorate_catalog::view::View;
use quorate_core::{
    Node,
    catalog::{RecordKey, RecordKind, Records, SharedRecord, is_shared},
};
use store::{
    access::Caller,
    manage::ops::{AnnounceExternal, Binary, ReadExternal},
};

use super::{Draft, RECORDS_PER_JOB, RECORDS_PER_PART, WriteError, merge_at_once, on_node, write};
use crate::{handle::AgentHandle, pool::node::RequestError};

/// On the leader, signs and gossips the records that the Raft log has under `keys`.
///
/// # Errors
/// Fails if the log cannot be read, or if the agent stops.
pub async fn announce(
    handle: &AgentHandle,
    mut keys: Vec<RecordKey>,
) -> Result<Vec<Records>, WriteError> {
    keys.truncate(RECORDS_PER_JOB);
    let read = ReadExternal { keys: keys.clone() };
    let Binary(mut stored) = handle.leader().run(&Caller::Anybody, read).await??;
    stored.retain(|record| record.number > 0);
    merge_at_once(handle, stored).await?;
    let signed =
        move |node: &mut Node, _| keys.iter().filter_map(|k| node.catalog().signed(k)).collect();
    Ok(on_node(handle, signed).await?)
}

/// Fetches signed records from the leader. If that fails, gossip brings them later.
pub(super) async fn fetch(handle: &AgentHandle, keys: Vec<RecordKey>) -> Result<(), RequestError> {
    let answer = handle.leader().run(&Caller::Anybody, AnnounceExternal { keys }).await;
    let Ok(Ok(Binary(records))) = answer else { return Ok(()) };
    on_node(handle, move |node, now| node.merge_signed(now, records)).await
}

/// Until enforcement is on, the leader signs the `copies` that the Raft log has too, so that they
/// outlast the switch. The operator sees these records in the preview of `hosts -enforce`.
pub(super) async fn sign_logged(
    handle: &AgentHandle,
    copies: Vec<SharedRecord>,
) -> Result<(), RequestError> {
    if on_node(handle, |node, _| node.signer().is_some()).await? {
        for some in copies.chunks(RECORDS_PER_PART) {
            merge_at_once(handle, some.to_vec()).await?;
        }
    }
    Ok(())
}

/// Until enforcement is on, the leader also signs tombstones and network coordinates, which add no
/// instance to any answer. Whatever else is only in gossip may be forged, and ends with the switch.
pub(super) async fn sign_unlogged(handle: &AgentHandle) -> Result<(), RequestError> {
    let mut after = None;
    loop {
        let sign = move |node: &mut Node, now| {
            if node.is_enforcing() {
                return None;
            }
            let catalog = node.catalog();
            let shared = catalog.owners_after(after).filter(|id| is_shared(*id));
            let owners = Vec::from_iter(shared.take(RECORDS_PER_PART));
            let unsigned = owners.iter().filter(|id| !catalog.is_signed(**id));
            let records = unsigned.flat_map(|id| catalog.records(*id));
            let records = records.filter(|(key, _)| key.kind == RecordKind::COORDINATE);
            let records = records.map(|(key, _)| catalog.shared(key.clone())).collect();
            node.merge_shared(now, records);
            node.sign_tombstones(now, &owners);
            owners.get(RECORDS_PER_PART - 1).copied()
        };
        after = on_node(handle, sign).await?;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Removes the requests to this agent that it has carried out, with the token of its `host`.
pub(crate) async fn withdraw_requests(handle: AgentHandle, host: Caller) {
    let mut finished = handle.local().finished_requests();
    while let Some((key, done)) = finished.recv().await {
        let draft = Draft { writes: vec![(key, None)], needs_order: true, ..Draft::default() };
        let decide = |_: &View| (draft.clone(), ());
        if handle.view().lead().is_some() && write(&handle, &host, &[], decide).await.is_ok() {
            let _ = done.send(());
        }
    }
}
