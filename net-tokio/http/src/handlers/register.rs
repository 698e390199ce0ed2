//! `/v1/catalog/register` and `deregister`: nodes without an agent, and services and checks of
//! agents that are down or elsewhere.

use std::collections::BTreeSet;

use quorate_agent::{
    external::{self, Draft},
    handle::AgentHandle,
    servers::NODE_CHECK,
    services::{SERVICE_MAINTENANCE, ServiceDefinition},
};
use quorate_catalog::{
    creation::next_create_index,
    record::{CheckRecord, CheckStatus, NodeRecord, ServiceRecord},
    view::{
        Member, Status, View,
        shared::{
            ask_for_tags, ask_to_remove, key_on, node_key, removal_key, tags_key, temporary_key,
        },
    },
};
use quorate_core::{
    Name, NodeId, Pairs, TooLong,
    catalog::{Body, Entry, RecordKey, RecordKind},
};
use quorate_host::clock;
use serde_json::Value;
use store::{
    access::{Access, Denied, Kind},
    names,
};

use crate::{
    call::Call,
    error::ApiError,
    handlers::{
        definition::{Registration, check_meta, registration, service_id},
        leave::deregister_failed,
    },
    ownership::{Ownership, registered_by_name},
    reply::Reply,
};

fn invalid(e: impl std::fmt::Display) -> ApiError {
    ApiError::Body(e.to_string())
}

/// Parses the body of a (de)registration, and checks its node name and datacenter.
fn read(handle: &AgentHandle, call: &Call<'_>) -> Result<Registration, ApiError> {
    let r = registration(call.body)?;
    if r.node.name.is_empty() {
        return Err(invalid("Must provide node"));
    }
    check_datacenter(handle, &r)?;
    Ok(r)
}

/// Fails if the registration is for another datacenter.
pub(crate) fn check_datacenter(handle: &AgentHandle, r: &Registration) -> Result<(), ApiError> {
    let is_here = r.datacenter.eq_ignore_ascii_case(handle.info.label.as_str());
    if r.datacenter.is_empty() || is_here { Ok(()) } else { Err(ApiError::Datacenter) }
}

fn check_node(node: &NodeRecord, needs_address: bool) -> Result<(), ApiError> {
    if needs_address && node.address.is_empty() {
        return Err(invalid("Must provide address if SkipNodeUpdate is not set"));
    }
    if node.address.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err(invalid("Address must be an IP address or a host name, without spaces"));
    }
    if !node.id.is_empty() {
        node.id.parse::<NodeId>().map_err(|e| ApiError::Body(format!("ID: {e}")))?;
    }
    Name::new(node.name.as_str()).map_err(|e| ApiError::Body(format!("Node: {e}")))?;
    Pairs::new(node.meta.clone()).map_err(|e| ApiError::Body(format!("NodeMeta: {e}")))?;
    Ok(())
}

/// The catalog records to write for an external node: the node, its service and its checks.
/// `exists` tells whether the node has the service with a given ID, or for an empty ID whether the
/// node exists. `create_index` is for the service.
pub(crate) fn records(
    r: Registration,
    create_index: Option<u64>,
    exists: impl Fn(&str) -> bool,
) -> Result<Vec<(RecordKey, Body)>, ApiError> {
    let name = r.node.name.clone();
    let mut records = Vec::new();
    let mut new_service = None;
    // As in Consul, `SkipNodeUpdate` still creates a missing node, which then needs no address.
    if !r.skip_node || !exists("") {
        check_node(&r.node, !r.skip_node && !r.is_address_optional)?;
        records.push((node_key(&name).map_err(invalid)?, r.node.encode().map_err(invalid)?));
    }
    if let Some(service) = r.service {
        let ServiceDefinition { id, record, .. } = ServiceDefinition::for_catalog(service)?
            .with_localities(&r.service_localities)
            .replacing(r.replaced.as_ref());
        new_service = Some(id.clone());
        let key = RecordKey::service(&id).and_then(|key| key_on(&name, &key));
        let body = record.encode_with_create_index(create_index);
        records.push((key.map_err(invalid)?, body.map_err(invalid)?));
    }
    for (id, check) in r.checks {
        check_service(&check, new_service.as_ref(), &name, &exists)?;
        let key = RecordKey::check(&id).and_then(|key| key_on(&name, &key));
        records.push((key.map_err(invalid)?, check.encode().map_err(invalid)?));
    }
    Ok(records)
}

