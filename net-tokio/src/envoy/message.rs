//! The messages of Envoy's API, version 3, with the fields that quorate uses.
//!
//! Names and numbers are Envoy's, and its reference explains them. A choice (`oneof`) is a set of
//! optional fields here, and an enumeration is a number.
#![allow(missing_docs, reason = "Envoy's reference explains them")]

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

/// The key in Envoy's `node.metadata` that says that its kernel has the socket option
/// `TCP_RTO_MAX_MS` (Linux 6.15). The agent configures the option only if this key is present,
/// because Envoy cannot use a socket on which setting an option fails.
pub const HAS_RTO_MAX: &str = "has_tcp_rto_max_ms";

/// A message that can be inside an [`Any`].
pub trait Typed: Message + Sized {
    /// The Protocol Buffers type URL of this message.
    const URL: &'static str;

    /// Encodes the message as an `Any`, together with its type URL.
    fn any(&self) -> Any {
        Any { type_url: Self::URL.to_owned(), value: self.encode_to_vec().into() }
    }
}

/// Encodes `message` and `additions` as one message. Both describe the same Envoy type, and
/// Protocol Buffers merges concatenated encodings.
pub(super) fn merged<T: Typed, A: Typed>(message: &T, additions: &A) -> Any {
    debug_assert_eq!(T::URL, A::URL);
    let mut value = message.encode_to_vec();
    value.extend(additions.encode_to_vec());
    Any { type_url: T::URL.to_owned(), value: value.into() }
}

