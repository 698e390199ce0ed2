//! Decides which services a host may announce beyond its policy.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::catalog::MAX_GRANTS;

use super::{
    issue::{CredentialRequest, authority_from},
    receipt::{Statement, grantor_tag},
};
use crate::{
    access::{
        Access, AclState, Kind, Who,
        bindings::{Binding, Room},
        revocations::host_tag,
    },
    limits::MAX_NAME_BYTES,
    manage::request::PlanContext,
    names,
    state::AGENT_CAS,
};

/// Maximum number of agent CAs whose authority is tried on a receipt, which may be forged.
const MAX_AUTHORITIES: usize = 4;

/// Whether the token with this accessor exists, and may write `service`.
pub(super) fn allows(acls: &AclState, accessor: &str, service: &str) -> bool {
    acls.has_token(accessor) && !acls.forbids(accessor, service)
}

/// Withdraws the grants that their tokens no longer allow. A grant outlasts the deletion or expiry
/// of its token, as the registration of a service does.
pub(super) fn withdraw(acls: &AclState, binding: &mut Binding) {
    for (service, accessor) in std::mem::take(&mut binding.grants) {
        if !acls.forbids(&accessor, &service) {
            binding.grants.insert(service, accessor);
        } else if let Some(earlier) = binding.earlier.remove(&service)
            && allows(acls, &earlier, &service)
        {
            binding.grants.insert(service, earlier);
        } else if binding.withdrawn.len() < MAX_GRANTS {
            binding.withdrawn.insert(service, accessor);
        }
    }
}

/// The receipt in a request, if a lost Raft log has issued it to this host after the `revision`
/// that this log knows.
pub(super) fn lost_receipt(
    cx: &PlanContext<'_>,
    request: &CredentialRequest,
    revision: u64,
) -> Option<Statement> {
    let (lost, signature) = request.held.decode()?;
    if lost.grantors.revision <= revision
        || lost.serial < cx.acls.serial_floor()
        || lost.member != request.member
        || lost.node != names::key(&request.node)
    {
        return None;
    }
    // A host that is newer than the snapshot has joined again, and so has another token by now.
    // If this log knows the receipt's token, it has decided what becomes of that token's grants.
    let is_known = |tag: u64| {
        cx.acls.accessor_by_hash(&format!("{tag:016x}")).is_some()
            || cx.acls.bound_tags().contains(&tag)
    };
    if lost.host != host_tag(&request.token) && is_known(lost.host) {
        return None;
    }
    // The lost log may have begun with another CA than this one.
    let mut oldest = cx.state.own().tree(AGENT_CAS).take(MAX_AUTHORITIES);
    let is_signed = oldest.any(|(_, ca)| {
        lost.is_signed_by(&authority_from(&String::from_utf8_lossy(&ca.value)).public(), &signature)
    });
    is_signed.then_some(lost)
}

/// Takes the grants of a [`lost_receipt`] in place of the older ones in `binding`. A token that is
/// newer than the snapshot counts as deleted. The host's own token needs no receipt.
pub(super) fn recover(acls: &AclState, lost: Statement, binding: &mut Binding) {
    let tags = BTreeSet::from_iter(lost.grantors.tags.iter().flatten().copied());
    let tagged = acls.accessors().map(|accessor| (grantor_tag(accessor), accessor.as_str()));
    let accessors = BTreeMap::from_iter(tagged.filter(|(tag, _)| tags.contains(tag)));
    binding.grants.clear();
    for (service, tag) in lost.services.into_iter().zip(lost.grantors.tags) {
        let Some(tag) = tag else { continue };
        if binding.withdrawn.get(&service).is_none_or(|former| grantor_tag(former) != tag) {
            let accessor = accessors.get(&tag).copied().unwrap_or_default();
            binding.withdrawn.remove(&service);
            binding.grants.insert(service, accessor.to_owned());
        }
    }
    binding.revision = lost.grantors.revision;
}

/// Drops the grants that are not `wanted`, and adds those that their token in the request allows.
pub(super) fn update(
    cx: &PlanContext<'_>,
    request: &CredentialRequest,
    wanted: &BTreeSet<String>,
    binding: &mut Binding,
) {
    let wanted = BTreeSet::from_iter(wanted.iter().map(|name| names::key(name)));
    let mut room = drop_unwanted(cx.acls, &wanted, binding);
    let resolve = |secret: &String| cx.acls.who(secret, cx.now).map(Who::unobserved);
    let offered = request.tokens.iter().filter(|(_, secret)| **secret != request.token);
    let offered = BTreeMap::from_iter(offered.take(MAX_GRANTS));
    let own = resolve(&request.token);
    for name in wanted.into_iter().filter(|name| (1..=MAX_NAME_BYTES).contains(&name.len())) {
        let may_write = |who: &&Who| who.may(Kind::Service, &name, Access::Write);
        let shown = offered.get(&name).copied().and_then(resolve);
        // An agent forgets a service's token once it has the grant. So if an operator takes a
        // permission away by mistake and gives it back, only the binding still knows the token.
        let former = binding.withdrawn.get(&name).and_then(|id| cx.acls.owner(id, cx.now));
        let former = former.map(Who::unobserved);
        let mut grantor = shown.iter().chain(&former).find(may_write);
        if grantor.is_none() && !binding.allows(&name) {
            // The host's policy may be too large for its credential.
            grantor = own.as_ref().filter(may_write);
        }
        let Some(grantor) = grantor else { continue };
        let is_new = !binding.grants.contains_key(&name);
        if is_new && (binding.grants.len() >= MAX_GRANTS || !room.take(&name)) {
            continue;
        }
        grant(name, grantor.accessor(), binding);
    }
}

/// Forgets the services that are not `wanted`, and returns the room that is left for new grants.
fn drop_unwanted(acls: &AclState, wanted: &BTreeSet<String>, binding: &mut Binding) -> Room {
    let mut room = Room::FOR_GRANTS;
    binding.grants.retain(|name, _| wanted.contains(name) && room.take(name));
    binding.withdrawn.retain(|name, _| wanted.contains(name));
    binding.earlier.retain(|name, id| binding.grants.contains_key(name) && allows(acls, id, name));
    room
}

/// Records that the token with this accessor allows the host to announce `service`.
///
/// Instances of one service can be registered with different tokens, but a grant names only the
/// latest. The binding keeps one earlier token, on which [`withdraw`] falls back, so that narrowing
/// the latest token does not end the other instances.
fn grant(service: String, accessor: &str, binding: &mut Binding) {
    binding.withdrawn.remove(&service);
    let replaced = binding.grants.insert(service.clone(), accessor.to_owned());
    let Some(replaced) = replaced else { return };
    // An earlier token keeps its place, unless it has just become the latest one itself.
    let has_fallback = binding.earlier.get(&service).is_some_and(|earlier| earlier != accessor);
    if replaced != accessor && !has_fallback {
        binding.earlier.insert(service, replaced);
    }
}
