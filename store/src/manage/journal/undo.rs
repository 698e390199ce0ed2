//! Takes a write back. An undo is a new write, with the permissions and limits of any other.
//!
//! The leader restores records itself, in one transaction, because they get their old IDs back. For
//! KV keys it only lists the steps. There may be many thousands, so the agent writes them in
//! batches.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;

use super::{
    read::{cost, scan},
    show,
};
use crate::{
    access::{
        Access, AclEdit, EditedKind, RecordEdit, Whole,
        records::{Policy, Role},
    },
    encoding::from_json,
    intentions::Intention,
    journal::{Action, Cursor, Keys, Place, Selection, Status, UndoStep},
    manage::{
        config, intention,
        names::rename,
        operation::{Handled, Step},
        policy, primary,
        request::{Managed, PlanContext, content, delete},
        role,
    },
    state::{
        Op, Verb,
        journal::{Change, Direction, Kind, Side, records},
        own::key,
    },
};

/// A part of what an undo would do, as the leader tells it to an agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UndoPage {
    /// The next selected objects.
    pub steps: Vec<UndoStep>,
    /// What these steps would write, in the form from which agents predict outages.
    pub edits: Vec<RecordEdit>,
    /// Where the next page begins.
    pub next: Option<Cursor>,
    /// On the first page: whether the undo's own entries would push the old values of keys that are
    /// not selected out of the journal.
    pub displaces_others: bool,
}

/// Fails if `change` keeps its whole write from being undone. A single key without its old value
/// does not: it gets [`Status::Unknown`].
fn check_undoable(id: u64, change: &Change) -> Result<(), Managed> {
    let is_one_key = change.kind == Kind::Key && change.action() != Action::Bulk;
    let why = if !show::is_reversible(change.kind) {
        format!(
            "it has an entry of the kind {}, and only keys, intentions, policies, roles and config \
             entries can be taken back",
            change.kind.name()
        )
    } else if !is_one_key && !show::has_old_value(change) {
        "the journal does not have its old values; see 'quorate operator journal', or use a \
         snapshot"
            .to_owned()
    } else {
        return Ok(());
    };
    Err(Managed::wrong(format!("change {id} cannot be undone: {why}")))
}

/// The object of a change as it is now, with its index as clients see it.
fn current(cx: &PlanContext<'_>, change: &Change) -> Option<(Side, u64)> {
    if change.kind == Kind::Key {
        let now = cx.state.keys().get(&change.id)?;
        let value = Some(now.value.clone());
        let side = Side { value, flags: now.flags, session: now.session, expires: None };
        return Some((side, now.modify_index));
    }
    let key = key(change.kind.name(), &change.id);
    let index = cx.state.own().get(&key)?.modify_index + cx.state.index_offset();
    Some((records::current(cx.state.own(), &key)?, index))
}

/// The index at which the object of a change was last deleted, as clients see it.
fn deleted_at(cx: &PlanContext<'_>, change: &Change) -> Option<u64> {
    if change.kind == Kind::Key {
        return cx.state.keys().deleted_at(&change.id);
    }
    let index = cx.state.own().deleted_at(&key(change.kind.name(), &change.id))?;
    Some(index + cx.state.index_offset())
}

fn step(cx: &PlanContext<'_>, id: u64, change: &Change, has_values: bool) -> UndoStep {
    let (now, index) = current(cx, change).unzip();
    let content = |side: &Option<Side>| side.as_ref().map(|side| (side.value.clone(), side.flags));
    let expires = change.before.as_ref().and_then(|old| old.expires);
    let ttl_ms = expires.map(|end| end.saturating_sub(cx.now));
    let status = if now.iter().chain(&change.before).any(|side| side.session.is_some()) {
        Status::Locked
    } else if content(&now) == content(&change.before) {
        Status::Done
    } else if ttl_ms == Some(0) {
        Status::Expired
    } else if !show::has_old_value(change) {
        Status::Unknown
    } else if now.is_none() && deleted_at(cx, change) > Some(id) {
        Status::Conflict
    } else if index == Some(id) || content(&now) == content(&change.after) {
        Status::Ready
    } else {
        Status::Conflict
    };
    UndoStep {
        kind: change.kind.name().to_owned(),
        name: show::name(change).to_owned(),
        status,
        current: now.map(|now| show::version(change.kind, &now, has_values)),
        restored: change.before.as_ref().map(|old| show::version(change.kind, old, has_values)),
        modify_index: index.unwrap_or(0),
        ttl_ms,
    }
}

