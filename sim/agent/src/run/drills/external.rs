//! Checks that each agent's copy of the external nodes follows the Raft log.

use serde_json::{Value, json};

use super::{Checked, World};
use crate::{cluster::MANAGEMENT, lock};

const NODE_ID: &str = "eeeeeeee-0000-4000-8000-000000000001";

/// Registers the service `far` on an external node, and checks that the next DNS lookup at `host`
/// already returns the ports in `due`.
pub(super) fn register(w: &mut World, host: usize, node: &str, port: u16, due: &[u16]) -> Checked {
    let service = json!({"Service": "far", "Port": port});
    let check = json!({"CheckID": "up", "ServiceID": "far", "Status": "passing"});
    let id = if port < 10 { NODE_ID } else { "" };
    let body =
        json!({"ID": id, "Node": node, "Address": "192.0.2.1", "Service": service, "Check": check});
    w.put(host, "catalog/register", body)?;
    w.resolves(host, "far.service", due)
}

pub(super) fn all_resolve(w: &mut World, time: u64, due: &[u16]) -> Checked {
    let hosts = w.scenario.primary();
    w.within(time, |w| (0..hosts).try_for_each(|host| w.resolves(host, "far.service", due)))
}

/// Checks that a transaction with a KV write and a check-and-set on a service writes the key if and
/// only if the check-and-set succeeds.
pub(super) fn transact(w: &mut World, host: usize) -> Checked {
    let index = w.get(host, "catalog/service/far")?[0]["ModifyIndex"].clone();
    for (port, status) in [(2, 200), (3, 409)] {
        let service = json!({"ID": "far", "Service": "far", "Port": port, "ModifyIndex": index});
        let body = json!([
            {"KV": {"Verb": "set", "Key": format!("far/{port}")}},
            {"Service": {"Verb": "cas", "Node": "box", "Service": service}},
        ]);
        let response = w.send((host, MANAGEMENT), "PUT /v1/txn", body.to_string())?;
        ensure_eq!(response.status, status, "a transaction that gets {}", response.text());
        w.resolves(host, "far.service", &[2])?;
    }
    ensure_eq!(w.get(host, "kv/far/?keys")?, json!(["far/2"]), "the keys of transactions");
    w.request(host, "DELETE /v1/kv/far/?recurse", &Value::Null).map(drop)
}

/// Sends concurrent writes to the agents of `hosts`. Exactly one `cas` on the service `far` must
/// win, and all unconditional writes must take effect.
pub(super) fn race(w: &mut World, hosts: &[usize]) -> Checked {
    let mut swaps = Vec::new();
    let mut checks = Vec::new();
    let mut indexes = Vec::new();
    for host in hosts {
        indexes.push(w.get(*host, "catalog/service/far")?[0]["ModifyIndex"].clone());
    }
    for (port, (host, index)) in (100..106).zip(hosts.iter().zip(&indexes).cycle()) {
        let service = json!({"ID": "far", "Service": "far", "Port": port, "ModifyIndex": index});
        let body = json!([{"Service": {"Verb": "cas", "Node": "box", "Service": service}}]);
        swaps.push((port, w.begin(*host, "PUT /v1/txn", body.to_string())));
        let check = json!({"CheckID": format!("race-{port}"), "Status": "passing"});
        let body = json!({"Node": "box", "SkipNodeUpdate": true, "Check": check});
        checks.push(w.begin(*host, "PUT /v1/catalog/register", body.to_string()));
    }
    let mut winners = Vec::new();
    for ((port, swap), check) in swaps.into_iter().zip(checks) {
        let statuses = [w.finish(swap)?.status, w.finish(check)?.status];
        ensure!(matches!(statuses, [200 | 409, 200]), "simultaneous writes get {statuses:?}");
        if statuses[0] == 200 {
            winners.push(port);
        }
    }
    ensure!(winners.len() == 1, "{winners:?} have won one cas");
    w.within(700, |w| {
        let listed = w.get(hosts[0], "health/node/box")?.to_string();
        ensure_eq!(listed.matches("\"CheckID\":\"race-").count(), 6, "simultaneous checks");
        w.resolves(hosts[0], "far.service", &winners)
    })
}

