//! Builders for the parts that several of Envoy's resources share.

use std::net::{IpAddr, Ipv6Addr};

use quorate_proxy::plan::{self, Rules};
use serde_json::Value;

use super::access_logs;
use crate::envoy::message::{
    Address, Assignment, Authenticated, CircuitBreakers, Cluster, CombinedValidation, CommonTls,
    ConfigSource, DataSource, Duration, Empty, Endpoint, Filter, FilterChain, LbEndpoint, Listener,
    Locality, Metadata, NameMatcher, Permission, Pipe, Policy, Principal, Principals, Rbac,
    RbacFilter, Regex, SecretSource, SocketAddress, StringMatcher, Struct, StructValue, TcpProxy,
    TcpProxyAdditions, Thresholds, TlsParameters, TransportSocket, Typed, Validation, merged,
};

/// The name of the Envoy secret with the service's key and certificate.
pub(super) const LEAF_SECRET: &str = "certificate";
/// The name of the Envoy secret with the CA certificates.
pub(super) const CA_SECRET: &str = "authorities";
/// The secret with the CA certificates, and the names of the clients that intentions allow.
pub(super) const CLIENTS_SECRET: &str = "clients";
/// The connection limit that stands for "unlimited". Without a value, Envoy would allow only 1,024.
pub(super) const UNLIMITED_CONNECTIONS: u32 = 1_000_000;
/// Number of instances that are tried for one connection.
const MAX_CONNECT_ATTEMPTS: u32 = 5;
/// Values of Envoy's enums: the API version, the discovery type of a cluster with a host name, the
/// SAN type, and TLS versions.
const V3: i32 = 2;
const STRICT_DNS: i32 = 1;
const URI: i32 = 3;
const TLS_1_2: i32 = 3;
const TLS_1_3: i32 = 4;

/// The config source that tells Envoy to fetch a resource over its existing xDS stream (ADS).
pub(super) fn ads() -> Option<ConfigSource> {
    Some(ConfigSource { ads: Some(Empty {}), resource_api_version: V3 })
}

fn address((host, port): &plan::Address) -> Option<Address> {
    Some(if *port == 0 {
        Address { socket_address: None, pipe: Some(Pipe { path: host.clone(), mode: 0 }) }
    } else {
        // Translate these names to IP addresses, because Envoy does not resolve a listener's
        // address.
        let address = match host.as_str() {
            "" => "0.0.0.0",
            "localhost" => "127.0.0.1",
            other => other,
        };
        let socket = SocketAddress { address: address.to_owned(), port_value: u32::from(*port) };
        Address { socket_address: Some(socket), pipe: None }
    })
}

/// Builds an endpoint of an Envoy cluster. If the endpoint is a proxy for a whole host, `selectors`
/// has the hashed IDs of the instances behind it that may get the connection.
pub(super) fn endpoint(
    at: &plan::Address,
    weight: u32,
    selectors: Option<&[String]>,
) -> LbEndpoint {
    let metadata = selectors.map(|selectors| Metadata {
        filter_metadata: [("envoy.transport_socket_match".into(), label(selectors))].into(),
    });
    let load_balancing_weight = Some(weight).filter(|weight| *weight > 1);
    LbEndpoint {
        endpoint: Some(Endpoint { address: address(at) }),
        metadata,
        load_balancing_weight,
    }
}

/// Builds the metadata by which Envoy picks the TLS settings for an endpoint. Those settings send
/// `selectors`, the hashed IDs of the wanted service instances, through ALPN.
pub(super) fn label(selectors: &[String]) -> Struct {
    let value = StructValue { string_value: selectors.join(",") };
    Struct { fields: [("instances".into(), value)].into() }
}

/// Builds the endpoint list (`ClusterLoadAssignment`) of the Envoy cluster `name`.
pub(super) fn assignment(name: &str, all: impl Iterator<Item = LbEndpoint>) -> Assignment {
    let endpoints = vec![Locality { lb_endpoints: all.collect() }];
    Assignment { cluster_name: name.to_owned(), endpoints }
}

/// An Envoy cluster without endpoints. `patience_ms` is its connect timeout, and `most` its
/// connection limit, or 0 for none.
pub(super) fn cluster(name: &str, patience_ms: u32, most: u32) -> Cluster {
    let connect_timeout = (patience_ms > 0).then(|| Duration {
        seconds: i64::from(patience_ms / 1000),
        nanos: (patience_ms % 1000 * 1_000_000).cast_signed(),
    });
    let max_connections = Some(if most == 0 { UNLIMITED_CONNECTIONS } else { most });
    let thresholds =
        vec![Thresholds { max_connections, max_pending_requests: Some(UNLIMITED_CONNECTIONS) }];
    let circuit_breakers = Some(CircuitBreakers { thresholds });
    Cluster { name: name.to_owned(), connect_timeout, circuit_breakers, ..Cluster::default() }
}

/// An Envoy cluster that leads to the address `at` of the service behind this proxy.
pub(super) fn local(name: &str, at: &plan::Address, patience_ms: u32, most: u32) -> Cluster {
    let is_ip = at.0 == "localhost" || at.0.parse::<IpAddr>().is_ok();
    let is_name = at.1 != 0 && !is_ip;
    // A service without a port does not listen, so its cluster gets no endpoint.
    let at = if is_ip && at.1 == 0 { None } else { Some(at) };
    Cluster {
        discovery_type: if is_name { STRICT_DNS } else { 0 },
        load_assignment: Some(assignment(name, at.iter().map(|at| endpoint(at, 1, None)))),
        ..cluster(name, patience_ms, most)
    }
}

