//! Paths of a service that anybody may ask for without a certificate (`Proxy.Expose.Paths`), for
//! checks and metrics.

use std::collections::BTreeMap;

use quorate_proxy::plan::Sidecar;
use serde_json::Value;

use super::{Resources, parts};
use crate::envoy::message::{
    Empty, ExplicitHttpConfig, FilterChain, HttpManager, HttpProtocolOptions, Route, RouteAction,
    RouteMatch, Router, Routes, Typed, VirtualHost,
};

fn port(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok().filter(|port| *port > 0)
}

/// Adds an Envoy listener for each `ListenerPort`, and a cluster for each `LocalPathPort`.
pub(super) fn add(all: &mut Resources, sidecar: &Sidecar) {
    let local = if sidecar.local.1 == 0 { "127.0.0.1" } else { &sidecar.local.0 };
    let mut listeners = BTreeMap::<u16, Vec<Route>>::new();
    for exposed in sidecar.settings["Expose"]["Paths"].as_array().into_iter().flatten() {
        let Some(outer) = port(&exposed["ListenerPort"]) else { continue };
        let Some(inner) = port(&exposed["LocalPathPort"]) else { continue };
        let Some(path) = exposed["Path"].as_str() else { continue };
        let is_http2 = matches!(exposed["Protocol"].as_str(), Some("http2" | "grpc"));
        let name = format!("exposed_{}_{inner}", if is_http2 { "http2" } else { "http" });
        let mut cluster = parts::local(&name, &(local.to_owned(), inner), 0, 0);
        if is_http2 {
            let http2 = ExplicitHttpConfig { http2_protocol_options: Some(Empty {}) };
            let options = HttpProtocolOptions { explicit_http_config: Some(http2) }.any();
            let key = HttpProtocolOptions::URL.rsplit('/').next().unwrap_or_default();
            cluster.protocol_options.insert(key.to_owned(), options);
        }
        all.add(&name, &cluster, false);
        // Strip the query string that a check's path may have, because Envoy matches without it.
        let path = path.split('?').next().unwrap_or_default().to_owned();
        let matches = Some(RouteMatch { path });
        let route = Some(RouteAction { cluster: name });
        listeners.entry(outer).or_default().push(Route { matches, route });
    }
    let address = match &sidecar.listen {
        Some((address, 1..)) => address,
        _ => sidecar.settings["Config"]["bind_address"].as_str().unwrap_or_default(),
    };
    for (port, routes) in listeners {
        let name = format!("exposed_{port}");
        let hosts = vec![VirtualHost { name: name.clone(), domains: vec!["*".into()], routes }];
        let manager = HttpManager {
            stat_prefix: name,
            route_config: Some(Routes { virtual_hosts: hosts, validate_clusters: Some(false) }),
            http_filters: vec![parts::filter(&Router {})],
        };
        let chain =
            FilterChain { filters: vec![parts::filter(&manager)], ..FilterChain::default() };
        for at in parts::dual_stack(sidecar, &(address.to_owned(), port)) {
            let listener = parts::listener("exposed", &at, chain.clone());
            all.add(&listener.name, &listener, false);
        }
    }
}
