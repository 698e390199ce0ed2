//! Decides who has sent an enrollment request.

use serde::{Deserialize, Serialize};

use super::{
    encoding::{EnrolledHost, LapsedToken, proof_of},
    registry::{HostState, Registration},
};
use crate::{
    access::{
        Access, Whole,
        records::{Token, hash},
        revocations::Reason,
    },
    debug::shows,
    manage::request::PlanContext,
};

/// A host's request to enroll, or to confirm that it is enrolled.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRequest {
    /// The host's node name.
    pub node: String,
    /// The secret of the host's ACL token.
    pub token: String,
    /// The secret of the host's management token. A host that sends one asks to be a server.
    pub management: Option<String>,
    /// The secret of an invitation.
    pub invitation: Option<String>,
    /// Whether the host was enrolled before, so that a live member with its name may be itself.
    pub is_returning: bool,
}

shows!(HostRequest { node });

/// A host's request, and what the server that has received it knows from gossip.
#[derive(Clone, Default)]
pub(crate) struct Evidence {
    pub(crate) host: HostRequest,
    /// Whether the member with the requested name is alive. `None` if there is no such member.
    pub(crate) is_alive: Option<bool>,
    /// From `join` on a host that is set up: the [`proof_of`] the token that it has had so far.
    pub(crate) proof: Option<String>,
    /// Why the host would not work in this cluster. Only a host that would be admitted is told.
    pub(crate) obstacle: Option<String>,
    /// The node ID of the running agent that asks, unless the quorum needs that agent.
    pub(crate) member: Option<String>,
    /// The node ID of the live member with the requested name, if another running agent asks.
    pub(crate) rival: Option<String>,
    /// The name under which the host was enrolled so far, unless the host is a copy.
    pub(crate) renamed: Option<String>,
    /// The IP address of the member with the requested name, if the request comes from another one.
    pub(crate) elsewhere: Option<String>,
    /// Whether the applicant is a server that has proved to have the CA of an adoption.
    pub(crate) has_ca: bool,
}

impl Evidence {
    /// Whether the applicant has proved the host token of a record, which may be deleted by now.
    pub(super) fn has_had_token_of(&self, name: &Registration<'_>) -> bool {
        name.proof_hash.is_some() && name.proof_hash == self.proof.as_deref().map(hash)
    }

    /// Whether the applicant has proved that a lapsed token was its own.
    pub(super) fn has_owned(&self, note: &LapsedToken) -> bool {
        self.proof.as_ref() == Some(&note.proof)
    }

    /// Whether the applicant wants to enroll with the secret of a lapsed token.
    pub(super) fn reuses(&self, note: &LapsedToken) -> bool {
        let mut secrets = self.host.management.iter().chain([&self.host.token]);
        secrets.any(|secret| hash(secret) == note.revocation.hash)
    }
}

/// Who asks for a node name. The first variant that fits applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Applicant {
    /// A host with a secret that was revoked for this reason.
    Revoked(Reason),
    /// The host of the record, with its current secrets.
    Holder,
    /// An agent without a valid token, whose member keeps the host of the record out of gossip.
    Squatter,
    /// The server that has run `init`, with a management token in place of an invitation. In an
    /// adoption, each of the first servers, with the new CA.
    Founder,
    /// A host that has a record under another name.
    Renamed,
    /// A host that wants new secrets. It has proved that it has the token of the name, or the name
    /// has no token that could be proved.
    Same,
    /// A host that is set up, but whose token is not that of the name.
    Stranger,
    /// A running agent whose token the cluster does not know.
    Returning,
    /// A host that is not set up yet.
    New,
}

/// An applicant, and what it brings along from an earlier enrollment.
pub(crate) struct Identity<'a> {
    pub(crate) applicant: Applicant,
    /// What is stored under the applicant's former name.
    pub(super) former_name: Option<Registration<'a>>,
    /// The valid host token that the applicant has proved to have.
    pub(super) proven: Option<Token>,
    /// The accessor of a founder's host token that must stay deleted in its new record.
    pub(super) deleted: Option<String>,
}

