//! The services in `/v1/catalog` and `/v1/health`.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr, sync::Arc};

use quorate_catalog::{
    record::{CheckStatus, NamedPort, ServiceRecord},
    view::{AgentInfo, Instance, Member, View},
};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use store::{shape, text::filter::parse_bool};

use crate::{
    call::Call,
    error::ApiError,
    handlers::{
        health::{CheckJson, checks_of},
        nodes::{MetaJson, NodeJson, NodeSelector},
    },
    reply::{LazyList, Reply},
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

/// Pairs as a JSON object.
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
    proxy: Value,
    connect: Value,
    create_index: u64,
    modify_index: u64,
}

impl<'a> ServiceJson<'a> {
    pub(crate) fn new(instance: &'a Instance) -> Self {
        let record = instance.record();
        Self {
            kind: record.extra("Kind"),
            socket_path: record.extra("SocketPath"),
            ports: record.ports(),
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
            create_index: instance.create_index,
            modify_index: instance.modify_index,
        }
    }
}

/// The settings of a proxy with those that Consul always shows. `of_upstream`: more of them in each
/// upstream.
pub(crate) fn proxy(settings: Option<Value>, of_upstream: &[(&str, Value)]) -> Value {
    let add = |to: &mut Value, name: &str, value: Value| {
        if let Some(object) = to.as_object_mut() {
            object.entry(name).or_insert(value);
        }
    };
    let mut settings = settings.unwrap_or_else(|| json!({}));
    // Version 0.5 stores any type.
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

/// The registered addresses, and the service's own one under the names for its IP version.
fn tagged_addresses(record: &ServiceRecord) -> BTreeMap<String, AddressJson> {
    let own = match record.address.parse() {
        Ok(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"][..],
        Ok(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        Err(_) => &[],
    };
    let own = own.iter().map(|name| (*name, &record.address, record.port));
    let given = record.tagged_addresses.iter().map(|a| (a.name.as_str(), &a.address, a.port));
    let json = |(name, address, port): (&str, &String, u16)| {
        (name.to_owned(), AddressJson { address: address.clone(), port })
    };
    own.chain(given).map(json).collect()
}

/// A node with one of its services, in one object.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogService<'a> {
    #[serde(rename = "ID")]
    id: Cow<'a, str>,
    node: &'a str,
    address: String,
    datacenter: &'a str,
    tagged_addresses: Option<BTreeMap<&'a str, Cow<'a, str>>>,
    node_meta: Option<MetaJson<'a>>,
    service_kind: Value,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: String,
    service_tags: Vec<String>,
    service_address: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    service_tagged_addresses: BTreeMap<String, AddressJson>,
    service_weights: WeightsJson,
    service_meta: Pairs,
    service_port: u16,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    service_ports: Vec<NamedPort>,
    service_enable_tag_override: bool,
    service_proxy: Value,
    service_connect: Value,
    create_index: u64,
    modify_index: u64,
}

impl<'a> CatalogService<'a> {
    fn new(node: NodeJson<'a>, service: ServiceJson<'a>) -> Self {
        Self {
            id: node.id,
            node: node.node,
            address: node.address,
            datacenter: node.datacenter,
            tagged_addresses: node.tagged_addresses,
            node_meta: node.meta,
            service_kind: service.kind.unwrap_or_else(|| json!("")),
            service_id: service.id,
            service_name: service.service,
            service_tags: service.tags,
            service_address: service.address,
            service_tagged_addresses: service.tagged_addresses,
            service_weights: service.weights,
            service_meta: service.meta.unwrap_or(Pairs(Vec::new())),
            service_port: service.port,
            service_ports: service.ports,
            service_enable_tag_override: service.enable_tag_override,
            service_proxy: service.proxy,
            service_connect: service.connect,
            create_index: service.create_index,
            modify_index: service.modify_index,
        }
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
    pub(crate) fn new(view: &'a View, call: &Call<'_>, m: &'a Member, i: &'a Instance) -> Self {
        let (node, service) = (NodeJson::new(view, m), ServiceJson::new(i));
        Self { node, service, checks: checks_of(view, call, m, i) }
    }
}

/// The instances of the requested service that have all requested tags, with their nodes.
pub(crate) fn instances<'a>(view: &'a View, call: &Call<'_>) -> Found<'a> {
    let service = view.services.get_if(call.param, false, |name| call.sees_service(name));
    let Some(service) = service else { return Vec::new() };
    on_nodes(view, call, service.with_tags(call.query.all("tag")).iter())
}

/// Those to which its clients connect with certificates. As in Consul, tags do not matter.
fn secure<'a>(view: &'a View, call: &Call<'_>) -> Found<'a> {
    let service = view.services.get_if(call.param, true, |name| call.sees_service(name));
    let Some(service) = service else { return Vec::new() };
    let mut found = on_nodes(view, call, service.instances().iter());
    found.retain(|(_, i)| call.sees_service(&i.record().name));
    found
}

type Found<'a> = Vec<(&'a Member, Arc<Instance>)>;

/// Those on the requested nodes.
fn on_nodes<'a, 'i>(
    view: &'a View,
    call: &Call<'_>,
    all: impl Iterator<Item = &'i Arc<Instance>>,
) -> Found<'a> {
    let nodes = NodeSelector::new(call);
    let with_node = |i: &Arc<Instance>| Some((view.by_id(i.node)?, Arc::clone(i)));
    let mut all: Vec<_> = all.filter_map(with_node).filter(|(m, _)| nodes.contain(m)).collect();
    // Instances on the same node are sorted by ID already.
    all.sort_by_cached_key(|(m, _)| nodes.place(view, m));
    all
}

/// `GET /v1/catalog/services`. Returns the names with their tags. A filter selects instances.
pub(crate) fn names(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let nodes = NodeSelector::new(call);
    if nodes.are_all() && call.filter.is_none() {
        let all = view.services.listings().filter(|s| call.sees_service(s.name()));
        let all: BTreeMap<&str, Vec<&str>> = all.map(|s| (s.name(), s.tags())).collect();
        return Reply::json(&all, call.layout());
    }
    let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for m in nodes.list(view) {
        let services = view.services.of_node(m.record.id);
        for instance in services.into_iter().flat_map(|s| s.instances.iter()) {
            let json = || CatalogService::new(NodeJson::new(view, m), ServiceJson::new(instance));
            if call.filter.is_some_and(|f| !f.accepts(&json())) {
                continue;
            }
            let ServiceRecord { name, tags, .. } = instance.record();
            if !call.sees_service(&name) {
                continue;
            }
            let name = view.services.listing(&name).map_or(name.as_str(), |s| s.name()).to_owned();
            all.entry(name).or_default().extend(tags);
        }
    }
    for tags in all.values_mut() {
        tags.sort();
        tags.dedup();
    }
    Reply::json(&all, call.layout())
}

/// `GET /v1/catalog/service/NAME`. Returns `[]` for an unknown service.
pub(crate) fn nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    catalog_reply(view, call, &instances(view, call))
}

