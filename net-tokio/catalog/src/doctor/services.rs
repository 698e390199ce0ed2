//! Health checks, DNS, certificates of services, and the mesh.

use std::collections::BTreeSet;

use super::{
    finding::{CHECK_FAILING, DNS_DENIED, Finding},
    records::{HOST_TOKEN, SERVICE_WITHHELD, lacks, withheld},
    report::{Notice, NoticeKind, Survey},
};
use crate::{
    record::{CheckStatus, HOST_PROXY},
    view::{Check, Instance, Member, Status, View},
};

/// Services that a sentence names. Reports are cut, so the number of the others is unknown.
const MAX_NAMED: usize = 5;

pub(super) fn examine(survey: &Survey, found: &mut Vec<Finding>) {
    let has_leader = survey.reaches_leader();
    for (m, report) in survey.reports() {
        for Notice { kind, subject, detail } in &report.notices {
            let finding = match kind {
                NoticeKind::CertificateUnwritten => Finding::fault(
                    "certificate-not-written",
                    format!("the files with the certificate of {subject} are outdated: {detail}"),
                    "make the directory of certificate.out writable; the agent tries every 10 s",
                )
                .about(subject),
                NoticeKind::CertificateUnrenewed if has_leader => Finding::fault(
                    "certificate-not-renewed",
                    format!("the certificate of {subject} cannot be renewed: {detail}"),
                    "check the service's token, and the CA: quorate connect ca get-config",
                )
                .about(subject),
                NoticeKind::Unknown if subject == SERVICE_WITHHELD => withheld(detail),
                NoticeKind::ProxyToken if subject == HOST_TOKEN => lacks("token"),
                NoticeKind::ProxyToken => Finding::fault(
                    "proxy-token",
                    "the ACL token of a proxy was deleted, has expired or is mistyped",
                    match report.is_enrolled {
                        true => {
                            "if it is the host's token, run 'quorate join' with a new invitation"
                        }
                        false => "restart the proxy with a token from 'quorate acl token create'",
                    },
                ),
                NoticeKind::LimitReached => Finding::fault(
                    "limit-reached",
                    format!(
                        "{subject} is reached, so answers and snapshots can lack nodes and services"
                    ),
                    format!("raise {subject} on all agents, and restart them"),
                ),
                _ => continue,
            };
            found.push(finding.on(m));
        }
        if let Some(domain) = &report.unresolved_domain {
            let cause = format!("programs on the host do not resolve names in .{domain}");
            let fix = "run '/usr/lib/quorate/names add' there, or forward the domain to the agent \
                       in the host's DNS server (docs/install.md)";
            found.push(Finding::advice("dns-not-forwarded", cause, fix).on(m));
        }
        if let hidden @ [_, ..] = &report.hidden_from_dns[..] {
            let names = hidden[..hidden.len().min(MAX_NAMED)].join(", ");
            let more = if hidden.len() > MAX_NAMED { " and more" } else { "" };
            let cause = format!(
                "DNS does not answer with {names}{more}: its token (acl.tokens.dns, \
                 acl.tokens.default or anonymous) may not read the service or its nodes"
            );
            let fix = "create a token that may, and run 'quorate acl set-agent-token dns SECRET'";
            let finding = Finding::advice(DNS_DENIED, cause, fix).on(m);
            found.push(Finding { services: hidden.iter().cloned().collect(), ..finding });
        }
    }
    checks(&survey.view, found);
    mesh(survey, found);
}

/// Critical health checks, outside of maintenance.
fn checks(view: &View, found: &mut Vec<Finding>) {
    let is_planned = |check: &Check| crate::services::means_maintenance(check.id());
    for m in view.nodes().filter(|m| m.status == Status::Alive) {
        let Some(node) = view.services.notable_of(m.record.id) else { continue };
        if node.own_checks().any(|check| is_planned(check)) {
            continue;
        }
        let failing = |what: &str| {
            let cause = format!("a health check of {what} is critical");
            let fix = "'quorate why' shows the reason";
            Finding::fault(CHECK_FAILING, cause, fix).on(m).observable()
        };
        found.extend((node.status() == CheckStatus::Critical).then(|| failing("the node")));
        for instance in node.instances.iter().filter(|i| i.status == CheckStatus::Critical) {
            if !instance.checks().iter().any(|check| is_planned(check)) {
                let name = instance.record().name;
                found.push(failing(&name).about(&name));
            }
        }
    }
}

/// Both proxies count a failed connection. That of the destination is nearer to the cause.
fn mesh(survey: &Survey, found: &mut Vec<Finding>) {
    let (view, mut explained) = (&survey.view, BTreeSet::new());
    let kinds = [NoticeKind::InboundFails, NoticeKind::OutboundFails];
    for (m, notice) in kinds.into_iter().flat_map(|kind| survey.notices(kind)) {
        let Notice { kind, subject: to, detail: from } = notice;
        let is_down = view.services.get(to).is_some_and(|service| {
            service.instances().iter().all(|i| view.health(i) == CheckStatus::Critical)
        });
        let (why, fix) = match kind {
            _ if is_down => continue,
            NoticeKind::InboundFails => {
                explained.insert(to);
                let fix = "start it, or register the port on which it listens: ss -ltnp; a \
                           firewall must accept everything on lo";
                (format!("{to} does not accept them from its proxy"), fix)
            }
            _ if explained.contains(to) => continue,
            _ => (
                "no proxy takes them".into(),
                "run 'quorate connect proxy' (the unit quorate-proxy) at the destination, and open \
                 its port; this log has the address: journalctl -u quorate-proxy",
            ),
        };
        let cause = format!("connections of {from} to {to} fail: {why}");
        let finding = Finding::fault("mesh-failing", cause, fix).about(to).about(from);
        let lacking = (*kind == NoticeKind::OutboundFails).then(|| without_proxy(view, to));
        let blamed = lacking.filter(|hosts| !hosts.is_empty()).unwrap_or_else(|| vec![m]);
        found.extend(blamed.into_iter().map(|host| finding.clone().on(host)));
    }
}

/// The hosts of a service, if none of them runs a proxy for it.
fn without_proxy<'a>(view: &'a View, name: &str) -> Vec<&'a Member> {
    let works = |i: &Instance| view.health(i) != CheckStatus::Critical;
    let has_host_proxy = |id| {
        view.services.of_node(id).and_then(|n| n.instance(HOST_PROXY)).is_some_and(|i| works(i))
    };
    let mut sidecars = view.services.secure(name).into_iter().flat_map(|s| s.instances().iter());
    let instances = view.services.get(name).into_iter().flat_map(|s| s.instances().iter());
    let nodes: BTreeSet<_> = instances.filter(|i| works(i)).map(|i| i.node).collect();
    if sidecars.any(|i| works(i)) || nodes.iter().any(|id| has_host_proxy(*id)) {
        return Vec::new();
    }
    nodes.into_iter().filter_map(|id| view.member(id)).collect()
}
