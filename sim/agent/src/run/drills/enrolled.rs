//! Hosts of a cluster from `init`, as docs/secure-cluster.md describes them.

use std::{path::Path, time::Duration};

use serde_json::{Value, json};

use super::{Checked, World, access::create_token};
use crate::{
    lock,
    run::procedures::{SETTINGS, new_agent_ca},
};

/// Lets a host register only `web`, or all services.
fn limit(w: &mut World, host: usize, is_limited: bool) -> Checked {
    let record = &w.get(0, &format!("quorate/hosts?node=n{}", host + 1))?[0];
    let path = format!("acl/policy/{}", record["ID"].as_str().ok_or("it has no record")?);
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

/// A limited host announces what one of its tokens allows, also after a restart without servers.
pub(super) fn withhold(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    let [_, token] = create_token(w, 0, r#"service "own" { policy = "write" }"#)?;
    let services =
        [json!({"name": "extra", "port": 2}), json!({"name": "own", "port": 3, "token": token})];
    w.reconfigure(host, json!({"services": services}))?;
    let announces = |w: &mut World, at, is_limited: bool| {
        w.resolves(at, "own.service", &[3])?;
        w.resolves(at, "extra.service", if is_limited { &[] } else { &[2] })
    };
    for is_limited in [true, false, true] {
        limit(w, host, is_limited)?;
        w.within(3000, |w| announces(w, 0, is_limited))?;
        w.within(3000, |w| w.finds(0, "service-not-announced", is_limited))?;
    }
    ensure_eq!(w.logged(host, "no token of this host may write extra"), 2, "warnings");
    w.pass(2000)?;
    w.power_off(host);
    w.set_data_file(host, "access.json", None);
    w.set_isolated(host, true);
    w.start(host);
    w.pass(2000)?;
    w.set_isolated(host, false);
    for _ in 0..40 {
        w.resolves(0, "extra.service", &[])?;
        w.pass(200)?;
    }
    w.within(10_000, |w| announces(w, 0, true))?;
    limit(w, host, false)?;
    w.reconfigure(host, json!({}))
}

/// A host that was off while the agent CA was replaced twice gets the new one from a server.
pub(super) fn miss_cas(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("invite") || w.scenario.servers > 1 {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    w.pass(3000)?;
    w.terminate(host)?;
    for _ in 0..2 {
        w.terminate(0)?;
        let old = lock(&w.machines[0].disk).content(Path::new(SETTINGS)).unwrap_or_default();
        let new =
            new_agent_ca(&format!("Agent CA {}", w.ms()))(String::from_utf8_lossy(&old).into());
        lock(&w.machines[0].disk).install(Path::new(SETTINGS), new);
        w.bring_up(0).and_then(|()| w.serves(0)).and_then(|()| w.pass(3000))?;
    }
    w.age(Duration::from_secs(100 * 3600)).ok_or("another invariant is broken")?;
    w.bring_up(host)?;
    w.within(30_000, |w| w.put(host, "kv/ready", Value::Null).map(drop))?;
    ensure_eq!(w.logged(host, "missed a rotation of the agent CA"), 1, "log lines");
    Ok(())
}
