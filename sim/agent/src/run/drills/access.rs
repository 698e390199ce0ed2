//! Checks which ACL permissions a service registration needs, and how an agent uses its own tokens.

use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use super::{Checked, World};
use crate::{
    cluster::{MANAGEMENT, connects_by_default},
    lock,
    workload::Issuer,
};

const DENY_ALL: &str = r#"service_prefix "" { policy = "deny" }
node_prefix "" { policy = "deny" }
agent_prefix "" { policy = "deny" }
"#;

/// Creates a token with `rules` on top of [`DENY_ALL`]. Returns its accessor ID and its secret.
pub(super) fn create_token(w: &mut World, host: usize, rules: &str) -> Checked<[String; 2]> {
    let name = format!("drill-{}", w.ms());
    w.put(host, "acl/policy", json!({"Name": name, "Rules": format!("{DENY_ALL}{rules}")}))?;
    let token = w.put(host, "acl/token", json!({"Policies": [{"Name": name}]}))?;
    Ok(["AccessorID", "SecretID"].map(|field| token[field].as_str().unwrap_or_default().into()))
}

/// The permission that a registration of the service `mine` needs besides `service:write` on
/// `mine`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    ReadOther,
    WriteOther,
    ReadNode,
    WriteNode,
}

/// The registrations that need an extra permission according to docs/reference/acl-rules.md, mixed
/// with similar ones that need none.
fn registrations(node: &str, neighbor: &str) -> Vec<(Value, Need)> {
    let check = |id: &str| json!({"Check": {"CheckID": id, "TTL": "1h"}});
    let sidecar = |proxy| json!({"Port": 6100, "Connect": {"SidecarService": {"Proxy": proxy}}});
    let upstream =
        |port| sidecar(json!({"Upstreams": [{"DestinationName": "x", "LocalBindPort": port}]}));
    let proxy = |name, id| {
        let proxy = json!({"DestinationServiceName": name, "DestinationServiceID": id});
        let check = json!({"AliasService": id});
        json!({"Kind": "connect-proxy", "Port": 6101, "Proxy": proxy, "Check": check})
    };
    vec![
        (json!({"Port": 6100, "Tags": ["free"]}), Need::Nothing),
        (json!({"Tags": ["other"]}), Need::WriteOther),
        (json!({"Name": format!("{node}.node")}), Need::WriteNode),
        (json!({"Name": "nobody.node"}), Need::Nothing),
        (json!({"ID": "other-1"}), Need::WriteOther),
        (proxy("other", "later"), Need::WriteOther),
        (proxy("mine", "other-1"), Need::WriteOther),
        (proxy("mine", "later"), Need::Nothing),
        (check("free"), Need::Nothing),
        (check("service:other-1"), Need::WriteOther),
        (check("_service_maintenance:other-1"), Need::WriteOther),
        (check("_service_maintenance:own-1"), Need::Nothing),
        (json!({"Check": {"AliasService": "own-1"}}), Need::Nothing),
        (check("_node_maintenance"), Need::WriteNode),
        (json!({"Check": {"AliasService": "other-1"}}), Need::ReadOther),
        (json!({"Check": {"AliasService": "other-1", "AliasNode": node}}), Need::ReadOther),
        (json!({"Check": {"AliasNode": node}}), Need::ReadNode),
        (json!({"Check": {"AliasService": "mine", "AliasNode": neighbor}}), Need::ReadNode),
        (json!({"Connect": {"User": "1001"}}), Need::WriteOther),
        (json!({"Connect": {"User": "1001", "Unit": "free"}}), Need::WriteOther),
        (json!({"Connect": {"User": "1002"}}), Need::Nothing),
        (json!({"Connect": {"Unit": "other.service"}}), Need::WriteOther),
        (json!({"Connect": {"Unit": "free"}}), Need::Nothing),
        (json!({"Port": 6000}), Need::WriteOther),
        (json!({"Port": 6000, "ID": "_nomad-task-1"}), Need::WriteOther),
        (json!({"Port": 6002}), Need::WriteOther),
        (json!({"Port": 6000, "Address": "192.0.2.9"}), Need::Nothing),
        (json!({"Port": 6001}), Need::WriteOther),
        (json!({"Port": 6100, "Address": "240.0.0.9"}), Need::WriteNode),
        (sidecar(json!({"LocalServicePort": 6000})), Need::WriteOther),
        (sidecar(json!({"LocalServicePort": 6001})), Need::WriteOther),
        (upstream(6000), Need::WriteOther),
        (upstream(6001), Need::Nothing),
        (sidecar(json!({"LocalServicePort": 6003})), Need::Nothing),
        (
            sidecar(json!({"LocalServiceAddress": "192.0.2.8", "LocalServicePort": 6004})),
            Need::WriteOther,
        ),
    ]
}

