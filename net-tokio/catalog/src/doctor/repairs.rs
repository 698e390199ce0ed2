//! The cause and the repair for each observation, and for each kind of critical health check.

use std::sync::Arc;

use super::{
    finding::{Finding, argument, listed},
    id::{FindingId, Severity},
    observation::{self, ClosedPort, Denial, Observation, Program},
    report::{Survey, is_networked},
};
use crate::{
    record::HOST_PROXY,
    services::{NODE_MAINTENANCE, means_maintenance, output::TTL_EXPIRED},
    view::{Check, Member, View},
};

pub(super) const START_PROXY: &str = "run 'quorate connect proxy' on that host, as with \
                                      'systemctl restart quorate-proxy'; 'journalctl -u \
                                      quorate-proxy' shows why it has stopped";

/// Where `doctor` shows an observation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// Among the findings.
    Findings,
    /// Among the reminders, because a healthy cluster refuses clients, too.
    Reminders,
    /// Only when a path leads through it, because nobody is known to be affected.
    Paths,
}

fn audience(m: &Member, seen: &Observation) -> Audience {
    match seen {
        Observation::Denied(denial) if denied(denial).severity == Severity::Advice => {
            Audience::Reminders
        }
        Observation::ClientTokenRefused(_) | Observation::HungUp { .. } => Audience::Reminders,
        // Agents on loopback addresses share a host, and often have services only as examples.
        Observation::PortClosed(ClosedPort { is_usual: matters, .. })
        | Observation::VirtualIpsFail { is_needed: matters, .. }
            if !matters || !is_networked(m) =>
        {
            Audience::Paths
        }
        Observation::LeftOut { .. } | Observation::Unanswered { .. } => Audience::Paths,
        // The module `repeated` decides where `doctor` shows these.
        Observation::Repeated(_) => Audience::Paths,
        _ => Audience::Findings,
    }
}

/// The findings for all observations that have this audience.
pub(super) fn observed(survey: &Survey, wanted: Audience) -> Vec<Finding> {
    let meant = observation::all(survey).filter(|(m, seen)| audience(m, seen) == wanted);
    meant.filter_map(|(m, seen)| describe(m, &seen)).collect()
}

