//! `GET /v1/query/NAME/execute`: what a prepared query finds.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use hyper::{HeaderMap, Method, Uri};
use quorate_agent::{handle::AgentHandle, pool::near, servers::StoreError};
use quorate_catalog::{
    prepared::{instances, last_resort},
    view::{ServiceListing, View},
};
use quorate_host::random;
use serde::Serialize;
use serde_json::Value;
use store::{
    access::{Access, Kind, Who},
    prepared::Prepared,
    text::filter::parse_bool,
};

use crate::{
    blocking::check_member,
    budget::ELEMENT,
    call::Call,
    compute::{Work, compute},
    error::ApiError,
    forward,
    handlers::{
        doubt::{check_absence, check_age},
        instances::Found,
        service::ServiceEntry,
    },
    reply::{Layout, LazyList, ReadMeta, Reply, to_json},
    state::ServerState,
};

/// The path at which another datacenter executes a prepared query during a failover.
const EXECUTE_PATH: &str = "/v1/query/execute";
/// Maximum size of the instances in an answer, in bytes of JSON.
const MAX_NODES_BYTES: usize = 32 << 20;

/// The prepared query that the path names or the body contains, and the permissions to run it with.
async fn asked(handle: &AgentHandle, call: &Call<'_>) -> Result<(Prepared, Who), ApiError> {
    let gate = handle.access();
    if call.param.is_empty() {
        let query = serde_json::from_slice(call.body).map_err(|e| ApiError::Body(e.to_string()))?;
        // Ignore the `Token` of a query in the body, which must not add to the caller's rights.
        return Ok((query, gate.who(call.caller).await?));
    }
    let query = gate.prepared(call.param).await?;
    let who = match query.token.is_empty() {
        true => gate.who(call.caller).await?,
        false => gate.asker(&query, Who::unrestricted())?,
    };
    Ok((query, who))
}

/// Parses `?limit=`, the maximum number of instances to return.
fn limit(call: &Call<'_>) -> Result<usize, ApiError> {
    let Some(text) = call.query.get("limit") else { return Ok(usize::MAX) };
    let wrong = |_| ApiError::Parameter(format!("Bad limit: '{text}'; use a number of 0 or more"));
    let limit = text.parse().map_err(wrong)?;
    Ok(if limit == 0 { usize::MAX } else { limit })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Answer<'a, N, D> {
    service: &'a str,
    nodes: N,
    #[serde(rename = "DNS")]
    dns: &'a D,
    datacenter: &'a str,
    failovers: u8,
    index: u8,
    last_contact: i64,
    known_leader: bool,
    consistency_level: &'static str,
}

pub(crate) async fn execute(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_member(&server.view())?;
    limit(call)?;
    let (mut query, who) = asked(server, call).await?;
    if !server.is_complete(&server.view()) {
        return Err(ApiError::no_cluster(server));
    }
    query.service.connect |=
        call.query.get("connect").is_some_and(|text| parse_bool(text) != Some(false));
    if let Some(near) = call.query.get("near") {
        near.clone_into(&mut query.service.near);
    }
    let distances = match query.service.near.is_empty() {
        true => None,
        false => server.distances().await.ok(),
    };
    let same = query.clone();
    let work: Work = Arc::new(move |_, view, call| {
        let view = match &distances {
            Some(_) if !call.spend(view.node_count() * ELEMENT) => return Ok(Reply::default()),
            Some(known) => near::sorted(&known.1, Arc::clone(view), &same.service.near),
            None => Arc::clone(view),
        };
        find(&view, call, &same, &who)
    });
    let reply = compute(server, call, work).await?;
    if reply.has_healthy
        || call.param.is_empty()
        || reply.stream.is_some()
        || !reply.status.is_success()
    {
        return Ok(reply);
    }
    let mut answer = serde_json::from_slice(&reply.body).map_err(ApiError::internal)?;
    fall_back(server, call, &query, &mut answer).await;
    Ok(Reply { meta: reply.meta, is_filtered: reply.is_filtered, ..call.reply(&answer) })
}

/// Whether the service has an instance on a node that the query may not read.
fn hides_nodes(view: &View, who: &Who, query: &Prepared) -> bool {
    let wanted = &query.service;
    let Some(service) = view.services.get_if(&wanted.service, wanted.connect, |_| true) else {
        return false;
    };
    let who = who.clone().unobserved();
    let mut nodes = service.instances().iter().filter_map(|instance| view.by_id(instance.node));
    nodes.any(|node| !who.may(Kind::Node, node.record.name.as_str(), Access::Read))
}

