//! Envoy's bootstrap file, in version 3 of its API. It says how to reach the agent, and has the
//! settings that xDS cannot deliver, such as the admin interface and metrics.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use net_tokio::envoy::message::HAS_RTO_MAX;
use serde_json::{Value, json};

use super::{Proxy, xds_endpoint::XdsEndpoint};
use crate::{
    cli::parse::Parsed,
    client::{
        addr::Endpoint,
        error::{CommandResult, Context as _, refuse},
        options::ENVOY_TOKEN_VARIABLE,
    },
};

const AGENT: &str = "local_agent";
const ADMIN: &str = "self_admin";
const REGEX_SIZE: &str = "re2.max_program_size.error_level";
const HTTP_OPTIONS: &str = "extensions.upstreams.http.v3.HttpProtocolOptions";
/// Consul's metric tags for upstreams, each with the regex that extracts it from a metric name with
/// a part such as `service_db@dc2`. Envoy removes the first capture group from the metric's name,
/// and uses the second as the tag's value.
const UPSTREAM_TAGS: [(&str, &str); 4] = [
    ("consul.destination.service", r"^cluster\.((?:service|query)_([^.@]+)[^.]*\.)"),
    ("consul.destination.datacenter", r"^cluster\.((?:service|query)_[^.@]+@([^.]+)\.)"),
    ("consul.upstream.service", r"^tcp\.((?:service|query)_([^.@]+)[^.]*\.)"),
    ("consul.upstream.datacenter", r"^tcp\.((?:service|query)_[^.@]+@([^.]+)\.)"),
];

/// Builds the bootstrap file. `token` is the ACL token that Envoy sends to the agent.
pub(super) fn file(
    p: &Parsed,
    proxy: &Proxy,
    xds: &XdsEndpoint,
    token: &str,
) -> CommandResult<Value> {
    if proxy.text("envoy_bootstrap_json_tpl").is_some() {
        return refuse(
            "quorate has no templates for the bootstrap file; remove \
                    envoy_bootstrap_json_tpl, or change the output of -bootstrap",
        );
    }
    let (admin, to_admin) = admin_addresses(p.given("admin-bind").unwrap_or("localhost:19000"))?;
    let mut listeners = admin_listeners(p, proxy)?;
    let mut clusters = vec![agent(xds)?];
    if !listeners.is_empty() {
        clusters.push(cluster(ADMIN, &to_admin));
    }
    clusters.extend(proxy.objects("envoy_extra_static_clusters_json")?);
    listeners.extend(proxy.objects("envoy_extra_static_listeners_json")?);
    let from_agent = json!({ "ads": {}, "resource_api_version": "V3" });
    // By default, Envoy waits up to 30 seconds before it connects to a restarted agent.
    let pauses = json!({ "retry_back_off": { "base_interval": "0.2s", "max_interval": "1s" } });
    let mut file = json!({
        "admin": { "address": admin },
        "node": { "id": proxy.id, "cluster": proxy.service },
        "static_resources": { "clusters": clusters, "listeners": listeners },
        "dynamic_resources": {
            "lds_config": from_agent,
            "cds_config": from_agent,
            "ads_config": {
                "api_type": "DELTA_GRPC",
                "transport_api_version": "V3",
                "set_node_on_first_message_only": true,
                "grpc_services": [{
                    "envoy_grpc": { "cluster_name": AGENT, "retry_policy": pauses },
                    "initial_metadata": [{ "key": "x-consul-token", "value": token }],
                }],
            },
        },
        // Envoy's default size limit for regular expressions is too small for long names of
        // services in other datacenters.
        "layered_runtime": {
            "layers": [{ "name": "base", "static_layer": { REGEX_SIZE: 4096 } }],
        },
        "stats_sinks": sinks(proxy)?,
        "stats_config": proxy.objects("envoy_stats_config_json")?.pop().unwrap_or(tags(proxy)),
    });
    if quorate_host::net::proxy::has_rto_max() {
        file["node"]["metadata"] = json!({ HAS_RTO_MAX: "true" });
    }
    if let Some(path) = p.given("admin-access-log-path").filter(|path| *path != "/dev/null") {
        let log = typed("extensions.access_loggers.file.v3.FileAccessLog", json!({ "path": path }));
        file["admin"]["access_log"] = json!([{ "name": "file", "typed_config": log }]);
    }
    if let Some(interval) = proxy.text("envoy_stats_flush_interval") {
        file["stats_flush_interval"] = interval.into();
    }
    if let Some(tracing) = proxy.objects("envoy_tracing_json")?.pop() {
        file["tracing"] = tracing;
    }
    Ok(file)
}