/// The finding for an observation of the agent `m`. `None` if it is no problem by itself.
pub(super) fn describe(m: &Member, seen: &Observation) -> Option<Finding> {
    let set_token = |setting: &str| {
        let policy = match setting {
            "dns" => "-templated-policy=builtin/dns",
            _ => "-policy-name=POLICY",
        };
        format!(
            "create a token with 'quorate acl token create {policy}' on a server, run 'quorate \
             acl set-agent-token {setting} SECRET' on this host, and put it into \
             acl.tokens.{setting} to outlast a restart"
        )
    };
    let new_token =
        "give that client a new token from 'quorate acl token create -policy-name=POLICY'";
    let finding = match seen {
        Observation::DnsDisabled => Finding::new(
            FindingId::DnsDisabled,
            "programs on the host ask no DNS server, because /etc/nsswitch.conf names none",
            "add 'dns' to the line 'hosts:' in /etc/nsswitch.conf",
        ),
        Observation::ResolverFileClosed { path } => Finding::new(
            FindingId::DnsDisabled,
            format!("not every user may read {path}, so their programs do not ask the agent"),
            format!("run 'chmod a+r {}' there", argument(path, "FILE")),
        ),
        Observation::StaleHostsEntry { service, name, ip } => Finding::new(
            FindingId::ResolverDiffers,
            format!("/etc/hosts resolves {name} to {ip}, which DNS does not answer for it"),
            "remove that name from /etc/hosts",
        )
        .about(service),
        Observation::DnsSilent { addr } => Finding::new(
            FindingId::DnsUnreachable,
            format!("DNS queries from the host to its agent at {addr} get no answer"),
            format!(
                "let the firewall accept everything on lo, and remove a NAT rule or program that \
                 takes that port: nft list ruleset; ss -lunp sport = {}",
                addr.port()
            ),
        ),
        Observation::AgentTokenUnknown { setting } => Finding::new(
            FindingId::AgentToken,
            format!(
                "the token in acl.tokens.{setting} was deleted, has expired or is mistyped, so \
                 the lookups that use it fail"
            ),
            set_token(setting),
        ),
        Observation::AgentTokenExpires { setting, hours } => Finding::new(
            FindingId::AgentTokenExpiring,
            format!("the token in acl.tokens.{setting} expires within {hours} h"),
            set_token(setting),
        ),
        Observation::ClientTokenExpires { accessor, hours } => Finding::new(
            FindingId::ClientToken,
            format!("a client uses the token {accessor}, which expires within {hours} h"),
            format!("{new_token}; 'quorate acl token read -id={accessor}' shows the old one"),
        ),
        Observation::ClientTokenRefused(token) => Finding::new(
            FindingId::ClientToken,
            format!("a client still sends {token}"),
            format!(
                "{new_token}; the old token cannot be read or restored, but its policies and roles \
                 remain: 'quorate acl policy list' and 'quorate acl role list' show them; this \
                 finding ends 100 s after the last refusal"
            ),
        ),
        Observation::ProxyDown => return Some(no_proxy(m)),
        Observation::ProxyStalled => Finding::new(
            FindingId::ProxyDown,
            format!(
                "the proxy on {} listens, but takes no connection: it is frozen, overloaded or \
                 out of file descriptors",
                m.record.name
            ),
            "run 'systemctl restart quorate-proxy' there; if 'journalctl -u quorate-proxy' has \
             \"Too many open files\", raise its LimitNOFILE first",
        )
        .observable(),
        Observation::NotAccepting { service, port, .. } => Finding::new(
            FindingId::NotAccepting,
            format!(
                "connections wait on port {port}, and {service} accepts none: it is frozen, \
                 overloaded or out of file descriptors"
            ),
            "resume or restart the program (ss -ltnp), and give it a health check that needs an \
             answer, such as an HTTP check",
        )
        .about(service)
        .observable(),
        Observation::PortFiltered { service, port, .. } => Finding::new(
            FindingId::PortBlocked,
            format!(
                "{service} listens on port {port}, but the host's firewall stops TCP to it, even \
                 from the host itself"
            ),
            format!(
                "delete the rule that drops, rejects or diverts port {port} there, or accept that \
                 port before it, also on lo; 'sudo quorate doctor' there quotes the rules with \
                 that port, and 'nft -a list ruleset' shows all"
            ),
        )
        .about(service)
        .observable(),
        Observation::ProxyPortClosed { service, addr, error } => Finding::new(
            FindingId::ProxyPort,
            format!("the proxy of {service} cannot listen on {addr}: {error}"),
            "stop the program that has the port (ss -ltnp), or configure another address; the \
             proxy tries again every second",
        )
        .about(service),
        Observation::VirtualIpsFail { error: Some(error), .. } => Finding::new(
            FindingId::VirtualIpsUnreachable,
            format!("the host proxy gets no connections to virtual IPs: {error}"),
            "correct that, and restart the proxy, which sets up the virtual IPs again: systemctl \
             restart quorate-proxy",
        ),
        Observation::VirtualIpsFail { error: None, .. } => Finding::new(
            FindingId::VirtualIpsUnreachable,
            "the host's firewall keeps connections to virtual IPs (240.0.0.0/8) from its proxy",
            "accept everything on the interface lo, as with 'ufw allow in on lo', or with 'iif lo \
             accept' and 'oif lo accept' at the start of the chains of nftables; exempt \
             240.0.0.0/8 from NAT rules",
        ),
        Observation::LeftOut { service, error } => Finding::new(
            FindingId::ServiceLeftOut,
            format!("the host proxy has no certificate for {service}: {error}"),
            "correct that; the proxy's token needs service:write for each service of its host",
        )
        .about(service),
        Observation::SidecarHeld { service } => Finding::new(
            FindingId::SidecarHeld,
            format!(
                "the sidecar of {service} gets no configuration: it has an HTTP protocol, and \
                 unlike with Consul, its callers could forge X-Forwarded-Client-Cert"
            ),
            "once no application trusts that header, run 'quorate config delete \
             -kind=unaccepted-loss -name=caller-identity'",
        )
        .about(service),
        Observation::Denied(denial) => denied(denial),
        Observation::PortClosed(port) => closed(port),
        // Only `repeated` knows whether the reader may read the key.
        Observation::Repeated(repeated) if repeated.key.is_some() => return None,
        Observation::Repeated(repeated) => repeated.finding(),
        Observation::HungUp { source, destination } => Finding::new(
            FindingId::NoReply,
            format!(
                "the mesh delivers the connections of {source}, but {destination} closes them at \
                 once, without sending a byte"
            ),
            format!(
                "if {destination} has a list of allowed clients, add 240.0.0.0/8: the host proxy \
                 connects from there, not from 127.0.0.1. Otherwise, its log shows whether it \
                 expects TLS, is at its limit of clients, or crashes"
            ),
        )
        .about(source)
        .about(destination),
        Observation::Unanswered { source, destination } => Finding::new(
            FindingId::NoReply,
            format!("{source} has sent data, and {destination} has sent nothing back"),
            format!(
                "if {destination} should answer, try it on its own host: if it hangs there, too, \
                 restart it, or repair what it waits for; if not, check the MTU between the hosts"
            ),
        )
        .about(source)
        .about(destination),
        Observation::OutboundFailed(_)
        | Observation::AddressAbsent
        | Observation::Obstructed(_)
        | Observation::Listening(_)
        | Observation::InboundFailed(_)
        | Observation::Nameserver { .. }
        | Observation::Domain { .. }
        | Observation::SkippedServices(_)
        | Observation::UdpOnly { .. } => return None,
    };
    Some(finding.on(m))
}