/// The records that a registration writes for a node with an agent. The agent's own services and
/// checks cannot be changed, except for tags with `EnableTagOverride`. Repeating them unchanged is
/// allowed, because many programs write the whole service to change one field. Services and checks
/// that the agent does not have are stored as temporary records.
fn records_for_agent(
    view: &View,
    m: &Member,
    r: Registration,
    create_index: Option<u64>,
    exists: impl Fn(&str) -> bool,
) -> Result<Vec<(RecordKey, Body)>, ApiError> {
    let name = m.record.name.to_string();
    let address = m.address();
    let owned = |what: String, how: String| ApiError::Owned { what, node: name.clone(), how };
    let of_node = view.services.of_node(m.record.id);
    let is_own = |key: &RecordKey| !view.temporary.contains_key(&(m.record.id, key.clone()));
    let temporary = |key: RecordKey, body: Result<Body, TooLong>| {
        temporary_key(&(m.record.id, key)).and_then(|key| Ok((key, body?))).map_err(invalid)
    };
    let mut records = Vec::new();
    let mut new_service = None;
    if let Some(service) = r.service {
        let ServiceDefinition { id, record: new, .. } = ServiceDefinition::for_catalog(service)?
            .with_localities(&r.service_localities)
            .replacing(r.replaced.as_ref());
        let key = RecordKey::service(&id).map_err(invalid)?;
        let own_instance = if is_own(&key) { of_node.and_then(|n| n.instance(&id)) } else { None };
        match own_instance {
            None => records.push(temporary(key, new.encode_with_create_index(create_index))?),
            Some(instance) if has_free_tags(&instance.record(), &new) => {
                // As in Consul, only the tags change, and the other fields remain the agent's.
                if new.tags == instance.record().tags {
                    return Ok(Vec::new());
                }
                return Ok(vec![ask_for_tags(view, m, instance, new.tags).map_err(invalid)?]);
            }
            Some(instance) if is_same(&instance.record(), &new) => {}
            Some(_) => {
                let how = format!("PUT /v1/agent/service/register at {address}");
                return Err(owned(format!("the service '{id}'"), how));
            }
        }
        new_service = Some(id);
    }
    if !r.skip_node && r.node.address != address {
        let how = "advertise_addr; or set SkipNodeUpdate to leave it as it is";
        return Err(owned(format!("the address {address}"), how.into()));
    }
    for (id, check) in r.checks {
        let key = RecordKey::check(&id).map_err(invalid)?;
        let own_check = if is_own(&key) { of_node.and_then(|n| n.checks.get(&id)) } else { None };
        match own_check {
            None => {
                check_service(&check, new_service.as_ref(), &name, &exists)?;
                records.push(temporary(key, check.encode())?);
            }
            Some(known) if known.status == check.status => {}
            Some(_) => {
                let how = format!("PUT /v1/agent/check/update/{id} at {address}, if it has a TTL");
                return Err(owned(format!("the check '{id}'"), how));
            }
        }
    }
    Ok(records)
}

/// Whether the catalog registration `new` may change the tags of an agent's service `old`
/// (`EnableTagOverride`).
fn has_free_tags(old: &ServiceRecord, new: &ServiceRecord) -> bool {
    old.enable_tag_override && names::same(&old.name, &new.name)
}

/// Whether registering the service `new` over `old` changes nothing. An omitted address or metadata
/// counts as unchanged.
fn is_same(old: &ServiceRecord, new: &ServiceRecord) -> bool {
    names::same(&old.name, &new.name)
        && (&old.tags, old.port) == (&new.tags, new.port)
        && (new.address.is_empty() || new.address == old.address)
        && (new.meta.is_empty() || new.meta == old.meta)
}

/// Fails if a check's service neither exists nor is the `new` service of the same registration.
fn check_service(
    check: &CheckRecord,
    new: Option<&String>,
    node: &str,
    exists: impl Fn(&str) -> bool,
) -> Result<(), ApiError> {
    let id = &check.service_id;
    if id.is_empty() || new == Some(id) || exists(id) {
        return Ok(());
    }
    Err(ApiError::NoSuchService(id.clone(), node.to_owned()))
}

/// Whether a registration leaves a node unchanged. For a node with an agent, only the address is
/// compared, because the other fields are ignored.
pub(super) fn keeps_node(m: &Member, r: &Registration) -> bool {
    let content = |n: &NodeRecord| {
        let [meta, tagged] =
            [&n.meta, &n.tagged_addresses].map(|all| BTreeSet::from_iter(all.clone()));
        (n.name.clone(), n.id.clone(), meta, tagged, n.locality())
    };
    let is_same = |old: &NodeRecord| content(old) == content(&r.node);
    r.skip_node || m.address() == r.node.address && m.external.as_deref().is_none_or(is_same)
}

