//! `/v1/session`: sessions, which hold locks.

use std::time::Duration;

use quorate_agent::{
    handle::AgentHandle,
    servers::{NODE_CHECK, ReadOptions, anchor, rules_out},
};
use quorate_catalog::view::Status;
use quorate_host::random;
use serde_json::{Value, json};
use store::{
    access::{Access, Kind},
    limits::{LimitError, MAX_DESCRIPTION_BYTES, MAX_NAME_BYTES, check_length},
    state::{Anchor, Answer, Behavior, Command, Query, Session, SessionId},
    text::{
        duration::{go_duration, parse_duration},
        reader::unsigned,
    },
};

use crate::{
    body::{self, Field},
    call::Call,
    error::ApiError,
    handlers::kv::{holder, read},
    reply::{LazyList, Reply},
};

/// A numeric `LockDelay` below this value is read as seconds, and any other as nanoseconds.
const SECONDS_BELOW: u64 = 1000;
/// Maximum number of health checks of a session. The leader watches each of them.
const MAX_CHECKS: usize = 1024;
const DEFAULT_LOCK_DELAY: Duration = Duration::from_secs(15);
/// The minimum TTL of a session, unless the leader is configured with another minimum.
pub const SHORTEST_TTL: Duration = Duration::from_secs(10);
/// The maximum TTL of a session.
pub const LONGEST_TTL: Duration = Duration::from_secs(24 * 3600);