pub(super) fn skipped(service: &str, file: &str) -> Finding {
    let cause = format!("{file} defines {service}, but the agent skips that file");
    let fix = "let the file's name end in .hcl or .json, and run 'quorate reload' there";
    Finding::new(FindingId::FileSkipped, cause, fix).about(service)
}

pub(super) fn no_proxy(m: &Member) -> Finding {
    let cause = format!("no proxy runs on {}", m.record.name);
    Finding::new(FindingId::ProxyDown, cause, START_PROXY).on(m).observable()
}

fn closed(ClosedPort { service, id, addr, bound, .. }: &ClosedPort) -> Finding {
    let id = argument(id, "ID");
    let name = argument(service, "SERVICE");
    let finding = match bound {
        None => Finding::new(
            FindingId::NotListening,
            format!("nothing listens on port {} for {service}", addr.port()),
            format!(
                "start {service}, or register the port on which it listens (ss -ltnp); if it is \
                 gone for good, run 'quorate services deregister -id={id}' there"
            ),
        )
        .observable(),
        Some(ip) if ip.is_loopback() => Finding::new(
            FindingId::ListensElsewhere,
            format!("{service} listens only on loopback ({ip}), but is registered at {addr}"),
            format!(
                "let {service} listen on {}, or let its clients use the mesh, with its virtual \
                 name and 'quorate intention create CLIENT {name}'",
                addr.ip()
            ),
        ),
        Some(ip) if ip.is_ipv6() && addr.is_ipv4() => Finding::new(
            FindingId::ListensElsewhere,
            format!("{service} listens only for IPv6 ({ip}), but is registered at {addr}"),
            format!("let {service} listen on {}, too", addr.ip()),
        ),
        Some(ip) => Finding::new(
            FindingId::ListensElsewhere,
            format!("{service} listens on {ip}, but is registered at {addr}"),
            format!("let {service} listen on {}, or correct its registered address", addr.ip()),
        ),
    };
    finding.about(service)
}

/// The finding for a denied connection. It is a fault if the connection used to pass, or would
/// pass if the proxy had identified the program. Otherwise, the intentions may just do their job.
pub(super) fn denied(denial: &Denial) -> Finding {
    let Denial { source, destination, intention, has_passed, program } = denial;
    let allow = format!(
        "'quorate intention create -replace {} {}'",
        argument(source, "SOURCE"),
        argument(destination, "DESTINATION")
    );
    if let Some(program) = program
        && !has_passed
    {
        return unidentified(denial, program, &allow).about(source).about(destination);
    }
    let reason = match intention {
        Some(intention) => format!("the intention {intention} denies it"),
        None => "no intention allows it".to_owned(),
    };
    let finding = match has_passed {
        true => Finding::new(
            FindingId::IntentionDenies,
            format!("{source} used to connect to {destination}, and now {reason}"),
            format!("run {allow}; if the denial is intended, stop the client's attempts"),
        ),
        false => Finding::new(
            FindingId::IntentionDenies,
            format!("{source} cannot connect to {destination}, because {reason}"),
            format!("if it should connect, run {allow}"),
        )
        .into_advice(),
    };
    finding.about(source).about(destination)
}

