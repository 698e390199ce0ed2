//! Forwards HTTP requests to other datacenters, and to the servers of this one.

use std::{fmt, sync::Arc, time::Duration};

use hyper::{
    HeaderMap, Method, StatusCode, Uri,
    body::Bytes,
    header::{
        ACCEPT, CONNECTION, CONTENT_LENGTH, DATE, HeaderName, HeaderValue, TRANSFER_ENCODING,
    },
};
use quorate_agent::{
    handle::AgentHandle,
    rpc::message::{Asked, Replied},
};
use quorate_base::{task::BoxFuture, text::escape};
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;
use store::{access::Caller, limits::check_failover};

use crate::{
    blocking::FALLBACK_PARAMETER, call::Call, error::ApiError, path, query::percent_decode,
    reply::Reply, state::ServerState,
};

pub(super) const TOKEN_HEADER: &str = "x-consul-token";
/// How long a client waits for gossip to bring what a server has done for it, so that its caller
/// can read the result at the same agent.
pub(super) const ECHO_TIMEOUT: Duration = Duration::from_secs(1);

/// The value of the field `Datacenter` in a JSON request body, if it has one.
pub(super) fn in_body(body: &[u8]) -> Option<String> {
    serde_json::Deserializer::from_slice(body).deserialize_map(DatacenterField).ok()?
}

/// Finds the field `Datacenter` and skips all others, because the token is not checked yet.
struct DatacenterField;

impl<'de> Visitor<'de> for DatacenterField {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut fields: M) -> Result<Self::Value, M::Error> {
        let mut found = None;
        while let Some(name) = fields.next_key::<String>()? {
            if name.eq_ignore_ascii_case("datacenter") {
                found = fields.next_value()?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

/// An HTTP request for another datacenter.
#[derive(Clone, Copy)]
pub(crate) struct RemoteRequest<'a> {
    pub(crate) method: &'a Method,
    /// The request's URI. Double slashes before the path parameter must already be removed.
    pub(crate) uri: &'a Uri,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) body: &'a [u8],
}

/// Forwards a request to another datacenter, and returns its reply.
pub(super) fn pass<'a>(
    handle: &'a AgentHandle,
    caller: &'a Caller,
    datacenter: &'a str,
    RemoteRequest { method, uri, headers, body }: RemoteRequest<'a>,
) -> BoxFuture<'a, Result<Reply, ApiError>> {
    Box::pin(async move {
        let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
        let asked = Asked::Http {
            method: method.to_string(),
            target: target(uri),
            headers: Vec::from_iter(accepted.map(|value| (ACCEPT.as_str().into(), value.into()))),
            body: Bytes::copy_from_slice(body),
        };
        reply(handle.pass_as(caller, datacenter, asked).await?)
    })
}

/// Lets a server of this datacenter answer a `PUT` request, for a client that
/// [is confined](AgentHandle::is_confined). `last` names a server to avoid.
pub(super) fn to_server<'a>(
    handle: &'a AgentHandle,
    call: &'a Call<'a>,
    last: Option<&'a str>,
) -> BoxFuture<'a, Result<Reply, ApiError>> {
    let pairs = call.query.pairs.iter().filter(|(name, _)| name != "token");
    let pairs = pairs.map(|(name, value)| format!("{}={}", escape(name), escape(value)));
    let target = format!("{}?{}", call.path, Vec::from_iter(pairs).join("&"));
    let asked = Asked::http_as(call.caller, "PUT".into(), target, call.body.to_vec().into());
    Box::pin(
        async move { reply(handle.store().pass_to_own_server(call.caller, asked, last).await?) },
    )
}

fn reply(replied: Replied) -> Result<Reply, ApiError> {
    let Replied::Http { status, headers, body } = replied else {
        return Err(ApiError::internal("another datacenter has answered something else"));
    };
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
    Ok(Reply { body, headers: Some(Arc::new(read(headers))), ..Reply::empty(status) })
}