/// The addresses on which Envoy must listen to serve `at`. For `::` this adds `0.0.0.0`, because
/// Envoy's `::` socket accepts only IPv6, and `ipv4_compat` cannot be changed on an open socket.
/// `0.0.0.0` is left out if `sidecar` has another listener on the same port.
pub(super) fn dual_stack(sidecar: &plan::Sidecar, at: &plan::Address) -> Vec<plan::Address> {
    let mut others = sidecar.upstreams.iter().map(|one| &one.listen).chain(&sidecar.listen);
    let is_any = at.0.parse().is_ok_and(|ip: Ipv6Addr| ip.is_unspecified());
    let is_free = is_any && !others.any(|other| other.1 == at.1 && other != at);
    if is_free { vec![at.clone(), ("0.0.0.0".into(), at.1)] } else { vec![at.clone()] }
}

/// An Envoy listener. Its name contains its address, so that a new address makes a new listener:
/// Envoy cannot always move an existing one.
pub(super) fn listener(kind: &str, at: &plan::Address, chain: FilterChain) -> Listener {
    Listener {
        name: format!("{kind}:{}", plan::join(&at.0, at.1)),
        address: address(at),
        filter_chains: vec![chain],
        socket_options: Vec::new(),
    }
}

/// A network filter with inline `settings`. Envoy picks the filter's implementation by their type.
pub(super) fn filter<T: Typed>(settings: &T) -> Filter {
    let name = T::URL.rsplit('.').next().unwrap_or_default().to_owned();
    Filter { name, typed_config: Some(settings.any()), config_discovery: None }
}

/// A TCP proxy filter that forwards connections to `cluster`, without an idle timeout.
pub(super) fn tcp_proxy(cluster: &str, stat_prefix: &str, settings: &Value) -> Filter {
    let proxy = TcpProxy {
        stat_prefix: stat_prefix.to_owned(),
        cluster: cluster.to_owned(),
        max_connect_attempts: Some(MAX_CONNECT_ATTEMPTS),
        idle_timeout: Some(Duration::default()),
    };
    let logs = TcpProxyAdditions { access_log: access_logs::of(settings) };
    Filter { typed_config: Some(merged(&proxy, &logs)), ..filter(&proxy) }
}

/// TLS settings that present the local service's certificate, and require a URI SAN that matches
/// `other` in the peer's certificate.
pub(super) fn tls(other: StringMatcher) -> Option<CommonTls> {
    tls_with(CA_SECRET, vec![other])
}

/// Builds an Envoy validation context that accepts a certificate if one of `names` matches its URI
/// SAN.
pub(super) fn validation(trusted_ca: Option<DataSource>, names: Vec<StringMatcher>) -> Validation {
    let names = names.into_iter().map(|name| NameMatcher { san_type: URI, matcher: Some(name) });
    Validation { trusted_ca, match_typed_subject_alt_names: names.collect() }
}

/// TLS settings that verify the peer with the Envoy secret named `trusted`. Envoy adds `names` to
/// that secret's SAN matchers.
pub(super) fn tls_with(trusted: &str, names: Vec<StringMatcher>) -> Option<CommonTls> {
    let secret = |name: &str| SecretSource { name: name.to_owned(), sds_config: ads() };
    Some(CommonTls {
        tls_params: Some(TlsParameters {
            tls_minimum_protocol_version: TLS_1_2,
            tls_maximum_protocol_version: TLS_1_3,
        }),
        alpn_protocols: Vec::new(),
        tls_certificate_sds_secret_configs: vec![secret(LEAF_SECRET)],
        combined_validation_context: Some(CombinedValidation {
            default_validation_context: Some(validation(None, names)),
            validation_context_sds_secret_config: Some(secret(trusted)),
        }),
    })
}

/// Wraps a TLS context in an Envoy transport socket.
pub(super) fn transport(context: &impl Typed) -> Option<TransportSocket> {
    Some(TransportSocket { name: "tls".into(), typed_config: Some(context.any()) })
}

/// Matches the SPIFFE URI of any service. Certificates of hosts have no such URI. Extra slashes are
/// refused, because they could make a URI end like that of another service.
pub(super) fn any_service() -> StringMatcher {
    matching("spiffe://[^/]+/ns/[^/]+/dc/[^/]+/svc/[^/]+".into())
}

/// Matches a whole name with a regular expression.
pub(super) fn matching(regex: String) -> StringMatcher {
    StringMatcher { safe_regex: Some(Regex { regex }), ..StringMatcher::default() }
}

/// The RBAC filter that admits the services which the intentions allow, from any datacenter.
pub(super) fn rules(rules: &Rules) -> RbacFilter {
    let named = |matcher| Principal {
        authenticated: Some(Authenticated { principal_name: Some(matcher) }),
        ..Principal::default()
    };
    let exceptions = rules.sources.iter().filter(|(_, is_allowed)| **is_allowed != rules.default);
    let exceptions = exceptions.map(|(source, _)| {
        let suffix = format!("/svc/{source}");
        named(StringMatcher { suffix, ignore_case: true, ..StringMatcher::default() })
    });
    let principals: Vec<_> = if rules.default {
        let not = |one| Principal { not_id: Some(Box::new(one)), ..Principal::default() };
        let ids = std::iter::once(named(any_service())).chain(exceptions.map(not)).collect();
        vec![Principal { and_ids: Some(Principals { ids }), ..Principal::default() }]
    } else {
        exceptions.collect()
    };
    let policy = Policy { permissions: vec![Permission { any: true }], principals };
    let policy = Some(policy).filter(|policy| !policy.principals.is_empty());
    let policies = policy.map(|policy| ("intentions".to_owned(), policy)).into_iter().collect();
    // Always set `rules`: with no policies Envoy denies all, but with `rules: None` it would allow
    // all.
    RbacFilter { rules: Some(Rbac { policies }), stat_prefix: "connect_authz".into() }
}
