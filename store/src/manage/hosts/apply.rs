//! Turns an admitted enrollment into one transaction.
//!
//! Invariant: a token never loses its record in an enrollment without being revoked in the same
//! transaction. Otherwise nobody could revoke it later, and a snapshot could bring it back.

use super::{
    admit::{Admission, Transition},
    credentials,
    encoding::{EnrolledHost, LapsedToken, lapsed_key, save_revocation},
    identify::{Evidence, Identity},
    invitation::redeemed_by,
    policy::{self, FormerPolicy},
    registry::Registration,
};
use crate::{
    access::{
        Rules,
        bindings::Binding,
        records::hash,
        revocations::{self, Reason},
    },
    encoding::to_json,
    manage::{
        operation::{Handled, Step, commit},
        request::{Manage, Managed, PlanContext},
    },
    state::{Op, set},
};

/// Plans the writes of a transition. Answers `false` if they revoke another host.
pub(super) fn apply(
    cx: &PlanContext<'_>,
    request: &Manage,
    name: &Registration<'_>,
    identity: &Identity<'_>,
    evidence: &Evidence,
    Admission { transition, terms, redemption }: Admission,
) -> Handled<bool> {
    let (own_record, reason) = match transition {
        Transition::Confirm => return commit(Vec::from_iter(note_rival(cx, name, evidence))),
        Transition::Renew => (Some(&name.record), name.record.reason_for_renewal()),
        Transition::Create | Transition::Replace => {
            (identity.abandoned().map(|former| &former.record), Reason::Removed)
        }
    };
    let host = EnrolledHost {
        is_ephemeral: terms.uses.is_none(),
        invitation: redeemed_by(redemption.as_slice()).map(str::to_owned),
        node_id: own_record.and_then(|own| own.node_id.clone()),
        cluster: own_record.and_then(|own| own.cluster.clone()),
        protocol: own_record.and_then(|own| own.protocol),
        federates: own_record.is_some_and(|own| own.federates),
        binding: inherited_binding(name, identity, evidence),
        ..new_record(cx, request, name, identity, evidence)?
    };
    let inherited = inherited_policy(cx, name, identity, evidence);
    let rules = policy::text(&evidence.host.node, &terms.services, &inherited);
    let written = write_host(cx, &host, rules, identity, evidence);

    let is_same_machine = transition == Transition::Renew && evidence.has_had_token_of(name);
    let mut ended = end_record(cx, name, reason, is_same_machine, &host, &written);
    if let Some(former) = identity.abandoned() {
        let reason = former.record.reason_for_renewal();
        ended.extend(end_record(cx, former, reason, false, &host, &written));
    }
    let ends_lapsed_host = end_lapsed(cx, name, evidence, &mut ended);
    ended.extend(hand_over_restrictions(name, &evidence.host.token));
    for (accessor, note) in identity.former_name.iter().flat_map(|former| &former.lapsed) {
        if evidence.has_owned(note) {
            ended.extend(note.revoke(cx, accessor, note.revocation.reason));
        }
    }
    debug_assert!(is_accounted_for(name, &host, &ended), "{transition:?} orphans a token");

    let ends_holder = transition == Transition::Replace && host.accessor != name.record.accessor;
    let ops = written.into_iter().chain(ended).chain(redemption).collect();
    Ok(Step::Done(ops, !ends_holder && !ends_lapsed_host))
}

/// Whether each token of the `old` record belongs to the `new` one, or is revoked by `ops`.
fn is_accounted_for(old: &Registration<'_>, new: &EnrolledHost, ops: &[Op]) -> bool {
    let is_revoked = |id: &str| ops.iter().any(|op| revocations::keys(id).contains(&op.key));
    let is_kept = |id: &str| new.tokens().any(|kept| kept == id);
    old.entry.is_none() || old.record.tokens().all(|id| is_kept(id) || is_revoked(id))
}

/// Records the member that keeps a confirmed host from its name, so that it is told to leave.
fn note_rival(cx: &PlanContext<'_>, name: &Registration<'_>, evidence: &Evidence) -> Option<Op> {
    if evidence.rival.is_none() || evidence.rival == name.record.rival {
        return None;
    }
    Some(EnrolledHost { rival: evidence.rival.clone(), ..name.record.clone() }.save(cx.state))
}

/// A record with the name of the applicant, and with accessors for its secrets.
fn new_record(
    cx: &PlanContext<'_>,
    request: &Manage,
    name: &Registration<'_>,
    identity: &Identity<'_>,
    evidence: &Evidence,
) -> Result<EnrolledHost, Managed> {
    let old = &name.record;
    let accessor = match &identity.deleted {
        Some(accessor) => accessor.clone(),
        None => credentials::accessor(cx, &evidence.host.token, &[&old.accessor], request.id(0))?,
    };
    let mut host = EnrolledHost { node: name.node.clone(), accessor, ..EnrolledHost::default() };
    if let Some(secret) = &evidence.host.management {
        // The founder's management token exists already, and is the token of the request.
        let own = old.management_tokens().map(String::as_str).chain([cx.who.accessor()]);
        let own = Vec::from_iter(own);
        host.management = Some(credentials::accessor(cx, secret, &own, request.id(1))?);
    }
    Ok(host)
}

