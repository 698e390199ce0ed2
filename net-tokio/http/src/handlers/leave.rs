//! Handlers that remove a member from the cluster: `leave` and `force-leave`.

use std::time::Duration;

use hyper::StatusCode;
use quorate_agent::{
    eviction::{Removal, RemovalError, force_leave},
    handle::AgentHandle,
    pool::node::RequestError,
};
use quorate_core::{CommandError, Name};
use store::access::{Access, Whole};
use tokio::time::timeout;

use crate::{
    call::Call,
    error::ApiError,
    handlers::join::is_wan,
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
