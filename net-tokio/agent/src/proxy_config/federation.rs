//! Questions to other datacenters.

use std::time::Duration;

use hyper::body::Bytes;
use quorate_base::task;
use serde::de::DeserializeOwned;
use serde_json::Value;
use store::access::Caller;
use tokio::time::{Instant, timeout};

use super::error::ProxyConfigError;
use crate::{
    handle::AgentHandle,
    rpc::message::{Asked, Replied},
};

/// Time between two questions for the CAs of other datacenters.
const CA_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Longest time that a proxy waits for them after the start of the agent.
const FIRST_CA_TIMEOUT: Duration = Duration::from_secs(1);

/// Reads a path in another datacenter. Also returns the index of the answer.
pub(super) async fn get<T: DeserializeOwned>(
    handle: &AgentHandle,
    caller: &Caller,
    (there, target): (&str, String),
) -> Result<(String, T), ProxyConfigError> {
    let gate = handle.access();
    let caller = gate.elsewhere(&gate.caller(caller)).await;
    let asked = Asked::http_as(&caller, "GET".into(), target, Bytes::new());
    match handle.store().pass(&caller, there, asked).await? {
        Replied::Http { status: 200, headers, body } => {
            let index = headers.into_iter().find(|(name, _)| name == "x-consul-index");
            let found = serde_json::from_slice(&body)?;
            Ok((index.map_or("0".into(), |(_, index)| index), found))
        }
        Replied::Http { body, .. } => {
            let text = String::from_utf8_lossy(&body).into();
            Err(ProxyConfigError::RemoteRefused(there.into(), text))
        }
        _ => Err(ProxyConfigError::RemoteUnexpected(there.into())),
    }
}

/// The CAs of other datacenters that count here, in PEM.
///
/// With access control, datacenters share a CA, or do not trust each other. Without it,
/// each has its own, because anybody could ask for the key. They accept all of these then: whoever
/// gets a certificate there may change the rules here anyway.
pub(super) async fn cas(handle: &AgentHandle) -> String {
    if handle.access().is_controlled() {
        return String::new();
    }
    let (all, mut before) = (&handle.proxies().authorities, None);
    let is_due = all.send_if_modified(|(asked, _)| {
        let is_due = asked.is_none_or(|at| at.elapsed() > CA_POLL_INTERVAL);
        before = if is_due { asked.replace(Instant::now()) } else { None };
        is_due
    });
    if is_due {
        let asking = task::spawn(ask_all(handle.clone()));
        if before.is_none() {
            let _ = timeout(FIRST_CA_TIMEOUT, asking).await;
        }
    }
    all.borrow().1.values().map(String::as_str).collect()
}

/// Those of a datacenter that does not answer stay as they are.
async fn ask_all(handle: AgentHandle) {
    let all = handle.store().datacenter_names().await;
    for there in all.into_iter().filter(|name| name != handle.info.label.as_str()) {
        let path = "/v1/connect/ca/roots".to_owned();
        let Ok((_, found)) = get::<Value>(&handle, &Caller::Anybody, (&there, path)).await else {
            continue;
        };
        // The others are for agents.
        let roots = found["Roots"].as_array().into_iter().flatten();
        let roots = roots.filter(|root| root["ExternalTrustDomain"] != "");
        let text = roots.filter_map(|root| Some(format!("{}\n", root["RootCert"].as_str()?)));
        let text = text.collect();
        handle.proxies().authorities.send_modify(|(_, all)| drop(all.insert(there, text)));
    }
}
