//! Two datacenters, as docs/datacenters.md describes them.

use serde_json::{Value, json};

use super::{Checked, World, access::create_token};
use crate::cluster::{MANAGEMENT, has_host_proxy};

/// A prepared query fails over. A request for a datacenter that is cut off fails soon.
pub(super) fn fail_over(w: &mut World, host: usize) -> Checked {
    if !w.scenario.has("wan") {
        return Ok(());
    }
    let (far, name) = (w.scenario.primary(), format!("remote-{}", w.ms()));
    ensure_eq!(w.get(host, "catalog/datacenters")?, json!(["dc1", "dc2"]), "the nearest first");
    ensure_eq!(w.get(far, "catalog/datacenters")?, json!(["dc2", "dc1"]), "the nearest first");
    let failovers = [json!({"NearestN": 1}), json!({"Datacenters": ["dc1", "dc2", "DC2"]})];
    for (n, failover) in failovers.into_iter().enumerate() {
        let (query, service) =
            (format!("{name}-{n}"), json!({"Service": name, "Failover": failover}));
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
    fails(w, "dc2", 3000)?;
    w.pass(4000)?;
    fails(w, "dc2", 700)?;
    // Nothing listens for the registration of the host proxy, and that finding comes first.
    let is_hidden = has_host_proxy(&w.scenario);
    w.within(60_000, |w| {
        let findings = w.get(0, "quorate/doctor")?["Findings"].to_string();
        ensure!(findings.contains("wan-unreachable") || is_hidden, "doctor finds only {findings}");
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

/// What is written or deleted in either datacenter is so in both.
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
        }
    }
    Ok(())
}

/// A global token works in both datacenters until it is deleted, and a local one only in its own.
pub(super) fn replicate(w: &mut World, host: usize) -> Checked {
    let (far, copies_all) = (w.scenario.primary(), w.scenario.has("replication"));
    if w.scenario.has("wan") && w.scenario.shares_intentions(far) {
        replicate_entries(w, [host, far])?;
    }
    if !w.scenario.has("wan") || !w.scenario.has("acl") {
        return Ok(());
    }
    let (writer, time) = (w.random.pick(&[host, far]), if copies_all { 2000 } else { 12_000 });
    let [accessor, secret] = create_token(w, writer, r#"agent_prefix "n" { policy = "read" }"#)?;
    let policies = &w.get(host, &format!("acl/token/{accessor}"))?["Policies"];
    let role = w.put(host, "acl/role", json!({"Name": accessor, "Policies": policies}))?;
    w.put(host, &format!("acl/token/{accessor}"), json!({"Roles": [{"ID": role["ID"]}]}))?;
    w.within(2000, |w| has_status(w, (far, &secret), "agent/self", 200))?;
    let mut locals = Vec::new();
    for (own, other) in [(host, far), (far, host)] {
        locals.push((own, other, w.put(own, "acl/token", json!({"Local": true}))?));
    }
    w.set_isolated(far, true);
    w.pass(time + 2000)?;
    has_status(w, (far, &secret), "agent/self", 200)?;
    let status = w.get(far, "acl/replication")?;
    let is_told = status["LastErrorMessage"].is_string() && status["SourceDatacenter"] == "dc1";
    ensure!(is_told && status["Enabled"] == true, "the status is {status}");
    ensure!(status["ReplicatedIndex"] != 0, "the status is {status}");
    let warnings = w.logged(far, "tokens and policies of dc1 are not copied");
    ensure!((1..=2).contains(&warnings), "{warnings} warnings about the replication");
    w.request(host, &format!("DELETE /v1/acl/token/{accessor}"), &Value::Null)?;
    w.heal();
    w.within(time + 15_000, |w| has_status(w, (far, &secret), "agent/self", 403))?;
    w.pass(2000)?;
    ensure_eq!(w.logged(far, "tokens and policies of dc1 are copied again"), 1, "log lines");
    for (own, other, token) in locals {
        let [id, secret] =
            ["AccessorID", "SecretID"].map(|f| token[f].as_str().unwrap_or_default());
        has_status(w, (own, secret), "acl/token/self", 200)?;
        has_status(w, (other, secret), "acl/token/self", 403)?;
        let path = format!("catalog/nodes?dc=dc{}", if other == far { 2 } else { 1 });
        has_status(w, (own, secret), &path, 200)?;
        w.request(own, &format!("DELETE /v1/acl/token/{id}"), &Value::Null)?;
        has_status(w, (own, secret), "acl/token/self?consistent", 403)?;
    }
    Ok(())
}
