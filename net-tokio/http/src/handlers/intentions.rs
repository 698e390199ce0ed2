//! `/v1/connect/intentions`: which service may connect to which. The agent answers from its own
//! copy, also while no server can be reached. Changes go to the leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
};

use hyper::StatusCode;
use quorate_agent::handle::AgentHandle;
use quorate_catalog::topics::Topic;
use serde_json::{Value, json};
use store::{
    access::{Access, AclState, Kind, is_uuid},
    intentions::{ALL, Intention, Side, service_name},
};

use crate::{
    blocking,
    call::Call,
    error::ApiError,
    reply::{Content, Reply},
};

/// Brings this agent's copy of the intentions up to date, unless `?stale` is set. A blocking query
/// then waits for a change. Returns the index of the last change.
pub(crate) async fn settle(handle: &AgentHandle, call: &Call<'_>) -> Result<u64, ApiError> {
    let gate = handle.access();
    if !call.query.has("stale") {
        gate.catch_up().await;
    }
    if !gate.has_copy() {
        return Err(ApiError::no_cluster(handle));
    }
    blocking::wait_for_change(handle, call.query, &Topic::Intentions).await
}

/// Brings this agent's copy of the intentions and observed connections up to date, if a leader is
/// known. A blocking query then waits for a change of `topic`. Returns the index of the last
/// change.
pub(crate) async fn settle_if_led(
    handle: &AgentHandle,
    call: &Call<'_>,
    topic: &Topic,
) -> Result<u64, ApiError> {
    if handle.view().lead().is_some() {
        handle.access().catch_up().await;
    }
    blocking::wait_for_change(handle, call.query, topic).await
}

/// Whether the caller may read an intention. Permission on its source or its destination is enough.
fn sees(call: &Call<'_>, rule: &Intention) -> bool {
    let may_read = |name: &str| call.who().may(Kind::Intention, name, Access::Read);
    let sees = may_read(&rule.destination) || may_read(&rule.source);
    call.has_hidden.fetch_or(!sees, Ordering::Relaxed);
    sees
}

/// Strips the namespace from a service name. A name in another namespace is returned unchanged.
fn plain(name: &str) -> &str {
    service_name(name).unwrap_or(name)
}

/// A required query parameter, without a namespace prefix.
fn needed<'a>(call: &'a Call<'_>, name: &'static str) -> Result<&'a str, ApiError> {
    let missing = || ApiError::Parameter(format!("required query parameter '{name}' not set"));
    Ok(plain(call.query.get(name).ok_or_else(missing)?))
}

/// `GET /v1/connect/intentions`.
pub(crate) async fn list(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let index = settle(handle, call).await?;
    let all: Vec<Value> = handle.access().with_book(|acls| {
        acls.intentions().iter().filter(|rule| sees(call, rule)).map(Intention::json).collect()
    });
    Ok(call.reply(&all).with_index(index, &handle.view()))
}

fn show(call: &Call<'_>, rule: Option<&Intention>) -> Result<Reply, ApiError> {
    let Some(rule) = rule else {
        let none = Reply::text(Content::Text, "Intention not found");
        return Ok(Reply { status: StatusCode::NOT_FOUND, ..none });
    };
    if !sees(call, rule) {
        call.who().check(Kind::Intention, &rule.destination, Access::Read)?;
    }
    Ok(call.reply(&rule.json()))
}

/// `GET /v1/connect/intentions/{id}`.
pub(crate) async fn read(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    if !is_uuid(call.param) {
        let id = call.param.escape_debug();
        return Err(ApiError::Parameter(format!(
            "'{id}' is not the ID of an intention, which is a UUID"
        )));
    }
    settle(handle, call).await?;
    handle.access().with_book(|acls| show(call, acls.intentions().get(call.param)))
}

/// `GET /v1/connect/intentions/exact`.
pub(crate) async fn exact(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let source = needed(call, "source")?;
    let destination = needed(call, "destination")?;
    settle(handle, call).await?;
    handle.access().with_book(|acls| show(call, acls.intentions().exact(source, destination)))
}

/// `GET /v1/connect/intentions/match`: the intentions that apply to a service as source or as
/// destination.
pub(crate) async fn matching(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let side = match needed(call, "by")? {
        "source" => Side::Source,
        "destination" => Side::Destination,
        _ => {
            let why = "'by' parameter must be one of 'source' or 'destination'";
            return Err(ApiError::Parameter(why.into()));
        }
    };
    needed(call, "name")?;
    let names: Vec<&str> = call.query.all("name").collect();
    for name in &names {
        call.who().check(Kind::Intention, plain(name), Access::Read)?;
    }
    let index = settle(handle, call).await?;
    let found: BTreeMap<&str, Value> = handle.access().with_book(|acls| {
        let about = |name: &str| -> Vec<Value> {
            let all = acls.intentions().iter().filter(|rule| rule.is_about(side, name));
            all.map(Intention::json).collect()
        };
        let or_null = |all: Vec<Value>| if all.is_empty() { Value::Null } else { all.into() };
        names.into_iter().map(|name| (name, or_null(about(plain(name))))).collect()
    });
    Ok(call.reply(&found).with_index(index, &handle.view()))
}

