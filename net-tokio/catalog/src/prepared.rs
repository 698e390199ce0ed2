//! Answers prepared queries. Every agent does it from its own copy, so they work without servers.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_core::NodeId;
use store::{
    access::{Access, Kind, Who},
    names::canonical,
    prepared::Wanted,
};

use crate::{
    record::CheckStatus,
    view::{Check, Instance, Member, Status, View},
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
    let all = all.filter(|(_, i)| !wanted.connect || sees(i.service()));
    let tags = Tags::new(wanted);
    let mut health = Health::new(view, wanted.ignore_check_ids.as_deref().unwrap_or_default());
    let worst = if wanted.only_passing { CheckStatus::Passing } else { CheckStatus::Warning };
    let fitting = all.filter(|(m, i)| {
        m.status != Status::Left
            && who.may(Kind::Node, m.record.name.as_str(), Access::Read)
            && tags.admit(i)
            && has_meta(m, i, wanted)
            && health.of(m, i) <= worst
    });
    let mut found: Vec<_> = fitting.collect();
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

/// The tags of a query, in lower case. As sets, they cost an instance only what its own tags do.
#[derive(Default)]
struct Tags<'a> {
    required: BTreeSet<Cow<'a, str>>,
    forbidden: BTreeSet<Cow<'a, str>>,
}

impl<'a> Tags<'a> {
    fn new(wanted: &'a Wanted) -> Self {
        let mut tags = Self::default();
        for tag in wanted.tags.iter().flatten() {
            match tag.strip_prefix('!') {
                Some(tag) => tags.forbidden.insert(canonical(tag)),
                None => tags.required.insert(canonical(tag)),
            };
        }
        tags
    }

    fn admit(&self, instance: &Instance) -> bool {
        if self.required.is_empty() && self.forbidden.is_empty() {
            return true;
        }
        let own = BTreeSet::from_iter(instance.tags().into_iter().map(canonical));
        self.required.is_subset(&own) && self.forbidden.is_disjoint(&own)
    }
}

fn has_meta(m: &Member, i: &Instance, wanted: &Wanted) -> bool {
    let mut node_meta = wanted.node_meta.iter().flatten();
    if !node_meta.all(|(k, v)| m.meta().any(|known| known == (k, v))) {
        return false;
    }
    let Some(service_meta) = &wanted.service_meta else { return true };
    let record = i.record();
    let own = BTreeSet::from_iter(record.meta.iter().map(|(k, v)| (k, v)));
    service_meta.iter().all(|pair| own.contains(&pair))
}

/// The worst status among the checks of an instance and its node, except those with `ignored` IDs.
pub fn health(view: &View, m: &Member, i: &Instance, ignored: &[String]) -> CheckStatus {
    Health::new(view, ignored).of(m, i)
}

/// Computes the [`health`] of many instances, and reads the checks of each node only once.
#[doc(hidden)]
#[derive(Debug)]
pub struct Health<'a> {
    view: &'a View,
    ignored: BTreeSet<&'a str>,
    nodes: BTreeMap<NodeId, CheckStatus>,
}

impl<'a> Health<'a> {
    /// The checks with the `ignored` IDs will not count.
    pub fn new(view: &'a View, ignored: &'a [String]) -> Self {
        Self { view, ignored: ignored.iter().map(String::as_str).collect(), nodes: BTreeMap::new() }
    }

    /// The health of the instance `i` on the node `m`.
    pub fn of(&mut self, m: &Member, i: &Instance) -> CheckStatus {
        let Self { view, ignored, nodes } = self;
        if ignored.is_empty() {
            return view.health(i);
        }
        if !view.is_up(m) && !ignored.contains(ALIVE) {
            return CheckStatus::Critical;
        }
        let counted = |check: &Arc<Check>| (!ignored.contains(check.id())).then_some(check.status);
        let node = nodes.entry(m.record.id).or_insert_with(|| {
            let statuses = view.services.own_checks(m.record.id).filter_map(counted);
            statuses.fold(CheckStatus::Passing, Ord::max)
        });
        i.checks().iter().filter_map(counted).fold(*node, Ord::max)
    }
}
