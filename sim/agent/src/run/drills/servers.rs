//! Snapshots, restarts and failures of servers.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Value, json};

use super::{Checked, World, tools::data_path};
use crate::{cluster::MANAGEMENT, lock, snapshots};

const VALUE_BYTES: usize = 400_000;

pub(super) fn leader(w: &mut World) -> Checked<usize> {
    Ok(w.leader().flatten().ok_or("nobody leads")?)
}

pub(super) fn transfer_lead(w: &mut World, to: usize) -> Checked {
    let id = w.get(to, "agent/self")?["Config"]["NodeID"].clone();
    let line = format!("POST /v1/operator/raft/transfer-leader?id={}", id.as_str().unwrap_or(""));
    w.request(to, &line, &Value::Null)?;
    w.pass(2000)?;
    ensure_eq!(leader(w)?, to, "the chosen leader");
    Ok(())
}

fn write_large(w: &mut World, host: usize, key: usize, byte: u8) -> Checked {
    let line = format!("PUT /v1/kv/large/{key}");
    ensure_eq!(
        w.send((host, MANAGEMENT), &line, vec![byte; VALUE_BYTES])?.text(),
        "true",
        "{line}"
    );
    Ok(())
}

fn delete_large(w: &mut World, host: usize) -> Checked {
    w.request(host, "DELETE /v1/kv/large/?recurse", &Value::Null).map(drop)
}

/// Checks that scheduled snapshots keep their interval across restarts, and that a failed one is
/// retried within a minute.
pub(super) fn schedule(w: &mut World, host: usize) -> Checked {
    let host = host % w.scenario.servers;
    let saved = |w: &World| w.logged(host, "snapshot saved");
    let saves = |w: &mut World, time, count| {
        w.within(time, |w| {
            ensure_eq!(saved(w), count, "saved snapshots");
            Ok(())
        })
    };
    let settings = |interval| json!({"snapshots": {"interval": interval, "retain": 2}});
    w.set_data_file(host, "snapshots", None);
    w.reconfigure(host, settings("1h"))?;
    saves(w, 8000, 1)?;
    w.reconfigure(host, settings("1h"))?;
    w.pass(5000)?;
    saves(w, 0, 1)?;
    let name = format!("snapshots/{}", w.data_files(host, "snapshots").concat());
    lock(&w.machines[host].disk).damage(&data_path(&name), true);
    let is_late = w.random.percent(50);
    w.terminate(host)?;
    lock(&w.machines[host].disk).is_full = is_late;
    w.bring_up(host)?;
    w.pass(5000)?;
    w.heal();
    saves(w, if is_late { 60_000 } else { 3000 }, 2)?;
    w.reconfigure(host, settings("2s"))?;
    saves(w, 6000, 3)?;
    w.pass(5000)?;
    saves(w, 0, 5)?;
    lock(&w.machines[host].disk).is_full = true;
    w.pass(6000)?;
    let failures = w.logged(host, "snapshot failed");
    let files = w.data_files(host, "snapshots");
    ensure!((2..=5).contains(&failures) && files.len() == 2, "{failures} failures leave {files:?}");
    w.heal();
    saves(w, 2500, saved(w) + 1)?;
    let files = w.data_files(host, "snapshots");

    w.power_off(host);
    snapshots::saved(&w.machines[host])?;
    ensure!(w.data_files(host, "snapshots").last() >= files.last(), "the newest one is lost");
    w.set_settings(host, &json!({}));
    Ok(())
}

