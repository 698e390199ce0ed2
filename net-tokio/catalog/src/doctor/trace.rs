//! Follows the path for one name, for `quorate why NAME` and `/v1/quorate/path`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};
use store::access::{Access, Kind, Whole};

use super::{
    activity::Activity,
    finding::{Finding, SET_DNS_TOKEN, argument, listed, merge},
    id::{FindingId, Property, Severity},
    name,
    observation::{Denial, Observation, Way},
    obstacles::answering,
    path::{CALLERS_PROXY, Evidence, INSTANCES, INTENTION, Route, StepResult},
    reader::Reader,
    repairs::no_proxy,
    repeated,
    report::{Reach, Response, Survey, is_networked},
};
pub use super::{
    datacenters::{Barrier, Remote, RemoteInstance},
    name::DnsReply,
};
use crate::{
    dns::meaning::Meaning,
    view::{Instance, Member},
};

/// Maximum number of instances that `quorate why` connects to.
const MAX_PROBED_PORTS: usize = 32;

/// A name, and what the local agent has found out about it.
#[derive(Clone, Debug)]
pub struct Inquiry {
    /// The name as it was given. It may also be a KV key.
    pub name: String,
    /// The agent's DNS domain.
    pub domain: String,
    /// Where the agent serves DNS. Empty if the caller may not read the agent's settings.
    pub dns_addrs: Vec<SocketAddr>,
    /// What the name asks for.
    pub meaning: Meaning,
    /// Whether the name was given as a DNS name, and not as that of a service or node.
    pub is_dns_name: bool,
    /// Whether the prepared query in the name exists.
    pub has_query: bool,
    /// Whether that prepared query has a token of its own, which no longer exists.
    pub has_lost_token: bool,
    /// The service behind the name. Empty if there is none that the caller may read.
    pub service: String,
    /// The reply of the agent's DNS server.
    pub reply: DnsReply,
    /// How programs reach the service under this name.
    pub way: Way,
    /// The services that are known to connect to `service` through the mesh.
    pub sources: Vec<String>,
    /// The denial that every caller gets, if the intentions allow nobody.
    pub denial: Option<Denial>,
    /// The node that has left the cluster with the last instance of `service`.
    pub left_node: Option<String>,
    /// What has become of the last instance of `service`, if none is left.
    pub last_instance: Option<LastInstance>,
    /// The permission for `service` that the agent's token for DNS lacks.
    pub dns_lacks: Option<&'static str>,
    /// Whether `service` is used through the mesh, or has intentions of its own.
    pub is_protected: bool,
    /// What the other datacenter says, if the name is in one, or is a prepared query for a service
    /// that only a failover datacenter has.
    pub remote: Option<Remote>,
    /// What the failover datacenters say, if the name is a prepared query that finds nothing here.
    pub failovers: Vec<Remote>,
}

/// The removal of a service's last instance.
#[derive(Clone, Debug)]
pub struct LastInstance {
    /// The host that had the instance.
    pub host: String,
    /// How long ago it was removed.
    pub seconds: u64,
    /// The service that appeared there at that time, and whether it has the same "ID" or "port".
    pub successor: Option<(String, &'static str)>,
}

/// An instance that should accept TCP connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ExpectedPort {
    /// The node of the instance.
    pub node: String,
    /// The IP address or host name of the instance.
    pub address: String,
    /// The port of the instance.
    pub port: u16,
    /// Whether the instance's agent has found a program that listens there, if it has looked.
    pub listens: Option<bool>,
    /// Who reaches the agent at the instance's address.
    pub contact: Contact,
}

