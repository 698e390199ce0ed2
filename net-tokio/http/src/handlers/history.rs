//! `/v1/quorate/history`: what has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use quorate_agent::{
    catalog::history::{Change, Counts, EventState, Key, Log, NodeState, What, now},
    handle::AgentHandle,
};
use quorate_base::{clock::timestamp, text::gist};
use quorate_catalog::{
    record::{CheckRecord, CheckStatus, ServiceRecord},
    services::means_maintenance,
    view::View,
};
use quorate_core::{
    NodeId, Role,
    catalog::{Body, RecordKey, RecordKind},
};
use quorate_host::thread::spawn_blocking;
use serde::Serialize;
use store::access::{Access, Kind};

use crate::{
    call::Call,
    error::{ApiError, MomentError},
    reply::Reply,
    responses::ChangeJson,
};

/// Number of changes in an answer at most: the latest ones.
const MAX_CHANGES: usize = 10_000;
/// Says that a response lacks older changes.
const TRUNCATED_HEADER: HeaderName = HeaderName::from_static("x-quorate-history-truncated");
/// The usual length of a timeline, in seconds.
const DEFAULT_TIMELINE_SECONDS: u64 = 3600;

/// The names of nodes and services, also of those that are gone.
struct Names<'a> {
    view: &'a View,
    nodes: BTreeMap<NodeId, String>,
    services: BTreeMap<(NodeId, &'a str), String>,
}

impl<'a> Names<'a> {
    fn new(view: &'a View, log: &'a Log) -> Self {
        let mut names = Self { view, nodes: BTreeMap::new(), services: BTreeMap::new() };
        for (key, change) in log.within((0, u64::MAX)) {
            let body = || change.after.as_ref().or(change.before.as_ref());
            match &key.what {
                What::Node if view.by_id(key.node).is_none() => {
                    let name =
                        body().and_then(NodeState::decode).map(|s| s.record.name.to_string());
                    names.nodes.extend(name.map(|name| (key.node, name)));
                }
                What::Record(record) if record.kind == RecordKind::SERVICE => {
                    let name = body().and_then(|b| ServiceRecord::decode(b)).map(|s| s.name);
                    names.services.extend(name.map(|name| ((key.node, record.id()), name)));
                }
                _ => {}
            }
        }
        names
    }

    fn node(&self, id: NodeId) -> String {
        let name = self.view.by_id(id).map(|m| m.record.name.to_string());
        name.or_else(|| self.nodes.get(&id).cloned()).unwrap_or_default()
    }

    /// The names of the nodes that offer a service, or did so.
    fn nodes_of(&self, service: &str) -> BTreeSet<String> {
        let now = self.view.services.listing(service).into_iter();
        let now = now.flat_map(quorate_catalog::view::ServiceListing::nodes);
        let earlier = self.services.iter().filter(|(_, name)| name.eq_ignore_ascii_case(service));
        now.chain(earlier.map(|((node, _), _)| *node)).map(|node| self.node(node)).collect()
    }

    fn service(&self, node: NodeId, id: &str) -> String {
        let now = self.view.services.of_node(node).and_then(|n| n.instance(id));
        let earlier = || self.services.get(&(node, id)).cloned();
        now.map(|i| i.record().name).or_else(earlier).unwrap_or_default()
    }
}

impl ChangeJson {
    fn of(kind: &str, status: &str, text: String) -> Self {
        Self { kind: kind.into(), status: status.into(), text, ..Self::default() }
    }

    /// `None`: it is of no interest.
    fn new(key: &Key, change: &Change, names: &Names<'_>) -> Option<Self> {
        let (time, node) = (timestamp(key.at), names.node(key.node));
        let shown = match &key.what {
            What::Event(_) => event(change.after.as_ref()?)?,
            What::Leader => {
                let (name, _) = postcard::take_from_bytes::<String>(change.after.as_ref()?).ok()?;
                let text = format!("{name} leads the servers");
                Self { node: name, ..Self::of("leader", "elected", text) }
            }
            What::Node => of_node(&node, change)?,
            What::Record(record) if record.kind == RecordKind::CHECK => {
                of_check(key.node, &node, record, change, names)?
            }
            What::Record(record) => of_service(&node, record, change)?,
        };
        let node = if shown.node.is_empty() { node } else { shown.node };
        Some(Self { time, node, ..shown })
    }

    /// The order within a second. A host that replaces another one comes after its end, and a
    /// leader after the failure of the last one.
    fn rank(&self) -> u8 {
        match (self.kind.as_str(), self.status.as_str()) {
            ("event", _) => 0,
            (_, "left" | "removed" | "failed") => 1,
            ("leader", _) => 3,
            _ => 2,
        }
    }
}

fn event(body: &Body) -> Option<ChangeJson> {
    let event = EventState::decode(body)?;
    let output = String::from_utf8_lossy(&event.payload).into_owned();
    let more = if output.is_empty() { String::new() } else { format!(": {output}") };
    let text = format!("event {}{more}", event.title());
    Some(ChangeJson { service: event.name, output, ..ChangeJson::of("event", "fired", text) })
}

