//! Replaces the gossip key on all live members.
//!
//! Invariant: a rotation succeeds only if no evicted host was a live member after any of its steps,
//! because a member gets the new key like any other, or can list the keyrings of others.

use std::{collections::BTreeSet, fmt::Display, time::Duration};

use quorate_catalog::view::{Member, Status, View};
use quorate_core::wire::{Key, KeyOp};
use store::access::Caller;
use tokio::time::{Instant, sleep};

use super::{members::await_departure, records::enrolled_names};
use crate::{
    handle::AgentHandle,
    keyring::{self, KeyringError, PoolReport, Scope, gossip_key_ids},
};

/// How long a rotation waits for the end of restarts and elections. If a member missed the new key,
/// its services would drop out of DNS until it had it.
const RESTART_WAIT: Duration = Duration::from_secs(12);
/// Longest wait for other key rotations to finish. The same limit then applies to this rotation's
/// own attempts.
pub(super) const TURN_WAIT: Duration = Duration::from_secs(240);
/// Time between two requests for the leader's rotation lease, and between two attempts to rotate.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a failed rotation is retried. An attempt can fail just because a member joins or
/// leaves meanwhile, as an evicted host or its clone may.
const MAX_RETRIES: u32 = 2;
/// Keeps the operator from evicting a healthy server. A failure report takes only the old key.
const FALSE_FAILURE: &str = " (do not evict one that is running: an evicted host can report it as \
                             failed, so take that host off the network)";

pub(super) fn incomplete(why: impl Display) -> KeyringError {
    KeyringError::Incomplete(why.to_string())
}

/// The error for an evicted host whose agent does not leave.
pub(super) fn still_alive(node: &str) -> KeyringError {
    incomplete(format!(
        "{node} was evicted, but is a live member, and would get the new gossip key; stop its \
         agent, or run 'quorate join' there if it is to stay"
    ))
}

/// The names of some failed members that a new gossip key would lock out. An enrolled host fetches
/// the key from the leader when it returns, so in such a cluster only voters count: without them
/// there may be no leader.
fn locked_out<'a>(handle: &AgentHandle, view: &'a View) -> Vec<&'a str> {
    let is_enrolled = handle.own_host().is_enrolled();
    let voters = view.voters();
    let failed = view.members().filter(|m| m.status == Status::Failed);
    let failed = failed.filter(|m| !is_enrolled || voters.contains(&m.record.id));
    failed.take(10).map(|m| m.record.name.as_str()).collect()
}

/// Whether this agent has yet to hear of the leader or of some members, as it has after its start.
fn is_behind(handle: &AgentHandle, view: &View) -> bool {
    let has_servers = handle.own_host().is_enrolled() || !view.voters().is_empty();
    has_servers && view.lead().is_none() || !handle.is_complete(view)
}

/// Fails if a new gossip key could lock out a member that is down or unreachable.
fn check_members(handle: &AgentHandle) -> Result<(), KeyringError> {
    let view = handle.view();
    let is_enrolled = handle.own_host().is_enrolled();
    let names = locked_out(handle, &view);
    if !names.is_empty() {
        return Err(KeyringError::Incomplete(format!(
            "a new gossip key would lock out these failed members: {}; start them, or remove them \
             with 'force-leave{}'{}",
            names.join(", "),
            if is_enrolled { " -evict" } else { "" },
            if is_enrolled { FALSE_FAILURE } else { "" }
        )));
    }
    let why = "this agent does not reach all servers yet";
    if is_behind(handle, &view) {
        return Err(KeyringError::Incomplete(why.into()));
    }
    let voters = view.voters();
    voters.iter().find(|id| view.by_id(**id).is_none()).map_or(Ok(()), |id| {
        Err(KeyringError::Incomplete(format!(
            "{why}: a new gossip key would lock out the voter {id}, which is no member; see \
             'quorate doctor'"
        )))
    })
}

/// Waits for restarting members to return and for this agent to catch up. Then fails if a new key
/// would lock out any member.
pub(super) async fn await_members(handle: &AgentHandle) -> Result<(), KeyringError> {
    let end = Instant::now() + RESTART_WAIT;
    let is_restarting = |m: &Member| m.status == Status::Failed && m.is_passing();
    let is_worth_waiting = || {
        let view = handle.view();
        view.members().any(is_restarting)
            || is_behind(handle, &view) && locked_out(handle, &view).is_empty()
    };
    while Instant::now() < end && is_worth_waiting() {
        sleep(RESTART_WAIT / 50).await;
    }
    check_members(handle)
}

