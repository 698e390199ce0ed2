//! `/v1/event`, which sends and lists events.

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use quorate_agent::{
    catalog::events::{EventLog, Filters, FiredEvent},
    handle::AgentHandle,
    pool::node::RequestError,
};
use quorate_catalog::topics::Topic;
use serde::Serialize;
use store::access::Kind;

use crate::{
    call::Call,
    error::ApiError,
    handlers::kv::reading,
    reply::{ReadMeta, Reply},
};

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct EventJson<'a> {
    #[serde(rename = "ID")]
    id: String,
    name: &'a str,
    payload: Option<String>,
    node_filter: &'a str,
    service_filter: &'a str,
    tag_filter: &'a str,
    version: u8,
    #[serde(rename = "LTime")]
    l_time: u64,
}

impl<'a> EventJson<'a> {
    fn new(e: &'a FiredEvent, l_time: u64) -> Self {
        Self {
            id: e.id.to_string(),
            name: &e.name,
            payload: encoded(&e.payload),
            node_filter: &e.filters.node,
            service_filter: &e.filters.service,
            tag_filter: &e.filters.tag,
            version: e.version,
            l_time,
        }
    }
}

fn encoded(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| STANDARD.encode(bytes))
}

fn refused(e: RequestError) -> ApiError {
    match e {
        RequestError::Command(e) => ApiError::Event(e),
        other => other.into(),
    }
}

/// `PUT /v1/event/fire/{name}`.
pub(crate) async fn fire(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let filter = |key| call.query.get(key).unwrap_or_default().to_owned();
    let filters = Filters { node: filter("node"), service: filter("service"), tag: filter("tag") };
    filters.check()?;
    let (name, payload) = (call.param.to_owned(), call.body.to_vec());
    let event = handle.fire(name, payload, filters).await.map_err(refused)?;
    // As in Consul, the Lamport time is 0 in this reply.
    Ok(Reply::json(&EventJson::new(&event, 0), call.layout()))
}

/// The events that the client asks for and may read.
fn readable(handle: &AgentHandle, call: &Call<'_>) -> Vec<Arc<FiredEvent>> {
    let mut events = handle.events().list(call.query.get("name"));
    events.retain(|e| call.sees(Kind::Event, &e.name));
    events
}

/// Waits until `GET /v1/event/list` has another index than the client's. The index does not always
/// increase, so any difference counts as a change.
async fn wait(handle: &AgentHandle, call: &Call<'_>, index: u64, limit: Duration) {
    let is_new = || EventLog::index(&readable(handle, call)) != index;
    handle.changes().wait_until(&Topic::Events, limit, is_new).await;
}

/// `GET /v1/event/list`.
pub(crate) async fn list(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if let Some((index, limit)) = reading(call)?.blocking {
        wait(handle, call, index, limit).await;
    }
    let events = readable(handle, call);
    let json: Vec<_> = events.iter().map(|e| EventJson::new(e, e.time)).collect();
    let known_leader = handle.view().leader().is_some();
    let meta = Some(ReadMeta { index: EventLog::index(&events), known_leader });
    Ok(Reply { meta, ..Reply::json(&json, call.layout()) })
}
