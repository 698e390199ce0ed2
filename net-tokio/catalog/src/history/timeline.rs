//! How many instances of each service were healthy, over a span of time.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::NodeId;

use super::{Change, Key, Log, Span, What, past::restore};
use crate::{record::CheckStatus, view::View};

/// Number of changes that are looked at: the latest ones.
const MAX_CHANGES: usize = 20_000;

/// The number of instances that pass, warn and fail.
pub type Counts = [usize; 3];

/// A service: its states, the oldest first, each with the second since 1970 at which it began.
pub type Row = (String, Vec<(u64, Counts)>);

/// Whether the caller may see the node with this name.
pub type SeesNode<'a> = &'a dyn Fn(&str) -> bool;

fn count(view: &View, service: &str, sees: SeesNode<'_>) -> Counts {
    let mut counts = Counts::default();
    let Some(service) = view.services.listing(service) else { return counts };
    let column = |status: CheckStatus| status as usize;
    let sees = |node: &NodeId| sees(view.by_id(*node).map_or("", |m| m.record.name.as_str()));
    service.nodes().filter(sees).for_each(|node| counts[column(view.node_health(node))] += 1);
    for instance in view.services.failing(service).into_iter().filter(|i| sees(&i.node)) {
        counts[column(view.node_health(instance.node))] -= 1;
        counts[column(view.health(instance))] += 1;
    }
    counts
}

impl Log {
    /// The changes of nodes and records after a second, the latest first. Also returns from when on
    /// they are complete.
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

/// All services in a span. `now`: the current view. `changes`: see [`Log::state_changes`].
pub fn rows(
    now: &View,
    (from, to): Span,
    changes: &[(Key, Change)],
    sees: SeesNode<'_>,
) -> Vec<Row> {
    let names = now.services.listings().map(|s| s.name().to_ascii_lowercase());
    let mut counts: BTreeMap<_, _> =
        names.map(|name| (name.clone(), count(now, &name, sees))).collect();
    // The states of each service, the latest first.
    let (mut rows, mut view) = (BTreeMap::<_, Vec<_>>::new(), now.clone());
    for second in changes.chunk_by(|(a, _), (b, _)| a.at == b.at) {
        let at = second[0].0.at;
        let undo = |(key, change): (Key, Change)| (key.what, key.node, change.before, view.index);
        let earlier = restore(&view, second.iter().cloned().map(undo).collect());
        let nodes: BTreeSet<_> = second.iter().map(|(key, _)| key.node).collect();
        let names_on = |node| [&view, &earlier].map(|view| view.services.names_on(node).0);
        for name in BTreeSet::from_iter(nodes.into_iter().flat_map(names_on).flatten()) {
            let before = count(&earlier, &name, sees);
            let after = counts.insert(name.clone(), before).unwrap_or_default();
            if before != after && at < to {
                rows.entry(name).or_default().push((at, after));
            }
        }
        view = earlier;
    }
    let row = |(name, first): (String, Counts)| {
        let mut states = rows.remove(&name).unwrap_or_default();
        states.push((from, first));
        states.reverse();
        (name, states)
    };
    counts.into_iter().map(row).collect()
}