/// Checks that an agent whose catalog still lacks a new external service accepts a health check for
/// it, and then lists the service.
fn write_behind(w: &mut World) -> Checked {
    let client = w.scenario.primary() - 1;
    let mut network = lock(&w.network);
    network.links[client].faults.blocked_port = Some(8301);
    network.links[client].faults.cuts = (0..client).map(|other| (other, Some(8301))).collect();
    drop(network);
    let service = json!({"Service": "late", "Port": 5});
    let node = json!({"Node": "box", "SkipNodeUpdate": true});
    let with = |field: &str, value: Value| {
        let mut body = node.clone();
        body[field] = value;
        body
    };
    let check = |id| with("Check", json!({"CheckID": id, "ServiceID": id, "Status": "passing"}));
    w.put(0, "catalog/register", with("Service", service))?;
    w.put(client, "catalog/register", check("late"))?;
    w.resolves(client, "late.service", &[5])?;
    w.heal();
    let is_refused = w.put(client, "catalog/register", check("absent")).is_err();
    ensure!(is_refused, "a check for an unknown service is accepted");
    Ok(())
}

/// A check of the type `session` passes exactly while its node has a session with its name.
fn follow_session(w: &mut World, host: usize) -> Checked {
    let definition = json!({"SessionName": "monitor"});
    let check = json!({"CheckID": "alive", "Type": "session", "Definition": definition});
    w.put(
        host,
        "catalog/register",
        json!({"Node": "kiosk", "Address": "192.0.2.1", "Check": check}),
    )?;
    let create = |w: &mut World, name: &str, node: &str, checks: &[&str]| {
        let body = json!({"Name": name, "Node": node, "NodeChecks": checks});
        let id = w.put(host, "session/create", body)?["ID"].clone();
        Checked::Ok(format!("session/destroy/{}", id.as_str().unwrap_or_default()))
    };
    let has_status = |w: &mut World, due: &str| {
        ensure_eq!(w.get(host, "health/node/kiosk")?[0]["Status"], due, "the check of a session");
        Ok(())
    };
    ensure!(create(w, "other", "kiosk", &["alive"]).is_err(), "a critical check is ignored");
    let unrelated =
        [create(w, "other", "kiosk", &[])?, create(w, "monitor", "n1", &["serfHealth"])?];
    w.pass(1000)?;
    has_status(w, "critical")?;
    let destroy = create(w, "monitor", "kiosk", &["alive"])?;
    w.within(1500, |w| has_status(w, "passing"))?;
    w.put(host, &destroy, Value::Null)?;
    w.within(1500, |w| has_status(w, "critical"))?;
    unrelated.iter().try_for_each(|destroy| w.put(host, destroy, Value::Null).map(drop))?;
    w.put(host, "catalog/deregister", json!({"Node": "kiosk"})).map(drop)
}

/// Checks that registering an external node's ID under a new name leaves nothing under the old one.
fn rename(w: &mut World, host: usize) -> Checked {
    let coordinate = json!({"Vec": vec![0.001; 8], "Error": 1, "Adjustment": 0, "Height": 0.001});
    w.put(host, "coordinate/update", json!({"Node": "box", "Coord": coordinate}))?;
    register(w, host, "renamed", 4, &[4])?;
    ensure_eq!(w.get(host, "catalog/node/box")?, Value::Null, "the former name");
    w.put(host, "catalog/register", json!({"Node": "box", "Address": "192.0.2.1"}))?;
    let left = (w.get(host, "health/node/box")?, w.get(host, "coordinate/node/box").ok());
    ensure_eq!(left, (json!([]), None), "the checks and the coordinate of a new node");
    w.put(host, "catalog/deregister", json!({"Node": "box"})).map(drop)
}

/// Checks that a session ends as soon as its external node, or its check there, is gone.
fn end_session(w: &mut World, host: usize) -> Checked {
    let check = json!({"CheckID": "up", "Status": "passing"});
    w.put(
        host,
        "catalog/register",
        json!({"Node": "Held", "Address": "192.0.2.1", "Check": check}),
    )?;
    let session = w.put(host, "session/create", json!({"Node": "Held", "NodeChecks": ["up"]}))?;
    let path = format!("session/info/{}", session["ID"].as_str().unwrap_or_default());
    let pause = w.random.pick(&[0, 1500]);
    w.pass(pause)?;
    ensure!(w.get(host, &path)?[0].is_object(), "a session on an external node has ended");
    let id = w.random.pick(&["", "up"]);
    w.put(host, "catalog/deregister", json!({"Node": "Held", "CheckID": id}))?;
    w.pass(700)?;
    ensure_eq!(w.get(host, &path)?[0], Value::Null, "the session after the removal of {id:?}");
    w.put(host, "catalog/deregister", json!({"Node": "Held"})).map(drop)
}

