//! Two sidecar proxies, as docs/concepts/service-mesh.md describes them.

use std::{net::SocketAddr, path::Path, time::Duration};

use quorate_host::net::TcpStream;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use super::{
    Checked, World,
    access::create_token,
    data_dir::metric,
    handshakes::{AES_128_GCM, SECP384R1, relay},
};
use crate::{
    cluster::{CONFIG_FILE, DB_PORT, UPSTREAM_PORT},
    lock,
};

/// Milliseconds within which a proxy must apply a changed intention, token or registration.
const REACTION: u64 = 2000;

/// The number of log lines of the proxy of `service` that contain `text`.
fn logged(w: &World, service: &str, text: &str) -> usize {
    let checks = lock(&w.checks);
    let end = format!("-proxy-{service}");
    let lines = checks.logs.iter().flatten();
    lines.filter(|(by, line)| by.ends_with(&end) && line.contains(text)).count()
}

fn logs(w: &World, service: &str, text: &str) -> Checked {
    ensure!(logged(w, service, text) > 0, "the proxy of {service} does not log {text:?}");
    Ok(())
}

/// Waits until the proxy of `db` has reported to its agent, and returns the metric `name`.
fn counter(w: &mut World, name: &str) -> Checked<u64> {
    w.pass(1200)?;
    metric(w, 0, &[name, r#"source="web""#, r#"side="destination""#])
}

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

/// Checks that all agents learn which connections the proxies have allowed and refused.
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

/// Checks that both proxies log the cause if the service's port is closed. Later connections must
/// resume the TLS session, even after a new registration, and all must use fast algorithms.
fn shake_hands(w: &mut World) -> Checked {
    const PORTS: [u16; 2] = [21_500, 21_501];
    let register = |w: &mut World, port: u16| {
        let config = json!({"bind_port": PORTS[1]});
        let proxy =
            json!({"DestinationServiceName": "db", "LocalServicePort": port, "Config": config});
        let name = "db-sidecar-proxy";
        let body = json!({"Name": name, "Kind": "connect-proxy", "Port": PORTS[0], "Proxy": proxy});
        w.put(0, "agent/service/register", body).and_then(|_| w.pass(1000))
    };
    let (choices, _relay) = relay(w, PORTS[0], PORTS[1])?;
    w.deregister(0, "db-sidecar-proxy")?;
    register(w, DB_PORT + 1)?;
    let failed = counter(w, "proxy_failed")?;
    let carried = counter(w, "proxy_connections")?;
    connects(w, false, "at a closed port")?;
    logs(w, "web", "the service behind that proxy does not accept it")?;
    logs(w, "db", &format!(":{}", DB_PORT + 1))?;
    register(w, DB_PORT)?;
    (0..3).try_for_each(|_| connects(w, true, "at its new port"))?;
    let now = [counter(w, "proxy_failed")?, counter(w, "proxy_connections")?];
    ensure_eq!(now, [failed + 1, carried + 3], "the failed and the carried connections");
    let choices = choices.take();
    let resumed = Vec::from_iter(choices.iter().map(|choice| choice.resumes));
    ensure_eq!(resumed, [false, true, true, true], "resumed sessions");
    let are_fast = choices.iter().all(|one| one.cipher == AES_128_GCM && one.group != SECP384R1);
    ensure!(are_fast, "the proxies choose {choices:?}");
    w.deregister(0, "db-sidecar-proxy")?;
    w.put(0, "agent/reload", Value::Null)?;
    w.within(15_000, |w| connects(w, true, "at its former port"))
}

/// Checks that a proxy refuses all connections once its agent has restarted without its service.
fn lose_registration(w: &mut World) -> Checked {
    let file = lock(&w.machines[0].disk).content(Path::new(CONFIG_FILE)).unwrap_or_default();
    let mut config: Value = serde_json::from_slice(&file).map_err(|e| e.to_string())?;
    config["services"].as_array_mut().ok_or("no services")?.retain(|one| one["name"] != "db");
    w.terminate(0)?;
    lock(&w.machines[0].disk).install(Path::new(CONFIG_FILE), config.to_string());
    w.bring_up(0).and_then(|()| w.serves(0))?;
    w.within(5000, |w| logs(w, "db", "refused until this proxy is registered"))?;
    connects(w, false, "through a proxy that its agent does not know")?;
    lock(&w.machines[0].disk).install(Path::new(CONFIG_FILE), file);
    w.put(0, "agent/reload", Value::Null).map(drop)
}

/// Checks that the proxy of `web` carries connections exactly while its token may write `web` and
/// read `db`.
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
    let right = ("write", "read");
    let unread = ("write", "deny");
    let unnamed = ("read", "read");
    let mut missing = None;
    for (web, db) in [right, unread, right, unnamed, right, unnamed] {
        w.forget_logs();
        w.put(0, &path, json!({"Name": accessor, "Rules": rules(web, db)}))?;
        w.pass(REACTION)?;
        comes_to(w, (web, db) == right, &format!("with {web} and {db}"))?;
        if let Some(what) = missing.take() {
            logs(w, "web", &format!("received the {what}"))?;
        } else if (web, db) != right {
            let what = missing.insert(if db == "deny" { "instances" } else { "settings" });
            let lines = logged(w, "web", &format!("cannot get the {what}"));
            ensure_eq!(lines, 1, "warnings about the {what}");
        }
    }
    w.reconfigure(host, json!({}))?;
    comes_to(w, true, "with its former token")
}

/// Checks that a proxy applies changes of intentions, its token and its registration, and reports
/// its connection counts.
pub(super) fn follow(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("mesh") || w.scenario.has("invite") {
        return Ok(());
    }
    count(w)?;
    shake_hands(w)?;
    if w.scenario.has("acl") {
        change_token(w)?;
    }
    // Without its agent, the proxy of `web` keeps its old intentions, so the proxy of `db` must be
    // the one that refuses.
    w.forget_logs();
    w.kill(w.scenario.primary() - 1);
    w.deregister(0, "db-sidecar-proxy")?;
    w.pass(REACTION)?;
    connects(w, true, "through a proxy that is not registered")?;
    logs(w, "web", "cannot get the settings")?;
    let refused = counter(w, "proxy_refused")?;
    w.forget_logs();
    set_intention(w, false)?;
    ensure!(counter(w, "proxy_refused")? > refused, "a refusal is not counted");
    // Allow 11 s, because a proxy repeats a warning only after 10 s.
    w.within(11_000, |w| {
        connects(w, false, "again")?;
        ["web", "db"].iter().try_for_each(|at| logs(w, at, "web may not connect to db"))
    })?;
    set_intention(w, true)?;
    lose_registration(w)
}

/// Checks that proxies end the connections of an evicted host, and refuse its certificates.
pub(super) fn evict(w: &mut World, _: usize) -> Checked {
    const REVOKED: &str = "the other host was removed";
    if !w.scenario.has("mesh") || !w.scenario.has("invite") {
        return Ok(());
    }
    let host = w.scenario.primary() - 1;
    set_intention(w, true)?;
    let upstream = SocketAddr::from(([127, 0, 0, 1], UPSTREAM_PORT));
    let connecting = w.machines[host].stack.connect(upstream);
    let open = w.wait_for(async move {
        let mut stream = TcpStream::Simulated(connecting.await.ok()?);
        stream.write_u8(7).await.ok()?;
        stream.read_u8().await.ok().map(|_| stream)
    });
    let mut stream = open.flatten().ok_or("web does not connect to db")?;
    // Without its agent, the evicted host's proxy never learns of the eviction, so the proxy of
    // `db` must end the connection.
    w.kill(host);
    w.pass(3000)?;
    w.put(0, &format!("agent/force-leave/n{}?evict", host + 1), Value::Null)?;
    let patience = Duration::from_millis(REACTION);
    let has_ended = w.wait_for(async move { timeout(patience, stream.read_u8()).await.is_ok() });
    ensure_eq!(has_ended, Some(true), "the connection of an evicted host ends");
    logs(w, "db", REVOKED)?;
    w.forget_logs();
    connects(w, false, "from an evicted host")?;
    logs(w, "db", REVOKED)?;
    logs(w, "web", "connection refused")?;
    w.replace_disk(host);
    Ok(w.add(host).ok_or("it does not join again")?)
}