/// One rotation of the gossip key.
pub(super) struct Rotator<'a> {
    pub(super) handle: &'a AgentHandle,
    /// The operator who has asked for the rotation.
    pub(super) caller: &'a Caller,
    /// The names of the hosts that must not get the new key. The rotation adds each evicted host
    /// that knows one of the `seen_keys`.
    evicted: BTreeSet<String>,
    /// The IDs of all keys that this agent has had during the rotation. Other members may still
    /// accept a key that is gone here.
    seen_keys: BTreeSet<u32>,
}

impl<'a> Rotator<'a> {
    pub(super) const fn new(
        handle: &'a AgentHandle,
        caller: &'a Caller,
        evicted: BTreeSet<String>,
    ) -> Self {
        Self { handle, caller, evicted, seen_keys: BTreeSet::new() }
    }

    /// Retries the rotation until it succeeds or a limit is reached. Returns the new gossip key.
    pub(super) async fn run(mut self) -> Result<Key, KeyringError> {
        let end = Instant::now() + TURN_WAIT;
        let mut failures = 0;
        while Instant::now() < end {
            self.await_evicted().await?;
            await_members(self.handle).await?;
            match self.attempt().await {
                Ok(Some(new)) => return Ok(new),
                Ok(None) => {}
                Err(e) if failures == MAX_RETRIES => return Err(e),
                Err(_) => failures += 1,
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(incomplete("evicted hosts keep returning; stop their agents"))
    }

    /// Installs a new gossip key, makes it the primary key, and removes the others. Returns the new
    /// key, or `None` if an evicted host was a member meanwhile and so may know it.
    async fn attempt(&mut self) -> Result<Option<Key>, KeyringError> {
        let new = keyring::new_key(self.handle).map_err(incomplete)?;
        let pools = self.step(&KeyOp::List).await?;
        let pools = Vec::from_iter(pools.into_iter().map(|pool| pool.inward(self.handle)));
        for op in plan(&pools, &new) {
            self.step(&op).await?;
            if self.await_evicted().await? {
                return Ok(None);
            }
        }
        Ok(Some(new))
    }

    /// Runs one operation on all keyrings.
    async fn step(&self, op: &KeyOp) -> Result<Vec<PoolReport>, KeyringError> {
        await_members(self.handle).await?;
        // Only servers know the other datacenters. If none answers, a client covers its LAN pool.
        if !self.handle.info.role.is_server() {
            match keyring::forward(self.handle, self.caller, op, None).await {
                Err(KeyringError::Store(_)) => {}
                answer => return answer,
            }
        }
        keyring::run(self.handle, self.caller, op, Scope::Trusted).await
    }

    /// Waits for evicted hosts to leave, and fails if one stays. Returns whether one was a member.
    async fn await_evicted(&mut self) -> Result<bool, KeyringError> {
        let handle = self.handle;
        self.seen_keys.extend(gossip_key_ids(handle));
        let holders = handle.access().with_book(|acls| acls.revoked().key_holders(&self.seen_keys));
        self.evicted.extend(holders);
        let live = |node: &str| {
            let view = handle.view();
            view.member_by_name(node).filter(|m| m.status == Status::Alive).map(|m| m.record.id)
        };
        let mut has_waited = false;
        for node in &self.evicted {
            let Some(id) = live(node) else { continue };
            let enrolled = enrolled_names(handle, self.caller, Some(node)).await;
            if enrolled.is_ok_and(|names| names.contains(node)) {
                // A host has enrolled with this name since the eviction.
                continue;
            }
            await_departure(handle, &[id]).await;
            has_waited = true;
            if live(node).is_some() {
                return Err(still_alive(node));
            }
        }
        Ok(has_waited)
    }
}

/// The operations that leave `new` as the only key of the `pools`. Unused keys go first, or the
/// leftovers of failed rotations would fill the keyrings.
fn plan(pools: &[PoolReport], new: &Key) -> Vec<KeyOp> {
    let primary = Vec::from_iter(pools.iter().flat_map(PoolReport::primary));
    let mut old = Vec::new();
    for key in pools.iter().flat_map(PoolReport::installed) {
        if !old.contains(&key) {
            old.push(key);
        }
    }
    let (used, unused): (Vec<_>, Vec<_>) = old.into_iter().partition(|key| primary.contains(key));
    let mut ops = Vec::from_iter(unused.into_iter().map(KeyOp::Remove));
    ops.extend([KeyOp::Install(new.clone()), KeyOp::Use(new.clone())]);
    ops.extend(used.into_iter().map(KeyOp::Remove));
    ops
}
