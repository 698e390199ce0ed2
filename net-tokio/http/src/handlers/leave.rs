//! Handlers that remove a member from the cluster: `leave` and `force-leave`.

use std::time::Duration;

use hyper::StatusCode;
use quorate_agent::{
    eviction::{Removal, RemovalError, force_leave},
    handle::AgentHandle,
    pool::node::RequestError,
};
use quorate_catalog::{topics::Topic, view::Status};
use quorate_core::{CommandError, Name};
use serde_json::json;
use store::access::{Access, Whole};
use tokio::time::timeout;

use crate::{
    call::Call,
    error::ApiError,
    forward,
    handlers::join::is_wan,
    query::Query,
    reply::{Content, Reply},
    state::{ServerState, until_stopped},
};

/// How long `leave` waits for the HTTP server to stop before it replies anyway.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// `PUT /v1/agent/leave`.
pub(crate) async fn leave(server: &ServerState, _: &Call<'_>) -> Result<Reply, ApiError> {
    server.leave().await?;
    // Reply only once the agent stops this HTTP server, so that the caller finds the ports free.
    let _ = timeout(LEAVE_TIMEOUT, until_stopped(server.stop.clone())).await;
    Ok(Reply::empty(StatusCode::OK).closing())
}

/// `PUT /v1/agent/force-leave/{node}`.
pub(crate) async fn force(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let removal = match (call.query.has("evict"), call.query.has("prune")) {
        (true, _) => Removal::Evict,
        (false, true) => Removal::Prune,
        (false, false) => Removal::Leave,
    };
    if is_wan(call.query) {
        return force_in_wan(handle, call, removal).await;
    }
    if removal == Removal::Evict {
        for what in [Whole::Acl, Whole::Keyring] {
            call.who().check_whole(what, Access::Write)?;
        }
    }
    let name = Name::new(call.param).map_err(|_| unknown(call))?;
    if handle.is_confined() && !name.eq_ignore_case(&handle.info.name) {
        let reply = forward::to_server(handle, call, Some(name.as_str())).await?;
        // A text in a successful reply says why the member stays.
        if reply.status.is_success() && reply.body.is_empty() {
            await_removal(handle, &name, removal).await;
        }
        return Ok(reply);
    }
    match force_leave(handle, call.caller, name, removal).await {
        Ok(()) => Ok(Reply::empty(StatusCode::OK)),
        Err(RemovalError::Alive(name)) => Ok(stays(handle, &name, removal)),
        // The request names this agent itself, so nothing happens. Consul reports success, too.
        Err(RemovalError::Node(RequestError::Command(e @ CommandError::Myself(_)))) => {
            Ok(Reply::text(Content::Text, e.to_string()))
        }
        Err(RemovalError::Node(e)) => Err(e.into()),
        Err(RemovalError::Store(e)) => Err(e.into()),
        Err(RemovalError::External) => Err(ApiError::NoAgent(call.param.to_owned())),
        Err(RemovalError::Refused(why)) => Err(ApiError::Parameter(why)),
        Err(RemovalError::TokensKept(why)) => Err(ApiError::TokensKept(why)),
    }
}

/// Marks a failed member as left, because the catalog API has deregistered its node.
pub(super) async fn deregister_failed(
    handle: &AgentHandle,
    call: &Call<'_>,
    name: Name,
) -> Result<(), ApiError> {
    if !handle.is_confined() {
        handle.force_leave(name, false).await?;
        return Ok(());
    }
    let body = json!({ "Node": name.as_str() }).to_string();
    let query = &Query { pairs: Vec::new() };
    let call = Call { path: "/v1/catalog/deregister", query, body: body.as_bytes(), ..*call };
    let reply = forward::to_server(handle, &call, None).await?;
    if !reply.status.is_success() {
        return Err(ApiError::internal(String::from_utf8_lossy(&reply.body)));
    }
    await_removal(handle, &name, Removal::Leave).await;
    Ok(())
}

/// Waits briefly until this agent has heard that a server has removed a member.
async fn await_removal(handle: &AgentHandle, name: &Name, removal: Removal) {
    let is_removed = || match handle.view().member_by_name(name.as_str()) {
        Some(member) => removal == Removal::Leave && member.status == Status::Left,
        None => true,
    };
    handle.changes().wait_until(&Topic::Members, forward::ECHO_TIMEOUT, is_removed).await;
}

fn unknown(call: &Call<'_>) -> ApiError {
    ApiError::UnknownName(call.param.escape_debug().to_string())
}

/// Removes a failed server from the WAN pool only. Its membership in its LAN pool does not change.
async fn force_in_wan(
    handle: &AgentHandle,
    call: &Call<'_>,
    removal: Removal,
) -> Result<Reply, ApiError> {
    if removal == Removal::Evict {
        return Err(ApiError::Exclusive("wan", "evict"));
    }
    let Some(pool) = handle.datacenters() else {
        return Err(ApiError::Parameter("this agent is not in the WAN pool; ask a server".into()));
    };
    let name = Name::new(call.param).map_err(|_| unknown(call))?;
    let prunes = removal == Removal::Prune;
    match pool.force_leave(name.as_str(), handle.info.label.as_str(), prunes).await {
        Some(true) => Ok(Reply::empty(StatusCode::OK)),
        Some(false) => Ok(stays(handle, &name, removal)),
        None => Err(unknown(call)),
    }
}

/// The reply to `force-leave` for a member that is alive, and therefore stays in the cluster.
fn stays(handle: &AgentHandle, name: &Name, removal: Removal) -> Reply {
    let mut text = format!(
        "Warning: {name} is alive, so it stays a member; to remove it, run 'quorate leave' there"
    );
    if removal == Removal::Prune && handle.store().is_enrolled() {
        text += ", and repeat this: its tokens still work (-evict removes a live host)";
    }
    Reply::text(Content::Text, text)
}
