//! The services and checks of one node. The cost of a change depends on the records that it
//! touches, and not on how many the node has.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_core::{
    NodeId,
    catalog::{Body, RecordChange, RecordKey, RecordKind},
};

use super::{Check, Instance};
use crate::{
    record::{CheckRecord, CheckStatus},
    topics::index_at,
    view::{sorted::Sorted, steps::counted, tree::Tree},
};

/// The keys of a node's instances whose record or checks have changed. `None` stands for a change
/// of a node-level check.
pub(super) type Concerned = BTreeSet<Option<RecordKey>>;

/// The services and checks of a node.
#[derive(Clone, Debug, Default)]
pub struct OfNode {
    /// The node's service instances.
    pub instances: Sorted<Instance>,
    /// All checks, those of its services included.
    pub checks: Sorted<Check>,
    /// The node-level checks, which belong to no service and affect the health of all instances on
    /// the node.
    own: Sorted<Check>,
    /// How many of the checks in `own` pass, warn and fail.
    counts: [usize; 3],
    /// The checks whose service does not exist, by that service. `None` if there are none.
    orphans: Option<Tree<RecordKey, Vec<Arc<Check>>>>,
}

/// The change of a check: its old state and its new one.
type Written = [Option<Arc<Check>>; 2];

/// The changed checks of one instance by their IDs. `None` if the instance has lost the check.
type Edits<'a> = BTreeMap<&'a str, Option<&'a Arc<Check>>>;

/// Applies `edits` to checks that are sorted by ID, without comparing all their IDs.
fn edited<'a>(mut rest: &'a [Arc<Check>], edits: Edits<'a>) -> Vec<&'a Arc<Check>> {
    let mut checks = Vec::with_capacity(rest.len() + edits.len());
    for (id, new) in edits {
        let (kept, later) = match rest.binary_search_by(|check| check.id().cmp(id)) {
            Ok(at) => (&rest[..at], &rest[at + 1..]),
            Err(at) => rest.split_at(at),
        };
        checks.extend(kept.iter().chain(new));
        rest = later;
    }
    checks.extend(rest);
    checks
}

impl OfNode {
    /// Builds a node from its instances and checks, both sorted by ID. Each check comes with the
    /// position of its instance, if it has one.
    pub(super) fn assemble(
        mut instances: Vec<Instance>,
        checks: Vec<(Option<usize>, Arc<Check>)>,
    ) -> Self {
        let mut node = Self::default();
        for (at, check) in checks {
            node.checks.write(check.id(), Some(Arc::clone(&check)));
            if let Some(instance) = at.map(|at| &mut instances[at]) {
                instance.status = instance.status.max(check.status);
                let others = std::mem::take(&mut instance.checks);
                instance.checks = others.into_iter().chain([check]).collect();
            } else if let Some(service) = check.service.clone() {
                let orphans = node.orphans.get_or_insert_default();
                let mut checks = orphans.remove(&service).unwrap_or_default();
                checks.push(check);
                orphans.insert(service, checks);
            } else {
                node.counts[check.status as usize] += 1;
                node.own.write(check.id(), Some(Arc::clone(&check)));
            }
        }
        for instance in instances.into_iter().map(Arc::new) {
            node.instances.write(instance.id(), Some(Arc::clone(&instance)));
        }
        node
    }

    /// The checks that belong to no service.
    pub fn own_checks(&self) -> impl Iterator<Item = &Arc<Check>> {
        self.own.iter()
    }

    /// The worst status of the checks that belong to no service.
    pub const fn status(&self) -> CheckStatus {
        match self.counts {
            [_, 0, 0] => CheckStatus::Passing,
            [_, _, 0] => CheckStatus::Warning,
            _ => CheckStatus::Critical,
        }
    }

    /// The service with this ID.
    pub fn instance(&self, id: &str) -> Option<&Arc<Instance>> {
        self.instances.get(id)
    }

    /// Applies changed records. `old` is a copy of the node before the change. Returns the affected
    /// instances, and whether any check has changed.
    pub(super) fn write(
        &mut self,
        old: &Self,
        id: NodeId,
        changes: Vec<RecordChange>,
        index: u64,
    ) -> (Concerned, bool) {
        let mut concerned = Vec::new();
        let mut written = Vec::new();
        for RecordChange { key, body, .. } in changes {
            match key.kind {
                RecordKind::SERVICE => {
                    concerned.push(Some(key.clone()));
                    self.write_service(id, key, body, index);
                }
                RecordKind::CHECK => written.extend(self.write_check(key, body, index)),
                _ => {}
            }
        }
        let checks = written.iter().flatten().flatten();
        concerned.extend(checks.map(|check| check.service.clone()));
        let concerned = Concerned::from_iter(concerned);
        self.assign_checks(old, &concerned, &written);
        (concerned, !written.is_empty())
    }

