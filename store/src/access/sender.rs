//! The agent from which a request has come.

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
pub enum Sender {
    /// A client that has shown no host token: it is not enrolled, or has version 0.6 or older.
    Client,
    /// A client that has shown a host token.
    Host(HostProof),
    /// A server of this datacenter, which may be the one that answers.
    Server(Option<HostProof>),
}

impl Sender {
    /// A server or a client, with the host token that it has shown.
    pub fn new(is_server: bool, proof: Option<HostProof>) -> Self {
        if is_server { Self::Server(proof) } else { proof.map_or(Self::Client, Self::Host) }
    }

    /// Whether the agent is a server of this datacenter.
    pub const fn is_server(&self) -> bool {
        matches!(self, Self::Server(_))
    }

    pub(super) const fn proof(&self) -> Option<&HostProof> {
        match self {
            Self::Client => None,
            Self::Host(proof) => Some(proof),
            Self::Server(proof) => proof.as_ref(),
        }
    }

    /// The number that identifies the agent's host in the certificates of its services.
    pub fn host_tag(&self) -> Option<u64> {
        tag(&self.proof()?.hash)
    }
}
