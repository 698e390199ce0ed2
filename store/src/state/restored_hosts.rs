//! What a restore does to enrolled hosts.
//!
//! A restore takes the data back in time, but the machines keep today's secrets. So the cluster's
//! hosts stay, with their tokens and policies. A snapshot of another Raft log, as after
//! `init -restore`, also adds the hosts that this cluster has never known.
//!
//! All servers must apply a log entry in the same way, in every version. This file therefore has
//! its own definitions of the few fields that it reads, and its rules must never change.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{
    keys::{Entry, Op, Table, content, set},
    own::{HOSTS, Key, LAPSED_TOKENS, REVOKED, REVOKED_COPIES, key},
    restore::RestoreFlags,
};
use crate::encoding::{hex, to_json};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Host {
    node: String,
    is_ephemeral: bool,
    accessor: String,
    management: Option<String>,
    former: Vec<String>,
    node_id: Option<String>,
}

impl Host {
    fn all(table: &Table) -> impl Iterator<Item = Self> {
        table.tree(HOSTS).map(|(_, entry)| content(entry))
    }

    fn tokens(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.accessor).chain(&self.management).chain(&self.former)
    }

    /// The keys of the host's record, policy and tokens.
    fn keys(&self) -> impl Iterator<Item = Key> {
        let tokens = self.tokens().map(|accessor| key("token", accessor));
        tokens.chain([key("host", &self.node), key("policy", &self.accessor)])
    }
}

/// A token, a role or a policy.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AclRecord {
    name: String,
    secret: String,
    policies: Vec<String>,
    roles: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Revocation {
    hash: String,
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_id: Option<String>,
    reason: String,
    is_ephemeral: bool,
    index: u64,
}

fn hash_of(token: &Entry) -> String {
    hex(&Sha256::digest(content::<AclRecord>(token).secret))
}

/// The hash of the secret of a valid or deleted token, if `table` knows it.
fn secret_hash(table: &Table, accessor: &str) -> Option<String> {
    if let Some(token) = table.get(&key("token", accessor)) {
        return Some(hash_of(token));
    }
    let deleted: Revocation = content(table.get(&format!("{REVOKED_COPIES}{accessor}"))?);
    Some(deleted.hash).filter(|hash| !hash.is_empty())
}

/// The hosts that were removed or got new secrets, according to the cluster or the snapshot.
#[derive(Default)]
struct Ended {
    accessors: BTreeSet<String>,
    hashes: BTreeSet<String>,
    /// The highest index of any revocation.
    index: u64,
}

impl Ended {
    fn read(current: &Table, snapshot: &Table) -> Self {
        let mut ended = Self::default();
        let sources = [(current, REVOKED), (current, REVOKED_COPIES), (snapshot, REVOKED_COPIES)];
        for (table, prefix) in sources {
            for (key, entry) in table.tree(prefix) {
                let revocation: Revocation = content(entry);
                ended.index = ended.index.max(revocation.index);
                if matches!(revocation.reason.as_str(), "Removed" | "Renewed") {
                    ended.accessors.insert(key[prefix.len()..].to_owned());
                    ended.hashes.insert(revocation.hash);
                }
            }
        }
        ended
    }

    fn has(&self, table: &Table, accessor: &str) -> bool {
        self.accessors.contains(accessor)
            || secret_hash(table, accessor).is_some_and(|hash| self.hashes.contains(&hash))
    }
}

