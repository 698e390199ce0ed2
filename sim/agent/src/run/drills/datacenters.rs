//! Two datacenters, as docs/guides/datacenters.md describes them.

use quorate_catalog::doctor::FindingId;
use serde_json::{Value, json};

use super::{Checked, World, access::create_token};
use crate::{
    cluster::{MANAGEMENT, has_host_proxy},
    lock,
};

/// Checks that a prepared query fails over to the other datacenter, and that a request for an
/// unreachable datacenter fails quickly.
pub(super) fn fail_over(w: &mut World, host: usize) -> Checked {
    if !w.scenario.has("wan") {
        return Ok(());
    }
    let far = w.scenario.primary();
    let name = format!("remote-{}", w.ms());
    ensure_eq!(w.get(host, "catalog/datacenters")?, json!(["dc1", "dc2"]), "the nearest first");
    ensure_eq!(w.get(far, "catalog/datacenters")?, json!(["dc2", "dc1"]), "the nearest first");
    let failovers = [json!({"NearestN": 1}), json!({"Datacenters": ["dc1", "dc2", "DC2"]})];
    for (n, failover) in failovers.into_iter().enumerate() {
        let query = format!("{name}-{n}");
        let service = json!({"Service": name, "Failover": failover});
        w.request(host, "POST /v1/query", &json!({"Name": query, "Service": service}))?;
        let found = w.get(host, &format!("query/{query}/execute"))?;
        ensure_eq!(found["Failovers"], 1, "datacenters that are asked in vain");
        w.put(far, "agent/service/register", json!({"Name": name, "Port": 9}))?;
        w.resolves(host, &format!("{query}.query"), &[9])?;
        w.deregister(far, &name)?;
    }
    let snapshot = w.send((host, MANAGEMENT), "GET /v1/snapshot?dc=dc2", "")?;
    store::archive::unpack(&snapshot.body[..], |_, _| true).map_err(|e| format!("dc2: {e}"))?;
    let fails = |w: &mut World, datacenter: &str, time| {
        let began = w.ms();
        let error =
            w.get(host, &format!("catalog/nodes?dc={datacenter}")).err().unwrap_or_default();
        let reason = if datacenter == "dc2" { "dc2 cannot be reached" } else { "No path" };
        let is_told = error.contains(reason) && w.ms() - began <= time;
        ensure!(is_told, "after {} ms, {datacenter} gives {error:?}", w.ms() - began);
        Ok(())
    };
    fails(w, "dc9", 700)?;
    w.set_isolated(far, true);
    let write = w.begin(host, "PUT /v1/kv/ready?dc=dc2", String::new());
    fails(w, "dc2", 3000)?;
    let outcome = w.finish(write)?.text();
    ensure!(outcome.contains("carried out or not"), "a write that was under way gets {outcome:?}");
    w.pass(4000)?;
    fails(w, "dc2", 700)?;
    // Some scenarios register a mesh proxy for each host without running it. `doctor` then reports
    // that first, and may leave out `wan-unreachable`.
    let is_hidden = has_host_proxy(&w.scenario);
    w.within(60_000, |w| {
        let findings = w.get(0, "quorate/doctor")?["Findings"].to_string();
        let is_found = findings.contains(FindingId::WanUnreachable.as_str());
        ensure!(is_found || is_hidden, "doctor finds only {findings}");
        Ok(())
    })?;
    w.heal();
    w.within(30_000, |w| w.get(host, "catalog/nodes?dc=dc2").map(drop))
}

fn has_status(w: &mut World, at: (usize, &str), path: &str, status: u16) -> Checked {
    let response = w.send(at, &format!("GET /v1/{path}"), "")?;
    ensure_eq!(response.status, status, "{path} at n{}", at.0 + 1);
    Ok(())
}

/// Checks that writing or deleting a config entry in either datacenter takes effect in both.
fn replicate_entries(w: &mut World, hosts: [usize; 2]) -> Checked {
    let name = format!("copied-{}", w.ms());
    let sources = json!([{"Name": "web", "Action": "allow"}]);
    for entry in [
        json!({"Kind": "service-defaults", "Name": name}),
        json!({"Kind": "service-intentions", "Name": name, "Sources": sources}),
    ] {
        let path = format!("config/{}/{name}", entry["Kind"].as_str().unwrap_or_default());
        for (line, status) in [("PUT /v1/config".into(), 200), (format!("DELETE /v1/{path}"), 404)]
        {
            let writer = w.random.pick(&hosts);
            w.request(writer, &line, &entry)?;
            has_status(w, (writer, MANAGEMENT), &path, status)?;
            for host in hosts {
                w.within(2000, |w| has_status(w, (host, MANAGEMENT), &path, status))?;
            }
            if status == 200 {
                let created = w.request(hosts[1], "PUT /v1/config?dc=dc2&pretty&cas=0", &entry)?;
                ensure_eq!(created, false, "a forwarded cas on an entry that exists");
            }
        }
    }
    Ok(())
}

