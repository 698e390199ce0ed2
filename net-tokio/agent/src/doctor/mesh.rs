//! What this agent knows about the mesh without a probe: who uses it, what the intentions deny, and
//! what the proxies of this host have reported.

use std::collections::BTreeSet;

use quorate_catalog::{
    doctor::observation::{Denial, Failure, Observation, Program, Way},
    record::HOST_PROXY,
    view::View,
};
use quorate_proxy::incidents::{Incident, IncidentKind};
use store::{
    access::AclState,
    intentions::ALL,
    names::{host_of, key},
    pairs::Pair,
};

use crate::{catalog::history::now, handle::AgentHandle, proxy_config::held_sidecars};

/// For this long after its last allowed connection, a service counts as a client of another one.
/// That covers a weekly job.
const CLIENT_SECONDS: u64 = 8 * 86_400;

fn recent_pairs(acls: &AclState) -> impl Iterator<Item = Pair<'_>> {
    let now = now();
    acls.pairs().iter(now).filter(move |pair| pair.times.allowed + CLIENT_SECONDS > now)
}

/// Returns a function that says how clients reach a service: through the mesh if the service has a
/// sidecar, has had mesh connections, or has a host proxy and intentions that concern it.
pub(super) fn usual_way<'a>(view: &'a View, acls: &'a AclState) -> impl Fn(&str) -> Way + 'a {
    let called: BTreeSet<_> = acls.pairs().iter(now()).map(|pair| pair.destination).collect();
    let proxies = view.services.listing(HOST_PROXY).into_iter().flat_map(|all| all.nodes());
    let proxies: BTreeSet<_> = proxies.collect();
    move |service| {
        let mut nodes = view.services.listing(service).into_iter().flat_map(|all| all.nodes());
        let is_intended =
            acls.intentions().to(service).next().is_some() || allows_somebody(acls, service);
        let is_meshed = view.services.secure_listing(service).is_some()
            || called.contains(key(service).as_str())
            || is_intended && nodes.any(|node| proxies.contains(&node));
        if is_meshed { Way::Mesh } else { Way::Direct }
    }
}

pub(super) fn allows_somebody(acls: &AclState, service: &str) -> bool {
    let mut rules = acls.intentions().to(service).chain(acls.intentions().to(ALL));
    acls.may_connect(ALL, service) || rules.any(|rule| acls.may_connect(&rule.source, service))
}

/// The services that have recently connected to `service`, or that an intention allows by name.
pub(super) fn clients(acls: &AclState, service: &str) -> BTreeSet<String> {
    let name = key(service);
    let seen = recent_pairs(acls).filter(|pair| pair.destination == name);
    let allowed = acls.intentions().to(service).filter(|rule| rule.allows && rule.source != ALL);
    seen.map(|pair| key(pair.source)).chain(allowed.map(|rule| key(&rule.source))).collect()
}

/// Whether this host has a client of the mesh that lacks a sidecar, and so relies on virtual IPs.
pub(super) fn needs_virtual_ips(handle: &AgentHandle) -> bool {
    let view = handle.view();
    let mut own = BTreeSet::from([key(&format!("{}.node", handle.info.name))]);
    own.extend(handle.local().registry().services().values().map(|s| key(&s.record.name)));
    own.retain(|name| view.services.secure_listing(name).is_none());
    handle.access().with_book(|acls| {
        recent_pairs(acls).any(|pair| own.contains(pair.source))
            || acls.intentions().iter().any(|rule| rule.allows && own.contains(&key(&rule.source)))
    })
}

/// Why the intentions deny a connection now. `None` if they allow it.
pub(super) fn denial(acls: &AclState, source: &str, destination: &str) -> Option<Denial> {
    if acls.may_connect(source, destination) {
        return None;
    }
    let rule = acls.intentions().deciding(source, destination);
    Some(Denial {
        source: source.to_owned(),
        destination: destination.to_owned(),
        intention: rule.map(|rule| format!("{} => {}", rule.source, rule.destination)),
        has_passed: recent_pairs(acls).any(|p| p.source == source && p.destination == destination),
        program: None,
    })
}

/// The denial of a program that matches no single service. The intentions deny either its host, or
/// one of the services that it matches.
fn unidentified(acls: &AclState, incident: Incident) -> Option<Denial> {
    let Incident { own, other, detail, candidates, former, .. } = incident;
    let of_candidate = || {
        let found = candidates.iter().find_map(|name| denial(acls, name, &other))?;
        Some(Denial { source: own.clone(), has_passed: false, ..found })
    };
    let denial = denial(acls, &own, &other).or_else(of_candidate)?;
    let would_pass = candidates.iter().chain(&former).any(|name| acls.may_connect(name, &other));
    let program = Program { about: detail, candidates, former, would_pass };
    Some(Denial { program: Some(program), ..denial })
}

pub(super) fn observations(handle: &AgentHandle) -> Vec<Observation> {
    let access = handle.access();
    let held = held_sidecars(handle).into_iter();
    let mut found: Vec<_> = held.map(|service| Observation::SidecarHeld { service }).collect();
    let (incidents, denials) = access.incidents();
    for incident in incidents {
        let Incident { kind, own, other, detail: error, is_remote, at_ms, .. } = incident.clone();
        found.push(match kind {
            IncidentKind::Outbound => {
                let failure = Failure { source: own, destination: other, is_remote, error, at_ms };
                Observation::OutboundFailed(failure)
            }
            IncidentKind::Inbound => {
                let failure = Failure { source: other, destination: own, is_remote, error, at_ms };
                Observation::InboundFailed(failure)
            }
            IncidentKind::Listener => {
                Observation::ProxyPortClosed { service: own, addr: other, error }
            }
            IncidentKind::VirtualIps => {
                let is_needed = needs_virtual_ips(handle);
                Observation::VirtualIpsFail { error: Some(error), is_needed }
            }
            IncidentKind::Unidentified => {
                let Some(denial) = access.with_book(|acls| unidentified(acls, incident)) else {
                    continue;
                };
                Observation::Denied(denial)
            }
            IncidentKind::HungUp => Observation::HungUp { source: own, destination: other },
            IncidentKind::Unanswered => Observation::Unanswered { source: own, destination: other },
            IncidentKind::Identified | IncidentKind::Unknown => continue,
        });
    }
    for (source, destination) in denials {
        let denial = access.with_book(|acls| denial(acls, &source, &destination));
        // The denial of a host is reported with its program, by the proxy of that host.
        let denial = denial.filter(|denial| denial.has_passed || host_of(&source).is_none());
        found.extend(denial.map(Observation::Denied));
    }
    found
}
