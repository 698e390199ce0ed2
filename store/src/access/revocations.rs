//! The revoked tokens of enrolled hosts.
//!
//! Revocations are stored outside `acl/`, so that a snapshot restore does not undo them on servers
//! of any version. Each also has a copy below `acl/`, which saved snapshots carry to a new cluster.
//! The leader merges the two sets.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::records::hash;
pub(crate) use crate::state::own::{REVOKED as PREFIX, REVOKED_COPIES as SAVED};
use crate::{encoding::to_json, state::Key};

/// Maximum number of revocations, counted separately for ephemeral hosts and for other hosts. The
/// oldest are dropped first.
pub(crate) const MAX_REVOCATIONS: usize = 4096;

/// Why a token was revoked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The token's host was removed or replaced. An agent with this token leaves the cluster.
    Removed,
    /// The token belonged to a server that was issued new credentials. The server stays in the
    /// cluster, because the Raft quorum may need it.
    Renewed,
    /// An operator has deleted the token. Its host stays enrolled.
    #[default]
    #[serde(other)]
    Deleted,
}

/// The record of one revoked token. It is stored as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Revocation {
    /// The hash of the token's secret. Empty if the secret is unknown, because a server of version
    /// 0.5.0 deleted the token before the revocation was recorded.
    pub(crate) hash: String,
    /// For a token that an operator has deleted: the hash of the proof with which its host can
    /// show that the token was its own. `None` if version 0.6 or older has deleted the token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) proof_hash: Option<String>,
    pub(crate) node: String,
    /// The host's node ID, if the host is a server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node_id: Option<String>,
    pub(crate) reason: Reason,
    pub(crate) is_ephemeral: bool,
    /// Orders the revocations by age. The Raft index alone could not, because it starts over in a
    /// cluster that is restored from a snapshot.
    pub(crate) index: u64,
    /// The IDs of the gossip keys that the host knew when it was evicted. The eviction is complete
    /// once no agent has any of these keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) gossip_keys: Vec<u32>,
    /// The serial number of the host's last gossip credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) serial: Option<u64>,
    /// Set while that credential still counts, because the host's agent is changing to new secrets:
    /// the time of the revocation, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) handover: Option<u64>,
    /// Whether a rekeying has revoked the token. The certificates of its services then end with the
    /// former service CA, so that the mesh keeps working.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_exposed: bool,
    /// The accessor of the token for which an exposed one stands during its `handover`, because the
    /// host's DNS and proxy still use it. A thief gains no permission by that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) successor: Option<String>,
}

/// All revoked tokens of hosts.
#[derive(Debug, Default)]
pub struct Revocations {
    pub(crate) by_accessor: BTreeMap<String, Revocation>,
    by_hash: BTreeMap<String, Reason>,
    /// The hashes of the secrets that a rekeying has revoked.
    exposed: BTreeSet<String>,
    /// Each [`Revocation::successor`], by the hash of the revoked secret.
    successors: BTreeMap<String, String>,
    /// The highest `Revocation::index` seen so far.
    pub(crate) index: u64,
}

/// The key of a revocation, and the key of its copy that saved snapshots contain.
pub(crate) fn keys(accessor: &str) -> [Key; 2] {
    [PREFIX, SAVED].map(|prefix| format!("{prefix}{accessor}").into())
}

pub(crate) fn tag(hash: &str) -> Option<u64> {
    u64::from_str_radix(hash.get(..16)?, 16).ok()
}

/// The number that identifies a host in the certificates of its services, derived from the secret
/// of its token.
pub fn host_tag(secret: &str) -> u64 {
    tag(&hash(secret)).unwrap_or_default()
}

