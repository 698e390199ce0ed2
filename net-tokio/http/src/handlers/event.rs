//! `/v1/event`, which sends and lists events.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use quorate_agent::{
    catalog::events::{EventLog, Filters, FiredEvent},
    handle::AgentHandle,
    pool::node::RequestError,
};
use quorate_catalog::topics::Topic;
use serde_json::{Value, json};
use store::{access::Kind, state::migration::Phase};

use crate::{
    call::Call, error::ApiError, forward, handlers::kv::reading, reply::Reply, state::ServerState,
};

/// Longest wait of a blocking query whose index is from Consul, during a migration. An early answer
/// protects watches: Go's HTTP client retries after a closed connection only if that connection has
/// had an answer before, and a watch that fails forgets its index.
const FOREIGN_INDEX_WAIT: Duration = Duration::from_secs(2);

fn event_json(event: &FiredEvent, lamport_time: u64) -> Value {
    json!({
        "ID": event.id.to_string(),
        "Name": event.name,
        "Payload": (!event.payload.is_empty()).then(|| STANDARD.encode(&event.payload)),
        "NodeFilter": event.filters.node,
        "ServiceFilter": event.filters.service,
        "TagFilter": event.filters.tag,
        "Version": event.version,
        "LTime": lamport_time,
    })
}

/// `PUT /v1/event/fire/{name}`.
pub(crate) async fn fire(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let filter = |key| call.query.get(key).unwrap_or_default().to_owned();
    let filters = Filters { node: filter("node"), service: filter("service"), tag: filter("tag") };
    filters.check()?;
    if handle.is_confined() {
        return fire_at_server(handle, call, &filters).await;
    }
    let name = call.param.to_owned();
    let payload = call.body.to_vec();
    let event = handle.fire(name, payload, filters).await.map_err(|e| match e {
        RequestError::Command(e) => ApiError::Event(e),
        other => other.into(),
    })?;
    // As in Consul, the Lamport time is 0 in this reply.
    Ok(call.reply(&event_json(&event, 0)))
}

/// Lets a server fire the event. An event without filters is in this agent's list afterwards.
async fn fire_at_server(
    handle: &AgentHandle,
    call: &Call<'_>,
    filters: &Filters,
) -> Result<Reply, ApiError> {
    let reply = forward::to_server(handle, call, None).await?;
    let fired: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
    if let Some(id) = fired["ID"].as_str()
        && *filters == Filters::default()
    {
        let has_arrived =
            || handle.events().list(Some(call.param)).iter().any(|e| e.id.to_string() == id);
        handle.changes().wait_until(&Topic::Events, forward::ECHO_TIMEOUT, has_arrived).await;
    }
    Ok(reply)
}

/// `GET /v1/event/list`.
pub(crate) async fn list(handle: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let readable = || {
        let mut events = handle.events().list(call.query.get("name"));
        events.retain(|e| call.sees(Kind::Event, &e.name));
        events
    };
    let is_migrating = handle.config.bridge.as_ref().is_some_and(|b| b.phase() != Phase::Finished);
    let mut foreign = None;
    if let Some((mut index, mut limit)) = reading(call)?.blocking {
        // During a live migration, a client may come with an index from Consul. While quorate has
        // no events, return that index unchanged. Otherwise a watch would repeat all of Consul's
        // events if the host moves back to Consul.
        let of_empty = EventLog::index(&[]);
        if is_migrating && index > of_empty && readable().is_empty() {
            foreign = Some(index);
            index = of_empty;
            limit = limit.min(FOREIGN_INDEX_WAIT);
        }
        // The index does not always increase, so any difference counts as a change.
        let is_new = || EventLog::index(&readable()) != index;
        handle.changes().wait_until(&Topic::Events, limit, is_new).await;
    }
    let events = readable();
    let json: Vec<_> = events.iter().map(|e| event_json(e, e.time)).collect();
    let index = match foreign {
        Some(index) if events.is_empty() => index,
        _ => EventLog::index(&events),
    };
    Ok(call.reply(&json).with_index(index, &handle.view()))
}