fn of_node(name: &str, change: &Change) -> Option<ChangeJson> {
    let decode = |body: &Option<Body>| body.as_ref().and_then(NodeState::decode);
    let (before, after) = (decode(&change.before), decode(&change.after));
    let (status, text) = match (&before, &after) {
        (None, None) => return None,
        (None, Some(new)) => {
            let what = if matches!(new.record.role, Role::Client) { "" } else { "server " };
            ("joined", format!("{what}{name} has joined ({})", new.record.addr.ip()))
        }
        (Some(_), None) => ("left", format!("{name} has left")),
        (Some(old), Some(new)) => {
            let is_restart = old.record.version.generation != new.record.version.generation;
            match (old.has_failed, new.has_failed) {
                (false, true) => ("failed", format!("{name} has failed")),
                (true, false) if is_restart => ("alive", format!("{name} is back after a restart")),
                (true, false) => ("alive", format!("{name} is back")),
                _ if is_restart => ("restarted", format!("{name} was restarted")),
                _ if old.record.addr != new.record.addr => {
                    let (old, new) = (old.record.addr.ip(), new.record.addr.ip());
                    ("changed", format!("{name} has moved from {old} to {new}"))
                }
                _ => ("changed", format!("{name} has other tags or metadata")),
            }
        }
    };
    Some(ChangeJson::of("node", status, text))
}

fn of_service(node: &str, key: &RecordKey, change: &Change) -> Option<ChangeJson> {
    let decode = |body: &Option<Body>| body.as_ref().and_then(|b| ServiceRecord::decode(b));
    let (before, after) = (decode(&change.before), decode(&change.after));
    let name = after.as_ref().or(before.as_ref())?.name.clone();
    let (status, verb) = match (&before, &after) {
        (None, Some(_)) => ("registered", "was registered on"),
        (_, None) => ("removed", "was removed from"),
        _ => ("changed", "has changed on"),
    };
    let id = key.id().to_owned();
    let which = if id == name { String::new() } else { format!(" ({id})") };
    let text = format!("{name}{which} {verb} {node}");
    Some(ChangeJson { service: name, service_id: id, ..ChangeJson::of("service", status, text) })
}

fn of_check(
    id: NodeId,
    node: &str,
    key: &RecordKey,
    change: &Change,
    names: &Names<'_>,
) -> Option<ChangeJson> {
    let decode = |body: &Option<Body>| body.as_ref().and_then(|b| CheckRecord::decode(b));
    let (before, after) = (decode(&change.before), decode(&change.after));
    let record = after.as_ref().or(before.as_ref())?;
    let service = names.service(id, &record.service_id);
    let about = match (service.as_str(), record.service_id.as_str()) {
        ("", "") => node.to_owned(),
        (name, id) if name == id => format!("{name} on {node}"),
        (name, id) => format!("{name} ({id}) on {node}"),
    };
    let is_maintenance = means_maintenance(key.id());
    let first_line = |text: &str| match gist(text) {
        "" => String::new(),
        line => format!(": {line}"),
    };
    let (status, text) = match (&before, &after) {
        (_, Some(new)) if is_maintenance => {
            ("maintenance", format!("{about} is under maintenance{}", first_line(&new.notes)))
        }
        (_, None) if is_maintenance => {
            ("passing", format!("{about} is no longer under maintenance"))
        }
        (old, Some(new)) if old.as_ref().is_none_or(|old| old.status != new.status) => {
            // Checks begin as critical, until they have run.
            if old.is_none() && (new.status != CheckStatus::Critical || new.output.is_empty()) {
                return None;
            }
            let status = new.status.as_str();
            let why = if status == "passing" { String::new() } else { first_line(&new.output) };
            (status, format!("{about}: check '{}' is {status}{why}", key.id()))
        }
        (Some(old), Some(new))
            if new.status != CheckStatus::Passing && gist(&old.output) != gist(&new.output) =>
        {
            let (status, why) = (new.status.as_str(), first_line(&new.output));
            (status, format!("{about}: check '{}' is still {status}{why}", key.id()))
        }
        // Its service or node says that.
        _ => return None,
    };
    let output = after.as_ref().map(|new| new.output.clone()).unwrap_or_default();
    let (service_id, check_id) = (record.service_id.clone(), key.id().to_owned());
    let shown = ChangeJson::of("check", status, text);
    Some(ChangeJson { service, service_id, check_id, output, ..shown })
}

