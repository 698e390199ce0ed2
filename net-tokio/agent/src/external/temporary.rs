//! Under enforcement, the leader ends the temporary services and checks that their agent has not.
//! A dishonest host could otherwise keep a service that its policy no longer allows.
//!
//! It also ends the requests to agents that are gone. No quota counts those, so a host could pile
//! them up by changing its node ID. The cleanup in each agent waits for a minute without requests,
//! which that host can prevent.

use std::{collections::BTreeMap, time::Duration};

use quorate_catalog::view::{
    Status, View,
    shared::{RecordOnNode, removal_key, tags_key, temporary_key},
};
use quorate_core::catalog::{RecordKey, SharedRecord};
use tokio::time::Instant;

use super::{copies, merge, tombstone};
use crate::{handle::AgentHandle, pool::node::RequestError};

/// Time between two sweeps. An honest agent removes its temporary records sooner.
const SWEEP_INTERVAL: Duration = Duration::from_secs(150);

#[derive(Default)]
pub(super) struct Sweeper {
    /// The change numbers of the [`expiring`] records at the last sweep.
    seen: BTreeMap<RecordKey, u64>,
    swept_at: Option<Instant>,
}

impl Sweeper {
    /// If a sweep is due, removes the expiring records that have not changed since the last one.
    pub(super) async fn poll(&mut self, handle: &AgentHandle) -> Result<(), RequestError> {
        let is_early = self.swept_at.is_some_and(|at| at.elapsed() < SWEEP_INTERVAL);
        if is_early || !handle.view().is_enforced {
            return Ok(());
        }
        self.swept_at = Some(Instant::now());
        let keys = expiring(&handle.view());
        let all = copies(handle, keys, Vec::new()).await?;
        let is_old = |copy: &SharedRecord| self.seen.get(&copy.key) == Some(&copy.number);
        let (old, new): (Vec<_>, Vec<_>) =
            all.into_iter().filter(|copy| copy.body.is_some()).partition(is_old);
        self.seen = new.into_iter().map(|copy| (copy.key, copy.number)).collect();
        merge(handle, old.into_iter().map(tombstone).collect()).await
    }
}

/// The keys of all temporary records, and of the requests that no agent will obey.
fn expiring(view: &View) -> Vec<RecordKey> {
    let is_gone = |(agent, _): &&RecordOnNode| {
        view.is_synced && view.member(*agent).is_none_or(|m| m.status == Status::Left)
    };
    let temporary = view.temporary.keys().map(temporary_key);
    let removals = view.removals.keys().filter(is_gone).map(removal_key);
    let tags = view.tags.keys().filter(is_gone).map(tags_key);
    temporary.chain(removals).chain(tags).flatten().collect()
}

#[cfg(test)]
mod tests {
    use quorate_catalog::{testing::view, view::shared::NewTags};
    use quorate_core::NodeId;

    use super::*;

    #[test]
    fn requests_expire_only_if_their_agent_is_gone() {
        for (agent, id, count) in
            [("alive", 11, 0), ("failed", 12, 0), ("left", 13, 2), ("unknown", 14, 2)]
        {
            let mut view = view(1);
            let target = (NodeId::from_bytes([id; 16]), RecordKey::service("web").unwrap());
            view.removals.insert_mut(target.clone(), 0);
            view.tags
                .insert_mut(target, NewTags { generation: 0, from: Vec::new(), to: Vec::new() });
            view.is_synced = true;
            assert_eq!(expiring(&view).len(), count, "{agent}");
            view.is_synced = false;
            assert_eq!(expiring(&view), [], "{agent}");
        }
    }
}