fn register_others(w: &mut World, host: usize) -> Checked {
    let proxy = json!({"Upstreams": [{"DestinationName": "x", "LocalBindPort": 6001}]});
    let connect = json!({"User": "1001", "SidecarService": {"Proxy": proxy}});
    let check = json!({"TTL": "1h"});
    let inside = json!({"DestinationServiceName": "other", "LocalServicePort": 6003});
    let all = [
        json!({"Name": "other-far", "Address": "192.0.2.8", "Port": 6004}),
        json!({
            "Name": "other-proxy", "Kind": "connect-proxy", "Address": "192.0.2.8", "Port": 6005,
            "Proxy": inside,
        }),
        json!({"ID": "other-1", "Name": "other", "Port": 6000, "Connect": connect, "Check": check}),
        json!({"ID": "_nomad-task-2", "Name": "other.mine", "Port": 6002}),
    ];
    all.into_iter().try_for_each(|one| w.put(host, "agent/service/register", one).map(drop))
}

fn decides(w: &mut World, caller: (usize, &str), body: &Value, is_allowed: bool) -> Checked {
    let got = w.send(caller, "PUT /v1/agent/service/register", body.to_string())?;
    ensure_eq!(got.status, if is_allowed { 200 } else { 403 }, "{body}: {}", got.text());
    Ok(())
}

/// Checks that a token may register its service again on a port that it already shares with another
/// service, but may not move it to another service's port.
fn register_again(w: &mut World, caller: (usize, &str)) -> Checked {
    let proxy = json!({"LocalServicePort": 6000});
    let plain = json!({"ID": "own-1", "Name": "mine", "Port": 6000});
    let meshed =
        json!({"Name": "mine", "Port": 6100, "Connect": {"SidecarService": {"Proxy": proxy}}});
    for (body, id) in [(plain, "own-1"), (meshed, "mine")] {
        w.put(caller.0, "agent/service/register", body.clone())?;
        decides(w, caller, &body, true)?;
        decides(w, caller, &json!({"ID": id, "Name": "mine", "Port": 6002}), false)?;
        w.deregister(caller.0, id)?;
    }
    Ok(())
}

/// Checks that registering a health check needs permission for its service or node, for the owner
/// of its ID, and for the target of an alias. `others` and `nodes` are the token's access to other
/// services and to nodes: deny (0), read (1) or write (2).
fn add_checks(w: &mut World, caller: (usize, &str), others: usize, nodes: usize) -> Checked {
    w.put(caller.0, "agent/service/register", json!({"Name": "mine"}))?;
    let ttl = |id, service| json!({"ID": id, "Name": "added", "ServiceID": service, "TTL": "1h"});
    let alias = json!({"ID": "alias", "Name": "alias", "AliasService": "other-1"});
    for (check, is_allowed) in [
        (ttl("free", "mine"), true),
        (ttl("free", "other-1"), others == 2),
        (ttl("service:other-1", "mine"), others == 2),
        (alias, nodes == 2 && others >= 1),
    ] {
        let status = w.send(caller, "PUT /v1/agent/check/register", check.to_string())?.status;
        ensure!((status != 403) == is_allowed, "{check} with {others} and {nodes}: {status}");
        if status == 200 {
            let id = check["ID"].as_str().unwrap_or_default();
            w.put(caller.0, &format!("agent/check/deregister/{id}"), Value::Null)?;
        }
    }
    w.deregister(caller.0, "mine")
}

