//! Fetches instances and CAs from other datacenters for proxies.

use std::time::Duration;

use hyper::body::Bytes;
use quorate_base::task;
use quorate_core::Backoff;
use serde::de::DeserializeOwned;
use serde_json::Value;
use store::access::Caller;
use tokio::time::{Instant, sleep, timeout};

use super::error::ProxyConfigError;
use crate::{
    handle::AgentHandle,
    rpc::message::{Asked, Replied},
};

/// Time between two requests for the CAs of other datacenters.
const CA_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Longest time that a proxy's configuration is held back when this agent fetches the CAs of other
/// datacenters for the first time.
const FIRST_CA_TIMEOUT: Duration = Duration::from_secs(1);
/// Time until a datacenter whose CAs are still unknown is asked again.
const CA_RETRY: Backoff = Backoff::doubling(Duration::from_secs(1), CA_POLL_INTERVAL);

/// Sends a GET request to another datacenter's HTTP API. Returns the index and the parsed body.
pub(super) async fn get<T: DeserializeOwned>(
    handle: &AgentHandle,
    caller: &Caller,
    there: &str,
    target: String,
) -> Result<(String, T), ProxyConfigError> {
    let caller = handle.access().caller(caller);
    let asked = Asked::http_as(&caller, "GET".into(), target, Bytes::new());
    match handle.pass_as(&caller, there, asked).await? {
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

/// The CAs of other datacenters that local proxies trust, in PEM.
///
/// With ACLs, datacenters share a CA or do not trust each other, so the result is empty. Without
/// ACLs, each datacenter has its own CA, because anybody could fetch a CA key that is replicated.
/// Trusting all of these CAs adds no risk: without ACLs, whoever can get a certificate in another
/// datacenter can also change the local intentions.
pub(super) async fn cas(handle: &AgentHandle) -> String {
    // An adoption turns ACLs on before the datacenters share a CA.
    let was_open = handle.access().with_book(|acls| acls.was_open() == Some(true));
    if handle.access().is_controlled() && (!was_open || handle.own_host().enforces_hosts()) {
        return String::new();
    }
    let all = &handle.proxies().authorities;
    let mut before = None;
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

/// Refreshes the CAs of all other datacenters. A datacenter that does not answer keeps its old CAs.
async fn ask_all(handle: AgentHandle) {
    let mut others = handle.federation().datacenter_names().await;
    others.retain(|name| name != handle.info.label.as_str());
    for there in others {
        ask(&handle, &there).await;
        // No connection to a datacenter works without its CAs, so do not wait for the next poll.
        if !is_known(&handle, &there) {
            task::spawn(retry(handle.clone(), there));
        }
    }
}

fn is_known(handle: &AgentHandle, there: &str) -> bool {
    handle.proxies().authorities.borrow().1.get(there).is_some_and(|cas| !cas.is_empty())
}

/// Asks a datacenter until its CAs are known, or the next poll is due.
async fn retry(handle: AgentHandle, there: String) {
    let next_poll = Instant::now() + CA_POLL_INTERVAL;
    let mut backoff = CA_RETRY;
    while !is_known(&handle, &there) && Instant::now() + backoff.pause() < next_poll {
        sleep(backoff.next_pause()).await;
        ask(&handle, &there).await;
    }
}

/// Fetches the CAs of one datacenter.
async fn ask(handle: &AgentHandle, there: &str) {
    let path = "/v1/connect/ca/roots".to_owned();
    let Ok((_, found)) = get::<Value>(handle, &Caller::Anybody, there, path).await else {
        return;
    };
    // Skip roots without a trust domain, which sign for agents and not for services.
    let roots = found["Roots"].as_array().into_iter().flatten();
    let roots = roots.filter(|root| root["ExternalTrustDomain"] != "");
    let text = roots.filter_map(|root| Some(format!("{}\n", root["RootCert"].as_str()?)));
    let text = text.collect();
    handle.proxies().authorities.send_modify(|(_, all)| drop(all.insert(there.to_owned(), text)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rpc::message::{Request, Response},
        tests::rig::{Peer, Reaction, client, secs, server, simulate},
    };

    /// A server that knows `dc2`, which has a CA from the time `ready` on.
    fn relay(ready: Instant) -> Peer {
        Peer::start(2, move |_, request| {
            let body = match request {
                Request::Pass(_, passed) if passed.datacenter == "dc1" => r#"["dc1", "dc2"]"#,
                _ if Instant::now() < ready => r#"{"Roots": []}"#,
                _ => r#"{"Roots": [{"RootCert": "CA"}]}"#,
            };
            let reply = Replied::Http { status: 200, headers: Vec::new(), body: body.into() };
            Reaction::now(Response::Passed(reply))
        })
    }

    #[test]
    fn unknown_cas_are_requested_again_until_they_arrive_or_the_next_poll_is_due() {
        for (ready, seconds, found) in
            [(0, &[0][..], "CA\n"), (2, &[0, 1, 3], "CA\n"), (99, &[0, 1, 3, 7, 15], "")]
        {
            simulate(async |rig| {
                let start = Instant::now();
                rig.set([server(2)]);
                let peer = relay(start + secs(ready));
                let agent = rig.start(client(1));
                cas(&agent).await;
                sleep(2 * CA_POLL_INTERVAL).await;
                // The first request is for the names of the datacenters.
                let asked = peer.seen().requests.split_off(1);
                let times = asked.iter().map(|(at, _)| (*at - start).as_secs());
                assert_eq!(Vec::from_iter(times), seconds);
                assert_eq!(cas(&agent).await, found);
            });
        }
    }
}
