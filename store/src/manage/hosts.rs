//! The state machine of enrolled hosts: who a host is, and what happens to it.
//!
//! An enrolled host has an ACL token with a policy of its own, and a server also has a management
//! token. The host chooses the secrets, so a repeated request finds what the first one has written.
//! Everything here is a pure function of the leader's state. docs/internals/hosts.md has the table
//! of states and applicants.
//!
//! A module uses only those below it in this list:
//!
//! - `apply` turns an admitted enrollment into writes.
//! - `admit` chooses the transition for an applicant, and checks its invitation.
//! - `remove` revokes a host.
//! - `list` adds services to the list of a host, and removes others.
//! - `limit` narrows the policy and the grants of a host to the services that it announces.
//! - `summary` lists the hosts.
//! - `bind` decides on the node ID and the services in a host's credential.
//! - `displace` leaves each node ID with one holder.
//! - `granting` decides which services a host may announce beyond its policy.
//! - `adoption` has the phases in which a running cluster gets enrolled hosts.
//! - `rekeying` has what these phases do beyond that if the former secrets have leaked.
//! - `issue` signs credentials and grants.
//! - `alias` finds the host of a member that runs under another name.
//! - `server_report` keeps the record of a server equal to what that server reports.
//! - `upkeep` keeps revoked hosts revoked, and limits what is stored about former hosts.
//! - `old_restores` has what only the restores of versions 0.5 and 0.6 need.
//! - `identify` decides who has sent an enrollment request.
//! - `enforcement` sets whether servers hold hosts to their policies.
//! - `guards` refuses ACL changes that would break a host.
//! - `receipt` lets a host's grants outlast the Raft log.
//! - `handover` ends the gossip credential of a host that has new secrets.
//! - `credentials` writes the tokens and the policy of a host.
//! - `sender` finds the host that has sent a request.
//! - `registry` reads the state of a node name.
//! - `key_rotation` has the evictions and key rotations that the leader must finish.
//! - `invitation` has the invitations with which hosts enroll.
//! - `policy` computes the rules of a host's policy.
//! - `encoding` has the stored records, their keys, and the statuses of refusals.

mod admit;
pub(super) mod adoption;
pub(super) mod alias;
mod apply;
pub(super) mod bind;
mod credentials;
pub(super) mod displace;
pub(super) mod encoding;
pub(super) mod enforcement;
mod granting;
pub(super) mod guards;
pub(super) mod handover;
pub(super) mod identify;
pub(super) mod invitation;
pub(super) mod issue;
pub(super) mod key_rotation;
pub(super) mod limit;
pub(super) mod list;
pub(super) mod old_restores;
mod policy;
pub(super) mod receipt;
pub(super) mod registry;
pub(super) mod rekeying;
pub(super) mod remove;
mod sender;
pub(super) mod server_report;
pub(super) mod summary;
pub(super) mod upkeep;

use super::{
    operation::{Handled, commit},
    request::{Manage, Managed, PlanContext},
};
use identify::{Evidence, HostRequest};
use registry::Registration;

/// Enrolls a host, or confirms that it is enrolled. Answers `false` if the host has replaced
/// another one with its name.
pub(super) fn enroll(cx: &PlanContext<'_>, request: &Manage, evidence: &Evidence) -> Handled<bool> {
    admit::check_request(cx, &evidence.host)?;
    if let Some(accessor) = identify::deleted_token_of_founder(cx, &evidence.host)
        && let Some(op) = server_report::adopt_callers_token(cx, &accessor)
    {
        return commit(vec![op]);
    }
    let name = Registration::read(cx, &evidence.host.node);
    let identity = identify::identify(cx, &name, evidence);
    let admission = admit::admit(cx, &name, &identity, evidence)?;
    apply::apply(cx, request, &name, &identity, evidence, admission)
}

/// Enrolls a server that has joined an adoption without the Raft log. `ca` is the proof that it has
/// the new agent CA, and `former` that of its host token before a rekeying.
pub(super) fn enroll_adopted(
    cx: &PlanContext<'_>,
    request: &Manage,
    (host, ca, former): (HostRequest, String, Option<String>),
) -> Handled<bool> {
    adoption::check_own_enrollment(cx, &ca)?;
    enroll(cx, request, &Evidence { host, has_ca: true, proof: former, ..Evidence::default() })
}

/// Turns the enforcement of host policies on or off for an operator.
pub(super) fn set_enforcement(cx: &PlanContext<'_>, is_on: bool) -> Handled<bool> {
    match adoption::Adoption::read(cx.state) {
        Some(begun) if begun.is_rekeying && begun.phase != adoption::Phase::Done => {
            return Err(Managed::wrong("the rekeying ends with enforcement; see 'quorate hosts'"));
        }
        _ if is_on && adoption::awaits_hosts(cx.state) => {
            return Err(Managed::wrong("the adoption ends with enforcement; see 'quorate hosts'"));
        }
        _ => {}
    }
    enforcement::set(cx, is_on)
}