/// Fails unless the caller may write everything in the registration, and all that it replaces.
pub(crate) fn permit_write(call: &Call<'_>, view: &View, r: &Registration) -> Result<(), Denied> {
    if !call.who().is_controlled() {
        return Ok(());
    }
    let own = Ownership::new(call.who(), view, &r.node.name);
    own.check_host()?;
    let mut new = None;
    if let Some(service) = &r.service {
        // Use the unvalidated fields, because an ACL error must come before a validation error.
        let record = ServiceRecord {
            name: service.name.clone().unwrap_or_default(),
            tags: service.tags.clone(),
            extra: service.proxy.iter().map(|json| ("Proxy".to_owned(), json.clone())).collect(),
            ..ServiceRecord::default()
        };
        let id = service.id.as_ref().unwrap_or(&record.name);
        own.register_record(id, &record)?;
        new = Some(id.clone());
    }
    // Without a token, even an unchanged node needs `node:write`. Otherwise anybody could probe
    // which nodes exist.
    let is_only_node = r.service.is_none() && r.checks.is_empty();
    let only_asks = is_only_node && call.caller.secret().is_empty();
    if only_asks || !registered_by_name(view, own.node).is_some_and(|m| keeps_node(m, r)) {
        own.change_node()?;
    }
    r.checks.iter().try_for_each(|(id, check)| {
        if check.service_id.is_empty() || new.as_ref() != Some(&check.service_id) {
            own.change_instance_or_node(&check.service_id)?;
        }
        own.take_check_id(id, &check.service_id)
    })
}

/// Fails if the caller may not remove a service, a check or a node.
pub(crate) fn permit_removal(call: &Call<'_>, view: &View, r: &Registration) -> Result<(), Denied> {
    let own = Ownership::new(call.who(), view, &r.node.name);
    own.check_host()?;
    match r.service_id.as_str() {
        "" => own.change_instance_or_node(&own.owner_of_check(&r.check_id).unwrap_or_default()),
        id => own.change_instance_or_node(id),
    }
}

/// Adds to `draft.reads` the keys of the records on which the request's outcome depends.
///
/// The agent checks ACLs and plans the write from its own copy of the catalog, which may be
/// outdated. A write through Raft commits only if the listed records are unchanged, so the list
/// must have every record that the plan reads and that another agent can write.
pub(crate) fn note_reads(view: &View, r: &Registration, draft: &mut Draft) {
    let name = &r.node.name;
    let known = registered_by_name(view, &r.node.name);
    let of_node = known.and_then(|m| view.services.of_node(m.record.id));
    let mut services = vec![r.service_id.clone()];
    if let Some(service) = &r.service {
        services.extend(service.id.clone().filter(|id| !id.is_empty()).or(service.name.clone()));
        let proxy = service.proxy.as_deref().and_then(|json| serde_json::from_str(json).ok());
        let proxy: Value = proxy.unwrap_or_default();
        services.extend(proxy["DestinationServiceID"].as_str().map(str::to_owned));
    }
    services.extend(r.checks.iter().map(|(_, check)| check.service_id.clone()));
    let checks = || r.checks.iter().map(|(id, _)| id).chain([&r.check_id]);
    for id in checks() {
        services.extend(of_node.and_then(|n| n.checks.get(id)).map(|c| c.service_id().to_owned()));
        let maintained = id.strip_prefix(SERVICE_MAINTENANCE).and_then(|id| id.strip_prefix(':'));
        services.extend(maintained.map(str::to_owned));
    }
    let services = services.iter().map(|id| RecordKey::service(id));
    let keys = services.chain(checks().map(|id| RecordKey::check(id))).flatten();
    let keys = keys.filter(|key| !key.id().is_empty());
    // `flatten` and `flat_map` below drop the errors for keys that are too long, because no record
    // can have such a key.
    match known.filter(|m| m.external.is_none()) {
        Some(m) => draft.reads.extend(keys.flat_map(|key| {
            let tags = (key.kind == RecordKind::SERVICE).then_some(tags_key);
            let target = (m.record.id, key);
            let all = [temporary_key(&target), removal_key(&target)].into_iter();
            all.chain(tags.map(|key| key(&target))).flatten()
        })),
        None => {
            draft.needs_order = true;
            // Also read the nodes with the same ID, in case this agent has missed a rename and
            // still has the former name.
            let id = known.and_then(|m| m.external.as_ref()?.id.parse().ok());
            let holders = id.into_iter().flat_map(|id| view.hosts.with_given_id(id));
            draft.reads.extend(holders.flat_map(|m| node_key(m.record.name.as_str())));
            draft.reads.extend(keys.flat_map(|key| key_on(name, &key)).chain(node_key(name)));
        }
    }
}