/// Checks that `store.redb` stays small when keys are overwritten, and that any agent can save and
/// restore a large snapshot.
pub(super) fn grow(w: &mut World, host: usize) -> Checked {
    let writes = if w.scenario.servers == 1 { 70 } else { 14 };
    // The file also has the journal's old values, so give them a small budget.
    w.request(0, "PUT /v1/quorate/journal/settings", &json!({ "KVBytes": 1 << 20 }))?;
    (0..writes).try_for_each(|n| write_large(w, 0, n % 2, n as u8))?;
    let bytes = w.data_file(0, "store.redb")?.len();
    ensure!(bytes < 24 << 20, "store.redb has {bytes} bytes for two keys");
    let snapshot = w.send((host, MANAGEMENT), "GET /v1/snapshot", "")?.body;
    delete_large(w, host)?;
    for (length, is_accepted) in [(snapshot.len() - 9, false), (snapshot.len(), true)] {
        let status =
            w.send((host, MANAGEMENT), "PUT /v1/snapshot", snapshot.slice(..length))?.status;
        ensure_eq!(status == 200, is_accepted, "a restore of {length} bytes succeeds");
    }
    w.outage(0);
    w.serves(host)?;
    let value = w.send((host, MANAGEMENT), "GET /v1/kv/large/1?raw", "")?.body;
    ensure!(value == vec![writes as u8 - 1; VALUE_BYTES], "a large value has changed");
    delete_large(w, host)
}

/// The servers to whose server port an agent has a connection.
pub(super) fn connected_servers(w: &World, host: usize) -> BTreeSet<usize> {
    let network = lock(&w.network);
    let all = network.connections.values().map(|connection| &connection.ends);
    let open = all.filter(|[own, other]| {
        let is_open = own.is_established && !own.is_closed && own.error.is_none();
        is_open && own.host == Some(host) && other.address.port() == 8300
    });
    open.filter_map(|[_, other]| other.host).collect()
}

/// Checks that a client agent that cannot reach the leader sends its requests through another
/// server, until the direct link works again.
fn take_detour(w: &mut World, client: usize, leader: usize) -> Checked {
    w.terminate(client)?;
    lock(&w.network).links[client].faults.cuts.push((leader, Some(8300)));
    w.bring_up(client)?;
    w.pass(500)?;
    w.get(client, "snapshot")?;
    w.serves(client)?;
    let began = w.ms();
    let before = w.usage(client)[2];
    (0..10).try_for_each(|_| w.get(client, "kv/ready").map(drop))?;
    let time = w.ms() - began;
    let connections = w.usage(client)[2] - before;
    ensure!(time <= 2500 && connections <= 4, "10 reads take {time} ms, {connections} connections");
    w.heal();
    w.within(7000, |w| {
        w.get(client, "kv/ready")?;
        ensure!(connected_servers(w, client).contains(&leader), "it stays on the detour");
        Ok(())
    })?;
    // The client's blocking query for its ACL replica still uses the other server. Make a change
    // that ends this query, so that the connection can close.
    let query = json!({"Name": format!("detour-{}", w.ms()), "Service": {"Service": "web"}});
    w.request(0, "POST /v1/query", &query)?;
    w.pass(1000)?;
    let connected = connected_servers(w, client);
    let is_federated = w.scenario.has("wan");
    ensure!(connected.len() == 1 || is_federated, "it has connections to {connected:?}");
    Ok(())
}

/// Checks that `snapshot save` waits for the next leader, and needs no leader with `-stale`.
pub(super) fn save_without_leader(w: &mut World, _: usize) -> Checked {
    if w.scenario.servers < 3 {
        return Ok(());
    }
    let client = w.scenario.primary() - 1;
    let old = leader(w)?;
    let saves = |w: &mut World, path: &str, time| {
        let began = w.ms();
        let status = w.send((client, MANAGEMENT), &format!("GET /v1/snapshot{path}"), "")?.status;
        ensure!(w.ms() - began <= time, "GET /v1/snapshot{path} takes {} ms", w.ms() - began);
        Ok(status == 200)
    };
    if w.scenario.has("wan") {
        ensure!(saves(w, "?dc=dc2", 1000)?, "no snapshot of the other datacenter");
    }
    take_detour(w, client, old)?;
    w.kill(old);
    ensure!(saves(w, "", 3000)?, "no snapshot after the leader was killed");
    w.kill((old + 1) % w.scenario.servers);
    w.pass(6000)?;
    ensure_eq!([saves(w, "?stale", 500)?, saves(w, "", 500)?], [true, false], "without a quorum");
    Ok(())
}

