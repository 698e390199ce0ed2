//! Two sidecar proxies, as docs/proxy.md describes them.

use serde_json::{Value, json};

use super::{Checked, World, access::create_token};
use crate::cluster::UPSTREAM_PORT;

/// Time in which a proxy follows a change.
const REACTION: u64 = 2000;

fn connects(w: &mut World, is_due: bool, when: &str) -> Checked {
    let client = w.users[w.scenario.primary() - 1].client.clone();
    let echoes = w.wait_for(async move { client.echoes(UPSTREAM_PORT).await });
    ensure_eq!(echoes, Some(is_due), "web connects to db {when}");
    Ok(())
}

fn comes_to(w: &mut World, is_due: bool, when: &str) -> Checked {
    w.within(REACTION + 3000 * u64::from(is_due), |w| connects(w, is_due, when))
}

fn set_intention(w: &mut World, is_allowed: bool) -> Checked {
    let user = w.users[0].clone();
    w.wait_for(async move { user.set_intention(is_allowed).await }).ok_or("it fails")?;
    comes_to(w, is_allowed, "after a new intention")
}

/// All agents learn which connections the proxies have allowed and refused.
fn count(w: &mut World) -> Checked {
    let host = w.scenario.primary() - 1;
    for (is_allowed, field) in [(false, "Refused"), (true, "Allowed")] {
        set_intention(w, is_allowed)?;
        w.within(10_000, |w| {
            connects(w, is_allowed, "again")?;
            let peer = &w.get(host, "quorate/connections/db")?["Sources"][0];
            let is_told = peer["Name"] == "web" && peer[field].as_u64() > Some(0);
            ensure!(is_told && peer["IsAllowed"] == is_allowed, "the sources of db are {peer}");
            Ok(())
        })?;
    }
    Ok(())
}

/// A proxy carries connections exactly while its token has both permissions.
fn change_token(w: &mut World) -> Checked {
    let host = w.scenario.primary() - 1;
    let rules = |web: &str, db: &str| {
        format!(
            "service_prefix \"web\" {{ policy = {web:?} }}\n\
             service_prefix \"db\" {{ policy = {db:?} }}\n\
             node_prefix \"n\" {{ policy = \"read\" }}\nagent_prefix \"n\" {{ policy = \"read\" }}"
        )
    };
    let [accessor, secret] = create_token(w, 0, &rules("write", "read"))?;
    let id = w.get(0, &format!("acl/token/{accessor}"))?["Policies"][0]["ID"].clone();
    let path = format!("acl/policy/{}", id.as_str().unwrap_or_default());
    w.reconfigure(host, json!({"acl": {"tokens": {"default": secret}}}))?;
    for (web, db) in [("write", "read"), ("write", "deny"), ("write", "read"), ("read", "read")] {
        w.put(0, &path, json!({"Name": accessor, "Rules": rules(web, db)}))?;
        w.pass(REACTION)?;
        comes_to(w, (web, db) == ("write", "read"), &format!("with {web} and {db}"))?;
    }
    w.reconfigure(host, json!({}))?;
    comes_to(w, true, "with its former token")
}

/// A proxy follows intentions, its token and its registration, and reports what it has carried.
pub(super) fn follow(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("mesh") || w.scenario.has("invite") {
        return Ok(());
    }
    count(w)?;
    if w.scenario.has("acl") {
        change_token(w)?;
    }
    // The other proxy goes on with what it knows, so this one has to refuse.
    w.kill(w.scenario.primary() - 1);
    w.deregister(0, "db-sidecar-proxy")?;
    w.pass(REACTION)?;
    connects(w, true, "through a proxy that is not registered")?;
    set_intention(w, false)?;
    w.put(0, "agent/reload", Value::Null).map(drop)
}
