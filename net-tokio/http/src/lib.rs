//! The HTTP API, with Consul's paths and JSON. Most replies come from the view. Counters,
//! coordinates and commands need the node.
//!
//! - `router` has the table of methods, paths and handlers, and what holds for groups of paths.
//! - `agent`, `catalog`, `coordinate`, `health`, `host`, `metrics`, `service` and `bootstrap`
//!   compute replies.
//! - `local` has the services and checks of this agent, and `definition` reads new ones.
//! - `api`, `event` and `keyring` add blocking queries and commands, `monitor` the log.
//! - `acme` gives certificates to programs such as Caddy and certbot.
//! - `intentions` says who may connect to whom, and `proxy` tells proxies what they need.
//! - `connections` says who does connect to whom.
//! - `kv`, `session`, `txn`, `raft` and `autopilot` pass requests to the store, and `manage` all
//!   that only the leader understands.
//! - `snapshot` has copies of the store, which are too large for the memory.
//! - `elsewhere` passes requests for other datacenters on.
//! - `permit` says who sends a request, and whether that is enough. `place` refuses namespaces.
//! - `ownership` has the permissions that a registration needs.
//! - `admission` restricts read-only clients, and `browser` finds foreign web pages.
//! - `timed_filter` evaluates `?filter=`, and `fields` lists the names that can be used there.
//! - `server`, `socket`, `io` and `memory` handle connections and their limits.
//!
//! A request never blocks the node. [`HttpConfig`] limits the memory that clients can use. Blocking
//! queries end when the agent stops.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod acme;
mod admission;
mod after;
mod agent;
mod api;
mod authorities;
mod autopilot;
mod body;
mod bootstrap;
mod browser;
mod cache;
mod call;
mod catalog;
mod connections;
mod content_hash;
mod coordinate;
mod datacenters;
mod definition;
mod elsewhere;
mod error;
mod event;
mod fields;
mod gzip;
mod health;
mod history;
mod host;
mod intentions;
mod io;
mod join;
mod keyring;
mod kv;
mod leave;
mod local;
mod manage;
mod memory;
mod metrics;
mod monitor;
mod ownership;
mod path;
mod permit;
mod place;
mod prepared;
mod problems;
mod prometheus;
mod proxy;
mod query;
mod raft;
mod register;
mod reply;
mod router;
mod server;
#[cfg(test)]
mod server_tests;
mod service;
mod session;
mod snapshot;
mod socket;
#[cfg(test)]
pub mod tests;
mod timed_filter;
mod txn;
mod ui;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use hyper::HeaderMap;
use quorate_agent::metrics::snapshot::Sources;
use quorate_base::limit::MAX_PER_ADDRESS;
use store::text::filter;
use tokio::sync::{mpsc, oneshot};

pub use admission::READ_ONLY;
pub use error::{ApiError, MomentError};
pub use ipnet::IpNet;
pub use join::{join_failure, join_failures, resolve_failure};
pub use monitor::{LogRequest, LogSource};
pub use router::routes_as_markdown;
pub use server::{HttpServer, HttpStreams};
pub use session::{LONGEST_TTL, SHORTEST_TTL};
pub use socket::{Accepted, Acceptor};
pub use socket::{Listener, SocketFile, UnixSocket};

/// Default maximum number of open connections: 10,000 blocking queries, and enough for all others.
pub const MAX_CONNECTIONS: usize = 16_384;

/// The header in the answer of `agent/reload` that names changed settings which need a restart.
pub const RESTART_REQUIRED: &str = "x-quorate-restart-required";

/// The header in the answer of `agent/service/ID` that has the URLs of the gRPC ports, if the
/// service is a proxy. Its token often may not read `agent/self`.
pub const GRPC_ADDRESSES: &str = "x-quorate-grpc";

/// Requests a reload of the configuration. The reply has the names of changed settings that need a
/// restart, or the error.
pub type ReloadSender = mpsc::Sender<oneshot::Sender<Result<String, String>>>;

/// Addresses, limits and data sources of the HTTP server.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Addresses to listen on (`-client`, `-http-port`). Empty disables HTTP.
    pub addrs: Vec<SocketAddr>,
    /// Addresses to listen on for HTTPS (`-client`, `-https-port`). They need a certificate.
    pub https_addrs: Vec<SocketAddr>,
    /// Unix sockets to listen on as well (`addresses.http`, `unix_sockets`).
    pub sockets: Vec<UnixSocket>,
    /// Maximum number of open connections. Further ones are closed and counted.
    pub max_connections: usize,
    /// Maximum number of open connections from one remote address. Loopback addresses and Unix
    /// sockets have no limit of their own.
    pub max_per_address: usize,
    /// Headers that are added to all replies.
    pub headers: HeaderMap,
    /// Beginnings of the paths that are closed to clients (`http_config.block_endpoints`).
    pub blocked: Vec<String>,
    /// Only clients in these networks may write (`http_config.allow_write_http_from`). Empty: all.
    pub writers: Vec<IpNet>,
    /// More host names under which browsers may use plain HTTP (`http_config.allowed_hosts`). A
    /// leading `*` stands for any text.
    pub allowed_hosts: Vec<String>,
    /// Whether to serve the web interface at `/ui/`.
    pub ui: bool,
    /// Maximum size of a request's head in bytes, at least 8192.
    pub head_bytes: usize,
    /// Timeout for receiving a request's head, and for idle connections.
    pub head_timeout: Duration,
    /// Maximum size of a request's body in bytes.
    pub body_bytes: usize,
    /// Maximum time without data while a request's body arrives.
    pub body_timeout: Duration,
    /// Time after which a connection is closed if the client does not read the reply.
    pub write_timeout: Duration,
    /// Time to finish open requests when the server stops.
    pub shutdown_grace: Duration,
    /// `agent/host` reports the file system of this directory.
    pub data_dir: Option<PathBuf>,
    /// For `agent/metrics`, and warnings about certificates.
    pub metrics: Sources,
    /// Receives the requests of `agent/reload`. `None` means that reloads are not available.
    pub reload: Option<ReloadSender>,
    /// The log for `agent/monitor`. `None` means that it is not available.
    pub log: Option<Arc<dyn LogSource>>,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            addrs: Vec::new(),
            https_addrs: Vec::new(),
            sockets: Vec::new(),
            max_connections: MAX_CONNECTIONS,
            max_per_address: MAX_PER_ADDRESS,
            headers: HeaderMap::new(),
            blocked: Vec::new(),
            writers: Vec::new(),
            allowed_hosts: Vec::new(),
            ui: false,
            // Some proxies send large tokens.
            head_bytes: 128 << 10,
            // Longer than clients keep idle connections. Otherwise a client may use a connection at
            // the moment at which it is closed.
            head_timeout: Duration::from_secs(600),
            body_bytes: 512 << 10,
            // Slow clients send large parts with long pauses.
            body_timeout: Duration::from_secs(120),
            // The system accepts data for slow clients in large parts, with long pauses.
            write_timeout: Duration::from_secs(600),
            shutdown_grace: Duration::from_millis(500),
            data_dir: None,
            metrics: Sources::default(),
            reload: None,
            log: None,
        }
    }
}
