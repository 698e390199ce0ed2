//! What Consul's service mesh has and quorate has not. A proxy that asks for it is refused, because
//! its connections would otherwise go elsewhere, or be less protected than their owner thinks.

use std::collections::BTreeSet;

use serde_json::Value;
use store::{
    mesh::UPSTREAM,
    text::reader::{BodyError, Field},
};

use super::ServiceDefinition;

/// Names the first feature that a service needs and quorate lacks, and says what to do. `kind` and
/// `proxy` are the fields `Kind` and `Proxy` of its registration.
pub fn missing_feature(kind: &str, proxy: &Value) -> Option<String> {
    store::consul::missing_feature(kind, proxy)
}

/// Fails if a proxy would leave an upstream out, or ignore one of its settings.
fn check_upstreams(proxy: &Value) -> Result<(), BodyError> {
    let mut listeners = BTreeSet::new();
    let upstreams = Field { name: "Upstreams", value: proxy["Upstreams"].clone() }.objects()?;
    for (n, upstream) in upstreams.into_iter().enumerate() {
        let place = format!("Upstreams[{n}]");
        let upstream = Value::from(UPSTREAM.decode(&place, upstream)?);
        let text = |name: &str| upstream[name].as_str().filter(|text| !text.is_empty());
        let port = upstream["LocalBindPort"].as_u64().filter(|port| *port > 0);
        let listener = match (text("LocalBindSocketPath"), port) {
            _ if text("DestinationName").is_none() => {
                return Err(format!("{place} needs a DestinationName").into());
            }
            (Some(path), None) => path.to_owned(),
            (None, Some(port)) => {
                format!("{}:{port}", text("LocalBindAddress").unwrap_or("127.0.0.1"))
            }
            _ => {
                return Err(
                    format!("{place} needs either LocalBindPort or LocalBindSocketPath").into()
                );
            }
        };
        if let Some(twice) = listeners.replace(listener) {
            return Err(format!("{place}: another upstream listens on {twice}").into());
        }
    }
    Ok(())
}

impl ServiceDefinition {
    /// Names the first mesh feature that this service or its sidecar needs and quorate lacks.
    pub fn missing_feature(&self) -> Option<String> {
        let [kind, proxy] =
            ["Kind", "Proxy"].map(|name| self.record.extra(name).unwrap_or_default());
        missing_feature(kind.as_str().unwrap_or_default(), &proxy)
            .or_else(|| self.sidecar.as_ref()?.missing_feature())
    }

    /// The error for the first invalid upstream of this service or its sidecar, if there is one.
    pub fn invalid_upstream(&self) -> Option<String> {
        let own = check_upstreams(&self.record.extra("Proxy").unwrap_or_default()).err();
        own.map(String::from).or_else(|| self.sidecar.as_ref()?.invalid_upstream())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_upstream_that_would_be_left_out_is_named() {
        let db = json!({ "DestinationName": "db", "LocalBindPort": 1 });
        for (changes, want) in [
            (json!({ "LocalBindAddress": "127.0.0.2", "Later": "" }), None),
            (json!({ "LocalBindPort": "2", "DestinationType": "prepared_query" }), None),
            (json!({}), Some("another upstream listens on 127.0.0.1:1")),
            (json!({ "DestinationName": null }), Some("needs a DestinationName")),
            (json!({ "LocalBindPort": 0 }), Some("needs either LocalBindPort or")),
            (json!({ "LocalBindSocketPath": "/run/db" }), Some("needs either LocalBindPort or")),
            (json!({ "LocalBindPort": 65_536 }), Some("from 0 to 65535")),
            (json!({ "LocalBindSocketMode": "rw" }), Some("must be octal")),
            (json!({ "DestinationType": "query" }), Some("must be service or prepared_query")),
            (json!({ "local_bind_adress": "::" }), Some("Upstreams[1].local_bind_adress")),
        ] {
            let mut second = db.as_object().unwrap().clone();
            second.extend(changes.as_object().unwrap().clone());
            let got = check_upstreams(&json!({ "Upstreams": [db, second] })).err();
            assert_eq!(got.is_some(), want.is_some(), "{changes}: {got:?}");
            let got = got.map(String::from).unwrap_or_default();
            assert!(got.contains(want.unwrap_or_default()), "{changes}: {got}");
        }
    }

    #[test]
    fn each_missing_feature_is_named() {
        let upstream = |fields: Value| json!({ "Upstreams": [{ "DestinationName": "a" }, fields] });
        let local = json!({ "Mode": "local" });
        for (kind, proxy, want) in [
            ("ingress-gateway", Value::Null, "ingress gateways"),
            ("mesh-gateway", Value::Null, "mesh gateways"),
            ("", json!({ "Mode": "transparent" }), "transparent proxy"),
            ("", json!({ "EnvoyExtensions": [{ "Name": "builtin/lua" }] }), "Envoy extensions"),
            ("", json!({ "Config": { "envoy_public_listener_json": "{}" } }), "replacements"),
            ("", upstream(json!({ "Config": { "envoy_cluster_json": "{}" } })), "replacements"),
            ("", upstream(json!({ "DestinationPeer": "b" })), "cluster peering"),
            ("", upstream(json!({ "DestinationPort": "admin" })), "named ports"),
            ("", upstream(json!({ "DestinationNamespace": "b" })), "namespaces"),
            ("", upstream(json!({ "Datacenter": "b", "MeshGateway": local })), "mesh gateways"),
            ("", json!({ "MeshGateway": local, "Upstreams": [{ "Datacenter": "b" }] }), "mesh"),
        ] {
            let why = missing_feature(kind, &proxy).unwrap_or_default();
            assert!(why.starts_with(&format!("quorate has no {want}")), "{proxy}: {why}");
        }
        for proxy in [
            Value::Null,
            json!({ "Mode": "direct", "Config": { "protocol": "http" } }),
            upstream(json!({ "DestinationNamespace": "default", "MeshGateway": local })),
            upstream(json!({ "Datacenter": "b", "MeshGateway": { "Mode": "none" } })),
        ] {
            assert_eq!(missing_feature("connect-proxy", &proxy), None, "{proxy}");
        }
    }
}
