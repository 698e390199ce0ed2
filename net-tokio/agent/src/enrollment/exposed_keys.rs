//! Drops a gossip key that an evicted host knows, if this agent has missed its removal.
//!
//! A rotation removes the old key only from live members. A member that counts as failed at that
//! step has both keys, so it works as usual, but the evicted host could go on talking to it.
//!
//! The key must stay while other members encrypt with it. A server loses it only after all live
//! members have switched, so this agent waits until a server lacks it.

use std::{collections::BTreeSet, time::Duration};

use quorate_catalog::lead;
use quorate_core::wire::{Key, KeyOp};
use quorate_host::random;
use store::manage::HostRequest;
use tokio::time::sleep;

use super::{client, servers_to_ask};
use crate::{
    handle::AgentHandle,
    keyring::{key_id, parse_key},
    rpc::enroll::Candidate,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Longest random delay of a request, because during an eviction all agents have such a key.
const MAX_DELAY_MS: u32 = 30_000;

/// Asks the servers for their keys for as long as this agent has an exposed spare key.
pub(super) async fn drop_exposed(handle: AgentHandle, host: HostRequest, configured: Vec<String>) {
    let Some(tls) = handle.keys().tls() else { return };
    let name = tls.server_name(handle.info.label.as_str());
    let agent = Some(handle.info.id);
    let mut turn = 0_usize;
    loop {
        sleep(CHECK_INTERVAL).await;
        if exposed(&handle).is_empty() {
            continue;
        }
        let delay = random::u32().unwrap_or(0) % MAX_DELAY_MS;
        sleep(Duration::from_millis(delay.into())).await;
        // Listed before the request, because the answer says nothing about a later key.
        let spare = exposed(&handle);
        let mut servers = servers_to_ask(&handle, &configured);
        if spare.is_empty() || servers.is_empty() {
            continue;
        }
        // The servers take turns, because one of them may have missed the removal, too.
        turn = (turn + 1) % servers.len();
        servers.rotate_left(turn);
        let cluster = lead::cluster(&handle.view());
        let candidate = Candidate { cluster, agent, ..Candidate::new(host.clone()) };
        let answer = client::request_grant((&tls.certificates, &name), &servers, candidate).await;
        if let Ok(admission) = answer {
            drop_missing(&handle, spare, &admission.grant.keys).await;
        }
    }
}

/// This agent's keys that an evicted host or everybody knows, except the primary key.
fn exposed(handle: &AgentHandle) -> Vec<Key> {
    let Some(ring) = handle.keys().get() else { return Vec::new() };
    let is_exposed = |key: &&Key| {
        let id = BTreeSet::from([key_id(key)]);
        key.is_none()
            || handle.access().with_book(|acls| !acls.revoked().key_holders(&id).is_empty())
    };
    ring.keys().skip(1).filter(is_exposed).cloned().collect()
}

/// Removes the `spare` keys that a server has not `granted`. A server with another primary key
/// proves nothing, because it may have missed a rotation.
async fn drop_missing(handle: &AgentHandle, spare: Vec<Key>, granted: &[String]) {
    let theirs = Vec::from_iter(granted.iter().filter_map(|text| parse_key(text)));
    let primary = handle.keys().get().map(|ring| ring.primary());
    if theirs.first().map(Key::id) != primary {
        return;
    }
    for key in spare {
        if !theirs.contains(&key)
            && handle.node().change_own_keyring(KeyOp::Remove(key)).await.is_ok()
        {
            tracing::info!("this agent has dropped a gossip key that an evicted host knows");
        }
    }
}
