//! Under enforcement, gives a new gossip key to all members without sending it under the old one.
//!
//! An evicted host knows the old key, and may still run and read the network. So the leader tells
//! each member only the ID of the new key. The member fetches the key over TLS, and the leader
//! checks its host token. Gossip names keys only by their stand-ins.
//!
//! An evicted host may have a key of the WAN pool. A server therefore takes no keyring request from
//! that pool, and derives its keys from those of the LAN pool instead.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_catalog::view::{Member, Status, View};
use quorate_core::{
    KeySharing, KeyringReport, Record,
    wire::{Key, KeyOp},
};
use quorate_host::sync::Lock as _;
use store::{access::Caller, manage::ops::FetchGossipKeys};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{KeyringError, key_id, parse_key, pools_in, twins::wan_keys};
use crate::{
    federation::Datacenters,
    handle::AgentHandle,
    pool::node::NodeHandle,
    rpc::{keys::Keys, message::Asked},
};

/// Maximum number of members that fetch a key at the same time.
const MAX_FETCHING: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which a secondary datacenter asks for the keys, and its servers take them.
const SITES_TIMEOUT: Duration = Duration::from_secs(4);

/// Lets the gossip nodes conceal their keys for as long as the cluster enforces host policies.
pub(crate) async fn follow_enforcement(handle: AgentHandle) {
    loop {
        set_sharing(&handle, handle.own_host().enforces_hosts()).await;
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn set_sharing(handle: &AgentHandle, is_enforced: bool) {
    let lan = if is_enforced { KeySharing::Concealed } else { KeySharing::Open };
    let is_fixed = is_enforced || handle.federation().is_linked();
    let far = if is_fixed { KeySharing::Fixed } else { KeySharing::Open };
    let wan = handle.datacenters().map(|wan| (wan.node(), far));
    for (pool, sharing) in [(handle.node(), lan)].into_iter().chain(wan) {
        pool.changes().jobs().run(move |node, _| node.set_key_sharing(sharing)).await;
    }
}

/// Installs `key` in the LAN pool: on this server, which must lead, and then on each live member.
pub(super) async fn install(handle: &AgentHandle, key: &Key) -> Result<(), KeyringError> {
    handle.node().change_own_keyring(KeyOp::Install(key.clone())).await?;
    let members = others(&handle.view(), |_| true);
    prompt(handle, members, key).await.map_err(|names| {
        KeyringError::Incomplete(format!(
            "these members have not fetched the new gossip key from the leader: {names}; see \
             'quorate doctor', or remove them with 'force-leave -evict'"
        ))
    })
}

/// Lets all live servers of this datacenter copy their LAN keys to the WAN pool.
///
/// # Errors
/// Fails if one of them does not confirm that.
pub async fn update_own_wan(handle: &AgentHandle) -> Result<(), KeyringError> {
    let primary = handle.keys().get().and_then(|ring| ring.keys().next().cloned());
    let Some(primary) = primary else { return Ok(()) };
    copy_to_wan(handle).await;
    let servers = others(&handle.view(), |m| m.record.role.is_server());
    let prompted = prompt(handle, servers, &primary).await;
    prompted.map_err(|names| KeyringError::Incomplete(format!("no confirmation from {names}")))
}

/// Runs [`update_own_wan`] here and in the `remote` datacenters. Each datacenter answers for its
/// own servers, because an evicted host could add a server to the WAN pool that never confirms.
pub(super) async fn update_wan(
    handle: &AgentHandle,
    caller: &Caller,
    remote: &[String],
) -> Result<(), KeyringError> {
    // A server of this datacenter that misses the prompt follows by itself.
    let _ = update_own_wan(handle).await;
    for name in remote {
        let caller = handle.access().elsewhere(caller).await;
        // Version 0.6 ignores the parameter, and refuses the empty body.
        let target = format!("/v1/operator/keyring?dc={name}&copy-to-wan");
        let asked = Asked::http_as(&caller, "POST".into(), target, Bytes::new());
        let reply = handle.federation().pass(&caller, name, asked).await;
        if let Err(e) = reply.map_err(KeyringError::from).and_then(pools_in) {
            return Err(KeyringError::Incomplete(format!(
                "{name} has not updated its keys in the WAN pool: {e} (its servers need version \
                 0.7; if they are gone for good, remove them with 'force-leave')"
            )));
        }
    }
    Ok(())
}

/// Gives the secure secondary datacenters that answer some time to fetch the keys of the WAN pool,
/// so that the next step of a rotation loses no gossip. The others catch up later.
pub(super) async fn await_sites(handle: &AgentHandle, wan: &Datacenters) {
    let silent = wan.silent(handle.info.label.as_str());
    if !wan.answered().iter().any(|name| wan.is_site(name) && !silent.contains(name)) {
        return;
    }
    let is_uniform = |report: Box<KeyringReport>| {
        report.primary.len() == 1 && report.keys.iter().all(|(_, count)| *count == report.members)
    };
    let wait = async {
        while !wan.node().keyring(KeyOp::List).await.is_ok_and(is_uniform) {
            sleep(POLL_INTERVAL / 4).await;
        }
    };
    let _ = timeout(SITES_TIMEOUT, wait).await;
}

/// The chosen live members, except this agent.
fn others(view: &View, is_chosen: impl Fn(&Member) -> bool) -> Vec<Arc<Record>> {
    let live = view.members().filter(|m| m.status == Status::Alive && is_chosen(m));
    live.filter(|m| m.record.id != view.local_id).map(|m| Arc::clone(&m.record)).collect()
}

/// Makes the `members` run [`answer_prompt`]. The error names some that lack `key` afterwards.
async fn prompt(handle: &AgentHandle, members: Vec<Arc<Record>>, key: &Key) -> Result<(), String> {
    let ask = handle.own_host().key_prompt.locked().clone();
    let mut lacking = BTreeSet::from_iter(members.iter().map(|record| record.name.to_string()));
    let mut waiting = members.into_iter();
    let mut asked = JoinSet::new();
    loop {
        while asked.len() < MAX_FETCHING
            && let Some((ask, record)) = ask.as_ref().zip(waiting.next())
        {
            let has_key = ask(record.id, record.addr, key_id(key));
            asked.spawn(async move { (has_key.await, record) });
        }
        let Some(answer) = asked.join_next().await else { break };
        if let Ok((true, record)) = answer {
            lacking.remove(record.name.as_str());
        }
    }
    if lacking.is_empty() {
        return Ok(());
    }
    Err(Vec::from_iter(lacking.into_iter().take(10)).join(", "))
}

/// Fetches the key with this ID from the leader, unless this agent has it, and updates the WAN
/// pool. Returns whether the agent has the key now. Anybody may prompt this, because the leader
/// alone decides what is installed.
pub(crate) async fn answer_prompt(handle: &AgentHandle, id: u32) -> bool {
    let Some(ring) = handle.keys().get() else { return false };
    let has_key = ring.keys().any(|key| key_id(key) == id) || fetch(handle, id).await.is_some();
    if has_key {
        copy_to_wan(handle).await;
    }
    has_key
}

async fn fetch(handle: &AgentHandle, id: u32) -> Option<()> {
    // An agent that has not heard of enforcement yet would list the key to others.
    if !handle.own_host().enforces_hosts() {
        return None;
    }
    set_sharing(handle, true).await;
    let texts = handle.leader().run(&Caller::Anybody, FetchGossipKeys {}).await.ok()?.ok()?;
    let mut keys = texts.iter().filter_map(|text| parse_key(text));
    let key = keys.find(|key| key_id(key) == id)?;
    handle.node().change_own_keyring(KeyOp::Install(key)).await.ok()
}

/// Gives this server's WAN pool exactly the twins of its LAN keys.
pub(crate) async fn copy_to_wan(handle: &AgentHandle) {
    let Some(wan) = handle.datacenters() else { return };
    let Some(keys) = wan_keys(handle) else { return };
    if handle.federation().is_linked() {
        // The pool must not list a key of the primary to whoever has an older one.
        set_sharing(handle, handle.own_host().enforces_hosts()).await;
    }
    replace_keys(wan.node(), wan.keys(), &keys).await;
}

/// Keeps the keys of this server's WAN pool up to date.
pub(crate) async fn follow_lan_keys(handle: AgentHandle) {
    // A new server may learn the authority's secret just before the others join its WAN pool.
    let mut credentials = handle.own_host().signing.credentials.subscribe();
    loop {
        if is_wan_outdated(&handle) {
            copy_to_wan(&handle).await;
        }
        let _ = timeout(POLL_INTERVAL, credentials.changed()).await;
    }
}

/// Whether the WAN pool has missed a rotation, as it does while its port is closed, or still
/// accepts an evicted host's key. Under enforcement it has no other source of keys, so each
/// difference counts.
fn is_wan_outdated(handle: &AgentHandle) -> bool {
    let own = handle.datacenters().and_then(|wan| wan.keys().get());
    let Some((own, due)) = own.zip(wan_keys(handle)) else { return false };
    if handle.own_host().enforces_hosts() || handle.federation().is_linked() {
        return own.keys().ne(&due);
    }
    let extra = BTreeSet::from_iter(own.keys().filter(|key| !due.contains(key)).map(key_id));
    let is_exposed =
        || handle.access().with_book(|acls| !acls.revoked().key_holders(&extra).is_empty());
    due.iter().all(|key| key.id() != own.primary()) || !extra.is_empty() && is_exposed()
}

/// Replaces the keys in this agent's keyring. The old keys go at once, because whoever still uses
/// them may have been evicted. Other returning hosts ask a server, too.
pub(crate) async fn replace_keys(node: &NodeHandle, current: &Keys, new: &[Key]) {
    let Some(ring) = current.get() else { return };
    let old: Vec<Key> = ring.keys().filter(|key| !new.contains(key)).cloned().collect();
    let removals = || old.iter().cloned().map(KeyOp::Remove);
    let installs = new.iter().cloned().map(KeyOp::Install);
    let switch = new.first().cloned().map(KeyOp::Use);
    // The first removals make room in the keyring. The old primary key can be removed only after
    // the switch.
    for op in removals().chain(installs).chain(switch).chain(removals()) {
        let _ = node.change_own_keyring(op).await;
    }
}
