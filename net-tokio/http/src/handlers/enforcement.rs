//! `/v1/quorate/enforcement`: whether servers hold each host to its policy.

use std::collections::BTreeMap;

use quorate_agent::handle::AgentHandle;
use quorate_catalog::view::{Member, Status, View};
use serde_json::json;
use store::{
    manage::ops::{HostSummary, ListHosts, SetEnforcement},
    versions::SENDERS,
};

use crate::{body, call::Call, error::ApiError, reply::Reply};

/// Fails unless this agent can tell whom enforcement would refuse.
fn check_cluster(handle: &AgentHandle) -> Result<(), ApiError> {
    if !handle.store().is_enrolled() {
        let why = "only a cluster from 'quorate init' can enforce host policies";
        return Err(ApiError::Parameter(why.into()));
    }
    if !handle.is_complete(&handle.view()) {
        return Err(ApiError::no_cluster(handle));
    }
    Ok(())
}

/// Why servers cannot tell which host a member is, and what to do about it.
fn obstacle(member: &Member, host: Option<&HostSummary>) -> Option<&'static str> {
    match host {
        _ if member.record.protocol.1 < SENDERS => Some("its version is too old; upgrade it"),
        _ if member.record.role.is_server() => None,
        None => Some("no host is enrolled under this name; run 'quorate join' there"),
        Some(host) if host.lacks.iter().any(|part| part == "token") => {
            Some("its host token is deleted; run 'quorate join' there")
        }
        Some(_) => None,
    }
}

/// The name or ID of a server that may be too old to check its clients.
fn old_server(view: &View) -> Option<String> {
    let old = view.servers().find(|m| m.status != Status::Left && m.record.protocol.1 < SENDERS);
    if let Some(member) = old {
        return Some(member.record.name.to_string());
    }
    let voters = view.voters();
    voters.iter().find(|id| view.by_id(**id).is_none()).map(ToString::to_string)
}

/// `GET /v1/quorate/enforcement`.
pub(crate) async fn show(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_cluster(handle)?;
    let hosts = match handle.store().run(call.caller, ListHosts { node: None }).await? {
        Ok(all) => BTreeMap::from_iter(all.into_iter().map(|host| (host.node.clone(), host))),
        Err(refusal) => return Ok(refusal.into()),
    };
    handle.access().catch_up().await;
    let view = handle.view();
    let mut refused = BTreeMap::new();
    for member in view.members().filter(|m| m.status != Status::Left) {
        let name = member.record.name.as_str();
        if call.sees_node(name)
            && let Some(reason) = obstacle(member, hosts.get(&name.to_ascii_lowercase()))
        {
            refused.insert(name, json!({ "Node": name, "Reason": reason }));
        }
    }
    let is_on = handle.access().with_book(|acls| acls.enforces_hosts());
    Ok(call.reply(&json!({ "Enforced": is_on, "Refused": Vec::from_iter(refused.values()) })))
}

/// `PUT /v1/quorate/enforcement`.
pub(crate) async fn set(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut wanted = None;
    body::read(call.body, |name, field| {
        if name == "enforced" {
            wanted = field.flag()?;
        }
        Ok(name == "enforced")
    })?;
    let is_on = wanted.ok_or_else(|| ApiError::Body("Enforced must be true or false".into()))?;
    if is_on {
        check_cluster(handle)?;
        if let Some(server) = old_server(&handle.view()) {
            return Err(ApiError::Parameter(format!(
                "the server {server} would enforce nothing; upgrade and start it, or remove it"
            )));
        }
    }
    if let Err(refusal) = handle.store().run(call.caller, SetEnforcement { is_on }).await? {
        return Ok(refusal.into());
    }
    handle.access().catch_up().await;
    Ok(call.reply(&true))
}