/// Where the admin interface listens, and where Envoy itself reaches it.
fn admin_addresses(text: &str) -> CommandResult<(Value, Value)> {
    if let Some(path) = text.strip_prefix("unix://").filter(|path| !path.is_empty()) {
        let only_for_owner = json!({ "pipe": { "path": path, "mode": 0o600 } });
        return Ok((only_for_owner, json!({ "pipe": { "path": path } })));
    }
    let at = resolve("-admin-bind", text)?;
    let ip = match at.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    Ok((socket(at), socket(SocketAddr::new(ip, at.port()))))
}

/// Removes the ACL token from the bootstrap file, which Envoy's admin interface shows to every
/// local user. Envoy reads the token from [`ENVOY_TOKEN_VARIABLE`] instead.
pub(super) fn hide_token(file: &mut Value) {
    file["dynamic_resources"]["ads_config"]["grpc_services"][0]["initial_metadata"] = json!([]);
    let value = format!("%ENVIRONMENT({ENVOY_TOKEN_VARIABLE})%");
    let append = json!({ "append": { "header": { "key": "x-consul-token", "value": value } } });
    let mutation = typed(
        "extensions.filters.http.header_mutation.v3.HeaderMutation",
        json!({ "mutations": { "request_mutations": [append] } }),
    );
    let codec = typed("extensions.filters.http.upstream_codec.v3.UpstreamCodec", json!({}));
    let options = &mut file["static_resources"]["clusters"][0]["typed_extension_protocol_options"];
    options[format!("envoy.{HTTP_OPTIONS}")]["http_filters"] = json!([
        { "name": "token", "typed_config": mutation },
        { "name": "codec", "typed_config": codec },
    ]);
}

impl Proxy {
    fn text(&self, name: &str) -> Option<&str> {
        self.config.get(name)?.as_str().filter(|text| !text.is_empty())
    }

    /// Parses a proxy setting whose value is a string of JSON objects, separated by commas.
    fn objects(&self, name: &str) -> CommandResult<Vec<Value>> {
        let text = self.text(name).unwrap_or_default().trim().trim_end_matches(',');
        serde_json::from_str(&format!("[{text}]")).context(format!("{name} is not JSON"))
    }
}

fn typed(name: &str, mut fields: Value) -> Value {
    fields["@type"] = format!("type.googleapis.com/envoy.{name}").into();
    fields
}

/// Looks a host up, because Envoy needs IP addresses here. IPv4 comes first.
fn resolve(setting: &str, text: &str) -> CommandResult<SocketAddr> {
    let whole = if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() };
    let found = whole.to_socket_addrs().map(|all| all.min_by_key(SocketAddr::is_ipv6));
    let why =
        |cause: String| format!("{setting}: cannot use '{text}' ({cause}); write address:port");
    Ok(found.map_err(|e| why(e.to_string()))?.ok_or_else(|| why("it has no address".into()))?)
}

fn socket(at: SocketAddr) -> Value {
    json!({ "socket_address": { "address": at.ip(), "port_value": at.port() } })
}

fn cluster(name: &str, address: &Value) -> Value {
    let endpoints = json!([{ "lb_endpoints": [{ "endpoint": { "address": address } }] }]);
    json!({
        "name": name,
        "connect_timeout": "5s",
        "load_assignment": { "cluster_name": name, "endpoints": endpoints },
    })
}

/// The Envoy cluster that leads to the agent. It must be the first cluster in the file, because
/// quorate's own proxy looks for it there.
fn agent(xds: &XdsEndpoint) -> CommandResult<Value> {
    let address = match &xds.endpoint {
        Endpoint::Unix(path) => json!({ "pipe": { "path": path.to_string_lossy() } }),
        Endpoint::Tcp { host, port } => socket(match host.parse::<IpAddr>() {
            Ok(ip) => SocketAddr::new(ip, *port),
            Err(_) => resolve("-grpc-addr", &format!("{host}:{port}"))?,
        }),
    };
    let mut cluster = cluster(AGENT, &address);
    let http2 = json!({ "explicit_http_config": { "http2_protocol_options": {} } });
    cluster["typed_extension_protocol_options"][format!("envoy.{HTTP_OPTIONS}")] =
        typed(HTTP_OPTIONS, http2);
    if let Some(cas) = &xds.cas {
        let text = |pem: &String| json!({ "inline_string": pem });
        let mut common = json!({
            "tls_params": { "tls_maximum_protocol_version": "TLSv1_3" },
            "validation_context": { "trusted_ca": text(cas) },
        });
        if let Some((certificate, key)) = &xds.own {
            common["tls_certificates"] =
                json!([{ "certificate_chain": text(certificate), "private_key": text(key) }]);
        }
        let context = json!({ "common_tls_context": common });
        let context = typed("extensions.transport_sockets.tls.v3.UpstreamTlsContext", context);
        cluster["transport_socket"] = json!({ "name": "tls", "typed_config": context });
    }
    Ok(cluster)
}