/// Defines messages. A field has its number, name and type, and then its kind for `prost`.
macro_rules! messages {
    ($(
        $name:ident $(= $url:literal)? { $($tag:literal $field:ident: $type:ty [$($kind:tt)*],)* }
    )*) => {$(
        #[derive(Clone, PartialEq, Message)]
        pub struct $name {
            $(#[prost($($kind)*, tag = $tag)] pub $field: $type,)*
        }

        $(impl Typed for $name {
            const URL: &'static str = concat!("type.googleapis.com/envoy.", $url);
        })?
    )*};
}

// General messages.
messages! {
    Any {
        1 type_url: String [string],
        2 value: Bytes [bytes = "bytes"],
    }
    Empty {}
    Duration {
        1 seconds: i64 [int64],
        2 nanos: i32 [int32],
    }
    Status {
        2 message: String [string],
    }
    Address {
        1 socket_address: Option<SocketAddress> [message],
        2 pipe: Option<Pipe> [message],
    }
    SocketAddress {
        2 address: String [string],
        3 port_value: u32 [uint32],
    }
    Struct {
        1 fields: BTreeMap<String, StructValue> [btree_map = "string, message"],
    }
    StructValue {
        3 string_value: String [string],
    }
    Metadata {
        1 filter_metadata: BTreeMap<String, Struct> [btree_map = "string, message"],
    }
    Pipe {
        1 path: String [string],
        2 mode: u32 [uint32],
    }
    ConfigSource {
        3 ads: Option<Empty> [message],
        6 resource_api_version: i32 [int32],
    }
    Extension = "config.core.v3.TypedExtensionConfig" {
        1 name: String [string],
        2 typed_config: Option<Any> [message],
    }
    StringMatcher {
        1 exact: String [string],
        3 suffix: String [string],
        5 safe_regex: Option<Regex> [message],
        6 ignore_case: bool [bool],
    }
    Regex {
        2 regex: String [string],
    }
}

// The requests and responses of the delta xDS stream.
messages! {
    Request {
        1 node: Option<Node> [message],
        2 type_url: String [string],
        3 resource_names_subscribe: Vec<String> [string, repeated],
        4 resource_names_unsubscribe: Vec<String> [string, repeated],
        5 initial_resource_versions: BTreeMap<String, String> [btree_map = "string, string"],
        6 response_nonce: String [string],
        7 error_detail: Option<Status> [message],
    }
    Node {
        1 id: String [string],
        3 metadata: Option<Struct> [message],
    }
    Response {
        2 resources: Vec<Resource> [message, repeated],
        4 type_url: String [string],
        5 nonce: String [string],
        6 removed_resources: Vec<String> [string, repeated],
    }
    Resource {
        1 version: String [string],
        2 resource: Option<Any> [message],
        3 name: String [string],
    }
}

// Clusters and their instances.
messages! {
    Cluster = "config.cluster.v3.Cluster" {
        1 name: String [string],
        2 discovery_type: i32 [int32],
        3 eds_cluster_config: Option<EdsClusterConfig> [message],
        4 connect_timeout: Option<Duration> [message],
        10 circuit_breakers: Option<CircuitBreakers> [message],
        21 upstream_bind_config: Option<BindConfig> [message],
        24 transport_socket: Option<TransportSocket> [message],
        30 upstream_connection_options: Option<ConnectionOptions> [message],
        33 load_assignment: Option<Assignment> [message],
        36 protocol_options: BTreeMap<String, Any> [btree_map = "string, message"],
        43 transport_socket_matches: Vec<TransportSocketMatch> [message, repeated],
    }
    BindConfig {
        3 socket_options: Vec<SocketOption> [message, repeated],
    }
    TransportSocketMatch {
        1 name: String [string],
        2 matches: Option<Struct> [message],
        3 transport_socket: Option<TransportSocket> [message],
    }
    EdsClusterConfig {
        1 eds_config: Option<ConfigSource> [message],
    }
    CircuitBreakers {
        1 thresholds: Vec<Thresholds> [message, repeated],
    }
    Thresholds {
        2 max_connections: Option<u32> [message],
        3 max_pending_requests: Option<u32> [message],
    }
    ConnectionOptions {
        1 tcp_keepalive: Option<TcpKeepalive> [message],
    }
    TcpKeepalive {
        1 keepalive_probes: Option<u32> [message],
        2 keepalive_time: Option<u32> [message],
        3 keepalive_interval: Option<u32> [message],
    }
    HttpProtocolOptions = "extensions.upstreams.http.v3.HttpProtocolOptions" {
        3 explicit_http_config: Option<ExplicitHttpConfig> [message],
    }
    ExplicitHttpConfig {
        2 http2_protocol_options: Option<Empty> [message],
    }
    Assignment = "config.endpoint.v3.ClusterLoadAssignment" {
        1 cluster_name: String [string],
        2 endpoints: Vec<Locality> [message, repeated],
    }
    Locality {
        2 lb_endpoints: Vec<LbEndpoint> [message, repeated],
    }
    LbEndpoint {
        1 endpoint: Option<Endpoint> [message],
        3 metadata: Option<Metadata> [message],
        4 load_balancing_weight: Option<u32> [message],
    }
    Endpoint {
        1 address: Option<Address> [message],
    }
}

// Listeners.
messages! {
    Listener = "config.listener.v3.Listener" {
        1 name: String [string],
        2 address: Option<Address> [message],
        3 filter_chains: Vec<FilterChain> [message, repeated],
        13 socket_options: Vec<SocketOption> [message, repeated],
    }
    SocketOption {
        2 level: i64 [int64],
        3 name: i64 [int64],
        4 int_value: i64 [int64],
    }
    FilterChainMatch {
        9 transport_protocol: String [string],
    }
    FilterChain {
        1 filter_chain_match: Option<FilterChainMatch> [message],
        3 filters: Vec<Filter> [message, repeated],
        6 transport_socket: Option<TransportSocket> [message],
    }
    Filter {
        1 name: String [string],
        4 typed_config: Option<Any> [message],
        5 config_discovery: Option<ExtensionSource> [message],
    }
    ExtensionSource {
        1 config_source: Option<ConfigSource> [message],
        4 type_urls: Vec<String> [string, repeated],
    }
    TcpProxy = "extensions.filters.network.tcp_proxy.v3.TcpProxy" {
        1 stat_prefix: String [string],
        2 cluster: String [string],
        7 max_connect_attempts: Option<u32> [message],
        8 idle_timeout: Option<Duration> [message],
    }
    HttpManager = "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager" {
        2 stat_prefix: String [string],
        4 route_config: Option<Routes> [message],
        5 http_filters: Vec<Filter> [message, repeated],
    }
    Router = "extensions.filters.http.router.v3.Router" {}
    Routes {
        2 virtual_hosts: Vec<VirtualHost> [message, repeated],
        7 validate_clusters: Option<bool> [message],
    }
    VirtualHost {
        1 name: String [string],
        2 domains: Vec<String> [string, repeated],
        3 routes: Vec<Route> [message, repeated],
    }
    Route {
        1 matches: Option<RouteMatch> [message],
        2 route: Option<RouteAction> [message],
    }
    RouteMatch {
        2 path: String [string],
    }
    RouteAction {
        1 cluster: String [string],
    }
}

// Further fields of `Cluster`, `Listener` and `TcpProxy`. They are separate structs because adding
// fields to those public ones would break the API. `merged` appends their encoding to the original
// message, and Protocol Buffers reads both as one.
messages! {
    ClusterAdditions = "config.cluster.v3.Cluster" {
        19 outlier_detection: Option<OutlierDetection> [message],
        27 common_lb_config: Option<CommonLbConfig> [message],
    }
    CommonLbConfig {
        1 healthy_panic_threshold: Option<Empty> [message],
    }
    OutlierDetection {
        1 consecutive_5xx: Option<u32> [message],
        2 interval: Option<Duration> [message],
        3 base_ejection_time: Option<Duration> [message],
        4 max_ejection_percent: Option<u32> [message],
        5 enforcing_consecutive_5xx: Option<u32> [message],
    }
    ListenerAdditions = "config.listener.v3.Listener" {
        20 connection_balance_config: Option<BalanceConfig> [message],
    }
    BalanceConfig {
        1 exact_balance: Option<Empty> [message],
    }
    TcpProxyAdditions = "extensions.filters.network.tcp_proxy.v3.TcpProxy" {
        5 access_log: Vec<AccessLog> [message, repeated],
    }
}

// Access logs.
messages! {
    AccessLog {
        1 name: String [string],
        4 typed_config: Option<Any> [message],
    }
    FileLog = "extensions.access_loggers.file.v3.FileAccessLog" {
        1 path: String [string],
        5 log_format: Option<LogFormat> [message],
    }
    StdoutLog = "extensions.access_loggers.stream.v3.StdoutAccessLog" {
        1 log_format: Option<LogFormat> [message],
    }
    StderrLog = "extensions.access_loggers.stream.v3.StderrAccessLog" {
        1 log_format: Option<LogFormat> [message],
    }
    LogFormat {
        2 json_format: Option<JsonObject> [message],
        5 text_format_source: Option<DataSource> [message],
    }
    JsonObject {
        1 fields: BTreeMap<String, JsonValue> [btree_map = "string, message"],
    }
    JsonValue {
        3 string_value: Option<String> [string, optional],
        5 struct_value: Option<JsonObject> [message],
        6 list_value: Option<JsonList> [message],
    }
    JsonList {
        1 values: Vec<JsonValue> [message, repeated],
    }
}

// The RBAC filter, which enforces intentions.
messages! {
    RbacFilter = "extensions.filters.network.rbac.v3.RBAC" {
        1 rules: Option<Rbac> [message],
        3 stat_prefix: String [string],
    }
    Rbac {
        2 policies: BTreeMap<String, Policy> [btree_map = "string, message"],
    }
    Policy {
        1 permissions: Vec<Permission> [message, repeated],
        2 principals: Vec<Principal> [message, repeated],
    }
    Permission {
        3 any: bool [bool],
    }
    Principal {
        1 and_ids: Option<Principals> [message],
        4 authenticated: Option<Authenticated> [message],
        8 not_id: Option<Box<Principal>> [message],
    }
    Principals {
        1 ids: Vec<Principal> [message, repeated],
    }
    Authenticated {
        2 principal_name: Option<StringMatcher> [message],
    }
}

// Certificates.
messages! {
    TransportSocket {
        1 name: String [string],
        3 typed_config: Option<Any> [message],
    }
    DownstreamTls = "extensions.transport_sockets.tls.v3.DownstreamTlsContext" {
        1 common_tls_context: Option<CommonTls> [message],
        2 require_client_certificate: Option<bool> [message],
    }
    UpstreamTls = "extensions.transport_sockets.tls.v3.UpstreamTlsContext" {
        1 common_tls_context: Option<CommonTls> [message],
        2 sni: String [string],
    }
    CommonTls {
        1 tls_params: Option<TlsParameters> [message],
        4 alpn_protocols: Vec<String> [string, repeated],
        6 tls_certificate_sds_secret_configs: Vec<SecretSource> [message, repeated],
        8 combined_validation_context: Option<CombinedValidation> [message],
    }
    TlsParameters {
        1 tls_minimum_protocol_version: i32 [int32],
        2 tls_maximum_protocol_version: i32 [int32],
    }
    SecretSource {
        1 name: String [string],
        2 sds_config: Option<ConfigSource> [message],
    }
    CombinedValidation {
        1 default_validation_context: Option<Validation> [message],
        2 validation_context_sds_secret_config: Option<SecretSource> [message],
    }
    Validation {
        1 trusted_ca: Option<DataSource> [message],
        15 match_typed_subject_alt_names: Vec<NameMatcher> [message, repeated],
    }
    NameMatcher {
        1 san_type: i32 [int32],
        2 matcher: Option<StringMatcher> [message],
    }
    Secret = "extensions.transport_sockets.tls.v3.Secret" {
        1 name: String [string],
        2 tls_certificate: Option<TlsCertificate> [message],
        4 validation_context: Option<Validation> [message],
    }
    TlsCertificate {
        1 certificate_chain: Option<DataSource> [message],
        2 private_key: Option<DataSource> [message],
    }
    DataSource {
        3 inline_string: String [string],
    }
}
