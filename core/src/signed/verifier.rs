//! Whom a node believes: the authority, and the credentials that it has not withdrawn.

use alloc::collections::{BTreeMap, BTreeSet};
use serde::{Deserialize, Serialize};

use super::{Identity, PublicKey, ServiceRules, Terms};
use crate::identity::NodeId;

/// What a node needs to check signatures. It comes from the servers, never from gossip.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verifier {
    /// The public key of the cluster's authority.
    pub authority: PublicKey,
    /// Whether the node refuses what lacks a valid signature.
    pub is_enforced: bool,
    /// The hosts that were removed. The credentials of such clients are void.
    pub revoked: BTreeSet<u64>,
    /// The hosts whose node ID or policy has changed since their first credential.
    pub amendments: BTreeMap<u64, Amendment>,
    /// A client's credential with a lower serial number is void, unless its host is among the
    /// `amendments`. That keeps out the hosts for which `revoked` has no room any more.
    pub floor: u64,
}

/// A correction of a host's earlier credentials. It takes effect without the host's help, and the
/// services that are still allowed never vanish in between.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amendment {
    /// The amendment applies to credentials with a lower serial number than this.
    pub serial: u64,
    /// The host's node ID. Earlier credentials for another one are void.
    pub member: NodeId,
    /// The rules that count in place of those in earlier credentials.
    pub services: ServiceRules,
}

impl Verifier {
    /// A verifier that knows of no withdrawn credential.
    pub const fn new(authority: PublicKey, is_enforced: bool) -> Self {
        Self {
            authority,
            is_enforced,
            revoked: BTreeSet::new(),
            amendments: BTreeMap::new(),
            floor: 0,
        }
    }

    /// The amendment that applies to a host's credential or grant with this serial number.
    pub fn amendment(&self, host: u64, serial: u64) -> Option<&Amendment> {
        self.amendments.get(&host).filter(|amendment| serial < amendment.serial)
    }

    /// Whether a member's credential is void.
    ///
    /// A server's never is. A server has the authority's key, so that would protect nothing, and
    /// Raft may need its vote to commit its removal.
    pub fn is_revoked(&self, member: NodeId, identity: &Identity) -> bool {
        if identity.is_server {
            return false;
        }
        if identity.serial < self.floor && !self.amendments.contains_key(&identity.host) {
            return true;
        }
        let amendment = self.amendment(identity.host, identity.serial);
        self.revoked.contains(&identity.host) || amendment.is_some_and(|a| a.member != member)
    }

    /// Whether an authentic credential with these terms allows a service.
    pub fn allows(&self, terms: &Terms, service: &str) -> bool {
        let amendment = self.amendment(terms.host, terms.serial);
        let rules = amendment.map_or(&terms.services, |a| &a.services);
        !self.is_revoked(terms.id, &terms.identity()) && rules.allows(service)
    }
}
