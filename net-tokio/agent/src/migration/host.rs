//! Whether this host can move from Consul to quorate, and the record that it has.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use store::{
    access::Caller,
    consul::caveats::Caveat,
    manage::ops::{MoveHost, MoveHostBack, Operation, ReadLosses, RecheckLosses},
    state::migration::Phase,
};
use tokio::time::timeout;

use super::{
    bridge::{Bridge, ask_leader, token_for_consul},
    consul_api::{ConsulApi, items, text},
    error::{MigrationError, failed},
    preflight,
};
use crate::handle::AgentHandle;

/// How long a request with `?fresh` waits for the leader to examine a new snapshot of Consul. After
/// the timeout, the results for the previous snapshot are used.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// This host's ports, and the obstacles to moving it from Consul. With `is_fresh`, the leader first
/// checks again which records would be lost.
pub async fn host_status(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
    is_fresh: bool,
) -> Result<Value, MigrationError> {
    let bridge = consul.bridge;
    let mut shown = json!({"Redirect": bridge.redirect});
    // `Finished` is final, so in that phase there is no need to ask the leader.
    if bridge.phase() != Phase::Finished {
        let agent = consul.read::<Value>("agent/self").await;
        let checked = match &agent {
            Ok(agent) => check_agent(handle, consul, agent).await.map_err(|e| e.to_string()),
            Err(e) => Err(e.to_string()),
        };
        let mut progress = bridge.progress(handle).await?;
        let can_copy = agent.is_ok() && progress.phase == Phase::Forwarding && !progress.is_stalled;
        if is_fresh && progress.has_losses && can_copy {
            // Ignore errors, because a leader of version 0.5.0 refuses this operation.
            let copying = bridge.until_copied(handle, |node| RecheckLosses { node });
            let _ = timeout(RECHECK_TIMEOUT, Box::pin(copying)).await;
            progress = bridge.progress(handle).await?;
        }
        shown["Obstacle"] = json!(checked.as_ref().err());
        let services = match &agent {
            Ok(_) => consul.read("agent/services").await?,
            Err(_) => Value::Null,
        };
        let mut losses = preflight::sidecar_losses(handle, &services);
        if let Ok(Some(caveat)) = checked {
            losses.insert("auto-encrypt".into(), caveat.to_string());
        }
        let mut risks = Vec::from_iter(losses.values().cloned());
        if progress.has_losses {
            let of_records = "records are left out or changed; 'quorate migrate status' lists them";
            for name in loss_names(handle).await {
                losses.entry(name).or_insert_with(|| of_records.into());
            }
            risks.push(of_records.into());
        }
        shown["Risks"] = json!(risks);
        shown["Losses"] = json!(losses);
        if let Ok(agent) = &agent {
            let members = consul.read("agent/members").await.unwrap_or_default();
            shown["Preflight"] = preflight::examine(handle, agent, &members);
        }
        shown["HasCopy"] = (progress.copied > 0 && !progress.is_stalled).into();
    }
    if bridge.phase() == Phase::Finished {
        let behind = bridge.leads_to_quorate(&bridge.private_url).await;
        shown["HasPorts"] = (behind == Some(true)).into();
        shown["IsFinished"] = true.into();
    }
    Ok(shown)
}

/// Asks the leader which kinds of Consul's data the migration would lose. A leader of version 0.5.0
/// cannot name them, so the result is then `other`.
async fn loss_names(handle: &AgentHandle) -> Vec<String> {
    let names = ask_leader(handle, &Caller::Anybody, |node| ReadLosses { node }).await;
    names.ok().filter(|names| !names.is_empty()).unwrap_or_else(|| vec!["other".into()])
}

/// Records that this host has moved to quorate. Fails if its clients would still reach Consul.
pub async fn move_host(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
    caller: &Caller,
) -> Result<<MoveHost as Operation>::Output, MigrationError> {
    let bridge = consul.bridge;
    check_agent(handle, consul, &consul.read("agent/self").await?).await?;
    if bridge.redirect.is_some() && bridge.leads_to_quorate(&bridge.url).await != Some(true) {
        let why = "is not redirected; run 'quorate migrate host' on this agent's host";
        return Err(failed(format!("{} {why}", bridge.url)));
    }
    ask_leader(handle, caller, |node| MoveHost { node }).await
}

