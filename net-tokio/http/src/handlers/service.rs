//! The services in `/v1/catalog` and `/v1/health`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_agent::proxy_config::merge_central_config;
use quorate_catalog::{
    locality::Locality,
    record::{CheckStatus, NamedPort, ServiceRecord},
    view::{AgentInfo, Instance, Member, View},
};
use serde::{Serialize, Serializer, ser::SerializeMap as _};
use serde_json::{Value, json};
use store::{shape, text::filter::parse_bool};

use crate::{
    budget::{ELEMENT, LOOKUP, steps_for},
    call::Call,
    error::ApiError,
    handlers::{
        doubt::{check_absence, check_age},
        health::{CheckJson, checks_of},
        instances::{Found, Instances},
        nodes::{NodeJson, NodeSelector},
    },
    list::List,
    reply::Reply,
};

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct WeightsJson {
    pub(crate) passing: u32,
    pub(crate) warning: u32,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressJson {
    pub(crate) address: String,
    pub(crate) port: u16,
}

impl AddressJson {
    pub(crate) fn new(address: &str, port: u16) -> Self {
        Self { address: address.to_owned(), port }
    }
}

/// Key-value pairs that are serialized as a JSON object.
#[derive(Debug)]
struct Pairs(Vec<(String, String)>);

impl Serialize for Pairs {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_map(self.0.iter().map(|(k, v)| (k, v)))
    }
}

/// A service of a node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    socket_path: Option<Value>,
    #[serde(rename = "ID")]
    id: &'a str,
    service: String,
    tags: Vec<String>,
    address: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<String, AddressJson>,
    meta: Option<Pairs>,
    port: u16,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<NamedPort>,
    weights: WeightsJson,
    enable_tag_override: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    locality: Option<Locality>,
    proxy: Value,
    connect: Value,
    create_index: u64,
    modify_index: u64,
}

impl<'a> ServiceJson<'a> {
    /// Like [`Self::new`], but with `?merge-central-config`, adds the defaults from config entries
    /// to a proxy's settings.
    pub(crate) fn requested(call: &Call<'_>, instance: &'a Instance) -> Self {
        let mut json = Self::new(instance);
        if let Some(agent) = call.central_config {
            agent.access().with_book(|acls| merge_central_config(acls, &mut json.proxy));
            call.spend(json.proxy["Config"].as_object().map_or(0, |all| all.len() * LOOKUP));
        }
        json
    }

    pub(crate) fn new(instance: &'a Instance) -> Self {
        let record = instance.record();
        Self {
            kind: record.extra("Kind"),
            socket_path: record.extra("SocketPath"),
            ports: record.ports(),
            locality: record.locality(),
            id: instance.id(),
            proxy: proxy(
                record.extra("Proxy"),
                &[("Config", json!(null)), ("Datacenter", json!(""))],
            ),
            connect: record.extra("Connect").unwrap_or_else(|| json!({})),
            tagged_addresses: tagged_addresses(&record),
            service: record.name,
            tags: record.tags,
            address: record.address,
            meta: (!record.meta.is_empty()).then_some(Pairs(record.meta)),
            port: record.port,
            weights: WeightsJson {
                passing: record.weights.passing,
                warning: record.weights.warning,
            },
            enable_tag_override: record.enable_tag_override,
            create_index: instance.shown_create_index(),
            modify_index: instance.modify_index,
        }
    }
}

/// Completes a proxy's settings with the fields that Consul always shows. `of_upstream` has further
/// default fields for each upstream.
pub(crate) fn proxy(settings: Option<Value>, of_upstream: &[(&str, Value)]) -> Value {
    let add = |to: &mut Value, name: &str, value: Value| {
        if let Some(object) = to.as_object_mut() {
            object.entry(name).or_insert(value);
        }
    };
    let mut settings = settings.unwrap_or_else(|| json!({}));
    // Repair fields of the wrong type, which version 0.5 stored without checking.
    shape::PROXY.repair("", &mut settings);
    let upstreams = settings.get_mut("Upstreams").and_then(Value::as_array_mut);
    for upstream in upstreams.into_iter().flatten() {
        add(upstream, "DestinationType", json!("service"));
        add(upstream, "MeshGateway", json!({}));
        of_upstream.iter().for_each(|(name, value)| add(upstream, name, value.clone()));
    }
    add(&mut settings, "MeshGateway", json!({}));
    add(&mut settings, "Expose", json!({}));
    settings
}

