//! Roles: several policies and identities with a name.

use serde_json::{Value, json};

use super::{
    grants::{self, Given},
    names::{NamedKind, identify, rename},
    request::{
        Manage, Managed, Plan, PlanContext, Planned, Then, answer, content, decoding, hashed, put,
    },
};
use crate::{
    access::records::Role,
    state::{Entry, own::key},
    text::reader,
};

pub(super) fn json(cx: &PlanContext<'_>, entry: &Entry) -> Value {
    let r: Role = content(entry);
    let mut json = json!({ "ID": r.id, "Name": r.name, "Description": r.description });
    grants::show(cx, &r.grants, &mut json);
    hashed(json, entry)
}

pub(super) fn list(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let policy = request.parameter("policy");
    let has = |entry: &&Entry| {
        let policies = content::<Role>(entry).grants.policies;
        policy.is_none_or(|id| policies.iter().any(|known| known == id))
    };
    answer(&cx.entries("role").filter(has).map(|entry| json(cx, entry)).collect())
}

/// Answers with the role `id`. As in Consul, the response for a missing role has no body.
pub(super) fn read(cx: &PlanContext<'_>, id: &str) -> Planned {
    answer(&json(cx, cx.entry("role", id).ok_or_else(Managed::missing)?))
}

/// The ID of the role with a name.
pub(super) fn by_name(cx: &PlanContext<'_>, name: &str) -> Option<String> {
    let mut all = cx.acls.roles();
    all.find(|r| r.name.eq_ignore_ascii_case(name)).map(|r| r.id.clone())
}

pub(super) fn read_by_name(cx: &PlanContext<'_>, name: &str) -> Planned {
    read(cx, &by_name(cx, name).ok_or_else(Managed::missing)?)
}

fn parse(body: &[u8]) -> Result<(Role, Given), reader::BodyError> {
    let mut r = Role::default();
    let mut given = Given::default();
    reader::each(reader::object(body)?, |name, field| match name {
        "id" => field.read_into(&mut r.id),
        "name" => field.read_into(&mut r.name),
        "description" => field.read_into(&mut r.description),
        "hash" | "createindex" | "modifyindex" => Ok(true),
        _ => given.take(name, field),
    })?;
    Ok((r, given))
}

/// Creates a role, or updates the one whose ID is in the request's path.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let (mut r, given) = parse(&request.body).map_err(decoding("Role"))?;
    if !r.id.is_empty() && r.id != request.item {
        return Err(Managed::wrong("Role ID in URL and payload do not match"));
    }
    let creates = request.item.is_empty();
    let owner = by_name(cx, &r.name);
    let (id, known) = identify(cx, request, creates, NamedKind::Role, &r.name, owner)?;
    r.id = id;
    r.grants = given.resolve(cx, "role")?;
    let old = known.map(|entry| content::<Role>(entry).name);
    let mut ops = rename("role", old.as_deref(), Some(&r.name));
    let place = key("role", &r.id);
    ops.push(put(place.clone(), &r, known));
    Ok(Plan::Write(ops, Then::Show(place)))
}