fn unidentified(denial: &Denial, program: &Program, allow: &str) -> Finding {
    let Program { about, candidates, former, would_pass } = program;
    let register = "register its service on that host with the program's user (-user, or \
                    connect.user), or run it as the registered user";
    let (matches, fix) = match (&candidates[..], former) {
        ([], None) => (
            "matches no service".to_owned(),
            format!("if it should connect, {register}; or allow all such programs with {allow}"),
        ),
        ([], Some(former)) => (format!("no longer matches the service {former}"), register.into()),
        _ => (
            format!("matches several services ({})", listed(candidates)),
            "give each of them its own connect.user or connect.unit".to_owned(),
        ),
    };
    let cause = format!(
        "a program ({about}) {matches}, so it counts as {}, and is denied at {}",
        denial.source, denial.destination
    );
    let mut finding = Finding::new(FindingId::CallerUnidentified, cause, fix);
    if !would_pass {
        finding = finding.into_advice();
    }
    finding.services.extend(candidates.iter().chain(former).cloned());
    finding
}

/// One check for each kind of maintenance mode among the sorted checks of a node or an instance.
/// Further ones would only repeat a finding.
fn maintenance_modes<'a>(checks: impl Iterator<Item = &'a Arc<Check>>) -> Vec<&'a Arc<Check>> {
    let mut modes = Vec::from_iter(checks.filter(|check| means_maintenance(check.id())));
    modes.dedup_by_key(|check| check.id() == NODE_MAINTENANCE);
    modes
}

/// Advice about the maintenance modes that leave a service without a healthy instance.
pub(super) fn maintenance(view: &View) -> Vec<Finding> {
    let counts = view.health_counts(&|m| m.is_some());
    let is_down = |name: &str| matches!(counts.get(&store::names::key(name)), Some([0, 0, _]));
    let mut found = Vec::new();
    for m in view.nodes().filter(|m| view.is_up(m)) {
        let Some(mut node) = view.services.notable_of(m.record.id) else { continue };
        if node.own_checks().any(|check| means_maintenance(check.id())) {
            node = view.services.of_node(m.record.id).unwrap_or(node);
        }
        let of_node = maintenance_modes(node.own_checks());
        for i in node.instances.iter().filter(|i| i.id() != HOST_PROXY && is_down(i.service())) {
            for check in of_node.iter().chain(&maintenance_modes(i.checks().iter())) {
                let finding = critical(i.service(), check).on(m);
                let cause = format!("{}, and no other instance is healthy", finding.cause);
                found.push(Finding { severity: Severity::Advice, cause, ..finding });
            }
        }
    }
    found
}

/// The finding for a critical check that keeps an instance of `service` from getting connections.
pub(super) fn critical(service: &str, check: &Check) -> Finding {
    let id = check.id();
    let finding =
        if id == NODE_MAINTENANCE {
            let cause = format!("the node of {service} is in maintenance mode");
            Finding::new(FindingId::InMaintenance, cause, "run 'quorate maint -disable' there")
        } else if means_maintenance(id) {
            let fix = format!(
                "run 'quorate maint -disable -service={}' there",
                argument(check.service_id(), "ID")
            );
            Finding::new(FindingId::InMaintenance, format!("{service} is in maintenance mode"), fix)
        } else {
            let record = check.record();
            let is_silent = record.output.is_empty() || record.output.starts_with(TTL_EXPIRED);
            let fix = match record.kind.as_str() {
            "ttl" if is_silent => format!(
                "let the application report to /v1/agent/check/pass/{id} in time; if it does \
                 report, raise the TTL above its interval, or see in its log why the reports fail"
            ),
            "ttl" => "the TTL has not expired: repair the failure that the check's reporter names, \
                      and let it report that the check passes"
                .to_owned(),
            "alias" => "repair the service or node that this check is an alias of; if that is \
                        healthy, correct alias_service, which takes the ID of an instance, and not \
                        the name of its service"
                .to_owned(),
            _ => "start or repair what the check tests; if that works, correct the address, path, \
                  protocol, timeout or command of the check, and register it again or run 'quorate \
                  reload' there"
                .to_owned(),
        };
            let owner = if check.service_id().is_empty() { "the node" } else { service };
            Finding::new(
                FindingId::CheckFailing,
                format!("the check '{id}' of {owner} is critical"),
                fix,
            )
        };
    finding.about(service).observable()
}