/// Checks that only a token from Nomad's auth method may register Nomad services that share a port,
/// or whose sidecar uses a port inside the allocation.
fn register_jobs(w: &mut World, host: usize, policy: &str) -> Checked {
    let now = w.machines[host].now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    for method in ["nomad", "other"] {
        let issuer = Issuer::new(format!("{method}-{}", w.ms()));
        for request in issuer.set_up() {
            w.send((host, &request.token), &request.line, request.body)?;
        }
        let login = issuer.login(&Issuer::claims("policy", policy, false, now));
        let token = w.send((host, ""), &login.line, login.body)?;
        let secret = token.json()["SecretID"].as_str().ok_or(token.text())?.to_owned();
        let job = |port| json!({"ID": "_nomad-task-1", "Name": "mine", "Port": port});
        let mut meshed = job(6000);
        meshed["Connect"] = json!({"SidecarService": {}});
        for (body, is_shared) in [(job(6000), false), (job(6002), true), (meshed, true)] {
            let is_allowed = is_shared && method == "nomad";
            decides(w, (host, &secret), &body, is_allowed)?;
            if is_allowed {
                w.deregister(host, "_nomad-task-1")?;
            }
        }
        w.send((host, &secret), "POST /v1/acl/logout", "")?;
    }
    Ok(())
}

/// Checks that registering a service needs an ACL permission for each other service or node that
/// the registration refers to, and no further ones.
pub(super) fn register(w: &mut World, host: usize) -> Checked {
    if !w.scenario.has("acl") || w.scenario.has("mesh") {
        return Ok(());
    }
    let [node, neighbor] = [host, w.neighbor(host)].map(|n| w.machines[n].name.clone());
    let levels = ["deny", "read", "write"];
    for (others, nodes) in [(0, 0), (0, 2), (w.random.pick(&[0, 1, 2]), w.random.pick(&[0, 1, 2]))]
    {
        let rule = |kind, name, level: usize| {
            format!("{kind}_prefix {name:?} {{ policy = {:?} }}\n", levels[level])
        };
        let rules = rule("service", "mine", 2) + &rule("service", "n", 2);
        let rules = rules + &rule("service", "other", others) + &rule("node", "n", nodes);
        let [accessor, secret] = create_token(w, host, &rules)?;
        register_others(w, host)?;
        if (others, nodes) == (0, 0) {
            let token = w.get(host, &format!("acl/token/{accessor}"))?;
            register_jobs(w, host, token["Policies"][0]["Name"].as_str().unwrap_or_default())?;
            register_again(w, (host, &secret))?;
        }
        for path in ["service", "health/service/id"] {
            let read = w.send((host, &secret), &format!("GET /v1/agent/{path}/other-1"), "")?;
            let is_shown = read.text().contains("6000");
            ensure_eq!(is_shown, others >= 1, "it reads another service at {path}");
        }
        for (mut body, need) in registrations(&node, &neighbor) {
            let is_allowed = match need {
                Need::Nothing => true,
                Need::ReadOther => others >= 1,
                Need::WriteOther => others == 2,
                Need::ReadNode => nodes >= 1,
                Need::WriteNode => nodes == 2,
            };
            for (field, default) in [("Name", "mine"), ("ID", "own-1")] {
                body[field] = body.get(field).cloned().unwrap_or(json!(default));
            }
            let got =
                w.send((host, &secret), "PUT /v1/agent/service/register", body.to_string())?;
            ensure!((got.status != 403) == is_allowed, "{body} with {rules:?}: {}", got.text());
            if got.status == 200 {
                w.deregister(host, body["ID"].as_str().unwrap_or_default())?;
            }
            if is_allowed && need == Need::WriteOther {
                register_others(w, host)?;
            }
        }
        add_checks(w, (host, &secret), others, nodes)?;
    }
    let ids = ["other-1", "other-far", "other-proxy", "_nomad-task-2"];
    ids.iter().try_for_each(|id| w.deregister(host, id))
}