/// The path and query string to forward. `?token=` is removed, because the token is forwarded in a
/// header.
pub(super) fn target(uri: &Uri) -> String {
    let path = path::escaped(uri.path());
    let query = uri.query().map(|query| without(query, &["token"]));
    match (query, path == uri.path()) {
        (None, true) => path,
        (None, false) => format!("{path}?{}", path::HAD_DOUBLE_SLASH),
        (Some(query), true) => format!("{path}?{query}"),
        (Some(query), false) => format!("{path}?{query}&{}", path::HAD_DOUBLE_SLASH),
    }
}

/// A query string without some parameters, however their names are encoded.
fn without(query: &str, names: &[&str]) -> String {
    let is_kept = |pair: &&str| {
        let name = percent_decode(pair.split('=').next().unwrap_or_default());
        name.is_none_or(|name| !names.contains(&&*name))
    };
    query.split('&').filter(is_kept).collect::<Vec<_>>().join("&")
}

/// Fails over a `health/service` request. If `reply` has no healthy instance, returns the answer of
/// the nearest datacenter in `?fallback_datacenters=` that has one.
pub(super) async fn fall_back(
    server: &ServerState,
    uri: &Uri,
    call: &Call<'_>,
    reply: Reply,
) -> Result<Reply, ApiError> {
    let named = call.query.all(FALLBACK_PARAMETER).flat_map(|names| names.split(','));
    let named: Vec<String> = named.map(str::to_owned).collect();
    check_failover(FALLBACK_PARAMETER, named.len())
        .map_err(|e| ApiError::Parameter(e.to_string()))?;
    if named.is_empty() || !reply.status.is_success() || reply.has_healthy {
        return Ok(reply);
    }
    // The fallback parameter is removed too, or two datacenters would ask each other forever.
    let neutral = ["dc", "datacenter", "index", "wait", "token", FALLBACK_PARAMETER];
    let uri = format!("{}?{}", uri.path(), without(uri.query().unwrap_or_default(), &neutral));
    let Ok(uri) = uri.parse::<Uri>() else { return Ok(reply) };
    for datacenter in server.store().nearest_first(&named).await {
        let request = RemoteRequest {
            method: &Method::GET,
            uri: &uri,
            headers: &HeaderMap::new(),
            body: &[],
        };
        // If this datacenter is unreachable or returns an error, try the next one.
        let other = pass(server, call.caller, &datacenter, request).await;
        let Some(other) = other.ok().filter(|other| other.status.is_success()) else { continue };
        let body = other.body.clone();
        if server.readers.convert(body.len(), move || has_healthy(&body)).await? {
            // Keep the local reply's index, because the client's next blocking query waits here.
            let Reply { body, .. } = translated(server, &datacenter, other).await?;
            return Ok(Reply { body, stream: None, ..reply });
        }
    }
    Ok(reply)
}

/// Puts WAN addresses into another datacenter's reply, if `translate_wan_addrs` is set.
pub(super) async fn translated(
    server: &ServerState,
    datacenter: &str,
    reply: Reply,
) -> Result<Reply, ApiError> {
    if !server.info.translates || datacenter.eq_ignore_ascii_case(server.info.label.as_str()) {
        return Ok(reply);
    }
    server.readers.convert(reply.body.len(), move || with_outside_addresses(reply)).await
}

fn with_outside_addresses(reply: Reply) -> Reply {
    match serde_json::from_slice::<Value>(&reply.body) {
        Ok(mut body) if reply.status.is_success() => {
            translate(&mut body);
            let reply = Reply { body: body.to_string().into(), ..reply };
            reply.with_header("x-consul-translate-addresses", "true".into())
        }
        _ => reply,
    }
}

