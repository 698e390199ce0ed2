//! `/v1/health`: health checks. The check `serfHealth` shows whether a member is alive. It is not
//! stored in the catalog: each agent derives it from its own member list.

use std::{borrow::Cow, sync::Arc};

use quorate_agent::services::{Check as OwnCheck, Registry};
use quorate_catalog::{
    record::{CheckDetails, CheckRecord, CheckStatus},
    view::{AgentInfo, Check, Instance, Member, OfNode, View},
};
use quorate_core::Standing;
use serde::{Serialize, Serializer};
use serde_json::json;
use store::{
    access::{Access, Kind},
    shape,
};

use crate::{
    budget::{ELEMENT, LOOKUP, steps_for},
    call::Call,
    error::ApiError,
    handlers::{
        doubt::LastResorts,
        instances::Found,
        nodes::{NodeSelector, requested},
    },
    list::List,
    reply::Reply,
};

/// The states of a check.
const STATES: [&str; 3] = ["passing", "warning", "critical"];
/// The value of `STATE` in `/v1/health/state/STATE` that selects checks in every state.
const ANY: &str = "any";
/// The ID of the check that says whether a member is alive.
pub(crate) const SERF_HEALTH: &str = "serfHealth";
/// The display name of the `serfHealth` check.
pub(crate) const SERF_HEALTH_NAME: &str = "Serf Health Status";

/// The output of `serfHealth` for an unreachable member whose instances are still listed because
/// their service has no other healthy instance.
const PRESUMED_ALIVE: &str = "Agent unreachable from here, and presumed alive";
/// The output of `serfHealth` for a failed member.
const UNREACHABLE: &str = "Agent not live or unreachable";

/// The status and output of a member's `serfHealth` check.
pub(crate) const fn serf_result(m: &Member) -> (CheckStatus, &'static str) {
    match m.is_passing() {
        true => (CheckStatus::Passing, "Agent alive and reachable"),
        false => (CheckStatus::Critical, UNREACHABLE),
    }
}

/// The tags of a service. They are shared instead of copied, because each of its checks shows them.
#[derive(Debug)]
enum Tags<'a> {
    List(&'a [String]),
    /// An instance, whose tags are decoded only when they are serialized.
    Encoded(&'a Instance),
}

impl Serialize for Tags<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::List(tags) => tags.serialize(serializer),
            Self::Encoded(instance) => instance.tags().serialize(serializer),
        }
    }
}

/// The `Definition` of a check.
#[derive(Debug, Default)]
enum Definition {
    #[default]
    Empty,
    /// The fields that `agent/health` shows, without values.
    Blank,
    /// JSON from the catalog. It stays text until it is serialized, which takes far less memory.
    Stored(String),
}

impl Serialize for Definition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = match self {
            Self::Empty => json!({}),
            Self::Blank => json!({
                "Interval": "0s", "Timeout": "0s", "DeregisterCriticalServiceAfter": "0s",
                "HTTP": "", "Header": null, "Method": "", "Body": "", "TLSSkipVerify": false,
                "TCP": "",
            }),
            Self::Stored(text) => {
                let mut fields = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
                // Repair fields of the wrong type, which version 0.5 stored without checking.
                shape::DEFINITION.repair("", &mut fields);
                fields
            }
        };
        serializer.collect_map(fields.as_object().into_iter().flatten())
    }
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CheckJson<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    id: &'a str,
    name: Cow<'a, str>,
    pub(crate) status: &'static str,
    notes: Cow<'a, str>,
    output: Cow<'a, str>,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: Cow<'a, str>,
    service_tags: Option<Tags<'a>>,
    r#type: Cow<'a, str>,
    interval: String,
    timeout: String,
    exposed_port: u16,
    definition: Definition,
    create_index: u64,
    modify_index: u64,
    /// This agent's index of the last change to any of the fields above. With `?after=INDEX`, only
    /// checks that have changed since then are listed.
    #[serde(skip)]
    written: u64,
}

