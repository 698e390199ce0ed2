//! What an agent tells a proxy, and what a proxy reports.
//!
//! A proxy can be weeks older than its agent, because it runs as long as its connections do. So
//! these formats only get new fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Time in milliseconds until an instance has to accept a connection, unless a setting says more.
pub const PATIENCE_MS: u32 = 5000;

/// What each [`selector`] begins with.
pub(super) const SELECTOR_PREFIX: &str = "quorate/i/";

/// An IP address or a host name, and a port.
pub type Address = (String, u16);

/// All that a proxy needs, except the instances of other services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setup {
    /// The name of the agent's datacenter.
    pub datacenter: String,
    /// The host in the names of all certificates.
    pub trust_domain: String,
    /// The certificates of the CAs, in PEM.
    pub authorities: String,
    /// The address at which other hosts reach this one.
    pub address: String,
    /// The name in `services` for programs that belong to no service. Empty: this proxy is not for
    /// the whole host.
    pub host: String,
    /// The services whose virtual address does not follow from their name.
    pub moved: BTreeMap<String, Ipv4Addr>,
    /// The services whose certificates this proxy shows, by their names in lower case.
    pub services: BTreeMap<String, Service>,
    /// The registered proxies whose work this one does, by ID.
    pub sidecars: BTreeMap<String, Sidecar>,
    /// Why other services of the host are left out, by name.
    pub problems: BTreeMap<String, String>,
    /// Their instances, so that their programs do not count as the host.
    pub left_out: BTreeMap<String, BTreeMap<String, Instance>>,
}

/// What quorate's own proxy gets. One of version 0.5.0 reads it as a [`Setup`].
#[doc(hidden)]
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullSetup {
    #[serde(flatten)]
    pub setup: Setup,
    /// The tags of the hosts whose certificates are revoked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked: BTreeSet<u64>,
}

impl Setup {
    /// Whether a service is left out because of the proxy's token.
    pub(crate) fn is_denied(&self, service: &str) -> bool {
        self.problems.get(service).is_some_and(|why| Problem::decode(why).is_denial())
    }
}

/// Why an agent sends no plan. Agents of all versions send only the text of a `ProxyConfigError`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    UnknownToken,
    PermissionDenied,
    Unregistered,
    Other,
}

impl Problem {
    pub fn decode(why: &str) -> Self {
        match why {
            _ if why.starts_with("no service has the ID ") => Self::Unregistered,
            _ if why.ends_with(" is not a proxy") => Self::Unregistered,
            // With other words behind it, the operating system has said it.
            _ if why.contains("Permission denied: ") => Self::PermissionDenied,
            _ if why.contains("ACL not found") => Self::UnknownToken,
            _ => Self::Other,
        }
    }

    pub(crate) const fn is_denial(self) -> bool {
        matches!(self, Self::UnknownToken | Self::PermissionDenied)
    }
}

/// Whether a problem is that the token does not exist, or lacks a permission.
#[deprecated(note = "only quorate's own crates need it")]
pub fn is_denial(why: &str) -> bool {
    Problem::decode(why).is_denial()
}

/// Whether a problem is that the agent does not know the registration of a sidecar.
#[deprecated(note = "only quorate's own crates need it")]
pub fn is_unregistered(why: &str) -> bool {
    Problem::decode(why) == Problem::Unregistered
}

/// A service on this host.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Its name as it was registered.
    pub name: String,
    /// Its private key, in PEM.
    pub key: String,
    /// Its certificate, in PEM.
    pub certificate: String,
    /// Who may connect to it.
    pub rules: Rules,
    /// Most connections to it at a time. 0: no limit.
    pub most: u32,
    /// Longest time in milliseconds until it accepts a connection.
    pub patience_ms: u32,
    /// Its instances on this host, by ID. A sidecar gets only the unit and the user of its own.
    pub instances: BTreeMap<String, Instance>,
}

// Without the key.
store::shows!(Service { rules });

/// An instance on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// Its own address. Empty: it has those of the host.
    pub address: String,
    /// Its port, or 0.
    pub port: u16,
    /// Whether it gets connections from the port of the host's proxy: it is healthy, and has no
    /// other way to accept them.
    pub is_offered: bool,
    /// Its share of these connections, or 0 while it is critical. `None`: it has another way to
    /// accept them, or the agent is of version 0.4.
    pub weight: Option<u16>,
    /// The systemd unit whose connections are those of this service, or empty.
    pub unit: String,
    /// The same for a user, by name or number.
    pub user: String,
    /// The Unix socket on which it listens if it has no port, or empty.
    pub socket_path: String,
}