fn session_json(s: &Session) -> Value {
    let checks = s.service_checks.iter().map(|id| json!({ "ID": id, "Namespace": "" }));
    let mut shown = json!({
        "ID": s.id.to_string(),
        "Name": s.name,
        "Node": s.node,
        // Cap the value, because Go clients parse it as a signed 64-bit duration.
        "LockDelay": s.lock_delay_ns.min(i64::MAX.unsigned_abs()),
        "Behavior": match s.behavior {
            Behavior::Release => "release",
            Behavior::Delete => "delete",
        },
        "TTL": s.ttl,
        "NodeChecks": s.node_checks,
        "ServiceChecks": (!s.service_checks.is_empty()).then(|| Vec::from_iter(checks)),
    });
    if !s.checks.is_empty() {
        shown["Checks"] = json!(s.checks);
    }
    shown["CreateIndex"] = s.create_index.into();
    shown["ModifyIndex"] = s.create_index.into();
    shown
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Accepts an unknown field, unless it asks for a namespace or partition.
fn ignore(name: &str, field: &body::Field<'_>) -> Result<bool, body::BodyError> {
    body::check_tenancy(name, field).map(|_| true)
}

/// Reads the body of `session/create`. Fields that are not known are ignored, as in Consul.
fn definition(handle: &AgentHandle, body: &[u8]) -> Result<Session, ApiError> {
    let mut id = [0; 16];
    random::fill(&mut id).map_err(ApiError::internal)?;
    let mut s = Session {
        id: SessionId::from_random(id),
        name: String::new(),
        node: handle.info.name.to_string(),
        lock_delay_ns: nanoseconds(DEFAULT_LOCK_DELAY),
        behavior: Behavior::Release,
        ttl: String::new(),
        ttl_ms: 0,
        checks: Vec::new(),
        node_checks: vec![NODE_CHECK.to_owned()],
        service_checks: Vec::new(),
        create_index: 0,
    };
    if body.is_empty() {
        return Ok(s);
    }
    body::read(body, |name, field| {
        match name {
            "name" => s.name = field.text()?.unwrap_or_default(),
            "node" => {
                s.node = field.text()?.filter(|n| !n.is_empty()).unwrap_or_else(|| s.node.clone())
            }
            "lockdelay" => s.lock_delay_ns = lock_delay(field)?.unwrap_or(s.lock_delay_ns),
            "behavior" => s.behavior = behavior(field.text()?.as_deref())?,
            "ttl" => s.ttl = field.text()?.unwrap_or_default(),
            "checks" => {
                s.checks = field.texts()?;
                if s.checks.is_empty() {
                    s.node_checks.clear();
                }
            }
            "nodechecks" => s.node_checks = field.texts()?,
            "servicechecks" => {
                for value in field.list()? {
                    let id = value.get("ID").or_else(|| value.get("id")).and_then(Value::as_str);
                    let id = id.ok_or("ServiceChecks must be a list of objects with an ID")?;
                    s.service_checks.push(id.to_owned());
                    let fields = value.as_object().cloned().unwrap_or_default();
                    body::each(fields, |name, field| ignore(name, &field))?;
                }
            }
            _ => return ignore(name, &field),
        }
        Ok(true)
    })?;
    let too_long = |e: LimitError| ApiError::Body(e.to_string());
    check_length("Name", &s.name, MAX_DESCRIPTION_BYTES).map_err(too_long)?;
    check_length("TTL", &s.ttl, MAX_NAME_BYTES).map_err(too_long)?;
    let checks = s.checks.len() + s.node_checks.len() + s.service_checks.len();
    if checks > MAX_CHECKS {
        let what = format!("the session has {checks} checks; the limit is {MAX_CHECKS}");
        return Err(ApiError::Body(what));
    }
    let view = handle.view();
    let shortest = view.lead().and_then(|(_, lead)| lead.shortest_ttl_ms);
    s.ttl_ms = ttl(&s.ttl, shortest.map_or(SHORTEST_TTL, Duration::from_millis))?;
    Ok(s)
}

fn behavior(name: Option<&str>) -> Result<Behavior, body::BodyError> {
    match name {
        None | Some("" | "release") => Ok(Behavior::Release),
        Some("delete") => Ok(Behavior::Delete),
        Some(other) => {
            let other = other.escape_debug();
            Err(format!("Invalid Behavior setting '{other}'; use release or delete").into())
        }
    }
}

/// A lock delay: a text such as `15s`, or a number of seconds or nanoseconds.
fn lock_delay(field: Field<'_>) -> Result<Option<u64>, body::BodyError> {
    match field.value.as_number().and_then(unsigned) {
        Some(n) if n < SECONDS_BELOW => Ok(Some(n * 1_000_000_000)),
        _ => Ok(field.duration()?.map(nanoseconds)),
    }
}

fn ttl(text: &str, shortest: Duration) -> Result<u64, ApiError> {
    if text.is_empty() {
        return Ok(0);
    }
    match parse_duration(text) {
        Ok(Duration::ZERO) => Ok(0),
        // Round up to 1 ms, because 0 means that the session has no TTL.
        Ok(ttl) if (shortest..=LONGEST_TTL).contains(&ttl) => {
            Ok(u64::try_from(ttl.as_millis()).unwrap_or(0).max(1))
        }
        Ok(_) => Err(ApiError::Session(format!(
            "Invalid Session TTL '{text}', must be between {} and 24h",
            go_duration(shortest)
        ))),
        Err(e) => {
            Err(ApiError::Session(format!("Session TTL '{}' invalid: {e}", text.escape_debug())))
        }
    }
}

/// Fails unless a session's node and checks exist and are not critical. The agent has to check
/// this, because the Raft store does not know the catalog.
fn check(handle: &AgentHandle, s: &Session) -> Result<Anchor, ApiError> {
    let view = handle.view();
    let node = view.by_name(&s.node).filter(|m| m.status != Status::Left);
    let node = node.ok_or_else(|| ApiError::Session("Missing node registration".into()))?;
    let known = view.services.of_node(node.record.id);
    for id in s.checks.iter().chain(&s.node_checks).chain(&s.service_checks) {
        let is_critical = if id == NODE_CHECK && node.external.is_none() {
            !node.is_passing()
        } else {
            let missing = || ApiError::Session(format!("Missing check '{id}' registration"));
            let check = known.and_then(|n| n.checks.get(id)).ok_or_else(missing)?;
            rules_out(check, node, s)
        };
        if is_critical {
            return Err(ApiError::Session(format!("Check '{id}' is in critical state")));
        }
    }
    Ok(anchor(&view, node, s))
}

/// `PUT /v1/session/create`.
pub(crate) async fn create(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut session = definition(handle, call.body)?;
    // Check ACLs first, so that errors do not tell unauthorized callers which nodes and checks
    // exist.
    call.who().check(Kind::Session, &session.node, Access::Write)?;
    check(handle, &session)?.attach(&mut session);
    let reply = json!({ "ID": session.id.to_string() });
    handle.store().write(call.caller, Command::CreateSession(Box::new(session))).await?;
    Ok(call.reply(&reply))
}

/// `PUT /v1/session/destroy/ID`.
pub(crate) async fn destroy(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    // As in Consul, a malformed ID is treated like a session that does not exist.
    let sessions = vec![holder(call.param)];
    handle.store().write(call.caller, Command::End { sessions, delays: Vec::new() }).await?;
    if handle.access().with_book(|acls| acls.queries().is_bound_to(call.param)) {
        handle.access().catch_up().await;
    }
    Ok(call.reply(&true))
}

fn json(answer: &Answer, call: &Call<'_>) -> Reply {
    let sessions = match answer {
        Answer::Sessions(sessions) => &sessions[..],
        _ => &[],
    };
    call.reply(&LazyList(sessions.iter().map(session_json)))
}

/// `PUT /v1/session/renew/ID`.
pub(crate) async fn renew(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let id = holder(call.param);
    let missing = || ApiError::UnknownSession(call.param.escape_debug().to_string());
    if !handle.store().renew(call.caller, id).await? {
        return Err(missing());
    }
    let (_, answer, _) =
        handle.store().query(call.caller, Query::Session(id), ReadOptions::default()).await?;
    match &answer {
        Answer::Sessions(found) if !found.is_empty() => Ok(json(&answer, call)),
        _ => Err(missing()),
    }
}

/// `GET /v1/session/info/ID`.
pub(crate) async fn info(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let (answer, meta) = read(handle, call, Query::Session(holder(call.param))).await?;
    Ok(Reply { meta, ..json(&answer, call) })
}

/// `GET /v1/session/list` and `node/NODE`.
pub(crate) async fn list(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let node = Some(call.param).filter(|node| !node.is_empty()).map(str::to_owned);
    let (answer, meta) = read(handle, call, Query::Sessions(node)).await?;
    Ok(Reply { meta, ..json(&answer, call) })
}
