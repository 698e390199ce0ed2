//! Checks that all agents show the same `CreateIndex` for an instance, and that the numbers follow
//! the order in which the instances have entered the catalog.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::{Value, json};

use super::{Checked, World};

/// How wrong a clock gets. It is longer than the pauses between the drill's registrations.
const SKEW_MS: i64 = 30_000;
/// Time in which all agents must have a change.
const SPREAD_MS: u64 = 15_000;

/// The `CreateIndex` and the port of each instance of a service, the oldest first.
type Ages = Vec<(u64, u64)>;

/// The ages at one agent, which must be the same in the health and the catalog endpoint.
fn ages_at(w: &mut World, host: usize, service: &str) -> Checked<Ages> {
    let read = |instance: &Value, port: &str| {
        let number = |field: &str| instance[field].as_u64().unwrap_or_default();
        let created = number("CreateIndex");
        ensure!((1..=number("ModifyIndex")).contains(&created), "n{} has {instance}", host + 1);
        Ok((created, number(port)))
    };
    let mut health = Ages::new();
    for entry in w.get(host, &format!("health/service/{service}"))?.as_array().into_iter().flatten()
    {
        health.push(read(&entry["Service"], "Port")?);
    }
    let mut catalog = Ages::new();
    for entry in
        w.get(host, &format!("catalog/service/{service}"))?.as_array().into_iter().flatten()
    {
        catalog.push(read(entry, "ServicePort")?);
    }
    health.sort_unstable();
    catalog.sort_unstable();
    ensure_eq!(catalog, health, "the catalog's ages of {service} at n{}", host + 1);
    Ok(health)
}

/// Waits until all agents have the same ages, and `check` accepts them.
fn agreed(w: &mut World, service: &str, check: impl Fn(&Ages) -> Checked) -> Checked<Ages> {
    w.within(SPREAD_MS, |w| {
        let first = ages_at(w, 0, service)?;
        for host in 1..w.scenario.primary() {
            ensure_eq!(ages_at(w, host, service)?, first, "the ages of {service} at n{}", host + 1);
        }
        check(&first)
    })?;
    ages_at(w, 0, service)
}

/// Waits until all agents have the brokers with these ports, the oldest first.
fn have_order(w: &mut World, due: &[u64]) -> Checked<Ages> {
    agreed(w, "broker", |ages| {
        ensure_eq!(Vec::from_iter(ages.iter().map(|(_, port)| *port)), due, "the brokers by age");
        ensure!(ages.is_sorted_by(|a, b| a.0 < b.0), "two brokers have one age: {ages:?}");
        Ok(())
    })
}

fn have_ages(w: &mut World, service: &str, due: &Ages) -> Checked {
    let is_due = |ages: &Ages| {
        ensure_eq!(ages, due, "the ages of {service}");
        Ok(())
    };
    agreed(w, service, is_due).map(drop)
}

fn broker(port: u64, tag: &str) -> Value {
    json!({"Name": "broker", "ID": format!("broker-{port}"), "Port": port, "Tags": [tag]})
}

fn register(w: &mut World, host: usize, port: u64, tag: &str) -> Checked {
    w.put(host, "agent/service/register", broker(port, tag)).map(drop)
}

fn register_external(w: &mut World, host: usize, port: u64, tag: &str) -> Checked {
    let service = json!({"Service": "broker", "Port": port, "Tags": [tag]});
    let body = json!({"Node": "broker-box", "Address": "192.0.2.1", "Service": service});
    w.put(host, "catalog/register", body).map(drop)
}

fn set_skew(w: &World, host: usize, skew_ms: i64) {
    w.machines[host].clock_offset_ms.store(w.skipped_ms + skew_ms, Relaxed);
}

