//! How hosts are stored and refused. Released versions share these keys, fields and statuses.

use serde::{Deserialize, Serialize};

pub(super) use crate::state::own::LAPSED_TOKENS as LAPSED;
use crate::{
    access::{
        bindings::Binding,
        records::hash,
        revocations::{self, Revocation},
    },
    manage::request::{Managed, content, delete, put},
    state::{
        Entry, Key, Op, State, Verb,
        own::{HOSTS, key},
    },
};

/// The key of the record for a node name in lower case.
pub(super) fn record_key(node: &str) -> Key {
    format!("{HOSTS}{node}").into()
}

pub(super) fn lapsed_key(node: &str, accessor: &str) -> Key {
    format!("{LAPSED}{node}/{accessor}").into()
}

/// A value that proves knowledge of a secret without revealing it. The plain hash would prove
/// nothing, because every agent has the hashes of all tokens.
pub fn proof_of(secret: &str) -> String {
    hash(&format!("proof of {secret}"))
}

/// The record of an enrolled host, which owns the host's tokens, its policy and its vote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EnrolledHost {
    /// The node name, in lower case.
    pub node: String,
    /// Whether the host expires once the gossip pool has reaped it.
    pub is_ephemeral: bool,
    /// The accessor of the host token. It is also the ID of the host and of its policy, so a host
    /// with new secrets has a new ID.
    pub(crate) accessor: String,
    /// The accessor of a server's management token.
    pub(crate) management: Option<String>,
    /// The first server's earlier initial management tokens that nobody has deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) former: Vec<String>,
    /// The node ID of a server, once it has reported it. Autopilot looks for this field by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node_id: Option<String>,
    /// The Raft cluster that a server has reported. `init -restore` begins another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<String>,
    /// The protocol version that a server has reported. The leader looks for this field by name
    /// when gossip has forgotten a voter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) protocol: Option<u8>,
    /// Whether a server has reported that it knows secure federations, unlike version 0.7.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) federates: bool,
    /// The node ID of the latest agent that has run with the host token under another name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) alias: Option<String>,
    /// The node ID of another member that had the name while this host's agent asked for it. If
    /// that member has no valid token, it is a predecessor which the cluster has forgotten, and
    /// therefore could not revoke.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rival: Option<String>,
    /// The ID of the invitation with which the host has got its secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) invitation: Option<String>,
    /// What the host's credential and grants say, once its agent has asked for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) binding: Option<Binding>,
}

impl EnrolledHost {
    /// Reads a record.
    pub fn of(entry: &Entry) -> Self {
        content(entry)
    }

    /// The keys of the host token and of the host's policy.
    pub fn credential_keys(&self) -> [Key; 2] {
        ["token", "policy"].map(|kind| key(kind, &self.accessor))
    }

    /// The operations that delete a record with its tokens. They fail if the record changes first.
    pub fn removal(entry: &Entry) -> Vec<Op> {
        let host = Self::of(entry);
        let record = Op { key: record_key(&host.node), verb: Verb::DeleteCas(entry.modify_index) };
        let management = host.management_tokens().map(|accessor| key("token", accessor));
        let lapsed = host.tokens().map(|accessor| lapsed_key(&host.node, accessor));
        let keys = host.credential_keys().into_iter().chain(management).chain(lapsed);
        keys.map(delete).chain([record]).collect()
    }

    /// The operation that stores this record. It fails if another write changes the record first.
    pub(super) fn save(&self, state: &State) -> Op {
        let key = record_key(&self.node);
        put(key.clone(), self, state.own().get(&key))
    }

    pub(crate) const fn is_server(&self) -> bool {
        self.management.is_some()
    }

    /// The accessors of all tokens of the host, beginning with the host token.
    pub(in crate::manage) fn tokens(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.accessor).chain(self.management_tokens())
    }

    pub(in crate::manage) fn management_tokens(&self) -> impl Iterator<Item = &String> {
        self.management.iter().chain(&self.former)
    }
}

/// A note on a token whose host has lost its record without being removed.
///
/// The token is invalid but not revoked, so its host can enroll again with the same secret. The
/// note lets the leader revoke the secret if the host is removed or replaced before that.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LapsedToken {
    /// The [`proof_of`] the host token of the lost record.
    pub(super) proof: String,
    /// The services that the host was allowed to write.
    pub(super) services: Vec<String>,
    /// The rules with which an operator had restricted the host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) restrictions: String,
    /// The host's rules for services, which it keeps if it enrolls again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) list: Option<String>,
    /// The revocation to store if the host gets new secrets.
    pub(super) revocation: Revocation,
    /// The binding of an expired host. Without it, its outdated credentials would count again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) binding: Option<Binding>,
}

/// The operations that store a revocation, and its copy for snapshots.
pub(super) fn save_revocation(state: &State, accessor: &str, new: &Revocation) -> [Op; 2] {
    revocations::keys(accessor).map(|key| put(key.clone(), new, state.own().get(&key)))
}

/// Why the leader refuses an applicant whose token it does not accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The agent keeps running, and needs `join`.
    UnknownToken,
    /// The secrets are void for good. An agent leaves the cluster, and `join` chooses new secrets.
    Removed,
}

impl Rejection {
    pub(super) fn answer(self, node: &str) -> Managed {
        let status = match self {
            Self::UnknownToken => 403,
            Self::Removed => 410,
        };
        let body = format!(
            "the cluster does not know the token of {node}; run 'quorate join' there with a new \
             invitation"
        );
        Managed { status, body }
    }
}

/// The refusal of a request that conflicts with another host or record.
pub(in crate::manage) const fn conflict(body: String) -> Managed {
    Managed { status: 409, body }
}

/// The refusal of a host whose files would not work in this cluster.
pub(super) const fn unfit(body: String) -> Managed {
    Managed { status: 412, body }
}
