//! Takes a write back. An undo is a new write, with the permissions and limits of any other.
//!
//! The leader restores records itself, in one transaction, because they get their old IDs back. For
//! KV keys it only lists the steps. There may be many thousands, so the agent writes them in
//! batches.

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;

use super::{
    later::{Fate, Later},
    links,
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
    journal::{Action, Cursor, Keys, Place, Selection, Status, UndoStep, Version},
    manage::{
        config, intention,
        names::rename,
        operation::{Handled, Step},
        policy,
        request::{Managed, PlanContext, RULES, content, delete},
        role,
    },
    state::{
        Key, Op, Verb,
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
    /// What the undo does not restore, besides the steps that it skips. Pages can repeat a warning.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl UndoStep {
    /// The operations that restore a KV key. They fail if somebody changes the key meanwhile.
    pub fn key_ops(&self) -> Vec<Op> {
        let write = match &self.restored {
            Some(old) => {
                let value = old.bytes().unwrap_or_default();
                Verb::Cas(value.into(), old.flags, self.modify_index)
            }
            None => Verb::DeleteCas(self.modify_index),
        };
        let expire = self.ttl_ms.map(|after_ms| Verb::Expire { after_ms, now_ms: 0 });
        let key = Key::from(self.name.as_str());
        [write].into_iter().chain(expire).map(|verb| Op { key: key.clone(), verb }).collect()
    }
}

/// The changes of the write `id`.
fn changes_of<'a>(cx: &PlanContext<'a>, id: u64) -> Vec<&'a Change> {
    let start = Place::end_of(id.saturating_sub(1));
    let writes = cx.state.journal().writes(None, start, Direction::Forward);
    writes.take_while(|write| write.index == id).flat_map(|write| &write.changes).collect()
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

/// The object of a change as it is now.
struct Current {
    side: Side,
    /// The index of its last write, as clients see it.
    index: u64,
    /// Whether the caller may see the change, but not what the object has become. That happens
    /// when an intention gets another destination.
    is_hidden: bool,
}

fn current(cx: &PlanContext<'_>, change: &Change) -> Option<Current> {
    if change.kind == Kind::Key {
        let now = cx.state.keys().peek(&change.id)?;
        let value = Some(now.to_value());
        let expires = cx.state.keys().expiry().of(&change.id);
        let side = Side { value, flags: now.flags, session: now.session, expires };
        return Some(Current { side, index: now.modify_index, is_hidden: false });
    }
    let key = key(change.kind.name(), &change.id);
    let index = cx.state.own().get(&key)?.modify_index + cx.state.index_offset();
    let (side, scopes) = records::current(cx.state.own(), &key)?;
    let is_hidden = !show::may_read(&cx.who.clone().unobserved(), &scopes);
    Some(Current { side, index, is_hidden })
}

fn is_hidden_now(cx: &PlanContext<'_>, change: &Change) -> bool {
    current(cx, change).is_some_and(|now| now.is_hidden)
}

/// Whether the undo of an intention's change would overwrite the `Meta` of its config entry. A
/// change of that `Meta` has entries only for the intentions that were sources at the time.
fn overwrites_meta(cx: &PlanContext<'_>, later: &Later<'_>, change: &Change) -> bool {
    if change.kind != Kind::Intention {
        return false;
    }
    let Ok(Some(old)) = old(change) else { return false };
    intention::has_outdated_meta(cx, &old, |id| later.follows(Kind::Intention, id))
}

fn status(cx: &PlanContext<'_>, later: &Later<'_>, change: &Change) -> Status {
    let now = current(cx, change).map(|now| now.side);
    let old = &change.before;
    let fate = later.fate(change);
    let content = |side: &Option<Side>| side.as_ref().map(|side| (side.value.clone(), side.flags));
    let deadline = |side: &Option<Side>| side.as_ref().and_then(|side| side.expires);
    // An undo gives a key the rest of its TTL, which ends a moment after the old deadline.
    let has_old_ttl = deadline(&now) == deadline(old) || fate == Fate::Undone;
    if now.iter().chain(old).any(|side| side.session.is_some()) {
        Status::Locked
    } else if content(&now) == content(old) && has_old_ttl {
        Status::Done
    } else if deadline(old).is_some_and(|end| end <= cx.now) {
        Status::Expired
    } else if !show::has_old_value(change) {
        Status::Unknown
    } else if fate == Fate::Intact && !overwrites_meta(cx, later, change) {
        Status::Ready
    } else {
        Status::Conflict
    }
}

