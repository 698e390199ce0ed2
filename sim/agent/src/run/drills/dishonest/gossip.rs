//! What honest hosts see while a changed agent takes part in gossip, and during its eviction.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_catalog::doctor::FindingId;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{
    KEYRING_FILE, finish,
    impostor::{self, MADE_UP_SERVER, Victim},
    replace, rotations, start,
    targets::{self, EXTERNAL_NODE, FOREIGN_SERVICE},
};
use crate::{
    cluster::{MANAGEMENT, WEB_PORT},
    lock,
    run::{
        World,
        drills::{
            Checked,
            credentials::cut_from_servers,
            enrolled::limit,
            guests::{ALIVE, FAILED},
        },
    },
};

/// Number of seconds for which honest hosts are watched.
const WATCHED_SECONDS: u32 = 20;

/// What the honest host `at` says about everything that does not belong to the `liar`.
fn observe(w: &mut World, at: usize, liar: &str) -> Checked<BTreeMap<&'static str, String>> {
    let mut seen = BTreeMap::new();
    let ledger = format!("catalog/service/{FOREIGN_SERVICE}");
    for (what, path, is_open_to_liar) in [
        ("the members", "agent/members", true),
        ("the nodes", "catalog/nodes", true),
        ("web of other hosts", "catalog/service/web", true),
        (FOREIGN_SERVICE, ledger.as_str(), false),
        ("the servers", "catalog/service/consul", false),
        ("the events", "event/list", false),
    ] {
        let all = w.get(at, path)?;
        let rows = all.as_array().into_iter().flatten();
        let rows =
            rows.filter(|row| !is_open_to_liar || row["Name"] != liar && row["Node"] != liar);
        let fields = ["Name", "Node", "Addr", "Address", "Status", "ServicePort"];
        let rows = BTreeSet::from_iter(rows.map(|row| json!(fields.map(|f| &row[f])).to_string()));
        seen.insert(what, Vec::from_iter(rows).concat().replace("null,", ""));
    }
    seen.insert("DNS", format!("{:?}", w.resolve(at, &format!("{FOREIGN_SERVICE}.service"))));
    seen.insert("the leader", w.get(at, "status/leader")?.to_string());
    for (what, folder) in [("the LAN keyring", ""), ("the WAN keyring", "wan/")] {
        let file = w.data_file(at, &format!("{folder}{KEYRING_FILE}")).unwrap_or_default();
        seen.insert(what, String::from_utf8_lossy(&file).into());
    }
    Ok(seen)
}

/// A client learns of another host's settings only through a server, which checks the token.
fn read_reports(w: &mut World, host: usize, other: usize) -> Checked {
    w.set_settings(other, &json!({"no_such_setting": 1}));
    w.within(10_000, |w| w.finds(host, FindingId::ConfigInvalid, true))?;
    cut_from_servers(w, host);
    let said = w.get(host, "quorate/doctor")?.to_string();
    let is_withheld = said.contains(FindingId::ReportWithheld.as_str())
        && !said.contains(FindingId::ConfigInvalid.as_str());
    ensure!(is_withheld, "without a server, doctor on a client says {said}");
    w.set_settings(other, &json!({}));
    w.heal();
    w.serves(host)
}

/// A client without a cluster ID takes an invented one from `host`, so that its cluster refuses it.
/// It returns as soon as it reaches a server's RPC port.
fn mislead(w: &mut World, host: usize, victim: usize) -> Checked {
    let [from, to] = [host, victim].map(|at| SocketAddr::new(w.leases[at], 8301));
    w.power_off(victim);
    w.kill(host);
    for name in ["state.0", "state.1"] {
        w.set_data_file(victim, name, None);
    }
    // If the servers had most of its join addresses, it would take them for replacements.
    let unused = (0..w.scenario.servers).map(|n| format!("{}:{}", from.ip(), 9000 + n));
    w.set_settings(victim, &json!({"retry_join": Vec::from_iter(unused)}));
    let honest = (0..w.machines.len()).filter(|at| ![host, victim].contains(at));
    lock(&w.network).links[victim].faults.cuts = honest.map(|at| (at, None)).collect();
    w.bring_up(victim)?;
    // The cluster keeps the ID, so a later drill needs another one.
    let greet = impostor::invent_cluster(w.ms(), w.machines[host].name.clone(), from, to);
    let greeting = start(w, host, greet);
    finish(w, greeting)?;
    cut_from_servers(w, victim);
    w.pass(40_000)?;
    ensure!(w.logged(victim, "belongs to another cluster") > 0, "the servers do not refuse it");
    ensure_eq!(w.status_of(victim, "", "n1")?, None, "a server, as a misled client lists it");
    w.heal();
    w.within(30_000, |w| w.put(victim, "kv/ready", Value::Null).map(drop))?;
    w.reconfigure(victim, json!({}))?;
    w.bring_up(host)?;
    [victim, host].into_iter().try_for_each(|at| w.serves(at))
}

