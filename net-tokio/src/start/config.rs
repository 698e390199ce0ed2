//! The configuration of an agent.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use quorate_agent::{
    dns::DnsConfig, enrollment::EnrollmentConfig, metrics::statsd::Telemetry,
    pool::discover::MeetingPoint, servers::access::AccessConfig, services::LocalConfig,
    snapshots::SnapshotConfig,
};
use quorate_core::{Label, Limits, Name, NodeId, Pairs, Role, Tuning, wire::Keyring};
use quorate_http::{HttpConfig, SHORTEST_TTL};
use store::{replica::Autopilot, server::Quotas};

use super::{pool::PoolConfig, tls::TlsConfig};
use crate::{envoy::GrpcConfig, registration::RegistrationConfig};

/// The configuration of an agent, including that of each of its parts.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The node's name (`-node`), unique among live members.
    pub name: Name,
    /// The node's ID (`-node-id`). `None` means the one in the data directory, or a new one.
    pub node_id: Option<NodeId>,
    /// The datacenter (`-datacenter`).
    pub label: Label,
    /// Encryption keys for traffic between agents (`-encrypt`). `None` disables encryption.
    pub keys: Option<Keyring>,
    /// Whether encryption keys stay off the disk (`disable_keyring_file`). After a restart, the
    /// agent has only those in `keys`.
    pub forgets_keys: bool,
    /// Whether the agent is a client or a server.
    pub role: Role,
    /// The gossip pool of the datacenter.
    pub pool: PoolConfig,
    /// The pool of the servers of all datacenters. `None`: this agent is not in it.
    pub wan: Option<PoolConfig>,
    /// This host's IP address for other datacenters (`-advertise-wan`). `None` means the address
    /// that `pool` advertises.
    pub outside: Option<IpAddr>,
    /// Additional addresses for clients that need IPv4 or IPv6 (`advertise_addr_ipv4`,
    /// `advertise_addr_ipv6`), at most one of each.
    pub versions: Vec<IpAddr>,
    /// Whether services and nodes of other datacenters are returned with their WAN addresses
    /// (`translate_wan_addrs`).
    pub translates: bool,
    /// Directory for the agent's state (`-data-dir`). `None` stores nothing on disk.
    pub data_dir: Option<PathBuf>,
    /// The data directory of a Consul agent, to be adopted once (`-consul-data-dir`).
    pub consul_data_dir: Option<PathBuf>,
    /// The URL of this host's Consul agent during a live migration (`-consul-addr`).
    pub consul_addr: Option<String>,
    /// Metadata of the node (`-node-meta`).
    pub meta: Pairs,
    /// The version of the build. Other members see it as the tag `build`.
    pub version: String,
    /// The revision of the build, or empty.
    pub revision: String,
    /// The DNS domain (`-domain`), in lower case and without dots at its ends.
    pub domain: String,
    /// A second DNS domain (`-alt-domain`).
    pub alt_domain: Option<String>,
    /// The DNS server.
    pub dns: DnsConfig,
    /// The settings of the HTTP server. The agent fills in `data_dir` and `metrics` at startup.
    pub http: HttpConfig,
    /// The gRPC ports, from which Envoy gets its configuration.
    pub grpc: GrpcConfig,
    /// The TLS certificates of all ports.
    pub tls: TlsConfig,
    /// The ACL settings (`acl`).
    pub access: AccessConfig,
    /// The settings for a cluster that admits hosts by invitation (`enrollment`).
    pub enrollment: EnrollmentConfig,
    /// The settings that apply only to servers.
    pub server: ServerConfig,
    /// Where metrics are sent (`telemetry`).
    pub telemetry: Telemetry,
    /// The services and checks of this node.
    pub services: LocalConfig,
    /// Automatic registration of services (`docker`, `nomad`).
    pub registration: RegistrationConfig,
    /// The UDP address on which this agent acts as a rendezvous server, which tells other agents
    /// each other's addresses so that they can join (`-rendezvous`).
    pub rendezvous: Option<SocketAddr>,
    /// The rendezvous server to ask for the addresses of other agents (`-atlas-join`).
    pub meeting_point: Option<MeetingPoint>,
    /// Whether a restarted agent rejoins the cluster even after a leave (`-rejoin`).
    pub rejoin_after_leave: bool,
    /// Limits of the gossip protocol.
    pub limits: Limits,
}

