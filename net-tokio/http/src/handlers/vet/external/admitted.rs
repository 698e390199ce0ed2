//! Counts a host's requests to agents at the moment when the leader admits them.
//!
//! The view shows a record only some time after its commit, and lists it under a node ID that the
//! host can change. By the view alone, each of many concurrent changes would get a whole share.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use quorate_catalog::view::{View, shared::About};
use quorate_core::catalog::{Entry, RecordKey};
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
/// server, by the name of their node. Each counts until it has left the view again.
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
            let Some(node) = agent_of(view, key) else { continue };
            let known = |node: &String| nodes.get(node).cloned().unwrap_or_default();
            let records = changed.entry(node).or_insert_with_key(known);
            records.insert(key.clone(), Progress::AdmittedAt(now));
            check_host_records(records.len())?;
        }
        nodes.extend(changed);
        Ok(())
    }
}

/// The name of the agent that a record is for.
fn agent_of(view: &View, key: &RecordKey) -> Option<String> {
    match About::new(key)? {
        About::Removal((agent, _)) | About::Temporary((agent, _)) | About::Tags((agent, _)) => {
            Some(view.member(agent)?.record.name.as_str().to_ascii_lowercase())
        }
        About::Node | About::On(_) | About::Coordinate(_) => None,
    }
}

fn is_shown(view: &View, key: &RecordKey) -> bool {
    match About::new(key) {
        Some(About::Removal(target)) => view.removals.contains_key(&target),
        Some(About::Temporary(target)) => view.temporary.contains_key(&target),
        Some(About::Tags(target)) => view.tags.contains_key(&target),
        Some(About::Node | About::On(_) | About::Coordinate(_)) | None => false,
    }
}
