//! Differences between the records of enrolled hosts, their tokens, the members and the voters.

use std::collections::BTreeSet;

use store::manage::ops::HostSummary;

use super::{
    finding::Finding,
    id::{FindingId, Property},
    refused::unsigned_hosts,
    report::{
        Survey,
        subject::{ADOPTION_UNFINISHED, HOST_REFUSED},
    },
};
use crate::view::Status;

/// The ID under which `quorate doctor` reports a host whose ACL token or policy is missing. An
/// agent whose token is refused also uses it as the `subject` of the `Notice` in its report.
#[doc(hidden)]
pub const HOST_TOKEN: &str = FindingId::HostToken.as_str();

/// The ID under which `quorate doctor` reports a service that is kept out of the catalog, because
/// no token of its host may write it. The agent sends a `Notice` with this `subject`, the service
/// name as `detail`, and the kind `Unknown`, which version 0.5.0 ignores.
#[doc(hidden)]
pub const SERVICE_WITHHELD: &str = FindingId::ServiceNotAnnounced.as_str();

const EVICT: &str = "if it is gone for good, run 'quorate force-leave -evict NODE'";

pub(super) fn withheld(service: &str) -> Finding {
    let cause = format!("{service} is not in the catalog: no token of its host may write it");
    let fix = "add it to the host's list with 'quorate hosts -node=NODE -allow=NAME', set token in \
               its definition, or remove that; if it was registered over HTTP, run 'quorate \
               services deregister -id=ID' there";
    Finding::new(FindingId::ServiceNotAnnounced, cause, fix).about(service)
}

/// Gives a withheld service the repair of its host's token, if that token is the cause.
pub(super) fn explain_withheld(found: &mut [Finding]) {
    let causes = found.iter().filter(|f| f.has(Property::StopsAnnouncing));
    let causes: Vec<Finding> = causes.cloned().collect();
    for f in found.iter_mut().filter(|f| f.is(FindingId::ServiceNotAnnounced)) {
        if let Some(token) = causes.iter().find(|token| token.nodes == f.nodes) {
            f.cause += &format!(", because {}", token.cause);
            f.fix.clone_from(&token.fix);
        }
    }
}

/// The advice for a host that does not answer.
pub(super) fn removal(survey: &Survey) -> &'static str {
    match survey.is_enrolled() {
        true if survey.view.lead().is_some() => EVICT,
        true => {
            "if it is gone for good, run 'quorate force-leave -evict NODE' once there is a leader"
        }
        false => "if it is gone for good, run 'quorate force-leave NODE'",
    }
}

/// Describes a host whose ACL token or policy (`part`) is missing. The fix always mentions that the
/// host may be off, because a live member with its name can be an older machine that it replaced.
pub(super) fn lacks(part: &str) -> Finding {
    let fix = "run 'quorate join' there with a new invitation (start the host if it is off); if \
               'quorate hosts' shows no services for it, invite it with -service to limit it";
    let cause = format!("the cluster has no {part} for this host");
    Finding::new(FindingId::HostToken, cause, format!("{fix}; {EVICT}"))
}

fn denied(host: &HostSummary) -> Finding {
    let cause = "a further policy of its token denies it its node or all services";
    let fix = format!("change or detach that policy; see 'quorate acl token read -id={}'", host.id);
    Finding::new(FindingId::HostDenied, cause, fix)
}

pub(super) fn examine(survey: &Survey, hosts: &[HostSummary], found: &mut Vec<Finding>) {
    let view = &survey.view;
    let removal = removal(survey);
    // A downgraded agent takes the refusal of its version for that of its token. So for a failed
    // member that does not sign, only the leader's records below say whether a token is missing.
    let mut unsigned = unsigned_hosts(survey);
    unsigned.retain(|name| view.member_by_name(name).is_some_and(|m| m.status == Status::Failed));
    found.retain(|f| !f.is(FindingId::HostToken) || f.nodes.is_disjoint(&unsigned));
    for host in hosts {
        match view.member_by_name(&host.node).filter(|m| m.status != Status::Left) {
            Some(m) if m.status == Status::Alive => {
                found.extend(host.lacks.first().map(|part| lacks(part).on(m)));
                if host.denied {
                    found.push(denied(host).on(m));
                }
            }
            // The host may be running although it is not alive in gossip: without a token it gets
            // no new gossip key or certificate.
            _ if !host.lacks.is_empty() => {
                found.push(Finding { nodes: [host.node.clone()].into(), ..lacks(&host.lacks[0]) });
            }
            None if !host.ephemeral => {
                let cause =
                    "it has left or is no member, but is enrolled, so its secrets are not revoked";
                let fix = format!("start the host; {removal}");
                let mut finding = Finding::new(FindingId::HostMissing, cause, fix);
                if !host.server {
                    finding = finding.into_advice();
                }
                found.push(Finding { nodes: [host.node.clone()].into(), ..finding });
            }
            _ => {}
        }
    }
    let names: BTreeSet<_> = hosts.iter().map(|host| &host.node).collect();
    for (m, report) in survey.reports() {
        // The first servers of an adoption get their records once all of them have joined.
        let needs_record = report.is_enrolled && !report.notes(ADOPTION_UNFINISHED);
        if needs_record && !names.contains(&m.record.name.as_str().to_ascii_lowercase()) {
            found.push(lacks("token").on(m));
        }
    }
    // A host whose token is refused lacks the gossip key and sends no report, so look for it in the
    // refusals that servers report. Anybody can provoke a refusal under any name, so believe it
    // only for a member that has left and is not in `hosts`. Other rules report failed members.
    for node in survey.reports().flat_map(|(_, report)| report.details(HOST_REFUSED)) {
        let left = view.member_by_name(node).filter(|m| m.status == Status::Left);
        if let Some(m) = left
            && !names.contains(&node.to_owned())
        {
            found.push(lacks("token").on(m));
        }
    }
    for id in view.voters().into_iter().filter(|id| view.member(*id).is_none()) {
        if hosts.iter().all(|host| host.voter() != Some(id)) {
            let cause = format!("the voter {id} is neither a member nor an enrolled host");
            let fix = format!("quorate operator raft remove-peer -id={id}");
            found.push(Finding::new(FindingId::VoterUnknown, cause, fix).observable());
        }
    }
}
