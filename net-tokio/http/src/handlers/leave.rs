//! Requests after which somebody is no member any more.

use std::time::Duration;

use hyper::StatusCode;
use quorate_agent::{handle::AgentHandle, pool::node::RequestError};
use quorate_core::{CommandError, Name};
use store::manage::ops::RemoveHost;
use tokio::time::timeout;

use crate::{
    call::Call,
    error::ApiError,
    reply::{Content, Reply},
    state::{ServerState, until_stopped},
};

/// Time for the server to stop after a leave, before the leave is answered anyway.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// `PUT /v1/agent/leave`.
pub(crate) async fn leave(server: &ServerState, _: &Call<'_>) -> Result<Reply, ApiError> {
    server.leave().await?;
    // The agent now stops this server. After the answer, its ports are free.
    let _ = timeout(LEAVE_TIMEOUT, until_stopped(&mut server.stopped())).await;
    Ok(Reply::empty(StatusCode::OK).closing())
}

/// With `?prune`, deletes the tokens of an enrolled host. Returns whether it had any.
async fn revoke_host(handle: &AgentHandle, call: &Call<'_>) -> Result<bool, ApiError> {
    if !call.query.has("prune") || !handle.store().is_enrolled() {
        return Ok(false);
    }
    let why = match handle.store().run(call.caller, RemoveHost { node: call.param.into() }).await {
        Ok(Ok(was_enrolled)) => return Ok(was_enrolled),
        Ok(Err(e)) => e.to_string(),
        Err(e) => e.to_string(),
    };
    Err(ApiError::TokensKept(why))
}

/// `PUT /v1/agent/force-leave/{node}`.
pub(crate) async fn force(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    // The node's names are case-sensitive, but the view ignores case.
    let view = handle.view();
    let known = view.by_name(call.param);
    if known.is_some_and(|m| m.external.is_some()) {
        return Err(ApiError::NoAgent(call.param.to_owned()));
    }
    let known = known.map(|m| m.record.name.clone());
    let name = known
        .map_or_else(|| Name::new(call.param), Ok)
        .map_err(|_| ApiError::UnknownName(call.param.escape_debug().to_string()))?;
    let prune = call.query.has("prune");
    // As in Consul, the pool of all datacenters forgets a server, too.
    let elsewhere = match handle.datacenters() {
        Some(all) => all.force_leave(name.as_str(), handle.info.label.as_str(), prune).await,
        None => None,
    };
    let is_gone = match handle.force_leave(name.clone(), prune).await {
        // This agent is alive, so nothing happens. In Consul, that is a success.
        Err(RequestError::Command(e @ CommandError::Myself(_))) => {
            return Ok(Reply::text(Content::Text, e.to_string()));
        }
        Err(e @ RequestError::Command(CommandError::UnknownMember(_))) => {
            revoke_host(handle, call).await? || elsewhere.ok_or(e)?
        }
        done => done?,
    };
    if is_gone {
        revoke_host(handle, call).await?;
        return Ok(Reply::empty(StatusCode::OK));
    }
    let text = format!(
        "Warning: {name} is alive, so it stays a member; to remove it, run 'quorate leave' there"
    );
    let keeps_tokens = prune && handle.store().is_enrolled();
    let text = text + if keeps_tokens { ", and repeat this: its tokens still work" } else { "" };
    Ok(Reply::text(Content::Text, text))
}
