//! `/v1/internal/ui`: the whole catalog in one reply, which dashboards and exporters read.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::view::{AgentInfo, View};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::{
    call::Call,
    error::ApiError,
    handlers::{
        catalog,
        health::{CheckJson, checks_of, visible_checks},
        nodes::{NodeJson, NodeSelector},
        service::ServiceJson,
    },
    reply::Reply,
};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeOverview<'a> {
    #[serde(flatten)]
    node: NodeJson<'a>,
    services: Vec<ServiceJson<'a>>,
    checks: Vec<CheckJson<'a>>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceOverview<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<Value>,
    name: String,
    datacenter: &'a str,
    tags: Option<BTreeSet<String>>,
    nodes: Vec<&'a str>,
    instance_count: usize,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    proxy_for: BTreeSet<String>,
    checks_passing: usize,
    checks_warning: usize,
    checks_critical: usize,
    external_sources: Option<BTreeSet<String>>,
    gateway_config: Map<String, Value>,
}

fn reply(all: &impl Serialize, call: &Call<'_>) -> Reply {
    if call.query.get("filter").is_some() {
        return ApiError::Parameter("this list cannot be filtered; omit 'filter'".into()).into();
    }
    call.reply(all)
}

/// `GET /v1/internal/ui/nodes`.
pub(crate) fn nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let all = NodeSelector::new(call).list(view).into_iter().map(|m| NodeOverview {
        node: NodeJson::new(view, m),
        services: catalog::services(view, m, call).into_iter().map(ServiceJson::new).collect(),
        checks: visible_checks(view, call, m),
    });
    reply(&Vec::from_iter(all), call)
}

/// `GET /v1/internal/ui/services`.
pub(crate) fn services(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let mut all = BTreeMap::<String, ServiceOverview<'_>>::new();
    for m in NodeSelector::new(call).list(view) {
        for instance in catalog::services(view, m, call) {
            let record = instance.record();
            let sum = all.entry(record.name.clone()).or_default();
            let proxy = record.extra("Proxy").unwrap_or_default();
            sum.proxy_for.extend(proxy["DestinationServiceName"].as_str().map(str::to_owned));
            (sum.kind, sum.datacenter) = (record.extra("Kind"), view.label.as_str());
            sum.name = record.name;
            sum.nodes.push(m.record.name.as_str());
            sum.instance_count += 1;
            for tag in record.tags {
                sum.tags.get_or_insert_default().insert(tag);
            }
            for (_, source) in record.meta.into_iter().filter(|(key, _)| key == "external-source") {
                sum.external_sources.get_or_insert_default().insert(source);
            }
            for check in checks_of(view, call, m, instance) {
                match check.status {
                    "passing" => sum.checks_passing += 1,
                    "warning" => sum.checks_warning += 1,
                    _ => sum.checks_critical += 1,
                }
            }
        }
    }
    reply(&Vec::from_iter(all.values()), call)
}
