//! `GET /v1/query/NAME/execute`: what a prepared query finds.

use std::cmp::Reverse;

use hyper::{HeaderMap, Method, Uri};
use quorate_agent::{handle::AgentHandle, servers::StoreError};
use quorate_catalog::prepared::instances;
use quorate_host::random;
use serde_json::{Value, json};
use store::{access::Who, prepared::Prepared};

use crate::{
    blocking::check_member,
    call::Call,
    error::ApiError,
    forward,
    handlers::service::ServiceEntry,
    reply::{Layout, LazyList, Reply, to_json},
};

/// Where other datacenters answer for a query of this one.
const EXECUTE_PATH: &str = "/v1/query/execute";
/// Maximum size of the instances in an answer, in bytes of JSON.
const MAX_NODES_BYTES: usize = 32 << 20;

/// The query with its name in the path, or in the body if there is none, and for whom it acts.
async fn asked(handle: &AgentHandle, call: &Call<'_>) -> Result<(Prepared, Who), ApiError> {
    let gate = handle.access();
    if call.param.is_empty() {
        let query = serde_json::from_slice(call.body).map_err(|e| ApiError::Body(e.to_string()))?;
        // Whoever writes a query into the body must not get the rights of a token in it.
        return Ok((query, gate.who(call.caller).await?));
    }
    let query = gate.prepared(call.param).await?;
    let who = match query.token.is_empty() {
        true => gate.who(call.caller).await?,
        false => gate.asker(&query, Who::unrestricted())?,
    };
    Ok((query, who))
}

/// The greatest number of instances in the answer.
fn limit(call: &Call<'_>) -> Result<usize, ApiError> {
    let Some(text) = call.query.get("limit") else { return Ok(usize::MAX) };
    let wrong = |_| ApiError::Parameter(format!("Bad limit: '{text}'; use a number of 0 or more"));
    let limit = text.parse().map_err(wrong)?;
    Ok(if limit == 0 { usize::MAX } else { limit })
}

pub(crate) async fn execute(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_member(&handle.view())?;
    let limit = limit(call)?;
    let (mut query, who) = asked(handle, call).await?;
    let mut view = handle.view();
    if !handle.is_complete(&view) {
        return Err(ApiError::no_cluster(handle));
    }
    query.service.connect |= call.query.get("connect").is_some_and(|text| text != "false");
    if let Some(near) = call.query.get("near") {
        near.clone_into(&mut query.service.near);
    }
    let is_near = !query.service.near.is_empty();
    if is_near {
        view = handle.nearest_first(view, &query.service.near).await;
    }
    let mut found = instances(&view, &who, &query.service);
    if !is_near {
        // Most clients take the first one.
        found.sort_by_cached_key(|_| Reverse(random::u64().unwrap_or_default()));
    }
    found.truncate(limit);
    let nodes = LazyList(found.iter().map(|(m, i)| ServiceEntry::new(&view, call, m, i)));
    let nodes: Value = serde_json::from_slice(&to_json(&nodes, Layout::Compact, MAX_NODES_BYTES)?)
        .map_err(ApiError::internal)?;
    let mut answer = json!({
        "Service": query.service.service,
        "Nodes": nodes,
        "DNS": query.dns,
        "Datacenter": view.label.as_str(),
        "Failovers": 0,
        "Index": 0,
        "LastContact": 0,
        "KnownLeader": view.leader().is_some(),
        "ConsistencyLevel": "leader",
    });
    if found.is_empty() && !call.param.is_empty() {
        fall_back(handle, call, &query, &mut answer).await;
    }
    Ok(call.reply(&answer).with_index(view.index, &view))
}

/// Lets other datacenters answer, one after the other, until one finds something.
async fn fall_back(handle: &AgentHandle, call: &Call<'_>, query: &Prepared, answer: &mut Value) {
    let limit = limit(call).unwrap_or(usize::MAX);
    let uri = format!("{EXECUTE_PATH}?limit={limit}");
    let (Ok(uri), Ok(body)) = (uri.parse::<Uri>(), serde_json::to_vec(query)) else { return };
    let mut failovers = 0;
    for datacenter in handle.store().datacenters_for(&query.service.failover).await {
        let request = (&Method::POST, &uri, &HeaderMap::new(), &body[..]);
        let reply = forward::pass(handle, call.caller, &datacenter, request).await;
        // As in Consul, one that is known counts, also if it does not answer.
        let is_known = !matches!(reply, Err(ApiError::Store(StoreError::NoDatacenter)));
        failovers += u32::from(is_known);
        let reply = reply.map(|reply| forward::translated(handle, &datacenter, reply));
        let reply = reply.ok().filter(|reply| reply.status.is_success());
        if let Some(other) = reply.and_then(|reply| serde_json::from_slice(&reply.body).ok()) {
            *answer = other;
        }
        answer["Failovers"] = failovers.into();
        if answer["Nodes"].as_array().is_some_and(|nodes| !nodes.is_empty()) {
            return;
        }
    }
}