/// The registration of a proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sidecar {
    /// The name in [`Setup::services`].
    pub service: String,
    /// Where other services connect. `None`: nowhere.
    pub listen: Option<Address>,
    /// Where the service itself listens. A path with port 0 is a Unix socket, and a host with port
    /// 0 is nowhere.
    pub local: Address,
    /// What its programs want to reach.
    pub upstreams: Vec<Upstream>,
    /// The field `Proxy` of the registration, with the defaults of config entries.
    pub settings: Value,
}

/// A port for connections to another service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upstream {
    /// Where programs connect. A path with port 0 is a Unix socket.
    pub listen: Address,
    /// What they reach.
    pub destination: Destination,
    /// Longest time in milliseconds until an instance accepts a connection.
    pub patience_ms: u32,
}

/// What programs want to reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Destination {
    /// The name of a service or of a prepared query, or a virtual address.
    pub name: String,
    /// Whether it is a prepared query.
    pub is_query: bool,
    /// Empty: the agent's own.
    pub datacenter: String,
}

/// How a [`Destination`] is reached now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoints {
    /// The service in the certificates of the instances, in lower case. Empty: there is none.
    pub service: String,
    /// Their datacenter.
    pub datacenter: String,
    /// Who may connect. `None`: only the other side knows.
    pub rules: Option<Rules>,
    /// The healthy instances, by `host:port`. An IPv6 address is in brackets.
    pub targets: BTreeMap<String, Transport>,
    /// Whether the agent has seen no instance since its start. A proxy that knows some from before
    /// keeps them: their agents may be restarting, too.
    pub is_unseen: bool,
    /// The weights of the targets, where they are not 1. The proxy of a host has the sum of its
    /// instances.
    pub weights: BTreeMap<String, u32>,
    /// For targets that are the proxy of a host: the `selector` of each instance that a prepared
    /// query has found there. Without an entry, that proxy chooses among all healthy ones.
    pub selectors: BTreeMap<String, Vec<String>>,
    /// Number of instances that are missing in `selectors`, because their host has too many.
    pub omitted: usize,
    /// Whether no instance is healthy, and the targets are those on failed nodes.
    pub is_last_resort: bool,
}

/// The name of [`Endpoints`] in version 0.4.
#[doc(hidden)]
pub use Endpoints as Reach;

impl Endpoints {
    /// The share of connections that a target gets.
    pub fn weight(&self, target: &str) -> u32 {
        self.weights.get(target).copied().unwrap_or(1)
    }
}

/// What listens at the address of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// A proxy. If it is for a whole host, the client has to send [`server_name`].
    Proxy,
    /// The service itself, with TLS.
    Native,
    /// The service itself, without TLS. Its host has no proxy.
    Plain,
}

/// The name of [`Transport`] in version 0.4.
#[doc(hidden)]
pub use Transport as Way;

/// The rules for connections to a service. By default, nobody may connect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    /// The services that a rule names, in lower case, and whether they may connect.
    pub sources: BTreeMap<String, bool>,
    /// Whether all others may connect.
    pub default: bool,
}

impl Rules {
    /// Whether a service may connect. Its name is in lower case.
    pub fn allow(&self, source: &str) -> bool {
        self.sources.get(source).copied().unwrap_or(self.default)
    }
}

/// What has happened between two services since the last report of a proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Count {
    /// The service that connects, in lower case.
    pub source: String,
    /// The service that it connects to, in lower case.
    pub destination: String,
    /// Whether the proxy is that of the destination. The proxies of both ends report a connection.
    pub is_incoming: bool,
    /// Number of new connections.
    pub connections: u64,
    /// Number of connections that a rule has refused or ended.
    pub refused: u64,
    /// Number of connections that no instance has taken.
    pub failed: u64,
    /// Bytes from the source to the destination, before encryption.
    pub sent: u64,
    /// Bytes in the other direction.
    pub received: u64,
}

/// The name that a client sends in its handshake (SNI), as in Consul.
pub fn server_name(service: &str, datacenter: &str, trust_domain: &str) -> String {
    format!("{service}.default.{datacenter}.internal.{trust_domain}")
}

/// Names the instance with this ID to the proxy of its host. A client offers it as a protocol
/// (ALPN), which Envoy can do, too, and which proxies of version 0.4 ignore. It is a hash, because
/// that part of a handshake is not encrypted.
pub fn selector(id: &str) -> String {
    let hash = digest(&SHA256, id.as_bytes());
    let short = hash.as_ref().iter().take(8).fold(0, |all, byte| all << 8 | u64::from(*byte));
    format!("{SELECTOR_PREFIX}{short:016x}")
}

/// Splits a key of [`Endpoints::targets`].
pub fn split(target: &str) -> Option<Address> {
    let (host, port) = target.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// The opposite of [`split`].
pub fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
