//! `PUT /v1/operator/keyring/rotate`: replaces all gossip keys by a new one.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_agent::{enrollment::gossip_key_ids, handle::AgentHandle};
use quorate_catalog::view::{Member, Status};
use quorate_host::random;
use serde_json::{Value, json};
use store::manage::ops::{HoldRotation, ListHosts, Refusal, ReleaseRotation};
use tokio::time::{Instant, sleep};

use super::{
    keyring::{self, Verb},
    leave::await_departure,
};
use crate::{call::Call, error::ApiError, reply::Reply};

/// How long a rotation waits for restarting members to return. If they missed the new key, their
/// services would drop out of DNS until they had it.
const RESTART_WAIT: Duration = Duration::from_secs(12);
/// Longest wait for other key rotations to finish. The same limit then applies to this rotation's
/// own attempts.
const TURN_WAIT: Duration = Duration::from_secs(240);
/// Time between two requests for the leader's rotation lease, and between two attempts to rotate.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a failed rotation is retried. An attempt can fail just because a member joins or
/// leaves meanwhile, as an evicted host or its clone may.
const MAX_RETRIES: u32 = 2;

/// Fails if a new gossip key could lock out a member that is down or unreachable. An enrolled host
/// fetches the key from the leader when it returns, so in such a cluster only voters count: without
/// them there may be no leader.
fn check_members(handle: &AgentHandle) -> Result<(), ApiError> {
    let (view, is_enrolled) = (handle.view(), handle.store().is_enrolled());
    let voters = view.voters();
    let failed = view.members().filter(|m| m.status == Status::Failed);
    let failed = failed.filter(|m| !is_enrolled || voters.contains(&m.record.id));
    let names: Vec<_> = failed.take(10).map(|m| m.record.name.as_str()).collect();
    if !names.is_empty() {
        return Err(ApiError::Keyring(format!(
            "a new gossip key would lock out these failed members: {}; start them, or remove them \
             with 'force-leave{}'",
            names.join(", "),
            if is_enrolled { " -evict" } else { "" }
        )));
    }
    let is_cut_off = view.lead().is_none() && (is_enrolled || !voters.is_empty());
    let why = "this agent does not reach all servers yet";
    if is_cut_off || !handle.is_complete(&view) {
        return Err(ApiError::Keyring(why.into()));
    }
    voters.iter().find(|id| view.by_id(**id).is_none()).map_or(Ok(()), |id| {
        Err(ApiError::Keyring(format!(
            "{why}: a new gossip key would lock out the voter {id}, which is no member; see \
             'quorate doctor'"
        )))
    })
}

/// Waits for evicted hosts to leave, and refuses if one stays. Returns whether one was a member.
/// `ids` collects the keys of this rotation: other members may still accept one that is gone here.
async fn await_evicted(
    handle: &AgentHandle,
    call: &Call<'_>,
    ids: &mut BTreeSet<u32>,
) -> Result<bool, ApiError> {
    ids.extend(gossip_key_ids(handle));
    let mut has_waited = false;
    let live = |node: &str| {
        handle
            .view()
            .member_by_name(node)
            .filter(|m| m.status == Status::Alive)
            .map(|m| m.record.id)
    };
    for node in handle.access().with_book(|acls| acls.revoked().key_holders(ids)) {
        let Some(id) = live(&node) else { continue };
        let records = handle.store().run(call.caller, ListHosts { node: Some(node.clone()) }).await;
        if matches!(records, Ok(Ok(all)) if !all.is_empty()) {
            continue;
        }
        // Another command may be evicting it.
        await_departure(handle, &[id]).await;
        has_waited = true;
        if live(&node).is_some() {
            return Err(ApiError::Keyring(format!(
                "{node} was evicted, but is a live member, and would get the new gossip key; stop \
                 its agent, and repeat 'force-leave -evict {node}' on a server, or run 'quorate \
                 join' there if it is to stay"
            )));
        }
    }
    Ok(has_waited)
}

/// Waits for restarting members to return, and then fails if a new key would lock out any member.
async fn await_members(handle: &AgentHandle) -> Result<(), ApiError> {
    let end = Instant::now() + RESTART_WAIT;
    let is_restarting = |m: &Member| m.status == Status::Failed && m.is_passing();
    while Instant::now() < end && handle.view().members().any(is_restarting) {
        sleep(RESTART_WAIT / 50).await;
    }
    check_members(handle)
}

/// Runs one operation on all keyrings, and returns the answer.
async fn step(
    handle: &AgentHandle,
    call: &Call<'_>,
    verb: Verb,
    key: &str,
) -> Result<Vec<Value>, ApiError> {
    await_members(handle).await?;
    let body = json!({ "Key": key }).to_string();
    let reply = keyring::run(handle, &Call { body: body.as_bytes(), ..*call }, verb).await?;
    if !reply.status.is_success() {
        return Err(ApiError::Keyring(String::from_utf8_lossy(&reply.body).into()));
    }
    Ok(serde_json::from_slice(&reply.body).unwrap_or_default())
}

