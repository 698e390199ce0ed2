//! Why an agent could not start.

use std::{io, net::SocketAddr, path::PathBuf};

use quorate_agent::services::LocalError;
use quorate_base::persist::PersistError;
use quorate_certificates::tls::TlsError;
use quorate_core::{ConfigError, PairsError};
use quorate_host::random;
use store::disk::DiskError;

/// A protocol that the agent listens for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// Gossip datagrams.
    GossipUdp,
    /// Gossip streams.
    GossipTcp,
    /// DNS over UDP.
    DnsUdp,
    /// DNS over TCP.
    DnsTcp,
    /// HTTP.
    Http,
    /// HTTPS.
    Https,
    /// The server port, for RPC and Raft.
    Server,
    /// Discovery requests from agents that look for each other.
    Rendezvous,
}

impl Service {
    /// The name for error messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::GossipUdp => "gossip (UDP)",
            Self::GossipTcp => "gossip (TCP)",
            Self::DnsUdp => "DNS (UDP)",
            Self::DnsTcp => "DNS (TCP)",
            Self::Http => "HTTP",
            Self::Https => "HTTPS",
            Self::Server => "requests to this server",
            Self::Rendezvous => "rendezvous",
        }
    }

    /// The flags that set the address and the port of this listener.
    pub const fn flags(self) -> (&'static str, &'static str) {
        match self {
            Self::GossipUdp | Self::GossipTcp => ("-bind", "-serf-lan-port"),
            Self::DnsUdp | Self::DnsTcp => ("-client", "-dns-port"),
            Self::Http => ("-client", "-http-port"),
            Self::Https => ("-client", "-https-port"),
            Self::Server => ("-bind", "-server-port"),
            Self::Rendezvous => ("-bind", "ports.rendezvous"),
        }
    }
}

/// Why an agent could not start. Nothing keeps running, but the data directory may exist now.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound.
    #[error("cannot listen on {addr} for {}: {}", service.name(), bind_advice(*service, source))]
    Bind {
        /// The protocol for which the address is needed.
        service: Service,
        /// The address.
        addr: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// The data directory of Consul cannot be adopted.
    #[error("consul_data_dir: cannot adopt {}: {source}", path.display())]
    Adopt {
        /// The directory, or a file in it.
        path: std::path::PathBuf,
        /// Why the directory or file cannot be adopted.
        source: io::Error,
    },
    /// A Unix socket could not be bound.
    #[error("cannot listen on unix://{} for HTTP: {}", path.display(), socket_advice(source))]
    UnixSocket {
        /// The path of the socket file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Certificates cannot be used.
    #[error(transparent)]
    Tls(TlsError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] PersistError),
    /// A service or check in the configuration is not accepted.
    #[error("services and checks: {0}")]
    Services(LocalError),
    /// The Raft database, `store.redb`, cannot be used.
    #[error("cannot use store.redb in the data directory: {0}")]
    Store(DiskError),
    /// The gossip protocol rejects its configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The build version cannot be used as a tag.
    #[error("invalid build version: {0}")]
    Tags(#[from] PairsError),
    /// An address to join is invalid.
    #[error("invalid address in {setting}: {reason}")]
    JoinTarget {
        /// The setting: `start_join`, `retry_join`, or one of their `_wan` variants.
        setting: String,
        /// What is wrong with the address.
        reason: String,
    },
    /// The system provides no random data.
    #[error("cannot get random data from the operating system: {0}")]
    Random(random::Error),
    /// One of the agent's listeners, such as the DNS server, cannot start.
    #[error("cannot start the {} server: {reason}", service.name())]
    Server {
        /// The protocol that the listener serves.
        service: Service,
        /// The cause.
        reason: String,
    },
}

fn socket_advice(e: &io::Error) -> String {
    match e.kind() {
        io::ErrorKind::AddrInUse => {
            format!("{e}; stop the process that uses it, or choose another path in addresses.http")
        }
        io::ErrorKind::NotFound => format!("{e}; create its directory first"),
        io::ErrorKind::PermissionDenied => {
            format!("{e}; check the permissions of its directory, and the owner in unix_sockets")
        }
        _ => format!("{e}; check addresses.http and unix_sockets"),
    }
}

fn bind_advice(service: Service, e: &io::Error) -> String {
    let (addr_flag, port_flag) = service.flags();
    match e.kind() {
        io::ErrorKind::AddrInUse => {
            format!("{e}; stop the process that uses it, or choose another port with {port_flag}")
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("{e}; choose an address of this host with {addr_flag}")
        }
        io::ErrorKind::PermissionDenied => format!(
            "{e}; choose a port above 1023 with {port_flag}, or permit the agent to use this one"
        ),
        _ => format!("{e}; check {addr_flag} and {port_flag}"),
    }
}
