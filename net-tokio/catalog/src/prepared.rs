//! Answers prepared queries. Every agent does it from its own copy, so they work without servers.

use std::sync::Arc;

use store::{
    access::{Access, Kind, Who},
    prepared::Wanted,
};

use crate::{
    record::CheckStatus,
    view::{Instance, Member, Status, View},
};

/// The check that says whether the agent of a node is alive.
const ALIVE: &str = "serfHealth";

/// The instances that a prepared query finds in this datacenter and that `who` may read, with their
/// nodes, in the view's order of nodes.
pub fn instances<'a>(
    view: &'a View,
    who: &Who,
    wanted: &Wanted,
) -> Vec<(&'a Member, Arc<Instance>)> {
    let sees = |name: &str| who.may(Kind::Service, name, Access::Read);
    let service = view.services.get_if(&wanted.service, wanted.connect, sees);
    let Some(service) = service else { return Vec::new() };
    let all = service.instances().iter().filter_map(|i| Some((view.by_id(i.node)?, Arc::clone(i))));
    let all = all.filter(|(_, i)| !wanted.connect || sees(&i.record().name));
    let mut found: Vec<_> = all.filter(|(m, i)| fits(view, who, m, i, wanted)).collect();
    found.sort_by_cached_key(|(m, _)| view.place(m.record.id));
    found
}

/// If a prepared query finds instances only on failed members that may still be running beyond a
/// network partition, returns a view in which those count as alive. See [`View::last_resort`].
pub fn last_resort(view: &View, who: &Who, wanted: &Wanted) -> Option<View> {
    view.last_resort(|view, candidates| {
        for (_, instance) in instances(view, who, wanted) {
            // `instances` has already applied the query's health rules, so every result counts as
            // passing.
            candidates.add(instance.node, CheckStatus::Passing);
        }
    })
}

fn fits(view: &View, who: &Who, m: &Member, i: &Instance, wanted: &Wanted) -> bool {
    let record = i.record();
    let has = |tag: &str| record.tags.iter().any(|known| known.eq_ignore_ascii_case(tag));
    let has_tag = |tag: &String| tag.strip_prefix('!').map_or_else(|| has(tag), |tag| !has(tag));
    let mut node_meta = wanted.node_meta.iter().flatten();
    let mut service_meta = wanted.service_meta.iter().flatten();
    let worst = if wanted.only_passing { CheckStatus::Passing } else { CheckStatus::Warning };
    m.status != Status::Left
        && who.may(Kind::Node, m.record.name.as_str(), Access::Read)
        && wanted.tags.iter().flatten().all(has_tag)
        && node_meta.all(|(k, v)| m.meta().any(|known| known == (k, v)))
        && service_meta.all(|(k, v)| record.meta.iter().any(|known| (&known.0, &known.1) == (k, v)))
        && health(view, m, i, wanted.ignore_check_ids.as_deref().unwrap_or_default()) <= worst
}

/// The worst status among the checks of an instance and its node, except those with `ignored` IDs.
pub fn health(view: &View, m: &Member, i: &Instance, ignored: &[String]) -> CheckStatus {
    if ignored.is_empty() {
        return view.health(i);
    }
    let counts = |id: &str| !ignored.iter().any(|ignored| ignored == id);
    let all = view.services.own_checks(m.record.id).chain(i.checks());
    let status = all.filter(|check| counts(check.id())).map(|c| c.status).max();
    match view.is_up(m) || !counts(ALIVE) {
        true => status.unwrap_or(CheckStatus::Passing),
        false => CheckStatus::Critical,
    }
}
