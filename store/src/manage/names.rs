//! Validates the names of policies, roles, prepared queries and auth methods, and keeps them
//! unique.

use serde_json::Value;

use super::request::{Manage, Managed, Plan, PlanContext, Planned, answer, content, delete, done};
use crate::{
    access::is_uuid,
    state::{Entry, Key, Op, Verb, own::key},
};

const PREFIX: &str = "acl-name/";

/// The key of the entry that reserves a name. Names are case-insensitive.
pub(super) fn key_of(kind: &str, name: &str) -> Key {
    format!("{PREFIX}{kind}/{}", name.to_lowercase()).into()
}

/// The operations that release the name `old` and reserve `name`. A reservation is an entry that
/// must not exist yet, so two concurrent writes cannot both take a name.
pub(super) fn rename(kind: &str, old: Option<&str>, name: Option<&str>) -> Vec<Op> {
    let key = |name: &str| key_of(kind, name);
    let old = old.map(key);
    let new = name.map(key);
    if old == new {
        return Vec::new();
    }
    let old = old.map(delete);
    let new = new.map(|key| Op { key, verb: Verb::Cas(Default::default(), 0, 0) });
    old.into_iter().chain(new).collect()
}

/// Changes the writes in `plan` so that they overwrite a leftover entry that reserves a name. A
/// snapshot restore can remove a policy, for example, and leave its name reserved. A write that
/// wants the name would then fail and be retried forever.
pub(super) fn reclaim(cx: &PlanContext<'_>, mut plan: Plan) -> Plan {
    let Plan::Write(ops, _) = &mut plan else { return plan };
    for op in ops.iter_mut().filter(|op| op.key.starts_with(PREFIX)) {
        if matches!(op.verb, Verb::Cas(_, _, 0))
            && let Some(left) = cx.state.own().get(&op.key)
        {
            // Change the flags so that the entry gets a new index, and only one of two concurrent
            // writers succeeds.
            op.verb = Verb::Cas(Default::default(), left.modify_index, left.modify_index);
        }
    }
    plan
}

/// Whether a text has 1 to `longest` letters, digits, dashes and underscores.
pub(super) fn is_name(text: &str, longest: usize) -> bool {
    let is_good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    (1..=longest).contains(&text.len()) && text.chars().all(is_good)
}

/// The error text for an invalid name. It begins with Consul's message, and adds the limit if the
/// name is too long.
pub(super) fn rule(name: &str, longest: usize) -> String {
    let only = "Only alphanumeric characters, '-' and '_' are allowed";
    if name.len() > longest {
        format!("{only}, and at most {longest} of them")
    } else {
        only.into()
    }
}

/// A kind of record that has an ID and a unique name.
#[derive(Clone, Copy)]
pub(super) enum NamedKind {
    Policy,
    Role,
}

impl NamedKind {
    const fn title(self) -> &'static str {
        match self {
            Self::Policy => "Policy",
            Self::Role => "Role",
        }
    }

    /// Why `name` is not a valid name for a policy or role. `None` if it is valid.
    pub(super) fn objection(self, name: &str) -> Option<String> {
        match self {
            Self::Role if is_name(name, 256) => None,
            Self::Role => Some(rule(name, 256)),
            Self::Policy
                if name.starts_with('/') || name.to_lowercase().starts_with("builtin/") =>
            {
                Some("Names cannot be prefixed with '/' or 'builtin/'".into())
            }
            Self::Policy if is_name(&name.replacen('/', "-", 1), 128) => None,
            Self::Policy if name.contains('/') => Some(rule(name, 128) + ", with a single '/'"),
            Self::Policy => Some(rule(name, 128)),
        }
    }
}

/// Checks the ID and the name of a policy or role that a client writes. Returns the ID, and the
/// entry if there is one. `owner`: the ID of the record that has this name.
pub(super) fn identify<'a>(
    cx: &PlanContext<'a>,
    request: &Manage,
    creates: bool,
    named: NamedKind,
    name: &str,
    owner: Option<String>,
) -> Result<(String, Option<&'a Entry>), Managed> {
    let what = named.title();
    let kind = what.to_lowercase();
    let id = if creates { request.id(0) } else { request.item.clone() };
    let known = cx.entry(&kind, &id);
    let refuse = |problem: String| Err(Managed::failed(problem));
    if name.is_empty() {
        return refuse(format!("Invalid {what}: no Name is set"));
    }
    // Validate only a new name, so that an imported record can keep an invalid one.
    if owner.as_ref() != Some(&id)
        && let Some(why) = named.objection(name)
    {
        return refuse(format!("Invalid {what}: invalid Name. {why}"));
    }
    if !is_uuid(&id) {
        return refuse(format!("{what} ID invalid UUID"));
    }
    if !creates && known.is_none() {
        return refuse(format!("cannot find {kind} {id}"));
    }
    if owner.is_some_and(|owner| owner != id) {
        return refuse(format!("Invalid {what}: A {what} with Name {name:?} already exists"));
    }
    Ok((id, known))
}

/// Deletes a policy or role, and releases the reservation of its name.
pub(super) fn remove(cx: &PlanContext<'_>, kind: &str, id: &str) -> Planned {
    let Some(entry) = cx.entry(kind, id) else { return answer(&true.into()) };
    let mut ops = rename(kind, content::<Value>(entry)["name"].as_str(), None);
    ops.push(delete(key(kind, id)));
    done(ops)
}
