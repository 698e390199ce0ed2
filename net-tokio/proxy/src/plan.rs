//! What an agent tells a proxy, and what a proxy reports.
//!
//! A proxy can be weeks older than its agent, because it runs as long as its connections do. These
//! formats may therefore gain fields, but must not otherwise change.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store::access::elsewhere::Elsewhere;

/// The default timeout for connecting to an instance, in milliseconds.
pub const PATIENCE_MS: u32 = 5000;

/// The prefix of the ALPN protocol names with which a client asks for specific service instances.
/// See [`selector`].
pub(super) const SELECTOR_PREFIX: &str = "quorate/i/";

/// An IP address or a host name, and a port.
pub type Address = (String, u16);

/// The configuration that an agent sends to a proxy: certificates, intentions and local services.
/// The instances of upstream services are sent separately, as `Endpoints`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setup {
    /// The name of the agent's datacenter.
    pub datacenter: String,
    /// The SPIFFE trust domain of all service certificates.
    pub trust_domain: String,
    /// The certificates of the CAs, in PEM.
    pub authorities: String,
    /// The advertised address of the proxy's host.
    pub address: String,
    /// The key in `services` of the host's own mesh identity, which programs get if they belong to
    /// no service. Empty unless the proxy serves the whole host.
    pub host: String,
    /// Virtual IP addresses by service name, only for services that do not have the default address
    /// derived from their name.
    pub moved: BTreeMap<String, Ipv4Addr>,
    /// The local services whose identity this proxy presents in TLS, by their names in lower case.
    pub services: BTreeMap<String, Service>,
    /// The sidecar registrations that this proxy serves, by ID.
    pub sidecars: BTreeMap<String, Sidecar>,
    /// The local services that this proxy cannot serve, by name, each with the reason.
    pub problems: BTreeMap<String, String>,
    /// The instances of the services in `problems`, so that their programs are refused instead of
    /// getting the host's identity.
    pub left_out: BTreeMap<String, BTreeMap<String, Instance>>,
}

/// A [`Setup`] with further fields that only the built-in proxy uses. Proxies of version 0.5.0
/// ignore those fields.
#[doc(hidden)]
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullSetup {
    #[serde(flatten)]
    pub setup: Setup,
    /// The revoked hosts, each as the number that identifies it in its service certificates.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub revoked: BTreeSet<u64>,
    /// The service certificates that other datacenters have revoked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub elsewhere: Elsewhere,
}

impl Setup {
    /// Whether the proxy cannot serve `service` because its ACL token is unknown or lacks a
    /// permission.
    pub(crate) fn is_denied(&self, service: &str) -> bool {
        self.problems.get(service).is_some_and(|why| Problem::decode(why).is_denial())
    }
}

/// Why an agent sends a proxy no configuration. The kind has to be recognized from the text of a
/// `ProxyConfigError`, because agents of all versions send only that text.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    UnknownToken,
    PermissionDenied,
    Unregistered,
    Other,
}

impl Problem {
    /// The start of the agent's error text for an unknown sidecar ID. Proxies match on it, so it
    /// must not change.
    pub const UNKNOWN_ID: &str = "no service has the ID ";
    /// The end of the agent's error text for an ID whose service is not a proxy. Proxies match on
    /// it, so it must not change.
    pub const NO_PROXY: &str = " is not a proxy";

    pub fn decode(why: &str) -> Self {
        if why.starts_with(Self::UNKNOWN_ID) || why.ends_with(Self::NO_PROXY) {
            Self::Unregistered
        } else if why.contains(store::access::PERMISSION_DENIED) {
            Self::PermissionDenied
        } else if why.contains(store::manage::UNKNOWN_TOKEN) {
            Self::UnknownToken
        } else {
            Self::Other
        }
    }

    pub(crate) const fn is_denial(self) -> bool {
        matches!(self, Self::UnknownToken | Self::PermissionDenied)
    }
}

/// Whether the agent's error text `why` says that the proxy's token is unknown or lacks a
/// permission.
#[deprecated(note = "only quorate's own crates need it")]
pub fn is_denial(why: &str) -> bool {
    Problem::decode(why).is_denial()
}

/// Whether the agent's error text `why` says that the sidecar is not registered.
#[deprecated(note = "only quorate's own crates need it")]
pub fn is_unregistered(why: &str) -> bool {
    Problem::decode(why) == Problem::Unregistered
}

/// A service on this host.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// The service's name as it was registered.
    pub name: String,
    /// The service's private key, in PEM.
    pub key: String,
    /// The service's certificate, in PEM.
    pub certificate: String,
    /// The intentions for connections to the service.
    pub rules: Rules,
    /// Maximum number of simultaneous incoming connections, or 0 for no limit.
    pub most: u32,
    /// The timeout for connecting to a local instance, in milliseconds.
    pub patience_ms: u32,
    /// The service's instances on this host, by ID. A sidecar proxy gets only the unit and the user
    /// of the instance that it serves.
    pub instances: BTreeMap<String, Instance>,
}

// The `Debug` output leaves out the private key.
store::shows!(Service { rules });

/// An instance on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Instance {
    /// The instance's address. Empty if it uses the host's addresses.
    pub address: String,
    /// The instance's port, or 0 if it has none.
    pub port: u16,
    /// Whether the host proxy sends connections to the instance: it is healthy, and has neither a
    /// sidecar nor native TLS.
    pub is_offered: bool,
    /// The instance's load-balancing weight at the host-wide proxy, or 0 while it is critical.
    /// `None` if the instance accepts mesh connections through a sidecar or natively, or the agent
    /// is of version 0.4.
    pub weight: Option<u16>,
    /// The systemd unit whose outgoing connections get the service's identity, or empty.
    pub unit: String,
    /// The Unix user, by name or ID, whose outgoing connections get the service's identity, or
    /// empty.
    pub user: String,
    /// The Unix socket on which the instance listens if it has no port, or empty.
    pub socket_path: String,
}

