//! Findings during a live migration from Consul: Consul's health, and the hosts that have not moved
//! to quorate yet.
//!
//! An agent reports each such problem as a `Notice` whose `subject` is one of the constants below.
//! These notices have the kind `Unknown`, so that agents of version 0.5.0 ignore them.

use std::collections::BTreeSet;

use super::{
    finding::Finding,
    id::FindingId,
    report::{Notice, NoticeKind, Survey},
};
use crate::view::Status;

/// Subject: the Consul agent of a host does not answer, or has no leader. The notice's detail
/// says which.
pub const CONSUL_DOWN: &str = FindingId::ConsulDown.as_str();
/// Subject: quorate's leader finds Consul's servers unhealthy. The notice's detail says why.
pub const CONSUL_UNHEALTHY: &str = FindingId::ConsulUnhealthy.as_str();
/// Subject: the leader's last attempt to copy Consul's ACLs and intentions has failed. The
/// notice's detail says why.
pub const COPY_FAILED: &str = FindingId::MigrationCopyFailed.as_str();
/// Subject: a member of Consul runs no quorate agent. The notice's detail is its name.
pub const HOST_FORGOTTEN: &str = FindingId::HostForgotten.as_str();
/// Subject: `migrate finish` must wait for hosts that still use Consul or are down. The notice's
/// detail lists the members among the [`hosts_left`].
pub const HOSTS_NOT_MOVED: &str = FindingId::HostNotMoved.as_str();
/// Subject: applications on a host still reach Consul after `migrate finish`, so their writes
/// are lost.
pub const CONSUL_IN_USE: &str = FindingId::ConsulInUse.as_str();
/// Subject: Consul still runs on a host after `migrate finish`.
pub const CONSUL_RUNS: &str = FindingId::ConsulStillRuns.as_str();
/// Subject: after `migrate finish`, Consul is down on a host that has not run `migrate cleanup`
/// yet.
pub const CLEANUP_PENDING: &str = FindingId::CleanupPending.as_str();
/// Subject: an Envoy gets no configuration because it is too old. The notice's detail names its
/// proxy service.
pub const OLD_ENVOY: &str = FindingId::EnvoyTooOld.as_str();

/// Creates the entry with which an agent reports a migration problem to `quorate doctor`. `id` is
/// one of the constants above.
pub fn notice(id: &str, detail: &str) -> Notice {
    Notice::new(NoticeKind::Unknown, id, detail)
}

/// The hosts that `migrate finish` must wait for, in lower case: members of Consul or of quorate
/// that have not moved to quorate, or are down. A host that is down counts because it cannot report
/// whether its clients are still redirected to quorate, and because the sessions of its node would
/// end.
pub fn hosts_left<'a>(
    of_consul: &BTreeSet<String>,
    members: impl Iterator<Item = (&'a str, Status)>,
    has_moved: impl Fn(&str) -> bool,
) -> BTreeSet<String> {
    let mut all = of_consul.clone();
    let mut ready = BTreeSet::new();
    // Check quorate's members as well as Consul's, because a rebooting host is missing from
    // Consul's list: its Consul client has left.
    for (name, status) in members.filter(|(_, status)| *status != Status::Left) {
        let name = name.to_lowercase();
        if status == Status::Alive && has_moved(&name) {
            ready.insert(name);
        } else {
            all.insert(name);
        }
    }
    &all - &ready
}

pub(super) fn examine(survey: &Survey, found: &mut Vec<Finding>) {
    let stop = "run 'quorate migrate cleanup' there; on a host that was set up by hand, stop and \
                disable Consul, and run 'quorate migrate host -clean'";
    for (m, Notice { subject, detail, .. }) in survey.notices(NoticeKind::Unknown) {
        found.push(match subject.as_str() {
            CONSUL_DOWN => Finding::new(
                FindingId::ConsulDown,
                format!("Consul has the KV store and the locks, and fails on this host: {detail}"),
                "start Consul there and on its servers; it must run until 'quorate migrate finish'",
            )
            .on(m),
            CONSUL_UNHEALTHY => Finding::new(
                FindingId::ConsulUnhealthy,
                format!("Consul has the KV store and the locks, and is not healthy: {detail}"),
                "start or repair Consul's servers; they must run until 'quorate migrate finish'",
            ),
            COPY_FAILED => Finding::new(
                FindingId::MigrationCopyFailed,
                format!("changes of ACLs and intentions in Consul do not arrive: {detail}"),
                "see 'quorate migrate status'; the leader tries every 2 s",
            )
            .on(m),
            HOST_FORGOTTEN => Finding {
                nodes: [detail.clone()].into(),
                ..Finding::new(
                    FindingId::HostForgotten,
                    "it is a member of Consul but not of quorate, so moved hosts miss its services",
                    "start quorate there; if the host is gone for good, force-leave it in Consul",
                )
                .observable()
            },
            HOSTS_NOT_MOVED => Finding::new(
                FindingId::HostNotMoved,
                format!("the handover waits for hosts that have not moved or are down: {detail}"),
                "start quorate there if it is down, and run 'quorate migrate host'",
            ),
            CONSUL_IN_USE => {
                let cause = "its clients reach Consul after the handover, so their writes are lost";
                Finding::new(FindingId::ConsulInUse, cause, stop).on(m)
            }
            CONSUL_RUNS => {
                let cause = "Consul still runs after the handover";
                Finding::new(FindingId::ConsulStillRuns, cause, stop).on(m)
            }
            CLEANUP_PENDING => Finding::new(
                FindingId::CleanupPending,
                "Consul is down, so no watch runs here, and units that require it may be down",
                "run 'quorate migrate cleanup' there",
            )
            .on(m),
            OLD_ENVOY => Finding::new(
                FindingId::EnvoyTooOld,
                format!("the Envoy of {detail} is too old, and gets no configuration"),
                "restart it with Envoy 1.23 or later",
            )
            .on(m)
            .about(detail),
            _ => continue,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_left_unless_it_has_moved_and_is_alive() {
        let of_consul =
            BTreeSet::from(["down", "forgotten", "left", "moved", "stays"].map(String::from));
        let members = [
            ("down", Status::Failed),
            ("gone", Status::Left),
            ("left", Status::Left),
            ("Moved", Status::Alive),
            ("reboots", Status::Failed),
            ("stays", Status::Alive),
        ];
        let left = hosts_left(&of_consul, members.into_iter(), |host| host != "stays");
        assert_eq!(Vec::from_iter(left), ["down", "forgotten", "left", "reboots", "stays"]);
    }
}
