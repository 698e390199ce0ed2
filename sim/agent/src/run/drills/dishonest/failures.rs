//! What keeps working while a client reports all other hosts as failed, also after its eviction.

use std::{collections::BTreeMap, net::SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_catalog::doctor::FindingId;
use quorate_core::wire::{Key, Keyring};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{
    KEYRING_FILE,
    accuser::{self, Tactic},
    finish,
    gossip::{evict, only_key},
    replace, start,
    targets::{self, EXTERNAL_NODE},
};
use crate::run::{
    World,
    drills::{Checked, guests::ALIVE},
};

/// For five seconds, checks that the hosts before the `liar` have the same `leader` and can write.
fn keep_serving(w: &mut World, liar: usize, leader: &Value) -> Checked {
    for _ in 0..10 {
        w.pass(500)?;
        for at in 0..liar {
            ensure_eq!(w.get(at, "status/leader")?, *leader, "the leader at n{}", at + 1);
            w.put(at, "kv/ready", Value::Null)?;
        }
    }
    Ok(())
}

/// How often the host `at` has listed the host `victim` as failed.
fn failures(w: &World, at: usize, victim: usize) -> usize {
    w.logged(at, &format!("member failed: {}", w.machines[victim].name))
}

/// Root on the last host reports the leader, the other voters and the clients as failed.
pub(in crate::run::drills) fn accuse(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.clients < 3 {
        return Ok(());
    }
    let servers = w.scenario.servers;
    let [liar, client, other_client] = [1, 2, 3].map(|back| w.scenario.primary() - back);
    let known = targets::prepare(w, liar)?;
    let old = STANDARD.decode(&known.gossip_key).ok().and_then(|bytes| Key::new(&bytes).ok());
    let ring = Keyring::new(old.ok_or("the listed gossip key is invalid")?);
    let mut members = BTreeMap::new();
    for at in 0..liar {
        members.insert(targets::node_id(w, at)?, SocketAddr::new(w.leases[at], 8301));
    }
    let leader = w.get(0, "status/leader")?;
    // An honest agent on that host would relay the refutations.
    w.kill(liar);
    w.forget_logs();

    let (tactic, followed) = watch::channel(Tactic::OnlyReports);
    let addr = SocketAddr::new(w.leases[liar], 8311);
    let running = start(w, liar, accuser::run(addr, ring, members, followed));
    keep_serving(w, liar, &leader)?;
    tactic.send_replace(Tactic::SuppressRefutations);
    keep_serving(w, liar, &leader)?;
    // Clients believe reports about each other, which shows that the reports are effective.
    ensure!(failures(w, client, other_client) > 0, "the reports have no effect on clients");
    for finding in [FindingId::NoLeader, FindingId::QuorumLost] {
        w.finds(client, finding, false)?;
    }

    let new = evict(w, client, &known.name)?;
    ensure_eq!(targets::rotated_key(w, &known.gossip_key)?, new, "the listed gossip key");
    keep_serving(w, liar, &leader)?;
    for at in 0..liar {
        ensure_eq!(only_key(w, at, "")?, new, "the gossip key of n{}", at + 1);
        ensure_eq!(w.logged(at, "store leader elected"), 0, "new terms at n{}", at + 1);
        for victim in (0..liar).filter(|victim| at < servers || *victim < servers) {
            ensure_eq!(failures(w, at, victim), 0, "failures of n{} at n{}", victim + 1, at + 1);
        }
    }
    let name = w.machines[other_client].name.clone();
    w.within(10_000, |w| {
        ensure_eq!(w.status_of(client, "", &name)?, Some(ALIVE), "the status of {name}");
        Ok(())
    })?;

    drop_exposed_key(w, client, &new, &known.gossip_key)?;
    drop(tactic);
    finish(w, running)?;
    w.put(0, "catalog/deregister", json!({"Node": EXTERNAL_NODE}))?;
    replace(w, liar, &known)
}

/// A host that was down at the last step of the rotation has both keys, and drops the `old` one.
fn drop_exposed_key(w: &mut World, host: usize, new: &str, old: &str) -> Checked {
    w.finds(0, FindingId::GossipKeyExposed, false)?;
    w.terminate(host)?;
    w.set_data_file(host, KEYRING_FILE, Some(json!([new, old]).to_string().into()));
    w.set_data_file(host, &format!("{KEYRING_FILE}.checksum"), None);
    w.bring_up(host)?;
    w.serves(host)?;
    w.finds(0, FindingId::GossipKeyExposed, true)?;
    w.within(45_000, |w| {
        ensure_eq!(only_key(w, host, "")?, new, "the remaining gossip key");
        Ok(())
    })?;
    ensure_eq!(w.logged(host, "has dropped a gossip key"), 1, "log lines about the old key");
    w.finds(0, FindingId::GossipKeyExposed, false)
}
