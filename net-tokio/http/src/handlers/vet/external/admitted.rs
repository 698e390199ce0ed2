//! Counts a host's requests to agents at the moment when the leader admits them.
//!
//! The view shows a record only some time after its commit, and lists it under a node ID that the
//! host can change. By the view alone, each of many concurrent changes would get a whole share.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use quorate_catalog::view::{
    View,
    shared::{About, of_agent, removal_key, tags_key, temporary_key},
};
use quorate_core::{
    NodeId,
    catalog::{Entry, RecordKey},
};
use quorate_host::sync::Lock as _;
use tokio::time::Instant;

use crate::ownership::check_host_records;

/// A record that the view has not shown within this time is taken for a failed write.
pub(super) const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Progress {
    AdmittedAt(Instant),
    Shown,
}

/// The temporary records, removals and tag overrides that host tokens have written through this
/// server, by the name of their node. A write also adds those that the view has for its node, which
/// an earlier leader may have admitted. Each counts until it has left the view again.
#[derive(Debug, Default)]
pub(crate) struct Admitted(Mutex<BTreeMap<String, BTreeMap<RecordKey, Progress>>>);

impl Admitted {
    /// Counts the `writes` of a host token. Fails, and counts none, if they exceed its share.
    pub(super) fn add(&self, view: &View, writes: &[Entry], now: Instant) -> Result<(), String> {
        let mut nodes = self.0.locked();
        for records in nodes.values_mut() {
            records.retain(|key, progress| {
                if is_shown(view, key) {
                    *progress = Progress::Shown;
                    return true;
                }
                matches!(*progress, Progress::AdmittedAt(at) if now < at + ARRIVAL_TIMEOUT)
            });
        }
        nodes.retain(|_, records| !records.is_empty());
        let mut changed = BTreeMap::<String, BTreeMap<RecordKey, Progress>>::new();
        for (key, _) in writes.iter().filter(|(_, body)| body.is_some()) {
            let Some((agent, node)) = agent_of(view, key) else { continue };
            let known = |node: &String| {
                let mut records =
                    BTreeMap::from_iter(shown(view, agent).map(|key| (key, Progress::Shown)));
                records.extend(nodes.get(node).cloned().unwrap_or_default());
                records
            };
            let records = changed.entry(node).or_insert_with_key(known);
            records.insert(key.clone(), Progress::AdmittedAt(now));
            check_host_records(records.len())?;
        }
        nodes.extend(changed);
        Ok(())
    }
}

/// The ID and the name of the agent that a record is for.
fn agent_of(view: &View, key: &RecordKey) -> Option<(NodeId, String)> {
    match About::new(key)? {
        About::Removal((agent, _)) | About::Temporary((agent, _)) | About::Tags((agent, _)) => {
            Some((agent, view.member(agent)?.record.name.as_str().to_ascii_lowercase()))
        }
        About::Node | About::On(_) | About::Coordinate(_) => None,
    }
}

/// The keys of the records for `agent` in the view.
fn shown(view: &View, agent: NodeId) -> impl Iterator<Item = RecordKey> {
    let agent = Some(agent);
    let temporary = of_agent(&view.temporary, agent).map(|(target, _)| temporary_key(target));
    let removals = of_agent(&view.removals, agent).map(|(target, _)| removal_key(target));
    let tags = of_agent(&view.tags, agent).map(|(target, _)| tags_key(target));
    temporary.chain(removals).chain(tags).flatten()
}

fn is_shown(view: &View, key: &RecordKey) -> bool {
    match About::new(key) {
        Some(About::Removal(target)) => view.removals.contains_key(&target),
        Some(About::Temporary(target)) => view.temporary.contains_key(&target),
        Some(About::Tags(target)) => view.tags.contains_key(&target),
        Some(About::Node | About::On(_) | About::Coordinate(_)) | None => false,
    }
}
