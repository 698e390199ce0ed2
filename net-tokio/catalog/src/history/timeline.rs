//! How many instances of each service were healthy, over a span of time.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{NodeId, catalog::RecordKind};
use store::names::{canonical, key};

use super::{Change, Key, Log, Span, What, past::restored};
use crate::{
    record::{CheckRef, CheckStatus},
    view::{InstanceOutline, Member, SERVER_SERVICE, View, server_service},
};

/// A timeline is computed from at most this many of the latest changes.
const MAX_CHANGES: usize = 20_000;
/// Maximum number of services and checks that a timeline visits: all those of a node, for each
/// second in which the node has changed.
const MAX_VISITS: usize = 100_000_000;
/// Maximum number of instances that the changes of nodes and node checks in a timeline affect.
const MAX_AFFECTED: usize = 2_000_000;

/// The number of instances that pass, warn and fail.
pub type Counts = [usize; 3];

/// The timeline of one service: its name and its health counts, the oldest first, each with the
/// second since 1970 from which it held.
pub type Row = (String, Vec<(u64, Counts)>);

/// Whether the caller may see the node with this name.
pub type SeesNode<'a> = &'a dyn Fn(&str) -> bool;

/// By service name and then by Unix time: how much the service's [`Counts`] changed in that second.
type Deltas = BTreeMap<String, BTreeMap<u64, [isize; 3]>>;

fn name_of(node: Option<&Member>) -> &str {
    node.map_or("", |m| m.record.name.as_str())
}

/// An instance with its health.
type State<'a> = (InstanceOutline<'a>, CheckStatus);

/// Whether `all`, which is sorted by ID, has the very same record with the same health. It is
/// usually at the position `hint`.
fn is_among(all: &[State<'_>], hint: usize, (instance, health): &State<'_>) -> bool {
    let is_same = |(other, status): &State<'_>| {
        std::ptr::eq(other.body, instance.body) && other.id == instance.id && status == health
    };
    let search = || all.binary_search_by(|(other, _)| other.id.cmp(instance.id));
    all.get(hint).is_some_and(is_same) || search().is_ok_and(|at| is_same(&all[at]))
}

/// Walks backwards through the changes of one node, and adds to `all` how each one changed the
/// numbers of passing, warning and critical instances. Working node by node means that only one
/// node's records are decoded at a time.
fn undo(now: &View, id: NodeId, changes: &[&(Key, Change)], sees: SeesNode<'_>, all: &mut Deltas) {
    let earlier = |(key, change): &&(Key, Change)| {
        let body = if key.what == What::Node { change.before.as_ref() } else { None };
        let node = body.and_then(|body| restored(body, 0));
        let offer = server_service(id, node.as_ref().filter(|m| m.external.is_none()));
        (node, offer.and_then(|offer| offer.body))
    };
    let earlier: Vec<_> = changes.iter().map(earlier).collect();
    let records = now.services.records_on(id);
    let mut node = now.by_id(id);
    let mut outline = records.outline();
    let mut was_seen = sees(name_of(node));
    let mut after = outline.health(node.is_some_and(Member::is_passing));
    let mut steps = changes.iter().zip(&earlier).peekable();
    while let Some(((Key { at, what, .. }, change), (member, offer))) = steps.next() {
        match what {
            What::Record(record) => {
                outline.write(record.kind, record.id(), change.before.as_deref())
            }
            What::Node => {
                node = member.as_ref();
                outline.write(RecordKind::SERVICE, SERVER_SERVICE, offer.as_deref());
            }
            What::Event(_) | What::Leader => {}
        }
        if steps.peek().is_some_and(|((next, _), _)| next.at == *at) {
            continue;
        }
        let is_seen = sees(name_of(node));
        let before = outline.health(node.is_some_and(Member::is_passing));
        for (own, other, sign) in
            [(&after, &before, isize::from(was_seen)), (&before, &after, -isize::from(is_seen))]
        {
            let differs = |n: usize| was_seen != is_seen || !is_among(other, n, &own[n]);
            for (_, (instance, health)) in own.iter().enumerate().filter(|(n, _)| differs(*n)) {
                let name = instance.service();
                let seconds = match all.get_mut(&*canonical(name)) {
                    Some(seconds) => seconds,
                    None => all.entry(key(name)).or_default(),
                };
                seconds.entry(*at).or_default()[*health as usize] += sign;
            }
        }
        was_seen = is_seen;
        after = before;
    }
}

