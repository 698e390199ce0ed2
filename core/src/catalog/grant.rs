//! Grants, with which a host announces a service that its own policy does not allow.

use alloc::{string::String, vec::Vec};
use serde::{Deserialize, Serialize};

use super::{Body, Entry, RecordKey, RecordKind};
use crate::{
    identity::NodeId,
    signed::{PublicKey, Purpose, SecretKey, Signature, Terms, Verifier},
    wire::strict,
};

/// Maximum number of grants of one agent. Every other agent verifies each of them.
pub const MAX_GRANTS: usize = 256;

/// The authority's permission for one host to announce one service. The servers issue it for a
/// service that is registered with a token of its own. A grant is public, and never expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The host, as in its credential.
    pub host: u64,
    /// The host's node ID.
    pub member: NodeId,
    /// The service's name in lower case.
    pub service: String,
    /// An amendment with a higher serial number decides in place of this grant.
    pub serial: u64,
    signature: Signature,
}

impl Grant {
    /// Signs a grant with the authority's key.
    pub fn issue(
        authority: &SecretKey,
        host: u64,
        member: NodeId,
        service: &str,
        serial: u64,
    ) -> Self {
        let service = service.to_ascii_lowercase();
        let bytes = signed_bytes(host, member, &service, serial);
        let signature = authority.sign(Purpose::Grant, &authority.public(), &bytes);
        Self { host, member, service, serial, signature }
    }

    /// Whether the signature is this authority's.
    pub fn verify(&self, authority: &PublicKey) -> bool {
        let bytes = signed_bytes(self.host, self.member, &self.service, self.serial);
        authority.verifies(Purpose::Grant, authority, &bytes, &self.signature)
    }

    /// The catalog record in which the grant travels. `None` if the name is too long for a key.
    pub fn to_entry(&self) -> Option<Entry> {
        let key = RecordKey::new(RecordKind::GRANT, &self.service).ok()?;
        Some((key, Some(Body::new(strict::to_vec(self)).ok()?)))
    }

    /// Reads the body of [`Self::to_entry`], without checking the signature.
    pub fn decode(body: &[u8]) -> Option<Self> {
        strict::decode(body)
    }

    /// Whether this grant, if it is authentic, lets the host with these terms announce a service.
    pub(super) fn allows(&self, verifier: &Verifier, terms: &Terms, service: &str) -> bool {
        let amendment = verifier.amendment(self.host, self.serial);
        self.host == terms.host
            && self.member == terms.id
            && self.service.eq_ignore_ascii_case(service)
            && amendment.is_none_or(|amendment| amendment.services.allows(service))
    }
}

fn signed_bytes(host: u64, member: NodeId, service: &str, serial: u64) -> Vec<u8> {
    strict::to_vec(&(host, member, service, serial))
}
