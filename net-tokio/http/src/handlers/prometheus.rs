//! `/v1/prometheus/sd`: the instances of services as targets for `http_sd_configs` of Prometheus.
//! The labels are those of `consul_sd_configs`, so that existing relabeling rules work.

use std::collections::BTreeMap;

use quorate_agent::services::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use quorate_catalog::view::{AgentInfo, Instance, Member, Service, View};
use serde::Serialize;

use crate::{
    call::Call,
    handlers::{
        incremental::changed,
        nodes::NodeJson,
        service::{self, ServiceEntry},
    },
    reply::Reply,
};

#[derive(Debug, Serialize)]
struct ScrapeTarget {
    targets: [String; 1],
    labels: BTreeMap<String, String>,
    /// The index of its last change, except for its health.
    #[serde(skip)]
    written: u64,
}

impl ScrapeTarget {
    fn new(view: &View, m: &Member, i: &Instance) -> Self {
        let record = i.record();
        let node = m.address();
        let host = if record.address.is_empty() { &node } else { &record.address };
        let is_ipv6 = host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_ipv6());
        let host = if is_ipv6 { format!("[{host}]") } else { host.clone() };
        let mut labels = BTreeMap::new();
        let mut add = |name: &str, value: &str| {
            let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "_");
            labels.insert(format!("__meta_consul_{name}"), value.to_owned());
        };
        add("address", &node);
        add("dc", view.label.as_str());
        add("health", health(view, i));
        // There are none, so these are empty as in Consul's free edition.
        add("namespace", "");
        add("partition", "");
        add("node", m.record.name.as_str());
        add("service", &record.name);
        add("service_address", &record.address);
        add("service_id", i.id());
        add("service_port", &record.port.to_string());
        // There is a comma on both sides of each tag, so that a rule can search for `,TAG,`.
        add("tags", &format!(",{},", record.tags.join(",")));
        for (k, v) in NodeJson::new(view, m).tagged_addresses.iter().flatten() {
            add(&format!("tagged_address_{k}"), v);
        }
        m.record.meta.iter().for_each(|(k, v)| add(&format!("metadata_{k}"), v));
        record.meta.iter().for_each(|(k, v)| add(&format!("service_metadata_{k}"), v));
        let written = i.modify_index.max(m.modify_index);
        Self { targets: [format!("{host}:{}", record.port)], labels, written }
    }
}

/// The health of an instance, or `maintenance`.
fn health(view: &View, i: &Instance) -> &'static str {
    let node = view.services.own_checks(i.node);
    let mut checks = i.checks().iter().chain(node);
    let modes = [NODE_MAINTENANCE, SERVICE_MAINTENANCE];
    match checks.any(|c| modes.iter().any(|mode| c.id().starts_with(mode))) {
        true => "maintenance",
        false => view.health(i).as_str(),
    }
}

/// `GET /v1/prometheus/sd`. Returns all instances, or those of the services in `?service=`.
pub(crate) fn targets(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let mut names: Vec<&str> = call.query.all("service").collect();
    if names.is_empty() {
        names = view.services.matching(|name| call.sees_service(name)).map(Service::name).collect();
    }
    let mut all = Vec::new();
    for param in names {
        let mut found = service::instances(view, &Call { param, ..*call });
        found.retain(|(m, i)| {
            call.filter.is_none_or(|f| f.accepts(&ServiceEntry::new(view, call, m, i)))
        });
        all.extend(found.iter().map(|(m, i)| ScrapeTarget::new(view, m, i)));
    }
    changed(view, call, all, |target| target.written)
}
