//! `/v1/operator/keyring`: lists and changes the cluster's gossip keys. Without ACLs, everybody who
//! can reach the HTTP port can read them.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use quorate_agent::{
    handle::AgentHandle,
    keyring::{self, KeyringError, PoolReport, Scope},
};
use quorate_base::text::key_bytes;
use quorate_core::{
    KeyringReport,
    wire::{Key, KeyOp},
};
use serde_json::json;
use store::text::filter::parse_bool;

use crate::{
    body,
    call::Call,
    error::ApiError,
    forward,
    reply::Reply,
    responses::{Counts, Pool},
};

/// The operation of a request, according to its method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verb {
    /// `GET`: lists the installed gossip keys.
    List,
    /// `POST`: installs a gossip key.
    Install,
    /// `PUT`: makes an installed key the primary key.
    Use,
    /// `DELETE`: removes a gossip key.
    Remove,
}

impl Pool {
    fn new(datacenter: &str, wan: bool, report: &KeyringReport) -> Self {
        let told = report.failures.iter().map(|(n, _, why)| (n.to_string(), why.to_string()));
        Self {
            wan,
            datacenter: datacenter.into(),
            segment: String::new(),
            messages: told.collect(),
            keys: counts(&report.keys),
            primary_keys: counts(&report.primary),
            num_nodes: report.members,
        }
    }
}

fn counts(keys: &[(Key, usize)]) -> Counts {
    keys.iter().map(|(k, n)| (STANDARD.encode(k.reveal()), *n)).collect()
}

/// Reads the key from a request body. Error messages never contain the key.
fn key(body: &[u8]) -> Result<Key, ApiError> {
    let mut key = String::new();
    let read = body::read(body, |name, field| match name {
        "key" => field.read_into(&mut key),
        _ => Ok(true),
    });
    read.map_err(|_| {
        ApiError::Key("the request body must be a JSON object such as {\"Key\": \"...\"}".into())
    })?;
    let raw = key_bytes(key.trim()).map_err(|_| ApiError::Key("the key is not base64".into()))?;
    Key::new(&raw).map_err(|e| ApiError::Key(format!("invalid key: {e}")))
}

/// Whether `?local-only=` asks for the keys of this datacenter only. Fails if it is true for any
/// operation but listing.
fn is_local(verb: Verb, call: &Call<'_>) -> Result<bool, ApiError> {
    let Some(text) = call.query.get("local-only") else { return Ok(false) };
    match parse_bool(text) {
        None => Err(ApiError::Key(format!("local-only must be true or false, not '{text}'"))),
        Some(true) if verb != Verb::List => {
            Err(ApiError::Key("local-only can only be set for list requests".into()))
        }
        Some(is_local) => Ok(is_local),
    }
}

/// Runs a keyring operation in the LAN pool, the WAN pool and all other datacenters. With `?dc=` or
/// `?local-only=true`, runs it only in this datacenter's LAN pool.
pub(crate) async fn run(
    handle: &AgentHandle,
    call: &Call<'_>,
    verb: Verb,
) -> Result<Reply, ApiError> {
    // A datacenter that enforces host policies asks for this, and sends no keys to the WAN pool.
    if verb == Verb::Install && call.query.has("copy-to-wan") {
        keyring::update_own_wan(handle).await?;
        return Ok(Reply::empty(StatusCode::OK));
    }
    let op = match verb {
        Verb::List => KeyOp::List,
        Verb::Install => KeyOp::Install(key(call.body)?),
        Verb::Use => KeyOp::Use(key(call.body)?),
        Verb::Remove => KeyOp::Remove(key(call.body)?),
    };
    let is_lan_only = call.query.has("dc") || call.query.has("datacenter") || is_local(verb, call)?;
    // A client agent forwards to a server, because only servers know the other datacenters. If no
    // server answers, the operation covers only the LAN pool. Under enforcement, `keyring::run`
    // always asks a server.
    if !is_lan_only
        && !handle.info.role.is_server()
        && !handle.is_confined()
        && let Ok(reply) = ask_server(handle, verb, call).await
    {
        return Ok(reply);
    }
    let scope = if is_lan_only { Scope::Lan } else { Scope::All };
    let pools = keyring::run(handle, call.caller, &op, scope).await?;
    if verb != Verb::List {
        return Ok(Reply::empty(StatusCode::OK));
    }
    let show = |pool| match pool {
        PoolReport::Own { is_wan, report } => {
            json!(Pool::new(handle.info.label.as_str(), is_wan, &report))
        }
        PoolReport::Remote(pool) => pool,
        PoolReport::Failed { datacenter, why } => {
            let messages = BTreeMap::from([(datacenter.clone(), why)]);
            json!(Pool { datacenter, messages, ..Pool::default() })
        }
    };
    Ok(call.reply(&Vec::from_iter(pools.into_iter().map(show))))
}

impl From<KeyringError> for ApiError {
    fn from(e: KeyringError) -> Self {
        match e {
            KeyringError::Node(e) => e.into(),
            KeyringError::Store(e) => e.into(),
            KeyringError::Incomplete(why) => Self::Keyring(why),
        }
    }
}

/// Forwards the request to a server of this datacenter.
async fn ask_server(handle: &AgentHandle, verb: Verb, call: &Call<'_>) -> Result<Reply, ApiError> {
    let method = match verb {
        Verb::List => Method::GET,
        Verb::Install => Method::POST,
        Verb::Use => Method::PUT,
        Verb::Remove => Method::DELETE,
    };
    let uri = Uri::from_static("/v1/operator/keyring");
    let request = forward::RemoteRequest {
        method: &method,
        uri: &uri,
        headers: &HeaderMap::new(),
        body: call.body,
    };
    forward::pass(handle, call.caller, handle.info.label.as_str(), request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_do_not_contain_the_key() {
        for (body, part) in [
            ("", "must be a JSON object"),
            ("{\"Key\": 7}", "must be a JSON object"),
            ("{\"Key\": \"s3cret?\"}", "not base64"),
            ("{\"Key\": \"c2VjcmV0\"}", "the key is 6 bytes long"),
            ("{}", "the key is 0 bytes long"),
        ] {
            let e = key(body.as_ref()).unwrap_err().to_string();
            assert!(e.contains(part) && !e.contains("s3cret") && !e.contains("c2Vj"), "{e}");
        }
        let body = format!("{{\"Key\": \"{}\"}}", STANDARD.encode([7; 16]));
        assert_eq!(key(body.as_ref()).unwrap(), Key::new(&[7; 16]).unwrap());
    }
}