/// `GET /v1/connect/intentions/check`: whether a service may connect to another one.
pub(crate) async fn check(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let source = needed(call, "source")?;
    let destination = needed(call, "destination")?;
    if let Some(kind) = call.query.get("source-type").filter(|kind| *kind != "consul") {
        return Err(ApiError::Parameter(format!("unsupported SourceType: {kind:?}")));
    }
    call.who().check(Kind::Service, destination, Access::Read)?;
    settle(handle, call).await?;
    let may = handle.access().with_book(|acls| acls.may_connect(source, destination));
    Ok(call.reply(&json!({ "Allowed": may })))
}

/// Maximum number of services that a summary lists by name.
const MAX_LISTED_SERVICES: usize = 5;

/// Describes which services may not connect to `service`, and why. Empty if all may.
pub(crate) fn obstacle(acls: &AclState, service: &str) -> String {
    // Without any intention, the mesh is probably unused, so a default deny is not worth reporting.
    if acls.intentions().iter().next().is_none() {
        return String::new();
    }
    let about = acls.intentions().iter().filter(|rule| rule.is_about(Side::Destination, service));
    let named: BTreeSet<&str> =
        about.map(|rule| rule.source.as_str()).filter(|name| *name != ALL).collect();
    let (allowed, denied): (Vec<&str>, Vec<&str>) =
        named.into_iter().partition(|source| acls.may_connect(source, service));
    // The source `*` stands for every service that no intention names.
    let (text, sources) = match (acls.may_connect(ALL, service), &*allowed, &*denied) {
        (true, _, []) => return String::new(),
        (true, _, denied) => (format!("{} may not connect to {service}", listed(denied)), denied),
        (false, [], _) => (format!("no service may connect to {service}"), &[ALL][..]),
        (false, allowed, _) => {
            (format!("only {} may connect to {service}", listed(allowed)), &[ALL][..])
        }
    };
    let rules = sources.iter().map(|source| match acls.intentions().deciding(source, service) {
        Some(rule) => line(rule),
        None => "the default policy (deny)".to_owned(),
    });
    let rules: Vec<String> = rules.collect();
    format!("{text}, because of {}", listed(&rules))
}

/// Formats an intention as the CLI shows it.
pub(crate) fn line(rule: &Intention) -> String {
    format!("{} => {} ({})", rule.source, rule.destination, rule.action())
}

/// Joins names for a sentence, as in `a, b and c`. A long list ends with `and N more`.
fn listed<T: AsRef<str>>(names: &[T]) -> String {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    match &*names {
        [] => String::new(),
        [name] => (*name).to_owned(),
        all if all.len() > MAX_LISTED_SERVICES => {
            let (first, more) = all.split_at(MAX_LISTED_SERVICES);
            format!("{} and {} more", first.join(", "), more.len())
        }
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// `GET /v1/quorate/rules/{service}`: a short text on which services may not connect to `service`.
pub(crate) async fn explain(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let index = settle_if_led(handle, call, &Topic::Intentions).await?;
    let text = match call.sees(Kind::Intention, call.param) {
        true => handle.access().with_book(|acls| obstacle(acls, call.param)),
        false => String::new(),
    };
    Ok(call.reply(&json!({ "Text": text })).with_index(index, &handle.view()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_in_a_few_words() {
        let told = |rules: &[&str], service: &str| {
            let mut acls = AclState::new("dc1");
            for (id, rule) in rules.iter().enumerate() {
                let [source, action, destination] = rule.split(' ').collect::<Vec<_>>()[..] else {
                    panic!("{rule}")
                };
                let rule = json!({
                    "id": id.to_string(), "source": source, "destination": destination,
                    "allows": action == "may",
                });
                acls.set(&format!("acl/intention/{id}"), rule.to_string().as_bytes());
            }
            obstacle(&acls, service)
        };
        for (rules, service, want) in [
            (&[][..], "db", ""),
            (&["web may db"][..], "db", ""),
            (&["* not db"], "web", ""),
            (&["* not db"], "db", "no service may connect to db, because of * => db (deny)"),
            (
                &["* not db", "web may db"],
                "db",
                "only web may connect to db, because of * => db (deny)",
            ),
            (
                &["* not *", "web may *", "api may db", "old not db"],
                "db",
                "only api and web may connect to db, because of * => * (deny)",
            ),
            (
                &["old not db", "cron not *", "web may db"],
                "db",
                "cron and old may not connect to db, because of cron => * (deny) and old => db \
                 (deny)",
            ),
            // The intention `* => db` takes precedence over `web => *`.
            (
                &["* not db", "web may *"],
                "db",
                "no service may connect to db, because of * => db (deny)",
            ),
        ] {
            assert_eq!(told(rules, service), want, "{rules:?}");
        }
        let many: Vec<String> = (0..7).map(|n| format!("s{n} not db")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert!(told(&many, "db").starts_with("s0, s1, s2, s3, s4 and 2 more may not connect"));
    }
}