/// Executes a prepared query in this datacenter.
fn find(view: &View, call: &Call<'_>, query: &Prepared, who: &Who) -> Result<Reply, ApiError> {
    let all = &view.services;
    let name = query.service.service.as_str();
    let service = if query.service.connect { all.secure_listing(name) } else { all.listing(name) };
    if !call.spend(service.map_or(0, ServiceListing::instance_count) * ELEMENT) {
        return Ok(Reply::default());
    }
    let last_resort = last_resort(view, who, &query.service);
    if last_resort.is_some() {
        check_age(view, call)?;
    }
    let view = last_resort.as_ref().unwrap_or(view);
    let mut found = instances(view, who, &query.service);
    // Ignore the query's filters here, or the filtered-by-ACLs header would reveal whether hidden
    // instances match them.
    let is_filtered = service
        .is_some_and(|service| !who.may(Kind::Service, service.name(), Access::Read))
        || who.is_controlled() && hides_nodes(view, who, query);
    if found.is_empty() {
        check_absence(view)?;
    }
    if query.service.near.is_empty() {
        // Shuffle to spread the load, because most clients use the first instance.
        found.sort_by_cached_key(|_| Reverse(random::u64().unwrap_or_default()));
    }
    found.truncate(limit(call)?);
    let mut checks = BTreeMap::new();
    for (_, instance) in &found {
        checks.entry(instance.node).or_insert_with(|| all.peek_own_checks(instance.node));
    }
    let nodes = LazyList(found.iter().map(|(member, instance)| {
        let node_checks = &checks[&instance.node];
        ServiceEntry::new(view, call, Found { member, instance, node_checks })
    }));
    // Serialize the instances once only to enforce `MAX_NODES_BYTES`. On the event loop that is
    // unnecessary, because replies there have a far smaller limit.
    if !call.budget.is_on_event_loop() {
        to_json(&nodes, Layout::Compact, MAX_NODES_BYTES)?;
    }
    call.has_hidden.store(is_filtered, Ordering::Relaxed);
    let meta = ReadMeta::new(view.index, view);
    let reply = call.reply(&Answer {
        service: name,
        nodes,
        dns: &query.dns,
        datacenter: view.label.as_str(),
        failovers: 0,
        index: 0,
        last_contact: meta.last_contact_ns(),
        known_leader: meta.known_leader,
        consistency_level: "leader",
    });
    let should_fail_over = found.is_empty() || last_resort.is_some() && view.can_fail_over();
    Ok(Reply { has_healthy: !should_fail_over, meta: Some(meta), ..reply })
}

/// Asks the failover datacenters in turn until one has instances, and puts its result in `answer`.
/// If none has, `answer` keeps any local instances, even though their nodes are unreachable.
async fn fall_back(handle: &ServerState, call: &Call<'_>, query: &Prepared, answer: &mut Value) {
    let limit = limit(call).unwrap_or(usize::MAX);
    let uri = format!("{EXECUTE_PATH}?limit={limit}");
    let Ok(uri) = uri.parse::<Uri>() else { return };
    let Ok(body) = serde_json::to_vec(query) else { return };
    let mut failovers = 0;
    for datacenter in handle.store().datacenters_for(&query.service.failover).await {
        let request = forward::RemoteRequest {
            method: &Method::POST,
            uri: &uri,
            headers: &HeaderMap::new(),
            body: &body,
        };
        let reply = forward::pass(handle, call.caller, &datacenter, request).await;
        // As in Consul, each known datacenter counts as a failover, even if it does not answer.
        let is_known = !matches!(reply, Err(ApiError::Store(StoreError::NoDatacenter)));
        failovers += u32::from(is_known);
        let reply = match reply {
            Ok(reply) => forward::translated(handle, &datacenter, reply).await,
            failure => failure,
        };
        let reply = reply.ok().filter(|reply| reply.status.is_success());
        let other = reply.and_then(|reply| serde_json::from_slice(&reply.body).ok());
        let is_found = other.as_ref().is_some_and(has_nodes);
        if let Some(other) = other
            && (is_found || !has_nodes(answer))
        {
            *answer = other;
        }
        answer["Failovers"] = failovers.into();
        if is_found {
            return;
        }
    }
}

fn has_nodes(answer: &Value) -> bool {
    answer["Nodes"].as_array().is_some_and(|nodes| !nodes.is_empty())
}