/// A sidecar proxy, as registered with the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sidecar {
    /// The service that the sidecar belongs to, as a key of [`Setup::services`].
    pub service: String,
    /// The address for incoming mesh connections, or `None` if the sidecar accepts none.
    pub listen: Option<Address>,
    /// Where the service itself listens. With port 0, a path means a Unix socket, and an IP address
    /// means that the service does not listen.
    pub local: Address,
    /// The local ports through which the service reaches other services.
    pub upstreams: Vec<Upstream>,
    /// The field `Proxy` of the registration, with the defaults of config entries.
    pub settings: Value,
}

/// An upstream of a sidecar: a local listener whose connections are forwarded to another service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Upstream {
    /// Where programs connect. A path with port 0 is a Unix socket.
    pub listen: Address,
    /// Where the connections are forwarded.
    pub destination: Destination,
    /// The timeout for connecting to one instance, in milliseconds.
    pub patience_ms: u32,
}

/// The target of outgoing connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Destination {
    /// The name of a service or of a prepared query, or a virtual address.
    pub name: String,
    /// Whether `name` is a prepared query.
    pub is_query: bool,
    /// The destination's datacenter. Empty for the agent's own.
    pub datacenter: String,
}

/// The current instances and intentions of a [`Destination`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoints {
    /// The service that the instances' certificates must name, in lower case. Empty if the
    /// destination resolves to no service.
    pub service: String,
    /// The datacenter of the instances.
    pub datacenter: String,
    /// The destination's intentions. `None` if only the destination's proxy knows them.
    pub rules: Option<Rules>,
    /// The healthy instances, by `host:port`. An IPv6 address is in brackets.
    pub targets: BTreeMap<String, Transport>,
    /// Whether the agent has seen no instance of the destination since the agent started. A proxy
    /// then keeps the instances that it already knows, because their agents may be restarting too.
    pub is_unseen: bool,
    /// The load-balancing weights of the targets, omitted if 1. A host proxy's weight is the sum of
    /// the weights of the instances behind it.
    pub weights: BTreeMap<String, u32>,
    /// For each target that is a host-wide proxy: the hashed IDs (see `selector`) of the instances
    /// that a prepared query has found on that host. Without an entry, that proxy chooses among all
    /// its healthy instances.
    pub selectors: BTreeMap<String, Vec<String>>,
    /// Number of instances left out of `selectors`, because one host has more than a TLS handshake
    /// may name.
    pub omitted: usize,
    /// Whether the destination has no healthy instance, so that `targets` falls back to instances
    /// on failed nodes.
    pub is_last_resort: bool,
}

/// The name of [`Endpoints`] in version 0.4.
#[doc(hidden)]
pub use Endpoints as Reach;

impl Endpoints {
    /// The load-balancing weight of a target, which is 1 by default.
    pub fn weight(&self, target: &str) -> u32 {
        self.weights.get(target).copied().unwrap_or(1)
    }
}

/// What listens at the address of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// A mesh proxy. If it serves a whole host, the client must name the service by sending
    /// [`server_name`] as SNI.
    Proxy,
    /// The service itself, with TLS.
    Native,
    /// The service itself, without TLS. Its host has no proxy.
    Plain,
}

/// The name of [`Transport`] in version 0.4.
#[doc(hidden)]
pub use Transport as Way;

/// The intentions for connections to a service. The default value denies all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    /// The sources that an intention names, in lower case, and whether they may connect.
    pub sources: BTreeMap<String, bool>,
    /// Whether the services that are not in `sources` may connect.
    pub default: bool,
}

impl Rules {
    /// Whether a service may connect. Its name is in lower case.
    pub fn allow(&self, source: &str) -> bool {
        self.sources.get(source).copied().unwrap_or(self.default)
    }
}

/// The traffic between two services since a proxy's last report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Count {
    /// The service that connects, in lower case.
    pub source: String,
    /// The service that it connects to, in lower case.
    pub destination: String,
    /// Whether the destination's proxy sends this count. The proxies of both ends report a
    /// connection.
    pub is_incoming: bool,
    /// Number of new connections.
    pub connections: u64,
    /// Number of connections that the proxy has denied or ended, for example because of an
    /// intention.
    pub refused: u64,
    /// Number of connections that failed because no instance of the destination accepted them.
    pub failed: u64,
    /// Bytes from the source to the destination, before encryption.
    pub sent: u64,
    /// Bytes from the destination to the source, before encryption.
    pub received: u64,
}

/// The name that a client sends in its handshake (SNI), as in Consul.
pub fn server_name(service: &str, datacenter: &str, trust_domain: &str) -> String {
    format!("{service}.default.{datacenter}.internal.{trust_domain}")
}

/// The text with which a client asks a host proxy for the instance `id`. It is sent as an ALPN
/// protocol, which Envoy can also do, and which proxies of version 0.4 ignore. The ID is hashed
/// because ALPN is not encrypted.
pub fn selector(id: &str) -> String {
    let hash = digest(&SHA256, id.as_bytes());
    let short = hash.as_ref().iter().take(8).fold(0, |all, byte| all << 8 | u64::from(*byte));
    format!("{SELECTOR_PREFIX}{short:016x}")
}

/// Parses `host:port`, where an IPv6 address is in brackets, as in the keys of
/// [`Endpoints::targets`].
pub fn split(target: &str) -> Option<Address> {
    let (host, port) = target.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

/// Formats `host:port`, with an IPv6 address in brackets. [`split`] is the inverse.
pub fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
