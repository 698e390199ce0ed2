//! Findings about health checks, DNS, certificates of services, and the mesh.

use std::collections::BTreeSet;

use super::{
    finding::{CHECK_FAILING, CLOCK_SKEW, DNS_DENIED, Finding, listed},
    records::{HOST_TOKEN, SERVICE_WITHHELD, lacks, withheld},
    report::{Notice, NoticeKind, Survey},
};
use crate::{
    record::{CheckStatus, HOST_PROXY},
    view::{Check, Instance, Member, Status, View},
};

/// Maximum number of services that the text of `dns-denied` names. It gives no count of the rest,
/// because the list in an agent's report may be truncated.
const MAX_NAMED: usize = 5;
const MESH_FAILING: &str = "mesh-failing";
const START_PROXY: &str = "run 'quorate connect proxy' (the unit quorate-proxy) at the \
                           destination, and open its port; this log has the address: journalctl \
                           -u quorate-proxy";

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
                            "restart the proxy, as after 'join -rotate'; if the host's present \
                             token is refused, too, run 'quorate join' with a new invitation"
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

/// Adds the findings about critical health checks, except those that stand for a maintenance mode.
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
        if node.status() == CheckStatus::Critical {
            found.push(failing("the node"));
        }
        for instance in node.instances.iter().filter(|i| i.status == CheckStatus::Critical) {
            if !instance.checks().iter().any(|check| is_planned(check)) {
                let name = instance.record().name;
                found.push(failing(&name).about(&name));
            }
        }
    }
}

/// Adds the findings about failing mesh connections. The proxies at both ends report a failure. The
/// destination's report is preferred, because it is nearer to the cause.
fn mesh(survey: &Survey, found: &mut Vec<Finding>) {
    let view = &survey.view;
    let mut explained = BTreeSet::new();
    let skewed = found.iter().filter(|f| f.id == CLOCK_SKEW).flat_map(|f| f.nodes.clone());
    let skewed: BTreeSet<_> = skewed.collect();
    let kinds = [NoticeKind::InboundFails, NoticeKind::OutboundFails];
    for (m, notice) in kinds.into_iter().flat_map(|kind| survey.notices(kind)) {
        let to = &notice.subject;
        let is_inbound = notice.kind == NoticeKind::InboundFails;
        if is_down(view, to) {
            continue;
        } else if is_inbound {
            explained.insert(to);
            found.push(not_accepted(view, m, notice).on(m));
            continue;
        } else if explained.contains(to) {
            continue;
        }
        let instances = view.services.get(to).into_iter().flat_map(|s| s.instances().iter());
        let ends = instances.filter_map(|i| view.member(i.node)).chain([m]);
        let clocks: Vec<_> = ends.filter(|end| skewed.contains(end.record.name.as_str())).collect();
        let untaken = failing(notice, "no proxy takes them", START_PROXY);
        let (finding, blamed) = match without_proxy(view, to) {
            lacking if !lacking.is_empty() => (untaken, lacking),
            _ if clocks.is_empty() => (untaken, vec![m]),
            _ => {
                let why = "the clock of this host is wrong, so a certificate may count as invalid";
                let fix = "timedatectl set-ntp true; if they still fail, the source's log has the \
                           reason: journalctl -u quorate-proxy";
                (failing(notice, why, fix), clocks)
            }
        };
        found.extend(blamed.into_iter().map(|host| finding.clone().on(host)));
    }
}

fn failing(Notice { subject: to, detail: from, .. }: &Notice, why: &str, fix: &str) -> Finding {
    let cause = format!("connections of {from} to {to} fail: {why}");
    Finding::fault(MESH_FAILING, cause, fix).about(to).about(from)
}

fn is_down(view: &View, name: &str) -> bool {
    view.services.get(name).is_some_and(|service| {
        service.instances().iter().all(|i| view.health(i) == CheckStatus::Critical)
    })
}

/// The finding for a proxy that reaches no local instance of a service. One possible cause is that
/// another user holds the instance's port, because the proxy skips such an instance.
fn not_accepted(view: &View, m: &Member, notice: &Notice) -> Finding {
    let to = &notice.subject;
    let instances = view.services.get(to).into_iter().flat_map(|s| s.instances().iter());
    let user = instances.filter(|i| i.node == m.record.id).find_map(|i| {
        let connect = i.record().extra("Connect")?;
        connect["User"].as_str().filter(|user| !user.is_empty()).map(str::to_owned)
    });
    let why = format!("{to} does not accept them from its proxy");
    let start = "start it, or register the port on which it listens: ss -ltnp; a firewall must \
                 accept everything on lo; the reason is in journalctl -u quorate-proxy";
    let Some(user) = user else { return failing(notice, &why, start) };
    let fix = format!(
        "if another user listens there (ss -ltnpe), run {to} as {user}, or change its \
         connect.user; otherwise, {start}"
    );
    failing(notice, &format!("{why}, or another user than {user} holds its port"), &fix)
}

/// Reports the failing outgoing mesh connections of the local host for `doctor -local`, except
/// those already in `shown`. The texts use only what the catalog says about the destination host,
/// because the caller may lack the permission to read that host's report.
#[doc(hidden)]
pub fn own_connections(survey: &Survey, shown: &[Finding]) -> Vec<Finding> {
    let view = &survey.view;
    let describe = |notice: &Notice| match without_proxy(view, &notice.subject) {
        _ if is_down(view, &notice.subject) => {
            failing(notice, "no instance is healthy", "'quorate why' shows the reason")
        }
        hosts if hosts.is_empty() => {
            let fix = "'quorate doctor' on a server names the cause, and so does this log: \
                       journalctl -u quorate-proxy";
            failing(notice, "no instance takes them", fix)
        }
        hosts => {
            let names = listed(hosts.iter().map(|m| &m.record.name));
            failing(notice, &format!("no proxy runs on {names}"), START_PROXY)
        }
    };
    let all = survey.notices(NoticeKind::OutboundFails);
    let own = all.filter(|(m, _)| m.record.id == view.local_id);
    let is_new =
        |new: &Finding| !shown.iter().any(|f| f.id == new.id && f.services == new.services);
    own.map(|(m, notice)| describe(notice).on(m)).filter(is_new).collect()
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
