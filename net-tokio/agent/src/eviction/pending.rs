//! The leader's task that finishes the evictions and key rotations in the Raft log.
//!
//! The task is level-triggered: each round compares the record with the members, and repeats
//! whatever is not done. A new leader therefore needs nothing from its predecessor.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_catalog::doctor::report::{Notice, subject::ROTATION_WAITING};
use quorate_core::Backoff;
use store::{access::Caller, manage::ops::Rotation};
use tokio::time::{Instant, sleep};

use super::{
    lease::{Driver, rotate_alone},
    members::{await_aliases, is_alive, prune_evicted, remove_voter},
    records::{self, enrolled_names, leads},
    rotation::{POLL_INTERVAL, Rotator, await_members, still_alive},
};
use crate::{
    handle::AgentHandle,
    keyring::{KeyringError, key_id},
    store_error::StoreError,
};

/// An obstacle is reported only once a request is this old. Earlier ones usually pass by
/// themselves, such as the vote of a server that has just been evicted.
const GRACE: Duration = Duration::from_secs(5);
/// The pause after a failed rotation doubles up to this, because each attempt asks all members.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// This leader's work on one request.
struct Work {
    request: u64,
    began: Instant,
    backoff: Backoff,
    next_round: Instant,
    /// Keeps the obstacle in the reports for `doctor`.
    notice: Option<Arc<Notice>>,
}

/// Finishes evictions and rotations whenever this server leads.
pub(crate) async fn finish_pending(handle: AgentHandle) {
    let mut current: Option<Work> = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(rotation) = pending(&handle).await else {
            current = None;
            continue;
        };
        current.take_if(|work| work.request != rotation.requested);
        let work = current.get_or_insert_with(|| Work::new(rotation.requested));
        if Instant::now() >= work.next_round {
            // If the result cannot be written, this server or the next leader repeats the round.
            let _ = Box::pin(work.round(&handle, &rotation)).await;
        }
    }
}

/// The record, if this server leads and has a request to complete.
async fn pending(handle: &AgentHandle) -> Option<Rotation> {
    if !leads(handle) {
        return None;
    }
    let rotation = Rotation::of(records::read(handle, Rotation::KEY).await.ok()?.as_ref());
    record_datacenters(handle, &rotation.datacenters).await.ok()?;
    if rotation.is_pending() {
        return Some(rotation);
    }
    // An eviction has no request if a leader of version 0.6 has begun it, or if its revocation has
    // come from a snapshot.
    let keys = BTreeSet::from_iter(handle.keys().get()?.keys().map(key_id));
    if handle.access().with_book(|acls| !acls.revoked().key_holders(&keys).is_empty()) {
        update(handle, |rotation| {
            if !rotation.is_pending() {
                rotation.request("");
            }
        })
        .await
        .ok()?;
    }
    None
}

/// Keeps the datacenters that have answered in the Raft log. Otherwise a leader that starts while
/// one of them is down would take it for a made-up one, and lock it out with the next rotation.
async fn record_datacenters(handle: &AgentHandle, recorded: &[String]) -> Result<(), StoreError> {
    let Some(wan) = handle.datacenters() else { return Ok(()) };
    wan.set_recorded(recorded.to_vec());
    let answered = wan.answered();
    if answered.iter().all(|name| recorded.contains(name)) {
        return Ok(());
    }
    update(handle, |rotation| rotation.datacenters.clone_from(&answered)).await
}

/// Changes the record, and repeats that if a new request comes in between.
async fn update(handle: &AgentHandle, change: impl Fn(&mut Rotation)) -> Result<(), StoreError> {
    loop {
        let entry = records::read(handle, Rotation::KEY).await?;
        let old = Rotation::of(entry.as_ref());
        let mut new = old.clone();
        change(&mut new);
        if new == old || records::write(handle, new.save(entry.as_ref())).await? {
            return Ok(());
        }
    }
}

impl Work {
    fn new(request: u64) -> Self {
        let now = Instant::now();
        let backoff = Backoff::doubling(2 * POLL_INTERVAL, LONGEST_PAUSE);
        Self { request, began: now, backoff, next_round: now, notice: None }
    }

    /// Tries to complete the request, and records the result.
    async fn round(&mut self, handle: &AgentHandle, rotation: &Rotation) -> Result<(), StoreError> {
        let request = self.request;
        match self.carry_out(handle, rotation).await {
            Ok(()) => {
                self.notice = None;
                tracing::info!("gossip key rotated");
                update(handle, |rotation| rotation.complete(request)).await
            }
            Err(KeyringError::Store(e)) => Err(e),
            Err(_) if self.began.elapsed() < GRACE => Ok(()),
            Err(obstacle) => {
                let text = obstacle.to_string();
                let notice = Notice::about(ROTATION_WAITING, &text);
                self.notice.replace(handle.history().notices.hold(notice));
                update(handle, |rotation| rotation.block(request, &text)).await
            }
        }
    }

    async fn carry_out(
        &mut self,
        handle: &AgentHandle,
        rotation: &Rotation,
    ) -> Result<(), KeyringError> {
        let mut evicted =
            BTreeSet::from_iter(rotation.evictions.iter().map(|one| one.node.clone()));
        for node in &evicted {
            remove_evicted(handle, node).await?;
        }
        await_members(handle).await?;
        let caller = requester(handle, rotation).await?;
        if !evicted.is_empty() {
            await_aliases(handle, &caller).await?;
        }
        evicted.extend(aliases(handle, rotation));
        let rotated = rotate_alone(Rotator::new(handle, &caller, evicted), Driver::Leader).await;
        self.next_round = Instant::now() + self.backoff.next_pause();
        rotated.map(drop)
    }
}

/// The other names, in lower case, under which the evicted hosts are members.
fn aliases(handle: &AgentHandle, rotation: &Rotation) -> Vec<String> {
    let ids = BTreeSet::from_iter(rotation.evictions.iter().filter_map(|one| one.alias.clone()));
    let view = handle.view();
    let renamed = view.members().filter(|m| ids.contains(&m.record.id.to_string()));
    renamed.map(|m| m.record.name.as_str().to_ascii_lowercase()).collect()
}

/// Removes the member and the vote of an evicted host, unless a new host has its name.
async fn remove_evicted(handle: &AgentHandle, node: &str) -> Result<(), KeyringError> {
    let member = handle.view().member_by_name(node).map(|m| (m.record.id, m.record.name.clone()));
    let Some((id, name)) = member else { return Ok(()) };
    if enrolled_names(handle, &Caller::Anybody, Some(node)).await?.contains(node) {
        return Ok(());
    }
    // An error can also mean that the operator's agent has pruned the member first.
    if prune_evicted(handle, &name).await != Ok(true) && is_alive(&handle.view(), id) {
        return Err(still_alive(node));
    }
    remove_voter(handle, &Caller::Anybody, id).await;
    Ok(())
}

/// The token of the latest request, if it still exists. Only other datacenters ask for it.
async fn requester(handle: &AgentHandle, rotation: &Rotation) -> Result<Caller, StoreError> {
    let Some(key) = rotation.requester_key() else { return Ok(Caller::Anybody) };
    let token = records::read(handle, &key).await?;
    Ok(token.map_or(Caller::Anybody, |token| Caller::new(&Rotation::secret_of(&token))))
}
