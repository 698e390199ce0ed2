//! Finds the hosts whose credentials no longer match the ACLs.
//!
//! Policies change in many ways, such as edits, undos and restores. The leader therefore compares
//! afterwards: all hosts when it has loaded the ACLs, and then those that a change can affect.

use std::collections::BTreeSet;

use crate::{
    access::{AclState, bindings},
    manage,
    state::{
        Key, Op, State,
        own::{ACL_PREFIX, SWITCH},
    },
};

/// Maximum number of hosts that one review compares, so that it does not delay Raft.
const MAX_COMPARED: usize = 1024;
/// Maximum number of hosts that one log entry amends.
const MAX_AMENDED: usize = 128;
/// Maximum number of changed records that are remembered. After more, all hosts are compared.
const MAX_CHANGED: usize = 8192;

/// The work that is left for the leader.
#[derive(Debug, Default)]
pub(crate) struct BindingReview {
    /// The keys that have changed since the last review. `None` if any may have.
    changed: Option<Vec<Key>>,
    /// The names of the hosts whose binding may be outdated.
    pending: BTreeSet<String>,
    /// Whether no client is left to displace from the node ID of another host.
    has_unique_ids: bool,
}

impl BindingReview {
    /// Notes the change of an internal record.
    pub(crate) fn note(&mut self, key: &Key) {
        self.has_unique_ids &= !bindings::is_holder(key);
        match &mut self.changed {
            Some(keys) if keys.len() < MAX_CHANGED && &**key != SWITCH => keys.push(key.clone()),
            _ => self.changed = None,
        }
    }

    fn add_affected(&mut self, acls: &AclState) {
        let Some(keys) = self.changed.replace(Vec::new()) else {
            self.has_unique_ids = false;
            self.pending = acls.bound_hosts().map(|(node, _)| node.to_owned()).collect();
            return;
        };
        let records = keys.iter().filter_map(|key| key.strip_prefix(ACL_PREFIX)?.split_once('/'));
        let relevant =
            records.filter(|(kind, _)| ["host", "token", "policy", "role"].contains(kind));
        let ids = BTreeSet::from_iter(relevant.map(|(_, id)| id));
        if ids.is_empty() {
            return;
        }
        for (node, host) in acls.bound_hosts() {
            let mut tokens = host.binding.grants.values().chain([&host.accessor]);
            if ids.contains(node) || tokens.any(|accessor| acls.links_to_any(accessor, &ids)) {
                self.pending.insert(node.to_owned());
            }
        }
    }

    /// The next amendments. A host stays pending until it needs none, because a write may be lost.
    pub(crate) fn run(&mut self, state: &State, acls: &AclState, now: u64) -> Vec<Op> {
        self.add_affected(acls);
        let mut ops = if self.has_unique_ids { Vec::new() } else { manage::displace(state, acls) };
        self.has_unique_ids = ops.is_empty();
        ops.truncate(MAX_AMENDED / 2);
        for node in Vec::from_iter(self.pending.iter().take(MAX_COMPARED).cloned()) {
            match manage::amend(state, acls, &node, now) {
                Some(op) if ops.iter().any(|other| other.key == op.key) => {}
                Some(op) => ops.push(op),
                None => drop(self.pending.remove(&node)),
            }
            if ops.len() == MAX_AMENDED {
                break;
            }
        }
        ops
    }
}
