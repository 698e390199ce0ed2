//! The command that starts Envoy.

use super::{Ask, Operands::Any, Spec, ask};
use crate::flag::{Flag, many, one, switch};

const FLAGS: &[Flag] = &[
    one("sidecar-for", "id", "Run as the registered sidecar proxy of this service instance."),
    one("proxy-id", "id", "Service ID of this proxy on the local agent."),
    switch("bootstrap", "Print Envoy's bootstrap configuration, and do not start Envoy."),
    one("envoy-binary", "path", "Path of the Envoy binary. Default: envoy in PATH."),
    one(
        "admin-bind",
        "address:port",
        "Address of Envoy's admin API, or unix://PATH. Anybody who reaches it controls the proxy. \
         Default localhost:19000.",
    ),
    one("admin-access-log-path", "path", "Access log of Envoy's admin API."),
    one(
        "grpc-addr",
        "address",
        "The agent's gRPC (xDS) address: host:port, https://host:port or unix:///path. Can also \
         be set with CONSUL_GRPC_ADDR. Default: the address that the agent reports.",
    ),
    one(
        "grpc-ca-file",
        "path",
        "CA certificate for the agent's gRPC port. Can also be set with CONSUL_GRPC_CACERT. \
         Default: -ca-file.",
    ),
    one(
        "grpc-ca-path",
        "dir",
        "Directory of CA certificates for gRPC. Can also be set with CONSUL_GRPC_CAPATH.",
    ),
    one("grpc-client-cert", "path", "Client certificate that Envoy presents to the agent."),
    one("grpc-client-key", "path", "Private key of -grpc-client-cert."),
    one(
        "envoy-ready-bind-address",
        "address",
        "Address of Envoy's readiness endpoint, /ready. Default 127.0.0.1.",
    ),
    one("envoy-ready-bind-port", "port", "Port of the readiness endpoint. Default: none."),
    one(
        "prometheus-scrape-path",
        "path",
        "Path of the Prometheus metrics at envoy_prometheus_bind_addr. Default /metrics.",
    ),
    switch(
        "no-central-config",
        "Do not fetch the proxy's configuration from the agent. It needs -proxy-id.",
    ),
    // These flags of Consul are accepted and ignored, because the bootstrap file is the same for
    // all versions of Envoy.
    one("envoy-version", "version", ""),
    switch("ignore-envoy-compatibility", ""),
    switch("omit-deprecated-tags", ""),
    // Consul's flags for gateways, which quorate does not support. They are still parsed, because
    // Nomad passes -address to sidecars, too.
    one("gateway", "kind", ""),
    switch("mesh-gateway", ""),
    one("address", "address", ""),
    many("bind-address", "address", ""),
    one("deregister-after-critical", "duration", ""),
    switch("expose-servers", ""),
    switch("register", ""),
    one("service", "name", ""),
    one("wan-address", "address", ""),
    // The agent accepts only the default namespace and partition.
    one("namespace", "name", ""),
    one("partition", "name", ""),
];

pub(super) const ROWS: &[Spec] =
    &[ask("connect envoy", Ask::Envoy, &[FLAGS]).takes(Any("[-- arguments of Envoy]"))];
