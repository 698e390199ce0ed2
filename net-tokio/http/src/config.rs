//! The settings of the HTTP server.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use hyper::{HeaderMap, body::Bytes};
use ipnet::IpNet;
use quorate_agent::{doctor::Doctor, metrics::snapshot::Sources};
use quorate_base::limit::MAX_PER_ADDRESS;
use tokio::sync::{mpsc, oneshot};
use tracing::Level;

use crate::{bridge::Bridge, socket::UnixSocket};

/// Default maximum number of open HTTP connections. It leaves room for other requests next to
/// 10,000 blocking queries.
pub const MAX_CONNECTIONS: usize = 16_384;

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
    /// The data sources for `agent/metrics` and for warnings about certificates.
    pub metrics: Sources,
    /// The client for the local Consul agent during a live migration.
    pub bridge: Option<Arc<Bridge>>,
    /// Examines the cluster for `quorate doctor`.
    pub doctor: Option<Arc<Doctor>>,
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
            // The limit is generous because some proxies send large tokens in headers.
            head_bytes: 128 << 10,
            // Longer than clients keep idle connections. Otherwise a client may use a connection at
            // the moment at which it is closed.
            head_timeout: Duration::from_secs(600),
            body_bytes: 512 << 10,
            // The timeout is long because slow clients send in bursts, with long pauses.
            body_timeout: Duration::from_secs(120),
            // The timeout is long because the kernel accepts data for a slow client in bursts.
            write_timeout: Duration::from_secs(600),
            shutdown_grace: Duration::from_millis(500),
            data_dir: None,
            bridge: None,
            doctor: None,
            metrics: Sources::default(),
            reload: None,
            log: None,
        }
    }
}

impl HttpConfig {
    /// Whether the client with this address may write. A client on a Unix socket (`None`) may write
    /// only if `writers` is empty.
    pub(crate) fn may_write(&self, from: Option<IpAddr>) -> bool {
        let is_inside = |ip: IpAddr| self.writers.iter().any(|n| n.contains(&ip.to_canonical()));
        self.writers.is_empty() || from.is_some_and(is_inside)
    }
}

/// Which log lines a client of `agent/monitor` wants, and in which format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRequest {
    /// The most verbose log level to include.
    pub level: Level,
    /// Whether each line is a JSON object.
    pub json: bool,
}

/// The log of the process.
pub trait LogSource: fmt::Debug + Send + Sync {
    /// Sends all further lines that match, until the receiver is dropped. A slow receiver misses
    /// some of them.
    fn follow(&self, request: LogRequest) -> mpsc::Receiver<Bytes>;
}
