//! Under enforcement, the leader ends the temporary services and checks that their agent has not.
//! A dishonest host could otherwise keep a service that its policy no longer allows.

use std::{collections::BTreeMap, time::Duration};

use quorate_catalog::view::shared::temporary_key;
use quorate_core::catalog::{RecordKey, SharedRecord};
use tokio::time::Instant;

use super::{copies, merge, tombstone};
use crate::{handle::AgentHandle, pool::node::RequestError};

/// Time between two sweeps. An honest agent removes its temporary records sooner.
const SWEEP_INTERVAL: Duration = Duration::from_secs(150);

#[derive(Default)]
pub(super) struct Sweeper {
    /// The change numbers of the temporary records at the last sweep.
    seen: BTreeMap<RecordKey, u64>,
    swept_at: Option<Instant>,
}

impl Sweeper {
    /// If a sweep is due, removes the temporary records that have not changed since the last one.
    pub(super) async fn poll(&mut self, handle: &AgentHandle) -> Result<(), RequestError> {
        let is_early = self.swept_at.is_some_and(|at| at.elapsed() < SWEEP_INTERVAL);
        if is_early || !handle.view().is_enforced {
            return Ok(());
        }
        self.swept_at = Some(Instant::now());
        let keys = Vec::from_iter(handle.view().temporary.keys().flat_map(temporary_key));
        let all = copies(handle, keys, Vec::new()).await?;
        let is_old = |copy: &SharedRecord| self.seen.get(&copy.key) == Some(&copy.number);
        let (old, new): (Vec<_>, Vec<_>) =
            all.into_iter().filter(|copy| copy.body.is_some()).partition(is_old);
        self.seen = new.into_iter().map(|copy| (copy.key, copy.number)).collect();
        merge(handle, old.into_iter().map(tombstone).collect()).await
    }
}