impl Revocations {
    pub(super) fn set(&mut self, accessor: &str, new: Option<Revocation>) {
        if let Some(old) = self.by_accessor.remove(accessor) {
            self.by_hash.remove(&old.hash);
            self.exposed.remove(&old.hash);
            self.successors.remove(&old.hash);
        }
        if let Some(new) = new {
            self.index = self.index.max(new.index);
            self.by_hash.insert(new.hash.clone(), new.reason);
            if new.is_exposed {
                self.exposed.insert(new.hash.clone());
            }
            self.successors.extend(new.successor.clone().map(|id| (new.hash.clone(), id)));
            self.by_accessor.insert(accessor.to_owned(), new);
        }
    }

    /// Why a secret was revoked, if it was.
    pub fn reason(&self, secret: &str) -> Option<Reason> {
        self.by_hash.get(&hash(secret)).copied()
    }

    /// The accessor ID of the token with this secret, if it was revoked because an operator deleted
    /// it.
    pub(crate) fn deleted(&self, secret: &str) -> Option<&String> {
        let hash = hash(secret);
        self.by_hash.get(&hash).filter(|reason| **reason == Reason::Deleted)?;
        self.by_accessor.iter().find(|(_, one)| one.hash == hash).map(|(id, _)| id)
    }

    pub(super) fn has_hash(&self, hash: &str) -> bool {
        self.by_hash.contains_key(hash)
    }

    /// The names, in lower case, of hosts that were removed or replaced.
    pub fn removed_nodes(&self) -> impl Iterator<Item = &str> {
        let removed = self.by_accessor.values().filter(|one| one.reason == Reason::Removed);
        removed.map(|one| one.node.as_str())
    }

    /// The names of the evicted hosts that have a gossip key with one of these IDs.
    pub fn key_holders(&self, ids: &BTreeSet<u32>) -> BTreeSet<String> {
        let has_one = |one: &&Revocation| one.gossip_keys.iter().any(|id| ids.contains(id));
        self.by_accessor.values().filter(has_one).map(|one| one.node.clone()).collect()
    }

    /// The accessor of the token for which the revoked secret with this hash stands for a moment.
    pub(super) fn successor(&self, hash: &str) -> Option<&String> {
        self.successors.get(hash)
    }

    /// For each revoked token, the number that identifies its host in the certificates of services.
    /// See [`host_tag`].
    pub fn tags(&self) -> impl Iterator<Item = u64> {
        self.by_hash
            .keys()
            .filter(|hash| !self.exposed.contains(*hash))
            .filter_map(|hash| tag(hash))
    }

    /// The [tags](host_tag) of the hosts that must leave the gossip pool.
    pub(super) fn removed_tags(&self) -> impl Iterator<Item = u64> {
        let removed = self.by_accessor.values().filter(|one| one.reason == Reason::Removed);
        removed.filter(|one| one.handover.is_none()).filter_map(|one| tag(&one.hash))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (String, Vec<u8>)> {
        self.by_accessor.iter().map(|(id, one)| (format!("{PREFIX}{id}"), to_json(one)))
    }

    /// The accessors of the oldest revocations above the limit. Ephemeral hosts are counted
    /// separately, so that an autoscaling group cannot push out the revocations of other hosts.
    pub(crate) fn excess(&self) -> Vec<&String> {
        if self.by_accessor.len() <= MAX_REVOCATIONS {
            return Vec::new();
        }
        let oldest = |is_ephemeral: bool| {
            let all = self.by_accessor.iter().filter(|(_, one)| one.is_ephemeral == is_ephemeral);
            let mut all: Vec<_> = all.map(|(id, one)| (one.index, id)).collect();
            let count = all.len().saturating_sub(MAX_REVOCATIONS);
            if count > 0 {
                all.select_nth_unstable(count);
            }
            all.into_iter().take(count).map(|(_, id)| id)
        };
        oldest(false).chain(oldest(true)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ephemeral_hosts_displace_only_their_own_oldest_entries() {
        let mut all = Revocations::default();
        for index in 0..=MAX_REVOCATIONS as u64 + 1 {
            let one = Revocation { index, is_ephemeral: index > 0, ..Revocation::default() };
            all.set(&index.to_string(), Some(one));
        }
        assert_eq!(all.excess(), ["1"]);
    }
}