/// Who reaches the agent at an address. That tells a fault of one port from one between two hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contact {
    /// The local agent has just reached that agent.
    Direct,
    /// The local agent has not reached that agent, but another one has.
    OnlyOthers,
    /// The address is not that of the instance's agent.
    OtherAddress,
    /// Nobody is known to reach that agent.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The answer of `/v1/quorate/path`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Trace {
    /// The service behind the name, or empty.
    pub service: String,
    /// The datacenter to which the name leads, unless that is the agent's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datacenter: Option<String>,
    /// Whether the path leads through the mesh.
    #[serde(rename = "Mesh")]
    pub is_mesh: bool,
    /// Whether all hosts on the path have reported, and the token may read their reports.
    #[serde(rename = "Complete")]
    pub is_complete: bool,
    /// Whether the service is used through the mesh, or has intentions of its own.
    #[serde(rename = "Protected")]
    pub is_protected: bool,
    /// Whether the service has had an instance lately, or somebody has tried to register one, so
    /// that its name is no typo.
    #[serde(rename = "Known")]
    pub is_known: bool,
    /// The steps, in the order in which a connection takes them.
    pub steps: Vec<StepResult>,
    /// The other findings about the service, and the faults of the hosts on the path.
    pub findings: Vec<Finding>,
    /// The addresses that the caller's resolver may return. Empty if it need not be tested.
    pub addresses: BTreeSet<IpAddr>,
    /// Where the agent serves DNS. Empty if the caller may not read the agent's settings.
    pub dns_addrs: Vec<SocketAddr>,
    /// The ports that the caller can test from its own host.
    pub ports: Vec<ExpectedPort>,
    /// What no probe and no health check has shown to work.
    pub untested: Vec<String>,
}

impl Trace {
    /// The findings of all steps, in their order, and then the others.
    pub fn all_findings(&self) -> impl Iterator<Item = &Finding> {
        self.steps.iter().flat_map(|step| &step.findings).chain(&self.findings)
    }
}

