//! The rows of the web UI's lists. For older agents, the UI's `store.js` builds the same rows
//! itself.

use std::{borrow::Cow, sync::Arc};

use quorate_agent::services::NODE_MAINTENANCE;
use quorate_catalog::{
    record::{CheckStatus, ServiceRecord},
    view::{Member, OfNode, ServiceListing, View},
};
use quorate_core::BUILD_TAG;
use serde::{Serialize, Serializer, ser::SerializeSeq};
use serde_json::{Value, json};

use crate::{
    budget::{ELEMENT, LOOKUP},
    call::Call,
    handlers::{
        health::{CheckJson, SERF_HEALTH, SERF_HEALTH_NAME, checks_of, node_checks, serf_result},
        instances::Found,
        nodes::NodeJson,
        service::host_and_port,
    },
};

/// What a row shows. Instances and checks are given by their node and ID.
pub(super) enum Row<'a> {
    Service(ServiceListing<'a>, Counts),
    Node(&'a Member),
    Instance(&'a Member, String),
    Check(&'a Member, String),
}

/// The row of a node or an instance. Its checks are no [`Value`], in which each of them would have
/// a copy of the service's tags.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WithChecks<'a> {
    #[serde(flatten)]
    fields: Value,
    checks: Vec<CheckJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    instance_count: Option<usize>,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Counts {
    passing: usize,
    warning: usize,
    critical: usize,
}

impl From<[usize; 3]> for Counts {
    fn from([passing, warning, critical]: [usize; 3]) -> Self {
        Self { passing, warning, critical }
    }
}

impl Counts {
    pub(super) const fn sum(self) -> usize {
        self.passing + self.warning + self.critical
    }
}

/// A service's overall status: critical if no instance is passing or warning, passing if all
/// instances pass, and warning otherwise.
pub(super) const fn service_status(counts: Counts) -> CheckStatus {
    match counts {
        Counts { passing: 0, warning: 0, .. } => CheckStatus::Critical,
        Counts { warning: 0, critical: 0, .. } => CheckStatus::Passing,
        _ => CheckStatus::Warning,
    }
}

/// The health of a node, and in one word what is wrong with it.
pub(super) fn node_state(view: &View, m: &Member) -> (CheckStatus, &'static str) {
    if !m.is_passing() {
        return (CheckStatus::Critical, "failed");
    }
    let is_planned = || {
        let own = view.services.peek_own_checks(m.record.id);
        own.iter().any(|c| c.id() == NODE_MAINTENANCE && c.status == CheckStatus::Critical)
    };
    match view.services.node_status(m.record.id) {
        CheckStatus::Passing => (CheckStatus::Passing, "alive"),
        CheckStatus::Critical if is_planned() => (CheckStatus::Critical, "in maintenance"),
        status => (status, status.as_str()),
    }
}

/// The ID, status and searchable texts (name, notes, output) of a member's `serfHealth` check.
/// `None` for an external node.
pub(super) fn serf_health(m: &Member) -> Option<(&'static str, CheckStatus, [&'static str; 3])> {
    let (status, output) = serf_result(m);
    m.external.is_none().then_some((SERF_HEALTH, status, [SERF_HEALTH_NAME, "", output]))
}

/// An instance's display name: its ID, or `SERVICE (ID)` if the ID lacks the service name.
pub(super) fn instance_name<'a>(service: &str, id: &'a str) -> Cow<'a, str> {
    let has_service = id.starts_with(service) || id.contains(service);
    if has_service { id.into() } else { format!("{service} ({id})").into() }
}

/// An instance's address for display, with the port only if it has one.
pub(super) fn address(m: &Member, record: &ServiceRecord) -> String {
    let mut text = host_and_port(m, record);
    if record.port == 0 {
        text.truncate(text.len() - ":0".len());
    }
    text
}

