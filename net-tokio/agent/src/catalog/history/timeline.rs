//! How many instances of each service were healthy, over a span of time.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::{record::CheckStatus, view::View};
use quorate_core::NodeId;

use super::{Change, History, Key, Span, What, past::restore};

/// Number of changes that are looked at: the latest ones.
const CHANGES: usize = 20_000;

/// The number of instances that pass, warn and fail.
pub type Counts = [usize; 3];

/// A service: its states, the oldest first, each with the second since 1970 at which it began.
pub(crate) type Row = (String, Vec<(u64, Counts)>);

fn count(view: &View, service: &str) -> Counts {
    let mut counts = Counts::default();
    for instance in view.services.get(service).into_iter().flat_map(|s| s.instances().iter()) {
        counts[match view.health(instance) {
            CheckStatus::Passing => 0,
            CheckStatus::Warning => 1,
            CheckStatus::Critical => 2,
        }] += 1;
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
    fn back(&mut self, at: u64, changes: Vec<(Key, Change)>) {
        let nodes: BTreeSet<NodeId> = changes.iter().map(|(key, _)| key.node).collect();
        let mut names = self.services_on(&nodes);
        let states = changes
            .into_iter()
            .map(|(Key { what, node, .. }, change)| (what, node, change.before, self.view.index));
        self.view = restore(&self.view, states.collect());
        names.extend(self.services_on(&nodes));
        for name in names {
            let before = count(&self.view, &name);
            let after = self.counts.insert(name.clone(), before).unwrap_or_default();
            if before != after {
                self.rows.entry(name).or_default().push((at, after));
            }
        }
    }
}

impl History {
    /// All services in a span. `now`: the current view. Returns when the span really begins, if the
    /// agent does not know all of it.
    pub fn timeline(&self, now: &View, (from, to): Span) -> (u64, Vec<Row>) {
        let log = self.log();
        let mut from = from.max(log.since);
        let copy = |(key, change): (&Key, &Change)| (key.clone(), change.clone());
        let is_state =
            |(key, _): &(&Key, &Change)| matches!(key.what, What::Node | What::Record(_));
        let latest = log.within((from + 1, u64::MAX)).rev().filter(is_state);
        let mut changes: Vec<_> = latest.map(copy).take(CHANGES).collect();
        drop(log);
        if let (CHANGES, Some((oldest, _))) = (changes.len(), changes.last()) {
            from = oldest.at;
            changes.retain(|(key, _)| key.at > from);
        }
        let names = now.services.iter().map(|s| s.name().to_ascii_lowercase());
        let counts = names.map(|name| (name.clone(), count(now, &name))).collect();
        let mut walk = Walk { view: now.clone(), rows: BTreeMap::new(), counts };
        for second in changes.chunk_by(|(a, _), (b, _)| a.at == b.at) {
            let at = second[0].0.at;
            walk.back(at, second.to_vec());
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
        (from, counts.into_iter().map(row).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use quorate_core::{
        Label, Name, Record,
        catalog::{RecordChange, RecordKey},
    };

    use super::*;
    use quorate_catalog::{
        record::{CheckRecord, ServiceRecord},
        topics::Touched,
        view::{Member, Status},
    };

    #[test]
    fn each_change_of_health_is_a_step() {
        let id = NodeId::from_bytes([1; 16]);
        let record = Record::of_client(id, Name::new("a").unwrap(), ([127, 0, 0, 1], 1).into());
        let member = Member::new(Arc::new(record), Status::Alive);
        let mut view = View::new(1, id, Label::new("dc1").unwrap(), vec![member.clone()]);
        let history = History::new(NodeId::from_bytes([1; 16]));
        let web = ServiceRecord { name: "Web".into(), ..ServiceRecord::default() }.encode();
        let check = |status| {
            let service_id = "w".into();
            CheckRecord { service_id, status, ..CheckRecord::default() }.encode().ok()
        };
        let (service, http) = (RecordKey::service("w").unwrap(), RecordKey::check("http").unwrap());
        drop(history.at(Duration::from_secs(90), true));
        for (at, key, body) in [
            (100, &service, web.ok()),
            (101, &http, check(CheckStatus::Passing)),
            (110, &http, check(CheckStatus::Critical)),
            (120, &http, check(CheckStatus::Warning)),
            (130, &service, None),
        ] {
            let change = RecordChange { owner: id, key: key.clone(), body };
            let mut changes = history.at(Duration::from_secs(at), true).unwrap();
            changes.records(&view.services, std::slice::from_ref(&change));
            drop(changes);
            view.services.apply(vec![change], at, |_| None, &mut Touched::default());
        }
        let shown = |from, to| {
            let (from, rows) = history.timeline(&view, (from, to));
            (from, rows.into_iter().map(|(name, steps)| format!("{name} {steps:?}")).collect())
        };
        let web = |steps: &str| vec![format!("web [{steps}]")];
        let all = "(93, [0, 0, 0]), (100, [1, 0, 0]), (110, [0, 0, 1]), (120, [0, 1, 0]), \
                   (130, [0, 0, 0])";
        assert_eq!(shown(0, 1000), (93, web(all)));
        assert_eq!(shown(105, 115), (105, web("(105, [1, 0, 0]), (110, [0, 0, 1])")));

        // A node that fails takes its services with it.
        let failed = Member { status: Status::Failed, ..member.clone() };
        let mut changes = history.at(Duration::from_secs(105), true).unwrap();
        changes.node(id, Some(&member), Some(&failed));
        drop(changes);
        view.set_member(id, Some(failed));
        let (_, rows) = history.timeline(&view, (102, 108));
        assert_eq!(rows, [("web".to_owned(), vec![(102, [1, 0, 0]), (105, [0, 0, 1])])]);
    }
}
