//! The credential with which the authority binds a host's key to its node ID, name and services.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::{PublicKey, Purpose, SecretKey, ServiceRules, Signature};
use crate::{
    identity::{Name, NodeId},
    wire::strict,
};

/// What a credential says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The only node ID that the host may use.
    pub id: NodeId,
    /// The only node name that the host may use.
    pub name: Name,
    /// Whether the host may announce itself as a server.
    pub is_server: bool,
    /// The key with which the host signs.
    pub key: PublicKey,
    /// Identifies the host in revocations.
    pub host: u64,
    /// Orders the credentials of one host, so that earlier ones can be withdrawn.
    pub serial: u64,
    /// The services that the host may announce.
    pub services: ServiceRules,
}

impl Terms {
    /// The terms that travel with the member's record.
    pub const fn identity(&self) -> Identity {
        Identity { key: self.key, host: self.host, serial: self.serial, is_server: self.is_server }
    }
}

/// Who stands behind a member's record, according to its credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The key with which the host signs.
    pub key: PublicKey,
    /// Identifies the host in revocations.
    #[serde(with = "postcard::fixint::le")]
    pub host: u64,
    /// The serial number of the credential.
    pub serial: u64,
    /// Whether the host may announce itself as a server.
    pub is_server: bool,
}

/// Terms that the authority has signed. A credential is public, and never expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// What the credential says.
    pub terms: Terms,
    /// The authority's signature.
    pub signature: Signature,
}

impl Credential {
    /// The servers issue no credential whose [`ServiceRules::bytes`] exceed this, because every
    /// agent stores it.
    pub const MAX_RULE_BYTES: usize = 4096;

    /// Signs the terms with the authority's key.
    pub fn issue(authority: &SecretKey, terms: Terms) -> Self {
        let bytes = signed_bytes(terms.id, &terms.name, &terms.identity(), terms.services.hash());
        Self { terms, signature: authority.sign(Purpose::Credential, &authority.public(), &bytes) }
    }

    /// Whether the signature is this authority's.
    pub fn is_issued_by(&self, authority: &PublicKey) -> bool {
        self.shorten().is_issued_by(authority, self.terms.id, &self.terms.name)
    }

    /// The credential's bytes, for the wire and for disks.
    pub fn encode(&self) -> Vec<u8> {
        strict::to_vec(self)
    }

    /// Reads the result of [`Self::encode`], without checking the signature.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        strict::decode(bytes)
    }

    pub(super) fn shorten(&self) -> ShortCredential {
        ShortCredential {
            identity: self.terms.identity(),
            services: self.terms.services.hash(),
            signature: self.signature,
        }
    }
}

/// A credential as it travels in a member's record. The record has the node ID and the name
/// already, and a hash stands for the service rules, which might not fit into a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShortCredential {
    pub(super) identity: Identity,
    services: [u8; 16],
    signature: Signature,
}

impl ShortCredential {
    pub(super) fn is_issued_by(&self, authority: &PublicKey, id: NodeId, name: &Name) -> bool {
        let bytes = signed_bytes(id, name, &self.identity, self.services);
        authority.verifies(Purpose::Credential, authority, &bytes, &self.signature)
    }
}

fn signed_bytes(id: NodeId, name: &Name, identity: &Identity, services: [u8; 16]) -> Vec<u8> {
    strict::to_vec(&(id, name, identity, services))
}
