//! What an agent keeps on its disk about secrets, and what it does with files of newer versions.

use std::path::Path;

use serde_json::{Value, json};

use super::{Checked, World, access::create_token, servers::leader};
use crate::{
    cluster::{DATA_DIR, MANAGEMENT},
    lock,
};

/// The files that hold no secrets, so all users may read them.
const PUBLIC: [&str; 7] =
    ["node-id", "state.0", "state.1", "cluster", "address", "founder", "ca.pem"];
/// The offsets of the format version and of its bitwise complement in the header of a state file.
const VERSION_AT: usize = 8;
const COMPLEMENT_AT: usize = 12;

/// Checks that only the agent's user can read files with secrets, and that the agent leaves a state
/// file of a newer version untouched.
pub(super) fn guard(w: &mut World, host: usize) -> Checked {
    w.get(host, "agent/connect/ca/leaf/web")?;
    w.pass(6000)?;
    w.terminate(host)?;
    let mut open = lock(&w.machines[host].disk).readable_by_all(Path::new(DATA_DIR));
    open.retain(|path| !PUBLIC.iter().any(|name| path.ends_with(name)));
    ensure!(open.is_empty(), "everybody can read {open:?}");
    let name = w.random.pick(&["state.0", "state.1"]);
    let mut file = w.data_file(host, name)?;
    file[VERSION_AT] += 100;
    w.set_data_file(host, name, Some(file.clone()));
    w.bring_up(host)?;
    ensure!(w.logged(host, "is damaged") > 0, "a damaged version is not named");
    w.terminate(host)?;
    let intact = w.data_file(host, name)?;
    file[COMPLEMENT_AT] = !file[VERSION_AT];
    w.set_data_file(host, name, Some(file.clone()));
    w.start(host);
    let output = w.exits(host, 2000)?;
    ensure!(output.contains("newer") && w.data_file(host, name)? == file, "it says {output}");
    w.set_data_file(host, name, Some(intact));
    Ok(())
}

/// Checks that an agent keeps refusing a deleted token, however soon and often its power fails.
/// Then checks a reset of `acl bootstrap`, and a DNS token with a chosen secret.
pub(super) fn delete_token(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("acl") {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    let rules = r#"agent_prefix "n" { policy = "read" }"#;
    let kept = create_token(w, 0, rules)?;
    let deleted = create_token(w, 0, rules)?;
    let decides = |w: &mut World, due: [u16; 2]| {
        let mut status = |secret: &str| w.send((host, secret), "GET /v1/agent/self", "");
        ensure_eq!([status(&kept[1])?.status, status(&deleted[1])?.status], due, "two tokens");
        Ok(())
    };
    let snapshot = w.send((0, MANAGEMENT), "GET /v1/snapshot", "")?.body;
    w.pass(3000)?;
    // Create a token, so that the agent saves its ACL replica now. Saves are rate-limited, so the
    // deletion below is not in the saved replica yet when the power fails.
    w.put(0, "acl/token", json!({}))?;
    let pause = w.random.between(0, 8) * 20;
    w.pass(pause)?;
    w.request(host, &format!("DELETE /v1/acl/token/{}", deleted[0]), &Value::Null)?;
    for is_configured in [true, w.scenario.has("invite")] {
        w.power_off(host);
        if !is_configured {
            // Disable ACLs in the settings: the agent must still enforce them because of its saved
            // ACL replica.
            w.set_settings(host, &json!({"acl": {"enabled": false}}));
            w.set_data_file(host, "catalog", None);
        }
        w.set_isolated(host, true);
        w.bring_up(host)?;
        decides(w, [200, 403])?;
        w.pass(1000)?;
    }
    let age = &w.get(host, "agent/self")?["Stats"]["consul"]["acl_copy_age"];
    ensure!(age.is_string() && age != "0s", "the age of its replica is {age}");
    w.power_off(host);
    w.set_settings(host, &json!({}));
    w.send((0, MANAGEMENT), "PUT /v1/snapshot", snapshot)?;
    w.heal();
    w.bring_up(host)?;
    w.within(10_000, |w| decides(w, [200, 200]))?;
    w.put(0, "acl/token", json!({}))?;
    w.pass(3000)?;
    ensure!(w.data_file(host, "deleted-tokens.json").is_err(), "the list of deletions stays");
    reset_bootstrap(w, host, &kept[1])?;
    choose_dns_token(w, host)
}

/// Checks that DNS works with a token whose secret a user has chosen, although the agent's ACL
/// replica has no hash of such a secret.
fn choose_dns_token(w: &mut World, host: usize) -> Checked {
    let rules = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
    let chosen = format!("dns-{}", w.ms());
    w.put(0, "acl/create", json!({"ID": chosen, "Rules": rules}))?;
    w.put(host, "agent/token/dns", json!({"Token": chosen}))?;
    w.within(3000, |w| w.resolves(host, "solo.service", &[1]))?;
    w.reconfigure(host, json!({}))
}

/// Checks that only the error of `acl bootstrap` mentions the reset file, and that only the next
/// `acl bootstrap` removes the file.
fn reset_bootstrap(w: &mut World, host: usize, weak_token: &str) -> Checked {
    const FILE: &str = "acl-bootstrap-reset";
    let refusal = w.put(host, "acl/bootstrap", Value::Null).err().unwrap_or_default();
    let index = refusal.split("reset index: ").nth(1).and_then(|rest| rest.split(')').next());
    ensure!(refusal.contains(FILE), "{refusal}");
    let index = index.ok_or(refusal.as_str())?;
    let other = w.send((host, weak_token), "PUT /v1/acl/token", "{}")?;
    ensure!(other.status == 403 && !other.text().contains(FILE), "it says {}", other.text());
    let leader = leader(w)?;
    w.set_data_file(leader, FILE, Some(index.into()));
    w.put(host, "kv/ready", Value::Null)?;
    w.data_file(leader, FILE)?;
    let token = w.put(host, "acl/bootstrap", Value::Null)?;
    ensure!(token["SecretID"].is_string(), "acl bootstrap gives {token}");
    ensure!(w.data_file(leader, FILE).is_err(), "the reset file stays");
    Ok(())
}
