//! Lists and changes the gossip keys in the LAN pool, the WAN pool and the other datacenters.
//!
//! `delivery` keeps the keys out of gossip in a cluster that enforces host policies, and `twins`
//! keeps them out of the other datacenters. A secure secondary datacenter takes no part: its LAN
//! keys are its own, and it fetches those of the WAN pool from the primary.

mod delivery;
mod twins;

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_base::text::key_bytes;
use quorate_core::{
    KeyringReport,
    wire::{Key, KeyOp},
};
use serde_json::{Value, json};
use store::{access::Caller, client::REQUEST_TIMEOUT, manage::ops::Rotation};

use crate::{
    federation::Datacenters,
    handle::AgentHandle,
    pool::node::{NodeHandle, RequestError},
    rpc::message::{Asked, Replied},
    store_error::StoreError,
};
pub use delivery::update_own_wan;
pub(crate) use delivery::{
    answer_prompt, copy_to_wan, follow_enforcement, follow_lan_keys, replace_keys,
};
pub(crate) use twins::new_key;
pub use twins::shares_key_with_wan;

/// The pools that an operation covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The LAN pool of this datacenter.
    Lan,
    /// All pools.
    All,
    /// Like `All`, but under enforcement a listing leaves out the WAN pool, where an evicted host
    /// could delay the listing or add keys to it.
    Trusted,
}

/// Why an operation on the keyrings has failed.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// This agent's gossip node has refused the operation.
    #[error(transparent)]
    Node(#[from] RequestError),
    /// No server has answered.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The operation is unsafe now, or some members have not carried it out.
    #[error("{0}")]
    Incomplete(String),
}

/// What one gossip pool has answered.
#[derive(Debug)]
pub enum PoolReport {
    /// A pool of which this agent is a member.
    Own {
        /// Whether it is the WAN pool.
        is_wan: bool,
        /// The answers of its members.
        report: Box<KeyringReport>,
    },
    /// A pool in the JSON of the HTTP API, from the server that has asked its members.
    Remote(Value),
    /// A datacenter that has not answered.
    Failed {
        /// The name of the datacenter.
        datacenter: String,
        /// The error.
        why: String,
    },
}

impl PoolReport {
    /// Replaces the twins in the report by their local keys.
    pub(crate) fn inward(mut self, handle: &AgentHandle) -> Self {
        let rename = |text: String| match parse_key(&text) {
            Some(key) => STANDARD.encode(twins::inward(handle, &key).reveal()),
            None => text,
        };
        match &mut self {
            Self::Own { report, .. } => {
                for (key, _) in report.keys.iter_mut().chain(&mut report.primary) {
                    *key = twins::inward(handle, key);
                }
            }
            Self::Remote(pool) => {
                for field in ["Keys", "PrimaryKeys"] {
                    if let Some(Value::Object(counts)) = pool.get_mut(field) {
                        let listed = std::mem::take(counts).into_iter();
                        *counts = listed.map(|(text, count)| (rename(text), count)).collect();
                    }
                }
            }
            Self::Failed { .. } => {}
        }
        self
    }

    /// The keys that some member has installed.
    pub(crate) fn installed(&self) -> Vec<Key> {
        match self {
            Self::Own { report, .. } => report.keys.iter().map(|(key, _)| key.clone()).collect(),
            Self::Remote(pool) => parse_keys(&pool["Keys"]),
            Self::Failed { .. } => Vec::new(),
        }
    }

    /// The keys with which some member encrypts.
    pub(crate) fn primary(&self) -> Vec<Key> {
        match self {
            Self::Own { report, .. } => report.primary.iter().map(|(key, _)| key.clone()).collect(),
            Self::Remote(pool) => parse_keys(&pool["PrimaryKeys"]),
            Self::Failed { .. } => Vec::new(),
        }
    }
}

fn parse_keys(counts: &Value) -> Vec<Key> {
    let texts = counts.as_object().into_iter().flat_map(|counts| counts.keys());
    texts.filter_map(|text| parse_key(text)).collect()
}

pub(crate) fn parse_key(text: &str) -> Option<Key> {
    Key::new(&key_bytes(text).ok()?).ok()
}

/// The WAN pool, unless its keys are those of a primary datacenter.
fn own_wan(handle: &AgentHandle) -> Option<&Arc<Datacenters>> {
    if handle.federation().is_linked() { None } else { handle.datacenters() }
}

/// The IDs of this datacenter's gossip keys that this agent accepts, in either pool.
pub fn gossip_key_ids(handle: &AgentHandle) -> BTreeSet<u32> {
    let wan = own_wan(handle).and_then(|wan| wan.keys().get());
    let rings = [handle.keys().get(), wan];
    let keys = rings.iter().flatten().flat_map(|ring| ring.keys());
    keys.map(key_id).collect()
}

pub(crate) fn key_id(key: &Key) -> u32 {
    u32::from_be_bytes(key.id().0)
}

