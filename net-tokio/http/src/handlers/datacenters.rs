//! The list of datacenters, and where their servers are.

use hyper::{Method, Uri};
use quorate_agent::{handle::AgentHandle, servers::Datacenter};
use quorate_core::Coordinate;
use serde::Serialize;

use crate::{
    call::Call,
    error::ApiError,
    forward,
    handlers::coordinate::{self, NodeJson},
    reply::Reply,
};

/// All datacenters, the nearest first. Nothing if this agent does not know them.
async fn known(handle: &AgentHandle) -> Vec<Datacenter> {
    match handle.datacenters() {
        Some(all) => all.by_distance().await,
        None => Vec::new(),
    }
}

/// What a server of this datacenter answers. `None`: none does, or this agent is one.
async fn ask(handle: &AgentHandle, call: &Call<'_>, path: &'static str) -> Option<Reply> {
    if handle.info.role.is_server() {
        return None;
    }
    let pretty = if call.query.has("pretty") { "?pretty" } else { "" };
    let uri = format!("{path}{pretty}").parse::<Uri>().ok()?;
    let request = (&Method::GET, &uri, &Default::default(), &[][..]);
    forward::pass(handle, call.caller, handle.info.label.as_str(), request).await.ok()
}

/// `GET /v1/catalog/datacenters`.
pub(crate) async fn names(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if let Some(reply) = ask(handle, call, "/v1/catalog/datacenters").await {
        return Ok(reply);
    }
    let all = known(handle).await;
    Ok(match all.iter().map(|datacenter| datacenter.name.as_str()).collect::<Vec<_>>() {
        names if names.is_empty() => Reply::json(&[handle.info.label.as_str()], call.layout()),
        names => Reply::json(&names, call.layout()),
    })
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct DatacenterJson<'a> {
    datacenter: &'a str,
    #[serde(rename = "AreaID")]
    area_id: &'static str,
    coordinates: Vec<NodeJson<'a>>,
}

/// `GET /v1/coordinate/datacenters`: where the servers of each datacenter are.
pub(crate) async fn coordinates(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let own = handle.distances().await?;
    if let Some(reply) = ask(handle, call, "/v1/coordinate/datacenters").await {
        return Ok(reply);
    }
    let all = known(handle).await;
    if !all.is_empty() {
        let all: Vec<_> = all.iter().map(DatacenterJson::of).collect();
        return Ok(Reply::json(&all, call.layout()));
    }
    let view = handle.view();
    let mut coordinates = coordinate::listed(&view, &own.1, None);
    coordinates.retain(|n| view.by_name(n.node).is_some_and(|m| m.record.role.is_server()));
    let own =
        DatacenterJson { datacenter: handle.info.label.as_str(), area_id: "wan", coordinates };
    Ok(Reply::json(&[own], call.layout()))
}

impl<'a> DatacenterJson<'a> {
    fn of(d: &'a Datacenter) -> Self {
        let node = |(name, at): &'a (String, Coordinate)| NodeJson::new(name, at);
        let coordinates = d.servers.iter().map(node).collect();
        Self { datacenter: &d.name, area_id: "wan", coordinates }
    }
}
