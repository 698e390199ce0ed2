//! Decides which services a host may announce beyond its policy.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::catalog::MAX_GRANTS;

use super::issue::{CredentialRequest, authority_of};
use crate::{
    access::{
        Access, AclState, Kind, Who,
        bindings::{Binding, Room},
    },
    limits::MAX_NAME_BYTES,
    manage::request::PlanContext,
    names,
    state::AGENT_CAS,
};

/// Withdraws the grants that their tokens no longer allow. A grant outlasts the deletion or expiry
/// of its token, as the registration of a service does.
pub(super) fn withdraw(acls: &AclState, binding: &mut Binding) {
    for (service, accessor) in std::mem::take(&mut binding.grants) {
        if !acls.forbids(&accessor, &service) {
            binding.grants.insert(service, accessor);
        } else if binding.withdrawn.len() < MAX_GRANTS {
            binding.withdrawn.insert(service, accessor);
        }
    }
}

/// Adds the grants that a lost Raft log has had. The end of a grant raises the serial number, so no
/// other grant can be missing from the binding and still be current. Their tokens are unknown.
pub(super) fn recover(cx: &PlanContext<'_>, request: &CredentialRequest, binding: &mut Binding) {
    let mut lost = Vec::from_iter(request.held.decode());
    lost.retain(|grant| {
        grant.host == binding.host
            && grant.serial >= binding.serial
            && !binding.grants.contains_key(&grant.service)
    });
    if lost.is_empty() {
        return;
    }
    let cas = cx.state.own().tree(AGENT_CAS).map(|(key, ca)| (key.clone(), ca.clone()));
    let Some(authority) = authority_of(&Vec::from_iter(cas)) else { return };
    lost.truncate(MAX_GRANTS.saturating_sub(binding.grants.len()));
    for grant in lost.into_iter().take_while(|grant| grant.verify(&authority.public())) {
        binding.grants.insert(grant.service, String::new());
    }
}

/// Drops the grants that are not `wanted`, and adds those that their token in the request allows.
pub(super) fn update(
    cx: &PlanContext<'_>,
    request: &CredentialRequest,
    wanted: &BTreeSet<String>,
    binding: &mut Binding,
) {
    let wanted = BTreeSet::from_iter(wanted.iter().map(|name| names::key(name)));
    let mut room = Room::FOR_GRANTS;
    binding.grants.retain(|name, _| wanted.contains(name) && room.take(name));
    binding.withdrawn.retain(|name, _| wanted.contains(name));
    let resolve = |secret: &String| cx.acls.who(secret, cx.now).map(Who::unobserved);
    let offered = request.tokens.iter().filter(|(_, secret)| **secret != request.token);
    let offered = BTreeMap::from_iter(offered.take(MAX_GRANTS));
    let own = resolve(&request.token);
    for name in wanted.into_iter().filter(|name| (1..=MAX_NAME_BYTES).contains(&name.len())) {
        let may_write = |who: &&Who| who.may(Kind::Service, &name, Access::Write);
        let former = binding.withdrawn.get(&name).and_then(|id| cx.acls.owner(id, cx.now));
        let former = former.map(Who::unobserved);
        let shown = offered.get(&name).copied().and_then(resolve);
        let mut grantor = shown.iter().chain(&former).find(may_write);
        if grantor.is_none() && !binding.allows(&name) {
            // The host's policy may be too large for its credential.
            grantor = own.as_ref().filter(may_write);
        }
        let Some(grantor) = grantor else { continue };
        let is_known = binding.grants.contains_key(&name);
        if is_known || binding.grants.len() < MAX_GRANTS && room.take(&name) {
            binding.withdrawn.remove(&name);
            binding.grants.insert(name, grantor.accessor().to_owned());
        }
    }
}
