//! Signs the credentials and grants with which hosts speak in gossip.
//!
//! The leader decides what a host may do, and the server that the host has asked signs that. The
//! authority's key is derived from an agent CA, so that there is no further secret to distribute,
//! to back up or to lose.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{
    ClusterId, Name, NodeId,
    catalog::Grant,
    signed::{Credential, PublicKey, SecretKey, ServiceRules, Signer, Terms},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::receipt::{Grantors, HeldGrants, Receipt, Statement};
use crate::{
    access::revocations::host_tag,
    debug::shows,
    state::{Entry, Key},
};

/// A host's request for its credential and its grants. Repeating it changes nothing.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialRequest {
    /// The node name, as the agent spells it.
    pub node: String,
    /// The secret of the host token.
    pub token: String,
    /// The node ID of the agent.
    pub member: NodeId,
    /// The key with which the agent signs.
    pub key: PublicKey,
    /// From a server: the proof that it has an agent CA. A leaked host token is not enough.
    pub ca: Option<String>,
    /// If set, only the servers of this Raft cluster answer.
    pub cluster: Option<ClusterId>,
    /// All services for which the host wants grants. `None` keeps the current grants.
    pub services: Option<BTreeSet<String>>,
    /// The secret of the token with which each service was registered, by its name in lower case.
    /// A service needs one only once, and a token counts for no other service.
    pub tokens: BTreeMap<String, String>,
    /// The receipt from the last answer.
    #[serde(default)]
    pub held: HeldGrants,
}

shows!(CredentialRequest { node });

/// What the leader allows a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approval {
    pub(super) is_server: bool,
    pub(super) serial: u64,
    pub(super) services: ServiceRules,
    pub(super) granted: Vec<String>,
    pub(super) grantors: Grantors,
    pub(super) is_enforced: bool,
}

/// Everything that a host needs to sign, beside its own key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// The key that verifies all credentials of the cluster.
    pub authority: PublicKey,
    /// Only for servers: the secret of the authority's key.
    pub authority_seed: Option<[u8; 32]>,
    /// The host's credential.
    pub credential: Credential,
    /// The grants for those of the requested services that a token has allowed.
    pub grants: Vec<Grant>,
    /// The receipt for the grants, if there are any.
    pub receipt: Option<Receipt>,
    /// Whether the cluster enforces the policies of hosts. It is false in the result of
    /// [`self_issue`], because only the leader knows.
    pub is_enforced: bool,
}

shows!(Issued { credential });

impl Issued {
    /// What the host shows of this answer in its next request.
    pub fn held(&self) -> HeldGrants {
        let Some(receipt) = &self.receipt else { return HeldGrants::default() };
        let services = self.grants.iter().map(|grant| grant.service.clone()).collect();
        HeldGrants::new(&self.credential.terms, services, receipt)
    }

    /// The signer for the host's gossip node. `key` is the host's own.
    pub fn signer(&self, key: SecretKey) -> Signer {
        Signer {
            authority: self.authority,
            key,
            credential: self.credential.clone(),
            authority_secret: self.authority_seed.map(SecretKey::from_seed),
        }
    }
}

impl Approval {
    /// Signs what the leader has answered to `request`. `None` if the node name is invalid.
    pub fn sign(self, authority: &SecretKey, request: &CredentialRequest) -> Option<Issued> {
        let Self { is_server, serial, services, granted, grantors, is_enforced } = self;
        let host = host_tag(&request.token);
        let id = request.member;
        let name = Name::new(&request.node).ok()?;
        let terms = Terms { id, name, is_server, key: request.key, host, serial, services };
        let grant = |service: &String| Grant::issue(authority, host, id, service, serial);
        let grants = Vec::from_iter(granted.iter().map(grant));
        let receipt =
            (!grants.is_empty()).then(|| Statement::new(&terms, granted, grantors).sign(authority));
        Some(Issued {
            authority: authority.public(),
            authority_seed: is_server.then(|| authority.seed()),
            credential: Credential::issue(authority, terms),
            grants,
            receipt,
            is_enforced,
        })
    }
}

/// The key that follows from an agent CA, which is a private key and a certificate in PEM.
pub fn authority_from(ca: &str) -> SecretKey {
    let (key, _) = ca.split_once("-----BEGIN CERTIFICATE").unwrap_or((ca, ""));
    let mut hash = Sha256::new_with_prefix("quorate gossip authority");
    key.split_whitespace().for_each(|word| hash.update(word));
    SecretKey::from_seed(hash.finalize().into())
}

/// The key and the PEM of the agent CA that has entered the Raft log first.
pub fn first_ca(cas: &[(Key, Entry)]) -> Option<(&Key, &str)> {
    let (key, first) = cas.iter().min_by_key(|(key, entry)| (entry.create_index, key))?;
    Some((key, str::from_utf8(&first.value).ok()?))
}

/// The authority's key, given all stored agent CAs, also expired ones. It follows from the
/// [`first_ca`], so neither a rotation of the CA nor a restore changes it.
pub fn authority_of(cas: &[(Key, Entry)]) -> Option<SecretKey> {
    first_ca(cas).map(|(_, pem)| authority_from(pem))
}

/// The credential with which a server starts if it has saved none, from the agent CA in its
/// settings. It equals the one that the leader would approve, unless that CA has been rotated.
pub fn self_issue(
    ca: &str,
    host_token: &str,
    member: NodeId,
    node: &str,
    key: PublicKey,
) -> Option<Issued> {
    let request = CredentialRequest {
        node: node.into(),
        token: host_token.into(),
        member,
        key,
        ca: None,
        cluster: None,
        services: None,
        tokens: BTreeMap::new(),
        held: HeldGrants::default(),
    };
    let approval = Approval {
        is_server: true,
        serial: 0,
        services: ServiceRules::all(),
        granted: Vec::new(),
        grantors: Grantors::default(),
        is_enforced: false,
    };
    approval.sign(&authority_from(ca), &request)
}