/// Checks that acknowledged writes to external nodes reach all agents, even after all have lost
/// their saved catalogs, and after a snapshot restore.
pub(super) fn follow(w: &mut World, host: usize) -> Checked {
    let other = w.neighbor(host);
    let client = w.scenario.primary() - 1;
    register(w, host, "box", 1, &[1])?;
    all_resolve(w, 700, &[1])?;
    transact(w, other)?;
    all_resolve(w, 700, &[2])?;
    race(w, &[host, other])?;
    write_behind(w).and_then(|()| follow_session(w, host))?;
    rename(w, host).and_then(|()| end_session(w, other))?;
    let snapshot = w.send((host, MANAGEMENT), "GET /v1/snapshot", "")?.body;
    // Stop the client once it knows the node, so that it misses the removal and restarts with an
    // outdated catalog.
    all_resolve(w, 700, &[4])?;
    w.terminate(client)?;
    w.put(0, "catalog/deregister", json!({"Node": "renamed"}))?;
    register(w, 0, "other", 10, &[10])?;
    for server in 0..w.scenario.servers {
        w.power_off(server);
        w.set_data_file(server, "catalog", None);
    }
    (0..=client).for_each(|host| w.start(host));
    all_resolve(w, 20_000, &[10])?;
    (0..=client).try_for_each(|host| w.serves(host))?;
    let restored = w.send((other, MANAGEMENT), "PUT /v1/snapshot", snapshot)?;
    ensure_eq!(restored.status, 200, "a restore that gets {}", restored.text());
    all_resolve(w, 1000, &[4])?;
    w.put(host, "catalog/deregister", json!({"Node": "renamed"}))?;
    all_resolve(w, 700, &[])?;
    w.pass(6000)?;
    let before = w.syncs(0);
    w.pass(3000)?;
    ensure!(w.syncs(0) - before <= 4, "{} syncs without a change", w.syncs(0) - before);
    Ok(())
}

/// Causes more removals than gossip has tombstones for.
fn churn(w: &mut World) -> Checked {
    for round in 0..9 {
        let check = |n| json!({"CheckID": format!("{round}-{n}")});
        let checks = Vec::from_iter((0..500).map(check));
        let node = json!({"Node": "busy", "Address": "192.0.2.1", "Checks": checks});
        w.put(0, "catalog/register", node)?;
        w.pass(3000)?;
        w.put(0, "catalog/deregister", json!({"Node": "busy"}))?;
        w.pass(3000)?;
    }
    Ok(())
}

/// A client offers a removed external service from its saved catalog, thousands of removals later
/// and while no server can object. It has also not ended a temporary service on its node.
pub(super) fn replay(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.clients < 2 {
        return Ok(());
    }
    let [stale, honest] = [1, 2].map(|back| w.scenario.primary() - back);
    register(w, 0, "kept", 10, &[10])?;
    register(w, 0, "gone", 11, &[10, 11])?;
    let service = json!({"Service": "brief", "Port": 12});
    let name = w.machines[stale].name.clone();
    w.put(
        0,
        "catalog/register",
        json!({"Node": name, "SkipNodeUpdate": true, "Service": service}),
    )?;
    all_resolve(w, 700, &[10, 11])?;
    w.pass(30_000)?;
    w.resolves(honest, "brief.service", &[12])?;
    w.kill(stale);
    w.put(0, "catalog/deregister", json!({"Node": "gone"}))?;
    churn(w)?;
    let with_tombstones = w.data_file(honest, "catalog")?.len();
    w.pass(660_000)?;
    (0..w.scenario.servers).for_each(|server| w.kill(server));
    w.set_isolated(stale, true);
    w.bring_up(stale)?;
    w.within(20_000, |w| w.resolves(stale, "far.service", &[10, 11]))?;
    w.heal();
    for _ in 0..300 {
        w.pass(200)?;
        w.resolves(honest, "far.service", &[10])?;
    }
    w.resolves(stale, "far.service", &[10])?;
    w.resolves(honest, "brief.service", &[])?;
    let saved = w.data_file(honest, "catalog")?.len();
    ensure!(saved < with_tombstones, "the saved catalog still has {saved} bytes");

    (0..w.scenario.servers).for_each(|server| w.start(server));
    w.serves(honest)?;
    register(w, honest, "gone", 13, &[10, 13])?;
    all_resolve(w, 5000, &[10, 13])?;
    for node in ["kept", "gone"] {
        w.put(honest, "catalog/deregister", json!({"Node": node}))?;
    }
    all_resolve(w, 5000, &[])
}
