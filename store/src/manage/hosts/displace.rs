//! Leaves each node ID with one holder, because a holder can sign that the member has left.
//!
//! `bind` refuses a client the ID of another host. An ID can still get two holders: a server signs
//! its own credential, so it cannot be refused, and a restore adds hosts from another Raft log.

use quorate_core::NodeId;

use super::{
    encoding::{EnrolledHost, LapsedToken},
    old_restores::is_dropped_server,
};
use crate::{
    access::{AclState, bindings::Binding},
    state::{Op, State, content, own::HOSTS, put},
};

/// The node ID in the binding of a client that has lost its own. No credential has this ID, so the
/// amendment voids all that the client has.
pub(super) const NO_MEMBER: NodeId = NodeId::from_bytes(*b"quorate: no node");

/// The operations that take each node ID with several holders from all clients but its owner. That
/// is a server, or else the client with the latest binding. Expired hosts come last.
pub(crate) fn displace(state: &State, acls: &AclState) -> Vec<Op> {
    let mut all = Vec::from_iter(acls.holders(|member| member != NO_MEMBER));
    all.sort_by_key(|holder| holder.member);
    let mut ops = Vec::new();
    for holders in all.chunk_by(|a, b| a.member == b.member).filter(|same| same.len() > 1) {
        let owner = holders.iter().max_by_key(|holder| {
            let is_enrolled = holder.key.starts_with(HOSTS);
            let is_server = is_enrolled
                && state.own().get(holder.key).is_some_and(|e| EnrolledHost::of(e).is_server());
            (is_server, is_enrolled, holder.serial)
        });
        let Some(owner) = owner else { continue };
        let others = holders.iter().filter(|holder| holder.node != owner.node);
        ops.extend(others.filter_map(|holder| unbind(state, holder.key)));
    }
    ops
}

/// The operation that takes the node ID from the record with this key, unless it is a server's.
fn unbind(state: &State, key: &str) -> Option<Op> {
    let entry = state.own().get(key)?;
    let void = |old: Binding| Binding {
        member: NO_MEMBER,
        serial: old.serial.saturating_add(1),
        is_amended: true,
        ..old
    };
    if key.starts_with(HOSTS) {
        let mut host = EnrolledHost::of(entry);
        host.binding = host.binding.map(void);
        (!host.is_server()).then(|| host.save(state))
    } else {
        let mut note: LapsedToken = content(entry);
        note.binding = note.binding.map(void);
        (!is_dropped_server(&note)).then(|| put(key.into(), &note, Some(entry)))
    }
}
