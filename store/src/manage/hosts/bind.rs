//! Decides on the node ID and the services in a host's credential, which follow the ACLs.
//!
//! Invariant: whatever a client's earlier credentials and grants allow beyond its binding has a
//! lower serial number than the binding, and the binding is then marked as amended.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{NodeId, catalog::is_shared, signed::ServiceRules};
use serde::{Deserialize, Serialize};

use super::{
    displace::NO_MEMBER,
    encoding::{EnrolledHost, Rejection, conflict, record_key},
    granting,
    issue::{Approval, CredentialRequest},
    receipt::Grantors,
    registry::is_agent_ca,
};
use crate::{
    access::{AclState, bindings::Binding, revocations::host_tag},
    encoding::to_json,
    manage::{
        operation::{Handled, Step},
        request::{Managed, PlanContext},
    },
    names,
    state::{Key, Op, State, put, set},
};

/// What the server that has received a [`CredentialRequest`] sees in gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rivals {
    /// The name of the member that has the requested node ID.
    pub id_holder: Option<String>,
    /// The node ID of the live member with the requested name, if it has another address.
    pub name_holder: Option<NodeId>,
}

/// Records the node ID and the grants of a host, and answers what may be signed for it.
pub(in crate::manage) fn bind(
    cx: &PlanContext<'_>,
    request: &CredentialRequest,
    rivals: &Rivals,
) -> Handled<Approval> {
    let mut host = authenticate(cx, request)?;
    let binding = if host.is_server() {
        // A server has the authority's key, so no limit would hold it. A client with the same
        // node ID loses it in `displace`.
        first_binding(request, 0, ServiceRules::all())
    } else {
        check_id_is_free(cx, &host, request.member, rivals)?;
        bind_client(cx, &host, request, rivals)?
    };
    let approval = Approval {
        is_server: host.is_server(),
        serial: binding.serial,
        services: binding.services.clone(),
        granted: binding.grants.keys().cloned().collect(),
        grantors: Grantors::of(&binding, &host.accessor),
        is_enforced: cx.acls.checks_gossip(),
    };
    if host.binding.as_ref() == Some(&binding) {
        return Ok(Step::Done(Vec::new(), approval));
    }
    let old = host.binding.replace(binding);
    let mut ops = vec![host.save(cx.state)];
    if old.is_none_or(|old| old.member != request.member) {
        ops.push(guard(cx.state, &host, request.member));
    }
    Ok(Step::Done(ops, approval))
}

/// The check-and-set that lets only the first of several concurrent requests take a node ID,
/// because all have found it free. The others are planned again, and then find its holder.
///
/// Node IDs share 256 guards, so that hosts rarely wait for each other. No two writes have the same
/// value, because an unchanged record would keep its index. A server writes without a condition,
/// so that no client can hold it up.
fn guard(state: &State, host: &EnrolledHost, member: NodeId) -> Op {
    let number = member.as_bytes().iter().fold(0, |all, byte| all ^ byte);
    let key = Key::from(format!("acl-member-guard/{number}"));
    let value = (state.index(), &host.node);
    if host.is_server() {
        return set(key, to_json(&value));
    }
    put(key.clone(), &value, state.own().get(&key))
}

/// The host with the requested name, if the request has that host's secrets.
fn authenticate(
    cx: &PlanContext<'_>,
    request: &CredentialRequest,
) -> Result<EnrolledHost, Managed> {
    let record = cx.state.own().get(&record_key(&names::canonical(&request.node)));
    let accessor = cx.acls.accessor(&request.token);
    let is_revoked = cx.acls.revoked().reason(&request.token).is_some();
    let host = match record.map(EnrolledHost::of) {
        Some(host) if accessor == Some(&host.accessor) && !is_revoked => host,
        _ => return Err(Rejection::UnknownToken.answer(&request.node)),
    };
    if cx.acls.is_exposed_host(&host.accessor) {
        return Err(Rejection::UnknownToken.answer(&request.node));
    }
    if host.is_server() && !request.ca.as_ref().is_some_and(|ca| is_agent_ca(cx.state, ca)) {
        return Err(Managed::denied(format!(
            "{} is enrolled as a server, but the leader does not know the CA in its \
             connect.ca_config; give all servers the same one",
            host.node
        )));
    }
    Ok(host)
}

