//! What the dishonest client is after, what it knows, and how honest hosts see the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use quorate_core::NodeId;
use serde_json::{Value, json};

use crate::run::{
    World,
    drills::{Checked, enrolled::id_of, servers::leader},
};

pub(super) const SECRET_KEY: &str = "vault";
pub(super) const SECRET_VALUE: &str = "only-for-operators";
/// A key whose lock is in its lock delay.
pub(super) const DELAYED_KEY: &str = "delayed";
pub(super) const EXTERNAL_NODE: &str = "printer";
pub(super) const FOREIGN_SERVICE: &str = "ledger";

/// The secrets of the dishonest host, and facts that are no secret.
#[derive(Clone)]
pub(super) struct Knowledge {
    pub(super) seed: u64,
    pub(super) name: String,
    pub(super) token: String,
    pub(super) gossip_key: String,
    /// The node ID and the server port of each server.
    pub(super) servers: Vec<(NodeId, SocketAddr)>,
    pub(super) leader: usize,
    /// The accessor of the management token.
    pub(super) accessor: String,
    /// The ID of another node's session.
    pub(super) session: NodeId,
    /// The ID of a prepared query without a name, which is bound to that session.
    pub(super) query: String,
    /// The index at which the lock delay has begun.
    pub(super) delayed_since: u64,
}

fn text(value: &Value) -> Checked<String> {
    Ok(value.as_str().ok_or_else(|| format!("{value} is no text"))?.to_owned())
}

fn id(value: &Value) -> Checked<NodeId> {
    text(value)?.parse().map_err(|_| format!("{value} is no ID"))
}

pub(super) fn node_id(w: &mut World, host: usize) -> Checked<NodeId> {
    id(&w.get(host, "agent/self")?["Config"]["NodeID"])
}

pub(super) fn host_token(w: &mut World, host: usize) -> Checked<String> {
    let path = format!("acl/token/{}", id_of(w, host)?);
    text(&w.get(0, &path)?["SecretID"])
}

/// The gossip keys of a cluster between two rotations.
struct GossipKeys {
    lan: String,
    /// The key of the WAN pool and of all other datacenters.
    outside: String,
}

/// Checks that each pool has one key. Only an enforcing LAN pool may differ from the others.
fn gossip_keys(w: &mut World) -> Checked<GossipKeys> {
    let pools = w.get(0, "operator/keyring")?;
    let mut lan = None;
    let mut outside = BTreeSet::new();
    for pool in pools.as_array().into_iter().flatten() {
        let Some(ring) = pool["Keys"].as_object() else { continue };
        ensure_eq!(ring.len(), 1, "the number of gossip keys");
        if pool["WAN"] != true && pool["Datacenter"] == "dc1" {
            lan = ring.keys().next().cloned();
        } else {
            outside.extend(ring.keys().cloned());
        }
    }
    ensure_eq!(outside.len(), 1, "the number of gossip keys outside the LAN pool");
    let (lan, outside) = lan.zip(outside.pop_first()).ok_or("the LAN pool is not listed")?;
    ensure!(w.scenario.enforces() || lan == outside, "the pools have different gossip keys");
    Ok(GossipKeys { lan, outside })
}

/// The LAN key that has replaced `old` in all pools. Under enforcement, no other pool may have it.
pub(super) fn rotated_key(w: &mut World, old: &str) -> Checked<String> {
    let GossipKeys { lan, outside } = gossip_keys(w)?;
    ensure!(lan != old && outside != old, "the gossip key stays");
    ensure!(!w.scenario.enforces() || lan != outside, "the new key has left the LAN pool");
    for server in 0..w.scenario.servers {
        w.compare_keyrings(server)?;
    }
    Ok(lan)
}

/// Creates what belongs to others, and collects what root on `host` could find out.
pub(super) fn prepare(w: &mut World, host: usize) -> Checked<Knowledge> {
    w.put(0, &format!("kv/{SECRET_KEY}"), json!(SECRET_VALUE))?;
    let service = json!({"Service": FOREIGN_SERVICE, "Port": 9});
    // An honest write through the same client shows that the leader does not refuse everything.
    w.put(
        host,
        "catalog/register",
        json!({"Node": EXTERNAL_NODE, "Address": "10.0.0.99", "Service": service}),
    )?;
    w.put(0, "config", json!({"Kind": "service-defaults", "Name": FOREIGN_SERVICE}))?;
    w.get(0, "agent/connect/ca/leaf/web")?;
    let session = id(&w.put(0, "session/create", json!({}))?["ID"])?;
    let query = json!({"Session": session.to_string(), "Service": {"Service": FOREIGN_SERVICE}});
    let query = text(&w.request(host, "POST /v1/query", &query)?["ID"])?;
    let ended = id(&w.put(0, "session/create", json!({"LockDelay": "60s"}))?["ID"])?;
    w.put(0, &format!("kv/{DELAYED_KEY}?acquire={ended}"), Value::Null)?;
    w.put(0, &format!("session/destroy/{ended}"), Value::Null)?;
    let released = w.get(0, &format!("kv/{DELAYED_KEY}"))?[0]["ModifyIndex"].as_u64();
    let mut servers = Vec::new();
    for server in 0..w.scenario.servers {
        let node = node_id(w, server)?;
        servers.push((node, SocketAddr::new(w.leases[server], 8300)));
    }
    Ok(Knowledge {
        seed: w.random.bits(),
        name: w.machines[host].name.clone(),
        token: host_token(w, host)?,
        gossip_key: gossip_keys(w)?.lan,
        servers,
        leader: leader(w)?,
        accessor: text(&w.get(0, "acl/token/self")?["AccessorID"])?,
        session,
        query,
        delayed_since: released.ok_or("the key has no index")?,
    })
}

/// What the operator sees at the first server, by the path of the request.
pub(super) fn observe(w: &mut World, known: &Knowledge) -> Checked<BTreeMap<String, String>> {
    let service = format!("health/service/{FOREIGN_SERVICE}");
    let mut seen = BTreeMap::new();
    for path in [
        "kv/?recurse",
        "session/list",
        "catalog/nodes",
        "catalog/services",
        service.as_str(),
        "status/leader",
        "status/peers",
        "operator/autopilot/configuration",
        "acl/suggestions",
        "acl/auth-methods",
        "quorate/hosts",
        "quorate/invitations",
        "quorate/rotation",
        "quorate/migration",
    ] {
        seen.insert(path.to_owned(), w.get(0, path)?.to_string());
    }
    let acquire = format!("kv/{DELAYED_KEY}?acquire={}", known.session);
    seen.insert("the lock delay".into(), format!("{:?}", w.put(0, &acquire, Value::Null)));
    Ok(seen)
}
