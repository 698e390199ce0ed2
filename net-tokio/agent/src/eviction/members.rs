//! Removes the gossip member and the Raft vote of a host.

use std::time::Duration;

use quorate_catalog::view::{Member, Status, View};
use quorate_core::{CommandError, Name, NodeId};
use store::access::Caller;
use tokio::time::{Instant, sleep, timeout};

use super::records::enrolled_names;
use crate::{handle::AgentHandle, pool::node::RequestError, store_error::StoreError};

/// Time for a live host to learn that it was removed, and to leave.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a request waits for the leader to remove a voter. After a timeout, the leader still
/// removes the voter by itself within a minute.
pub(super) const VOTER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a replacement host gets to join gossip once its node name is free. Such a host retries
/// every 5 seconds.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn is_alive(view: &View, id: NodeId) -> bool {
    view.member(id).is_some_and(|m| matches!(m.status, Status::Alive | Status::Leaving))
}

/// Removes a pruned server from the Raft configuration. The removal is requested explicitly,
/// because a new leader cannot tell a pruned server from one that it has not yet seen in gossip.
pub(super) async fn remove_voter(handle: &AgentHandle, caller: &Caller, id: NodeId) {
    let votes = || {
        let view = handle.view();
        // Do not require a known leader: a new one takes requests a moment before gossip names it.
        !is_alive(&view, id) && view.voters().contains(&id)
    };
    let removal = async {
        while votes() && handle.leader().remove_server(caller, id).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(VOTER_TIMEOUT, removal).await;
}

/// Marks the members with a name as left, or prunes them. Returns `false` if one is alive.
pub(super) async fn remove_member(
    handle: &AgentHandle,
    name: &Name,
    prune: bool,
) -> Result<bool, RequestError> {
    // As in Consul, a server is also removed from the WAN pool.
    let elsewhere = match handle.datacenters() {
        Some(all) => all.force_leave(name.as_str(), handle.info.label.as_str(), prune).await,
        None => None,
    };
    match handle.force_leave(name.clone(), prune).await {
        Err(e @ RequestError::Command(CommandError::UnknownMember(_))) => elsewhere.ok_or(e),
        done => done,
    }
}

/// Prunes the members with the name of an evicted host once they have left. Returns `false` if one
/// is still alive at the timeout. Retries, because a member that counts as failed may just be
/// starting, and so may a clone of the host.
pub(super) async fn prune_evicted(handle: &AgentHandle, name: &Name) -> Result<bool, RequestError> {
    let end = Instant::now() + EVICTION_TIMEOUT;
    loop {
        let id = handle.view().member_by_name(name.as_str()).map(|m| m.record.id);
        await_departure(handle, id.as_slice()).await;
        let pruned = remove_member(handle, name, true).await;
        if pruned != Ok(false) || Instant::now() >= end {
            return pruned;
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn await_departure(handle: &AgentHandle, ids: &[NodeId]) {
    let departure = async {
        while ids.iter().any(|id| is_alive(&handle.view(), *id)) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(EVICTION_TIMEOUT, departure).await;
}

/// Waits for the members that are not enrolled hosts to leave. Each may be the evicted host under
/// another name, or a clone of it, and must be gone before the gossip key is rotated.
pub(super) async fn await_aliases(handle: &AgentHandle, caller: &Caller) -> Result<(), StoreError> {
    let members =
        Vec::from_iter(handle.view().members().map(|m| (m.record.id, m.record.name.clone())));
    let names = enrolled_names(handle, caller, None).await?;
    let others =
        members.iter().filter(|(_, name)| !names.contains(&name.as_str().to_ascii_lowercase()));
    await_departure(handle, &Vec::from_iter(others.map(|(id, _)| *id))).await;
    Ok(())
}

/// If a previously removed host had this name, the gossip member may be that old host, which keeps
/// its replacement from joining. Frees the name and gives the replacement time to join, so that the
/// caller does not revoke the tokens of a running host.
pub(super) async fn await_successor(handle: &AgentHandle, caller: &Caller, name: &Name) {
    let is_it = |node: &str| node.eq_ignore_ascii_case(name.as_str());
    let is_reused = handle.access().with_book(|acls| acls.revoked().removed_nodes().any(is_it));
    if !is_reused {
        return;
    }
    let may_arrive = match handle.force_leave(name.clone(), false).await {
        Ok(is_free) => is_free,
        // Enforcement has dropped the old member together with its credential.
        Err(_) if handle.own_host().enforces_hosts() => {
            let enrolled = enrolled_names(handle, caller, Some(name.as_str())).await;
            enrolled.is_ok_and(|names| names.iter().any(|node| is_it(node)))
        }
        Err(_) => false,
    };
    if !may_arrive {
        return;
    }
    // The member list may still show the old host as alive but suspect, so ignore suspects.
    let is_new = |m: &Member| m.status == Status::Alive && !m.suspect;
    let arrival = async {
        while !handle.view().member_by_name(name.as_str()).is_some_and(is_new) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(SUCCESSOR_TIMEOUT, arrival).await;
}
