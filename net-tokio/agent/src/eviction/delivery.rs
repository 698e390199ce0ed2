//! Gives a new gossip key to all members, without sending it under the old one.
//!
//! An evicted host knows the old key, and may still run and read the network. So the leader tells
//! each member only the ID of the new key. The member fetches the key over TLS, and the leader
//! checks its host token. The leader then switches to the new key first, so that the remaining
//! keyring requests, which name the key, are encrypted with it.
//!
//! This hides the key only from a host that listens. Whoever has one key of a pool can ask its
//! members for their other keys. The WAN pool therefore never has the old key and the new one at
//! the same time, but the LAN pool must.

use std::{collections::BTreeSet, sync::Arc};

use quorate_base::text::key_bytes;
use quorate_catalog::view::{Member, Status};
use quorate_core::{
    Command,
    wire::{Key, KeyOp},
};
use quorate_host::sync::Lock as _;
use store::{access::Caller, manage::ops::FetchGossipKeys};
use tokio::task::JoinSet;

use crate::{
    handle::AgentHandle,
    keyring::{KeyringError, key_id},
};

/// Maximum number of members that fetch a key at the same time.
const MAX_FETCHING: usize = 64;

/// Installs `key` in the LAN pool: on this server, and then on each live member.
pub(super) async fn install(handle: &AgentHandle, key: &Key) -> Result<(), KeyringError> {
    handle.node().change_own_keyring(KeyOp::Install(key.clone())).await?;
    let lacking = prompt(handle, key, |_| true).await;
    if lacking.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(lacking.into_iter().take(10)).join(", ");
    Err(KeyringError::Incomplete(format!(
        "these members have not fetched the new gossip key from the leader: {names}; see 'quorate \
         doctor', or remove them with 'force-leave -evict'"
    )))
}

/// Lets all servers move their WAN pool to `key`, once their LAN pool encrypts with it. A server
/// that misses this follows by itself when the old key is gone.
pub(super) async fn switch_wan(handle: &AgentHandle, key: &Key) {
    keep_only_in_wan(handle, key.clone()).await;
    prompt(handle, key, |m| m.record.role.is_server()).await;
}

/// Asks the chosen live members to fetch `key`. Returns the names of those that lack it afterwards.
async fn prompt(
    handle: &AgentHandle,
    key: &Key,
    is_chosen: fn(&Member) -> bool,
) -> BTreeSet<String> {
    let ask = handle.store().host.key_prompt.locked().clone();
    let members = {
        let view = handle.view();
        let live = view.members().filter(|m| m.status == Status::Alive && is_chosen(m));
        Vec::from_iter(live.filter(|m| m.record.id != view.local_id).map(|m| Arc::clone(&m.record)))
    };
    let mut lacking = BTreeSet::from_iter(members.iter().map(|record| record.name.to_string()));
    let Some(ask) = ask else { return lacking };
    let mut waiting = members.into_iter();
    let mut asked = JoinSet::new();
    loop {
        while asked.len() < MAX_FETCHING
            && let Some(record) = waiting.next()
        {
            let has_key = ask(record.id, record.addr, key_id(key));
            asked.spawn(async move { (has_key.await, record) });
        }
        let Some(answer) = asked.join_next().await else { return lacking };
        if let Ok((true, record)) = answer {
            lacking.remove(record.name.as_str());
        }
    }
}

/// Fetches the key with this ID from the leader, unless this agent has it. Returns whether it has
/// the key now. Anybody may prompt this, because the leader alone decides what is installed.
pub(crate) async fn fetch_key(handle: &AgentHandle, id: u32) -> bool {
    let Some(ring) = handle.store().keys().get() else { return false };
    let own = Vec::from_iter(ring.keys().cloned());
    if let Some(at) = own.iter().position(|key| key_id(key) == id) {
        if at == 0 && handle.access().with_book(|acls| acls.enforces_hosts()) {
            keep_only_in_wan(handle, own[0].clone()).await;
        }
        return true;
    }
    let Ok(Ok(texts)) = handle.store().run(&Caller::Anybody, FetchGossipKeys {}).await else {
        return false;
    };
    let found = texts
        .iter()
        .filter_map(|text| Key::new(&key_bytes(text).ok()?).ok())
        .find(|key| key_id(key) == id);
    let Some(key) = found else { return false };
    handle.node().change_own_keyring(KeyOp::Install(key)).await.is_ok()
}

/// Makes `key` the only key of this server's WAN pool, with no request answered in between.
pub(crate) async fn keep_only_in_wan(handle: &AgentHandle, key: Key) {
    let Some(wan) = handle.datacenters() else { return };
    let replace = move |node: &mut quorate_core::Node, now| {
        let all = node.keyring().into_iter().flat_map(|ring| ring.keys());
        let old = Vec::from_iter(all.filter(|old| **old != key).cloned());
        // The first removals make room. The old primary key can go only after the switch, so some
        // removals fail in each round.
        for old in &old {
            let _ = node.discard_key(now, old);
        }
        let _ = node.command(now, Command::InstallKey(key.clone()));
        let _ = node.command(now, Command::UseKey(key));
        for old in &old {
            let _ = node.discard_key(now, old);
        }
    };
    wan.node().changes().jobs().run(replace).await;
}