fn step(cx: &PlanContext<'_>, later: &Later<'_>, change: &Change) -> UndoStep {
    let (current, modify_index) = match current(cx, change) {
        Some(now) if now.is_hidden => (Some(Version::default()), 0),
        Some(now) => (Some(show::version(change.kind, &now.side, true)), now.index),
        None => (None, 0),
    };
    let expires = change.before.as_ref().and_then(|old| old.expires);
    UndoStep {
        kind: change.kind.name().to_owned(),
        name: show::name(change).to_owned(),
        status: status(cx, later, change),
        current,
        restored: change.before.as_ref().map(|old| show::version(change.kind, old, true)),
        modify_index,
        ttl_ms: expires.map(|end| end.saturating_sub(cx.now)),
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
fn displaces_others(cx: &PlanContext<'_>, later: &Later<'_>, id: u64, keys: &Keys) -> bool {
    let Some((write, room)) = cx.state.journal().large_write(id) else { return false };
    let who = cx.who.clone().unobserved();
    let is_pending = |change: &&Change| status(cx, later, change).writes();
    let is_selected = |c: &&Change| keys.contain(&c.id) && show::may_see(&who, c, Some(keys));
    let selected = write.changes.iter().filter(is_selected);
    // These include the keys that the token may not read, such as those of other teams.
    let mut others = write.changes.iter().filter(|change| !is_selected(change));
    let added: u64 = selected.filter(is_pending).map(Change::bytes).sum();
    added > room && others.any(|change| is_pending(&change))
}

/// What an undo of all `changes` of the write `id` would leave as it is.
///
/// An undo of some keys gets none of these warnings, or its filter could test for hidden names.
fn left_out(cx: &PlanContext<'_>, later: &Later<'_>, id: u64, changes: &[&Change]) -> Vec<String> {
    let who = cx.who.clone().unobserved();
    let mut seen = changes.to_vec();
    seen.retain(|change| show::may_see(&who, change, None));
    if seen.is_empty() {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    if seen.len() < changes.len() || seen.iter().any(|change| is_hidden_now(cx, change)) {
        warnings.push(format!(
            "Change {id} has objects that this token may not read. They stay as they are."
        ));
    }
    seen.retain(|change| matches!(change.kind, Kind::Policy | Kind::Role));
    seen.retain(|change| change.before.is_some() && status(cx, later, change).writes());
    warnings.extend(links::lost(cx, id, &seen));
    warnings
}

/// A warning if the token's rules may hide some of the selected `keys`. It depends only on those
/// rules, so it does not tell whether such a key exists.
fn may_leave_out(cx: &PlanContext<'_>, keys: &Keys) -> Option<String> {
    let Keys::Prefix(prefix) = keys else { return None };
    let has_all = cx.who.clone().unobserved().may_change_tree(prefix);
    (!has_all).then(|| {
        format!(
            "This token may not write all keys that begin with {prefix:?}. Keys that it may not \
             read stay as they are, and are not listed."
        )
    })
}

/// A page of the steps that undo the selected write.
pub(in crate::manage) fn preview(cx: &PlanContext<'_>, selection: &Selection) -> Handled<UndoPage> {
    let id = selection.id.unwrap_or(0);
    let changes = changes_of(cx, id);
    let later = Later::new(cx.state, id, &changes);
    let mut page = UndoPage::default();
    if selection.after.is_none() {
        match &selection.keys {
            Some(keys) => {
                page.displaces_others = displaces_others(cx, &later, id, keys);
                page.warnings.extend(may_leave_out(cx, keys));
            }
            None => page.warnings = left_out(cx, &later, id, &changes),
        }
    }
    let after = selection.after.unwrap_or_default();
    // Without this check, an undo would end early if its write is dropped between two pages.
    let mut rest = cx.state.journal().writes(None, after.place, Direction::Forward);
    if selection.after.is_some() && rest.next().is_none_or(|write| write.index != id) {
        return Err(Managed::wrong(format!("change {id} has just left the journal")));
    }
    let selection = Selection { id: Some(id), after: Some(after), ..selection.clone() };
    let mut steps = Vec::new();
    let mut has_doubt = false;
    let scanned = scan(cx.state, cx.who, &selection, |write, number, _| {
        let change = &write.changes[number];
        let step = check_undoable(id, change).map(|()| step(cx, &later, change));
        let cost = step.as_ref().map_or(0, |s| cost(&s.name, [&s.current, &s.restored]));
        if step.as_ref().is_ok_and(|s| s.status.writes()) && !is_hidden_now(cx, change) {
            has_doubt |= later.fate(change) == Fate::Unknown;
            // The undo itself reports an old record that cannot be read.
            page.edits.extend(edits_of(cx, change).unwrap_or_default());
        }
        steps.push(step);
        cost
    });
    page.steps = steps.into_iter().collect::<Result<_, _>>()?;
    page.next = scanned.more.then_some(scanned.cursor);
    if has_doubt {
        page.warnings.push(format!(
            "The journal lacks some changes after change {id}. An object counts as changed again \
             if one of them may have changed it."
        ));
    }
    Ok(Step::Done(Vec::new(), page))
}

/// Undoes the changes of records in the write `id`. Answers with their number.
pub(in crate::manage) fn records(cx: &PlanContext<'_>, id: u64, force: bool) -> Handled<usize> {
    let mut changes = changes_of(cx, id);
    changes.retain(|change| change.kind != Kind::Key);
    // The refusals further down would name what a hidden object has become.
    if changes.iter().any(|c| !show::may_see(cx.who, c, None) || is_hidden_now(cx, c)) {
        let why = format!("Permission denied: this token may not read all of change {id}");
        return Err(Managed::denied(why));
    }
    changes.iter().try_for_each(|change| check_undoable(id, change))?;
    let later = Later::new(cx.state, id, &changes);
    let mut guards = Vec::new();
    let mut ops = Vec::new();
    for change in &changes {
        let status = status(cx, &later, change);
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
    if count > 0 {
        ops.push(Op::undo_mark(id));
    }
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
    let owner = if is_acl { cx.primary } else { cx.primary_for(RULES) };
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
