//! The services in `/v1/catalog` and `/v1/health`.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use quorate_catalog::{
    record::{CheckStatus, NamedPort, ServiceRecord},
    view::{AgentInfo, Instance, Member, View},
};
use serde::{Serialize, Serializer, ser::SerializeMap as _};
use serde_json::{Value, json};
use store::{shape, text::filter::parse_bool};

use crate::{
    call::Call,
    error::ApiError,
    handlers::{
        health::{CheckJson, checks_of},
        nodes::{NodeJson, NodeSelector},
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

impl AddressJson {
    pub(crate) fn new(address: &str, port: u16) -> Self {
        Self { address: address.to_owned(), port }
    }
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
    let own =
        own.iter().map(|name| (name.to_string(), AddressJson::new(&record.address, record.port)));
    let given = record.tagged_addresses.iter();
    own.chain(given.map(|a| (a.name.clone(), AddressJson::new(&a.address, a.port)))).collect()
}

/// A node with one of its services, in one object.
struct CatalogService<'a>(NodeJson<'a>, ServiceJson<'a>);

impl Serialize for CatalogService<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (Self(node, service), mut out) = (self, serializer.serialize_map(None)?);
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
        out.serialize_entry("ServiceEnableTagOverride", &service.enable_tag_override)?;
        out.serialize_entry("ServiceProxy", &service.proxy)?;
        out.serialize_entry("ServiceConnect", &service.connect)?;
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
        return call.reply(&all);
    }
    let mut all: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for m in nodes.list(view) {
        let services = view.services.of_node(m.record.id);
        for instance in services.into_iter().flat_map(|s| s.instances.iter()) {
            let json = || CatalogService(NodeJson::new(view, m), ServiceJson::new(instance));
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
    call.reply(&all)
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
        found.iter().map(|(m, i)| CatalogService(NodeJson::new(view, m), ServiceJson::new(i)));
    call.reply(&LazyList(json))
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
    call.reply(&LazyList(entries))
}

/// `GET /v1/health/checks/NAME`: the checks of all instances, without those of their nodes.
pub(crate) fn checks(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let found = instances(view, call);
    let checks =
        found.iter().flat_map(|(m, i)| i.checks().iter().map(|c| CheckJson::new(m, c, Some(&**i))));
    call.reply(&checks.collect::<Vec<_>>())
}
