//! `/v1/catalog`: the nodes in the format of Consul's catalog, without members that have left.

use quorate_catalog::view::{AgentInfo, Instance, OfNode, View};
use serde::Serialize;

use crate::{
    budget::{ELEMENT, steps_for},
    call::Call,
    handlers::{
        nodes::{NodeJson, NodeSelector, requested},
        service::ServiceJson,
    },
    list::List,
    reply::{LazyList, LazyMap, Reply},
};

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<'a, S> {
    node: Option<NodeJson<'a>>,
    services: Option<S>,
}

/// `GET /v1/catalog/nodes`.
pub(crate) fn nodes(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let mut list = match List::of_changes(view, call) {
        Ok(list) => list,
        Err(e) => return e.into(),
    };
    call.affords(view.node_count() * ELEMENT);
    for m in NodeSelector::new(call).list(view) {
        list.push_changed(m.modify_index, &NodeJson::new(view, m));
    }
    list.end()
}

/// The services on a node that the caller may see.
pub(crate) fn services<'a>(node: &'a OfNode, call: &Call<'_>) -> Vec<&'a Instance> {
    let all = node.instances.iter().map(|i| &**i);
    let all = all.take_while(|i| call.spend(ELEMENT + steps_for(i.body.len())));
    all.filter(|i| call.sees_service(i.service())).collect()
}

/// `GET /v1/catalog/node/NAME`.
pub(crate) fn node(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let Some(m) = requested(view, call) else { return call.reply(&()) };
    let node = view.services.peek(m.record.id).unwrap_or_default();
    let all = services(&node, call).into_iter().take_while(|_| call.goes_on());
    let all = all.map(|i| (i.id(), ServiceJson::new(i)));
    let all = LazyMap(all.filter(|(_, json)| call.accepts(json)));
    call.reply(&NodeServices { node: Some(NodeJson::new(view, m)), services: Some(all) })
}

/// `GET /v1/catalog/node-services/NAME`: a node with its services as a list instead of a map.
pub(crate) fn node_services(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let found = requested(view, call);
    let node = found.and_then(|m| view.services.peek(m.record.id)).unwrap_or_default();
    let mut all = services(&node, call);
    all.sort_by_cached_key(|i| i.id().to_lowercase());
    let all = all.into_iter().take_while(|_| call.goes_on());
    let all = all.map(|instance| ServiceJson::requested(call, instance));
    let all = all.filter(|json| call.accepts(json));
    let services = found.map(|_| LazyList(all));
    call.reply(&NodeServices { node: found.map(|m| NodeJson::new(view, m)), services })
}
