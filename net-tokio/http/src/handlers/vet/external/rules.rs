//! The permissions that the writes of shared records need. Look up nodes, instances and checks
//! through [`Ownership`], because the leader pins what that has noted.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::{
    record::{CheckRecord, NodeRecord, ServiceRecord},
    view::{
        Status, View,
        shared::{About, NewTags, RecordOnNode},
    },
};
use quorate_core::catalog::{Body, Entry, RecordKey, RecordKind};
use store::{
    access::{Denied, Who},
    server::Response,
    state::external::ExternalChange,
};

use super::{
    damaged,
    overlay::{is_published, lay_over},
};
use crate::{
    handlers::{
        definition::Registration,
        register::{keeps_node, renamed},
    },
    ownership::{Consulted, Ownership},
};

/// Why a write is refused.
enum Refusal {
    /// No agent would write such a record.
    Damaged,
    Denied(Denied),
}

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Self {
        Self::Denied(denied)
    }
}

/// Checks each write against the catalog as the change's copies and earlier writes leave it.
/// Returns the writes to commit.
pub(super) fn judge(
    mut view: View,
    who: &Who,
    change: &ExternalChange,
    consulted: &Consulted,
) -> Result<Vec<Entry>, Response> {
    check_shares(&view, who, change).map_err(Response::Denied)?;
    let copies = change.seen.iter().map(|copy| (copy.key.clone(), copy.body.clone()));
    lay_over(&mut view, &Vec::from_iter(copies));
    // Laying a check over the view rebuilds its instance, with all its tags and checks. Only
    // another write of the same check depends on the result.
    let repeated = repeated_checks(&change.writes);
    let matters = |(key, _): &&Entry| check_of(key).is_none_or(|check| repeated.contains(&check));
    let mut allowed = Vec::new();
    // Adjacent removals are checked together, while the service of a removed check still exists.
    for step in change.writes.chunk_by(|a, b| a.1.is_none() && b.1.is_none()) {
        let start = allowed.len();
        for write @ (key, body) in step {
            let about = About::new(key).ok_or_else(damaged)?;
            let node = node_of(&view, key, &about).ok_or_else(damaged)?;
            let own = Ownership { consulted: Some(consulted), ..Ownership::new(who, &view, node) };
            match check_write(&own, &about, body.as_ref()) {
                // Others than its owner may only repeat a node. Their encoding of it is not
                // stored, because it could differ in ways that the comparison ignores.
                Ok(()) if key.kind == RecordKind::NODE && own.change_node().is_err() => {}
                Ok(()) => allowed.push(write.clone()),
                Err(Refusal::Damaged) => return Err(damaged()),
                Err(Refusal::Denied(denied)) => return Err(Response::Denied(denied.to_string())),
            }
        }
        lay_over(&mut view, &Vec::from_iter(allowed[start..].iter().filter(matters).cloned()));
    }
    Ok(allowed)
}

/// The health check that a record is about, if any.
fn check_of(key: &RecordKey) -> Option<RecordOnNode> {
    match About::new(key)? {
        About::On(target) | About::Temporary(target) | About::Removal(target) => {
            (target.1.kind == RecordKind::CHECK).then_some(target)
        }
        About::Node | About::Coordinate(_) | About::Tags(_) => None,
    }
}

/// The health checks that more than one of the `writes` is about.
fn repeated_checks(writes: &[Entry]) -> BTreeSet<RecordOnNode> {
    let mut seen = BTreeSet::new();
    let checks = writes.iter().filter_map(|(key, _)| check_of(key));
    checks.filter(|check| !seen.insert(check.clone())).collect()
}

fn check_shares(view: &View, who: &Who, change: &ExternalChange) -> Result<(), String> {
    let added = change.writes.iter().filter(|(_, body)| body.is_some());
    let mut counts = BTreeMap::<&str, usize>::new();
    for node in added.filter_map(|(key, _)| node_of(view, key, &About::new(key)?)) {
        *counts.entry(node).or_default() += 1;
    }
    counts.iter().try_for_each(|(node, added)| Ownership::new(who, view, node).check_share(*added))
}

/// The name of the node that a record is about.
fn node_of<'a>(view: &'a View, key: &'a RecordKey, about: &About) -> Option<&'a str> {
    Some(match about {
        About::Node | About::Coordinate(_) => key.id(),
        About::On(_) => key.id().split_once('\0')?.0,
        About::Removal((agent, _)) | About::Temporary((agent, _)) | About::Tags((agent, _)) => {
            view.member(*agent)?.record.name.as_str()
        }
    })
}