/// Follows the path for a name. `found` has the findings of `doctor` that `reader` may read.
pub fn trace(survey: &Survey, found: &[Finding], asked: &Inquiry, reader: Reader<'_>) -> Trace {
    let view = &survey.view;
    let found: Vec<_> = found.iter().cloned().chain(departure(asked)).collect();
    let known = Evidence::new(survey, &found);
    let route = route(&known, asked, reader);
    let mut steps = known.follow(&route);
    let remote = asked.remote.as_ref();
    if let Some((name, findings)) =
        remote.and_then(|remote| remote.failing_step(&known, &asked.service, &asked.reply))
        && let Some(step) = steps.iter_mut().find(|step| step.name == name)
    {
        step.findings.extend(findings);
    }
    for step in &mut steps {
        if step.name == INSTANCES {
            for failover in &asked.failovers {
                failover.explain_failover(&known, &asked.service, &mut step.findings);
            }
        }
        step.findings = merge(step.findings.drain(..).filter(|f| reader.may_read(f)));
        step.findings.iter_mut().for_each(|f| add_details(f, asked, reader));
        if step.name == INSTANCES {
            if asked.last_instance.is_none() && asked.remote.is_none() {
                add_ignored_files(&mut step.findings, &found);
            }
            step.findings.extend(unreadable(&known, asked, reader));
        }
    }
    drop_bystander(&known, asked, &mut steps);
    // A failing connection has the repair of the step that causes it.
    let fixes: BTreeSet<_> = steps.iter().flat_map(|s| &s.findings).map(|f| &f.fix).collect();
    let is_new = |f: &&Finding| !f.is(FindingId::CheckFailing) && !fixes.contains(&f.fix);
    let ends = route.instances.iter().map(|(m, _)| *m).chain(route.hosts.iter().copied());
    let ends: BTreeSet<_> = ends.map(|m| m.record.name.as_str()).collect();
    let is_on_path = |f: &Finding| {
        !asked.service.is_empty()
            && f.severity == Severity::Fault
            && f.services.is_empty()
            && !f.has(Property::OffPath)
            && f.nodes.iter().any(|node| ends.contains(node.as_str()))
    };
    // A local service with the same name has nothing to do with one in another datacenter.
    let is_of_service = |f: &Finding| {
        let is_of_callers = f.is(FindingId::MeshFailing) || f.has(Property::RevealsIntentions);
        f.is_about(&asked.service) && (remote.is_none() || route.is_virtual && is_of_callers)
    };
    // A file that is not loaded may have the port, tag or check that the instance should have.
    let is_of_definition = |f: &Finding| {
        f.has(Property::IgnoresFiles)
            && route.instances.iter().any(|(m, _)| f.nodes.contains(m.record.name.as_str()))
    };
    let others = found.iter().filter(|f| is_of_service(f) || is_on_path(f) || is_of_definition(f));
    let others = others.filter(is_new);
    let reported: BTreeSet<_> = survey.reports().map(|(m, _)| m.record.id).collect();
    let is_examined =
        |m: &Member| reported.contains(&m.record.id) && reader.sees_inside(m.record.name.as_str());
    let healthy = known.healthy(&route);
    let mut hosts = healthy.iter().map(|(m, _)| *m).chain(route.hosts.iter().copied());
    let mut trace = Trace {
        service: asked.service.clone(),
        datacenter: remote.map(|remote| remote.datacenter.clone()),
        is_mesh: asked.way == Way::Mesh,
        is_complete: !route.hosts.is_empty()
            && (remote.is_some() || !matches!(asked.meaning, Meaning::Other))
            && hosts.all(|m| m.external.is_some() || is_examined(m)),
        is_protected: asked.is_protected,
        is_known: asked.last_instance.is_some()
            || found.iter().any(|f| f.has(Property::RemovesInstances) && is_of_service(f)),
        findings: merge(others.cloned()),
        untested: untested(asked, &healthy),
        dns_addrs: asked.dns_addrs.clone(),
        steps,
        ..Trace::default()
    };
    let requests =
        repeated::of_name(survey, &asked.name, &asked.service, &|key| reader.reads_key(key));
    trace.findings.extend(merge(requests.into_iter().filter(|f| reader.may_read(f))));
    defer_hypothetical_denial(&mut trace, asked);
    // Some protocols have no replies, so silence makes no step fail.
    if trace.is_mesh && trace.steps.iter().all(|step| step.findings.is_empty()) {
        let is_silent = |seen: &Observation| match seen {
            Observation::Unanswered { destination, .. } => {
                destination.eq_ignore_ascii_case(&asked.service)
            }
            _ => false,
        };
        let silent = route.hosts.iter().flat_map(|m| known.described(m, is_silent));
        trace.findings.extend(merge(silent.filter(|f| reader.may_read(f))));
    }
    // An agent on a loopback address serves experiments, in which addresses are often made up.
    if !view.local().is_some_and(is_networked) {
        return trace;
    }
    if let DnsReply::Found(sample) = &asked.reply
        && asked.is_dns_name
        && !sample.is_empty()
    {
        trace.addresses.extend(sample);
        if !route.is_virtual {
            let all = healthy.iter().filter_map(|(m, i)| address(m, i).parse::<IpAddr>().ok());
            trace.addresses.extend(all);
        }
    }
    if let Some(remote) = remote {
        add_remote_instances(&mut trace, remote);
    } else if asked.way == Way::Direct {
        let is_tcp = |m: &Member, i: &Instance| {
            let udp = Observation::UdpOnly { id: i.id().to_owned() };
            i.port != 0 && !i.has_tag("udp") && !known.observed(m).contains(&udp)
        };
        let answering = answering(survey);
        let contact = |m: &Member, i: &Instance| match survey.responses.get(&m.record.id) {
            _ if m.external.is_some() || address(m, i) != m.address() => Contact::OtherAddress,
            Some(Response::Report(..)) => Contact::Direct,
            Some(Response::Missing(Reach::Unreachable | Reach::Refused))
                if answering.contains(&m.record.addr.ip()) =>
            {
                Contact::OnlyOthers
            }
            _ => Contact::Unknown,
        };
        let ports = healthy.iter().filter(|(m, i)| is_tcp(m, i)).map(|(m, i)| ExpectedPort {
            node: m.record.name.to_string(),
            address: address(m, i),
            port: i.port,
            listens: listens(&known, m, i),
            contact: contact(m, i),
        });
        trace.ports = ports.take(MAX_PROBED_PORTS).collect();
    }
    trace
}

