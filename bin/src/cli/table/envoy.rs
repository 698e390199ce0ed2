//! The command that starts Envoy.

use super::{Action, Ask, Operands, Spec, client::CLIENT};
use crate::flag::{Flag, many, one, switch};

const FLAGS: &[Flag] = &[
    one("sidecar-for", "id", "The service for which this proxy is registered on the local agent."),
    one("proxy-id", "id", "The ID of this proxy on the local agent."),
    switch("bootstrap", "Print Envoy's bootstrap file, and do not start it."),
    one("envoy-binary", "path", "The program to start. Default: envoy in PATH."),
    one(
        "admin-bind",
        "address:port",
        "Where Envoy's admin interface listens. Anybody who reaches it controls the proxy. \
         Default localhost:19000.",
    ),
    one("admin-access-log-path", "path", "File for the log of the admin interface."),
    one(
        "grpc-addr",
        "address",
        "Where Envoy reaches the agent: host:port, https://host:port or unix:///path. Can also be \
         set with CONSUL_GRPC_ADDR. Default: what the agent says.",
    ),
    one(
        "grpc-ca-file",
        "path",
        "The authority of the agent's gRPC port, or CONSUL_GRPC_CACERT. Default: -ca-file.",
    ),
    one("grpc-ca-path", "dir", "A directory with such files, or CONSUL_GRPC_CAPATH."),
    one("grpc-client-cert", "path", "The certificate that Envoy shows to the agent."),
    one("grpc-client-key", "path", "Its private key."),
    one("envoy-ready-bind-address", "address", "Where Envoy answers /ready. Default 127.0.0.1."),
    one("envoy-ready-bind-port", "port", "The port for /ready. Default: none."),
    one(
        "prometheus-scrape-path",
        "path",
        "The path of the metrics at envoy_prometheus_bind_addr. Default /metrics.",
    ),
    switch("no-central-config", "Do not ask the agent for settings. It needs -proxy-id."),
    // Without effect: the bootstrap file is the same for all versions.
    one("envoy-version", "version", ""),
    switch("ignore-envoy-compatibility", ""),
    switch("omit-deprecated-tags", ""),
    // Only for gateways, which are refused. Nomad passes -address to sidecars, too.
    one("gateway", "kind", ""),
    switch("mesh-gateway", ""),
    one("address", "address", ""),
    many("bind-address", "address", ""),
    one("deregister-after-critical", "duration", ""),
    switch("expose-servers", ""),
    switch("register", ""),
    one("service", "name", ""),
    one("wan-address", "address", ""),
    // The agent refuses all but the default ones.
    one("namespace", "name", ""),
    one("partition", "name", ""),
];

pub(super) const ENVOY: Spec = Spec {
    name: "connect envoy",
    action: Action::Ask(Ask::Envoy),
    operands: Operands::Any("[-- arguments of Envoy]"),
    about: "Start Envoy as the proxy of a service",
    flags: &[FLAGS, CLIENT],
};
