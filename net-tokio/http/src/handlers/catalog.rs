//! `/v1/catalog`: the nodes in the format of Consul's catalog, without members that have left.

use std::collections::BTreeMap;

use quorate_catalog::view::{AgentInfo, Instance, Member, View};
use serde::Serialize;

use crate::{
    call::Call,
    handlers::{
        incremental::changed,
        nodes::{NodeJson, NodeSelector, requested},
        service::ServiceJson,
    },
    reply::Reply,
};

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<'a, S> {
    node: Option<NodeJson<'a>>,
    services: Option<S>,
}

/// `GET /v1/catalog/nodes`.
pub(crate) fn nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let members = NodeSelector::new(call).list(view);
    let nodes: Vec<_> = members.into_iter().map(|m| NodeJson::new(view, m)).collect();
    changed(view, call, nodes, |node| node.modify_index)
}

/// The services on a node that the caller may see.
pub(crate) fn services<'a>(view: &'a View, m: &Member, call: &Call<'_>) -> Vec<&'a Instance> {
    let services = view.services.of_node(m.record.id);
    let all = services.into_iter().flat_map(|s| s.instances.iter()).map(|i| &**i);
    let is_seen =
        |i: &&Instance| !call.who().is_controlled() || call.sees_service(&i.record().name);
    all.filter(is_seen).collect()
}

/// `GET /v1/catalog/node/NAME`.
pub(crate) fn node(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let found = requested(view, call).map(|m| {
        let all = services(view, m, call).into_iter().map(|i| (i.id(), ServiceJson::new(i)));
        let services = Some(all.collect::<BTreeMap<_, _>>());
        NodeServices { node: Some(NodeJson::new(view, m)), services }
    });
    call.reply(&found)
}

/// `GET /v1/catalog/node-services/NAME`: the same with a list of services.
pub(crate) fn node_services(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let found = requested(view, call);
    let all = |m| {
        let mut all = services(view, m, call);
        all.sort_by_cached_key(|i| i.id().to_lowercase());
        all.into_iter().map(ServiceJson::new).collect::<Vec<_>>()
    };
    let node = found.map(|m| NodeJson::new(view, m));
    call.reply(&NodeServices { node, services: found.map(all) })
}