impl<'a> Identity<'a> {
    /// The registration that a renamed host gives up.
    pub(super) fn abandoned(&self) -> Option<&Registration<'a>> {
        if self.applicant == Applicant::Renamed { self.former_name.as_ref() } else { None }
    }
}

/// Decides who asks for `name`.
pub(crate) fn identify<'a>(
    cx: &PlanContext<'a>,
    name: &Registration<'a>,
    evidence: &Evidence,
) -> Identity<'a> {
    let host = &evidence.host;
    let other_name = evidence.renamed.as_ref().filter(|former| **former != name.node);
    let former_name = other_name.map(|former| Registration::read(cx, former));
    let former_record = former_name.as_ref().filter(|former| former.entry.is_some());
    let claimed = former_record.unwrap_or(name).token.clone();
    let proven = claimed.filter(|token| evidence.proof == Some(proof_of(&token.secret)));
    // A founder without a record gets one even if its host token was deleted, because its
    // management token needs an owner with which it can be revoked.
    let deleted = deleted_token_of_founder(cx, host).filter(|id| *id != name.record.accessor);
    let checked_token = deleted.is_none().then_some(&host.token);
    let mut secrets = checked_token.into_iter().chain(&host.management);
    let revocation = secrets.find_map(|secret| cx.acls.revoked().reason(secret));

    let is_set_up = evidence.proof.is_some();
    let needs_repair = is_set_up && !name.record.lacks(cx).is_empty();
    let is_rival = evidence.member.is_some() && evidence.member == name.record.rival;
    // A name whose token nobody can prove goes to whoever is invited.
    let shown = evidence.proof.as_deref().map(hash);
    let owns =
        |claimed: &Registration<'_>| claimed.proof_hash.is_none() || claimed.proof_hash == shown;
    let applicant = if let Some(reason) = revocation {
        Applicant::Revoked(reason)
    } else if has_secrets_of(cx, &name.record, evidence) && !needs_repair {
        Applicant::Holder
    } else if name.state == HostState::Active && is_rival {
        Applicant::Squatter
    } else if is_founder(cx, host) || evidence.has_ca && name.entry.is_none() {
        Applicant::Founder
    } else if former_record.is_some_and(owns) {
        Applicant::Renamed
    } else if is_set_up && owns(name) {
        Applicant::Same
    } else if is_set_up {
        Applicant::Stranger
    } else if host.is_returning {
        Applicant::Returning
    } else {
        Applicant::New
    };
    Identity { applicant, former_name, proven, deleted }
}

/// Whether all secrets in a request belong to the tokens of `record`.
///
/// For a server that enrolls itself, only the host token counts. It asks whenever its own copy of
/// the ACLs lacks that token, as just after `join`, and then offers another management token than
/// the one that `join` has saved.
fn has_secrets_of(cx: &PlanContext<'_>, record: &EnrolledHost, evidence: &Evidence) -> bool {
    let host = &evidence.host;
    let enrolls_itself = is_founder(cx, host) || evidence.has_ca;
    let matches = |secret: &str, accessor: &str| cx.acls.accessor(secret) == Some(accessor);
    let manages = |secret: &String| record.management_tokens().any(|own| matches(secret, own));
    matches(&host.token, &record.accessor)
        && (enrolls_itself || host.management.iter().all(manages))
}

fn is_founder(cx: &PlanContext<'_>, host: &HostRequest) -> bool {
    host.management.as_deref() == Some(cx.secret) && cx.who.may_whole(Whole::Acl, Access::Write)
}

/// The accessor of the applicant's host token, if the founder asks and that token was deleted.
pub(super) fn deleted_token_of_founder(cx: &PlanContext<'_>, host: &HostRequest) -> Option<String> {
    if !is_founder(cx, host) {
        return None;
    }
    cx.acls.revoked().deleted(&host.token).cloned()
}