/// Runs an operation in this agent's pools, and in the datacenters that it knows. Other datacenters
/// check the token of `caller`.
///
/// # Errors
/// Fails if a change has not reached all live members. A listing reports such members instead.
pub async fn run(
    handle: &AgentHandle,
    caller: &Caller,
    op: &KeyOp,
    scope: Scope,
) -> Result<Vec<PoolReport>, KeyringError> {
    let op = &op.map(|key| twins::inward(handle, key));
    let all = if scope == Scope::Lan { None } else { own_wan(handle) };
    let mut others = Vec::new();
    if let Some(all) = all {
        let names = all.by_distance().await.into_iter().skip(1).map(|d| d.name);
        others.extend(names.filter(|name| !all.is_site(name)));
    }
    let wan = all.map(|all| all.node());
    let is_enforced = handle.own_host().enforces_hosts();
    delivery::set_sharing(handle, is_enforced).await;
    if is_enforced && let Some(reply) = delegate(handle, caller, op, scope).await? {
        return pools_in(reply);
    }
    if scope != Scope::Lan && can_split(op) {
        check_wan_membership(handle).await?;
    }
    if !is_enforced {
        return run_in(handle, caller, op, wan, others).await;
    }
    if let Some(all) = all {
        drop_made_up(handle, all, &mut others).await;
    }
    match op {
        KeyOp::List if scope == Scope::All => return run_in(handle, caller, op, wan, others).await,
        KeyOp::List => return run_in(handle, caller, op, None, others).await,
        KeyOp::Install(key) => delivery::install(handle, key).await?,
        // A server that has missed the previous step would be cut off from the WAN pool.
        KeyOp::Use(_) | KeyOp::Remove(_) => delivery::update_wan(handle, caller, &others).await?,
    }
    let pools = run_in(handle, caller, op, None, others.clone()).await?;
    delivery::update_wan(handle, caller, &others).await?;
    if let Some(all) = all
        && !matches!(op, KeyOp::Remove(_))
    {
        delivery::await_sites(handle, all).await;
    }
    Ok(pools)
}

/// Whether members that miss this operation may be left without a key in common with the others.
const fn can_split(op: &KeyOp) -> bool {
    matches!(op, KeyOp::Use(_) | KeyOp::Remove(_))
}

/// Fails if this enrolled agent is outside the WAN pool of a federation. It would change only the
/// LAN keys, and the other servers would copy them to the WAN pool, where nobody else has them.
async fn check_wan_membership(handle: &AgentHandle) -> Result<(), KeyringError> {
    if handle.own_host().is_enrolled()
        && handle.datacenters().is_none()
        && !handle.federation().is_linked()
        && handle.federation().has_federated_server().await
    {
        return Err(KeyringError::Incomplete(format!(
            "this would cut off other datacenters, because {} is not in the WAN pool; give it a \
             free 'ports.serf_wan', or use another server (if it leads, run 'operator raft \
             transfer-leader')",
            handle.info.name
        )));
    }
    Ok(())
}

/// Leaves out the datacenters that have never answered this server or a leader. If the Raft log
/// cannot tell, all stay, so that a change fails instead of locking out one that is down.
async fn drop_made_up(handle: &AgentHandle, wan: &Datacenters, names: &mut Vec<String>) {
    if names.iter().all(|name| wan.has_answered(name)) {
        return;
    }
    let entries = handle.local_server().own_entries(Rotation::KEY, true, REQUEST_TIMEOUT).await;
    let Some(entries) = entries else { return };
    let entry = entries.iter().find(|(key, _)| **key == *Rotation::KEY);
    wan.set_recorded(Rotation::of(entry.map(|(_, entry)| entry)).datacenters);
    names.retain(|name| wan.has_answered(name));
}

/// Passes the operation on, if this agent cannot run it under enforcement: members obey only
/// servers, and fetch keys only from the leader. A change of all pools needs the leader, too,
/// because a follower that has just started may not know all datacenters.
async fn delegate(
    handle: &AgentHandle,
    caller: &Caller,
    op: &KeyOp,
    scope: Scope,
) -> Result<Option<Replied>, StoreError> {
    let own = handle.info.label.as_str();
    let asked = request(caller, op, (scope == Scope::Lan).then_some(own));
    match op {
        _ if !handle.info.role.is_server() => {
            handle.federation().pass_to_own_server(caller, asked, None).await.map(Some)
        }
        KeyOp::Install(_) => handle.leader().pass_to_leader(caller, asked).await,
        KeyOp::Use(_) | KeyOp::Remove(_) if scope == Scope::All => {
            handle.leader().pass_to_leader(caller, asked).await
        }
        KeyOp::List | KeyOp::Use(_) | KeyOp::Remove(_) => Ok(None),
    }
}

