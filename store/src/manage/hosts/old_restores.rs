//! What only the restores of versions 0.5 and 0.6 need.
//!
//! Such a restore takes the records of hosts back in time, while the machines keep today's secrets.
//! It still happens while one server has such a version, and upgraded clusters still have the
//! records that it has left. Newer restores keep the hosts, so nothing else depends on this file.

use super::{
    encoding::{EnrolledHost, LapsedToken, lapsed_key, proof_of, record_key},
    identify::Evidence,
    invitation::InvitationTerms,
    policy,
    registry::{Registration, records},
};
use crate::{
    access::{AclState, records::Token, revocations::Reason},
    encoding::to_json,
    manage::request::PlanContext,
    state::{Op, State, Verb, content, delete, own::key, set},
};

/// The operations that write a note on each token of each host, before a restore that may drop the
/// hosts' records.
pub(crate) fn remember_hosts(state: &State, acls: &AclState) -> Vec<Op> {
    let mut ops = Vec::new();
    for host in records(state).map(EnrolledHost::of) {
        let token = state.own().get(&key("token", &host.accessor)).map(content::<Token>);
        let proof = token.map(|token| proof_of(&token.secret)).unwrap_or_default();
        for id in host.tokens() {
            let restrictions = acls.rules_of(id).map(|all| policy::restrictions(&host.node, all));
            let note = LapsedToken {
                proof: proof.clone(),
                services: host.services(acls),
                restrictions: restrictions.unwrap_or_default(),
                list: acls.rules_of(id).map(policy::inheritable_list),
                revocation: host.revocation(state, acls, id, host.reason_for_renewal()),
                binding: None,
            };
            ops.push(set(lapsed_key(&host.node, id), to_json(&note)));
        }
    }
    ops
}

/// The operations that delete up to `limit` revoked hosts which a restore has brought back.
pub(super) fn delete_revived_hosts(state: &State, acls: &AclState, limit: usize) -> Vec<Op> {
    let ended = acls.revoked().by_accessor.iter().filter(|(_, one)| one.reason != Reason::Deleted);
    let revived = ended.filter(|(id, _)| acls.rules_of(id).is_some());
    let mut ops = Vec::new();
    for (id, revocation) in revived.take(limit) {
        ops.extend(["token", "policy"].map(|kind| delete(key(kind, id))));
        let key = record_key(&revocation.node);
        let record = state.own().get(&key).filter(|e| EnrolledHost::of(e).accessor == *id);
        ops.extend(record.map(|entry| Op { key, verb: Verb::DeleteCas(entry.modify_index) }));
    }
    ops
}

/// Whether a restore has dropped the record of a server. Only clients lapse by expiry.
pub(super) fn is_dropped_server(note: &LapsedToken) -> bool {
    note.revocation.reason == Reason::Renewed
}

/// Whether a restore has dropped a server with this name, which a client must not replace.
pub(super) fn has_dropped_server(name: &Registration<'_>, evidence: &Evidence) -> bool {
    name.lapsed.iter().any(|(_, note)| is_dropped_server(note) && !evidence.reuses(note))
}

/// Whether a restore has dropped another host with this name that may announce more services than
/// the invitation allows. The note on an expired host has no services.
pub(super) fn has_dropped_superior(
    cx: &PlanContext<'_>,
    name: &Registration<'_>,
    evidence: &Evidence,
    terms: &InvitationTerms,
) -> bool {
    let notes = name.lapsed.iter().map(|(_, note)| note);
    let mut foreign = notes.filter(|note| !evidence.reuses(note) && !evidence.has_owned(note));
    foreign.any(|note| {
        let is_reusable = note.revocation.is_ephemeral
            && terms.replaces_other_groups(cx, evidence.elsewhere.is_some());
        !is_reusable && terms.is_outranked_by(&note.services)
    })
}

/// Whether a running server asks for its own name, under which a restore has brought back the
/// record of its predecessor. The server cannot be stopped first, because the quorum may need it.
///
/// Without an obstacle, the live member has an address that the applicant calls its own. That is
/// believed only with an invitation for servers, which grants all permissions anyway.
pub(super) const fn is_displaced_server(evidence: &Evidence, terms: &InvitationTerms) -> bool {
    terms.is_server && evidence.proof.is_some() && evidence.obstacle.is_none()
}