/// Checks that agent tokens that are set over HTTP apply at once and are saved, and that the
/// recovery token works without a server.
pub(super) fn set_tokens(w: &mut World, _: usize) -> Checked {
    let host = w.scenario.primary() - 1;
    if !w.scenario.has("acl") || w.scenario.has("invite") {
        return Ok(());
    }
    let acl = json!({"enable_token_persistence": true, "tokens": {"agent_recovery": "rescue"}});
    w.reconfigure(host, json!({"acl": acl}))?;
    w.serves(host)?;
    let rules = "service \"solo\" { policy = \"read\" }\nnode_prefix \"n\" { policy = \"read\" }";
    let [_, secret] = create_token(w, host, rules)?;
    let chosen = format!("chosen-{}", w.ms());
    w.put(host, "acl/create", json!({"ID": chosen, "Type": "management"}))?;
    let query = json!({"Name": chosen, "Token": secret, "Service": {"Service": "web"}});
    w.request(0, "POST /v1/query", &query)?;
    let found = w.get(host, &format!("query/{chosen}/execute"))?;
    ensure_eq!(found["Nodes"], json!([]), "what the token of a query may not read");
    let is_full = w.random.percent(50);
    lock(&w.machines[host].disk).is_full = is_full;
    let result = w.put(host, "agent/token/default", json!({"Token": secret}));
    ensure_eq!(result.is_err(), is_full, "it reports that a token is not saved");
    w.heal();
    let applies = |w: &mut World, tokens: &[(&str, u16)]| {
        w.resolves(host, "solo.service", &[1])?;
        // Treat an error as an empty answer: an agent that has restarted without its cluster
        // returns SERVFAIL instead of NXDOMAIN.
        let hidden = w.resolve(host, "web.service").unwrap_or_default();
        ensure_eq!(hidden.len(), 0, "instances of web that the DNS token may not read");
        for (token, status) in tokens {
            ensure_eq!(
                w.send((host, token), "GET /v1/agent/self", "")?.status,
                *status,
                "{token:?}"
            );
        }
        Ok(())
    };
    let tokens = [("", 403), ("wrong", 403), ("rescue", 200), (&*chosen, 200)];
    applies(w, &tokens)?;
    w.pass(if is_full { 12_000 } else { 3000 })?;
    (0..w.scenario.servers).for_each(|server| w.kill(server));
    let pause = w.random.pick(&[3000, 31_000]);
    w.pass(pause)?;
    applies(w, &tokens)?;
    w.power_off(host);
    w.bring_up(host)?;
    applies(w, &tokens[..3])?;
    w.set_data_file(host, "acl-tokens.json", None);
    w.reconfigure(host, json!({}))
}

/// Checks that the most exact intention decides, and a change wakes the blocking queries for it.
pub(super) fn match_intentions(w: &mut World, host: usize) -> Checked {
    let name = format!("target-{}", w.ms());
    let line = format!("GET /v1/connect/intentions/match?by=destination&name={name}");
    let mut is_allowed = connects_by_default(&w.scenario);
    let mut sources = Vec::new();
    for source in ["*", "caller"] {
        let index = w.send((host, MANAGEMENT), "GET /v1/config/service-intentions", "")?.index;
        is_allowed = !is_allowed;
        sources.push(json!({"Name": source, "Action": if is_allowed { "allow" } else { "deny" }}));
        let entry = json!({"Kind": "service-intentions", "Name": name, "Sources": sources});
        let client = w.users[w.neighbor(host)].client.clone();
        let began = w.ms();
        w.spawn(async move {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            drop(client.ask("PUT /v1/config", entry.to_string()).await);
        });
        let found =
            w.send((host, MANAGEMENT), &format!("{line}&index={index}&wait=5s"), "")?.json();
        let is_first =
            found[&name][0]["SourceName"] == source && found[&name][sources.len()].is_null();
        ensure!(is_first && w.ms() - began < 2500, "after {} ms: {found}", w.ms() - began);
        let check =
            w.get(host, &format!("connect/intentions/check?source=CALLER&destination={name}"))?;
        ensure_eq!(check["Allowed"], is_allowed, "the decision");
        w.pass(1000)?;
    }
    Ok(())
}
