//! The agent's gRPC ports, on which Envoy asks for its listeners, certificates, intentions and
//! endpoints.
//!
//! The protocol is delta xDS, version 3, over the aggregated discovery service (ADS). Certificates
//! and intentions are sent as separate resources. If they were inside a listener, each change would
//! make Envoy drain that listener's connections.
//!
//! A module uses only those below it in this list:
//!
//! - `server` accepts connections, and passes those with HTTP/1 to the HTTP API.
//! - `stream` follows what one Envoy needs, and `dataplane` answers consul-k8s.
//! - `version` knows what older Envoys lack.
//! - `grpc` reads and writes the messages of a stream.
//! - `delta` knows what an Envoy has, and computes the answers.
//! - `resources` translates what an agent tells a proxy.
//! - `message` has the messages, in Protocol Buffers.

mod dataplane;
mod delta;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz_tests;
mod grpc;
pub mod message;
mod resources;
mod server;
mod stream;
mod version;

use std::net::SocketAddr;

use quorate_http::UnixSocket;

pub(crate) use server::start;

/// Where the agent listens for proxies.
#[derive(Clone, Debug, Default)]
pub struct GrpcConfig {
    /// Addresses without TLS (`ports.grpc`).
    pub addrs: Vec<SocketAddr>,
    /// Addresses with TLS (`ports.grpc_tls`). They need a certificate.
    pub tls_addrs: Vec<SocketAddr>,
    /// Unix sockets (`addresses.grpc`).
    pub sockets: Vec<UnixSocket>,
}
