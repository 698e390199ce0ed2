//! Handlers that remove a member from the cluster: `leave` and `force-leave`.

use std::{collections::BTreeSet, time::Duration};

use hyper::StatusCode;
use quorate_agent::{enrollment::gossip_key_ids, handle::AgentHandle, pool::node::RequestError};
use quorate_catalog::view::{Member, Status, View};
use quorate_core::{CommandError, Name, NodeId};
use store::{
    access::{Access, Whole},
    manage::ops::{HostSummary, ListHosts, RemoveHost},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    call::Call,
    error::ApiError,
    handlers::join::is_wan,
    reply::{Content, Reply},
    state::{ServerState, until_stopped},
};

/// How long `leave` waits for the HTTP server to stop before it replies anyway.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a live host to learn that it was removed, and to leave.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a request waits for the leader to remove a voter. After a timeout, the leader still
/// removes the voter by itself within a minute.
const VOTER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a replacement host gets to join gossip once its node name is free. Such a host retries
/// every 5 seconds.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `PUT /v1/agent/leave`.
pub(crate) async fn leave(server: &ServerState, _: &Call<'_>) -> Result<Reply, ApiError> {
    server.leave().await?;
    // Reply only once the agent stops this HTTP server, so that the caller finds the ports free.
    let _ = timeout(LEAVE_TIMEOUT, until_stopped(server.stop.clone())).await;
    Ok(Reply::empty(StatusCode::OK).closing())
}

fn prunes(call: &Call<'_>) -> bool {
    call.query.has("prune") || call.query.has("evict")
}

fn is_alive(view: &View, id: NodeId) -> bool {
    view.member(id).is_some_and(|m| matches!(m.status, Status::Alive | Status::Leaving))
}

/// Whether the request prunes or evicts a host that the leader lists as enrolled.
async fn removes_record(handle: &AgentHandle, call: &Call<'_>) -> bool {
    let list = handle.store().run(call.caller, ListHosts { node: Some(call.param.into()) });
    prunes(call) && handle.store().is_enrolled() && matches!(list.await, Ok(Ok(h)) if !h.is_empty())
}

/// The node ID for the name in the request. If gossip has already reaped a server, its ID is looked
/// up in the leader's list of enrolled hosts.
async fn node_id(handle: &AgentHandle, call: &Call<'_>) -> Option<NodeId> {
    let known = handle.view().member_by_name(call.param).map(|m| m.record.id);
    if known.is_some() || !prunes(call) || !handle.store().is_enrolled() {
        return known;
    }
    let list = handle.store().run(call.caller, ListHosts { node: None });
    let hosts = timeout(VOTER_TIMEOUT, list).await.ok()?.ok()?.ok()?;
    let view = handle.view();
    let missing = view.voters().into_iter().filter(|id| view.member(*id).is_none());
    let gone = hosts.iter().filter(|host| host.server && view.member_by_name(&host.node).is_none());
    voter_of(call.param, &Vec::from_iter(gone), missing.collect())
}

/// Finds the Raft ID of the server `name`. `gone` has the enrolled servers that gossip no longer
/// knows, and `missing` the Raft voters that it no longer knows. A server may have died before it
/// reported its ID. If exactly one server and one voter remain unmatched, they belong together.
fn voter_of(name: &str, gone: &[&HostSummary], mut missing: Vec<NodeId>) -> Option<NodeId> {
    let host = gone.iter().find(|host| host.node.eq_ignore_ascii_case(name))?;
    missing.retain(|id| gone.iter().all(|other| other.voter() != Some(*id)));
    let unreported = gone.iter().filter(|other| other.voter().is_none()).count();
    host.voter().or_else(|| missing.pop().filter(|_| missing.is_empty() && unreported == 1))
}

