//! Asks another datacenter about a name for `quorate why`, and says why a datacenter is silent.

use quorate_base::text::escape;
use quorate_catalog::{
    dns::meaning::RemoteName,
    doctor::{
        report::{SERVER_PORT_CLOSED, abridged, shortened},
        trace::{Barrier, Remote, RemoteInstance},
    },
    view::{Status, View},
};
use quorate_proxy::plan::{Endpoints, Transport};
use serde::de::IgnoredAny;
use serde_json::Value;
use store::access::Caller;

use crate::{
    handle::AgentHandle,
    proxy_config::{ProxyConfigError, read_remote},
    rpc::failures::LinkError,
    store_error::StoreError,
};

/// Asks the datacenter in `name` what it shows to `caller`, and to this agent's token for DNS.
pub(super) async fn ask(handle: &AgentHandle, caller: &Caller, name: &RemoteName) -> Remote {
    let there = &name.datacenter;
    let mut remote = Remote {
        datacenter: there.clone(),
        is_virtual: name.is_virtual,
        instances: Vec::new(),
        lacks_proxy: false,
        barrier: None,
    };
    let is_hidden = match shows_dns_nothing(handle, caller, name, &mut remote.instances).await {
        Ok(is_hidden) => is_hidden,
        Err(e) => return Remote { barrier: Some(barrier(handle, there, e).await), ..remote },
    };
    remote.barrier = is_hidden.then_some(Barrier::Hidden);
    if name.is_virtual && !remote.instances.is_empty() {
        let path = format!("/v1/quorate/instances/{}", escape(&name.service));
        let found = read_remote::<Endpoints>(handle, caller, there, &path).await;
        remote.lacks_proxy =
            found.is_ok_and(|found| found.targets.values().all(|way| *way == Transport::Plain));
    }
    remote
}

/// Whether ACLs keep the token for DNS from resolving `name`. Fills `own` with the instances that
/// `caller` may read.
async fn shows_dns_nothing(
    handle: &AgentHandle,
    caller: &Caller,
    name: &RemoteName,
    own: &mut Vec<RemoteInstance>,
) -> Result<bool, ProxyConfigError> {
    let there = &name.datacenter;
    let dns = handle.access().dns_caller();
    if !name.service.is_empty() {
        let path = format!("/v1/health/service/{}", escape(&name.service));
        let (of_dns, of_caller) = tokio::join!(
            biased;
            read_remote::<Vec<IgnoredAny>>(handle, &dns, there, &path),
            read_remote::<Vec<Value>>(handle, caller, there, &path)
        );
        own.extend(of_caller.unwrap_or_default().iter().map(instance));
        let is_shown = !of_dns?.is_empty();
        if is_shown || !own.is_empty() {
            return Ok(!is_shown);
        }
    }
    // A hidden service looks like one that does not exist. But every datacenter has nodes.
    let nodes: Vec<IgnoredAny> = read_remote(handle, &dns, there, "/v1/catalog/nodes").await?;
    Ok(nodes.is_empty())
}

/// Converts an element of the answer of `/v1/health/service`.
fn instance(entry: &Value) -> RemoteInstance {
    let text = |value: &Value| shortened(value.as_str().unwrap_or_default());
    let service = &entry["Service"];
    let mut checks = entry["Checks"].as_array().into_iter().flatten();
    let is_udp = service["Tags"].as_array().into_iter().flatten().any(|tag| tag == "udp");
    let port = service["Port"].as_u64().and_then(|port| port.try_into().ok());
    let mut address = text(&service["Address"]);
    if address.is_empty() {
        address = text(&entry["Node"]["Address"]);
    }
    RemoteInstance {
        node: text(&entry["Node"]["Node"]),
        address,
        port: if is_udp { 0 } else { port.unwrap_or(0) },
        is_healthy: checks.all(|check| check["Status"] != "critical"),
    }
}

async fn barrier(handle: &AgentHandle, there: &str, error: ProxyConfigError) -> Barrier {
    let is_removed = handle
        .access()
        .with_book(|acls| acls.revoked_elsewhere().get(there).is_some_and(|one| one.is_removed));
    match error {
        _ if is_removed => Barrier::Removed,
        ProxyConfigError::Store(StoreError::NoDatacenter) => {
            Barrier::Unknown(handle.federation().datacenter_names().await)
        }
        ProxyConfigError::Store(StoreError::NoServer(_)) => Barrier::NoServer,
        ProxyConfigError::Store(StoreError::CutOff(_)) => Barrier::Unreachable,
        ProxyConfigError::RemoteRefused(_, why) => Barrier::Refused(abridged(why.trim())),
        other => Barrier::Refused(abridged(&other.to_string())),
    }
}

/// The detail of the notice that a datacenter is silent: the error of a handshake with one of its
/// servers, [`SERVER_PORT_CLOSED`], or nothing if its servers do not even gossip.
pub(super) fn why_silent(handle: &AgentHandle, datacenter: &str) -> String {
    let Some(all) = handle.datacenters() else { return String::new() };
    let pool = all.node().view();
    let mut servers = Vec::from_iter(pool.members());
    servers.retain(|m| pool.datacenter(m).eq_ignore_ascii_case(datacenter));
    let mut addresses = servers.iter().filter_map(|m| View::server_addr(m));
    let failures = &all.keys().failures;
    // A server that stops also closes its connections, so that says nothing about a failed one.
    let is_alive = servers.iter().any(|m| m.status == Status::Alive && !m.suspect);
    let lasting = |why: &LinkError| is_alive || *why != LinkError::Closed;
    match addresses.find_map(|addr| failures.with(addr.ip()).filter(lasting)) {
        Some(why) => why.to_string(),
        None if is_alive => SERVER_PORT_CLOSED.to_owned(),
        None => String::new(),
    }
}