/// If a service has no known client, its step "intention" fails only for a client that may never
/// come. That must not lead an answer which has a real fault of the service further down.
fn defer_hypothetical_denial(trace: &mut Trace, asked: &Inquiry) {
    let is_real = |f: &Finding| f.severity == Severity::Fault && f.is_about(&asked.service);
    if !asked.sources.is_empty() || !trace.all_findings().any(is_real) {
        return;
    }
    let Some(step) = trace.steps.iter_mut().find(|step| step.name == INTENTION) else { return };
    let denials = step.findings.extract_if(.., |f| f.severity == Severity::Advice);
    // Whoever asks for a name of the mesh does want to connect. A denial that names a node is
    // not hypothetical, because that node has observed it.
    let denials = Vec::from_iter(denials.filter(|f| asked.is_dns_name || !f.nodes.is_empty()));
    trace.findings.extend(denials);
}

/// Adds the ports and the further addresses of the instances in another datacenter.
fn add_remote_instances(trace: &mut Trace, remote: &Remote) {
    if remote.is_virtual || trace.addresses.is_empty() {
        return;
    }
    let healthy = remote.instances.iter().filter(|one| one.is_healthy);
    // With `translate_wan_addrs`, programs get other addresses than the catalog has.
    let is_answered = |one: &&RemoteInstance| {
        one.address.parse().is_ok_and(|ip| trace.addresses.contains(&ip)) && one.port != 0
    };
    let ports = healthy.clone().filter(is_answered).map(|one| ExpectedPort {
        node: one.node.clone(),
        address: one.address.clone(),
        port: one.port,
        ..ExpectedPort::default()
    });
    trace.ports = ports.take(MAX_PROBED_PORTS).collect();
    trace.addresses.extend(healthy.filter_map(|one| one.address.parse::<IpAddr>().ok()));
}

/// Adds what only the local agent's history and tokens show.
fn add_details(f: &mut Finding, asked: &Inquiry, reader: Reader<'_>) {
    let service = &asked.service;
    if f.fix == SET_DNS_TOKEN
        && let Some(permission) = asked.dns_lacks
    {
        f.cause += &format!("; for {service}, that token lacks {permission}");
    }
    if !f.is(FindingId::NoInstance) || asked.remote.is_some() {
        return;
    }
    if let Some(last) = &asked.last_instance {
        add_last_instance(f, service, last);
    }
    if !reader.who.may_whole(Whole::Operator, Access::Read) {
        f.fix += "; with an operator's token, as on a server, this command also shows \
                  registrations that were refused";
    }
}

fn add_last_instance(f: &mut Finding, service: &str, last: &LastInstance) {
    let LastInstance { host, seconds, successor } = last;
    f.cause += &format!("; {host} had one until {seconds} s ago");
    if let Some((new, shared)) = successor {
        f.cause += &format!(", which was removed when {new} appeared there with the same {shared}");
        f.fix = format!(
            "if it was renamed, let its clients and intentions use {new}; otherwise, register \
             {service} on {host} again, with an ID of its own"
        );
    } else {
        f.fix = format!(
            "register it on {host} again, with its checks: restart the program that registers it, \
             or put its file back and run 'quorate reload' there; 'quorate history {}' shows what \
             came before, and 'journalctl -u quorate -g deregistered' there who has removed it; \
             an agent removes what /v1/catalog/register puts on its node, so use \
             /v1/agent/service/register",
            argument(service, "NAME")
        );
    }
}

/// If nothing explains why a service has never had an instance, adds the agents that have not
/// loaded their files. What those files define is unknown, so they are only a candidate.
fn add_ignored_files(step: &mut Vec<Finding>, found: &[Finding]) {
    let [missing] = &mut step[..] else { return };
    let ignoring = Vec::from_iter(found.iter().filter(|f| f.has(Property::IgnoresFiles)).cloned());
    if !missing.is(FindingId::NoInstance) || ignoring.is_empty() {
        return;
    }
    let hosts = listed(BTreeSet::from_iter(ignoring.iter().flat_map(|f| &f.nodes)));
    missing.cause += &format!("; files that may define it are not loaded on {hosts}");
    missing.fix = format!(
        "if one of them defines it, correct any mistake that the next finding names, and run \
         'quorate reload' there; otherwise, {}",
        missing.fix
    );
    step.extend(ignoring);
}