fn tagged_addresses(record: &ServiceRecord) -> BTreeMap<String, AddressJson> {
    let all = record.tagged_addresses.iter();
    all.map(|a| (a.name.clone(), AddressJson::new(&a.address, a.port))).collect()
}

/// A node with one of its services, in one object.
struct CatalogService<'a>(NodeJson<'a>, ServiceJson<'a>);

impl Serialize for CatalogService<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(node, service) = self;
        let mut out = serializer.serialize_map(None)?;
        out.serialize_entry("ID", &node.id)?;
        out.serialize_entry("Node", node.node)?;
        out.serialize_entry("Address", &node.address)?;
        out.serialize_entry("Datacenter", node.datacenter)?;
        out.serialize_entry("TaggedAddresses", &node.tagged_addresses)?;
        out.serialize_entry("NodeMeta", &node.meta)?;
        out.serialize_entry("ServiceKind", service.kind.as_ref().unwrap_or(&json!("")))?;
        out.serialize_entry("ServiceID", service.id)?;
        out.serialize_entry("ServiceName", &service.service)?;
        out.serialize_entry("ServiceTags", &service.tags)?;
        out.serialize_entry("ServiceAddress", &service.address)?;
        if !service.tagged_addresses.is_empty() {
            out.serialize_entry("ServiceTaggedAddresses", &service.tagged_addresses)?;
        }
        out.serialize_entry("ServiceWeights", &service.weights)?;
        out.serialize_entry("ServiceMeta", service.meta.as_ref().unwrap_or(&Pairs(Vec::new())))?;
        out.serialize_entry("ServicePort", &service.port)?;
        if !service.ports.is_empty() {
            out.serialize_entry("ServicePorts", &service.ports)?;
        }
        let socket_path = service.socket_path.as_ref().and_then(Value::as_str);
        out.serialize_entry("ServiceSocketPath", socket_path.unwrap_or_default())?;
        out.serialize_entry("ServiceEnableTagOverride", &service.enable_tag_override)?;
        out.serialize_entry("ServiceProxy", &service.proxy)?;
        out.serialize_entry("ServiceConnect", &service.connect)?;
        if let Some(locality) = &service.locality {
            out.serialize_entry("ServiceLocality", locality)?;
        }
        out.serialize_entry("CreateIndex", &service.create_index)?;
        out.serialize_entry("ModifyIndex", &service.modify_index)?;
        out.end()
    }
}

/// An instance with its node and its checks.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceEntry<'a> {
    node: NodeJson<'a>,
    service: ServiceJson<'a>,
    checks: Vec<CheckJson<'a>>,
}

impl<'a> ServiceEntry<'a> {
    pub(crate) fn new(view: &'a View, call: &Call<'_>, found: Found<'a>) -> Self {
        let node = NodeJson::new(view, found.member);
        let service = ServiceJson::requested(call, found.instance);
        Self { node, service, checks: checks_of(view, call, found) }
    }
}

/// An instance's `address:port`. Without an address of its own, it has its node's.
pub(crate) fn host_and_port(m: &Member, record: &ServiceRecord) -> String {
    let node = record.address.is_empty().then(|| m.address());
    let host = node.as_deref().unwrap_or(&record.address);
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{}", record.port),
        Err(_) => format!("{host}:{}", record.port),
    }
}