fn keys(pools: &[Value], field: &str) -> BTreeSet<String> {
    let lists = pools.iter().filter_map(|pool| pool[field].as_object());
    lists.flat_map(|list| list.keys().cloned()).collect()
}

/// Installs a new gossip key, makes it the primary key, and removes the others. Returns the new
/// key, or `None` if an evicted host was a member meanwhile and so may know it.
async fn attempt(
    handle: &AgentHandle,
    call: &Call<'_>,
    ids: &mut BTreeSet<u32>,
) -> Result<Option<String>, ApiError> {
    let mut new = [0; 32];
    random::fill(&mut new).map_err(ApiError::internal)?;
    let new = STANDARD.encode(new);
    let pools = step(handle, call, Verb::List, "").await?;
    let (all, primary) = (keys(&pools, "Keys"), keys(&pools, "PrimaryKeys"));
    // Remove unused keys first, or the leftovers of failed rotations would fill the keyrings.
    let unused = all.difference(&primary).map(|key| (Verb::Remove, key));
    let change = [(Verb::Install, &new), (Verb::Use, &new)];
    for (verb, key) in unused.chain(change).chain(primary.iter().map(|key| (Verb::Remove, key))) {
        step(handle, call, verb, key).await?;
        if await_evicted(handle, call, ids).await? {
            return Ok(None);
        }
    }
    Ok(Some(new))
}

/// Retries the rotation until it succeeds or a limit is reached. Returns the new gossip key.
async fn replace_keys(handle: &AgentHandle, call: &Call<'_>) -> Result<String, ApiError> {
    let (end, mut failures, mut ids) = (Instant::now() + TURN_WAIT, 0, BTreeSet::new());
    while Instant::now() < end {
        await_evicted(handle, call, &mut ids).await?;
        await_members(handle).await?;
        match attempt(handle, call, &mut ids).await {
            Ok(Some(new)) => return Ok(new),
            Ok(None) => {}
            Err(e) if failures == MAX_RETRIES => return Err(e),
            Err(_) => failures += 1,
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(ApiError::Keyring(
        "evicted hosts keep returning; stop their agents, and repeat this".into(),
    ))
}

/// Takes or renews the leader's lease that allows one rotation at a time. Returns `false` if
/// another rotation holds it.
async fn hold(handle: &AgentHandle, call: &Call<'_>, holder: u64) -> Result<bool, ApiError> {
    match handle.store().run(call.caller, HoldRotation { holder }).await? {
        // A leader of version 0.5.0 does not know the lease, so go ahead without it.
        Err(Refusal::Unsupported(_)) => Ok(true),
        answer => answer.map_err(|e| ApiError::Keyring(e.to_string())),
    }
}

/// Replaces the gossip keys while holding the rotation lease. Rotations could otherwise overlap,
/// because scripts evict several hosts in parallel.
async fn replace_keys_alone(handle: &AgentHandle, call: &Call<'_>) -> Result<String, ApiError> {
    let busy = || ApiError::Keyring("another rotation of the gossip key runs; repeat this".into());
    let (holder, end) = (random::u64().map_err(ApiError::internal)?, Instant::now() + TURN_WAIT);
    // Without a leader, taking the lease would fail. Check the members first, because that error
    // names the failed servers.
    if handle.view().lead().is_none() {
        check_members(handle)?;
    }
    while !hold(handle, call, holder).await? {
        if Instant::now() >= end {
            return Err(busy());
        }
        sleep(POLL_INTERVAL).await;
    }
    let renewal = async {
        sleep(POLL_INTERVAL).await;
        // Keep going if a renewal fails with an error, because the lease outlasts a leader
        // election.
        while hold(handle, call, holder).await.unwrap_or(true) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let replaced = tokio::select! {
        replaced = replace_keys(handle, call) => replaced,
        () = renewal => Err(busy()),
    };
    // Ignore a failure to release the lease, because it also expires by itself.
    let _ = handle.store().run(call.caller, ReleaseRotation { holder }).await;
    replaced
}

/// Rotates the gossip key. A failed rotation can be repeated.
pub(crate) async fn rotate(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if ["dc", "datacenter", "local-only"].iter().any(|name| call.query.has(name)) {
        return Err(ApiError::Parameter("a rotation concerns all datacenters".into()));
    }
    let is_enrolled = handle.store().is_enrolled();
    let new = match is_enrolled {
        true => replace_keys_alone(handle, call).await?,
        false => replace_keys(handle, call).await?,
    };
    Ok(call.reply(&json!({ "Key": new, "Enrolled": is_enrolled })))
}
