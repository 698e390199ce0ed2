//! Signs the credentials and grants with which hosts speak in gossip.
//!
//! The leader decides what a host may do, and the server that the host has asked signs that. The
//! authority's key is derived from an agent CA, so that there is no further secret to distribute,
//! to back up or to lose.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::{
    ClusterId, Name, NodeId,
    catalog::{Grant, MAX_GRANTS},
    signed::{Credential, PublicKey, SecretKey, ServiceRules, Signer, Terms},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{
    access::revocations::host_tag,
    debug::shows,
    encoding::{decode_all, encode},
    state::{Entry, Key},
};

/// Maximum size of [`HeldGrants`], because a whole request is limited to 64 KiB.
const MAX_HELD_BYTES: usize = 27 << 10;

/// The grants that a host has, each in Base64. After `init -restore`, they are all that is left of
/// the grants and the tokens that are newer than the snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldGrants(Vec<String>);

impl<'a> FromIterator<&'a Grant> for HeldGrants {
    fn from_iter<I: IntoIterator<Item = &'a Grant>>(grants: I) -> Self {
        let mut bytes = 0;
        let fits = |text: &String| {
            bytes += text.len();
            bytes <= MAX_HELD_BYTES
        };
        let all = grants.into_iter().map(|grant| STANDARD.encode(encode(grant)));
        Self(all.take_while(fits).collect())
    }
}

impl HeldGrants {
    /// The readable grants, whose signatures are not checked.
    pub(super) fn decode(&self) -> impl Iterator<Item = Grant> {
        self.0.iter().take(MAX_GRANTS).filter_map(|text| decode_all(&STANDARD.decode(text).ok()?))
    }
}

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
    /// The grants from the last answer.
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
    /// Whether the cluster enforces the policies of hosts. It is false in the result of
    /// [`self_issue`], because only the leader knows.
    pub is_enforced: bool,
}

shows!(Issued { credential });

impl Issued {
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
        let Self { is_server, serial, services, granted, is_enforced } = self;
        let host = host_tag(&request.token);
        let id = request.member;
        let name = Name::new(&request.node).ok()?;
        let terms = Terms { id, name, is_server, key: request.key, host, serial, services };
        let grant = |service: &String| Grant::issue(authority, host, id, service, serial);
        Some(Issued {
            authority: authority.public(),
            authority_seed: is_server.then(|| authority.seed()),
            credential: Credential::issue(authority, terms),
            grants: granted.iter().map(grant).collect(),
            is_enforced,
        })
    }
}

/// The key that follows from an agent CA, which is a private key and a certificate in PEM.
fn derive(ca: &str) -> SecretKey {
    let (key, _) = ca.split_once("-----BEGIN CERTIFICATE").unwrap_or((ca, ""));
    let mut hash = Sha256::new_with_prefix("quorate gossip authority");
    key.split_whitespace().for_each(|word| hash.update(word));
    SecretKey::from_seed(hash.finalize().into())
}

/// The authority's key, given all stored agent CAs, also expired ones. It follows from the CA that
/// has entered the Raft log first, so neither a rotation of the CA nor a restore changes it.
pub fn authority_of(cas: &[(Key, Entry)]) -> Option<SecretKey> {
    let (_, first) = cas.iter().min_by_key(|(key, entry)| (entry.create_index, key))?;
    Some(derive(str::from_utf8(&first.value).ok()?))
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
        is_enforced: false,
    };
    approval.sign(&derive(ca), &request)
}
