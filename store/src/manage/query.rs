//! Prepared queries.

use serde_json::{Value, json};

use super::{
    names::rename,
    request::{
        Manage, Managed, Plan, PlanContext, Planned, Then, answer, content, delete, indexed,
        is_sent_back, put,
    },
};
use crate::{
    access::{Access, Denied, Kind, Whole, is_uuid},
    limits::check_failover,
    prepared::{BY_PREFIX, Dns, Failover, FailoverTarget, NotPrepared, Prepared, Template, Wanted},
    state::{Entry, Op, State, own::key},
    text::{
        duration::parse_duration,
        pattern::Budget,
        reader::{self, BodyError, from_object},
    },
};

/// Shown instead of a query's token to callers without `acl = "write"`.
const HIDDEN: &str = "<hidden>";
/// The prefix of the error for an unreadable body. It is Consul's, because clients match on it.
const UNREADABLE: &str = "Request decode failed: ";

from_object!(Dns { "ttl" => ttl });
from_object!(FailoverTarget { "datacenter" => datacenter });
from_object!(Template {
    "type" => kind,
    "regexp" => regexp,
    "removeemptytags" => remove_empty_tags,
});
from_object!(Failover {
    "nearestn" => nearest_n,
    "datacenters" => datacenters,
    "targets" => targets,
});
from_object!(Wanted {
    "service" => service,
    "failover" => failover,
    "onlypassing" => only_passing,
    "ignorecheckids" => ignore_check_ids,
    "near" => near,
    "tags" => tags,
    "nodemeta" => node_meta,
    "servicemeta" => service_meta,
    "connect" => connect,
});
from_object!(Prepared {
    "id" => id,
    "name" => name,
    "session" => session,
    "token" => token,
    "template" => template,
    "service" => service,
    "dns" => dns,
} is_sent_back);

/// Validates a prepared query that a client writes.
fn problem(cx: &PlanContext<'_>, query: &Prepared) -> Result<(), BodyError> {
    if query.ruled_name().is_none() && query.session.is_empty() {
        return Err("Must be bound to a session, or have a Name".into());
    }
    if query.token == HIDDEN {
        return Err(format!("the Token is {HIDDEN:?}; send the secret, or leave it out").into());
    }
    if !has_session(cx.state, query) {
        return Err(format!("invalid session {:?}", query.session).into());
    }
    check_content(query)
}

/// Parses and validates a prepared query that is imported from Consul.
pub(crate) fn imported(body: &[u8]) -> Result<Prepared, BodyError> {
    let query = reader::parse(body)?;
    check_content(&query).map(|()| query)
}

fn check_content(query: &Prepared) -> Result<(), BodyError> {
    if !matches!(query.template.kind.as_str(), "" | BY_PREFIX) {
        let kind = &query.template.kind;
        return Err(format!("Bad Template.Type {kind:?}; use {BY_PREFIX:?}").into());
    }
    if query.service.node_meta.iter().flatten().any(|(key, _)| key.is_empty()) {
        return Err("NodeMeta has a pair without a key".into());
    }
    if query.service.service.is_empty() {
        return Err("Must provide a Service name to query".into());
    }
    check_failover("Failover", query.service.failover.listed().count())
        .map_err(|e| e.to_string())?;
    if !query.dns.ttl.is_empty() {
        parse_duration(&query.dns.ttl)
            .map_err(|e| format!("Bad DNS TTL {:?}; write it like \"10s\": {e}", query.dns.ttl))?;
    }
    if query.is_template() {
        let pattern = query.pattern(Budget::NEW).map_err(|e| format!("Bad Regexp: {e}"))?;
        query.filled(&query.name, pattern.as_ref()).map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// Whether the session to which a query is bound still exists. Also true if it is bound to none.
pub(crate) fn has_session(state: &State, query: &Prepared) -> bool {
    let id = query.session.parse().ok();
    query.session.is_empty() || id.is_some_and(|id| state.sessions().get(id).is_some())
}

/// Fails if the caller may not read or change a query.
fn check(cx: &PlanContext<'_>, query: &Prepared, access: Access) -> Result<(), Denied> {
    // As in Consul, whoever manages the ACLs sees all queries.
    if access == Access::Read && cx.who.clone().unobserved().may_whole(Whole::Acl, Access::Write) {
        return Ok(());
    }
    if let Some(name) = query.ruled_name() {
        return cx.who.check(Kind::Query, name, access);
    }
    // Every agent's replica has the ID, so it is no secret from root on a client.
    match query.session.parse().ok().and_then(|id| cx.state.sessions().get(id)) {
        Some(session) if access == Access::Write && cx.acls.enforces_hosts() => {
            cx.who.check(Kind::Session, &session.node, access)
        }
        _ => Ok(()),
    }
}

/// Fails if the caller may not learn the ID of a query. No ACL rule protects a query without a
/// name, so its ID acts as a secret.
fn check_listed(cx: &PlanContext<'_>, query: &Prepared) -> Result<(), Denied> {
    match query.ruled_name() {
        Some(_) => check(cx, query, Access::Read),
        None => cx.who.check_whole(Whole::Acl, Access::Write),
    }
}

fn missing() -> Managed {
    Managed { status: 404, body: NotPrepared::Unknown.to_string() }
}

/// The stored entry and the parsed content of the prepared query with this ID.
fn find<'a>(cx: &PlanContext<'a>, id: &str) -> Result<(&'a Entry, Prepared), Managed> {
    if !is_uuid(id) {
        return Err(Managed::wrong(format!(
            "{id:?} is no ID of a query; see GET /v1/query for all IDs, and use \
             GET /v1/query/NAME/execute for names"
        )));
    }
    let entry = cx.entry("query", id).ok_or_else(missing)?;
    let query = content(entry);
    if has_session(cx.state, &query) { Ok((entry, query)) } else { Err(missing()) }
}

/// Like [`find`], but with Consul's error for changing a query that does not exist.
fn find_to_change<'a>(cx: &PlanContext<'a>, id: &str) -> Result<(&'a Entry, Prepared), Managed> {
    find(cx, id).map_err(|e| match e.status {
        404 => Managed::failed(format!("Cannot modify non-existent prepared query: '{id}'")),
        _ => e,
    })
}

