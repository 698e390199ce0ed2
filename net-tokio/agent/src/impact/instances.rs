//! Finds the services that a change would leave without a healthy instance.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::{
    doctor::listed,
    record::{CheckStatus, HOST_PROXY},
    view::{Member, SERVER_SERVICE, View},
};
use quorate_core::NodeId;
use quorate_host::clock::since_epoch;
use store::access::{Access, Kind, Who};

use super::connections::is_visible;
use crate::handle::AgentHandle;

/// The warning for taking one instance of a node out of DNS, or with `None` all of them.
pub(super) fn of_node(
    view: &View,
    who: &Who,
    node: NodeId,
    instance: Option<&str>,
) -> Option<String> {
    warning(&emptied(view, who, node, &|id| instance.is_none_or(|instance| instance == id)))
}

/// The warning for deregistering instances of this agent. Removing the last instance is how a
/// service is retired, so that counts only if the service has clients in the mesh, or failing
/// instances on other nodes.
pub(super) fn of_deregistration(handle: &AgentHandle, who: &Who, ids: &[String]) -> Option<String> {
    let view = handle.view();
    let own = handle.info.id;
    let ids = BTreeSet::from_iter(ids.iter().map(String::as_str));
    let mut services = emptied(&view, who, own, &|id| ids.contains(id));
    let called: BTreeSet<String> = handle.access().with_book(|acls| {
        let pairs = acls.pairs().iter(since_epoch().as_secs());
        let used =
            pairs.filter(|pair| pair.times.allowed > 0 && services.contains(pair.destination));
        used.filter(|pair| is_visible(who, pair)).map(|pair| pair.destination.into()).collect()
    });
    services.retain(|name| called.contains(name) || nodes(&view, name).any(|node| node != own));
    warning(&services)
}

fn warning(services: &BTreeSet<String>) -> Option<String> {
    if services.is_empty() {
        return None;
    }
    Some(format!("These services lose their last healthy instance: {}.", listed(services)))
}

fn nodes<'a>(view: &'a View, service: &str) -> impl Iterator<Item = NodeId> + use<'a> {
    view.services.listing(service).into_iter().flat_map(|listing| listing.nodes())
}

/// The services, in lower case, that have a healthy instance on `node` whose ID `counts`.
fn healthy(view: &View, node: NodeId, counts: &dyn Fn(&str) -> bool) -> BTreeSet<String> {
    let is_up = view.by_id(node).is_some_and(Member::is_passing);
    let records = view.services.records_on(node);
    let mut all = records.outline().health(is_up);
    all.retain(|(instance, status)| *status != CheckStatus::Critical && counts(instance.id));
    all.into_iter().map(|(instance, _)| instance.service().to_ascii_lowercase()).collect()
}

/// The services whose only healthy instances are those of `node` whose ID `goes`.
fn emptied(view: &View, who: &Who, node: NodeId, goes: &dyn Fn(&str) -> bool) -> BTreeSet<String> {
    // The result says something about every node.
    if !view.nodes().all(|m| who.may(Kind::Node, m.record.name.as_str(), Access::Read)) {
        return BTreeSet::new();
    }
    let mut remaining = BTreeMap::from([(node, healthy(view, node, &|id| !goes(id)))]);
    let mut serves = |other: NodeId, service: &str| {
        // Decode a node's records only if one of its checks fails, and then only once.
        if other != node && !view.services.totals(other).has_failing {
            return view.node_health(other) != CheckStatus::Critical;
        }
        remaining.entry(other).or_insert_with(|| healthy(view, other, &|_| true)).contains(service)
    };
    let mut services = healthy(view, node, goes);
    // ACL rules are case-sensitive, so they apply to a name as it was registered.
    let reads = |name: &str| {
        view.services.listing(name).is_some_and(|s| who.may(Kind::Service, s.name(), Access::Read))
    };
    services.retain(|name| is_application(name) && reads(name));
    services.retain(|name| !nodes(view, name).any(|other| serves(other, name)));
    services
}

/// Whether clients look this service up by its name, unlike a proxy or the servers' own service.
pub(super) fn is_application(name: &str) -> bool {
    ![SERVER_SERVICE, HOST_PROXY].contains(&name) && !name.ends_with("-sidecar-proxy")
}
