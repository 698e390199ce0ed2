//! Keeps the gossip keys that an enforcing datacenter makes from leaving it.
//!
//! Other datacenters list their keys to whoever has an old one, as an evicted host does. So a
//! rotation under enforcement makes a *local* key, and the WAN pool and the other datacenters get
//! its *twin*. The twin does not reveal the local key. Deriving it takes the authority's secret, so
//! each server can do that by itself, and no client can.
//!
//! Any other key is its own twin, so a federation keeps the keys with which it was set up.
//! A listing shows the keys that each pool really has. A command for either key applies to both.

use std::io;

use quorate_core::wire::{Key, KeyOp};
use quorate_host::random;

use super::parse_key;
use crate::handle::AgentHandle;

/// Makes the new key of a rotation.
pub(crate) fn new_key(handle: &AgentHandle) -> io::Result<Key> {
    if !handle.own_host().enforces_hosts() {
        return Key::new(&random_bytes::<32>()?).map_err(io::Error::other);
    }
    let secret = handle.own_host().authority_secret();
    let secret = secret.ok_or_else(|| io::Error::other("this agent has no server's credential"))?;
    Ok(Key::local(&random_bytes()?, &secret.seed()))
}

fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    random::fill(&mut bytes).map_err(|e| io::Error::other(e.to_string()))?;
    Ok(bytes)
}

fn twin(handle: &AgentHandle, key: &Key) -> Key {
    match handle.own_host().authority_secret() {
        Some(secret) => key.twin(&secret.seed()),
        None => key.clone(),
    }
}

/// An operation as the WAN pool and other datacenters get it.
pub(super) fn outward(handle: &AgentHandle, op: &KeyOp) -> KeyOp {
    op.map(|key| twin(handle, key))
}

/// The LAN key whose twin is `key`, or else `key` itself.
pub(super) fn inward(handle: &AgentHandle, key: &Key) -> Key {
    let ring = handle.keys().get();
    let mut own = ring.iter().flat_map(|ring| ring.keys());
    own.find(|own| twin(handle, own) == *key).unwrap_or(key).clone()
}

/// Whether this server's clients have a key of the WAN pool, which a rotation would take from them.
pub fn shares_key_with_wan(handle: &AgentHandle) -> bool {
    handle.own_host().enforces_hosts()
        && handle.keys().get().is_some_and(|ring| ring.keys().any(|key| twin(handle, key) == *key))
}

/// The keys that this server's WAN pool should have, the primary one first. `None` until it knows
/// whether they are those of a primary datacenter.
pub(super) fn wan_keys(handle: &AgentHandle) -> Option<Vec<Key>> {
    if handle.own_host().is_enrolled() && !handle.datacenters()?.knows_sites() {
        return None;
    } else if let Some(link) = &*handle.federation().link.borrow() {
        return Some(link.keys.iter().filter_map(|text| parse_key(text)).collect());
    }
    let lan = handle.keys().get()?;
    Some(lan.keys().map(|key| twin(handle, key)).collect())
}