/// The records to write for a registration that has passed its ACL check.
pub(crate) fn additions(
    call: &Call<'_>,
    view: &View,
    mut r: Registration,
    draft: &mut Draft,
) -> Result<Vec<Entry>, ApiError> {
    let known = registered_by_name(view, &r.node.name);
    let of_node = known.and_then(|m| view.services.of_node(m.record.id));
    let exists = |service: &str| match service {
        "" => known.is_some(),
        _ => of_node.is_some_and(|n| n.instance(service).is_some()),
    };
    let mut create_index = None;
    if let Some(service) = &r.service {
        check_meta(service)?;
        if let Some(old) = service_id(service).and_then(|id| of_node?.instance(id)) {
            r.replaced = Some(old.record());
            create_index = Some(old.shown_create_index());
        } else {
            let name = service.name.as_deref().unwrap_or_default();
            let newest = view.services.newest_create_index(name);
            create_index = Some(next_create_index(newest, clock::since_epoch(), view.index));
        }
    }
    let own = Ownership::new(call.who(), view, &r.node.name);
    own.check_share(usize::from(r.service.is_some()) + r.checks.len()).map_err(invalid)?;
    let mut writes = Vec::new();
    let records = match known.filter(|m| m.external.is_none()) {
        Some(m) => records_for_agent(view, m, r, create_index, exists)?,
        None => {
            own.check_external()?;
            check_reserved(view, &r)?;
            for old in renamed(view, &r) {
                let name = old.record.name.as_str();
                draft.reads.extend(node_key(name));
                call.who().check(Kind::Node, name, Access::Write)?;
                writes.extend(removals(view, old, &Registration::default())?);
            }
            records(r, create_index, exists)?
        }
    };
    writes.extend(records.into_iter().map(|(key, body)| (key, Some(body))));
    Ok(writes)
}

/// Fails if a registration takes a running agent's node ID. As in Consul, it also fails if it takes
/// the name of a node that has another ID and a healthy `serfHealth`.
fn check_reserved(view: &View, r: &Registration) -> Result<(), ApiError> {
    let holder = r.node.id.parse().ok().and_then(|id| view.member(id));
    if holder.is_some_and(|m| m.external.is_none() && m.status == Status::Alive) {
        return Err(ApiError::Body(format!("Node ID {} belongs to an agent", r.node.id)));
    }
    if r.skip_node {
        return Ok(());
    }
    let Some(m) = view.hosts.by_name(&r.node.name) else { return Ok(()) };
    let id = m.external.as_ref().map_or("", |node| &node.id);
    let check = view.services.of_node(m.record.id).and_then(|n| n.checks.get(NODE_CHECK));
    let is_other = !id.is_empty() && !r.node.id.is_empty() && !id.eq_ignore_ascii_case(&r.node.id);
    if is_other && check.is_some_and(|check| check.status != CheckStatus::Critical) {
        return Err(invalid(format!("Node name {} is reserved by node {id}", r.node.name)));
    }
    Ok(())
}

/// The external nodes whose ID a registration gives to another name. As in Consul, they are removed
/// with their services and checks.
pub(super) fn renamed<'a>(view: &'a View, r: &Registration) -> Vec<&'a Member> {
    let known = view.hosts.by_name(&r.node.name);
    let Ok(id) = r.node.id.parse() else { return Vec::new() };
    let holders = Vec::from_iter(view.hosts.with_given_id(id));
    let is_kept = |m: &Member| r.skip_node || holders.iter().any(|h| h.record.id == m.record.id);
    if known.is_some_and(is_kept) { Vec::new() } else { holders }
}