fn json(cx: &PlanContext<'_>, entry: &Entry, mut query: Prepared) -> Value {
    if !query.token.is_empty() && !cx.who.may_whole(Whole::Acl, Access::Write) {
        query.token = HIDDEN.into();
    }
    indexed(json!(query), entry)
}

pub(super) fn list(cx: &PlanContext<'_>) -> Planned {
    let all = cx.entries("query").map(|entry| (entry, content(entry)));
    let seen =
        all.filter(|(_, query)| check_listed(cx, query).is_ok() && has_session(cx.state, query));
    answer(&seen.map(|(entry, query)| json(cx, entry, query)).collect())
}

pub(super) fn read(cx: &PlanContext<'_>, id: &str) -> Planned {
    let (entry, query) = find(cx, id)?;
    check(cx, &query, Access::Read)?;
    answer(&json!([json(cx, entry, query)]))
}

/// Answers with the query that `name` resolves to, with its template filled in.
pub(super) fn explain(cx: &PlanContext<'_>, name: &str) -> Planned {
    let query = cx.acls.queries().find(name).map_err(|e| match e {
        NotPrepared::Unknown => missing(),
        e => Managed::wrong(e.to_string()),
    })?;
    check_listed(cx, &query)?;
    let entry = cx.entry("query", &query.id).ok_or_else(missing)?;
    answer(&json!({
        "Query": json(cx, entry, query),
        "Index": 0, "LastContact": 0, "KnownLeader": true, "ConsistencyLevel": "leader",
    }))
}

/// Creates a query if `id` is empty, and changes the one with this ID otherwise.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage, id: &str) -> Planned {
    let mut query = reader::parse::<Prepared>(&request.body).map_err(|e| match e {
        // The message for an unknown field already has the prefix that the next arm adds.
        BodyError::UnknownField(_) => Managed::wrong(e),
        e => Managed::wrong(format!("{UNREADABLE}{e}")),
    })?;
    if id.is_empty() && !query.id.is_empty() {
        return Err(Managed::wrong("ID must be empty when creating a new prepared query"));
    }
    check(cx, &query, Access::Write)?;
    let known = if id.is_empty() { None } else { Some(find_to_change(cx, id)?) };
    if let Some((_, old)) = &known {
        check(cx, old, Access::Write)?;
    }
    let wrong = |e| Managed::wrong(format!("Invalid prepared query: {e}"));
    problem(cx, &query).map_err(wrong)?;
    query.id = if id.is_empty() { request.id(0) } else { id.to_owned() };
    let place = query.place();
    let other = place.as_ref().and_then(|place| cx.acls.queries().at(place));
    if other.is_some_and(|other| other != query.id) {
        let e = format!("name '{}' aliases an existing query name", query.name);
        return Err(Managed::wrong(e));
    }
    let answer = match id {
        "" => Managed::json(&json!({ "ID": query.id })),
        _ => Managed { status: 200, body: String::new() },
    };
    let (entry, old) = known.unzip();
    let mut ops = rename("query", old.and_then(|old| old.place()).as_deref(), place.as_deref());
    ops.push(put(key("query", &query.id), &query, entry));
    Ok(Plan::Write(ops, Then::Answer(answer)))
}

pub(super) fn remove(cx: &PlanContext<'_>, id: &str) -> Planned {
    let (_, query) = find_to_change(cx, id)?;
    check(cx, &query, Access::Write)?;
    let done = Managed { status: 200, body: String::new() };
    Ok(Plan::Write(removal(&query), Then::Answer(done)))
}

/// The operations that delete a query and release its name.
pub(crate) fn removal(query: &Prepared) -> Vec<Op> {
    let mut ops = rename("query", query.place().as_deref(), None);
    ops.push(delete(key("query", &query.id)));
    ops
}
