//! Finds the links to policies and roles that an undo does not bring back.
//!
//! Tokens and roles keep their links to a deleted policy or role, and its undo revives these links.
//! But clients do not see such a link, so each edit of the token or role drops it. An undo must not
//! add the link again, because the editor has said what the token may do. It names the token.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use crate::{
    encoding::from_json,
    journal::{Action, Place},
    manage::request::PlanContext,
    state::journal::{Change, Direction, Kind, LaneId},
};

/// Maximum number of tokens and roles that one warning names.
const MAX_NAMED_HOLDERS: usize = 100;

/// What matters here of a token, role or policy.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Record {
    name: String,
    description: String,
    policies: Vec<String>,
    roles: Vec<String>,
}

impl Record {
    /// The record before a change. `None` if the journal does not have the old value.
    fn before(change: &Change) -> Option<Self> {
        from_json(change.before.as_ref()?.value.as_ref()?)
    }

    /// The IDs of the policies and roles that this record links to.
    fn links(&self) -> impl Iterator<Item = &str> {
        self.policies.iter().chain(&self.roles).map(String::as_str)
    }

    /// The object of `change` as a warning names it. Only a token's ID is unique.
    fn label(&self, change: &Change) -> String {
        let name = if self.name.is_empty() { &self.description } else { &self.name };
        match change.kind {
            Kind::Token if name.is_empty() => format!("token {}", change.id),
            Kind::Token => format!("token {} ({name})", change.id),
            kind => format!("{} {name}", kind.noun()),
        }
    }
}

fn exists(cx: &PlanContext<'_>, change: &Change) -> bool {
    cx.entry(change.kind.name(), &change.id).is_some()
}

/// The changes of access control after the write `id`, each with its number.
fn since<'a>(cx: &PlanContext<'a>, id: u64) -> impl Iterator<Item = (u64, &'a Change)> + use<'a> {
    let journal = cx.state.journal();
    let writes = journal.writes(Some(LaneId::Access), Place::end_of(id), Direction::Forward);
    writes.flat_map(|write| write.changes.iter().map(|change| (write.index, change)))
}

fn has_gap(cx: &PlanContext<'_>, id: u64) -> bool {
    !cx.state.journal().is_complete_after(Some(LaneId::Access), Place::end_of(id))
}

/// The warnings for an undo that gives the policies and roles in `restored` their values from
/// before the write `id`.
pub(super) fn lost(cx: &PlanContext<'_>, id: u64, restored: &[&Change]) -> Vec<String> {
    let returning = restored.iter().filter(|change| !exists(cx, change));
    let returning = BTreeMap::from_iter(returning.map(|change| (&*change.id, *change)));
    let mut warnings = Vec::new();
    if !returning.is_empty() {
        warnings.extend(of_edited_holders(cx, id, &returning));
    }
    for role in restored.iter().filter(|change| change.kind == Kind::Role) {
        let old = Record::before(role).unwrap_or_default();
        for policy in old.links() {
            if cx.acls.policy_name(policy).is_none() && !returning.contains_key(policy) {
                warnings.extend(of_deleted_policy(cx, id, &old.name, policy));
            }
        }
    }
    warnings
}

/// Names the tokens and roles that have dropped their link to one of the `returning` records.
fn of_edited_holders(
    cx: &PlanContext<'_>,
    id: u64,
    returning: &BTreeMap<&str, &Change>,
) -> Vec<String> {
    let mut is_incomplete = has_gap(cx, id);
    let mut holders = BTreeMap::<&str, BTreeSet<String>>::new();
    for (_, edit) in since(cx, id) {
        if !matches!(edit.kind, Kind::Token | Kind::Role) || edit.action() != Action::Changed {
            continue;
        }
        let Some(now) = cx.record::<Record>(edit.kind.name(), &edit.id) else { continue };
        let Some(old) = Record::before(edit) else {
            is_incomplete = true;
            continue;
        };
        let dropped = old.links().filter(|link| now.links().all(|kept| kept != *link));
        for (link, _) in dropped.filter_map(|link| returning.get_key_value(link)) {
            holders.entry(link).or_default().insert(now.label(edit));
        }
    }
    let mut warnings = Vec::new();
    for (link, change) in returning {
        let record = Record::before(change).unwrap_or_default().label(change);
        if let Some(holders) = holders.get(link) {
            warnings.push(format!(
                "These stay without the {record}, because they were edited after change {id}: {}. \
                 Add it to them again.",
                listed(holders)
            ));
        }
        if is_incomplete {
            warnings.push(format!(
                "Tokens and roles that were edited after change {id} stay without the {record}. \
                 The journal lacks what it needs to name them all."
            ));
        }
    }
    warnings
}

/// The warning for a `role` whose old value links to the missing `policy`. `None` if the policy was
/// already gone before the write `id`.
fn of_deleted_policy(cx: &PlanContext<'_>, id: u64, role: &str, policy: &str) -> Option<String> {
    let last = since(cx, id).filter(|(_, change)| &*change.id == policy).last();
    let which = match last {
        Some((number, deletion)) if deletion.action() == Action::Deleted => {
            format!("{}, which change {number} has deleted", deletion.title)
        }
        _ if has_gap(cx, id) => format!("{policy}, which was deleted"),
        _ => return None,
    };
    Some(format!("The role {role} stays without the policy {which}."))
}

fn listed(holders: &BTreeSet<String>) -> String {
    let named = Vec::from_iter(holders.iter().take(MAX_NAMED_HOLDERS).map(String::as_str));
    match holders.len() - named.len() {
        0 => named.join(", "),
        rest => format!("{}, and {rest} more", named.join(", ")),
    }
}
