//! `/v1/operator/keyring`: lists and changes the cluster's gossip keys. Without ACLs, everybody who
//! can reach the HTTP port can read them.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use quorate_agent::handle::AgentHandle;
use quorate_base::text::key_bytes;
use quorate_core::{
    KeyringReport,
    wire::{Key, KeyOp},
};
use serde_json::{Value, json};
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
    let op = match verb {
        Verb::List => KeyOp::List,
        Verb::Install => KeyOp::Install(key(call.body)?),
        Verb::Use => KeyOp::Use(key(call.body)?),
        Verb::Remove => KeyOp::Remove(key(call.body)?),
    };
    let is_lan_only = call.query.has("dc") || call.query.has("datacenter") || is_local(verb, call)?;
    // A client agent forwards to a server, because only servers know the other datacenters. If no
    // server answers, the operation covers only the LAN pool.
    if !is_lan_only
        && !handle.info.role.is_server()
        && let Ok(reply) = ask(handle, verb, call, handle.info.label.as_str(), "").await
    {
        return Ok(reply);
    }
    let all = if is_lan_only { None } else { handle.datacenters() };
    let others = match all {
        Some(all) => all.by_distance().await.into_iter().skip(1).map(|d| d.name).collect(),
        None => Vec::new(),
    };
    if let KeyOp::Use(key) | KeyOp::Remove(key) = &op {
        keep_together(handle, call, &others, verb, key).await?;
    }
    let mut pools = Vec::new();
    let mut problems = Vec::new();
    let nodes = [(false, handle.node())].into_iter().chain(all.map(|all| (true, all.node())));
    for (wan, node) in nodes {
        if wan && let KeyOp::Use(key) = &op {
            // Install the key in the WAN pool first, which lacks it if it was installed through a
            // server outside that pool.
            let _ = node.keyring(KeyOp::Install(key.clone())).await;
        }
        let report = node.keyring(op.clone()).await;
        // Without another datacenter, a failure in the WAN pool does not matter.
        if wan && others.is_empty() && (verb != Verb::List || report.is_err()) {
            continue;
        }
        let report = report?;
        if !report.is_complete() {
            problems.push(report.to_string());
            // If the LAN pool could not switch or drop the key, stop before the WAN pool and the
            // other datacenters do.
            if !wan && matches!(verb, Verb::Use | Verb::Remove) {
                return Err(ApiError::Keyring(problems.join("; ")));
            }
        }
        let place = if wan { 0 } else { pools.len() };
        pools.insert(place, json!(Pool::new(handle.info.label.as_str(), wan, &report)));
    }
    for datacenter in others {
        match pass(handle, verb, call, &datacenter).await {
            Ok(more) => pools.extend(more),
            Err(e) => {
                let messages = BTreeMap::from([(datacenter.clone(), e.clone())]);
                problems.push(format!("{datacenter}: {e}"));
                pools.push(json!(Pool { datacenter, messages, ..Pool::default() }));
            }
        }
    }
    match (verb, problems.as_slice()) {
        (Verb::List, _) => Ok(call.reply(&pools)),
        (_, []) => Ok(Reply::empty(StatusCode::OK)),
        _ => Err(ApiError::Keyring(problems.join("; "))),
    }
}

/// Refuses a keyring change that would leave another datacenter without a gossip key in common with
/// this one.
async fn keep_together(
    handle: &AgentHandle,
    call: &Call<'_>,
    others: &[String],
    verb: Verb,
    key: &Key,
) -> Result<(), ApiError> {
    let key = STANDARD.encode(key.reveal());
    let has = |pools: &[Value], keys: &str| pools.iter().any(|pool| pool[keys].get(&key).is_some());
    let mut split = Vec::new();
    for datacenter in others {
        match pass(handle, Verb::List, call, datacenter).await {
            Err(e) => split.push(format!("{datacenter}: {e}")),
            Ok(pools) if verb == Verb::Use && !has(&pools, "Keys") => {
                split.push(format!("{datacenter} does not have this key; install it again"));
            }
            Ok(pools) if verb == Verb::Remove && has(&pools, "PrimaryKeys") => {
                split.push(format!("{datacenter} still uses this key"));
            }
            Ok(_) => {}
        }
    }
    if split.is_empty() {
        return Ok(());
    }
    Err(ApiError::Keyring(format!(
        "nothing was changed, because this would cut off other datacenters: {} (if one is gone for \
         good, first remove its servers with 'force-leave')",
        split.join("; ")
    )))
}

/// Forwards the keyring operation to a server of the given datacenter.
async fn ask(
    handle: &AgentHandle,
    verb: Verb,
    call: &Call<'_>,
    datacenter: &str,
    query: &str,
) -> Result<Reply, ApiError> {
    let method = match verb {
        Verb::List => Method::GET,
        Verb::Install => Method::POST,
        Verb::Use => Method::PUT,
        Verb::Remove => Method::DELETE,
    };
    let uri = format!("/v1/operator/keyring{query}").parse::<Uri>().map_err(ApiError::internal)?;
    let request = forward::RemoteRequest {
        method: &method,
        uri: &uri,
        headers: &HeaderMap::new(),
        body: call.body,
    };
    forward::pass(handle, call.caller, datacenter, request).await
}

/// Runs the operation in another datacenter. Returns its list of keys, if that was asked for.
async fn pass(
    handle: &AgentHandle,
    verb: Verb,
    call: &Call<'_>,
    datacenter: &str,
) -> Result<Vec<Value>, String> {
    let only = format!("?dc={datacenter}");
    let reply = ask(handle, verb, call, datacenter, &only).await.map_err(|e| e.to_string())?;
    match reply.status.is_success() {
        true => Ok(serde_json::from_slice(&reply.body).unwrap_or_default()),
        false => Err(String::from_utf8_lossy(&reply.body).into_owned()),
    }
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
