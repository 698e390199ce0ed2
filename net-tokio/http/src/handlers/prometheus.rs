//! `/v1/prometheus/sd`: the instances of services as targets for `http_sd_configs` of Prometheus.
//! The labels are those of `consul_sd_configs`, so that existing relabeling rules work.

use std::{borrow::Cow, collections::BTreeMap};

use quorate_agent::services::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
use quorate_catalog::{
    record::ServiceRecord,
    view::{AgentInfo, View},
};
use serde::Serialize;

use crate::{
    budget::{ELEMENT, LOOKUP},
    call::Call,
    handlers::{
        instances::{Found, Instances},
        nodes::NodeJson,
        service::{ServiceEntry, host_and_port},
    },
    list::List,
    reply::Reply,
};

macro_rules! label {
    ($name:literal) => {
        concat!("__meta_consul_", $name)
    };
}

#[derive(Debug, Serialize)]
struct ScrapeTarget<'a> {
    targets: [String; 1],
    labels: BTreeMap<Cow<'static, str>, Cow<'a, str>>,
}

impl<'a> ScrapeTarget<'a> {
    fn new(view: &'a View, found: Found<'a>, record: &'a ServiceRecord) -> Self {
        let m = found.member;
        let node = NodeJson::new(view, found.member);
        let fixed: [(_, Cow<'a, str>); 11] = [
            (label!("address"), node.address.into()),
            (label!("dc"), view.label.as_str().into()),
            (label!("health"), health(view, found).into()),
            // Namespace and partition are always empty, as in Consul's free edition.
            (label!("namespace"), "".into()),
            (label!("node"), node.node.into()),
            (label!("partition"), "".into()),
            (label!("service"), (&record.name).into()),
            (label!("service_address"), (&record.address).into()),
            (label!("service_id"), found.instance.id().into()),
            (label!("service_port"), record.port.to_string().into()),
            // There is a comma on both sides of each tag, so that a rule can search for `,TAG,`.
            (label!("tags"), format!(",{},", record.tags.join(",")).into()),
        ];
        let mut labels = BTreeMap::from(fixed.map(|(name, value)| (name.into(), value)));
        let mut add = |start: &str, key: &str, value| {
            let mut name = String::with_capacity(start.len() + key.len());
            name.push_str(start);
            name.extend(key.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }));
            labels.insert(name.into(), value);
        };
        let addresses = node.tagged_addresses.into_iter().flatten();
        addresses.for_each(|(k, v)| add(label!("tagged_address_"), k, v));
        m.given_meta().for_each(|(k, v)| add(label!("metadata_"), k, v.into()));
        record.meta.iter().for_each(|(k, v)| add(label!("service_metadata_"), k, v.into()));
        Self { targets: [host_and_port(m, record)], labels }
    }
}

/// The health of an instance, or `maintenance`.
fn health(view: &View, found: Found<'_>) -> &'static str {
    let mut checks = found.instance.checks().iter().chain(found.node_checks);
    let modes = [NODE_MAINTENANCE, SERVICE_MAINTENANCE];
    match checks.any(|c| modes.iter().any(|mode| c.id().starts_with(mode))) {
        true => "maintenance",
        false => found.health(view).as_str(),
    }
}

/// `GET /v1/prometheus/sd`. Returns all instances, or those of the services in `?service=`.
pub(crate) fn targets(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    // The list gets no filter, because `?filter=` selects fields of `/v1/health/service`, not of a
    // target. It is applied below.
    let mut list = match List::of_changes(view, &Call { filter: None, ..*call }) {
        Ok(list) => list,
        Err(e) => return e.into(),
    };
    let wanted = Instances { view, call, is_secure: false };
    let services: Vec<_> = if call.query.has("service") {
        call.query.all("service").filter_map(|name| wanted.service(name)).collect()
    } else {
        call.affords(view.services.instance_count() * ELEMENT);
        let all = view.services.listings().take_while(|_| call.spend(LOOKUP));
        all.filter(|service| call.sees_service(service.name())).collect()
    };
    wanted.visit(&services, &mut |found| {
        if call.filter.is_none() || call.accepts(&ServiceEntry::new(view, call, found)) {
            // `?after=INDEX` lists only targets that have changed since that index. A change of
            // health alone does not count.
            let changed = found.instance.modify_index.max(found.member.modify_index);
            list.push_changed(changed, &ScrapeTarget::new(view, found, &found.instance.record()));
        }
    });
    list.end()
}
