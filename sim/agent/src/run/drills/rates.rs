//! Checks the rate limits of `limits.request_limits`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Checked, World};
use crate::cluster::MANAGEMENT;

/// A burst may use the requests of this many seconds at once.
const BURST_SECONDS: u64 = 10;
/// How long one caller writes as fast as it can, in milliseconds.
const FLOOD_MS: u64 = 9000;
/// The time between two writes of a caller that stays far below its share, in milliseconds.
const MODEST_PAUSE_MS: u64 = 3000;
/// A refusal that takes longer than this many milliseconds has been retried.
const REFUSAL_MS: u64 = 200;

fn reload_servers(w: &mut World, settings: &Value) -> Checked {
    for server in 0..w.scenario.servers {
        w.set_settings(server, settings);
        w.put(server, "agent/reload", Value::Null)?;
    }
    w.pass(200)
}

fn limits(mode: &str, rate: u64) -> Value {
    json!({"limits": {"request_limits": {"mode": mode, "write_rate": rate}}})
}

/// A caller at `host` exceeds the rate of writes. It must get the burst and the rate, and no more.
/// Another caller, reads and the renewals of sessions must still get through.
pub(super) fn limit_writes(w: &mut World, host: usize) -> Checked {
    let rate = w.random.between(3, 4);
    let other = w.neighbor(host);
    let session = w.put(host, "session/create", json!({"TTL": "60s"}))?;
    let session = session["ID"].as_str().unwrap_or_default();
    reload_servers(w, &limits("enforcing", rate))?;

    let began = w.ms();
    let mut written = BTreeSet::new();
    let mut modest_writes = 0;
    while w.ms() < began + FLOOD_MS {
        let sent_at = w.ms();
        let key = format!("rate/{sent_at}");
        let response = w.send((host, MANAGEMENT), &format!("PUT /v1/kv/{key}"), "")?;
        if response.status == 200 {
            written.insert(key);
            continue;
        }
        ensure_eq!(response.status, 429, "the status of {}", response.text());
        ensure!(w.ms() <= sent_at + REFUSAL_MS, "a refusal takes {} ms", w.ms() - sent_at);
        if w.ms() >= began + modest_writes * MODEST_PAUSE_MS {
            modest_writes += 1;
            w.put(other, "kv/ready", Value::Null)?;
            w.put(host, &format!("session/renew/{session}"), Value::Null)?;
        }
    }
    let allowed = rate * BURST_SECONDS + rate * (w.ms() - began) / 1000;
    let taken = written.len() as u64 + modest_writes;
    ensure!(taken.abs_diff(allowed) <= rate, "{taken} writes succeed instead of {allowed}");
    let listed: BTreeSet<String> =
        serde_json::from_value(w.get(host, "kv/rate/?keys")?).map_err(|e| e.to_string())?;
    ensure_eq!(listed, written, "the keys");

    reload_servers(w, &limits("permissive", 1))?;
    for _ in 0..3 * BURST_SECONDS {
        w.put(host, "kv/ready", Value::Null)?;
    }
    reload_servers(w, &json!({}))?;
    w.put(host, &format!("session/destroy/{session}"), Value::Null)?;
    w.request(host, "DELETE /v1/kv/rate/?recurse", &Value::Null).map(drop)
}