/// `GET /v1/catalog/services`. Returns the names with their tags. A filter selects instances.
pub(crate) fn names(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let nodes = NodeSelector::new(call);
    let instances = view.services.instance_count();
    if nodes.are_all() && call.filter.is_none() {
        // Stop early if the request's work budget is too small. The work grows with the number of
        // instances, because each can add different tags.
        call.affords(instances / LOOKUP);
        let all = view.services.listings().take_while(|_| call.spend(2 * LOOKUP));
        let all = all.filter(|s| call.sees_service(s.name()));
        let all: BTreeMap<&str, Vec<&str>> = all.map(|s| (s.name(), s.tags())).collect();
        return call.reply(&all);
    }
    call.affords(if nodes.are_all() { instances * ELEMENT } else { 0 });
    let mut all: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for m in nodes.list(view) {
        let node = view.services.peek(m.record.id).unwrap_or_default();
        for instance in
            node.instances.iter().take_while(|i| call.spend(ELEMENT / 2 + steps_for(i.body.len())))
        {
            let json = || CatalogService(NodeJson::new(view, m), ServiceJson::new(instance));
            // Check ACLs before the filter, or the filtered-by-ACLs header would reveal whether a
            // hidden instance matches.
            if call.sees_service(instance.service())
                && (call.filter.is_none() || call.accepts(&json()))
                && let Some(service) = view.services.listing(instance.service())
            {
                all.entry(service.name()).or_default().extend(instance.record().tags);
            }
        }
    }
    call.reply(&all)
}

/// `GET /v1/catalog/service/NAME`. Returns `[]` for an unknown service.
pub(crate) fn nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    catalog_reply(Instances { view, call, is_secure: false })
}

/// `GET /v1/catalog/connect/NAME`.
pub(crate) fn secure_nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    catalog_reply(Instances { view, call, is_secure: true })
}

fn catalog_reply(wanted: Instances<'_>) -> Reply {
    if wanted.service(wanted.call.param).is_none()
        && let Err(e) = check_absence(wanted.view)
    {
        return e.into();
    }
    let mut list = List::new(wanted.call);
    wanted.visit_requested(&mut |Found { member, instance, .. }| {
        let service = ServiceJson::requested(wanted.call, instance);
        list.push(&CatalogService(NodeJson::new(wanted.view, member), service));
    });
    list.end()
}

/// `GET /v1/health/service/NAME`. With `?passing`, only healthy instances are returned.
pub(crate) fn health(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    health_reply(Instances { view, call, is_secure: false })
}

/// `GET /v1/health/connect/NAME`.
pub(crate) fn secure_health(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    health_reply(Instances { view, call, is_secure: true })
}

fn health_reply(wanted: Instances<'_>) -> Reply {
    let Instances { view, call, .. } = wanted;
    let passing = match call.query.get("passing").map(|text| (text, parse_bool(text))) {
        None => call.query.has("passing"),
        Some((_, Some(passing))) => passing,
        Some((other, None)) => return ApiError::Passing(other.to_owned()).into(),
    };
    let is_wanted = |health| !passing || health == CheckStatus::Passing;
    let last_resort = view.last_resort(|view, candidates| {
        let mut is_open = true;
        Instances { view, ..wanted }.visit_requested(&mut |found| {
            let health = found.health(view);
            let matches =
                || call.filter.is_none() || call.accepts(&ServiceEntry::new(view, call, found));
            if is_open && is_wanted(health) && matches() {
                is_open = candidates.add(found.member.record.id, health);
            }
        });
    });
    if last_resort.is_some()
        && let Err(e) = check_age(view, call)
    {
        return e.into();
    }
    let view = last_resort.as_ref().unwrap_or(view);
    let mut list = List::new(call);
    let mut has_any = false;
    let mut has_healthy = false;
    Instances { view, ..wanted }.visit_requested(&mut |found| {
        let health = found.health(view);
        if is_wanted(health) {
            let is_listed = list.push(&ServiceEntry::new(view, call, found));
            has_any |= is_listed;
            has_healthy |= is_listed && health != CheckStatus::Critical;
        }
    });
    if !has_any && let Err(e) = check_absence(view) {
        return e.into();
    }
    let should_fail_over = last_resort.is_some() && view.can_fail_over();
    Reply { has_healthy: has_healthy && !should_fail_over, ..list.end() }
}

/// `GET /v1/health/checks/NAME`: the checks of all instances, without those of their nodes.
pub(crate) fn checks(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let mut list = List::new(call);
    Instances { view, call, is_secure: false }.visit_requested(&mut |found| {
        for check in found.instance.checks().iter().take_while(|_| call.goes_on()) {
            list.push(&CheckJson::new(found.member, check, Some(found.instance)));
        }
    });
    list.end()
}