impl<'a> CheckJson<'a> {
    /// A check of a member, or of one of its services.
    pub(crate) fn new(m: &'a Member, check: &'a Check, service: Option<&'a Instance>) -> Self {
        let record = check.record();
        let CheckDetails { interval, timeout, exposed_port } = record.details();
        let CheckRecord { name, notes, output, kind, definition, since, .. } = record;
        let owner = m.modify_index.max(service.map_or(0, |i| i.modify_index));
        Self {
            node: m.record.name.as_str(),
            id: check.id(),
            name: name.into(),
            status: check.status.as_str(),
            notes: notes.into(),
            output: output.into(),
            service_id: check.service_id(),
            service_name: service.map_or("", Instance::service).into(),
            service_tags: Some(service.map_or(Tags::List(&[]), Tags::Encoded)),
            r#type: kind.into(),
            interval,
            timeout,
            exposed_port,
            definition: Definition::Stored(definition),
            create_index: check.create_index,
            // `since`, the time of the last status change, is 0 for a check written through the
            // catalog API instead of by an agent. Such a check's index must also change with its
            // output, so that a check-and-set notices every write.
            modify_index: if since == 0 { check.written } else { check.modify_index },
            written: check.written.max(owner),
        }
    }

    pub(crate) fn of_agent(registry: &'a Registry, node: &'a str, check: &'a OwnCheck) -> Self {
        let definition = &check.definition;
        let service = registry.services().get(&definition.service_id).map(|s| &s.record);
        let CheckDetails { interval, timeout, .. } = definition.details();
        Self {
            node,
            id: &definition.id,
            name: (&definition.name).into(),
            status: check.latest.status.as_str(),
            notes: (&definition.notes).into(),
            output: (&check.latest.output).into(),
            service_id: &definition.service_id,
            service_name: service.map_or("", |s| &s.name).into(),
            service_tags: Some(Tags::List(service.map_or(&[][..], |s| &s.tags))),
            r#type: definition.probe.kind().into(),
            interval,
            timeout,
            ..Self::default()
        }
    }

    /// The check in the format of `agent/health`: without a type, and with an empty definition.
    pub(crate) fn in_health(self) -> Self {
        let service_tags = self.service_tags.filter(|tags| !matches!(tags, Tags::List([])));
        Self { service_tags, r#type: "".into(), definition: Definition::Blank, ..self }
    }

    /// A member's `serfHealth` check. If the member has failed, the notes name the agent that
    /// detected the failure.
    pub(crate) fn serf_health(view: &View, call: &Call<'_>, m: &'a Member) -> Self {
        let reporter = view.failed_by(m).filter(|by| {
            !view.is_up(m) && call.who().may(Kind::Node, by.record.name.as_str(), Access::Read)
        });
        let (status, output) = match view.is_up(m) && !m.is_passing() {
            true => (CheckStatus::Passing, PRESUMED_ALIVE),
            false => serf_result(m),
        };
        let notes = reporter.map(|by| format!("noticed by {}", by.record.name));
        Self {
            node: m.record.name.as_str(),
            id: SERF_HEALTH,
            name: SERF_HEALTH_NAME.into(),
            status: status.as_str(),
            notes: notes.unwrap_or_default().into(),
            output: output.into(),
            service_tags: Some(Tags::List(&[])),
            create_index: m.create_index,
            modify_index: call.past.health_index(m),
            written: m.check_index.max(m.modify_index),
            ..Self::default()
        }
    }
}

/// Charges the request for decoding a check. Returns whether the handler may go on.
fn pays_for(call: &Call<'_>, check: &Check) -> bool {
    call.spend(LOOKUP + steps_for(check.body.len()))
}

/// A node's `own` checks and `serfHealth`, sorted by ID.
pub(crate) fn node_checks<'a>(
    view: &View,
    call: &Call<'_>,
    m: &'a Member,
    own: impl Iterator<Item = &'a Arc<Check>>,
) -> Vec<CheckJson<'a>> {
    let own = own.take_while(|check| pays_for(call, check));
    let mut all: Vec<_> = own.map(|c| CheckJson::new(m, c, None)).collect();
    if m.external.is_none() {
        all.push(CheckJson::serf_health(view, call, m));
    }
    all.sort_by_key(|c| c.id);
    all
}

/// The checks that count for an instance: first those of its node, then its own.
pub(crate) fn checks_of<'a>(view: &View, call: &Call<'_>, found: Found<'a>) -> Vec<CheckJson<'a>> {
    let Found { member, instance, node_checks: own } = found;
    let mut all = node_checks(view, call, member, own.iter());
    let of_instance = instance.checks().iter().take_while(|check| pays_for(call, check));
    all.extend(of_instance.map(|c| CheckJson::new(member, c, Some(instance))));
    all
}