/// `GET /v1/quorate/history`: the changes of a span, the oldest first.
pub(crate) async fn list(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let from = call.query.moment("since")?.unwrap_or(0);
    let to = call.query.moment("until")?.map_or(u64::MAX, |until| until + 1);
    // A copy, because changes of the cluster do not wait for readers.
    let (view, log) = (handle.view(), Log::clone(&handle.history().log()));
    let names = Names::new(&view, &log);
    let is_wanted = |name: &str, value: &str| {
        call.query.get(name).is_none_or(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    let sees = |shown: &ChangeJson| match shown.kind.as_str() {
        "event" => call.sees(Kind::Event, &shown.service),
        _ => call.sees_node(&shown.node) && call.sees_service(&shown.service),
    };
    // Events may be the reason, and so may the node of an instance.
    let nodes = call.query.get("service").map(|service| names.nodes_of(service));
    let fits = |shown: &ChangeJson| {
        let is_of_node = shown.service.is_empty()
            && nodes.as_ref().is_some_and(|nodes| nodes.contains(&shown.node));
        shown.kind == "event" && !call.query.has("node")
            || (is_wanted("service", &shown.service) || is_of_node)
                && is_wanted("node", &shown.node)
    };
    let changes = log.within((from, to)).rev();
    let shown = changes.filter_map(|(key, change)| ChangeJson::new(key, change, &names));
    let limit = call.query.get("limit").and_then(|text| text.parse().ok()).unwrap_or(MAX_CHANGES);
    let mut shown = shown.filter(|s| fits(s) && sees(s));
    let mut all: Vec<ChangeJson> = shown.by_ref().take(limit.min(MAX_CHANGES)).collect();
    let is_truncated = shown.next().is_some();
    all.reverse();
    all.sort_by(|a, b| (&a.time, a.rank()).cmp(&(&b.time, b.rank())));
    // At first, it does not even know that.
    let since = timestamp(if log.since == 0 { now() } else { log.since });
    let reply = call.reply(&all).with_header("x-quorate-history-since", since);
    let flag = || HeaderMap::from_iter([(TRUNCATED_HEADER, HeaderValue::from_static("true"))]);
    Ok(Reply { headers: is_truncated.then(|| Arc::new(flag())), ..reply })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RowJson {
    name: String,
    /// Each with the time at which it began, and the instances that pass, warn and fail.
    steps: Vec<(u64, Counts)>,
}

/// The health of all services over a span. All times are in seconds since 1970.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TimelineJson {
    since: u64,
    until: u64,
    services: Vec<RowJson>,
    /// Times, names and payloads.
    events: Vec<(u64, String, String)>,
}

/// `GET /v1/quorate/timeline`.
pub(crate) async fn timeline(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let until = call.query.moment("until")?.unwrap_or_else(now);
    let usual = until.saturating_sub(DEFAULT_TIMELINE_SECONDS);
    let since = call.query.moment("since")?.unwrap_or(usual);
    let (history, view) = (Arc::clone(handle.history()), handle.view());
    let (same, who) = (Arc::clone(&view), call.who().clone());
    let sees = move |node: &str| who.may(Kind::Node, node, Access::Read);
    let compute = move || history.timeline(&same, (since, until + 1), &sees);
    let (since, rows) = spawn_blocking(compute).await.map_err(ApiError::internal)?;
    let rows = rows.into_iter().filter_map(|(key, steps)| {
        let name = view.services.listing(&key).map_or(key, |s| s.name().to_owned());
        call.sees_service(&name).then_some(RowJson { name, steps })
    });
    let log = handle.history().log();
    let changes =
        log.within((since, until + 1)).filter(|(key, _)| matches!(key.what, What::Event(_)));
    let events = changes.filter_map(|(key, change)| {
        let ChangeJson { service: name, output, .. } = event(change.after.as_ref()?)?;
        call.who().may(Kind::Event, &name, Access::Read).then_some((key.at, name, output))
    });
    let json = TimelineJson { since, until, services: rows.collect(), events: events.collect() };
    Ok(call.reply(&json))
}

/// What the agent knew at some time, in seconds since 1970.
pub(crate) fn view_at(handle: &AgentHandle, now: &View, at: u64) -> Result<View, ApiError> {
    let forgotten = |since| MomentError::Forgotten(timestamp(since)).into();
    handle.history().view_at(now, at).map_err(forgotten)
}

#[cfg(test)]
mod tests {
    use hyper::{HeaderMap, Method, Uri};
    use tokio::sync::watch;

    use super::*;
    use crate::{HttpConfig, api::Api};
    use quorate_agent::servers::access::AccessConfig;
    use quorate_catalog::testing::{info, view};

    #[tokio::test]
    async fn an_answer_has_the_latest_10000_changes() {
        let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
        for at in 1..=10_001 {
            let after = Body::new(postcard::to_allocvec(&format!("server-{at}")).unwrap()).ok();
            let key = Key { at, what: What::Leader, node: handle.info.id };
            handle.history().log().add(key, Change { before: None, after });
        }
        let (_stop, stopped) = watch::channel(false);
        let api = Api::new(handle, HttpConfig::default(), stopped);
        for path in ["/v1/quorate/history", "/v1/quorate/history?limit=10001"] {
            let reply =
                api.answer(&Method::GET, &Uri::from_static(path), &HeaderMap::new(), b"").await;
            let text = String::from_utf8_lossy(&reply.body);
            assert_eq!(text.matches('{').count(), 10_000, "{text:.300}");
            assert!(reply.headers.is_some_and(|all| all.contains_key(TRUNCATED_HEADER)));
            assert!(text.starts_with(&format!("[{{\"Time\":\"{}\"", timestamp(2))), "{text:.300}");
        }
    }
}