/// What the undo of a change would write, in the form from which agents predict outages.
fn edits_of(cx: &PlanContext<'_>, change: &Change) -> Result<Vec<RecordEdit>, Managed> {
    let id = &*change.id;
    let acl = |kind, record| vec![RecordEdit::Acl(AclEdit { kind, id: id.into(), record })];
    Ok(match change.kind {
        Kind::Intention => {
            let edit = |rule: &Intention, allows| RecordEdit::Intention {
                source: rule.source.to_string(),
                destination: rule.destination.to_string(),
                allows,
            };
            let current = cx.record::<Intention>("intention", id).map(|rule| edit(&rule, None));
            let restored = old::<Intention>(change)?.map(|rule| edit(&rule, Some(rule.allows)));
            current.into_iter().chain(restored).collect()
        }
        Kind::Policy => {
            let body = |old: Policy| json!({ "Rules": old.rules, "Datacenters": old.datacenters });
            acl(EditedKind::Policy, old(change)?.map(body))
        }
        Kind::Role => {
            let body = |Role { grants, .. }| {
                let policies = Vec::from_iter(grants.policies.iter().map(|id| json!({ "ID": id })));
                let templates = Vec::from_iter(grants.as_templates());
                json!({ "Policies": policies, "TemplatedPolicies": templates })
            };
            acl(EditedKind::Role, old(change)?.map(body))
        }
        _ => Vec::new(),
    })
}

/// Whether an undo of only `keys` would push the write `id` out of the journal, although others of
/// its keys can still be undone. The entries of an undo are about as large as those that it undoes.
fn displaces_others(cx: &PlanContext<'_>, id: u64, keys: &Keys) -> bool {
    let Some((write, room)) = cx.state.journal().large_write(id) else { return false };
    let who = cx.who.clone().unobserved();
    let is_pending = |change: &&Change| step(cx, id, change, false).status.writes();
    let is_selected = |c: &&Change| keys.contain(&c.id) && show::may_see(&who, c, Some(keys));
    let selected = write.changes.iter().filter(is_selected);
    // These include the keys that the token may not read, such as those of other teams.
    let mut others = write.changes.iter().filter(|change| !is_selected(change));
    let added: u64 = selected.filter(is_pending).map(Change::bytes).sum();
    added > room && others.any(|change| is_pending(&change))
}

/// A page of the steps that undo the selected write.
pub(in crate::manage) fn preview(cx: &PlanContext<'_>, selection: &Selection) -> Handled<UndoPage> {
    let id = selection.id.unwrap_or(0);
    let displaces_others = selection.after.is_none()
        && selection.keys.as_ref().is_some_and(|keys| displaces_others(cx, id, keys));
    let after = selection.after.unwrap_or_default();
    // Without this check, an undo would end early if its write is dropped between two pages.
    let mut rest = cx.state.journal().writes(None, after.place, Direction::Forward);
    if selection.after.is_some() && rest.next().is_none_or(|write| write.index != id) {
        return Err(Managed::wrong(format!("change {id} has just left the journal")));
    }
    let selection = Selection { id: Some(id), after: Some(after), ..selection.clone() };
    let mut steps = Vec::new();
    let mut edits = Vec::new();
    let page = scan(cx.state, cx.who, &selection, |write, number, _| {
        let change = &write.changes[number];
        let step = check_undoable(id, change).map(|()| step(cx, id, change, true));
        let cost = step.as_ref().map_or(0, |s| cost(&s.name, [&s.current, &s.restored]));
        if step.as_ref().is_ok_and(|s| s.status.writes()) {
            // The undo itself reports an old record that cannot be read.
            edits.extend(edits_of(cx, change).unwrap_or_default());
        }
        steps.push(step);
        cost
    });
    let steps = steps.into_iter().collect::<Result<Vec<_>, _>>()?;
    let next = page.more.then_some(page.cursor);
    Ok(Step::Done(Vec::new(), UndoPage { steps, edits, next, displaces_others }))
}

