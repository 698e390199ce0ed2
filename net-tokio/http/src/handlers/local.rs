//! `/v1/agent/service`, `check`, `health` and `maintenance`: the services and checks of this agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use hyper::{HeaderMap, StatusCode, body::Bytes, header::HeaderName};
use quorate_agent::{
    enrollment::{request_grants, reserve_grants},
    handle::AgentHandle,
    proxy_config::merge_central_config,
    services::{
        Check, CheckDefinition, Held, LocalError, NODE_MAINTENANCE, Outcome, Registry,
        SERVICE_MAINTENANCE, Service, ServiceDefinition, endpoints::NOMAD,
    },
};
use quorate_base::task;
use quorate_catalog::{
    record::{CheckStatus, ServiceRecord},
    topics::Topic,
    view::GrpcInfo,
};
use serde::Serialize;
use serde_json::{Value, json};
use store::{
    access::{Access, Caller, Kind, Who},
    text::filter::parse_bool,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use crate::{
    call::Call,
    error::ApiError,
    handlers::{
        content_hash::{of_bool, of_list, of_map, of_number, of_object, of_text},
        definition,
        health::CheckJson,
        service::{AddressJson, WeightsJson, proxy},
    },
    ownership::{is_from_nomad, permit_local},
    reply::{Content, LazyList, LazyMap, Reply},
    stream_body::HEARTBEAT_INTERVAL,
};

/// The header with the URLs of the gRPC ports, which `agent/service/ID` sends for a proxy.
/// `agent/self` has the ports too, but a proxy's token often may not read that.
pub const GRPC_ADDRESSES: &str = "x-quorate-grpc";

/// An empty reply with status 200 if the change has succeeded, or else its error.
fn done(changed: Result<(), LocalError>) -> Result<Reply, ApiError> {
    Ok(changed.map(|()| Reply::empty(StatusCode::OK))?)
}

/// Has a successful change logged with its caller.
fn logged(reply: Reply, change: String) -> Reply {
    Reply { change: Some(change.into()), ..reply }
}

/// `PUT /v1/agent/service/register`.
pub(crate) async fn register(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let _timer = handle.time_registration();
    let registered = |id: &str| Some(handle.local().registry().services().get(id)?.record.clone());
    let service = definition::agent_service(call.body, registered)?;
    if let Some(denied) = denial(handle, call.who(), call.caller, &service) {
        return Ok(denied);
    }
    if let Some(why) = service.missing_feature().or_else(|| service.invalid_upstream()) {
        // Accept Nomad's services with a warning. Nomad would not show a refusal to the job's
        // owner, and would delay the registrations of all other jobs. The owner sees the error in
        // the output of `connect envoy` instead.
        if !service.id.starts_with(NOMAD) {
            return Err(ApiError::Body(why));
        }
        tracing::warn!(
            service_id = %service.id, error = %why,
            "envoy cannot work for {}: {why}",
            service.id.escape_debug()
        );
    }
    let is_set =
        |name| call.query.has(name) && !matches!(call.query.get(name), Some("false" | "0"));
    let change = format!("registered service {:?}", service.id);
    let _room = reserve_grants(handle, &service).map_err(ApiError::Parameter)?;
    request_grants(handle, call.caller, &service).await;
    if is_set("hold") {
        return Ok(logged(hold(handle.local().hold(service).await?), change));
    }
    let replaces = is_set("replace-existing-checks");
    let is_by_host = call.who().is_host();
    let reply = done(handle.local().register_by(service, replaces, is_by_host).await)?;
    Ok(logged(reply, change))
}

/// Returns a reply with status 403 if the caller may not register this service.
pub(super) fn denial(
    handle: &AgentHandle,
    who: &Who,
    caller: &Caller,
    service: &ServiceDefinition,
) -> Option<Reply> {
    let permit =
        |is_nomad| permit_local(handle, who, caller, |own| own.register_service(service, is_nomad));
    let denied = permit(false).err()?;
    // Finding out whether the token is Nomad's is slow, so that test comes last.
    let is_permitted = service.id.starts_with(NOMAD)
        && permit(true).is_ok()
        && handle.access().with_book(|acls| is_from_nomad(acls, who));
    if is_permitted {
        return None;
    }
    Some(Reply { status: StatusCode::FORBIDDEN, ..Reply::text(Content::Text, denied.to_string()) })
}

/// `PUT /v1/agent/service/deregister/ID`.
pub(crate) async fn deregister(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let _timer = handle.time_deregistration();
    let local = handle.local();
    let id = call.param;
    let is_known = local.registry().services().contains_key(id);
    known(handle, is_known, || format!("service {id:?}"))?;
    let reply = done(local.deregister(id).await)?;
    Ok(if is_known { logged(reply, format!("deregistered service {id:?}")) } else { reply })
}

/// `PUT /v1/agent/check/register`.
pub(crate) async fn register_check(
    handle: &AgentHandle,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    let _timer = handle.time_registration();
    let check = CheckDefinition::new(definition::check(call.body)?)?;
    permit_local(handle, call.who(), call.caller, |own| own.register_check(&check))?;
    let change = format!("registered check {:?}", check.id);
    let reply = done(handle.local().register_check(check).await)?;
    Ok(logged(reply, change))
}

/// `PUT /v1/agent/check/deregister/ID`.
pub(crate) async fn deregister_check(
    handle: &AgentHandle,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    let _timer = handle.time_deregistration();
    let local = handle.local();
    let id = call.param;
    let is_known = local.registry().checks().contains_key(id);
    known(handle, is_known, || format!("check {id:?}"))?;
    let reply = done(local.deregister_check(id).await)?;
    Ok(if is_known { logged(reply, format!("deregistered check {id:?}")) } else { reply })
}

/// `PUT /v1/agent/check/pass/ID`, `warn` and `fail`.
pub(crate) async fn report(
    handle: &AgentHandle,
    call: &Call<'_>,
    status: CheckStatus,
) -> Result<Reply, ApiError> {
    let output = call.query.get("note").unwrap_or_default().to_owned();
    report_ttl(handle, call.param, Outcome { status, output }).await
}

/// `PUT /v1/agent/check/update/ID`.
pub(crate) async fn update(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    report_ttl(handle, call.param, definition::outcome(call.body)?).await
}

/// Reports a TTL check's result. An unknown check gets status 404, which makes clients register
/// again.
async fn report_ttl(handle: &AgentHandle, id: &str, outcome: Outcome) -> Result<Reply, ApiError> {
    match handle.local().report_ttl(id, outcome).await {
        Err(e @ LocalError::NoTtl(_)) if !handle.local().registry().checks().contains_key(id) => {
            // Keep the text of the `NoTtl` error, because older clients match on it.
            Err(LocalError::Nothing(format!("check ID {id:?}: {e}")).into())
        }
        reported => done(reported),
    }
}

/// The services of this agent that the caller may see.
pub(crate) async fn services(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let registry = handle.local().registry();
    let services = registry.services().iter().filter(|(_, s)| call.sees_service(&s.record.name));
    let services = services.map(|(id, s)| (id, ServiceJson::new(handle, id, s)));
    Ok(call.reply(&LazyMap(services)))
}

/// The checks of this agent that the caller may see.
pub(crate) async fn checks(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let registry = handle.local().registry();
    let node = handle.info.name.as_str();
    let checks = registry.checks().iter().filter(|(_, c)| {
        let service = registry.services().get(&c.definition.service_id);
        service.map_or_else(|| call.sees_node(node), |s| call.sees_service(&s.record.name))
    });
    let checks = checks.map(|(id, c)| (id, CheckJson::of_agent(&registry, node, c)));
    Ok(call.reply(&checks.collect::<BTreeMap<_, _>>()))
}

/// Fails if the service or check to deregister is unknown. As in Consul, that is an error only if
/// ACLs are enabled.
fn known(handle: &AgentHandle, is_known: bool, what: impl Fn() -> String) -> Result<(), ApiError> {
    if is_known {
        return Ok(());
    }
    if !handle.access().is_controlled() {
        let what = what();
        tracing::info!(subject = %what, "nothing deregistered: this agent has no {what}");
        return Ok(());
    }
    Err(LocalError::Nothing(what()).into())
}

/// The reply to `?hold`, which stays open until the service is removed or replaced. If the client
/// disconnects, the service is deregistered. Spaces follow the JSON, so that no reverse proxy
/// closes the connection as idle.
fn hold(held: Held) -> Reply {
    let (parts, body) = mpsc::channel(1);
    // Sending cannot fail, because the new channel has room for one part.
    let _ = parts.try_send(Bytes::from_static(b"true\n"));
    task::spawn(async move {
        let heartbeats = async {
            loop {
                sleep(HEARTBEAT_INTERVAL).await;
                // If the channel is full, the client has not even read the last heartbeat.
                let _ = parts.try_send(Bytes::from_static(b" "));
            }
        };
        tokio::select! {
            () = parts.closed() => {}
            () = held.replaced() => {}
            () = heartbeats => {}
        }
    });
    Reply::stream(body)
}

/// `PUT /v1/agent/service/maintenance/ID`, and `agent/maintenance` for all services.
pub(crate) async fn maintain(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let Some(text) = call.query.get("enable") else {
        return Err(ApiError::Body("Missing value for enable; use true or false".into()));
    };
    let wrong = || ApiError::Body(format!("Invalid value for enable: {text:?}"));
    let enable = parse_bool(text).ok_or_else(wrong)?;
    let service = Some(call.param).filter(|id| !id.is_empty());
    let reason = call.query.get("reason");
    let reply = done(handle.local().set_maintenance(service, enable, reason).await)?;
    let verb = if enable { "began" } else { "ended" };
    let subject = service.map_or_else(|| "the node".to_owned(), |id| format!("service {id:?}"));
    Ok(logged(reply, format!("{verb} maintenance of {subject}")))
}

/// `GET /v1/agent/service/ID`. A proxy is shown with its central settings, because `consul connect
/// envoy` reads them here. With `?hash=`, the request waits until the service has another hash.
pub(crate) async fn service(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let local = handle.local();
    let mut changes = local.changes();
    let end = Instant::now() + call.query.wait()?;
    let known = call.query.get("hash");
    loop {
        changes.borrow_and_update();
        // Also wake up when config entries change, which `Topic::Intentions` signals too.
        let entries_index = handle.changes().index(&Topic::Intentions);
        let (reply, hash) = {
            let registry = local.registry();
            let Some(service) = registry.services().get(call.param) else {
                return Err(ApiError::UnknownServiceId(call.param.to_owned()));
            };
            // Check ACLs again after each wait, because another service may have taken the ID in
            // the meantime.
            call.who().check(Kind::Service, &service.record.name, Access::Read)?;
            let mut json = ServiceJson::new(handle, call.param, service);
            if let Some(proxy) = &mut json.proxy {
                handle.access().with_book(|acls| merge_central_config(acls, proxy));
            }
            let hash = json.content_hash();
            json.content_hash = Some(&hash);
            let headers = json.proxy.is_some().then(|| grpc_header(&handle.info.grpc));
            (Reply { headers, ..call.reply(&json) }, hash)
        };
        let time_left = end - Instant::now();
        if known != Some(&hash) || time_left.is_zero() {
            return Ok(reply.with_header("x-consul-contenthash", hash));
        }
        tokio::select! {
            changed = changes.changed() => changed.map_err(|_| ApiError::Stopped)?,
            () = handle.changes().wait(&Topic::Intentions, entries_index, time_left) => {}
        }
    }
}

/// The header with the URLs at which a proxy on this host reaches the agent's gRPC ports.
fn grpc_header(grpc: &GrpcInfo) -> Arc<HeaderMap> {
    let url = |scheme, at: &SocketAddr| match at.ip().is_unspecified() {
        true => format!("{scheme}://{}:{}", Ipv4Addr::LOCALHOST, at.port()),
        false => format!("{scheme}://{at}"),
    };
    let urls = grpc.addrs.iter().map(|at| url("http", at));
    let urls = urls.chain(grpc.tls_addrs.iter().map(|at| url("https", at)));
    let urls = urls.chain(grpc.sockets.iter().map(|path| format!("unix://{}", path.display())));
    let urls = urls.collect::<Vec<_>>().join(" ").parse().ok();
    Arc::new(HeaderMap::from_iter(urls.map(|urls| (HeaderName::from_static(GRPC_ADDRESSES), urls))))
}

/// A service of this agent.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    socket_path: Option<Value>,
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    meta: BTreeMap<&'a str, &'a str>,
    port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    ports: Option<Value>,
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, AddressJson>,
    weights: WeightsJson,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_hash: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connect: Option<Value>,
    datacenter: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<Value>,
}