/// Checks that a global token works in both datacenters until it is deleted, and a local one only
/// in its own.
pub(super) fn replicate(w: &mut World, host: usize) -> Checked {
    let far = w.scenario.primary();
    let copies_all = w.scenario.has("replication");
    if w.scenario.has("wan") && w.scenario.shares_intentions(far) {
        replicate_entries(w, [host, far])?;
    }
    if !w.scenario.has("wan") || !w.scenario.has("acl") {
        return Ok(());
    }
    let writer = w.random.pick(&[host, far]);
    let time = if copies_all { 2000 } else { 12_000 };
    let [accessor, secret] = create_token(w, writer, r#"agent_prefix "n" { policy = "read" }"#)?;
    let unused = format!("acl/token/{accessor}");
    w.within(2000, |w| has_status(w, (far, MANAGEMENT), &unused, 200))?;
    let policies = &w.get(host, &format!("acl/token/{accessor}"))?["Policies"];
    let role = w.put(host, "acl/role", json!({"Name": accessor, "Policies": policies}))?;
    w.put(host, &format!("acl/token/{accessor}"), json!({"Roles": [{"ID": role["ID"]}]}))?;
    w.within(2000, |w| has_status(w, (far, &secret), "agent/self", 200))?;
    let mut locals = Vec::new();
    for (own, other) in [(host, far), (far, host)] {
        let token = json!({"Local": true, "Policies": policies});
        locals.push((own, other, w.put(own, "acl/token", token)?));
    }
    // dc2 remembers that the primary does not know a token, so it must refuse the token quickly
    // even when cut off.
    let unknown = (far, "11111111-0000-4000-8000-000000000001");
    has_status(w, unknown, "agent/self", 403)?;
    w.set_isolated(far, true);
    let began = w.ms();
    has_status(w, unknown, "agent/self", 403)?;
    ensure!(w.ms() - began <= 400, "a second refusal takes {} ms", w.ms() - began);
    w.pass(time + 2000)?;
    has_status(w, (far, &secret), "agent/self", 200)?;
    let status = w.get(far, "acl/replication")?;
    let is_told = status["LastErrorMessage"].as_str().is_some_and(|why| !why.is_empty())
        && status["SourceDatacenter"] == "dc1";
    ensure!(is_told && status["Enabled"] == true, "the status is {status}");
    ensure!(status["ReplicatedIndex"] != 0, "the status is {status}");
    let warnings = w.logged(far, "tokens and policies of dc1 are not copied");
    ensure!((1..=2).contains(&warnings), "{warnings} warnings about the replication");
    let error = w.put(far, "acl/token", json!({})).err().unwrap_or_default();
    ensure!(error.contains("dc1 keeps the tokens, but"), "a new global token gets {error:?}");
    let entry = json!({"Kind": "service-defaults", "Name": "apart"});
    let error = w.put(far, "config", entry).err().unwrap_or_default();
    let is_forwarded = error.contains("dc1 keeps the rules for connections, but");
    ensure!(if copies_all { is_forwarded } else { error.is_empty() }, "an entry gets {error:?}");
    let warnings = w.logged(far, "authorities for connections of dc1 are not copied");
    ensure_eq!(warnings > 0, copies_all, "it warns about the replication of intentions");
    w.request(host, &format!("DELETE /v1/acl/token/{accessor}"), &Value::Null)?;
    w.heal();
    w.within(time + 15_000, |w| has_status(w, (far, &secret), "agent/self", 403))?;
    w.pass(2000)?;
    ensure_eq!(w.logged(far, "tokens and policies of dc1 are copied again"), 1, "log lines");
    for (own, other, token) in locals {
        let [id, secret] =
            ["AccessorID", "SecretID"].map(|f| token[f].as_str().unwrap_or_default());
        has_status(w, (own, secret), "acl/token/self", 200)?;
        // The local token's policy must still apply, although no global token links to it any more.
        has_status(w, (own, secret), "agent/self", 200)?;
        has_status(w, (other, secret), "acl/token/self", 403)?;
        let path = format!("catalog/nodes?dc=dc{}", if other == far { 2 } else { 1 });
        has_status(w, (own, secret), &path, 200)?;
        w.request(own, &format!("DELETE /v1/acl/token/{id}"), &Value::Null)?;
        has_status(w, (own, secret), "acl/token/self?consistent", 403)?;
    }
    Ok(())
}

/// Checks that a blocking query for another datacenter outlasts the loss of its connection.
fn lose_connections(w: &mut World, far: usize) -> Checked {
    let line = "GET /v1/kv/ready?dc=dc2";
    let index = w.send((0, MANAGEMENT), line, "")?.index;
    let query = w.begin(0, &format!("{line}&index={index}&wait=20s"), String::new());
    w.pass(1200)?;
    lock(&w.network).forget_connections(far);
    w.pass(1500)?;
    w.put(far, "kv/ready", json!(w.ms()))?;
    let response = w.finish(query)?;
    ensure!(response.status == 200 && response.index > index, "it gets {}", response.text());
    Ok(())
}

/// Checks that requests pass between the datacenters in both directions while only one server of
/// dc1 can reach the server of dc2.
fn lose_links(w: &mut World, far: usize) -> Checked {
    for server in 0..w.scenario.servers - 1 {
        lock(&w.network).links[far].faults.cuts.push((server, Some(8300)));
        lock(&w.network).links[server].faults.cuts.push((far, Some(8300)));
    }
    w.pass(3000)?;
    w.get(far - 1, "catalog/nodes?dc=dc2")?;
    w.within(8000, |w| w.get(far, "catalog/nodes?dc=dc1").map(drop))?;
    w.heal();
    Ok(())
}

/// A third datacenter joins, is set up again with a new CA, and is removed.
fn add_third(w: &mut World, host: usize) -> Checked {
    let far = w.scenario.primary();
    let mut config = w.config_like(far);
    config["datacenter"] = json!("dc3");
    for port in [3, 4] {
        config["services"] = json!([{"name": "third", "port": port}]);
        w.start_guest(host, &config);
        w.within(20_000, |w| {
            [0, far].into_iter().try_for_each(|at| w.resolves(at, "third.service.dc3", &[port]))?;
            w.get(host, "catalog/nodes?dc=dc2").map(drop)
        })?;
    }
    let names = w.get(host, "catalog/datacenters")?;
    ensure!(names[0] == "dc3" && names[2].is_string(), "its datacenters are {names}");
    w.pass(1000)?;
    let before = w.usage(host);
    w.pass(3000)?;
    let [_, segments, connections, _] = std::array::from_fn(|n| w.usage(host)[n] - before[n]);
    ensure!(segments <= 250 && connections <= 3, "{segments} segments, {connections} connections");
    w.kill(host);
    w.refuses(0, "GET /v1/snapshot?dc=dc3", "dc3 cannot be reached", 3500)?;
    w.within(15_000, |w| {
        w.send((0, MANAGEMENT), "PUT /v1/agent/force-leave/guest.dc3", "")?;
        ensure_eq!(w.get(far, "catalog/datacenters")?, json!(["dc2", "dc1"]), "the datacenters");
        Ok(())
    })?;
    w.refuses(0, "GET /v1/catalog/nodes?dc=dc3", "No path", 500)?;
    w.refuses(0, "GET /v1/snapshot?dc=dc3", "No path", 500)?;
    w.prune_guest(host, "guest.dc3")
}

/// Checks that a client agent without TLS, whose servers require TLS, names that as a possible
/// cause in its errors.
fn omit_tls(w: &mut World, host: usize) -> Checked {
    let mut config = w.config_like(host);
    config["auto_encrypt"] = json!({});
    config["verify_server_hostname"] = json!(false);
    w.start_guest(host, &config);
    w.pass(1000)?;
    w.within(8000, |w| w.refuses(host, "PUT /v1/kv/ready", "whether it requires TLS", 8000))?;
    if !w.scenario.has("acl") {
        w.has_problem(host, "whether it requires TLS", true)?;
    }
    w.prune_guest(host, "guest")
}

/// Checks that requests between datacenters survive lost connections and links, and can reach a
/// datacenter that is added later.
pub(super) fn change(w: &mut World, _: usize) -> Checked {
    if !w.scenario.has("wan") {
        return Ok(());
    }
    let far = w.scenario.primary();
    w.refuses(far - 1, "GET /v1/catalog/nodes?dc=dc9", "No path", 700)?;
    lose_connections(w, far)?;
    if w.scenario.servers > 1 {
        lose_links(w, far)?;
    }
    let host = far - 1;
    w.lend(host..far, |w| {
        add_third(w, host)?;
        if w.scenario.has("tls") { omit_tls(w, host) } else { Ok(()) }
    })
}
