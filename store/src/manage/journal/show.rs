//! Who may see an entry of the journal, and how it is worded.

use std::fmt::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

use crate::{
    access::{Access, Kind as Resource, Who, Whole, records::ANONYMOUS},
    encoding::{from_json, rfc3339},
    journal::{Action, Author, Cursor, Entry, Keys, Version},
    state::{
        State,
        journal::{Change, Kind, Scope, Side, Write},
    },
    text::reader::is_empty,
};

/// Whether `who` may read the object of a change today. `asked` are the keys that it has named.
pub(super) fn may_see(who: &Who, change: &Change, asked: Option<&Keys>) -> bool {
    if matches!(change.kind, Kind::Key | Kind::Ttl) {
        let may_list = match asked {
            Some(Keys::One(_)) => true,
            Some(Keys::Prefix(prefix)) if who.may_list(prefix) => true,
            _ => who.may_list(&change.id),
        };
        return match change.action() {
            // The entry counts keys that a rule for a longer prefix may hide.
            Action::Bulk => who.may_change_tree(&change.id),
            _ => may_list && who.may(Resource::Key, &change.id, Access::Read),
        };
    }
    may_read(who, &change.scopes)
}

/// Whether `who` may read a record with these scopes.
pub(super) fn may_read(who: &Who, scopes: &[Scope]) -> bool {
    scopes.iter().all(|scope| match scope {
        Scope::Everything => who.may_whole(Whole::Acl, Access::Write),
        Scope::Acls => who.may_whole(Whole::Acl, Access::Read),
        Scope::Operator => who.may_whole(Whole::Operator, Access::Read),
        Scope::Node(name) => who.may(Resource::Node, name, Access::Read),
        Scope::Service(name) => who.may(Resource::Service, name, Access::Read),
        Scope::AllServices => true,
        Scope::Intention { destination, .. } => {
            who.may(Resource::Intention, destination, Access::Read)
        }
        Scope::Session(node) => who.may(Resource::Session, node, Access::Read),
        Scope::Query(name) => who.may(Resource::Query, name, Access::Read),
    })
}

/// The author of a write, without the token or the host if `who` may not read them.
pub(super) fn author(who: &Who, write: &Write) -> Author {
    let mut author = write.stamp.author();
    if author.accessor != who.accessor() && !who.may_whole(Whole::Acl, Access::Read) {
        author = Author { host: author.host, ..Author::default() };
    }
    if !who.may(Resource::Node, &author.host, Access::Read) {
        author.host.clear();
    }
    author
}

pub(super) fn name(change: &Change) -> &str {
    match (change.kind, change.action()) {
        (Kind::Key | Kind::Ttl, _) | (_, Action::Bulk) => &change.id,
        _ => &change.title,
    }
}

/// Whether changes of this kind can be undone. The others lack a secret, or have effects outside
/// the Raft log.
pub(super) const fn is_reversible(kind: Kind) -> bool {
    matches!(kind, Kind::Key | Kind::Intention | Kind::Policy | Kind::Role | Kind::Config)
}

/// Whether the journal knows what the object was before this change.
pub(super) fn has_old_value(change: &Change) -> bool {
    change.action() != Action::Bulk && change.before.as_ref().is_none_or(|old| old.value.is_some())
}

pub(super) fn version(kind: Kind, side: &Side, has_value: bool) -> Version {
    let value = match &side.value {
        Some(value) if has_value && kind == Kind::Key => Some(STANDARD.encode(value)),
        Some(value) if has_value => Some(STANDARD.encode(as_lines(value))),
        _ => None,
    };
    let session = side.session.map(|id| id.to_string());
    Version { value, flags: side.flags, session, expiration_time: side.expires.map(rfc3339) }
}