impl<'a> ServiceJson<'a> {
    fn new(handle: &'a AgentHandle, id: &'a str, service: &'a Service) -> Self {
        let s: &ServiceRecord = &service.record;
        let addresses = s.tagged_addresses.iter();
        let addresses = addresses.map(|t| (t.name.as_str(), AddressJson::new(&t.address, t.port)));
        Self {
            kind: s.extra("Kind"),
            socket_path: s.extra("SocketPath"),
            id,
            service: &s.name,
            tags: &s.tags,
            meta: s.meta.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect(),
            port: s.port,
            ports: s.extra("Ports"),
            address: &s.address,
            tagged_addresses: addresses.collect(),
            weights: WeightsJson { passing: s.weights.passing, warning: s.weights.warning },
            enable_tag_override: s.enable_tag_override,
            content_hash: None,
            proxy: s.extra("Proxy").map(|settings| proxy(Some(settings), &[])),
            connect: s.extra("Connect"),
            datacenter: handle.info.label.as_str(),
            locality: s.extra("Locality"),
        }
    }

    /// The service's `ContentHash`, computed as Consul does.
    fn content_hash(&self) -> String {
        let kind = self.kind.as_ref().and_then(Value::as_str).unwrap_or_default();
        let address = |a: &AddressJson| {
            let fields = [("Address", of_text(&a.address)), ("Port", of_number(a.port))];
            of_object("ServiceAddress", &fields)
        };
        let addresses = self.tagged_addresses.iter().map(|(name, a)| (*name, address(a)));
        let passing = self.weights.passing;
        let warning = self.weights.warning;
        let weights = [("Passing", of_number(passing)), ("Warning", of_number(warning))];
        // Nested JSON values, such as `Proxy`, are hashed as text, unlike in Consul. No client
        // needs the hash of a service with such values to match Consul's.
        let more = |json: &Option<Value>| match json {
            Some(json) => of_text(&json.to_string()),
            None => of_number(0_u16),
        };
        let mut fields = vec![
            ("Kind", of_text(kind)),
            ("ID", of_text(self.id)),
            ("Service", of_text(self.service)),
            ("Tags", of_list(self.tags.iter().map(|tag| of_text(tag)))),
            ("Meta", of_map(self.meta.iter().map(|(k, v)| (*k, of_text(v))))),
            ("Port", of_number(self.port)),
            ("Address", of_text(self.address)),
            ("TaggedAddresses", of_map(addresses)),
            ("Weights", of_object("AgentWeights", &weights)),
            ("EnableTagOverride", of_bool(self.enable_tag_override)),
            // Fields of Consul that are always empty here.
            ("CreateIndex", of_number(0_u16)),
            ("ModifyIndex", of_number(0_u16)),
            ("ContentHash", of_text("")),
            ("Proxy", more(&self.proxy)),
            ("Connect", more(&self.connect)),
        ];
        // Hash these newer fields only if they are set, so that the hash otherwise matches Consul
        // 1.8's.
        let newer = [
            ("Ports", &self.ports),
            ("SocketPath", &self.socket_path),
            ("Locality", &self.locality),
        ];
        for (name, value) in newer {
            if value.is_some() {
                fields.push((name, more(value)));
            }
        }
        format!("{:x}", of_object("AgentService", &fields))
    }
}

