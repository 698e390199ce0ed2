//! `/v1/agent/migration`: whether this host can move from Consul, and what would be lost.

pub(crate) mod rehearsal;

use std::sync::atomic::AtomicBool;

use hyper::HeaderMap;
use quorate_agent::{
    handle::AgentHandle,
    migration::{self, ApiFormats, ConsulApi, NodesFuture, token_for_consul},
};
use serde_json::Value;
use store::{
    access::{Access, Caller, Kind},
    archive::Extras,
    consul::Report,
};

use super::{consul::consul_extras, overview};
use crate::{
    budget::Budget,
    call::Call,
    error::ApiError,
    permit::{Permission, Permit},
    query::Query,
    reply::Reply,
    state::ServerState,
};

fn consul<'a>(server: &'a ServerState, call: &Call<'a>) -> Result<ConsulApi<'a>, ApiError> {
    let missing = "this agent takes no part in a migration; start it with -consul-addr";
    let bridge = server.config.bridge.as_ref().ok_or(ApiError::Parameter(missing.into()))?;
    Ok(ConsulApi::new(&bridge.consul, token_for_consul(server, call.caller)))
}

/// `GET /v1/agent/migration`: this host's ports, and the obstacles to moving it from Consul. With
/// `?fresh`, the leader first checks again which records would be lost.
pub(crate) async fn show(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let consul = consul(server, call)?;
    Ok(call.reply(&migration::host_status(server, consul, call.query.has("fresh")).await?))
}

/// `/v1/agent/migration`: `PUT` records that this host has moved to quorate, and `DELETE` that it
/// is about to go back to Consul.
pub(crate) async fn host(
    server: &ServerState,
    call: &Call<'_>,
    has_moved: bool,
) -> Result<Reply, ApiError> {
    let done = if has_moved {
        let consul = consul(server, call)?;
        migration::move_host(server, consul, call.caller).await?
    } else {
        let bridge = server.config.bridge.as_ref().map(|bridge| &bridge.consul);
        migration::move_host_back(server, bridge, call.caller).await?
    };
    Ok(call.reply(&done))
}

/// `GET /v1/agent/migration/differences`: compares the catalogs of Consul and quorate.
pub(crate) async fn differences(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    // Require read access to everything, or differences in hidden records would go unnoticed.
    for kind in [Kind::Node, Kind::Service] {
        if call.permit.who().check(kind, "", Access::Read).is_err() {
            let why = r#"the token must read node_prefix "" and service_prefix """#;
            return Err(ApiError::Migration(why.into()));
        }
    }
    let consul = consul(server, call)?;
    Ok(call.reply(&migration::differences(server, consul, call.caller, |_| true).await?))
}

/// `GET /v1/agent/migration/preview`: what a migration would leave out. Changes nothing.
pub(crate) async fn preview(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let consul = consul(server, call)?;
    Ok(call.reply(&migration::preview(consul).await?))
}

/// Lets a live migration read and write the catalog as this API does.
#[derive(Debug)]
pub(crate) struct Formats;

impl ApiFormats for Formats {
    fn external_nodes(&self, report: &mut Report) -> Extras {
        consul_extras(report)
    }

    fn nodes<'a>(&self, handle: &'a AgentHandle, caller: &'a Caller) -> NodesFuture<'a> {
        Box::pin(async move { nodes(handle, caller).await.map_err(|e| e.to_string()) })
    }
}

async fn nodes(handle: &AgentHandle, caller: &Caller) -> Result<Value, ApiError> {
    let call = Call {
        path: "",
        param: "",
        query: &Query::default(),
        body: &[],
        raw_body: &Default::default(),
        upload: None,
        accepted: "",
        headers: &HeaderMap::new(),
        caller,
        permit: &Permit::check(Permission::Filtered, handle, caller, "").await?,
        past: handle.history(),
        filter: None,
        central_config: None,
        has_hidden: &AtomicBool::new(false),
        budget: &Budget::single(),
    };
    let reply = overview::nodes(&handle.view(), &handle.info, &call);
    serde_json::from_slice(&reply.body).map_err(ApiError::internal)
}