/// Plans a deregistration that has passed its ACL check. Returns the records to write, and the
/// member to force-leave if the request removes the whole node of a failed agent.
pub(crate) fn deletions<'a>(
    call: &Call<'_>,
    view: &'a View,
    r: &Registration,
) -> Result<(Vec<Entry>, Option<&'a Member>), ApiError> {
    let is_all = r.service_id.is_empty() && r.check_id.is_empty();
    match registered_by_name(view, &r.node.name) {
        Some(m) if is_all && m.external.is_none() => match m.status {
            Status::Failed => Ok((Vec::new(), Some(m))),
            _ => Err(ApiError::IsAlive(m.record.name.to_string())),
        },
        Some(m) => {
            let writes = removals(view, m, r)?;
            // A request to the owning agent takes room in the catalog until that agent obeys.
            let requests = writes.iter().filter(|(_, body)| body.is_some()).count();
            if requests > 0 {
                let own = Ownership::new(call.who(), view, &r.node.name);
                own.check_share(requests).map_err(invalid)?;
            }
            Ok((writes, None))
        }
        None => Ok((Vec::new(), None)),
    }
}

/// The writes that remove an external node, a service or a check. If the owning agent is down, it
/// carries out the removal at its next start.
fn removals(view: &View, m: &Member, r: &Registration) -> Result<Vec<Entry>, ApiError> {
    let id = m.record.id;
    let name = m.record.name.as_str();
    let wanted = |key: &RecordKey, service_id: &str| match (&*r.service_id, &*r.check_id) {
        ("", "") => true,
        ("", check) => key.id() == check,
        (service, _) => service_id == service,
    };
    let node = view.services.of_node(id);
    let checks = node.into_iter().flat_map(|n| n.checks.iter());
    let checks = checks.filter(|c| wanted(c.key(), c.service_id())).map(|c| c.key().clone());
    let services = node.into_iter().flat_map(|n| n.instances.iter());
    let services = services.filter(|i| match r.check_id.is_empty() {
        true => wanted(i.key(), i.id()),
        false => i.id() == r.service_id,
    });
    let mut writes = Vec::new();
    for key in services.map(|i| i.key().clone()).chain(checks) {
        let target = (id, key);
        if m.external.is_some() {
            writes.push((key_on(name, &target.1).map_err(invalid)?, None));
        } else if view.temporary.contains_key(&target) {
            writes.push((temporary_key(&target).map_err(invalid)?, None));
        } else if r.service_id.is_empty() || target.1.kind == RecordKind::SERVICE {
            // Ask the owning agent to remove the record. It removes a service's checks with the
            // service, so those need no request of their own.
            writes.extend(ask_to_remove(m, target.1).map(|(key, body)| (key, Some(body))));
        }
    }
    if r.service_id.is_empty() && r.check_id.is_empty() {
        writes.push((node_key(name).map_err(invalid)?, None));
    }
    Ok(writes)
}

/// Calls `decide` with the current catalog to plan a (de)registration, and commits the entries that
/// it returns. Passes on the `T` that `decide` returns with them.
async fn write<T>(
    handle: &AgentHandle,
    call: &Call<'_>,
    r: &Registration,
    decide: impl Fn(&View, &mut Draft) -> Result<(Vec<Entry>, T), ApiError>,
) -> Result<T, ApiError> {
    let decide = |view: &View| {
        let mut draft = Draft::default();
        note_reads(view, r, &mut draft);
        match decide(view, &mut draft) {
            Ok((writes, rest)) => (Draft { writes, ..draft }, Ok(rest)),
            Err(e) => (Draft { is_refused: true, ..draft }, Err(e)),
        }
    };
    external::write(handle, call.caller, &[], decide).await?.0
}

/// `PUT /v1/catalog/register`.
pub(crate) async fn register(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let _timer = handle.time_registration();
    let r = read(handle, call)?;
    let decide = |view: &View, draft: &mut Draft| {
        permit_write(call, view, &r)?;
        Ok((additions(call, view, r.clone(), draft)?, ()))
    };
    write(handle, call, &r, decide).await?;
    Ok(call.reply(&true))
}

/// `PUT /v1/catalog/deregister`.
pub(crate) async fn deregister(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let _timer = handle.time_deregistration();
    let r = read(handle, call)?;
    let decide = |view: &View, _: &mut Draft| {
        // As in Consul, `node:write` allows removing anything on the node, except in a transaction.
        // It is checked second so that `acl suggest`, which derives policies from recorded checks,
        // proposes the narrower `service:write`.
        if let Err(denied) = permit_removal(call, view, &r)
            && !call.who().may(Kind::Node, &r.node.name, Access::Write)
        {
            return Err(denied.into());
        }
        let (writes, failed) = deletions(call, view, &r)?;
        Ok((writes, failed.map(|m| m.record.name.clone())))
    };
    if let Some(failed) = write(handle, call, &r, decide).await? {
        deregister_failed(handle, call, failed).await?;
    }
    Ok(call.reply(&true))
}