/// Operators often ask on a host that needs no proxy, such as a server. If the service's known
/// clients run elsewhere, and their path fails too, the lack of a proxy here would hide the cause.
fn drop_bystander(known: &Evidence<'_>, asked: &Inquiry, steps: &mut [StepResult]) {
    let view = &known.survey.view;
    let Some(own) = view.local() else { return };
    let clients = asked.sources.iter().filter_map(|source| view.services.listing(source));
    let hosts = BTreeSet::from_iter(clients.flat_map(|service| service.nodes()));
    if hosts.is_empty() || hosts.contains(&own.record.id) {
        return;
    }
    let lack = no_proxy(own);
    let is_other_fault = |f: &Finding| f.severity == Severity::Fault && *f != lack;
    if !steps.iter().flat_map(|step| &step.findings).any(is_other_fault) {
        return;
    }
    for step in steps.iter_mut().filter(|step| step.name == CALLERS_PROXY) {
        step.findings.retain(|f| *f != lack);
    }
}

/// The permission without which the reader gets no instance. The text is the same for a hidden
/// service as for one that does not exist, and names no node.
fn unreadable(known: &Evidence<'_>, asked: &Inquiry, reader: Reader<'_>) -> Option<Finding> {
    if !matches!(asked.meaning, Meaning::Service(..) | Meaning::Virtual(_) | Meaning::Connect(_)) {
        return None;
    }
    let sees = |m: &Member| reader.who.may(Kind::Node, m.record.name.as_str(), Access::Read);
    let all = known.instances_of(&asked.service);
    let (permission, rules) = if asked.service.is_empty() {
        ("service:read for this name", "service \"NAME\" and node_prefix \"\"")
    } else if !all.is_empty() && !all.iter().any(|(m, _)| sees(m)) {
        ("node:read for the nodes of this service", "node_prefix \"\"")
    } else {
        return None;
    };
    let cause = format!("this command's token lacks {permission}, so its lookups find no instance");
    let fix = format!(
        "if the program uses this token, give it policy = \"read\" in {rules} ('quorate acl policy \
         update'); otherwise, set -token. Requests without a token use acl.tokens.default, or \
         else the anonymous token"
    );
    Some(Finding::new(FindingId::PermissionDenied, cause, fix))
}

fn listens(known: &Evidence<'_>, m: &Member, i: &Instance) -> Option<bool> {
    let addr = SocketAddr::new(address(m, i).parse().ok()?, i.port);
    known.observed(m).iter().find_map(|seen| match seen {
        Observation::Listening(all) if all.contains(&addr) => Some(true),
        Observation::PortClosed(port) if port.addr == addr && port.way == Way::Direct => {
            Some(false)
        }
        _ => None,
    })
}

fn untested(asked: &Inquiry, healthy: &[(&Member, &Instance)]) -> Vec<String> {
    let mut all = Vec::new();
    if asked.reply == DnsReply::Unknown {
        all.push("whether DNS answers this name".to_owned());
    }
    if let Some(Remote { datacenter, .. }) = &asked.remote {
        all.push(format!("the hosts in {datacenter}: run this command there, too"));
    }
    // The kernel completes the handshake of a TCP check, even for a program that hangs.
    let unchecked = healthy
        .iter()
        .filter(|(_, i)| i.checks().iter().all(|check| check.record().kind.as_str() == "tcp"));
    let nodes: BTreeSet<_> = unchecked.map(|(m, _)| m.record.name.as_str()).collect();
    if !nodes.is_empty() {
        all.push(format!(
            "whether {} answers on {}: it has no health check that needs an answer",
            asked.service,
            listed(nodes)
        ));
    }
    all
}