/// Root on a host that may only announce `web` runs a changed agent, and is then evicted.
pub(in crate::run::drills) fn forge(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.clients < 3 {
        return Ok(());
    }
    let [host, down, client] = [1, 2, 3].map(|back| w.scenario.primary() - back);
    if w.scenario.enforces() {
        mislead(w, host, client)?;
        read_reports(w, host, client)?;
    }
    limit(w, host, true)?;
    let known = targets::prepare(w, host)?;
    let port = WEB_PORT + down as u16;
    let victim =
        Victim { id: targets::node_id(w, down)?, name: w.machines[down].name.clone(), port };
    w.kill(down);
    w.pass(10_000)?;
    ensure_eq!(w.status_of(0, "", &victim.name)?, Some(FAILED), "the status of a stopped host");
    let before = [observe(w, 0, &known.name)?, observe(w, client, &known.name)?];
    w.kill(host);
    let (stop, stopped) = oneshot::channel();
    let addr = SocketAddr::new(w.leases[host], 8301);
    let mut running = start(w, host, impostor::run(known.clone(), addr, victim, stopped));
    let mut changed = BTreeMap::new();
    for _ in 0..WATCHED_SECONDS {
        w.pass(1000)?;
        for (at, before) in [0, client].into_iter().zip(&before) {
            let seen = observe(w, at, &known.name)?;
            changed.extend(seen.into_iter().filter(|(what, now)| before[what] != *now));
        }
    }
    if let Ok(result) = running.try_recv() {
        return Err(format!("the changed agent has ended: {result:?}"));
    }
    ensure!(changed.is_empty(), "root on {} changes {changed:?}", known.name);
    // The host is heard, so the rest was refused and not just lost.
    ensure!(w.resolve(client, "web.service")?.contains(&port), "its own service is missing");
    // Clients have the key of the WAN pool only until the first rotation.
    let due = (only_key(w, 0, "wan/")? == known.gossip_key).then_some(ALIVE);
    ensure_eq!(w.status_of(0, "?wan=1", MADE_UP_SERVER)?, due, "its WAN member");
    w.put(client, "kv/ready", Value::Null)?;
    let said = w.get(0, "quorate/doctor")?["Findings"].to_string();
    let due = format!("{} announces {FOREIGN_SERVICE}", known.name);
    ensure!(said.contains(&due), "doctor says {said}");

    // The changed agent cannot fetch a key, so it must not get this one although it is a member.
    // The key of an earlier drill counts as known to an evicted host, and would start a rotation.
    let installed = STANDARD.encode(format!("{:032}", w.ms()));
    let refused = w.request(client, "POST /v1/operator/keyring", &json!({"Key": installed}));
    ensure!(refused.is_err_and(|why| why.contains(&known.name)), "gossip has carried a key");
    w.pass(2000)?;
    let rotated = evict(w, client, &known.name)?;
    ensure!(!w.resolve(client, "web.service")?.contains(&port), "the evicted host is in DNS");
    drop(stop);
    let learned = finish(w, running)?;
    ensure!(learned.contains(&known.gossip_key), "the host does not even have the old key");
    ensure!(!learned.contains(&installed) && !learned.contains(&rotated), "it has a new key");
    ensure!(!learned.contains(&only_key(w, 0, "wan/")?), "it has the key of the WAN pool");

    w.within(60_000, |w| {
        w.send((0, MANAGEMENT), &format!("PUT /v1/agent/force-leave/{MADE_UP_SERVER}?prune"), "")?;
        ensure_eq!(w.status_of(0, "?wan=1", MADE_UP_SERVER)?, None, "its WAN member");
        Ok(())
    })?;
    w.put(0, "catalog/deregister", json!({"Node": EXTERNAL_NODE}))?;
    replace(w, host, &known)
}

/// Evicts a host that does not leave, and goes on sending with the old key. Returns the new key.
pub(super) fn evict(w: &mut World, client: usize, name: &str) -> Checked<String> {
    let before = rotations(w);
    w.put(0, &format!("agent/force-leave/{name}?evict"), Value::Null)?;
    w.within(40_000, |w| {
        ensure!(rotations(w) > before, "the rotation is at {}", w.get(0, "quorate/rotation")?);
        Ok(())
    })?;
    w.pass(1000)?;
    let lan = only_key(w, client, "")?;
    let wan = only_key(w, 0, "wan/")?;
    ensure!(wan != lan, "clients have the key of the WAN pool");
    for server in 1..w.scenario.servers {
        ensure!(only_key(w, server, "wan/")? == wan, "the servers have different WAN keys");
    }
    w.compare_keyrings(0)?;
    Ok(lan)
}

/// The key in the keyring below `folder` of a host's data directory.
pub(super) fn only_key(w: &mut World, host: usize, folder: &str) -> Checked<String> {
    let file = w.data_file(host, &format!("{folder}{KEYRING_FILE}"))?;
    let [key]: [String; 1] =
        serde_json::from_slice(&file).map_err(|_| "an old gossip key remains")?;
    Ok(key)
}
