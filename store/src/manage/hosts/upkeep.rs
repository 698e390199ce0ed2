//! The leader's periodic work on former hosts: it keeps them revoked, and limits their number.

use quorate_core::NodeId;

use super::{
    encoding::{EnrolledHost, LAPSED, LapsedToken, record_key},
    old_restores,
};
use crate::{
    access::{
        AclState,
        revocations::{self, MAX_REVOCATIONS, Reason, Revocation},
    },
    state::{Entry, Key, Op, State, Verb, content, delete, own::key},
};

/// Maximum number of repairs of one kind in one entry of the log.
const MAX_REPAIRS: usize = 512;

/// Whether the server with this node ID was removed, and has not enrolled again. Its disk still has
/// a certificate, with which it would get the data and a vote. A new server record under its name
/// counts as its own until that record has a node ID.
pub(crate) fn is_removed_server(state: &State, acls: &AclState, id: NodeId) -> bool {
    let text = id.to_string();
    let is_its = |node_id: &Option<String>| node_id.as_ref() == Some(&text);
    let is_final = |one: &Revocation| {
        let new = state.own().get(&record_key(&one.node)).map(EnrolledHost::of);
        new.is_none_or(|new| new.node_id.is_some() || new.management.is_none())
    };
    let mut all = acls.revoked().by_accessor.values();
    all.any(|one| one.reason == Reason::Removed && is_its(&one.node_id) && is_final(one))
        && !state.is_enrolled_server(id)
}

/// The operations that copy the entries below the prefix `from` which are missing below `to`. With
/// `replaces`, they also overwrite those that differ.
fn copy(state: &State, from: &str, to: &str, replaces: bool) -> Vec<Op> {
    let write = |(key, entry): (&Key, &Entry)| {
        let key = Key::from(key.replacen(from, to, 1));
        let known = state.own().get(&key);
        let verb = Verb::Cas(entry.value.clone(), 0, known.map_or(0, |known| known.modify_index));
        known.is_none_or(|known| replaces && known.value != entry.value).then_some(Op { key, verb })
    };
    state.own().tree(from).filter_map(write).take(MAX_REPAIRS).collect()
}

/// The operations that delete revoked tokens and hosts which a restore has brought back, merge the
/// revocations of the snapshot with those of the cluster, and limit their number.
pub(crate) fn keep_revoked(state: &State, acls: &AclState) -> Vec<Op> {
    let revived = acls.revived_tokens().take(MAX_REPAIRS);
    let mut ops: Vec<_> = revived.map(|id| delete(key("token", id))).collect();
    ops.extend(old_restores::delete_revived_hosts(state, acls, MAX_REPAIRS));
    ops.extend(copy(state, revocations::SAVED, revocations::PREFIX, false));
    ops.extend(copy(state, revocations::PREFIX, revocations::SAVED, true));
    if ops.is_empty() {
        let excess = acls.revoked().excess().into_iter().take(MAX_REPAIRS);
        ops.extend(excess.flat_map(|id| revocations::keys(id)).map(delete));
    }
    ops
}

/// The operations that delete the notes on lapsed tokens above the limit, beginning with the oldest
/// ones of ephemeral hosts.
pub(crate) fn forget_excess(state: &State, acls: &AclState) -> Vec<Op> {
    let is_current = |key: &str| key.rsplit('/').next().is_some_and(|id| acls.has_token(id));
    let mut all = Vec::from_iter(state.own().tree(LAPSED).filter(|(k, _)| !is_current(k)));
    let excess = all.len().saturating_sub(MAX_REVOCATIONS).min(MAX_REPAIRS);
    if excess > 0 {
        let is_lasting = |entry| !content::<LapsedToken>(entry).revocation.is_ephemeral;
        all.sort_by_cached_key(|(_, entry)| (is_lasting(entry), entry.modify_index));
    }
    all.into_iter().take(excess).map(|(key, _)| delete(key.clone())).collect()
}
