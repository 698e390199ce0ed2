//! Chooses what happens to an applicant, and checks that its invitation allows that.

use super::{
    encoding::{Rejection, conflict, unfit},
    guards::check_token,
    identify::{Applicant, Evidence, HostRequest, Identity},
    invitation::{self, InvitationTerms, check_name},
    old_restores,
    registry::{HostState, Registration},
};
use crate::{
    access::{records::is_uuid, revocations::Reason},
    manage::request::{Managed, PlanContext},
    state::Op,
};

/// Time for an enrolled host to become a member. Until then, no other host can take its name.
const STARTUP_MS: u64 = 30_000;

/// What an enrollment does to a node name. The name is `Active` afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// The host keeps its record and its secrets.
    Confirm,
    /// The name has no record, and gets one.
    Create,
    /// The machine of the record gets new secrets, and keeps its vote.
    Renew,
    /// The host of the record is revoked, and another machine gets the name.
    Replace,
}

/// A transition that has passed all checks.
pub(super) struct Admission {
    pub(super) transition: Transition,
    pub(super) terms: InvitationTerms,
    /// The operation that takes one use of the invitation, if the transition needs one.
    pub(super) redemption: Option<Op>,
}

/// The table of the state machine.
const fn transition(state: HostState, applicant: Applicant) -> Result<Transition, Rejection> {
    use Applicant::{Founder, Holder, New, Renamed, Returning, Same, Squatter, Stranger};
    use HostState::{Active, Evicting, Lapsed, Revoked, TokenDeleted, Unknown};
    match (applicant, state) {
        (Applicant::Revoked(Reason::Removed) | Squatter, _) => Err(Rejection::Removed),
        (Applicant::Revoked(Reason::Renewed | Reason::Deleted), _)
        | (Holder, Unknown | TokenDeleted | Lapsed | Evicting | Revoked) => {
            Err(Rejection::UnknownToken)
        }
        (Holder, Active) => Ok(Transition::Confirm),
        (Same, Active | TokenDeleted) => Ok(Transition::Renew),
        (Founder | Renamed | Stranger | Returning | New, Active | TokenDeleted) => {
            Ok(Transition::Replace)
        }
        (
            Founder | Renamed | Same | Stranger | Returning | New,
            Unknown | Lapsed | Evicting | Revoked,
        ) => Ok(Transition::Create),
    }
}

/// Refuses a malformed request, and any request in a datacenter that cannot have hosts.
pub(super) fn check_request(cx: &PlanContext<'_>, host: &HostRequest) -> Result<(), Managed> {
    check_name("node", &host.node).map_err(Managed::wrong)?;
    let is_distinct = |secret: &String| is_uuid(secret) && *secret != host.token;
    if !is_uuid(&host.token) || !host.management.iter().all(is_distinct) {
        return Err(Managed::wrong("the secrets of a host must be different UUIDs"));
    }
    if !cx.acls.is_on() {
        return Err(Managed::failed("this datacenter has no ACLs of its own"));
    }
    Ok(())
}

/// Decides whether the applicant gets `name`, and on which terms.
pub(super) fn admit(
    cx: &PlanContext<'_>,
    name: &Registration<'_>,
    identity: &Identity<'_>,
    evidence: &Evidence,
) -> Result<Admission, Managed> {
    let host = &evidence.host;
    let is_first_join = host.invitation.is_some() && !host.is_returning;
    let transition = match transition(name.state, identity.applicant) {
        Ok(transition) => transition,
        // The secrets are left over from an earlier attempt, so let `join` choose other ones.
        Err(_) if is_first_join => return Err(Rejection::Removed.answer(&host.node)),
        Err(rejection) => return Err(rejection.answer(&host.node)),
    };
    let terms = InvitationTerms { uses: Some(1), ..InvitationTerms::default() };
    let mut admission = Admission { transition, terms, redemption: None };
    if transition == Transition::Confirm {
        if host.invitation.is_some() && cx.acls.is_exposed_host(&name.record.accessor) {
            // An attempt from before a rekeying has left these secrets behind.
            return Err(Rejection::Removed.answer(&host.node));
        }
        // `join` reports a policy that blocks the host. But a request with an invitation repeats
        // an enrollment, and must succeed so that the host puts its new secrets in place.
        if evidence.proof.is_some() && host.invitation.is_none() {
            check_token(cx, &name.record, None)?;
        }
    } else if identity.applicant != Applicant::Founder && !evidence.has_ca {
        let (terms, redemption) = redeem(cx, identity, host)?;
        if let Some(owner) = protected_owner(cx, name, identity.applicant, evidence, &terms) {
            return Err(conflict(format!("the node name {} belongs to {owner}", host.node)));
        }
        admission = Admission { transition, terms, redemption: Some(redemption) };
    }
    match &evidence.obstacle {
        Some(obstacle) => Err(unfit(obstacle.clone())),
        None => Ok(admission),
    }
}