/// A record with one field on each line, so that people can compare two versions line by line.
fn as_lines(record: &[u8]) -> String {
    let mut fields: Map<String, Value> = from_json(record).unwrap_or_default();
    // Show a policy's rules as their author has written them.
    if let Some(written) = fields.remove("written") {
        fields.insert("rules".into(), written);
    }
    let mut out = String::new();
    for (name, value) in fields.iter().filter(|(_, value)| value.is_boolean() || !is_empty(value)) {
        // Writing to a string cannot fail.
        let _ = match value.as_str() {
            Some(text) if text.contains('\n') => {
                writeln!(out, "{name}:\n  {}", text.trim_end().replace('\n', "\n  "))
            }
            Some(text) => writeln!(out, "{name}: {text}"),
            None => writeln!(out, "{name}: {value}"),
        };
    }
    out
}

fn event(change: &Change) -> String {
    let Change { kind, id, title, before, after, .. } = change;
    let holder = |side: &Option<Side>| side.as_ref().and_then(|side| side.session);
    let verb = match (kind, change.action()) {
        (Kind::Restore, _) => "restored",
        (Kind::Snapshot, _) => return "a snapshot was saved".to_owned(),
        (Kind::Purge, _) => "purged",
        (Kind::Key, Action::Bulk) => {
            return format!("{title} keys with the prefix '{id}' were deleted or written");
        }
        (_, Action::Bulk) => {
            return format!("{title} records of the kind {} were changed", kind.name());
        }
        (Kind::Server | Kind::Ttl, Action::Created) => "added",
        (Kind::Server | Kind::Ttl, Action::Deleted) => "removed",
        (Kind::Server, Action::Changed) => "promoted to a voter",
        (Kind::Session, Action::Deleted) => "ended",
        (_, Action::Deleted) => "deleted",
        _ if holder(before).is_none() && holder(after).is_some() => "locked",
        _ if holder(before).is_some() && holder(after).is_none() => "unlocked",
        (Kind::Settings | Kind::Rotation, _) => "updated",
        (_, Action::Created) => "created",
        (_, Action::Changed) => "changed",
    };
    match name(change) {
        "" => format!("a {} was {verb}", kind.noun()),
        name => format!("{} {name} was {verb}", kind.noun()),
    }
}

fn sentence(change: &Change, author: &Author) -> String {
    let Author { accessor, name, description, host, .. } = author;
    let label = if name.is_empty() { description } else { name };
    let by = match accessor.as_str() {
        "" if name.is_empty() => String::new(),
        "" => format!(" with {description} {name}"),
        ANONYMOUS => " without a token".to_owned(),
        _ if label.is_empty() => format!(" by token {accessor}"),
        _ => format!(" by {label} (token {accessor})"),
    };
    let on = if host.is_empty() { "" } else { " on " };
    format!("{}{by}{on}{host}", event(change))
}

/// The change with this number in `write`, as readers get it.
pub(super) fn entry(
    state: &State,
    write: &Write,
    number: usize,
    author: Author,
    has_values: bool,
) -> Entry {
    let change = &write.changes[number];
    let kind = change.kind;
    let mut after = change.after.clone();
    // Watchers need new values even if the journal keeps none. If the key has changed again, a
    // later entry brings its value.
    if let Some(Side { value: value @ None, .. }) = &mut after
        && kind == Kind::Key
    {
        let current = state.keys().peek(&change.id).filter(|now| now.modify_index == write.index);
        *value = current.map(|now| now.to_value());
    }
    Entry {
        id: write.index,
        cursor: Cursor { place: write.place(number), epoch: state.journal().epoch() },
        time: rfc3339(write.stamp.time_ms()),
        kind: kind.name().to_owned(),
        action: change.action(),
        name: name(change).to_owned(),
        object: if kind == Kind::Key { String::new() } else { change.id.to_string() },
        text: sentence(change, &author),
        author,
        before: change.before.as_ref().map(|side| version(kind, side, has_values)),
        after: after.map(|side| version(kind, &side, has_values)),
        undoable: is_reversible(kind) && has_old_value(change),
    }
}