/// `GET /v1/catalog/connect/NAME`.
pub(crate) fn secure_nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    catalog_reply(view, call, &secure(view, call))
}

fn catalog_reply(view: &View, call: &Call<'_>, found: &Found<'_>) -> Reply {
    let json =
        found.iter().map(|(m, i)| CatalogService::new(NodeJson::new(view, m), ServiceJson::new(i)));
    Reply::json(&LazyList(json), call.layout())
}

/// `GET /v1/health/service/NAME`. With `?passing`, only healthy instances are returned.
pub(crate) fn health(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    health_reply(view, call, instances(view, call))
}

/// `GET /v1/health/connect/NAME`.
pub(crate) fn secure_health(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    health_reply(view, call, secure(view, call))
}

fn health_reply(view: &View, call: &Call<'_>, mut found: Found<'_>) -> Reply {
    let passing = match call.query.get("passing").map(|text| (text, parse_bool(text))) {
        None => call.query.has("passing"),
        Some((_, Some(passing))) => passing,
        Some((other, None)) => return ApiError::Passing(other.to_owned()).into(),
    };
    found.retain(|(_, i)| !passing || view.health(i) == CheckStatus::Passing);
    let entries = found.iter().map(|(m, i)| ServiceEntry::new(view, call, m, i));
    Reply::json(&LazyList(entries), call.layout())
}

/// `GET /v1/health/checks/NAME`: the checks of all instances, without those of their nodes.
pub(crate) fn checks(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let found = instances(view, call);
    let checks =
        found.iter().flat_map(|(m, i)| i.checks().iter().map(|c| CheckJson::new(m, c, Some(&**i))));
    Reply::json(&checks.collect::<Vec<_>>(), call.layout())
}