/// Replaces the address of each node and service by its tagged address `wan`. For a node, that is a
/// string; for a service, an object with an address and a port.
fn translate(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(translate),
        Value::Object(fields) => {
            for start in ["", "Service"] {
                let wan = fields.get(&format!("{start}TaggedAddresses")).and_then(|a| a.get("wan"));
                let Some(wan) = wan.cloned() else { continue };
                let (address, port) = match &wan {
                    Value::Object(parts) => (parts.get("Address"), parts.get("Port")),
                    text => (Some(text), None),
                };
                for (name, new) in [("Address", address), ("Port", port)] {
                    // A copy of a nested value would be translated too, and double at each level.
                    let is_plain = |new: &Value| new.is_string() || new.is_number();
                    if let Some(new) = new.filter(|new| is_plain(new) && **new != 0) {
                        fields.insert(format!("{start}{name}"), new.clone());
                    }
                }
            }
            fields.values_mut().for_each(translate);
        }
        _ => {}
    }
}

/// Whether the JSON `body` of a `health/service` reply lists an instance without a critical check.
fn has_healthy(body: &[u8]) -> bool {
    let all: Vec<Value> = serde_json::from_slice(body).unwrap_or_default();
    all.iter().any(|instance| {
        let checks = instance["Checks"].as_array();
        checks.is_some_and(|all| all.iter().all(|check| check["Status"] != "critical"))
    })
}

/// Builds a header map from names and values, and skips invalid pairs.
pub(super) fn read(headers: Vec<(String, String)>) -> HeaderMap {
    let valid = |(name, value): (String, String)| name.parse().ok().zip(value.parse().ok());
    headers.into_iter().filter_map(valid).collect()
}

/// Converts response headers for the reply to a forwarded request. Leaves out those that the
/// forwarding agent sets itself, such as `Content-Length`.
pub(super) fn written(headers: &HeaderMap) -> Vec<(String, String)> {
    let is_own = |name: &HeaderName| {
        !matches!(*name, CONNECTION | CONTENT_LENGTH | DATE | TRANSFER_ENCODING)
    };
    let own = headers.iter().filter(|(name, _)| is_own(name));
    let text = |value: &HeaderValue| value.to_str().map(str::to_owned).ok();
    own.filter_map(|(name, value)| Some((name.to_string(), text(value)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translation_copies_no_nested_values() {
        let nested = serde_json::json!({ "TaggedAddresses": { "wan": { "Address": { "a": 1 } } } });
        let mut translated = nested.clone();
        translate(&mut translated);
        assert_eq!(translated, nested);
    }

    #[test]
    fn a_token_leaves_only_in_its_header() {
        for (uri, want) in [
            ("/v1/kv/a", "/v1/kv/a"),
            ("/v1/kv/a?token=x&dc=dc2&raw", "/v1/kv/a?dc=dc2&raw"),
            ("/v1/kv/a?tokens=x", "/v1/kv/a?tokens=x"),
            ("/v1/kv//a?token=x&dc=dc2", "/v1/kv/%2Fa?dc=dc2&had-double-slash"),
        ] {
            assert_eq!(target(&uri.parse().unwrap()), want);
        }
    }

    #[test]
    fn hosts_outside_get_other_addresses() {
        let mut found = serde_json::json!([{
            "Node": {"Address": "10.0.0.1", "TaggedAddresses": {"wan": "192.0.2.1"}},
            "Service": {"Address": "", "Port": 80, "TaggedAddresses": {}},
            "ServiceAddress": "10.0.0.2", "ServicePort": 80,
            "ServiceTaggedAddresses": {"wan": {"Address": "192.0.2.2", "Port": 8080}}
        }]);
        translate(&mut found);
        let found = &found[0];
        assert_eq!(found["Node"]["Address"], "192.0.2.1");
        assert_eq!(
            (&found["Service"]["Address"], &found["Service"]["Port"]),
            (&"".into(), &80.into())
        );
        assert_eq!(found["ServiceAddress"], "192.0.2.2");
        assert_eq!(found["ServicePort"], 8080);
    }
}
