//! The agent from which a request has come.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{records::hash, revocations::tag};
use crate::debug::shows;

/// Says that an agent has shown the secret of a host token. Whether that token is valid is decided
/// anew for each request, by [`AclState::host`](super::AclState::host).
///
/// Every agent has the hashes of all tokens, so only a server may send this value over the network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostProof {
    pub(super) hash: String,
}

shows!(HostProof {});

impl HostProof {
    /// The proof for an agent that has shown `secret`.
    pub fn new(secret: &str) -> Self {
        Self { hash: hash(secret) }
    }
}

/// The agent that has sent a request, as the server knows it from the connection. In contrast, the
/// [`Caller`](super::Caller) is the program on whose behalf the agent asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    is_server: bool,
    /// `None` if the agent is not enrolled, or has version 0.6 or older.
    proof: Option<HostProof>,
    label: String,
    ip: Option<IpAddr>,
}

impl Sender {
    /// A server of this datacenter that has shown no host token. It may be the one that answers.
    pub const SERVER: Self = Self::new(true, None, String::new());
    /// A client that has shown no host token.
    pub const CLIENT: Self = Self::new(false, None, String::new());

    /// A server or a client, with the host token that it has shown, and its name or IP address.
    pub const fn new(is_server: bool, proof: Option<HostProof>, label: String) -> Self {
        Self { is_server, proof, label, ip: None }
    }

    /// Adds the address from which the agent has connected.
    #[must_use]
    pub fn at(self, ip: IpAddr) -> Self {
        Self { ip: Some(ip), ..self }
    }

    /// The address from which the agent has connected. `None` for the server that answers.
    pub const fn ip(&self) -> Option<IpAddr> {
        self.ip
    }

    /// Whether the agent is a server of this datacenter.
    pub const fn is_server(&self) -> bool {
        self.is_server
    }

    pub(super) const fn proof(&self) -> Option<&HostProof> {
        self.proof.as_ref()
    }

    /// What the journal calls an agent without a host token. No permission may depend on it.
    pub(crate) fn label(&self) -> &str {
        &self.label
    }

    /// The number that identifies the agent's host in the certificates of its services.
    pub fn host_tag(&self) -> Option<u64> {
        tag(&self.proof()?.hash)
    }
}