/// Runs an operation in the LAN pool, in the `wan` pool, and in the datacenters `others`.
async fn run_in(
    handle: &AgentHandle,
    caller: &Caller,
    op: &KeyOp,
    wan: Option<&NodeHandle>,
    others: Vec<String>,
) -> Result<Vec<PoolReport>, KeyringError> {
    let is_list = matches!(op, KeyOp::List);
    if can_split(op) {
        keep_together(handle, caller, &others, &twins::outward(handle, op)).await?;
    }
    let mut pools = Vec::new();
    let mut problems = Vec::new();
    let nodes = [(false, handle.node())].into_iter().chain(wan.map(|node| (true, node)));
    for (wan, node) in nodes {
        let op = if wan { twins::outward(handle, op) } else { op.clone() };
        if wan && let KeyOp::Use(key) = &op {
            // Install the key in the WAN pool first, which lacks it if it was installed through a
            // server outside that pool.
            let _ = node.keyring(KeyOp::Install(key.clone())).await;
        }
        let report = node.keyring(op.clone()).await;
        // Without another datacenter, a failure in the WAN pool does not matter.
        if wan && others.is_empty() && (!is_list || report.is_err()) {
            continue;
        }
        let report = report?;
        if !report.is_complete() {
            problems.push(report.to_string());
            // If the LAN pool could not switch or drop the key, stop before the WAN pool and the
            // other datacenters do.
            if !wan && can_split(&op) {
                return Err(KeyringError::Incomplete(problems.join("; ")));
            }
        }
        let place = if wan { 0 } else { pools.len() };
        pools.insert(place, PoolReport::Own { is_wan: wan, report });
    }
    for datacenter in others {
        match forward(handle, caller, op, Some(&datacenter)).await {
            Ok(more) => pools.extend(more),
            Err(e) => {
                problems.push(format!("{datacenter}: {e}"));
                pools.push(PoolReport::Failed { datacenter, why: e.to_string() });
            }
        }
    }
    if is_list || problems.is_empty() {
        return Ok(pools);
    }
    Err(KeyringError::Incomplete(problems.join("; ")))
}

/// Refuses a keyring change that would leave another datacenter without a gossip key in common with
/// this one.
async fn keep_together(
    handle: &AgentHandle,
    caller: &Caller,
    others: &[String],
    op: &KeyOp,
) -> Result<(), KeyringError> {
    let mut split = Vec::new();
    for datacenter in others {
        match (forward(handle, caller, &KeyOp::List, Some(datacenter)).await, op) {
            (Err(e), _) => split.push(format!("{datacenter}: {e}")),
            (Ok(pools), KeyOp::Use(key)) if !pools.iter().any(|p| p.installed().contains(key)) => {
                split.push(format!("{datacenter} does not have this key; install it again"));
            }
            (Ok(pools), KeyOp::Remove(key)) if pools.iter().any(|p| p.primary().contains(key)) => {
                split.push(format!("{datacenter} still uses this key"));
            }
            (Ok(_), _) => {}
        }
    }
    if split.is_empty() {
        return Ok(());
    }
    Err(KeyringError::Incomplete(format!(
        "nothing was changed, because this would cut off other datacenters: {} (if one is gone for \
         good, first remove its servers with 'force-leave')",
        split.join("; ")
    )))
}

/// Lets a server of `datacenter` run the operation in its LAN pool. Without a datacenter, a local
/// server runs it everywhere. Servers of all versions take that as a request of their HTTP API.
pub(crate) async fn forward(
    handle: &AgentHandle,
    caller: &Caller,
    op: &KeyOp,
    datacenter: Option<&str>,
) -> Result<Vec<PoolReport>, KeyringError> {
    let there = datacenter.unwrap_or(handle.info.label.as_str());
    let asked = request(caller, &twins::outward(handle, op), datacenter);
    pools_in(handle.pass_as(caller, there, asked).await?)
}

/// The HTTP request for an operation in the LAN pool of `datacenter`, or else in all pools.
fn request(caller: &Caller, op: &KeyOp, datacenter: Option<&str>) -> Asked {
    let (method, key) = match op {
        KeyOp::List => ("GET", None),
        KeyOp::Install(key) => ("POST", Some(key)),
        KeyOp::Use(key) => ("PUT", Some(key)),
        KeyOp::Remove(key) => ("DELETE", Some(key)),
    };
    let body = key.map(|key| json!({ "Key": STANDARD.encode(key.reveal()) }).to_string());
    let query = datacenter.map(|name| format!("?dc={name}")).unwrap_or_default();
    let target = format!("/v1/operator/keyring{query}");
    Asked::http_as(caller, method.into(), target, body.unwrap_or_default().into())
}

fn pools_in(reply: Replied) -> Result<Vec<PoolReport>, KeyringError> {
    let why = match reply {
        Replied::Http { status: 200..300, body, .. } => {
            let pools: Vec<Value> = serde_json::from_slice(&body).unwrap_or_default();
            return Ok(pools.into_iter().map(PoolReport::Remote).collect());
        }
        Replied::Http { body, .. } => String::from_utf8_lossy(&body).into_owned(),
        _ => "another datacenter has answered something else".into(),
    };
    Err(KeyringError::Incomplete(why))
}
