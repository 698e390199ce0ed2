//! Hosts of a cluster from `init`, as docs/getting-started/secure-cluster.md describes them.

use std::{path::Path, time::Duration};

use quorate_catalog::doctor::FindingId;
use quorate_host::simulated::Signal;
use serde_json::{Value, json};

use super::{Checked, World, access::create_token};
use crate::{
    cluster::{DATA_DIR, INVITATION_FILE},
    lock,
    run::procedures::{SETTINGS, new_agent_ca},
};

/// The ID of a host, which its token and its policy have, too.
pub(super) fn id_of(w: &mut World, host: usize) -> Checked<String> {
    let record = &w.get(0, &format!("quorate/hosts?node=n{}", host + 1))?[0];
    Ok(record["ID"].as_str().ok_or("it has no record")?.to_owned())
}

/// Lets a host register only `web`, or all services.
pub(super) fn limit(w: &mut World, host: usize, is_limited: bool) -> Checked {
    let path = format!("acl/policy/{}", id_of(w, host)?);
    let mut policy = w.get(0, &path)?;
    let rules = policy["Rules"].as_str().unwrap_or_default().lines();
    let others: String =
        rules.filter(|l| !l.starts_with("service")).flat_map(|l| [l, "\n"]).collect();
    let all = if is_limited { "read" } else { "write" };
    policy["Rules"] = json!(format!(
        "{others}service_prefix \"\" {{ policy = {all:?} }}\n\
         service \"web\" {{ policy = \"write\" }}"
    ));
    w.put(0, &path, policy).map(drop)
}

/// Checks that a host with a restricted policy announces only the services that one of its tokens
/// may write, also after a restart without servers.
pub(super) fn withhold(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    let [_, token] = create_token(w, 0, r#"service "own" { policy = "write" }"#)?;
    let services =
        [json!({"name": "extra", "port": 2}), json!({"name": "own", "port": 3, "token": token})];
    w.reconfigure(host, json!({"services": services}))?;
    let path = format!("acl/token/{}", id_of(w, host)?);
    let own = w.get(0, &path)?["SecretID"].as_str().ok_or("it has no token")?.to_owned();
    let path = format!("agent/service/register?token={own}");
    w.put(host, &path, json!({"Name": "by-host", "Port": 4}))?;
    let announces = |w: &mut World, at, is_limited: bool| {
        w.resolves(at, "by-host.service", if is_limited { &[] } else { &[4] })?;
        w.resolves(at, "own.service", &[3])?;
        w.resolves(at, "extra.service", if is_limited { &[] } else { &[2] })
    };
    for is_limited in [true, false, true] {
        limit(w, host, is_limited)?;
        w.within(3000, |w| announces(w, 0, is_limited))?;
        w.within(3000, |w| w.finds(0, FindingId::ServiceNotAnnounced, is_limited))?;
    }
    ensure_eq!(w.logged(host, "no token of this host may write extra"), 2, "warnings");
    // A reload adds a service whose token only the leader can identify.
    let chosen = format!("chosen-{}", w.ms());
    let rules = r#"service "new" { policy = "write" }"#;
    w.put(0, "acl/create", json!({"ID": chosen, "Rules": rules}))?;
    let new = json!({"name": "new", "port": 4, "token": chosen});
    w.set_settings(host, &json!({"services": [services[0], services[1], new]}));
    w.signal(host, Signal::Hangup, 0);
    w.within(5000, |w| w.resolves(0, "new.service", &[4]))?;
    w.pass(2000)?;
    w.power_off(host);
    w.set_data_file(host, "access.json", None);
    w.set_isolated(host, true);
    w.start(host);
    w.pass(2000)?;
    w.set_isolated(host, false);
    lock(&w.network).links[host].faults.cuts = (0..host).map(|s| (s, Some(8300))).collect();
    for _ in 0..40 {
        w.resolves(0, "extra.service", &[])?;
        w.resolves(0, "by-host.service", &[])?;
        w.pass(200)?;
    }
    w.within(10_000, |w| announces(w, 0, true))?;
    w.heal();
    w.put(host, &format!("agent/service/deregister/by-host?token={own}"), Value::Null)?;
    limit(w, host, false)?;
    w.reconfigure(host, json!({}))
}

/// Starts an agent with the name `guest` on a lent machine, which enrolls by itself.
pub(super) fn enroll_guest(w: &mut World, host: usize, invitation: &str) -> Checked {
    let enrollment = json!({"invitation_file": INVITATION_FILE});
    w.start_guest(
        host,
        &json!({"node_name": "guest", "data_dir": DATA_DIR, "enrollment": enrollment}),
    );
    lock(&w.machines[host].disk).install(Path::new(INVITATION_FILE), invitation);
    w.serves(host)
}

/// A host enrolls with an unlimited invitation, and leaves.
fn visit(w: &mut World, host: usize) -> Checked {
    let terms = json!({"Uses": -1, "TTL": "1h", "Addresses": ["n1"]});
    let invitation = w.put(0, "quorate/invitation", terms)?;
    enroll_guest(w, host, invitation["Token"].as_str().unwrap_or_default())?;
    w.terminate(host)
}

/// The names of the enrolled hosts.
fn hosts(w: &mut World) -> Checked<Value> {
    let all = w.get(0, "quorate/hosts")?;
    Ok(all.as_array().into_iter().flatten().map(|host| host["Node"].clone()).collect())
}

/// A host that was off while the agent CA was replaced twice gets the new one from a server.
/// In the meantime, the cluster forgets only the host from an unlimited invitation.
pub(super) fn miss_cas(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.servers > 1 {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    w.pass(3000)?;
    let lasting = hosts(w)?;
    w.lend(host..host + 1, |w| visit(w, host))?;
    for _ in 0..2 {
        w.terminate(0)?;
        let old = lock(&w.machines[0].disk).content(Path::new(SETTINGS)).unwrap_or_default();
        let new =
            new_agent_ca(&format!("Agent CA {}", w.ms()))(String::from_utf8_lossy(&old).into());
        lock(&w.machines[0].disk).install(Path::new(SETTINGS), new);
        w.bring_up(0).and_then(|()| w.serves(0)).and_then(|()| w.pass(3000))?;
    }
    ensure!(hosts(w)? != lasting, "a host that has just left is forgotten");
    w.age(Duration::from_secs(100 * 3600)).ok_or("another invariant is broken")?;
    ensure_eq!(hosts(w)?, lasting, "the enrolled hosts");
    w.bring_up(host)?;
    w.within(30_000, |w| w.put(host, "kv/ready", Value::Null).map(drop))?;
    ensure_eq!(w.logged(host, "missed a rotation of the agent CA"), 1, "log lines");
    Ok(())
}