fn departure(asked: &Inquiry) -> Option<Finding> {
    let nodes = BTreeSet::from([asked.left_node.clone()?]);
    let cause =
        format!("the agent has left the cluster with the last instance of {}", asked.service);
    let fix = "start the agent there with 'systemctl start quorate'; if it does not start, \
               'quorate doctor' there says why";
    Some(
        Finding { nodes, ..Finding::new(FindingId::HostLeft, cause, fix) }
            .about(&asked.service)
            .observable(),
    )
}

fn address(m: &Member, i: &Instance) -> String {
    let own = i.record().address;
    if own.is_empty() { m.address() } else { own }
}

/// The route from this host, and from the hosts of the known clients, to the name's instances.
fn route<'a>(known: &Evidence<'a>, asked: &'a Inquiry, reader: Reader<'_>) -> Route<'a> {
    let view = &known.survey.view;
    let sees = |m: &Member| reader.who.may(Kind::Node, m.record.name.as_str(), Access::Read);
    let sees_all = view.nodes().all(sees);
    let mut instances = match &asked.meaning {
        _ if asked.remote.is_some() => Vec::new(),
        Meaning::Service(_, selected) if asked.is_dns_name => {
            selected.iter().filter_map(|i| Some((view.by_id(i.node)?, i.clone()))).collect()
        }
        _ => known.instances_of(&asked.service),
    };
    instances.retain(|(m, _)| sees(m));
    let clients = asked.sources.iter().filter_map(|source| view.services.listing(source));
    let hosts = clients.flat_map(|service| service.nodes()).chain([view.local_id]);
    let hosts: BTreeMap<_, _> = hosts.filter_map(|id| Some((id, view.member(id)?))).collect();
    let is_virtual = matches!(asked.meaning, Meaning::Virtual(_))
        || asked.remote.as_ref().is_some_and(|remote| remote.is_virtual);
    let is_answered = matches!(asked.reply, DnsReply::Found(_));
    let mistake = match &asked.meaning {
        _ if is_answered => None,
        // The missing tag could be on a node that the reader may not know of.
        Meaning::Service(..) | Meaning::Connect(_) if !sees_all => None,
        meaning => name::mistake(view, reader.who, &asked.domain, meaning, asked.has_query),
    };
    let mut route = Route {
        way: asked.way,
        hosts: hosts.into_values().filter(|m| sees(m) && view.is_up(m)).collect(),
        sources: &asked.sources,
        is_virtual,
        name_faults: Vec::new(),
        denial: asked.denial.as_ref(),
        service: &asked.service,
        // A virtual name resolves without instances, so its answer proves nothing.
        needs_instance: !asked.service.is_empty()
            && asked.remote.is_none()
            && mistake.is_none()
            && (is_virtual || !is_answered || !instances.is_empty())
            && (sees_all || !instances.is_empty()),
        instances,
    };
    route.name_faults = match mistake {
        Some(mistake) => vec![mistake],
        None if asked.remote.is_some() => Vec::new(),
        None if asked.has_lost_token && asked.reply == DnsReply::Error => vec![name::lost_token()],
        None => name::unanswered(known, &route, &asked.meaning, &asked.reply),
    };
    if let (Meaning::Outside, Some(own)) = (&asked.meaning, view.local()) {
        route.name_faults.extend(known.on(own, |f| f.is(FindingId::DomainDiffers)));
        let is_upstream = |seen: &Observation| match seen {
            Observation::Repeated(repeated) => {
                matches!(repeated.activity, Activity::UpstreamDns | Activity::UpstreamAnswer)
            }
            _ => false,
        };
        let upstream = known.described(own, is_upstream);
        // The agent forwards such names, so they need not be in its domain.
        if !upstream.is_empty() {
            route.name_faults.retain(|f| !f.is(FindingId::NameUnknown));
        }
        route.name_faults.splice(..0, upstream.into_iter().map(Finding::into_fault));
    }
    route
}