/// Refuses the node ID of another host, also of one that is too old to have a credential.
fn check_id_is_free(
    cx: &PlanContext<'_>,
    host: &EnrolledHost,
    member: NodeId,
    rivals: &Rivals,
) -> Result<(), Managed> {
    if is_shared(member) || member == NO_MEMBER {
        return Err(conflict(format!("the node ID {member} is reserved; choose another one")));
    }
    if host.binding.as_ref().is_some_and(|own| own.member == member) {
        return Ok(());
    }
    let is_other = |node: &String| *node != host.node && cx.entry("host", node).is_some();
    let in_gossip = rivals.id_holder.as_deref().map(names::key).filter(is_other);
    let bound =
        cx.acls.holders(|id| id == member).map(|one| one.node).find(|node| *node != host.node);
    let is_voter = cx.state.servers().iter().any(|(_, server)| server.node == member);
    let owner = match bound.or(in_gossip.as_deref()) {
        Some(node) => node,
        None if is_voter => "a server",
        None => return Ok(()),
    };
    Err(conflict(format!(
        "the node ID {member} belongs to {owner}; give this host another one, or remove that host \
         with 'quorate force-leave -evict'"
    )))
}

fn first_binding(request: &CredentialRequest, serial: u64, services: ServiceRules) -> Binding {
    Binding {
        host: host_tag(&request.token),
        member: request.member,
        serial,
        is_amended: false,
        services,
        grants: BTreeMap::new(),
        earlier: BTreeMap::new(),
        withdrawn: BTreeMap::new(),
        revision: 0,
    }
}

/// The binding that a client gets for its request.
///
/// A binding has two counters. The serial number tells agents which of the host's credentials are
/// outdated, and the revision tells the leader whether a receipt is newer than the stored grants.
fn bind_client(
    cx: &PlanContext<'_>,
    host: &EnrolledHost,
    request: &CredentialRequest,
    rivals: &Rivals,
) -> Result<Binding, Managed> {
    let services = cx.acls.credential_rules(&host.accessor);
    let mut new = first_binding(request, next_serial(cx.acls.serial_floor(), cx.now), services);
    // After `join -rotate`, the stored binding is still that of the former token. The host keeps
    // its grants. But that token is revoked with all its credentials, so no amendment is needed.
    if let Some(stored) = &host.binding {
        inherit_grants(stored, &mut new);
    }
    let predecessor = host.binding.as_ref().filter(|stored| stored.host == new.host);
    if let Some(old) = predecessor {
        check_is_no_copy(host, old, request.member, rivals)?;
    }

    // Recover the grants of a lost Raft log first, so that today's ACLs apply to them, too.
    let receipt = granting::lost_receipt(cx, request, new.revision);
    let lost_serial = receipt.as_ref().map(|receipt| receipt.serial);
    if let Some(receipt) = receipt {
        granting::recover(cx.acls, receipt, &mut new);
    }
    revise_grants(cx, request, &mut new);

    if let Some(old) = predecessor {
        new = succeed(old, new, cx.now);
    }
    // The host still has what the lost Raft log has signed, and this log does not know those rules.
    // They may allow more than the new binding does, so the binding always amends them.
    if let Some(lost_serial) = lost_serial {
        new.serial = next_serial(new.serial.max(lost_serial), cx.now);
        new.is_amended = true;
    }

    debug_assert!(
        predecessor.is_none_or(|old| replaces(&new, old)),
        "an earlier credential would allow more than the binding"
    );
    debug_assert!(
        lost_serial.is_none_or(|serial| amends(&new, serial)),
        "a credential from a lost Raft log would still count"
    );
    debug_assert!(
        host.binding.as_ref().is_none_or(|stored| new.revision >= stored.revision),
        "a receipt from this Raft log would look like one from a lost log"
    );
    Ok(new)
}

/// Gives `new` the grants of `stored`, with their history and their revision.
fn inherit_grants(stored: &Binding, new: &mut Binding) {
    new.grants.clone_from(&stored.grants);
    new.earlier.clone_from(&stored.earlier);
    new.withdrawn.clone_from(&stored.withdrawn);
    new.revision = stored.revision;
}

