//! `/v1/internal/ui`: the whole catalog in one reply, which dashboards and exporters read.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::{
    record::CheckStatus,
    view::{AgentInfo, View},
};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::{
    budget::ELEMENT,
    call::Call,
    error::ApiError,
    handlers::{
        catalog,
        health::{CheckJson, serf_result, visible_checks},
        nodes::{NodeJson, NodeSelector},
        service::ServiceJson,
    },
    list::List,
    reply::{LazyList, Reply},
};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeOverview<'a, S> {
    #[serde(flatten)]
    node: NodeJson<'a>,
    services: S,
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

/// Returns an error reply if the request has a filter. Otherwise, if the request's work budget
/// cannot cover the whole catalog, marks the budget as used up so that the handler stops early.
fn refusal(view: &View, call: &Call<'_>) -> Option<Reply> {
    if call.query.get("filter").is_some() {
        return Some(
            ApiError::Parameter("this list cannot be filtered; omit 'filter'".into()).into(),
        );
    }
    call.affords((view.node_count() + view.services.instance_count()) * ELEMENT);
    None
}

/// `GET /v1/internal/ui/nodes`.
pub(crate) fn nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    if let Some(refusal) = refusal(view, call) {
        return refusal;
    }
    let mut list = List::new(call);
    for m in NodeSelector::new(call).list(view) {
        let node = view.services.peek(m.record.id).unwrap_or_default();
        let checks = visible_checks(view, call, m, &node, None);
        list.push(&NodeOverview {
            node: NodeJson::new(view, m),
            services: LazyList(catalog::services(&node, call).into_iter().map(ServiceJson::new)),
            checks: checks.take_while(|_| call.spend(ELEMENT)).collect(),
        });
    }
    list.end()
}

/// `GET /v1/internal/ui/services`.
pub(crate) fn services(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    if let Some(refusal) = refusal(view, call) {
        return refusal;
    }
    let mut all = BTreeMap::<String, ServiceOverview<'_>>::new();
    for m in NodeSelector::new(call).list(view) {
        let node = view.services.peek(m.record.id).unwrap_or_default();
        let serf = m.external.is_none().then(|| serf_result(m).0);
        for instance in catalog::services(&node, call) {
            let record = instance.record();
            let sum = all.entry(record.name.clone()).or_default();
            let proxy = record.extra("Proxy").unwrap_or_default();
            sum.proxy_for.extend(proxy["DestinationServiceName"].as_str().map(str::to_owned));
            sum.kind = record.extra("Kind");
            sum.datacenter = view.label.as_str();
            sum.name = record.name;
            sum.nodes.push(m.record.name.as_str());
            sum.instance_count += 1;
            for tag in record.tags {
                sum.tags.get_or_insert_default().insert(tag);
            }
            for (_, source) in record.meta.into_iter().filter(|(key, _)| key == "external-source") {
                sum.external_sources.get_or_insert_default().insert(source);
            }
            let checks = node.own_checks().chain(instance.checks()).take_while(|_| call.spend(1));
            for status in checks.map(|check| check.status).chain(serf) {
                match status {
                    CheckStatus::Passing => sum.checks_passing += 1,
                    CheckStatus::Warning => sum.checks_warning += 1,
                    CheckStatus::Critical => sum.checks_critical += 1,
                }
            }
        }
    }
    List::of(call, all.values())
}