/// The rules that the applicant inherits: all of them if it has proved the token of their host, and
/// otherwise only the restrictions and the list of services.
fn inherited_policy(
    cx: &PlanContext<'_>,
    name: &Registration<'_>,
    identity: &Identity<'_>,
    evidence: &Evidence,
) -> FormerPolicy {
    let source = identity.former_name.as_ref().unwrap_or(name);
    let node = source.node.clone();
    let id = &source.record.accessor;
    let (restrictions, list) = match cx.acls.rules_of(id) {
        Some(rules) if identity.proven.is_some() && policy::suffice(&node, rules) => {
            let list = Some(policy::list(rules));
            return FormerPolicy { node, rules: rules.clone(), is_whole: true, list };
        }
        Some(rules) => {
            // The new token lacks the further policies and roles, which may have narrowed the list.
            let mut effective = cx.acls.attached_rules(id);
            effective.add(rules);
            // A server has all secrets, so a client's list would only hide its services.
            let has_same_role = source.record.is_server() == evidence.host.management.is_some();
            let list = has_same_role.then(|| policy::inheritable_list(&effective));
            (policy::restrictions(&node, rules), list)
        }
        None => {
            let notes = source.lapsed.iter().map(|(_, note)| note);
            // Operators no longer see an expired host, so no other machine gets its list.
            let mut own = notes.clone().filter(|n| evidence.reuses(n) || evidence.has_owned(n));
            let list = own.find_map(|note| note.list.clone());
            (notes.map(|note| note.restrictions.as_str()).collect(), list)
        }
    };
    let rules = Rules::parse(&restrictions).unwrap_or_default();
    FormerPolicy { node, rules, is_whole: false, list }
}

/// The binding that the same machine has had. A host with new secrets keeps the grants of other
/// tokens, which may be gone. An expired host that returns also still has its old credentials.
fn inherited_binding(
    name: &Registration<'_>,
    identity: &Identity<'_>,
    evidence: &Evidence,
) -> Option<Binding> {
    let former = identity.abandoned().unwrap_or(name);
    let (accessor, binding) = if evidence.has_had_token_of(former) {
        (&former.record.accessor, former.record.binding.as_ref()?)
    } else {
        let own = name.lapsed.iter().filter(|(_, note)| evidence.reuses(note));
        let bound = own.filter_map(|(accessor, note)| Some((accessor, note.binding.as_ref()?)));
        bound.max_by_key(|(_, binding)| binding.serial)?
    };
    let mut binding = binding.clone();
    binding.grants.retain(|_, grantor| grantor != accessor);
    binding.serial = binding.serial.saturating_add(1);
    binding.is_amended = true;
    Some(binding)
}

/// The operations that write the policy, the tokens and the record of `host`.
fn write_host(
    cx: &PlanContext<'_>,
    host: &EnrolledHost,
    rules: String,
    identity: &Identity<'_>,
    evidence: &Evidence,
) -> Vec<Op> {
    let node = &evidence.host.node;
    let mut ops = vec![credentials::host_policy(cx, node, host, rules)];
    if identity.deleted.is_none() {
        let former = identity.proven.clone();
        ops.push(credentials::host_token(cx, node, &host.accessor, &evidence.host.token, former));
    }
    if let (Some(id), Some(secret)) = (&host.management, &evidence.host.management) {
        ops.push(credentials::management_token(cx, node, id, secret));
    }
    ops.push(host.save(cx.state));
    ops
}

/// The operations that delete the `old` record and revoke its tokens, except for what `written`
/// has given to the `new` record. If that `is_same_machine`, its agent needs a moment to change.
fn end_record(
    cx: &PlanContext<'_>,
    old: &Registration<'_>,
    reason: Reason,
    is_same_machine: bool,
    new: &EnrolledHost,
    written: &[Op],
) -> Vec<Op> {
    let Some(entry) = old.entry else { return Vec::new() };
    let mut ops = EnrolledHost::removal(entry);
    ops.retain(|removal| written.iter().all(|op| op.key != removal.key));
    let ended = old.record.tokens().filter(|id| new.tokens().all(|kept| kept != *id));
    for id in ended {
        let mut revocation = old.record.revocation(cx.state, cx.acls, id, reason);
        if is_same_machine && *id == old.record.accessor {
            revocation.is_exposed = cx.acls.is_exposed_host(id);
            if revocation.is_exposed && cx.acls.has_token(id) {
                revocation.successor = Some(new.accessor.clone());
            }
            if revocation.successor.is_some() || !new.is_server() {
                revocation.handover = Some(cx.now);
            }
        }
        ops.extend(save_revocation(cx.state, id, &revocation));
    }
    ops
}

/// Adds the revocations of the name's lapsed tokens to `ops`, and returns whether some belong to
/// another machine. An agent that enrolls again by itself revokes none.
fn end_lapsed(
    cx: &PlanContext<'_>,
    name: &Registration<'_>,
    evidence: &Evidence,
    ops: &mut Vec<Op>,
) -> bool {
    if evidence.proof.is_none() && evidence.host.is_returning {
        return false;
    }
    let mut ends_another = false;
    for (accessor, note) in name.lapsed.iter().filter(|(_, note)| !evidence.reuses(note)) {
        let is_own = evidence.has_owned(note);
        let reason = if is_own { note.revocation.reason } else { Reason::Removed };
        ops.extend(note.revoke(cx, accessor, reason));
        ends_another |= !is_own;
    }
    ends_another
}

/// Clears the restrictions and the list in the notes on a host that enrolls again with its
/// `secret`. Its new policy owns them from now on, so that an operator can change them for good.
fn hand_over_restrictions(name: &Registration<'_>, secret: &str) -> Vec<Op> {
    let mut ops = Vec::new();
    for (accessor, note) in &name.lapsed {
        let has_rules = !note.restrictions.is_empty() || note.list.is_some();
        if has_rules && note.revocation.hash == hash(secret) {
            let cleared = LapsedToken { restrictions: String::new(), list: None, ..note.clone() };
            ops.push(set(lapsed_key(&name.node, accessor), to_json(&cleared)));
        }
    }
    ops
}