/// Refuses a host the new node ID `member` while the member with its `old` ID is alive at another
/// address. Two machines then have the same token, and would take the binding from each other.
fn check_is_no_copy(
    host: &EnrolledHost,
    old: &Binding,
    member: NodeId,
    rivals: &Rivals,
) -> Result<(), Managed> {
    if old.member != member && rivals.name_holder == Some(old.member) {
        return Err(conflict(format!(
            "the live member {} has the name and the token of this host, so one is a copy; run \
             'quorate join -reset' on the copy",
            host.node
        )));
    }
    Ok(())
}

/// Makes the grants follow the ACLs, and the services that the request asks for.
fn revise_grants(cx: &PlanContext<'_>, request: &CredentialRequest, binding: &mut Binding) {
    let before = binding.grants.clone();
    granting::withdraw(cx.acls, binding);
    if let Some(wanted) = &request.services {
        granting::update(cx, request, wanted, binding);
    }
    if binding.grants != before {
        binding.revision = next_revision(binding.revision, cx.now);
    }
}

/// Revisions follow the clock, so that a Raft log that was restored from a snapshot overtakes the
/// receipts of the lost log with its first change of the grants.
fn next_revision(last: u64, now_ms: u64) -> u64 {
    last.saturating_add(1).max(now_ms)
}

/// Serial numbers follow the clock, because `init -restore` forgets the latest ones. They count
/// microseconds, so that no host can outrun the clock by changing its binding over and over. It
/// would then have a credential to which the amendments of the restored cluster do not apply.
fn next_serial(last: u64, now_ms: u64) -> u64 {
    last.saturating_add(1).max(now_ms.saturating_mul(1000))
}

/// Gives `new` the serial number of `old`, or a higher one if something that is signed is outdated.
fn succeed(old: &Binding, mut new: Binding, now: u64) -> Binding {
    if is_still_valid(old, &new) {
        new.serial = old.serial;
        new.is_amended = old.is_amended;
    } else {
        new.serial = next_serial(old.serial, now);
        new.is_amended = true;
    }
    debug_assert!(replaces(&new, old), "an earlier credential would allow more than the binding");
    new
}

/// Whether the credential and the grants that were signed for `old` are also right for `new`. A
/// further grant outdates nothing.
fn is_still_valid(old: &Binding, new: &Binding) -> bool {
    let keeps_grants = old.grants.keys().all(|name| new.grants.contains_key(name));
    old.member == new.member && old.services == new.services && keeps_grants
}

/// Whether agents apply `binding` in place of what was signed with the serial number `serial`. The
/// highest serial number has no successor, and only a damaged record can have it.
const fn amends(binding: &Binding, serial: u64) -> bool {
    binding.is_amended && binding.serial >= serial.saturating_add(1)
}

/// The invariant of this module, for two consecutive bindings of one host token.
fn replaces(new: &Binding, old: &Binding) -> bool {
    if !is_still_valid(old, new) {
        return amends(new, old.serial);
    }
    // The credentials that `old` has amended must stay amended.
    new.serial >= old.serial && (new.is_amended || !old.is_amended)
}

/// The binding without the grants for `services`. The host needs a token to get one of them again.
pub(super) fn end_grants(old: &Binding, services: &BTreeSet<String>, now: u64) -> Binding {
    let mut new = old.clone();
    new.grants.retain(|name, _| !services.contains(name));
    new.earlier.retain(|name, _| !services.contains(name));
    new.withdrawn.retain(|name, _| !services.contains(name));
    if new.grants != old.grants {
        new.revision = next_revision(old.revision, now);
    }
    succeed(old, new, now)
}

/// The operation that makes the binding of the client `node` follow the ACLs, if it differs.
pub(crate) fn amend(state: &State, acls: &AclState, node: &str, now: u64) -> Option<Op> {
    let mut host = EnrolledHost::of(state.own().get(&record_key(node))?);
    if host.is_server() {
        return None;
    }
    let old = host.binding.take()?;
    let services = acls.credential_rules(&host.accessor);
    let mut new = Binding { services, ..old.clone() };
    granting::withdraw(acls, &mut new);
    if new == old {
        return None;
    }
    host.binding = Some(succeed(&old, new, now));
    Some(host.save(state))
}