/// The worst status of these checks, with the HTTP status that reports it. Maintenance counts as
/// worse than critical.
fn aggregate<'a>(checks: impl Iterator<Item = &'a Check>) -> (StatusCode, &'static str) {
    let is_maintenance = |id: &str| id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE);
    match checks.map(|check| (is_maintenance(&check.definition.id), check.latest.status)).max() {
        Some((true, _)) => (StatusCode::SERVICE_UNAVAILABLE, "maintenance"),
        Some((_, CheckStatus::Critical)) => (StatusCode::SERVICE_UNAVAILABLE, "critical"),
        Some((_, CheckStatus::Warning)) => (StatusCode::TOO_MANY_REQUESTS, "warning"),
        Some((_, CheckStatus::Passing)) | None => (StatusCode::OK, "passing"),
    }
}

/// Builds the reply of `agent/health`. A client that asks for plain text gets only `reason`, such
/// as `passing`, instead of `json`.
fn health((status, reason): (StatusCode, &str), json: &impl Serialize, call: &Call<'_>) -> Reply {
    let first = call.accepted.split([',', ';']).next().unwrap_or_default().trim();
    let reply = if first == "text/plain" || call.query.get("format") == Some("text") {
        Reply::text(Content::Text, reason.to_owned())
    } else {
        call.reply(json)
    };
    Reply { status, ..reply }.with_header("x-consul-reason", reason.to_owned())
}