fn service(service: ServiceListing<'_>, counts: Counts) -> Value {
    let name = service.name();
    let tags = service.tags();
    let status = service_status(counts);
    json!({ "name": name, "tags": tags, "counts": counts, "status": status })
}

/// A list whose rows are built while it is serialized, so that only one of them is in memory.
pub(super) struct Rows<'a> {
    pub(super) view: &'a View,
    pub(super) call: &'a Call<'a>,
    pub(super) rows: Vec<Row<'a>>,
}

impl Serialize for Rows<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_seq(None)?;
        for row in self.rows.iter().take_while(|_| self.call.goes_on()) {
            match row {
                Row::Service(listing, counts) => out.serialize_element(&service(*listing, *counts)),
                Row::Node(m) => self.node(m, &mut out),
                Row::Instance(m, id) => self.instance(m, id, &mut out),
                Row::Check(m, id) => self.check(m, id, &mut out),
            }?;
        }
        out.end()
    }
}

impl Rows<'_> {
    fn unpack(&self, m: &Member) -> Option<Arc<OfNode>> {
        let totals = self.view.services.totals(m.record.id);
        let goes_on = self.call.spend((totals.instances + totals.checks) * LOOKUP);
        if goes_on { self.view.services.peek(m.record.id) } else { None }
    }

    fn node<S: SerializeSeq>(&self, m: &Member, out: &mut S) -> Result<(), S::Error> {
        let Self { view, call, .. } = *self;
        let node = NodeJson::new(view, m);
        let (status, state) = node_state(view, m);
        let role = match &m.external {
            Some(_) => "external",
            None if m.record.role.is_server() => "server",
            None => "client",
        };
        let all = self.unpack(m).unwrap_or_default();
        let instances = all.instances.iter().filter(|i| call.sees_service(i.service())).count();
        let checks = node_checks(view, call, m, all.own_checks());
        let fields = json!({
            "name": node.node, "id": node.id, "address": node.address, "meta": node.meta,
            "role": role, "version": m.record.tags.get(BUILD_TAG), "state": state, "status": status,
        });
        call.spend(checks.len() * ELEMENT);
        out.serialize_element(&WithChecks { fields, checks, instance_count: Some(instances) })
    }

    fn instance<S: SerializeSeq>(
        &self,
        member: &Member,
        id: &str,
        out: &mut S,
    ) -> Result<(), S::Error> {
        let node = self.unpack(member).unwrap_or_default();
        let Some(instance) = node.instance(id) else { return Ok(()) };
        let own = Vec::from_iter(node.own_checks().cloned());
        let found = Found { member, instance, node_checks: &own };
        let record = instance.record();
        let meta = Vec::from_iter(record.meta.iter().map(|(k, v)| format!("{k}={v}")));
        let checks = checks_of(self.view, self.call, found);
        let fields = json!({
            "node": member.record.name.as_str(), "id": id, "name": instance_name(&record.name, id),
            "service": record.name, "address": address(member, &record), "meta": meta,
            "tags": record.tags, "status": found.health(self.view),
            "weights": { "passing": record.weights.passing, "warning": record.weights.warning },
        });
        self.call.spend(checks.len() * ELEMENT);
        out.serialize_element(&WithChecks { fields, checks, instance_count: None })
    }

    fn check<S: SerializeSeq>(&self, m: &Member, id: &str, out: &mut S) -> Result<(), S::Error> {
        self.call.spend(ELEMENT);
        if id == SERF_HEALTH && m.external.is_none() {
            return out.serialize_element(&CheckJson::serf_health(self.view, self.call, m));
        }
        let node = self.unpack(m).unwrap_or_default();
        let Some(check) = node.checks.get(id) else { return Ok(()) };
        let instance = node.instance(check.service_id()).map(|i| &**i);
        let mut row = json!(CheckJson::new(m, check, instance));
        // On a failed node, the check shows its last result from before the failure.
        row["isOld"] = (!m.is_passing()).into();
        out.serialize_element(&row)
    }
}
