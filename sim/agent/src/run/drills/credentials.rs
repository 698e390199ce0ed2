//! What hosts believe and may announce after they have lost their memory or their files.

use std::path::Path;

use quorate_host::simulated::Signal;
use serde_json::{Value, json};

use super::{Checked, World, access::create_token, enrolled::limit};
use crate::{cluster::enrolls_by_itself, lock};

const ANCHOR: &str = "/etc/quorate.d/cluster/gossip-authority";

/// Cuts `host` off from the RPC ports of the servers. Gossip goes on.
pub(super) fn cut_from_servers(w: &World, host: usize) {
    let cuts = (0..w.scenario.servers).map(|server| (server, Some(8300)));
    lock(&w.network).links[host].faults.cuts = cuts.collect();
}

/// Restarts an agent without its saved keys, and lets its first request for them fail.
fn restart_blank(w: &mut World, host: usize) -> Checked {
    w.power_off(host);
    for name in ["gossip-credential", "access.json", "catalog"] {
        w.set_data_file(host, name, None);
    }
    cut_from_servers(w, host);
    w.start(host);
    w.pass(3500)
}

/// Registers a service with a token of its own, which no server gets to see for now.
fn register_unseen(w: &mut World, host: usize, name: &str, port: u16) -> Checked<String> {
    let rules = format!(r#"service "{name}" {{ policy = "write" }}"#);
    let [_, token] = create_token(w, 0, &rules)?;
    w.pass(3000)?;
    cut_from_servers(w, host);
    let path = format!("agent/service/register?token={token}");
    w.put(host, &path, json!({"Name": name, "Port": port}))?;
    Ok(token)
}

/// A host loses its power right after a registration, and is limited while it is off.
fn crash_after_registration(w: &mut World, host: usize) -> Checked {
    let token = register_unseen(w, host, "early", 3)?;
    w.power_off(host);
    w.heal();
    limit(w, host, true)?;
    w.pass(3000)?;
    w.bring_up(host)?;
    w.within(30_000, |w| w.resolves(0, "early.service", &[3]))?;
    w.pass(2000)?;
    let saved = w.data_file(host, "gossip-credential")?;
    ensure!(!String::from_utf8_lossy(&saved).contains(&token), "the token stays on disk");
    Ok(())
}

/// Takes all permissions from a token, and checks that `service` does not leave DNS for a moment.
fn retire(w: &mut World, accessor: &str, service: &str, port: u16) -> Checked {
    w.put(0, &format!("acl/token/{accessor}"), json!({"Policies": []}))?;
    for _ in 0..80 {
        w.resolves(0, &format!("{service}.service"), &[port])?;
        w.pass(50)?;
    }
    Ok(())
}

/// A service of a limited host stays in DNS while its token is replaced: the one in its definition,
/// although another service keeps the former one, and the default token of its registration.
fn replace_tokens(w: &mut World, host: usize) -> Checked {
    let mut tokens = Vec::new();
    for _ in 0..3 {
        tokens.push(create_token(w, 0, r#"service_prefix "job-" { policy = "write" }"#)?);
        w.pass(10)?;
    }
    let settings = |token: &str, other: &str| {
        json!({"services": [
            {"name": "job-file", "port": 5, "token": token},
            {"name": "job-other", "port": 6, "token": other},
        ]})
    };
    w.reconfigure(host, settings(&tokens[0][1], &tokens[0][1]))?;
    w.within(30_000, |w| w.resolves(0, "job-file.service", &[5]))?;
    for pair in tokens.windows(2) {
        let ([accessor, former], [_, new]) = (&pair[0], &pair[1]);
        w.set_settings(host, &settings(new, former));
        w.signal(host, Signal::Hangup, 0);
        w.pass(3000)?;
        retire(w, accessor, "job-file", 5)?;
    }

    let [accessor, former] = &tokens[2];
    let with_default = |token: &str| json!({"acl": {"tokens": {"default": token}}});
    w.reconfigure(host, with_default(former))?;
    let path = format!("agent/service/register?token={former}");
    w.within(30_000, |w| w.put(host, &path, json!({"Name": "job-api", "Port": 7})).map(drop))?;
    w.within(30_000, |w| w.resolves(0, "job-api.service", &[7]))?;
    let [_, new] = create_token(w, 0, r#"service_prefix "job-" { policy = "write" }"#)?;
    w.reconfigure(host, with_default(&new))?;
    w.pass(10_000)?;
    retire(w, accessor, "job-api", 7)?;
    w.deregister(host, "job-api")?;
    w.reconfigure(host, json!({}))
}

/// An agent without saved keys and without a server refuses a service that has no grant.
fn start_without_servers(w: &mut World, blank: usize, limited: usize) -> Checked {
    register_unseen(w, limited, "late", 4)?;
    restart_blank(w, blank)?;
    for _ in 0..40 {
        let found = w.resolve(blank, "late.service").unwrap_or_default();
        ensure!(found.is_empty(), "an agent without saved keys believes all gossip");
        w.pass(500)?;
    }
    ensure_eq!(w.logged(blank, "announces late without permission"), 1, "warnings");
    w.heal();
    w.within(60_000, |w| w.resolves(blank, "late.service", &[4]))
}

/// An agent whose files name another authority finds its cluster, whether that enforces or not.
fn start_with_wrong_anchor(w: &mut World, host: usize) -> Checked {
    let right = lock(&w.machines[host].disk).content(Path::new(ANCHOR)).ok_or("no anchor")?;
    let mut wrong: Value = serde_json::from_slice(&right).map_err(|e| e.to_string())?;
    wrong["authority"] = json!(vec![7; 32]);
    lock(&w.machines[host].disk).install(Path::new(ANCHOR), wrong.to_string());
    for is_enforced in [false, true] {
        w.put(0, "quorate/enforcement", json!({"Enforced": is_enforced}))?;
        restart_blank(w, host)?;
        w.heal();
        w.within(40_000, |w| w.put(host, "kv/ready", Value::Null).map(drop))?;
        w.within(15_000, |w| w.resolves(host, "early.service", &[3]))?;
    }
    lock(&w.machines[host].disk).install(Path::new(ANCHOR), right);
    Ok(())
}

pub(super) fn lose(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.has("trusting") || w.scenario.clients < 2 {
        return Ok(());
    }
    let mut clients = [1, 2].map(|back| w.scenario.primary() - back);
    clients.sort_by_key(|host| enrolls_by_itself(*host));
    let [blank, limited] = clients;
    crash_after_registration(w, limited)?;
    start_without_servers(w, blank, limited)?;
    start_with_wrong_anchor(w, blank)?;
    ["early", "late"].into_iter().try_for_each(|id| w.deregister(limited, id))?;
    replace_tokens(w, limited)?;
    limit(w, limited, false)
}
