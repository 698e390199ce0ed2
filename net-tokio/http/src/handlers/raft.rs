//! `/v1/operator/raft`: lists and changes the Raft servers.

use std::{collections::BTreeMap, time::Duration};

use hyper::StatusCode;
use quorate_agent::{handle::AgentHandle, servers::ReadOptions};
use quorate_catalog::view::{RAFT_PROTOCOL, Status, View};
use quorate_core::NodeId;
use store::{
    manage::ops::TransferLeadership,
    replica::{Progress, TICK},
    server::{Request, Response},
    state::{Answer, Query},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    call::Call,
    error::ApiError,
    handlers::kv::reading,
    reply::{Content, Reply},
    responses::{Configuration, Server},
    state::ServerState,
};

/// How long a leadership transfer waits for another server to become the Raft leader.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for asking a server for its last index. It is short because operators list the servers
/// during outages.
const LOG_END_TIMEOUT: Duration = Duration::from_millis(250);
/// Time between two checks whether the leadership transfer has finished.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

fn servers(view: &View, answer: Answer) -> Vec<Server> {
    let Answer::Servers(all) = answer else { return Vec::new() };
    let leader = view.lead().map(|(id, _)| id);
    let json = |(_, s): &(u64, store::state::Server)| {
        let member = view.by_id(s.node);
        // A server that has lost its data directory has a new node ID, so no member matches its
        // Raft ID. Fall back to the address that the voter had at bootstrap.
        let first = || view.bootstrap().quorum.as_ref()?.voters.iter().find(|v| v.id == s.node);
        let address =
            member.and_then(View::server_addr).or_else(|| first().map(|v| view.voter_addr(v)));
        Server {
            id: s.node.to_string(),
            node: member.map_or_else(|| "(unknown)".into(), |m| m.record.name.to_string()),
            address: address.map_or_else(String::new, |a| a.to_string()),
            leader: leader == Some(s.node),
            protocol_version: "3".into(),
            voter: s.is_voter,
            last_index: 0,
        }
    };
    all.iter().map(json).collect()
}

/// The section `raft` of `agent/self`, with Consul's field names.
pub(crate) fn section(
    view: &View,
    is_leader: bool,
    log: Option<Progress>,
) -> BTreeMap<&'static str, String> {
    let voters = view.voters();
    let is_voter = view.local().is_some_and(|m| voters.contains(&m.record.id));
    let others = view.peers().len().saturating_sub(usize::from(is_voter));
    let log = log.unwrap_or_default();
    let last_contact = match log.silence {
        None => "never".to_owned(),
        Some(_) if is_leader => "0".to_owned(),
        Some(0) => "0s".to_owned(),
        Some(ticks) => format!("{:?}", TICK * u32::try_from(ticks).unwrap_or(u32::MAX)),
    };
    let protocol = || RAFT_PROTOCOL.to_string();
    let servers = voters.iter().filter_map(|id| {
        let address = view.by_id(*id).and_then(View::server_addr)?;
        Some(format!("{{Suffrage:Voter ID:{id} Address:{address}}}"))
    });
    let servers = format!("[{}]", servers.collect::<Vec<_>>().join(" "));
    BTreeMap::from([
        ("applied_index", log.applied.to_string()),
        ("commit_index", log.committed.to_string()),
        ("fsm_pending", log.committed.saturating_sub(log.applied).to_string()),
        ("last_contact", last_contact),
        ("last_log_index", log.last.index.to_string()),
        ("last_log_term", log.last.term.to_string()),
        ("last_snapshot_index", log.snapshot.index.to_string()),
        ("last_snapshot_term", log.snapshot.term.to_string()),
        ("latest_configuration", servers),
        ("num_peers", others.to_string()),
        ("protocol_version", protocol()),
        ("protocol_version_max", protocol()),
        ("protocol_version_min", protocol()),
        ("state", if is_leader { "Leader" } else { "Follower" }.to_owned()),
        ("term", log.term.to_string()),
    ])
}