/// Records that this host is about to go back to Consul.
pub async fn move_host_back(
    handle: &AgentHandle,
    bridge: Option<&Bridge>,
    caller: &Caller,
) -> Result<<MoveHostBack as Operation>::Output, MigrationError> {
    let done = ask_leader(handle, caller, |node| MoveHostBack { node }).await?;
    if bridge.is_some() {
        // Forget the user events, as a restart of Consul would, or watches would get them again
        // when the host next moves to quorate.
        handle.events().hide_all();
    }
    Ok(done)
}

async fn has_other_default_token(
    handle: &AgentHandle,
    bridge: &Bridge,
) -> Result<bool, MigrationError> {
    let ours = handle.access().caller(&Caller::Anybody);
    let theirs = ConsulApi::new(bridge, "").token("self").await?.unwrap_or_default();
    // Consul resolves both default tokens, so a token that it does not know counts as anonymous.
    let ours = ConsulApi::new(bridge, token_for_consul(handle, &ours)).token("self").await?;
    let secret = |token: Value| token["SecretID"].as_str().unwrap_or("anonymous").to_owned();
    Ok(secret(theirs) != secret(ours.unwrap_or_default()))
}

/// Compares the local Consul agent's configuration with ours. Fails if clients would still reach
/// Consul, or get other permissions, after this host moves to quorate. Returns a warning if Consul
/// uses `auto_encrypt`, for the operator to accept or not.
async fn check_agent(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
    agent: &Value,
) -> Result<Option<Caveat>, MigrationError> {
    let bridge = consul.bridge;
    let has_other_default = has_other_default_token(handle, bridge).await?;
    let config = &agent["DebugConfig"];
    let grpc = &handle.info.grpc;
    let is_restricted = config["AllowWriteHTTPFrom"].get(0).is_some();
    let refuses_writes = is_restricted && consul.refuses_writes().await?;
    // From Consul 1.14 on, `ports.grpc` has no TLS, so quorate must not use TLS on that port.
    let has_other_protocol = config.get("GRPCTLSAddrs").is_some()
        && grpc.tls_addrs.iter().any(|addr| config["GRPCPort"] == addr.port());
    // Consul's servers open port 8503 for cluster peering by default. That port need not be
    // redirected to quorate.
    let is_for_peering = |url: &str| agent["Config"]["Server"] == true && url.ends_with(":8503");
    let has_tls = !handle.info.https_addrs.is_empty() || !grpc.tls_addrs.is_empty();
    let lists = ["HTTPAddrs", "HTTPSAddrs", "DNSAddrs", "GRPCAddrs", "GRPCTLSAddrs"];
    let all = lists.iter().flat_map(|list| items(&config[list])).map(text);
    let redirected = bridge.redirect.iter().flat_map(|r| r.api.iter().chain(&r.dns));
    let is_redirected = |url: &str| {
        let addr = url.split_once("://").and_then(|(_, addr)| addr.parse::<SocketAddr>().ok());
        addr.is_some_and(|addr| {
            let mut at_port = redirected.clone().filter(|own| own.port() == addr.port());
            at_port.any(|own| own.ip() == addr.ip() || own.ip().is_unspecified())
        })
    };
    let others = Vec::from_iter(all.filter(|url| !is_redirected(url) && !is_for_peering(url)));
    let why = match text(&agent["Config"]["NodeName"]) {
        other if other != handle.info.name.as_str() => {
            format!("is the node {other:?}; give quorate the same node_name")
        }
        _ if bridge.redirect.is_none() && others.len() > 1 => {
            format!("listens on {others:?}; give quorate the same ports, or leave Consul only one")
        }
        _ if bridge.redirect.is_some() && !others.is_empty() => {
            format!("also listens on {others:?}; give both the same client_addr and ports")
        }
        _ if has_other_default && preflight::forgets_tokens(agent) => {
            "has another acl.tokens.default, and does not persist tokens; give both the same".into()
        }
        _ if has_other_default => "has another acl.tokens.default; give both the same".into(),
        _ if refuses_writes => "refuses writes from this host; see allow_write_http_from".into(),
        _ if has_other_protocol => "has gRPC without TLS; give quorate ports.grpc_tls = -1".into(),
        _ if has_tls && config["AutoEncryptTLS"] == true => {
            return Ok(Some(Caveat::AutoEncrypt));
        }
        _ => return Ok(None),
    };
    Err(failed(format!("the Consul agent at {} {why}", bridge.url)))
}
