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
    let column = |status| match status {
        CheckStatus::Passing => 0,
        CheckStatus::Warning => 1,
        CheckStatus::Critical => 2,
    };
    let sees = |node: &NodeId| sees(view.by_id(*node).map_or("", |m| m.record.name.as_str()));
    service.nodes().filter(sees).for_each(|node| counts[column(view.node_health(node))] += 1);
    for instance in view.services.failing(service).into_iter().filter(|i| sees(&i.node)) {
        counts[column(view.node_health(instance.node))] -= 1;
        counts[column(view.health(instance))] += 1;
    }
    counts
}

/// Goes back from a view, second by second.
struct Walk {
    view: View,
    /// The states that are known so far, by the name of the service in lower case. The latest comes
    /// first.
    rows: BTreeMap<String, Vec<(u64, Counts)>>,
    /// What the services have now.
    counts: BTreeMap<String, Counts>,
}

impl Walk {
    fn services_on(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<String> {
        nodes.iter().flat_map(|node| self.view.services.names_on(*node)).collect()
    }

    /// Takes back the changes of a second.
    fn back(&mut self, at: u64, changes: Vec<(Key, Change)>, sees: SeesNode<'_>) {
        let nodes: BTreeSet<NodeId> = changes.iter().map(|(key, _)| key.node).collect();
        let mut names = self.services_on(&nodes);
        let states = changes
            .into_iter()
            .map(|(Key { what, node, .. }, change)| (what, node, change.before, self.view.index));
        self.view = restore(&self.view, states.collect());
        names.extend(self.services_on(&nodes));
        for name in names {
            let before = count(&self.view, &name, sees);
            let after = self.counts.insert(name.clone(), before).unwrap_or_default();
            if before != after {
                self.rows.entry(name).or_default().push((at, after));
            }
        }
    }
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
    let counts = names.map(|name| (name.clone(), count(now, &name, sees))).collect();
    let mut walk = Walk { view: now.clone(), rows: BTreeMap::new(), counts };
    for second in changes.chunk_by(|(a, _), (b, _)| a.at == b.at) {
        let at = second[0].0.at;
        walk.back(at, second.to_vec(), sees);
        if at >= to {
            walk.rows.clear();
        }
    }
    let Walk { rows, counts, .. } = walk;
    let row = |(name, first): (String, Counts)| {
        let mut states = rows.get(&name).cloned().unwrap_or_default();
        states.push((from, first));
        states.reverse();
        (name, states)
    };
    counts.into_iter().map(row).collect()
}
