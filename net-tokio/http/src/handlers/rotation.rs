//! `PUT /v1/operator/keyring/rotate`: replaces all gossip keys by a new one.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_agent::{eviction::rotate_key, handle::AgentHandle};
use serde_json::json;

use crate::{call::Call, error::ApiError, reply::Reply};

/// Rotates the gossip key. A failed rotation can be repeated.
pub(crate) async fn rotate(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if ["dc", "datacenter", "local-only"].iter().any(|name| call.query.has(name)) {
        return Err(ApiError::Parameter("a rotation concerns all datacenters".into()));
    }
    let key = rotate_key(handle, call.caller, call.query.get("evicted")).await?;
    let key = STANDARD.encode(key.reveal());
    Ok(call.reply(&json!({ "Key": key, "Enrolled": handle.store().is_enrolled() })))
}