fn fails_with(w: &mut World, host: usize, texts: &[String], time: u64) -> Checked {
    let began = w.ms();
    let error = w.put(host, "kv/ready", Value::Null).err().unwrap_or_default();
    let is_named = texts.iter().all(|text| error.contains(text));
    ensure!(is_named && w.ms() - began <= time, "no {texts:?} within {time} ms: {error}");
    Ok(())
}

/// Checks that the error of a failed write names the missing servers, or the blocked port.
pub(super) fn explain(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    let servers = w.scenario.servers;
    if servers == 1 {
        w.kill(host);
        lock(&w.network).links[0].faults.blocked_port = Some(8300);
        w.bring_up(host)?;
        w.pass(2000)?;
        let before = w.usage(host)[2];
        fails_with(w, host, &["n1 leads".into(), "10.0.0.1:8300".into()], 15_000)?;
        ensure!(w.usage(host)[2] - before <= 20, "{} connections", w.usage(host)[2] - before);
        w.within(8000, |w| {
            ensure_eq!(w.logged(host, "server port unreachable: 10.0.0.1:8300"), 1, "warnings");
            Ok(())
        })?;
    }
    let dead = 0..=servers / 2;
    dead.clone().for_each(|server| w.kill(server));
    w.pass(6000)?;
    fails_with(w, host, &Vec::from_iter(dead.map(|server| format!("n{}", server + 1))), 500)?;
    ensure!(servers == 1 || w.logged(servers - 1, "leader lost") > 0, "no server logs it");
    Ok(())
}

/// Checks that a session renewal that gets no answer for 2 s is repeated on a new connection.
pub(super) fn renew_session(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    let session = w.put(host, "session/create", json!({"TTL": "30s"}))?;
    let id = session["ID"].as_str().unwrap_or_default();
    lock(&w.network).forget_connections(host);
    let began = w.ms();
    w.put(host, &format!("session/renew/{id}"), Value::Null)?;
    ensure!(w.ms() - began <= 2500, "a renewal takes {} ms", w.ms() - began);
    w.put(host, &format!("session/destroy/{id}"), Value::Null)?;
    // Restart all hosts, because the simulated firewall also drops the packets of the host's other
    // connections, which would time out during the next test.
    w.outage(0);
    Ok(())
}

/// Checks that a leader transfers the Raft leadership when it stops. Then restarts that server with
/// an outdated `store.redb`, which it must set aside as `store.redb.replaced`.
pub(super) fn restart_leader(w: &mut World, host: usize) -> Checked {
    if w.scenario.servers < 3 {
        return Ok(());
    }
    w.pass(3000)?;
    let old = host % w.scenario.servers;
    transfer_lead(w, old)?;
    let backup = w.data_file(old, "store.redb")?;
    w.set_data_file(old, "store.redb.replaced", None);
    w.forget_logs();
    let began = w.ms();
    w.terminate(old)?;
    let time = w.ms() - began;
    let other = (old + 1) % w.scenario.servers;
    let elections = w.logged(other, "leader elected");
    ensure!(
        time <= 1500 && elections == 1,
        "a leader stops in {time} ms, after {elections} handovers"
    );
    w.serves(w.neighbor(old))?;
    w.bring_up(old)?;
    w.pass(3000)?;
    ensure!(w.logged(old, "leader elected") > 0, "it does not log its leader");
    ensure!(w.data_file(old, "store.redb.replaced").is_err(), "a restart replaces its data");
    w.terminate(old)?;
    w.set_data_file(old, "store.redb", Some(backup));
    w.bring_up(old)?;
    w.within(5000, |w| w.data_file(old, "store.redb.replaced").map(drop))?;
    Ok(w.converge(Duration::from_secs(10)).ok_or("it does not vote again")?)
}