/// Checks the invitation and the role of an applicant.
fn redeem(
    cx: &PlanContext<'_>,
    identity: &Identity<'_>,
    host: &HostRequest,
) -> Result<(InvitationTerms, Op), Managed> {
    let is_server = host.management.is_some();
    if identity.abandoned().is_some_and(|former| former.record.is_server() != is_server) {
        return Err(Managed::denied("this host has enrolled with another name and role"));
    }
    let Some(secret) = &host.invitation else {
        return Err(Rejection::UnknownToken.answer(&host.node));
    };
    let (terms, redemption) = invitation::redeem(cx, secret)?;
    if terms.is_server != is_server {
        let role = if terms.is_server { "servers" } else { "clients" };
        return Err(Managed::denied(format!("the invitation is only for {role}")));
    }
    Ok((terms, redemption))
}

/// Describes the owner of `name` with advice, if the invitation may not take the name from it.
///
/// Taking a name revokes its owner. An invitation must therefore not end a host that works, or one
/// that has more permissions than the invitation gives.
fn protected_owner(
    cx: &PlanContext<'_>,
    name: &Registration<'_>,
    applicant: Applicant,
    evidence: &Evidence,
    terms: &InvitationTerms,
) -> Option<String> {
    let node = &evidence.host.node;
    let is_alive = evidence.is_alive == Some(true);
    let is_other = applicant != Applicant::Same;
    if is_alive && !evidence.host.is_returning {
        let owner = "a live member; choose another one with -node, or repeat this in some seconds \
                     if that agent has just stopped";
        return Some(owner.into());
    }
    let is_member = old_restores::is_displaced_server(evidence, terms);
    if is_alive && name.proof_hash.is_some() && is_other && !is_member {
        let owner = "another host now; to take it back, stop the agents with that name, and repeat \
                     (after a restore, that can be this host's own agent). If you rename this \
                     host, choose another name";
        return Some(owner.into());
    }
    let is_young = name.token.as_ref().is_some_and(|t| t.created.abs_diff(cx.now) < STARTUP_MS);
    if evidence.is_alive.is_none() && is_young && is_other {
        let owner = "a host that has just enrolled; choose another one with -node, or repeat this \
                     in 30 seconds if that host is gone";
        return Some(owner.into());
    }
    let advice = format!("choose another one with -node, or 'quorate force-leave -evict {node}'");
    let record = &name.record;
    let is_server = record.is_server() || old_restores::has_dropped_server(name, evidence);
    if is_server && !terms.is_server {
        return Some(format!("a server; {advice}"));
    }
    // An autoscaling group reuses its names, also of hosts whose policy an operator has widened.
    let is_same_group =
        record.invitation == evidence.host.invitation.as_deref().map(invitation::id_of);
    let is_reusable = record.is_ephemeral
        && (is_same_group || terms.replaces_other_groups(cx, evidence.elsewhere.is_some()));
    if is_other && !is_reusable && terms.is_outranked_by(&record.services(cx.acls))
        || old_restores::has_dropped_superior(cx, name, evidence, terms)
    {
        let owner = "a host that may announce other services than this invitation allows";
        return Some(format!("{owner}; {advice}"));
    }
    None
}