/// Undoes the changes of records in the write `id`. Answers with their number.
pub(in crate::manage) fn records(cx: &PlanContext<'_>, id: u64, force: bool) -> Handled<usize> {
    let start = Place::end_of(id.saturating_sub(1));
    let writes = cx.state.journal().writes(None, start, Direction::Forward);
    let changes = writes.take_while(|write| write.index == id).flat_map(|write| &write.changes);
    let changes = Vec::from_iter(changes.filter(|change| change.kind != Kind::Key));
    if !changes.iter().all(|change| show::may_see(cx.who, change, None)) {
        let why = format!("Permission denied: this token may not read all of change {id}");
        return Err(Managed::denied(why));
    }
    changes.iter().try_for_each(|change| check_undoable(id, change))?;
    let mut guards = Vec::new();
    let mut ops = Vec::new();
    for change in &changes {
        let status = step(cx, id, change, false).status;
        if status == Status::Conflict && !force {
            return Err(conflict(change, "was changed again later"));
        }
        if !status.writes() {
            continue;
        }
        let key = key(change.kind.name(), &change.id);
        let index = cx.state.own().get(&key).map(|entry| entry.modify_index);
        guards.push(Op { key, verb: index.map_or(Verb::CheckNotExists, Verb::CheckIndex) });
        ops.extend(restore(cx, change)?);
    }
    let heirs = intention::leave_entries(cx, &ops);
    ops.extend(heirs);
    let count = guards.len();
    Ok(Step::Done([guards, ops].concat(), count))
}

fn conflict(change: &Change, what: &str) -> Managed {
    Managed { status: 409, body: format!("{} {} {what}", change.kind.noun(), change.title) }
}

/// The record before a change. `None` if the change has created it.
fn old<T: DeserializeOwned>(change: &Change) -> Result<Option<T>, Managed> {
    let Some(before) = &change.before else { return Ok(None) };
    let record = before.value.as_ref().and_then(|value| from_json(value));
    record.map(Some).ok_or_else(|| Managed::failed("the old record cannot be read"))
}

/// The operations that give a record the value that it had before `change`.
fn restore(cx: &PlanContext<'_>, change: &Change) -> Result<Vec<Op>, Managed> {
    let is_acl = matches!(change.kind, Kind::Policy | Kind::Role);
    let owner = if is_acl { cx.primary } else { cx.primary_for(primary::RULES) };
    if let Some(primary) = owner {
        let why = format!("this change is a copy; undo the original in the datacenter {primary}");
        return Err(Managed::wrong(why));
    }
    if is_acl {
        cx.who.check_whole(Whole::Acl, Access::Write)?;
    }
    let id = &*change.id;
    let kind = change.kind.name();
    let (name, holder, write) = match change.kind {
        Kind::Intention => return intention::restore(cx, id, old(change)?),
        Kind::Config => return config::restore(cx, id, old(change)?),
        Kind::Policy => {
            let old = old::<Policy>(change)?.map(|old| Policy { id: id.into(), ..old });
            policy::check_replacement(cx, id, old.as_ref())?;
            let holder = old.as_ref().and_then(|old| policy::by_name(cx, &old.name));
            let write = old.as_ref().map(|old| cx.put(kind, id, old));
            (old.map(|old| old.name), holder, write)
        }
        _ => {
            let old = old::<Role>(change)?.map(|old| Role { id: id.into(), ..old });
            let holder = old.as_ref().and_then(|old| role::by_name(cx, &old.name));
            let write = old.as_ref().map(|old| cx.put(kind, id, old));
            (old.map(|old| old.name), holder, write)
        }
    };
    if holder.is_some_and(|holder| holder != id) {
        return Err(conflict(change, "has lost its old name to another one; rename that first"));
    }
    let now: serde_json::Value = cx.entry(kind, id).map(content).unwrap_or_default();
    let mut ops = rename(kind, now["name"].as_str(), name.as_deref());
    ops.push(write.unwrap_or_else(|| delete(key(kind, id))));
    Ok(ops)
}