/// Removes a pruned server from the Raft configuration. The removal is requested explicitly,
/// because a new leader cannot tell a pruned server from one that it has not yet seen in gossip.
async fn remove_voter(handle: &AgentHandle, call: &Call<'_>, id: NodeId) {
    let votes = || {
        let view = handle.view();
        // Do not require a known leader: a new one takes requests a moment before gossip names it.
        !is_alive(&view, id) && view.voters().contains(&id)
    };
    let removal = async {
        while votes() && handle.store().remove_server(call.caller, id).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(VOTER_TIMEOUT, removal).await;
}

/// Revokes the tokens of a host that may be alive. Returns whether it had any.
async fn evict(
    handle: &AgentHandle,
    call: &Call<'_>,
    id: Option<NodeId>,
) -> Result<bool, ApiError> {
    // Check the keyring permission up front too: the gossip key is rotated after the eviction,
    // which cannot be undone by then.
    for what in [Whole::Acl, Whole::Keyring] {
        call.who().check_whole(what, Access::Write)?;
    }
    let refuse = |why: &str| Err(ApiError::Parameter(why.into()));
    let live = id.filter(|id| is_alive(&handle.view(), *id));
    if !handle.store().is_enrolled() {
        return refuse("only a cluster from 'quorate init' can evict a host; use -prune");
    } else if live == Some(handle.info.id) {
        return refuse("a host cannot evict itself; run this command on another server");
    } else if live.is_some_and(|id| handle.view().quorum_needs(id)) {
        return refuse("the quorum needs this server; first evict the dead ones, or add another");
    }
    revoke_host(handle, call).await
}

/// Marks the members with a name as left, or prunes them. Returns `false` if one is alive.
async fn remove_member(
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
async fn prune_evicted(handle: &AgentHandle, name: &Name) -> Result<bool, RequestError> {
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
async fn await_aliases(handle: &AgentHandle, call: &Call<'_>) -> Result<(), ApiError> {
    let members =
        Vec::from_iter(handle.view().members().map(|m| (m.record.id, m.record.name.clone())));
    let hosts = handle.store().run(call.caller, ListHosts { node: None }).await?;
    let names = BTreeSet::from_iter(hosts.into_iter().flatten().map(|host| host.node));
    let others =
        members.iter().filter(|(_, name)| !names.contains(&name.as_str().to_ascii_lowercase()));
    await_departure(handle, &Vec::from_iter(others.map(|(id, _)| *id))).await;
    Ok(())
}

/// If a previously removed host had this name, the gossip member may be that old host, which keeps
/// its replacement from joining. Frees the name and gives the replacement time to join, so that the
/// caller does not revoke the tokens of a running host.
async fn await_successor(handle: &AgentHandle, name: &Name) {
    let is_it = |node: &str| node.eq_ignore_ascii_case(name.as_str());
    let is_reused = handle.access().with_book(|acls| acls.revoked().removed_nodes().any(is_it));
    if !is_reused || handle.force_leave(name.clone(), false).await != Ok(true) {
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

/// With `?prune`, revokes the tokens of an enrolled host. Returns whether it had any.
async fn revoke_host(handle: &AgentHandle, call: &Call<'_>) -> Result<bool, ApiError> {
    if !prunes(call) || !handle.store().is_enrolled() {
        return Ok(false);
    }
    let ids = Vec::from_iter(gossip_key_ids(handle).iter().map(u32::to_string));
    let keys = call.query.has("evict").then(|| ids.join(","));
    let removal = RemoveHost { node: call.param.into(), keys };
    let why = match handle.store().run(call.caller, removal).await {
        Ok(Ok(was_enrolled)) => return Ok(was_enrolled),
        Ok(Err(e)) => e.to_string(),
        Err(e) => e.to_string(),
    };
    Err(ApiError::TokensKept(why))
}

/// `PUT /v1/agent/force-leave/{node}`.
pub(crate) async fn force(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if is_wan(call.query) {
        return force_in_wan(handle, call).await;
    }
    // The gossip layer compares names case-sensitively, so take the exact spelling from the view,
    // whose lookup ignores case.
    let view = handle.view();
    let is_external = view.by_name(call.param).is_some_and(|m| m.external.is_some());
    let known = view.member_by_name(call.param).map(|m| m.record.name.clone());
    let name = known
        .map_or_else(|| Name::new(call.param), Ok)
        .map_err(|_| ApiError::UnknownName(call.param.escape_debug().to_string()))?;
    drop(view);
    if is_external && !removes_record(handle, call).await {
        return Err(ApiError::NoAgent(call.param.to_owned()));
    }
    let (prune, evicts, id) = (prunes(call), call.query.has("evict"), node_id(handle, call).await);
    let is_revoked = evicts && evict(handle, call, id).await?;
    if prune && !evicts {
        await_successor(handle, &name).await;
    }
    let removed = match is_revoked {
        true => prune_evicted(handle, &name).await,
        false => remove_member(handle, &name, prune).await,
    };
    // Do not revoke tokens a second time: while we waited for the evicted host to leave, a new host
    // may have enrolled under its name.
    let revoke = async || Ok::<_, ApiError>(is_revoked || revoke_host(handle, call).await?);
    match removed {
        // The request names this agent itself, so nothing happens. Consul reports success, too.
        Err(RequestError::Command(e @ CommandError::Myself(_))) => {
            return Ok(Reply::text(Content::Text, e.to_string()));
        }
        Err(RequestError::Command(CommandError::UnknownMember(_))) if revoke().await? => {}
        Err(e) => return Err(e.into()),
        Ok(true) => _ = revoke().await?,
        Ok(false) => return stays(handle, call, &name, is_revoked),
    }
    if let Some(id) = id.filter(|_| prune) {
        remove_voter(handle, call, id).await;
    }
    if evicts {
        await_aliases(handle, call).await?;
    }
    Ok(Reply::empty(StatusCode::OK))
}

/// Removes a failed server from the WAN pool only. Its membership in its LAN pool does not change.
async fn force_in_wan(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if call.query.has("evict") {
        return Err(ApiError::Exclusive("wan", "evict"));
    }
    let Some(pool) = handle.datacenters() else {
        return Err(ApiError::Parameter("this agent is not in the WAN pool; ask a server".into()));
    };
    let unknown = || ApiError::UnknownName(call.param.escape_debug().to_string());
    let name = Name::new(call.param).map_err(|_| unknown())?;
    match pool.force_leave(name.as_str(), handle.info.label.as_str(), prunes(call)).await {
        Some(true) => Ok(Reply::empty(StatusCode::OK)),
        Some(false) => stays(handle, call, &name, false),
        None => Err(unknown()),
    }
}

/// The reply to `force-leave` for a member that is alive, and therefore stays in the cluster.
fn stays(
    handle: &AgentHandle,
    call: &Call<'_>,
    name: &Name,
    is_revoked: bool,
) -> Result<Reply, ApiError> {
    if is_revoked {
        return Err(ApiError::Parameter(format!(
            "{name} is no enrolled host any more, but its agent does not leave; stop it or take it \
             off the network, and repeat this command"
        )));
    } else if call.query.has("evict") {
        return Err(ApiError::Parameter(
            "no enrolled host has this name, so no token is revoked; see 'quorate hosts', or stop \
             its agent and repeat this command"
                .into(),
        ));
    }
    let mut text = format!(
        "Warning: {name} is alive, so it stays a member; to remove it, run 'quorate leave' there"
    );
    if prunes(call) && handle.store().is_enrolled() {
        text += ", and repeat this: its tokens still work (-evict removes a live host)";
    }
    Ok(Reply::text(Content::Text, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_has_not_reported_its_node_id_gets_the_only_voter_that_is_left() {
        let [x, y] = [1, 2].map(|n| NodeId::from_bytes([n; 16]));
        let server = |node: &str, id: Option<NodeId>| HostSummary {
            node: node.into(),
            node_id: id.map(|id| id.to_string()),
            ..HostSummary::default()
        };
        let (a, b, c) = (server("a", Some(x)), server("b", None), server("c", None));
        assert_eq!(voter_of("A", &[&a, &b], vec![x, y]), Some(x));
        assert_eq!(voter_of("b", &[&a, &b], vec![x, y]), Some(y));
        assert_eq!(voter_of("b", &[&b], vec![x, y]), None);
        assert_eq!(voter_of("b", &[&b, &c], vec![y]), None);
        assert_eq!(voter_of("c", &[&b], vec![y]), None);
    }
}
