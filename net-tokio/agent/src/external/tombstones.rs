//! The leader limits the tombstones of shared records, in the Raft log and in gossip.
//!
//! Under enforcement, a tombstone goes only once a [`Horizon`] stands for it. A horizon also voids
//! the older writes that the leader has not heard of, such as those of a server that is cut off. So
//! the leader waits until its cluster has settled, as long as there is room for the tombstones.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_core::{
    Node, NodeId,
    catalog::{Horizon, SharedRecord, is_shared, shared_owner},
};
use store::{access::Caller, state::external::ExternalChange};

use super::{Logged, RECORDS_PER_JOB, WriteError, commit, now_ms, on_node};
use crate::{handle::AgentHandle, pool::node::RequestError};

/// Number of tombstones that Raft keeps. Without enforcement, an agent that is offline during more
/// removals than this brings the oldest removed records back.
pub(super) const MAX_TOMBSTONES: usize = 65_536;
/// Maximum number of old tombstones that one Raft entry deletes.
const MAX_FORGOTTEN: usize = 4096;
/// A cluster has settled once it has had one leader, and no failed server, for this long.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(600);
/// In a settled cluster, a new horizon replaces the older half of this many tombstones.
const SETTLED_LIMIT: usize = 4096;
/// Number of tombstones at which even an unsettled cluster gets a new horizon. Agents have room
/// for twice as many.
const UNSETTLED_LIMIT: usize = MAX_TOMBSTONES / 2;
/// A horizon passes the clock, or the last horizon, by at most this time. A number that was forged
/// before enforcement could otherwise use up the numbers of all records.
const MAX_LEAD_MS: u64 = 60_000;

/// The horizon that this agent knows, if it enforces.
pub(super) async fn horizon(handle: &AgentHandle) -> Result<Option<Horizon>, RequestError> {
    on_node(handle, |node, _| node.is_enforcing().then(|| node.catalog().horizon())).await
}

/// The earliest time that a change may name, so that its number is above the horizon.
pub(super) async fn earliest_ms(handle: &AgentHandle) -> Result<u64, RequestError> {
    on_node(handle, |node, _| SharedRecord::time_after(node.catalog().horizon().number())).await
}

impl Logged {
    /// The number up to which the log may have forgotten removals. Unlike the horizon, it outlasts
    /// the loss of the saved catalogs.
    pub(super) fn forgotten(&self) -> u64 {
        // Records that are written again take their tombstones out of a log that was full.
        if self.tombstones.len() < MAX_TOMBSTONES / 2 {
            return 0;
        }
        self.tombstones.iter().map(|(number, _)| *number).min().unwrap_or(0)
    }
}

/// Adds the valid shared records of this agent to `live`, and its tombstones to `removed`.
async fn add_copies(
    handle: &AgentHandle,
    live: &mut BTreeSet<NodeId>,
    removed: &mut BTreeMap<NodeId, u64>,
) -> Result<(), RequestError> {
    let mut after = None;
    loop {
        let read = move |node: &mut Node, _| {
            let catalog = node.catalog();
            let shared = catalog.owners_after(after).filter(|id| is_shared(*id));
            let describe = |id| (id, catalog.shared_number(id), catalog.bytes_of(id) > 0);
            Vec::from_iter(shared.take(RECORDS_PER_JOB).map(describe))
        };
        let some = on_node(handle, read).await?;
        after = some.get(RECORDS_PER_JOB - 1).map(|(owner, ..)| *owner);
        for (owner, number, is_live) in some {
            let Some(number) = number else { continue };
            if is_live {
                live.insert(owner);
            } else {
                removed.insert(owner, number);
            }
        }
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Advances the horizon if it is due, and drops the oldest tombstones from the log.
pub(super) async fn limit(
    handle: &AgentHandle,
    logged: Logged,
    is_settled: bool,
) -> Result<(), WriteError> {
    let Logged { mut live, mut tombstones, .. } = logged;
    if let Some(horizon) = horizon(handle).await? {
        let latest_ms = now_ms().max(SharedRecord::time_after(horizon.number())) + MAX_LEAD_MS;
        let ceiling = SharedRecord::next_number(0, latest_ms);
        let is_needed = |owner, number| number < ceiling && !horizon.voids(owner, number);
        let mut needed = BTreeMap::from_iter(
            tombstones.iter().map(|(number, key)| (shared_owner(key), *number)),
        );
        add_copies(handle, &mut live, &mut needed).await?;
        needed.retain(|owner, number| is_needed(*owner, *number) && !live.contains(owner));
        tombstones.retain(|(number, key)| !is_needed(shared_owner(key), *number));

        let most = if is_settled { SETTLED_LIMIT } else { UNSETTLED_LIMIT };
        if needed.len() >= most {
            let mut numbers = Vec::from_iter(needed.into_values());
            numbers.sort_unstable();
            let last = numbers[numbers.len() - most / 2].max(horizon.number());
            let next = Horizon::new(SharedRecord::next_number(last, 0), &live);
            on_node(handle, move |node, now| node.set_horizon(now, next)).await?;
        }
    }
    tombstones.sort_unstable();
    tombstones.truncate(tombstones.len().saturating_sub(MAX_TOMBSTONES));
    for oldest in tombstones.chunks(MAX_FORGOTTEN) {
        let forget = oldest.iter().map(|(_, key)| key.clone()).collect();
        commit(
            handle,
            &Caller::Anybody,
            &[],
            &ExternalChange { forget, ..ExternalChange::default() },
        )
        .await?;
    }
    Ok(())
}
