//! What Consul's service mesh has and quorate has not. A proxy that asks for it is refused, because
//! its connections would otherwise go elsewhere, or be less protected than their owner thinks.

use serde_json::Value;
use store::text::fields::is_empty;

use super::ServiceDefinition;

/// Settings that replace a part of what the agent sends to Envoy.
const REPLACEMENTS: [&str; 4] = [
    "envoy_public_listener_json",
    "envoy_local_cluster_json",
    "envoy_listener_json",
    "envoy_cluster_json",
];

/// Names the first feature that a service needs and quorate lacks, and says what to do. `kind` and
/// `proxy` are the fields `Kind` and `Proxy` of its registration.
pub fn missing_feature(kind: &str, proxy: &Value) -> Option<String> {
    let lacks = |what: &str, advice: &str| Some(format!("quorate has no {what}; {advice}"));
    if let Some(kind) = kind.strip_suffix("-gateway") {
        let advice = match kind {
            "mesh" => "let the proxies of all datacenters reach each other directly",
            "terminating" => "give the service a proxy of its own",
            _ => "let a program such as Traefik or nginx connect to the service",
        };
        return lacks(&format!("{kind} gateways"), advice);
    }
    if proxy["Mode"] == "transparent" {
        return lacks("transparent proxy (consul-cni)", "list the upstreams instead");
    }
    if !is_empty(&proxy["EnvoyExtensions"]) {
        return lacks("Envoy extensions", "remove them from the proxy");
    }
    let upstreams = proxy["Upstreams"].as_array().map_or(&[][..], Vec::as_slice);
    for upstream in upstreams {
        if !is_empty(&upstream["DestinationPort"]) {
            let advice = "remove destination_port, and register that port as a service of its own";
            return lacks("named ports in upstreams", advice);
        }
        let is_other = |name: &str| !is_empty(&upstream[name]) && upstream[name] != "default";
        let mode = [upstream, proxy].into_iter().find_map(|of| of["MeshGateway"]["Mode"].as_str());
        if !is_empty(&upstream["DestinationPeer"]) {
            return lacks("cluster peering", "name a datacenter in the upstream instead of a peer");
        } else if is_other("DestinationNamespace") || is_other("DestinationPartition") {
            return lacks("namespaces and partitions", "remove them from the upstream");
        } else if !is_empty(&upstream["Datacenter"]) && matches!(mode, Some("local" | "remote")) {
            return lacks("mesh gateways", "set the mode of mesh_gateway to \"none\"");
        }
    }
    let is_set =
        |name: &&str| upstreams.iter().chain([proxy]).any(|of| !is_empty(&of["Config"][name]));
    let name = REPLACEMENTS.into_iter().find(is_set)?;
    lacks("replacements for Envoy's listeners and clusters", &format!("remove {name}"))
}

impl ServiceDefinition {
    /// What [`missing_feature`] says about this service or its proxy.
    pub fn missing_feature(&self) -> Option<String> {
        let [kind, proxy] =
            ["Kind", "Proxy"].map(|name| self.record.extra(name).unwrap_or_default());
        missing_feature(kind.as_str().unwrap_or_default(), &proxy)
            .or_else(|| self.sidecar.as_ref()?.missing_feature())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
