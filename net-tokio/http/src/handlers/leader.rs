//! Requests that the leader answers: the agent only passes them on.

use hyper::StatusCode;
use quorate_agent::{handle::AgentHandle, servers::access::AccessError};
use quorate_catalog::topics::Topic;
use quorate_host::random;
use serde_json::Value;
use store::{
    access::{Access, Caller, Kind, Whole},
    manage::{
        Manage, Right, Route, WITH_PRIVATE_KEY,
        ops::{Effect, Subject},
    },
};

use crate::{
    blocking,
    call::Call,
    error::ApiError,
    reply::{Content, ReadMeta, Reply},
};

/// The reads of ACLs and prepared queries that never block, even with `?index=`.
const NOT_BLOCKING: [&str; 3] =
    ["/v1/acl/replication", "/v1/acl/suggestions", "/v1/query/{id}/explain"];

/// Lets the leader answer. A blocking query for config entries, ACLs or prepared queries first
/// waits until this agent's own copy changes.
pub(crate) async fn answer(
    handle: &AgentHandle,
    route: &Route,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    let blocks = route.method == "GET" && !NOT_BLOCKING.contains(&route.pattern);
    let topic = match route.subject {
        Subject::Rules if blocks => Topic::Intentions,
        Subject::Acls | Subject::Queries if blocks => Topic::acls(),
        _ => return ask(handle, route, call).await,
    };
    let is_config = route.subject == Subject::Rules;
    // Ask the leader before blocking, so that errors return immediately, as in Consul. Config
    // entries are exempt, because a client may wait for a missing one to appear.
    let will_wait = call.query.blocking()?.is_some();
    if will_wait && !is_config {
        let first = ask(handle, route, call).await?;
        if !first.status.is_success() {
            return Ok(first);
        }
    }
    let index = blocking::wait_for_change(handle, call.query, &topic).await?;
    let reply = ask(handle, route, call).await?;
    let is_indexed = is_config || reply.status.is_success();
    Ok(Reply { meta: is_indexed.then_some(ReadMeta::of_leader(index)), ..reply })
}

/// Forwards a request to the leader, without blocking.
async fn ask(handle: &AgentHandle, route: &Route, call: &Call<'_>) -> Result<Reply, ApiError> {
    if route.subject == Subject::Acls && !handle.access().is_controlled() {
        return Err(ApiError::Access);
    }
    let mut random = [0; 32];
    random::fill(&mut random).map_err(ApiError::internal)?;
    let item = match (route.method, route.pattern) {
        ("GET", "/v1/connect/ca/configuration") => WITH_PRIVATE_KEY,
        _ => call.param,
    };
    let request = Manage {
        item: item.to_owned(),
        query: call.query.pairs.clone(),
        body: call.body.to_vec(),
        ..route.request(random)
    };
    let caller = if route.right == Right::Public { &Caller::Anybody } else { call.caller };
    await_first_tokens(handle, caller).await?;
    let (index, managed) = handle.store().manage(caller, request).await?;
    let status = StatusCode::from_u16(managed.status)
        .map_err(|_| ApiError::internal("the leader has sent an unknown status"))?;
    let is_used_here =
        matches!(route.subject, Subject::Rules | Subject::Queries | Subject::Replicated);
    if matches!(route.effect, Effect::Updates | Effect::Deletes)
        || route.effect == Effect::Changes && is_used_here
    {
        // Update this agent's copy of the ACLs, config entries and prepared queries before
        // replying. The client's next request may rely on the change, or use a token that was just
        // deleted.
        handle.access().catch_up().await;
    }
    let reply = match serde_json::from_str::<Value>(&managed.body) {
        Ok(mut value) if status.is_success() => {
            // The reply for an expanded token names the agent that resolved the token. Name this
            // agent, because each agent resolves tokens from its own copy of the ACLs.
            if value.get("ExpandedPolicies").is_some()
                && let Some(local) = handle.view().local()
            {
                value["ResolvedByAgent"] = local.record.name.as_str().into();
            }
            call.reply(&value)
        }
        _ if managed.body.is_empty() => Reply::empty(status),
        _ => Reply::text(Content::Text, managed.body),
    };
    let is_indexed = route.method == "GET" && status.is_success();
    let meta = is_indexed.then_some(ReadMeta::of_leader(index));
    let lists_hosts = is_indexed && route.pattern == "/v1/quorate/hosts";
    let is_filtered = lists_hosts && hides_hosts(handle, caller).await?;
    Ok(Reply { status, meta, is_filtered, ..reply })
}

/// In a new secondary datacenter, waits until the ACL tokens are first replicated, because the
/// leader would reject a valid token before that. If they do not arrive, fails with an error after
/// which clients retry.
async fn await_first_tokens(handle: &AgentHandle, caller: &Caller) -> Result<(), AccessError> {
    let access = handle.access();
    if !access.is_secondary() || caller.secret().is_empty() || access.has_replicated() {
        return Ok(());
    }
    match access.who(caller).await {
        Err(e @ AccessError::NoCopy(_)) => Err(e),
        _ => Ok(()),
    }
}

/// Whether ACLs hide hosts or their services from the caller. The agent works this out itself,
/// because the leader's answer has no field for it.
async fn hides_hosts(handle: &AgentHandle, caller: &Caller) -> Result<bool, ApiError> {
    let who = handle.access().who(caller).await?.unobserved();
    let view = handle.view();
    let sees_all = who.may_whole(Whole::Acl, Access::Read)
        || who.may(Kind::Service, "", Access::Read)
            && view.members().all(|m| who.may(Kind::Node, m.record.name.as_str(), Access::Read));
    Ok(handle.store().is_enrolled() && !sees_all)
}