/// Changes the operations that turn the `current` records into those of the `snapshot`, as the
/// `flags` of the restore demand.
pub(super) fn adjust(ops: &mut Vec<Op>, current: &Table, snapshot: &Table, flags: RestoreFlags) {
    if !flags.keeps_hosts {
        return;
    }
    let ended = Ended::read(current, snapshot);
    let mut kept = BTreeMap::new();
    for host in Host::all(current).filter(|host| !ended.has(current, &host.accessor)) {
        kept.insert(host.node.clone(), host);
    }
    let mut untouched = BTreeSet::new();
    let mut replaced = Vec::new();
    for saved in Host::all(snapshot) {
        let note = format!("{LAPSED_TOKENS}{}/{}", saved.node, saved.accessor);
        let is_unknown = flags.adds_hosts
            && !ended.has(snapshot, &saved.accessor)
            && current.get(&note).is_none();
        match kept.get(&saved.node) {
            None if is_unknown => {}
            Some(host) if is_unknown && host.accessor != saved.accessor => {
                let secret = secret_hash(current, &host.accessor);
                if secret.is_some() && secret == secret_hash(snapshot, &saved.accessor) {
                    // The first server has lost its Raft log, and has enrolled itself again. The
                    // saved record has the same secret, and the policy as operators have edited it.
                    kept.remove(&saved.node);
                } else {
                    untouched.extend(saved.keys());
                    replaced.push(saved);
                }
            }
            _ => untouched.extend(saved.keys()),
        }
    }
    untouched.extend(kept.values().flat_map(Host::keys));

    let accessors = kept.values().flat_map(Host::tokens);
    let tokens = Vec::from_iter(accessors.filter_map(|id| current.get(&key("token", id))));
    let in_use = BTreeSet::from_iter(tokens.iter().map(|token| hash_of(token)));
    // No second token may get the secret of a token that stays.
    let twins = snapshot.tree("acl/token/").filter(|(_, token)| in_use.contains(&hash_of(token)));
    untouched.extend(twins.map(|(key, _)| key.clone()));
    let attached = newer_attachments(current, snapshot, &tokens);

    ops.retain(|op| !untouched.contains(&op.key) && !attached.contains(&op.key));
    ops.extend(resolve_names(current, snapshot, &attached));
    for host in replaced {
        ops.extend(revoke(snapshot, &host, &in_use, ended.index.saturating_add(1)));
    }
}

/// The keys of the roles and policies that `tokens` link to, and that the snapshot lacks. Without
/// them, a host would lose a permission that it needs, or a `deny` rule that restricts it.
fn newer_attachments(current: &Table, snapshot: &Table, tokens: &[&Entry]) -> BTreeSet<Key> {
    let mut found = BTreeSet::new();
    let mut holders = tokens.to_vec();
    while let Some(holder) = holders.pop() {
        let AclRecord { policies, roles, .. } = content(holder);
        let policies = policies.iter().map(|id| key("policy", id));
        for link in policies.chain(roles.iter().map(|id| key("role", id))) {
            if snapshot.get(&link).is_none() && found.insert(link.clone()) {
                holders.extend(current.get(&link));
            }
        }
    }
    found
}

/// The operations that append its ID to the name of each `attached` role or policy whose name
/// belongs to another one in the snapshot.
fn resolve_names(current: &Table, snapshot: &Table, attached: &BTreeSet<Key>) -> Vec<Op> {
    let name_of = |entry: &Entry| content::<AclRecord>(entry).name.to_ascii_lowercase();
    let mut ops = Vec::new();
    for prefix in ["acl/policy/", "acl/role/"] {
        let taken = BTreeSet::from_iter(snapshot.tree(prefix).map(|(_, entry)| name_of(entry)));
        for (key, entry) in current.tree(prefix) {
            if attached.contains(key) && taken.contains(&name_of(entry)) {
                let mut record: BTreeMap<String, Value> = content(entry);
                let name = format!("{:.90}-{}", name_of(entry), &key[prefix.len()..]);
                record.insert("name".into(), name.into());
                ops.push(set(key.clone(), to_json(&record)));
            }
        }
    }
    ops
}

/// The operations that revoke a host of the snapshot whose name belongs to another host now. The
/// leader later copies the revocations for snapshots.
fn revoke(snapshot: &Table, host: &Host, in_use: &BTreeSet<String>, index: u64) -> Vec<Op> {
    let mut ops = Vec::new();
    for accessor in host.tokens() {
        let revocation = Revocation {
            hash: secret_hash(snapshot, accessor).unwrap_or_default(),
            node: host.node.clone(),
            node_id: host.node_id.clone(),
            reason: "Removed".into(),
            is_ephemeral: host.is_ephemeral,
            index,
        };
        if !in_use.contains(&revocation.hash) {
            ops.push(set(format!("{REVOKED}{accessor}").into(), to_json(&revocation)));
        }
    }
    ops
}