/// `GET /v1/operator/raft/configuration`.
pub(crate) async fn configuration(
    handle: &AgentHandle,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    let reading = ReadOptions { blocking: None, ..reading(call)? };
    let (_, answer, _) = handle.store().query(call.caller, Query::Servers, reading).await?;
    let mut servers = servers(&handle.view(), answer);
    for server in &mut servers {
        server.last_index = last_index(handle, &server.id).await.unwrap_or(0);
    }
    Ok(call.reply(&Configuration { servers, index: 0 }))
}

/// Asks the server `id` for the last index of its Raft log. `None` if it does not answer in time.
async fn last_index(handle: &AgentHandle, id: &str) -> Option<u64> {
    let node = id.parse().ok()?;
    if handle.view().by_id(node)?.status != Status::Alive {
        return None;
    }
    let (end, _) = timeout(LOG_END_TIMEOUT, handle.store().log_end(node)).await.ok()??;
    Some(end.index)
}

/// `DELETE /v1/operator/raft/peer`.
pub(crate) async fn remove_peer(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let bad = |what: &str| ApiError::Body(format!("Bad request: {what}"));
    let (what, given) = match (call.query.get("id"), call.query.get("address")) {
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        (None, None) => {
            let what = "Must specify either ?id with the server's ID or ?address with IP:port of \
                        peer to remove";
            return Err(bad(what));
        }
        _ => return Err(bad("Must specify only one of ?id or ?address")),
    };
    let (_, answer, _) =
        handle.store().query(call.caller, Query::Servers, ReadOptions::default()).await?;
    let is_it = |server: &Server| given == if what == "id" { &server.id } else { &server.address };
    let Some(Server { id, .. }) = servers(&handle.view(), answer).into_iter().find(is_it) else {
        let missing = format!("{what} {given:?} was not found in the Raft configuration");
        return Err(ApiError::NoPeer(missing));
    };
    let node: NodeId = id.parse().map_err(|e: quorate_core::NodeIdError| bad(&e.to_string()))?;
    handle.store().remove_server(call.caller, node).await?;
    Ok(Reply::empty(StatusCode::OK))
}

/// `POST /v1/operator/raft/transfer-leader`. Answers once another server has become the leader.
pub(crate) async fn transfer(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let leader = || handle.view().lead().map(|(id, _)| id);
    let before = leader();
    let wanted = call.query.get("id").and_then(|id| id.parse::<NodeId>().ok());
    let id = call.query.get("id").map(str::to_owned);
    let body = match handle.store().run(call.caller, TransferLeadership { id }).await? {
        Ok(begun) => begun.to_string(),
        Err(e) => return Ok(e.into()),
    };
    let is_done = || leader().is_some_and(|now| wanted.map_or(Some(now) != before, |id| id == now));
    let end = Instant::now() + TRANSFER_TIMEOUT;
    while !is_done() {
        if Instant::now() >= end {
            let why = "the other server did not take the lead in time; see its log";
            return Err(ApiError::internal(why));
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
    Ok(Reply::text(Content::Json, body))
}

/// `PUT /v1/operator/raft/recover`: after the quorum is lost, lets this server continue as the only
/// voter.
pub(crate) async fn recover(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let handle = &server.handle;
    if handle.view().lead().is_none()
        && let Some(doctor) = &server.config.doctor
        && let Some(addr) = doctor.unlisted_server().await
    {
        return Err(ApiError::Body(format!(
            "the server at {addr} still runs, and a recovery would replace its data; run 'quorate \
             join {addr}', or stop its agent if it cannot be used"
        )));
    }
    if handle.view().lead().is_some() {
        let why =
            "the servers have a leader; if most were lost just now, try again in a few seconds";
        return Err(ApiError::Body(why.into()));
    }
    let newer = handle.store().newer_server().await;
    if let Some(newer) = newer.and_then(|id| handle.view().by_id(id).map(|m| m.record.name.clone()))
    {
        return Err(ApiError::Body(format!(
            "{newer} has newer data; run the command there, or stop its agent if it cannot be used"
        )));
    }
    let Some(Response::Done) = handle.store().ask_self(Request::Recover).await else {
        let why = "this agent has no copy of the data; ask one of the servers";
        return Err(ApiError::Body(why.into()));
    };
    Ok(call.reply(&true))
}
