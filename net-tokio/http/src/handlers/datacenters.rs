//! The list of datacenters, and the network coordinates of their servers.

use hyper::{Method, Uri};
use quorate_agent::{handle::AgentHandle, servers::Datacenter};
use serde_json::{Value, json};

use crate::{
    call::Call, error::ApiError, forward, handlers::coordinate, reply::Reply,
    responses::NodeCoordinate,
};

/// All datacenters, the nearest first. Empty if this agent is not in the WAN pool.
async fn known(handle: &AgentHandle) -> Vec<Datacenter> {
    match handle.datacenters() {
        Some(all) => all.by_distance().await,
        None => Vec::new(),
    }
}

/// Forwards a GET to a server of this datacenter. `None` if none answers, or this agent is a
/// server.
async fn ask(handle: &AgentHandle, call: &Call<'_>, path: &'static str) -> Option<Reply> {
    if handle.info.role.is_server() {
        return None;
    }
    let pretty = if call.query.has("pretty") { "?pretty" } else { "" };
    let uri = format!("{path}{pretty}").parse::<Uri>().ok()?;
    let request = forward::RemoteRequest {
        method: &Method::GET,
        uri: &uri,
        headers: &Default::default(),
        body: &[],
    };
    forward::pass(handle, call.caller, handle.info.label.as_str(), request).await.ok()
}

/// `GET /v1/catalog/datacenters`.
pub(crate) async fn names(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if let Some(reply) = ask(handle, call, "/v1/catalog/datacenters").await {
        return Ok(reply);
    }
    let all = known(handle).await;
    let names = Vec::from_iter(all.iter().map(|datacenter| datacenter.name.as_str()));
    Ok(call.reply(&if names.is_empty() { vec![handle.info.label.as_str()] } else { names }))
}

fn datacenter_json(name: &str, servers: &[NodeCoordinate]) -> Value {
    json!({ "Datacenter": name, "AreaID": "wan", "Coordinates": servers })
}

/// `GET /v1/coordinate/datacenters`: the network coordinates of each datacenter's servers.
pub(crate) async fn coordinates(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let own = handle.distances().await?;
    if let Some(reply) = ask(handle, call, "/v1/coordinate/datacenters").await {
        return Ok(reply);
    }
    let all = known(handle).await;
    if !all.is_empty() {
        let all = all.iter().map(|datacenter| {
            let servers = datacenter.servers.iter().map(|(name, at)| NodeCoordinate::new(name, at));
            datacenter_json(&datacenter.name, &Vec::from_iter(servers))
        });
        return Ok(call.reply(&Vec::from_iter(all)));
    }
    let view = handle.view();
    let coordinates = coordinate::listed(view.servers(), &own.1);
    Ok(call.reply(&[datacenter_json(handle.info.label.as_str(), &coordinates)]))
}
