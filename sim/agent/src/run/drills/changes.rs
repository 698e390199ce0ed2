//! Servers that are upgraded, added and lost.

use serde_json::{Value, json};

use super::{
    Checked, World, external,
    guests::{ALIVE, FAILED, LEFT},
    servers::leader,
};
use crate::lock;

/// Runs the server `old` with an older protocol version, and then upgrades it. Until the upgrade,
/// it must give up any leadership, and gossip must carry the external nodes. Afterwards, these
/// nodes must be in the Raft log.
fn upgrade(w: &mut World, old: usize) -> Checked {
    let client = w.scenario.primary() - 1;
    w.reconfigure(old, json!({"protocol": 5}))?;
    w.serves(old)?;
    let id = w.get(old, "agent/self")?["Config"]["NodeID"].clone();
    let line = format!("POST /v1/operator/raft/transfer-leader?id={}", id.as_str().unwrap_or(""));
    w.within(5000, |w| w.request(old, &line, &Value::Null).map(drop))?;
    w.pass(500)?;
    w.within(10_000, |w| {
        ensure!(leader(w)? != old, "an older server still leads");
        Ok(())
    })?;
    w.pass(500)?;
    w.forget_logs();
    lock(&w.network).links[client].faults.cuts = (0..client).map(|s| (s, Some(8300))).collect();
    external::register(w, client, "box", 1, &[1])?;
    w.heal();
    external::transact(w, client)?;
    external::all_resolve(w, 1000, &[2])?;
    w.pass(3000)?;
    ensure_eq!(w.logged(old, "leader elected"), 0, "elections after the takeover");
    w.reconfigure(old, json!({}))?;
    w.pass(2000)?;
    for host in 0..=client {
        w.power_off(host);
        w.set_data_file(host, "catalog", None);
    }
    (0..=client).for_each(|host| w.start(host));
    w.serves(client)?;
    external::all_resolve(w, 5000, &[2])?;
    w.put(client, "catalog/deregister", json!({"Node": "box"})).map(drop)
}

/// Checks that a fourth server joins the LAN and WAN gossip pools, and is marked as left in both
/// once it has been dead for 10 s.
fn lose_spare(w: &mut World, host: usize) -> Checked {
    let has_status = |w: &mut World, due: u64| {
        let found = [w.status_of(0, "", "guest")?, w.status_of(0, "?wan=1", "guest")?];
        ensure_eq!(found, [Some(due); 2], "the status of the fourth server in both pools");
        Ok(())
    };
    w.start_guest(host, &w.config_like(0));
    w.within(10_000, |w| has_status(w, ALIVE))?;
    w.serves(host)?;
    ensure!(w.data_file(host, "store.redb.replaced").is_err(), "it has kept a copy of no data");
    w.kill(host);
    w.pass(8000)?;
    ensure_eq!(w.status_of(0, "", "guest")?, Some(FAILED), "its status after 8 s");
    w.within(30_000, |w| has_status(w, LEFT))?;
    let client = format!("n{}", host + 1);
    ensure_eq!(w.status_of(0, "", &client)?, Some(FAILED), "the status of a stopped client");
    let listed = w.get(0, "coordinate/datacenters")?;
    let servers = listed[0]["Coordinates"].as_array().into_iter().flatten();
    let names = Vec::from_iter(servers.map(|server| server["Node"].clone()));
    ensure_eq!(json!(names), json!(["n1", "n2", "n3"]), "the servers with coordinates");
    w.prune_guest(host, "guest")
}

/// One of three servers is upgraded, and a fourth one comes and goes.
pub(super) fn change_servers(w: &mut World, host: usize) -> Checked {
    if w.scenario.servers != 3 || w.scenario.has("invite") {
        return Ok(());
    }
    upgrade(w, host % w.scenario.servers)?;
    renumber(w, host % w.scenario.servers)?;
    let client = w.scenario.primary() - 1;
    w.lend(client..client + 1, |w| lose_spare(w, client))
}

/// Checks that the WAN pool soon accepts a server that boots with another address, and that nobody
/// suspects the server there because its old address is silent. The server then moves back.
fn renumber(w: &mut World, host: usize) -> Checked {
    for address in [None, Some(w.leases[host])] {
        w.pass(3000)?;
        w.power_off(host);
        w.lease(host, address);
        w.pass(1000)?;
        w.forget_logs();
        w.start(host);
        w.within(6000, |w| {
            let members = w.get((host + 1) % w.scenario.servers, "agent/members?wan=1")?;
            let mut all = members.as_array().into_iter().flatten();
            let ip = w.leases[host].to_string();
            ensure!(all.any(|m| m["Addr"] == ip && m["Status"] == 1), "the WAN pool has {members}");
            Ok(())
        })?;
        w.pass(3000)?;
        ensure_eq!(w.logged(host, "suspicion of this agent"), 0, "suspicions at the new address");
    }
    w.serves(host)
}