/// One entry of an `agent/health` reply: a service, its checks and their aggregated status.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HealthJson<'a> {
    aggregated_status: &'static str,
    service: ServiceJson<'a>,
    checks: Vec<CheckJson<'a>>,
}

fn health_json<'a>(
    handle: &'a AgentHandle,
    registry: &'a Registry,
    id: &'a str,
    service: &'a Service,
) -> HealthJson<'a> {
    let node = handle.info.name.as_str();
    let checks =
        registry.checks_for(id).map(|c| CheckJson::of_agent(registry, node, c).in_health());
    HealthJson {
        aggregated_status: aggregate(registry.checks_for(id)).1,
        service: ServiceJson::new(handle, id, service),
        checks: checks.collect(),
    }
}

/// `GET /v1/agent/health/service/name/NAME`.
pub(crate) async fn health_of_name(
    handle: &AgentHandle,
    call: &Call<'_>,
) -> Result<Reply, ApiError> {
    let registry = handle.local().registry();
    let named = registry.services().iter().filter(|(_, s)| s.record.name == call.param);
    let ids = BTreeSet::from_iter(named.clone().map(|(id, _)| id));
    let json = LazyList(named.map(|(id, s)| health_json(handle, &registry, id, s)));
    if ids.is_empty() {
        let reason = &format!("ServiceName {} Not Found", call.param);
        return Ok(health((StatusCode::NOT_FOUND, reason), &json, call));
    }
    let checks = registry.checks().values().filter(|check| {
        let id = &check.definition.service_id;
        id.is_empty() || ids.contains(id)
    });
    Ok(health(aggregate(checks), &json, call))
}

