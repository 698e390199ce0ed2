//! Finds the differences between the catalogs of Consul and quorate that a lookup would show.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use store::access::Caller;

use super::{
    consul_api::{ConsulApi, items, text},
    error::{MigrationError, failed},
};
use crate::handle::AgentHandle;

/// The port that DNS shows for a service. From Consul 1.22 on, a service can have several named
/// `Ports`, of which the one marked `Default` counts.
fn default_port(service: &Value) -> u64 {
    let named = items(&service["Ports"]).find(|port| port["Default"] == true);
    named.unwrap_or(service)["Port"].as_u64().unwrap_or(0)
}

/// The fields of an object that `keeps` accepts.
fn fields(object: &Value, keeps: impl Fn(&str, &Value) -> bool) -> Value {
    let mut all = object.as_object().cloned().unwrap_or_default();
    all.retain(|name, value| keeps(name, value));
    Value::Object(all)
}

/// The names and values of the fields to compare between Consul's and quorate's catalogs. Values
/// that Consul derives itself are left out, because they depend on its version.
type Details = Vec<(&'static str, Value)>;

fn node_details(node: &Value) -> Details {
    let addresses = fields(&node["TaggedAddresses"], |_, address| *address != node["Address"]);
    let meta = fields(&node["Meta"], |name, _| !name.starts_with("consul-"));
    vec![("Meta", meta), ("TaggedAddresses", addresses)]
}

fn service_details(service: &Value) -> Details {
    let addresses = fields(&service["TaggedAddresses"], |name, tagged| {
        let is_derived = name.contains("_ipv") && tagged["Address"] == service["Address"];
        !is_derived && !name.starts_with("consul-")
    });
    let weights = match ["Passing", "Warning"].map(|of| service["Weights"][of].as_u64()) {
        [Some(passing @ 1..), warning] => [passing, warning.unwrap_or(0)],
        _ => [1, 1],
    };
    let proxy = &service["Proxy"];
    let upstreams = items(&proxy["Upstreams"]).filter(|to| to["CentrallyConfigured"] != true);
    let upstreams = BTreeSet::from_iter(
        upstreams
            .map(|to| (text(&to["DestinationName"]), to["LocalBindPort"].as_u64().unwrap_or(0))),
    );
    vec![
        ("Meta", fields(&service["Meta"], |_, _| true)),
        ("Weights", json!(weights)),
        ("TaggedAddresses", addresses),
        ("SocketPath", text(&service["SocketPath"]).into()),
        ("EnableTagOverride", (service["EnableTagOverride"] == true).into()),
        ("Kind", text(&service["Kind"]).into()),
        ("Connect.Native", (service["Connect"]["Native"] == true).into()),
        ("Proxy.DestinationServiceName", text(&proxy["DestinationServiceName"]).into()),
        ("Proxy.Upstreams", json!(upstreams)),
    ]
}

/// Collects a catalog's nodes and instances that are not critical, for comparison. Each entry has
/// the values that lookups return, the status of its own checks, and further fields. The status
/// matters because `?passing` omits warnings.
fn healthy(
    nodes: &Value,
    is_wanted: impl Fn(&Value) -> bool,
) -> BTreeMap<String, (Value, &'static str, Details)> {
    let mut all = BTreeMap::new();
    // Skip nodes imported from Consul's cluster peers. The migration reports separately that
    // peerings are lost.
    for node in items(nodes).filter(|node| text(&node["PeerName"]).is_empty() && is_wanted(node)) {
        let [critical, warning] = ["critical", "warning"].map(|status| {
            let checks = items(&node["Checks"]).filter(|check| check["Status"] == status);
            BTreeSet::from_iter(checks.map(|check| text(&check["ServiceID"])))
        });
        let status = |id: &str| if warning.contains(id) { "warning" } else { "passing" };
        if critical.contains("") {
            continue;
        }
        let shown = (node["Address"].clone(), status(""), node_details(node));
        all.insert(format!("node {}", node["Node"]), shown);
        for service in items(&node["Services"]) {
            let [id, name, address] = ["ID", "Service", "Address"].map(|f| text(&service[f]));
            // Skip the `consul` service, under which each cluster lists its own servers.
            if id != "consul" && !critical.contains(id) {
                let tags = BTreeSet::from_iter(items(&service["Tags"]).map(text));
                let shown = json!([name, address, default_port(service), tags]);
                all.insert(
                    format!("service {id:?} on {}", node["Node"]),
                    (shown, status(id), service_details(service)),
                );
            }
        }
    }
    all
}

/// Compares the catalogs of Consul and quorate before quorate takes over Consul's data. External
/// nodes are left out, because that step copies them from Consul again.
pub(super) async fn differences_of_hosts(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
) -> Result<BTreeSet<String>, MigrationError> {
    let caller = &Caller::new(consul.secret);
    let is_host = |node: &Value| handle.view().member_by_name(text(&node["Node"])).is_some();
    differences(handle, consul, caller, is_host).await
}

/// Compares the selected nodes in the catalogs of Consul and quorate. Returns a line per
/// difference.
pub async fn differences(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
    caller: &Caller,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<BTreeSet<String>, MigrationError> {
    let theirs: Value = consul.read("internal/ui/nodes").await?;
    if items(&theirs).next().is_none() {
        return Err(failed(
            "the token sees no nodes in Consul; it needs node:read and service:read",
        ));
    }
    let ours = consul.bridge.formats.nodes(handle, caller).await.map_err(failed)?;
    let theirs = healthy(&theirs, &is_wanted);
    let ours = healthy(&ours, &is_wanted);
    let names = BTreeSet::from_iter(theirs.keys().chain(ours.keys()));
    let lines = names.into_iter().filter_map(|name| match (theirs.get(name), ours.get(name)) {
        (Some((a, ..)), Some((b, ..))) if a != b => {
            Some(format!("{name}: {a} in Consul, {b} in quorate"))
        }
        (Some((_, a, _)), Some((_, b, _))) if a != b => {
            Some(format!("{name}: {a} in Consul, {b} in quorate"))
        }
        (Some((.., a)), Some((.., b))) => {
            let ((field, a), (_, b)) = a.iter().zip(b).find(|(a, b)| a != b)?;
            Some(format!("{name}: {field} {a} in Consul, {b} in quorate"))
        }
        (Some(_), None) => Some(format!("{name}: missing or critical in quorate")),
        (None, _) => Some(format!("{name}: missing or critical in Consul")),
    });
    Ok(lines.collect())
}
