//! Checks which files a registration writes, and how an agent restores registrations at startup.

use serde_json::{Value, json};

use super::{
    Checked, World,
    data_dir::{contains, inode, rests},
};
use crate::lock;

const FILE: &str = "services.json";
const JOURNAL: &str = "services.journal";

/// Registers an instance of `noted` with `size` metadata entries of 500 bytes each.
fn register(w: &mut World, host: usize, port: u16, size: usize) -> Checked {
    let meta = Value::from_iter((0..size).map(|n| (format!("m{n}"), "x".repeat(500))));
    let id = format!("noted-{port}");
    let check = json!({"TTL": "1h", "Status": "passing"});
    let service = json!({"ID": id, "Name": "noted", "Port": port, "Meta": meta, "Check": check});
    w.put(host, "agent/service/register", service).map(drop)
}

/// Checks that a registration rewrites `services.json` immediately if that file is small, and with
/// a delay if it is large. The history file must be appended to, not rewritten.
fn write(w: &mut World, host: usize) -> Checked {
    w.pass(3000)?;
    let history = inode(w, host, "history");
    let catalog = ("catalog", 1);
    register(w, host, 1, 0)?;
    contains(w, host, FILE, "noted-1")?;
    ensure_eq!(inode(w, host, "services.copy"), inode(w, host, FILE), "the inode of the copy");
    (11..=15).try_for_each(|port| register(w, host, port, 16))?;
    rests(w, host, 5000, &[(FILE, 2), catalog])?;
    contains(w, host, FILE, "noted-15")?;
    let file = inode(w, host, FILE);
    let mut copies = vec![inode(w, host, "catalog")];
    for port in 2..=5 {
        register(w, host, port, 0)?;
        w.pass(400)?;
        copies.push(inode(w, host, "catalog"));
    }
    ensure!(inode(w, host, FILE) == file, "a large file is replaced for small changes");
    copies.dedup();
    ensure!(copies.len() <= 2, "each registration saves the catalog");
    w.within(4000, |w| contains(w, host, FILE, "noted-5"))?;
    ensure!(inode(w, host, "history") == history, "the history is replaced for small changes");
    Ok(())
}

fn settings(tag: &str, others: &[Value], checks: &[Value]) -> Value {
    let tagged = json!({"name": "retagged", "port": 5, "tags": [tag], "enable_tag_override": true});
    json!({"services": Vec::from_iter(others.iter().chain([&tagged])), "checks": checks})
}

/// Checks that the journal restores overridden tags and the health checks of sessions, even if a
/// crash has truncated its last line.
fn crash(w: &mut World, host: usize) -> Checked {
    w.set_settings(host, &settings("old", &[json!({"name": "passing-by"})], &[]));
    w.put(host, "agent/reload", Value::Null)?;
    let session = json!({"Checks": ["service:noted-5"], "NodeChecks": []});
    let session = w.put(host, "session/create", session)?;
    let service = json!({"ID": "retagged", "Service": "retagged", "Tags": ["new"]});
    let body = json!({"Node": w.machines[host].name, "SkipNodeUpdate": true, "Service": service});
    w.put(host, "catalog/register", body)?;
    w.within(1000, |w| w.resolves(host, "new.retagged.service", &[5]))?;
    register(w, host, 6, 0)?;
    w.kill(host);
    let journal = w.data_file(host, JOURNAL)?;
    w.set_data_file(host, JOURNAL, Some([&journal[..], br#"{"services":{"#].concat()));
    // Isolate the agent, so that it can restore its services only from its own files.
    w.set_isolated(host, true);
    w.bring_up(host)?;
    let services = w.get(host, "agent/services")?;
    ensure_eq!(services["retagged"]["Tags"], json!(["new"]), "tags from the catalog");
    ensure_eq!(services["noted-6"]["Port"], 6, "the last registration");
    ensure_eq!(w.logged(host, "a registration is lost"), 0, "errors about half a line");
    w.heal();
    w.serves(host)?;
    w.pass(2500)?;
    let id = session["ID"].as_str().unwrap_or_default();
    ensure_eq!(w.get(host, &format!("session/info/{id}"))?[0]["ID"], id, "the session");
    w.put(host, &format!("session/destroy/{id}"), Value::Null).map(drop)
}

/// Checks that configuration files and deregistrations through the catalog API take precedence over
/// saved registrations.
fn overrule(w: &mut World, host: usize) -> Checked {
    for (id, service) in [("both", "noted-1"), ("orphan", "passing-by")] {
        let check = json!({"ID": id, "Name": "saved", "ServiceID": service, "TTL": "1h"});
        w.put(host, "agent/check/register", check)?;
    }
    register(w, host, 7, 0)?;
    let old = w.data_file(host, JOURNAL)?;
    w.deregister(host, "noted-7")?;
    w.terminate(host)?;
    w.set_data_file(host, JOURNAL, Some(old));
    let node = w.machines[host].name.clone();
    let history = w.data_file(host, "history")?.len();
    w.put(0, "catalog/deregister", json!({"Node": node, "ServiceID": "noted-2"}))?;
    w.put(0, "catalog/deregister", json!({"Node": node, "CheckID": "service:noted-3"}))?;
    let check = json!({"id": "both", "name": "configured", "ttl": "1h", "status": "passing"});
    w.set_settings(host, &settings("edited", &[], &[check]));
    w.bring_up(host)?;
    w.pass(3000)?;
    let services = w.get(host, "agent/services")?;
    let checks = w.get(host, "agent/checks")?;
    ensure_eq!(services["retagged"]["Tags"], json!(["edited"]), "tags after an edit");
    ensure_eq!(checks["both"]["Name"], "configured", "a check that is also in a file");
    ensure_eq!(w.logged(host, "saved check not restored"), 1, "warnings about a lost check");
    for id in ["noted-2", "noted-7", "passing-by"] {
        ensure!(services[id].is_null(), "{id} is back");
    }
    ensure!(checks["service:noted-3"].is_null(), "a check that was removed is back");
    let now = w.data_file(host, "history")?.len();
    ensure!(now < 2 * history, "a restart takes the history from {history} to {now} bytes");
    Ok(())
}

/// Runs the checks of this file on the last client, which must have no saved registrations yet.
pub(super) fn follow(w: &mut World) -> Checked {
    let host = w.scenario.primary() - 1;
    write(w, host)?;
    crash(w, host)?;
    overrule(w, host)?;
    for count in 1..=2 {
        lock(&w.machines[host].disk).is_full = true;
        ensure!(register(w, host, 16, 16).is_err(), "a full disk takes a registration");
        w.heal();
        register(w, host, 1, 0)?;
        ensure_eq!(w.logged(host, "services and checks not saved"), count, "errors of full disks");
    }
    let mut ports = [1, 3, 4, 5, 6].into_iter().chain(11..=15);
    ports.try_for_each(|port| w.deregister(host, &format!("noted-{port}")))?;
    w.set_settings(host, &json!({}));
    w.put(host, "agent/reload", Value::Null).map(drop)
}
