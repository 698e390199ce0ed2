//! Finds the addresses of other agents.

mod aws;
mod error;
mod exec;
mod gce;
pub mod mdns;
pub mod rendezvous;

use std::net::SocketAddr;

use hickory_proto::rr::Name;
use quorate_core::{Label, wire::Keyring};
use sha2::{Digest, Sha256};

use crate::pool::address::{AddressError, JoinAddr, parse_join_addr};

pub(crate) use error::{DiscoverError, without_output};
pub use rendezvous::{DEFAULT_PORT as DEFAULT_RENDEZVOUS_PORT, MeetingPoint};

/// What this agent announces about itself in mDNS and to a rendezvous server (`-rendezvous`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Own {
    /// The agent's gossip address.
    pub addr: SocketAddr,
    /// Hashed names of the agent's cluster: one for each gossip key, the primary key first.
    pub(crate) clusters: Vec<String>,
}

impl Own {
    /// Describes an agent with this address, datacenter and keyring.
    pub fn new(addr: SocketAddr, label: &Label, keys: Option<&Keyring>) -> Self {
        let name = |key: &[u8]| {
            let hash = Sha256::new().chain_update(key).chain_update(label.as_str()).finalize();
            store::hex(&hash[..8])
        };
        // Hash the ID of each key, which is not secret. An unencrypted cluster uses an ID of zeros.
        let clusters = match keys {
            Some(keys) => keys
                .keys()
                .map(|key| name(&if key.is_none() { [0; 4] } else { key.id().0 }))
                .collect(),
            None => vec![name(&[0; 4])],
        };
        Self { addr, clusters }
    }
}

/// Where addresses of agents to join come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// An address, or a name to resolve.
    Addr(JoinAddr),
    /// A program that prints addresses, and its arguments.
    Exec {
        /// The program and its arguments.
        command: Vec<String>,
        /// Environment variables that pass secrets to the program.
        variables: Vec<(&'static str, String)>,
        /// The gossip port of addresses without one.
        port: u16,
    },
    /// Multicast DNS on the local network. Holds the mDNS service name, or `None` to derive it from
    /// the cluster.
    Mdns(Option<Name>),
    /// An agent with `-rendezvous`, which introduces agents to each other.
    Meeting(MeetingPoint),
}

impl Source {
    /// Parses a `retry_join` entry: an address as for [`parse_join_addr`], `exec:PROGRAM
    /// ARGUMENTS`, `mdns`, or one of Consul's forms `provider=mdns`, `provider=aws` and
    /// `provider=gce`. Addresses without a port get the `default_port`.
    ///
    /// # Errors
    /// Fails if the text has none of these forms, or lacks a setting that its provider needs.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, AddressError> {
        if let Some(command) = text.trim().strip_prefix("exec:") {
            let command: Vec<_> = command.split_whitespace().map(String::from).collect();
            if command.is_empty() {
                return Err(AddressError::NoProgram(text.to_owned()));
            }
            return Ok(Self::Exec { command, variables: Vec::new(), port: default_port });
        }
        let has = |wanted| text.split_whitespace().any(|word| word == wanted);
        if text.trim() == "mdns" || has("provider=mdns") {
            mdns::parse(text).map(Self::Mdns).ok_or_else(|| AddressError::Host(text.to_owned()))
        } else if has("provider=aws") {
            aws::parse(text, default_port).ok_or(AddressError::Aws)
        } else if has("provider=gce") {
            gce::parse(text, default_port).ok_or(AddressError::Gce)
        } else {
            parse_join_addr(text, default_port).map(Self::Addr)
        }
    }

    /// Whether this source runs an external program, such as a cloud's CLI, to find addresses.
    pub(crate) const fn is_program(&self) -> bool {
        matches!(self, Self::Exec { .. })
    }

    /// Looks up the addresses to join, which may be none if there is no other agent yet. `own`
    /// describes this agent for mDNS and rendezvous servers.
    pub(crate) async fn addresses(&self, own: &Own) -> Result<Vec<SocketAddr>, DiscoverError> {
        match self {
            Self::Addr(addr) => addr.candidates().await.map_err(DiscoverError::Address),
            Self::Exec { command, variables, port } => {
                exec::addresses(command, variables, *port).await
            }
            Self::Mdns(service) => mdns::ask(service, own).await,
            Self::Meeting(point) => point.ask(own.addr).await,
        }
    }
}

/// Parses and resolves addresses separated by white space. A name that cannot be resolved is an
/// error only if no address was found at all.
async fn parse_list(text: &str, default_port: u16) -> Result<Vec<SocketAddr>, AddressError> {
    let mut out = Vec::new();
    let mut error = None;
    for word in text.split_whitespace() {
        let addr = parse_join_addr(word, default_port)?;
        match addr.candidates().await {
            Ok(found) => out.extend(found),
            Err(e) => error = Some(e),
        }
    }
    match error {
        Some(error) if out.is_empty() => Err(error),
        _ => Ok(out),
    }
}
