//! Reads, writes and deletes ACL policies.

use serde_json::{Value, json};

use super::{
    hosts::guards::check_policy,
    names::{NamedKind, identify, remove, rename},
    request::{
        Manage, Managed, Plan, PlanContext, Planned, Then, add_unless_empty, answer, content,
        decoding, hashed, is_sent_back, put,
    },
};
use crate::{
    access::records::{MANAGEMENT, Policy},
    state::{
        Entry,
        own::{READ_ONLY, key},
    },
    text::reader::{self, from_object, parse},
};

pub(super) fn json(entry: &Entry, with_rules: bool) -> Value {
    let p: Policy = content(entry);
    let mut json = json!({ "ID": p.id, "Name": p.name, "Description": p.description });
    if with_rules {
        json["Rules"] = p.text().into();
    } else {
        json["Datacenters"] = Value::Null;
    }
    add_unless_empty(&mut json, "Datacenters", p.datacenters);
    hashed(json, entry)
}

/// A synthetic entry for `builtin/global-read-only`, which is normally not stored. `None` if an
/// import has stored that policy.
fn unstored(cx: &PlanContext<'_>) -> Option<Entry> {
    if cx.entry("policy", READ_ONLY).is_some() {
        return None;
    }
    let value = json!(Policy::read_only()).to_string().into();
    Some(Entry { value, create_index: 1, modify_index: 1, ..Entry::default() })
}

pub(super) fn list(cx: &PlanContext<'_>) -> Planned {
    let mut all: Vec<Value> = cx.entries("policy").map(|entry| json(entry, false)).collect();
    all.extend(unstored(cx).map(|entry| json(&entry, false)));
    all.sort_by(|a, b| a["ID"].as_str().cmp(&b["ID"].as_str()));
    answer(&all.into())
}

/// A policy with its rules, as clients see it.
pub(super) fn find(cx: &PlanContext<'_>, id: &str) -> Option<Value> {
    match cx.entry("policy", id) {
        Some(entry) => Some(json(entry, true)),
        None if id == READ_ONLY => Some(json(&unstored(cx)?, true)),
        None => None,
    }
}

/// The error for a missing policy. Newer clients check for status 404, and older ones for the words
/// "ACL not found".
fn unknown() -> Managed {
    Managed { status: 404, body: "Requested policy does not exist: ACL not found".into() }
}

pub(super) fn read(cx: &PlanContext<'_>, id: &str) -> Planned {
    answer(&find(cx, id).ok_or_else(unknown)?)
}

/// The ID of the policy with a name.
pub(super) fn by_name(cx: &PlanContext<'_>, name: &str) -> Option<String> {
    let builtin = Policy::read_only();
    let mut all = cx.acls.policies().chain([&builtin]);
    all.find(|p| p.name.eq_ignore_ascii_case(name)).map(|p| p.id.clone())
}

pub(super) fn read_by_name(cx: &PlanContext<'_>, name: &str) -> Planned {
    // Consul's Go client URL-escapes the name twice, so a slash still arrives as `%2F`. No other
    // character of a valid name is affected.
    let name = name.to_ascii_lowercase().replace("%2f", "/");
    read(cx, &by_name(cx, &name).ok_or_else(unknown)?)
}

from_object!(Policy {
    "id" => id,
    "name" => name,
    "description" => description,
    "rules" => rules,
    "datacenters" => datacenters,
} |name, value| name == "hash" || is_sent_back(name, value));

pub(super) fn write(cx: &PlanContext<'_>, request: &Manage, creates: bool) -> Planned {
    let mut p: Policy = parse(&request.body).map_err(decoding("Policy"))?;
    if creates && !p.id.is_empty() {
        return Err(Managed::wrong("Cannot specify the ID when creating a new policy"));
    }
    if !creates && !p.id.is_empty() && p.id != request.item {
        return Err(Managed::wrong("Policy ID in URL and payload do not match"));
    }
    refuse_read_only(&request.item)?;
    let owner = by_name(cx, &p.name);
    let (id, known) = identify(cx, request, creates, NamedKind::Policy, &p.name, owner)?;
    p.id = id;
    let old: Option<Policy> = known.map(content);
    if p.id == MANAGEMENT
        && let Some(old) = &old
        && (p.rules != old.rules || !p.datacenters.is_empty())
    {
        let what = if p.rules == old.rules { "Datacenters" } else { "Rules" };
        return Err(Managed::failed(format!(
            "Changing the {what} for the builtin global-management policy is not permitted"
        )));
    }
    let text = std::mem::take(&mut p.rules);
    if let Some(old) = old.as_ref().filter(|old| old.text() == text) {
        // Do not parse an unchanged text again. An earlier version may have read it differently,
        // and editing the description must not change any permission.
        p.rules.clone_from(&old.rules);
        p.written.clone_from(&old.written);
    } else if let Err(e) = p.set_text(&text) {
        let line = e.line(&text);
        return Err(Managed::failed(format!("Invalid Policy: line {line} of Rules: {}", e.what)));
    }
    check_policy(cx, &p.id, Some(&p))?;
    let mut ops = rename("policy", old.as_ref().map(|old| old.name.as_str()), Some(&p.name));
    let place = key("policy", &p.id);
    ops.push(put(place.clone(), &p, known));
    Ok(Plan::Write(ops, Then::Show(place)))
}

fn refuse_read_only(id: &str) -> Result<(), Managed> {
    let what = "builtin/global-read-only cannot be changed or deleted; create another policy";
    if id == READ_ONLY { Err(Managed::failed(what)) } else { Ok(()) }
}

/// Fails if the cluster needs a policy, so that it must not be deleted (`None`) or become `new`.
pub(super) fn check_replacement(
    cx: &PlanContext<'_>,
    id: &str,
    new: Option<&Policy>,
) -> Result<(), Managed> {
    refuse_read_only(id)?;
    if id == MANAGEMENT && new.is_none() {
        return Err(Managed::failed(
            "Delete operation not permitted on the builtin global-management policy",
        ));
    }
    check_policy(cx, id, new)
}

pub(super) fn delete(cx: &PlanContext<'_>, id: &str) -> Planned {
    check_replacement(cx, id, None)?;
    remove(cx, "policy", id)
}