/// The settings of a server.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The IP address on which the server port listens (`-bind`).
    pub bind: IpAddr,
    /// The initial Autopilot settings, until an operator changes them at runtime (`autopilot`).
    pub autopilot: Autopilot,
    /// The minimum TTL of a session (`session_ttl_min`). The leader's value applies.
    pub session_ttl_min: Duration,
    /// Config entries in JSON, each written only if no entry of its name exists
    /// (`config_entries.bootstrap`).
    pub entries: Vec<Vec<u8>>,
    /// Size limits for the KV store and sessions. The leader's values apply.
    pub quotas: Quotas,
    /// Maximum number of RPC connections from all agents (`limits.rpc_max_conns`).
    pub max_connections: usize,
    /// Scheduled snapshots (`snapshots`).
    pub snapshots: SnapshotConfig,
    /// The UUID in the trust domain of a new cluster (`connect.ca_config.cluster_id`).
    pub cluster_id: Option<String>,
}

impl AgentConfig {
    /// Finds listeners that other hosts can use with no protection other than ACLs. Returns the
    /// first such HTTP address and the first such gRPC address, each `None` if there is none.
    pub fn open_addrs(&self) -> [Option<SocketAddr>; 2] {
        let Self { http, grpc, tls, .. } = self;
        if !http.writers.is_empty() && http.writers.iter().all(|net| net.prefix_len() > 0) {
            return [None; 2];
        }
        let exposed = |plain: &[SocketAddr], tls: &[SocketAddr], needs_certificate: bool| {
            let tls = if needs_certificate { &[] } else { tls };
            let all = plain.iter().chain(tls);
            all.copied().find(|addr| !addr.ip().to_canonical().is_loopback())
        };
        [
            exposed(&http.addrs, &http.https_addrs, tls.https.verify_incoming),
            exposed(&grpc.addrs, &grpc.tls_addrs, tls.grpc.verify_incoming),
        ]
    }

    /// The configuration of a client, with Consul's defaults. DNS, HTTP, the data directory and
    /// joins are disabled.
    pub fn new(name: Name, label: Label, addr: SocketAddr) -> Self {
        Self {
            name,
            node_id: None,
            label,
            keys: None,
            forgets_keys: false,
            role: Role::Client,
            pool: PoolConfig::new(addr, Tuning::default()),
            wan: None,
            outside: None,
            versions: Vec::new(),
            translates: false,
            data_dir: None,
            consul_addr: None,
            consul_data_dir: None,
            meta: Pairs::default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            revision: String::new(),
            domain: "consul".to_owned(),
            alt_domain: None,
            dns: DnsConfig::default(),
            http: HttpConfig::default(),
            grpc: GrpcConfig::default(),
            tls: TlsConfig::default(),
            access: AccessConfig::default(),
            enrollment: EnrollmentConfig::default(),
            server: ServerConfig {
                bind: addr.ip(),
                autopilot: Autopilot::default(),
                session_ttl_min: SHORTEST_TTL,
                entries: Vec::new(),
                quotas: Quotas::default(),
                max_connections: 16_384,
                snapshots: SnapshotConfig::default(),
                cluster_id: None,
            },
            telemetry: Telemetry::default(),
            services: LocalConfig::default(),
            registration: RegistrationConfig::default(),
            rendezvous: None,
            meeting_point: None,
            rejoin_after_leave: false,
            // Allow many gossip TCP streams in total, so that a few remote addresses, each with up
            // to `MAX_PER_ADDRESS` streams, cannot use them all up.
            limits: Limits { streams: 20_480, ..Limits::default() },
        }
    }
}

impl Default for AgentConfig {
    /// A client named `agent` in the datacenter `dc1`, on a free loopback port.
    fn default() -> Self {
        let name = Name::new("agent");
        let label = Label::new("dc1");
        let addr = SocketAddr::from(([127, 0, 0, 1], 0));
        Self::new(name.expect("a valid name"), label.expect("a valid name"), addr)
    }
}
