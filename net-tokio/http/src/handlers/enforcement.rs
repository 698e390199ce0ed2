//! Compares what hosts announce with their lists, for the flags of `hosts` that change something.

use std::collections::{BTreeMap, BTreeSet};

use quorate_agent::{
    enrollment::{self, Flaw, find_flaws},
    handle::AgentHandle,
};
use quorate_catalog::{
    record::{NodeRecord, ServiceRecord},
    view::{
        Member, Status, View,
        shared::{About, NewTags},
    },
};
use quorate_core::catalog::{RecordKind, SharedRecord};
use serde_json::{Value, json};
use store::{
    access::{Caller, Kind},
    manage::ops::{
        Announcer, Binary, EditList, HostLimit, HostSummary, ListEdit, ListExternal, ListHosts,
        PreviewEnforcement, PreviewLimits, SetEnforcement,
    },
    versions::SENDERS,
};

use crate::{body, call::Call, error::ApiError, reply::Reply};

const NOT_ALLOWED: &str = "the host's policy does not allow it; register it again with a token";
const UNKNOWN: &str = "it is not alive, so its services are unknown";

/// Fails unless this agent knows what all enrolled hosts announce.
fn check_cluster(handle: &AgentHandle) -> Result<(), ApiError> {
    if !handle.store().is_enrolled() {
        let why = "only a cluster from 'quorate init' has host policies; during an \
                   adoption, run this on a server";
        return Err(ApiError::Parameter(why.into()));
    }
    if !handle.is_complete(&handle.view()) {
        return Err(ApiError::no_cluster(handle));
    }
    Ok(())
}

/// The member with the name `node`, and those of its services that the caller may see.
fn announcer(view: &View, call: &Call<'_>, node: &str) -> Announcer {
    let mut host = enrollment::announcer(view, node);
    host.services.retain(|name| call.sees(Kind::Service, name));
    host
}

/// Why enforcement refuses a host, and what to do about it.
fn obstacle(
    member: Option<&Member>,
    host: Option<&HostSummary>,
    has_credential: bool,
    flaw: Option<Flaw>,
) -> Option<&'static str> {
    if member.is_some_and(|m| m.record.protocol.1 < SENDERS) {
        return Some("its version is too old; upgrade it");
    }
    if flaw == Some(Flaw::OverQuota) {
        return Some("its services exceed the quota of a host; raise limits.catalog_max_size");
    }
    // A server signs its own credential, and needs neither a record nor a token for that.
    if flaw.is_none() && member.is_some_and(|m| m.record.role.is_server()) {
        return None;
    }
    let Some(host) = host else {
        return Some("no host is enrolled under this name; run 'quorate join' there");
    };
    if host.lacks.iter().any(|part| part == "token") {
        Some("its host token is deleted; run 'quorate join' there")
    } else if has_credential && flaw.is_none() {
        None
    } else if member.is_some_and(|m| m.status == Status::Alive) {
        Some("it has no credential yet; upgrade all servers, or see its log")
    } else {
        Some("it is down and has no credential; upgrade it before it starts")
    }
}