/// The Envoy listeners that each expose one part of the admin interface: readiness, Prometheus
/// metrics or statistics.
fn admin_listeners(p: &Parsed, proxy: &Proxy) -> CommandResult<Vec<Value>> {
    let ready = p.given("envoy-ready-bind-port").map(|port| {
        let host = p.given("envoy-ready-bind-address").unwrap_or("127.0.0.1");
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    });
    let metrics = p.given("prometheus-scrape-path").unwrap_or("/metrics");
    let setting = |name| (name, proxy.text(name));
    let all = [
        (("envoy_ready_bind", ready.as_deref()), json!({ "path": "/ready" }), "/ready"),
        (setting("envoy_prometheus_bind_addr"), json!({ "path": metrics }), "/stats/prometheus"),
        (setting("envoy_stats_bind_addr"), json!({ "path_separated_prefix": "/stats" }), "/stats"),
    ];
    let mut listeners = Vec::new();
    for ((name, address), mut wanted, page) in all {
        let Some(address) = address else { continue };
        // Allow only GET, because other methods of the admin API change the proxy.
        wanted["headers"] = json!([{ "name": ":method", "string_match": { "exact": "GET" } }]);
        let route =
            json!({ "match": wanted, "route": { "cluster": ADMIN, "prefix_rewrite": page } });
        let router = typed("extensions.filters.http.router.v3.Router", json!({}));
        let manager = typed(
            "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            json!({
                "stat_prefix": name,
                "normalize_path": true,
                "route_config": {
                    "virtual_hosts": [{ "name": name, "domains": ["*"], "routes": [route] }],
                },
                "http_filters": [{ "name": "router", "typed_config": router }],
            }),
        );
        let at = resolve(name, address)?;
        let mut address = socket(at);
        if at.ip() == Ipv6Addr::UNSPECIFIED {
            address["socket_address"]["ipv4_compat"] = true.into();
        }
        listeners.push(json!({
            "name": name,
            "address": address,
            "filter_chains": [{ "filters": [{ "name": "http", "typed_config": manager }] }],
        }));
    }
    Ok(listeners)
}

/// Where Envoy sends its metrics.
fn sinks(proxy: &Proxy) -> CommandResult<Vec<Value>> {
    let mut sinks = proxy.objects("envoy_extra_stats_sinks_json")?;
    for (name, kind) in
        [("envoy_statsd_url", "StatsdSink"), ("envoy_dogstatsd_url", "DogStatsdSink")]
    {
        let Some(given) = proxy.text(name) else { continue };
        // As in Consul, the URL or its IP address can come from an environment variable, so that it
        // can differ between hosts.
        let url = match given.strip_prefix('$') {
            Some(variable) => std::env::var(variable.trim_matches(['{', '}'])).unwrap_or_default(),
            None => given.replace("${HOST_IP}", &std::env::var("HOST_IP").unwrap_or_default()),
        };
        let address = match url.split_once("://") {
            Some(("udp", address)) => socket(resolve(name, address)?),
            Some(("unix", path)) => json!({ "pipe": { "path": path } }),
            _ => {
                return refuse(format!(
                    "{name} is '{url}'; use udp://address:port or unix:///path"
                ));
            }
        };
        let sink = typed(&format!("config.metrics.v3.{kind}"), json!({ "address": address }));
        sinks.push(json!({ "name": name, "typed_config": sink }));
    }
    Ok(sinks)
}

/// Builds Envoy's `stats_config`: the default metric tags, and those in `envoy_stats_tags`, where
/// Nomad passes the name of its job, for example.
fn tags(proxy: &Proxy) -> Value {
    let given = match proxy.config.get("envoy_stats_tags") {
        Some(Value::Array(tags)) => tags.as_slice(),
        // Accept a single string, which is how Consul stores a list of one tag.
        Some(tag) => std::slice::from_ref(tag),
        None => &[],
    };
    let given = given.iter().filter_map(Value::as_str);
    let given = given.map(|tag| tag.split_once('=').unwrap_or((tag, "1")));
    let own = ["local_cluster", "consul.source.service"].map(|name| (name, &*proxy.service));
    // Envoy refuses a name that occurs twice, and an empty value.
    let all: std::collections::BTreeMap<_, _> = own.into_iter().chain(given).collect();
    let fixed = all.iter().filter(|(name, value)| !name.is_empty() && !value.is_empty());
    let fixed = fixed.map(|(name, value)| json!({ "tag_name": name, "fixed_value": value }));
    let found = UPSTREAM_TAGS.into_iter().filter(|(name, _)| !all.contains_key(name));
    let found = found.map(|(name, regex)| json!({ "tag_name": name, "regex": regex }));
    json!({ "stats_tags": fixed.chain(found).collect::<Vec<_>>() })
}