/// The checks of a member that the caller may see, sorted by ID. `state` selects one status.
pub(crate) fn visible_checks<'a>(
    view: &'a View,
    call: &'a Call<'a>,
    m: &'a Member,
    node: &'a OfNode,
    state: Option<CheckStatus>,
) -> impl Iterator<Item = CheckJson<'a>> {
    let is_wanted = move |status| state.is_none_or(|state| state == status);
    let json = move |check: &'a Arc<Check>| {
        let instance = node.instance(check.service_id()).map(|i| &**i);
        let is_seen = || call.sees_service(instance.map_or("", Instance::service));
        (is_wanted(check.status) && is_seen()).then(|| CheckJson::new(m, check, instance))
    };
    let before = node.checks.iter().take_while(|check| check.id() < SERF_HEALTH);
    let after = node.checks.iter().skip_while(|check| check.id() < SERF_HEALTH);
    let has_serf = m.external.is_none() && is_wanted(serf_result(m).0);
    let serf = has_serf.then(|| CheckJson::serf_health(view, call, m));
    before.filter_map(json).chain(serf).chain(after.filter_map(json)).take_while(|_| call.goes_on())
}

/// `GET /v1/health/node/NAME`. Returns `[]` for an unknown node.
pub(crate) fn node(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let Some(m) = requested(view, call) else { return List::new(call).end() };
    let node = view.services.peek(m.record.id).unwrap_or_default();
    List::of(call, visible_checks(view, call, m, &node, None))
}

/// `GET /v1/health/state/STATE`.
pub(crate) fn state(view: &View, _: &AgentInfo, call: &Call<'_>) -> Reply {
    let wanted = call.param;
    // No check can be `unknown`, but Java clients still ask for that state, so answer with an empty
    // list.
    if wanted == "unknown" {
        return List::new(call).end();
    }
    if wanted != ANY && !STATES.contains(&wanted) {
        let known = format!("{ANY}, {}", STATES.join(", "));
        return ApiError::HealthState { given: wanted.to_owned(), known }.into();
    }
    let mut list = match List::of_changes(view, call) {
        Ok(list) => list,
        Err(e) => return e.into(),
    };
    let state = CheckStatus::named(wanted);
    let has_passing = state.is_none_or(|state| state == CheckStatus::Passing);
    let elements = view.node_count() + view.services.instance_count();
    call.affords(if has_passing { elements * ELEMENT } else { 0 });
    let mut last_resorts = LastResorts::new(view, call);
    for m in NodeSelector::new(call).list(view) {
        // `list_silent` may show an unreachable member as alive, so that its services keep an
        // instance. Skip that for `?after=`, which lists changes by index: no index changes in that
        // case, so the client would miss it.
        if view.standing(m.record.id) == Standing::Silent && !call.query.has("after") {
            list_silent(view, call, m, &mut last_resorts, &mut list);
            continue;
        }
        let id = m.record.id;
        let totals = view.services.totals(m.record.id);
        let is_needed = has_passing || totals.has_failing;
        let node = match is_needed && call.spend(totals.instances + totals.checks) {
            true if has_passing => view.services.peek(id),
            true => view.services.peek_notable(id),
            false => None,
        };
        for check in
            visible_checks(view, call, m, node.as_deref().unwrap_or(&OfNode::default()), state)
        {
            list.push_changed(check.written, &check);
        }
    }
    list.end()
}

/// Lists the checks of an unreachable member that are in the requested state.
///
/// Routers such as Fabio compute the healthy instances from this list. If a service on the member
/// has no healthy instance elsewhere, `serfHealth` is therefore shown as passing. The checks of the
/// member's other services are then shown as critical, so that those get no traffic.
fn list_silent(
    view: &View,
    call: &Call<'_>,
    m: &Member,
    last_resorts: &mut LastResorts<'_>,
    list: &mut List<'_>,
) {
    let node = view.services.peek(m.record.id).unwrap_or_default();
    let is_needed = last_resorts.need(&node);
    let view = if is_needed { &view.with_silent_members() } else { view };
    for mut check in visible_checks(view, call, m, &node, None) {
        let instance = node.instance(check.service_id);
        if is_needed && instance.is_some_and(|instance| !last_resorts.includes(instance)) {
            check.status = CheckStatus::Critical.as_str();
            check.output = UNREACHABLE.into();
        }
        if [ANY, check.status].contains(&call.param) {
            list.push(&check);
        }
    }
}