    fn write_service(&mut self, node: NodeId, key: RecordKey, body: Option<Body>, index: u64) {
        let old = self.instances.get(key.id());
        if body.is_some() && old.map(|old| &old.body) == body.as_ref() {
            return;
        }
        let new = body.and_then(|b| Instance::new(node, key.clone(), b, old.map(|o| &**o), index));
        self.instances.write(key.id(), new.map(Arc::new));
    }

    /// Writes or removes a check. Returns its old and new state, or `None` if nothing has changed.
    fn write_check(&mut self, key: RecordKey, body: Option<Body>, index: u64) -> Option<Written> {
        let id = key.id().to_owned();
        let old = self.checks.get(key.id()).cloned();
        if old.as_ref().map(|old| &old.body) == body.as_ref() {
            return None;
        }
        let record = body.and_then(|b| Some((CheckRecord::decode(&b)?, b)));
        // Date a new status by `since`, the time at which it changed on its node, because this
        // agent may learn of it much later, such as after downtime.
        let is_same =
            |record: &CheckRecord| old.as_ref().is_some_and(|old| old.status == record.status);
        let changed = |r: &CheckRecord| index_at(index, if is_same(r) { 0 } else { r.since });
        // A change of only the output keeps `modify_index`, which tells since when the check has
        // been failing.
        let has_new_reason = |record: &CheckRecord, old: &Check| {
            CheckRecord { output: record.output.clone(), ..old.record() } == *record
        };
        let new = record.map(|(record, body)| Check {
            create_index: old.as_ref().map_or_else(|| changed(&record), |old| old.create_index),
            modify_index: match old.as_ref().filter(|old| has_new_reason(&record, old)) {
                Some(old) => old.modify_index,
                None => changed(&record),
            },
            written: index,
            key,
            body,
            // Share the instance's key if possible, instead of allocating an equal one.
            service: match self.instance(&record.service_id) {
                Some(instance) => Some(instance.key.clone()),
                None => RecordKey::service(&record.service_id).ok().filter(|k| !k.id().is_empty()),
            },
            status: record.status,
        });
        let new = new.map(Arc::new);
        self.checks.write(&id, new.clone());
        let is_own = |check: &&Arc<Check>| check.service.is_none();
        let own = [&old, &new].map(|check| check.as_ref().filter(is_own));
        if let [Some(_), _] | [_, Some(_)] = own {
            if let Some(old) = own[0] {
                self.counts[old.status as usize] -= 1;
            }
            if let Some(new) = own[1] {
                self.counts[new.status as usize] += 1;
            }
            self.own.write(&id, own[1].cloned());
        }
        Some([old, new])
    }

    /// Updates the checks and the status of the `concerned` instances.
    ///
    /// A check can arrive before its instance, or outlive it. `orphans` keeps such checks, so that
    /// a new instance need not search all checks of the node. An instance whose checks are
    /// unchanged keeps its `Arc`, because the caller detects changes by comparing pointers.
    fn assign_checks(&mut self, old: &Self, concerned: &Concerned, written: &[Written]) {
        let mut edits: BTreeMap<&RecordKey, Edits<'_>> = BTreeMap::new();
        for check in written.iter().flatten().flatten() {
            if let Some(key) = &check.service {
                // A check may have changed several times in one batch, even its service.
                let last = self.checks.get(check.id()).filter(|c| c.service == check.service);
                edits.entry(key).or_default().insert(check.id(), last);
            }
        }
        if written.is_empty() && old.checks.is_empty() {
            return;
        }
        for key in concerned.iter().flatten() {
            let orphans = self.orphans.as_mut().and_then(|all| all.remove(key));
            let before = match old.instance(key.id()) {
                Some(instance) => &instance.checks[..],
                None => orphans.as_deref().unwrap_or_default(),
            };
            let checks = edited(before, edits.remove(key).unwrap_or_default());
            let Some(instance) = self.instances.get(key.id()) else {
                if !checks.is_empty() {
                    let checks = checks.into_iter().cloned().collect();
                    self.orphans.get_or_insert_default().insert(key.clone(), checks);
                }
                continue;
            };
            let same = |(a, b): (&Arc<Check>, &&Arc<Check>)| Arc::ptr_eq(a, b);
            if checks.len() != instance.checks.len()
                || !instance.checks.iter().zip(&checks).all(same)
            {
                let status = checks.iter().map(|c| c.status).max().unwrap_or(CheckStatus::Passing);
                let checks = counted(checks.into_iter()).cloned().collect();
                let new = Instance { checks, status, ..Instance::clone(instance) };
                self.instances.write(key.id(), Some(Arc::new(new)));
            }
        }
        self.orphans.take_if(|all| all.is_empty());
    }
}