/// Registers a broker at an agent that has no catalog, cannot reach the cluster yet, and whose
/// clock is behind.
fn register_before_join(w: &mut World, host: usize, port: u64) -> Checked {
    w.terminate(host)?;
    w.set_data_file(host, "catalog", None);
    w.set_isolated(host, true);
    set_skew(w, host, -SKEW_MS);
    w.bring_up(host)?;
    w.within(SPREAD_MS, |w| register(w, host, port, "a"))?;
    w.set_isolated(host, false);
    Ok(())
}

/// Registers a broker at an agent that has restarted with its saved catalog and without a network,
/// and a later one at n1. The later one enters the cluster's catalog first.
fn register_before_return(w: &mut World, host: usize, port: u64, later_port: u64) -> Checked {
    w.power_off(host);
    w.set_isolated(host, true);
    w.bring_up(host)?;
    w.within(SPREAD_MS, |w| register(w, host, port, "a"))?;
    w.pass(5000)?;
    register(w, 0, later_port, "a")?;
    w.pass(1000)?;
    w.set_isolated(host, false);
    Ok(())
}

/// Registers instances at agents with wrong clocks, changes them, and restarts their agents.
pub(super) fn agree(w: &mut World, host: usize) -> Checked {
    let hosts = w.scenario.primary();
    let behind = hosts - 1;
    let ahead = hosts - 2;
    let from_files = agreed(w, "web", |ages| {
        ensure_eq!(ages.len(), hosts, "the number of instances from configuration files");
        Ok(())
    })?;

    register(w, 0, 1, "a")?;
    have_order(w, &[1])?;
    register_before_join(w, behind, 2)?;
    have_order(w, &[1, 2])?;
    set_skew(w, ahead, SKEW_MS);
    register(w, ahead, 3, "a")?;
    have_order(w, &[1, 2, 3])?;
    register_external(w, behind, 4, "a")?;
    have_order(w, &[1, 2, 3, 4])?;
    register(w, behind, 5, "a")?;
    let ages = have_order(w, &[1, 2, 3, 4, 5])?;
    w.heal();

    // Neither a changed registration nor a power failure changes an age.
    register(w, 0, 1, "b")?;
    register_external(w, host, 4, "b")?;
    w.within(SPREAD_MS, |w| {
        (0..hosts).try_for_each(|at| w.resolves(at, "b.broker.service", &[1, 4]))
    })?;
    for restarted in [behind, host] {
        w.power_off(restarted);
        w.bring_up(restarted)?;
        w.serves(restarted)?;
        // The agent must first publish its records again.
        w.pass(2000)?;
        have_ages(w, "broker", &ages)?;
        have_ages(w, "web", &from_files)?;
    }

    w.deregister(0, "broker-1")?;
    register(w, 0, 1, "b")?;
    have_order(w, &[2, 3, 4, 5, 1])?;

    // Of two registrations in the same instant, either may be the older one.
    let pending = [(ahead, 6), (behind, 7)].map(|(at, port)| {
        w.begin(at, "PUT /v1/agent/service/register", broker(port, "a").to_string())
    });
    for request in pending {
        ensure_eq!(w.finish(request)?.status, 200, "the status of a registration");
    }
    agreed(w, "broker", |ages| {
        let ports = Vec::from_iter(ages.iter().map(|(_, port)| *port));
        ensure!(matches!(ports[..], [2, 3, 4, 5, 1, 6 | 7, 6 | 7]), "the brokers by age: {ages:?}");
        Ok(())
    })?;

    w.put(host, "catalog/deregister", json!({"Node": "broker-box"}))?;
    for (at, port) in [(0, 1), (behind, 2), (ahead, 3), (behind, 5), (ahead, 6), (behind, 7)] {
        w.deregister(at, &format!("broker-{port}"))?;
    }
    have_order(w, &[])?;

    register_before_return(w, behind, 9, 8)?;
    have_order(w, &[8, 9])?;
    w.deregister(0, "broker-8")?;
    w.deregister(behind, "broker-9")?;
    have_order(w, &[]).map(drop)
}