/// Whether a host may return with services beyond its policy that the catalog does not show. A
/// failed member still has its records, unlike one that has left or was reaped.
fn has_unknown_services(member: Option<&Member>, host: &HostSummary) -> bool {
    let has_records = member.is_some_and(|m| matches!(m.status, Status::Alive | Status::Failed));
    let allows_all = host.services.iter().any(|rule| rule == "*")
        && !host.services.iter().any(|rule| rule.starts_with('!'));
    !has_records && !allows_all && !host.server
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

/// Describes a record in the Raft log, which enforcement keeps whoever has written it. `None` for a
/// tombstone, a check of an external node, and what the caller may not see.
fn kept(view: &View, call: &Call<'_>, record: &SharedRecord) -> Option<Value> {
    let body = record.body.as_ref()?;
    let about = About::new(&record.key)?;
    let mut node = record.key.id().split('\0').next()?;
    if let About::Temporary((id, _)) | About::Removal((id, _)) | About::Tags((id, _)) = &about
        && let Some(member) = view.by_id(*id)
    {
        node = member.record.name.as_str();
    }
    let (kind, name, detail) = match &about {
        About::Node => {
            let external = NodeRecord::decode(body)?;
            ("node", external.name, external.address)
        }
        About::On((_, key)) | About::Temporary((_, key)) if key.kind == RecordKind::SERVICE => {
            let service = ServiceRecord::decode(body)?;
            let address = format!("{}:{}", service.address, service.port);
            let names = service.needed_names(key.id());
            if !names.iter().all(|name| call.sees(Kind::Service, name)) {
                return None;
            }
            ("service", names.join(","), address)
        }
        About::On(_) | About::Coordinate(_) => return None,
        // A request names only an ID, so it is for callers that may read any service.
        _ if !call.sees(Kind::Service, "") => return None,
        About::Temporary((_, key)) => ("check", key.id().to_owned(), String::new()),
        About::Removal((_, key)) => ("removal", key.id().to_owned(), String::new()),
        About::Tags((_, key)) => ("tags", key.id().to_owned(), NewTags::decode(body)?.to.join(",")),
    };
    call.sees_node(node)
        .then(|| json!({ "Node": node, "Kind": kind, "Name": name, "Detail": detail }))
}

/// `GET /v1/quorate/enforcement`. With `?quick`, no host is examined.
pub(crate) async fn show(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_cluster(handle)?;
    if call.query.has("quick") {
        let is_on = handle.access().with_book(|acls| acls.enforces_hosts());
        return Ok(call.reply(&json!({ "Enforced": is_on })));
    }
    let hosts = match handle.store().run(call.caller, ListHosts { node: None }).await? {
        Ok(all) => BTreeMap::from_iter(all.into_iter().map(|host| (host.node.clone(), host))),
        Err(refusal) => return Ok(refusal.into()),
    };
    handle.access().catch_up().await;
    let is_on = handle.access().with_book(|acls| acls.enforces_hosts());
    // An ephemeral host that is no member will not come back.
    let mut nodes =
        BTreeSet::from_iter(hosts.values().filter(|h| !h.ephemeral).map(|h| h.node.clone()));
    for member in handle.view().members().filter(|m| m.status != Status::Left) {
        nodes.insert(member.record.name.as_str().to_ascii_lowercase());
    }
    let nodes = Vec::from_iter(nodes.into_iter().filter(|node| call.sees_node(node)));
    let mut refused = Vec::new();
    for some in nodes.chunks(Announcer::MAX_BATCH) {
        let announcers =
            Vec::from_iter(some.iter().map(|node| announcer(&handle.view(), call, node)));
        let members = Vec::from_iter(announcers.iter().filter_map(|host| host.member));
        let flaws = BTreeMap::from_iter(find_flaws(handle, &members).await);
        let request = PreviewEnforcement { hosts: announcers };
        let verdicts = match handle.store().run(call.caller, request).await? {
            Ok(verdicts) => verdicts,
            Err(refusal) => return Ok(refusal.into()),
        };
        let view = handle.view();
        for (node, services) in some.iter().zip(verdicts) {
            let member = view.member_by_name(node);
            let present = member.filter(|m| m.status != Status::Left);
            let flaw = present.and_then(|m| flaws.get(&m.record.id).copied());
            let host = hosts.get(node);
            if let Some(reason) = obstacle(member, host, services.is_some(), flaw) {
                refused.push(json!({ "Node": node, "Reason": reason }));
            } else if !is_on && host.is_some_and(|host| has_unknown_services(member, host)) {
                let reason = format!("{UNKNOWN}; start it to see whether any would be refused");
                refused.push(json!({ "Node": node, "Reason": reason }));
            }
            for service in services.unwrap_or_default() {
                refused.push(json!({ "Node": node, "Service": service, "Reason": NOT_ALLOWED }));
            }
        }
    }
    let mut all_kept = Vec::new();
    let mut after = None;
    loop {
        let page = match handle.store().run(&Caller::Anybody, ListExternal { after }).await? {
            Ok(Binary(page)) => page,
            Err(refusal) => return Ok(refusal.into()),
        };
        let Some(last) = page.last() else { break };
        after = Some(last.key.clone());
        let view = handle.view();
        all_kept.extend(page.iter().filter_map(|record| kept(&view, call, record)));
    }
    Ok(call.reply(&json!({ "Enforced": is_on, "Refused": refused, "Kept": all_kept })))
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
        let servers = Vec::from_iter(handle.view().live_servers().map(|m| m.record.id));
        if !find_flaws(handle, &servers).await.is_empty() {
            let why = "agents would refuse a server; repair what 'quorate hosts -enforce' lists";
            return Err(ApiError::Parameter(why.into()));
        }
    }
    if let Err(refusal) = handle.store().run(call.caller, SetEnforcement { is_on }).await? {
        return Ok(refusal.into());
    }
    handle.access().catch_up().await;
    Ok(call.reply(&true))
}

/// `GET /v1/quorate/host-limits`.
pub(crate) async fn limits(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_cluster(handle)?;
    let mut nodes = BTreeSet::from_iter(call.query.all("node").map(str::to_ascii_lowercase));
    if nodes.is_empty() {
        match handle.store().run(call.caller, ListHosts { node: None }).await? {
            Ok(all) => nodes.extend(all.into_iter().filter(|h| !h.server).map(|h| h.node)),
            Err(refusal) => return Ok(refusal.into()),
        }
    }
    let nodes = Vec::from_iter(nodes.into_iter().filter(|node| call.sees_node(node)));
    let mut limits = Vec::new();
    for some in nodes.chunks(Announcer::MAX_BATCH) {
        let view = handle.view();
        let hosts = Vec::from_iter(some.iter().map(|node| announcer(&view, call, node)));
        let status = |node: &String| view.member_by_name(node).map(|m| m.status);
        let statuses = Vec::from_iter(some.iter().map(status));
        drop(view);
        let planned = match handle.store().run(call.caller, PreviewLimits { hosts }).await? {
            Ok(planned) => planned,
            Err(refusal) => return Ok(refusal.into()),
        };
        for (mut limit, status) in planned.into_iter().zip(statuses) {
            if limit.obstacle.is_none() && status != Some(Status::Alive) {
                let obstacle = Some(UNKNOWN.into());
                limit = HostLimit { node: limit.node, obstacle, ..HostLimit::default() };
            }
            limits.push(limit);
        }
    }
    Ok(call.reply(&limits))
}

/// `PUT /v1/quorate/host-services/NODE`.
pub(crate) async fn edit_list(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut edit = ListEdit { node: call.param.to_ascii_lowercase(), ..ListEdit::default() };
    body::read(call.body, |name, field| {
        match name {
            "allow" => edit.allow = field.texts()?,
            "remove" => edit.remove = field.texts()?,
            "dryrun" => edit.is_dry_run = field.flag()?.unwrap_or_default(),
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    check_cluster(handle)?;
    if !edit.remove.is_empty() && call.sees_node(&edit.node) {
        edit.announced = announcer(&handle.view(), call, &edit.node).services;
    }
    Ok(match handle.store().run(call.caller, EditList { edit }).await? {
        Ok(list) => call.reply(&list),
        Err(refusal) => refusal.into(),
    })
}