impl Log {
    /// Returns the time from which the result is complete, and the changes of nodes and records
    /// after the second `from`, the latest first.
    pub fn state_changes(&self, from: u64) -> (u64, Vec<(Key, Change)>) {
        let mut from = from.max(self.since);
        let copy = |(key, change): (&Key, &Change)| (key.clone(), change.clone());
        let is_state =
            |(key, _): &(&Key, &Change)| matches!(key.what, What::Node | What::Record(_));
        let latest = self.within((from + 1, u64::MAX)).rev().filter(is_state);
        let mut changes: Vec<_> = latest.map(copy).take(MAX_CHANGES).collect();
        if let (MAX_CHANGES, Some((oldest, _))) = (changes.len(), changes.last()) {
            from = oldest.at;
            changes.retain(|(key, _)| key.at > from);
        }
        (from, changes)
    }
}

/// Whether a change can alter the health of all instances on its node.
fn affects_all(what: &What, change: &Change) -> bool {
    let What::Record(key) = what else { return true };
    let bodies = change.before.iter().chain(&change.after);
    let mut checks = bodies.filter_map(|body| CheckRef::decode(body));
    key.kind == RecordKind::CHECK && checks.any(|check| check.service_id.is_empty())
}

/// Drops the oldest of the `changes` from [`Log::state_changes`] if [`rows`] would need too much
/// time or memory for them. In that case, returns the time from which the rest is complete.
#[doc(hidden)]
pub fn shorten(now: &View, changes: &mut Vec<(Key, Change)>) -> Option<u64> {
    // For each node: the most records that it can have had, and its last visited second.
    let mut nodes = BTreeMap::new();
    let mut restored_records = BTreeSet::new();
    let mut visits = 0;
    let mut affected = 0;
    let (first_dropped, _) = changes.iter().find(|(Key { at, what, node }, change)| {
        let (totals, second) =
            nodes.entry(*node).or_insert_with(|| (now.services.totals(*node), None));
        if let What::Record(key) = what {
            let count = match key.kind {
                RecordKind::SERVICE => &mut totals.instances,
                _ => &mut totals.checks,
            };
            let record = (*node, key.clone());
            match change.before {
                Some(_) => *count += usize::from(restored_records.insert(record)),
                None => *count -= usize::from(restored_records.remove(&record)),
            }
        }
        if second.replace(*at) != Some(*at) {
            visits += totals.instances + totals.checks;
        }
        if affects_all(what, change) {
            affected += totals.instances;
        }
        visits > MAX_VISITS || affected > MAX_AFFECTED
    })?;
    let from = first_dropped.at;
    changes.retain(|(key, _)| key.at > from);
    Some(from)
}

/// The health timeline of each service in a span. It is computed backwards from the current view
/// `now`, with the `changes` from [`Log::state_changes`].
pub fn rows(
    now: &View,
    (from, to): Span,
    changes: &[(Key, Change)],
    sees: SeesNode<'_>,
) -> Vec<Row> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    changes.iter().for_each(|change| by_node.entry(change.0.node).or_default().push(change));
    let mut deltas = Deltas::new();
    by_node.into_iter().for_each(|(id, changes)| undo(now, id, &changes, sees, &mut deltas));
    let mut all = now.health_counts(&|node| sees(name_of(node)));
    deltas.keys().for_each(|name| _ = all.entry(name.clone()).or_default());
    let row = |(name, mut counts): (String, Counts)| {
        let mut states = Vec::new();
        for (at, delta) in deltas.remove(&name).unwrap_or_default().into_iter().rev() {
            if delta != [0; 3] && at < to {
                states.push((at, counts));
            }
            counts = std::array::from_fn(|n| counts[n].saturating_add_signed(-delta[n]));
        }
        states.push((from, counts));
        states.reverse();
        (name, states)
    };
    all.into_iter().map(row).collect()
}