/// `GET /v1/agent/health/service/id/ID`.
pub(crate) async fn health_of_id(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let registry = handle.local().registry();
    let Some(service) = registry.services().get(call.param) else {
        let reason = &format!("ServiceId {} not found", call.param);
        let json = json!({ "AggregatedStatus": "critical", "Service": null, "Checks": null });
        return Ok(health((StatusCode::NOT_FOUND, reason), &json, call));
    };
    let json = health_json(handle, &registry, call.param, service);
    Ok(health(aggregate(registry.checks_for(call.param)), &json, call))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_a_service_is_the_one_of_consul() {
        let tags = ["bar".to_owned(), "baz".to_owned()];
        let mut service = ServiceJson {
            kind: None,
            socket_path: None,
            id: "foo",
            service: "foo",
            tags: &tags,
            meta: BTreeMap::new(),
            port: 8000,
            ports: None,
            address: "",
            tagged_addresses: BTreeMap::new(),
            weights: WeightsJson { passing: 1, warning: 1 },
            enable_tag_override: false,
            content_hash: None,
            proxy: None,
            connect: None,
            datacenter: "dc1",
            locality: None,
        };
        assert_eq!(service.content_hash(), "6b13684bfe179e67");
        service.port = 8001;
        assert_ne!(service.content_hash(), "6b13684bfe179e67");
    }
}