fn check_write(own: &Ownership<'_>, about: &About, body: Option<&Body>) -> Result<(), Refusal> {
    own.check_host()?;
    if matches!(about, About::Node | About::On(_)) && body.is_some() {
        own.check_external()?;
    }
    match (about, body) {
        (About::Removal(_), Some(body)) if !is_generation(body) => return Err(Refusal::Damaged),
        (About::Node, Some(body)) => check_node(own, body)?,
        (About::On((_, key)) | About::Temporary((_, key)), Some(body)) => {
            check_registration(own, key, body)?;
        }
        (About::On((_, key)) | About::Temporary((_, key)), None)
        | (About::Removal((_, key)), Some(_)) => check_removal(own, key)?,
        (About::Tags((_, key)), Some(body)) => {
            let tags = NewTags::decode(body).ok_or(Refusal::Damaged)?.to;
            match own.instance(key.id()) {
                Some(old) => own.register_record(key.id(), &ServiceRecord { tags, ..old })?,
                None => own.change_node()?,
            }
        }
        (About::Node | About::Removal(_) | About::Tags(_), None) | (About::Coordinate(_), _) => {
            own.change_node()?;
        }
    }
    if lies_in_wait(own, about) {
        own.change_node()?;
    }
    Ok(())
}

/// Whether `body` is one number, which is all that a removal has.
fn is_generation(body: &Body) -> bool {
    postcard::take_from_bytes::<u64>(body).is_ok_and(|(_, rest)| rest.is_empty())
}

/// Whether a record is meant for something that the catalog does not show: a node that is absent or
/// hidden by another with its name, or a service or check that its agent has not published. Nobody
/// knows whose service such a record will affect, so only the node's owner may write it.
fn lies_in_wait(own: &Ownership<'_>, about: &About) -> bool {
    let is_listed =
        |(node, _): &RecordOnNode| own.listed_node().is_some_and(|m| m.record.id == *node);
    match about {
        About::Node | About::Coordinate(_) => false,
        About::On(target) | About::Temporary(target) => !is_listed(target),
        About::Removal(target) | About::Tags(target) => {
            !is_listed(target) || !is_published(own.view, target)
        }
    }
}

/// A change of a node needs `node:write` on that node, and on each node whose ID it takes.
fn check_node(own: &Ownership<'_>, body: &Body) -> Result<(), Refusal> {
    let node = NodeRecord::decode(body).ok_or(Refusal::Damaged)?;
    if node.name.to_ascii_lowercase() != own.node {
        return Err(Refusal::Damaged);
    }
    let new = Registration { node, ..Registration::default() };
    if own.listed_node().is_some_and(|m| m.external.is_some() && keeps_node(m, &new)) {
        return Ok(());
    }
    own.change_node()?;
    // No external holder of the ID is missed, because the log requires a copy of each.
    let agent = new.node.id.parse().ok().and_then(|id| own.view.member(id));
    let agent = agent.filter(|m| m.status == Status::Alive);
    for holder in renamed(own.view, &new).into_iter().chain(agent) {
        let other = Ownership { node: holder.record.name.as_str(), ..*own };
        if other.listed_node().is_some_and(|m| m.record.id == holder.record.id) {
            other.change_node()?;
        }
    }
    Ok(())
}

fn check_registration(own: &Ownership<'_>, key: &RecordKey, body: &Body) -> Result<(), Refusal> {
    match key.kind {
        _ if key.id().is_empty() => Err(Refusal::Damaged),
        RecordKind::SERVICE => {
            let record = ServiceRecord::decode(body).ok_or(Refusal::Damaged)?;
            Ok(own.register_record(key.id(), &record)?)
        }
        RecordKind::CHECK => {
            let service = CheckRecord::decode(body).ok_or(Refusal::Damaged)?.service_id;
            own.change_instance_or_node(&service)?;
            Ok(own.take_check_id(key.id(), &service)?)
        }
        _ => Err(Refusal::Damaged),
    }
}

/// As in Consul, `node:write` allows removing anything on the node.
fn check_removal(own: &Ownership<'_>, key: &RecordKey) -> Result<(), Refusal> {
    let service = match key.kind {
        RecordKind::SERVICE | RecordKind::CHECK if own.change_node().is_ok() => return Ok(()),
        RecordKind::SERVICE => key.id().to_owned(),
        RecordKind::CHECK => own.owner_of_check(key.id()).unwrap_or_default(),
        _ => return Err(Refusal::Damaged),
    };
    Ok(own.change_instance_or_node(&service)?)
}
