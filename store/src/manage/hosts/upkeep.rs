//! The leader's periodic work on former hosts: it keeps them revoked, and limits their number.

use std::cell::LazyCell;

use quorate_core::NodeId;

use super::{
    encoding::{EnrolledHost, LAPSED, LapsedToken, record_key},
    old_restores,
};
use crate::{
    access::{
        AclState,
        enforcement::FLOOR,
        revocations::{self, MAX_REVOCATIONS, Reason, Revocation},
    },
    manage::request::put,
    state::{Entry, Key, Op, State, Verb, content, delete, own::key},
};

/// Maximum number of repairs of one kind in one entry of the log.
const MAX_REPAIRS: usize = 512;
/// Maximum number of hosts that one entry of the log exempts from the floor.
const MAX_EXEMPTED: usize = 128;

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
        return forget_revocations(state, acls);
    }
    ops
}

/// The operations that delete the oldest revocations above the limit. One stays while a binding has
/// its token, because that binding would exempt the token's credentials from the floor.
fn forget_revocations(state: &State, acls: &AclState) -> Vec<Op> {
    let bound = LazyCell::new(|| acls.bound_tags());
    let of = |id: &String| &acls.revoked().by_accessor[id];
    let mut excess = acls.revoked().excess();
    excess.retain(|id| revocations::tag(&of(id).hash).is_none_or(|tag| !bound.contains(&tag)));
    excess.truncate(MAX_REPAIRS);
    let serial = excess.iter().filter_map(|id| of(id).serial).max();
    forget(state, acls, excess.into_iter().flat_map(|id| revocations::keys(id)), serial)
}

/// The next operations towards deleting the `keys` of former hosts, whose credentials have at most
/// this `serial` number.
///
/// The floor rises above that number in the same entry, so these credentials stay void. Before
/// that, agents get the binding of each enrolled client that is as old. Such a client needs no new
/// credential, so it may be off meanwhile.
fn forget(
    state: &State,
    acls: &AclState,
    keys: impl Iterator<Item = Key>,
    serial: Option<u64>,
) -> Vec<Op> {
    let floor = serial.map_or(0, |serial| serial.saturating_add(1)).max(acls.serial_floor());
    let exempt = |node: &str| {
        let mut host = EnrolledHost::of(state.own().get(&record_key(node))?);
        host.binding.as_mut()?.is_amended = true;
        (!host.is_server()).then(|| host.save(state))
    };
    let below =
        acls.bound_hosts().filter(|(_, h)| !h.binding.is_amended && h.binding.serial < floor);
    let mut ops = Vec::from_iter(below.filter_map(|(node, _)| exempt(node)).take(MAX_EXEMPTED));
    if ops.is_empty() {
        ops.extend(keys.map(delete));
        if floor > acls.serial_floor() {
            ops.push(put(FLOOR.into(), &floor, state.own().get(FLOOR)));
        }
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
    all.truncate(excess);
    let serial =
        all.iter().filter_map(|(_, note)| content::<LapsedToken>(note).revocation.serial).max();
    forget(state, acls, all.into_iter().map(|(key, _)| key.clone()), serial)
}
