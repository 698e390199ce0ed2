//! What the journal keeps of the cluster's internal records.
//!
//! Records contain token secrets and private keys. So the journal copies only the fields that
//! [`ROWS`] lists. A new field stays out until somebody adds it there. A new kind of record gets
//! entries that have neither its ID nor its value.

use std::collections::BTreeMap;

use quorate_core::catalog::RecordKind;
use serde_json::{Map, Value, json};

use super::change::{Change, Kind, Scope, Side, title};
use crate::{
    encoding::{decode, from_json, to_json},
    journal::{Keys, Purge},
    state::{
        external,
        keys::{Entry, Replaced, Table},
        own::ACL_PREFIX,
    },
};

/// The key of the record with the journal's settings.
pub(crate) const SETTINGS: &str = "journal/settings";
/// Writing a [`Purge`] to this key carries it out.
pub(crate) const PURGE: &str = "journal/purge";
/// Writing this key records that the write's author has saved a snapshot. Version 0.7 shows the key
/// as the name of an internal record.
pub(crate) const SAVED_SNAPSHOT: &str = "saved-snapshot";

/// If one write changes more records of a kind, a single entry stands for all of them.
const MAX_LISTED_RECORDS: usize = 2048;

/// The key prefixes of records that get no entry: indexes, guards, leases and observations, which
/// follow from other changes.
const BOOKKEEPING: &[&str] = &[
    "acl-",
    "acl/address/Guard-",
    "acl/enforced/",
    "acl/initial",
    "acl/pair/",
    "acl/revoked/",
    "enforcement/elsewhere/",
    "enrolled/",
    "external-",
    "key-rotation",
    "lock-floor",
    "migration-report",
    "migration/snapshot",
    "migration/wanted",
    "revoked/",
    "session/",
];

/// The fields of a record that the journal keeps.
#[derive(Clone, Copy)]
enum Fields {
    /// No value, and no ID either.
    Nothing,
    /// These fields, separated by spaces.
    Only(&'static str),
    /// All fields, because everybody who may read the entry may read the whole record.
    All,
    /// The record is a single value, which is kept as the field with this name.
    Plain(&'static str),
}

struct Row {
    prefix: &'static str,
    kind: Kind,
    /// The name of a record whose fields do not have one.
    title: &'static str,
    fields: Fields,
}

const fn row(prefix: &'static str, kind: Kind, title: &'static str, fields: Fields) -> Row {
    Row { prefix, kind, title, fields }
}

const TOKEN: Fields = Fields::Only(
    "name description policies services nodes templates roles is_local method kind rules expires",
);
const POLICY: Fields = Fields::Only("name description rules written datacenters");
const ROLE: Fields = Fields::Only("name description policies services nodes templates");
const METHOD: Fields =
    Fields::Only("name kind display_name description lifetime locality name_format");
const BINDING: Fields = Fields::Only("description method selector kind name variables");
const INTENTION: Fields = Fields::Only(
    "source destination allows description meta address port position entry_meta place",
);

/// The first row whose prefix matches applies.
static ROWS: &[Row] = &[
    row("acl/token/", Kind::Token, "", TOKEN),
    row("acl/policy/", Kind::Policy, "", POLICY),
    row("acl/role/", Kind::Role, "", ROLE),
    row("acl/method/", Kind::AuthMethod, "", METHOD),
    row("acl/binding/", Kind::BindingRule, "", BINDING),
    row("acl/intention/", Kind::Intention, "", INTENTION),
    row("acl/config/", Kind::Config, "", Fields::All),
    row("acl/query/", Kind::Query, "", Fields::Only("Name Session Template Service DNS")),
    row("acl/host/", Kind::Host, "", Fields::Only("node is_ephemeral accessor node_id protocol")),
    row("acl/invitation/", Kind::Invitation, "", Fields::Only("terms expires used is_revoked")),
    row("acl/authority/", Kind::Ca, "of the service mesh", Fields::Nothing),
    row("authority/", Kind::Ca, "of the agents", Fields::Nothing),
    row("acl/ca/", Kind::Settings, "the service mesh CA", Fields::Nothing),
    row("acl/switch/", Kind::Settings, "ACLs", Fields::Only("is_on denies lists_need_rule")),
    row("acl/address/", Kind::VirtualIp, "", Fields::Plain("address")),
    row("enforcement/defaults", Kind::Settings, "the default policy", Fields::Only("denies")),
    row("enforcement/", Kind::Settings, "host policies", Fields::Only("is_enforced")),
    row("autopilot", Kind::Settings, "Autopilot", Fields::All),
    row(SETTINGS, Kind::Settings, "the journal", Fields::All),
    row(PURGE, Kind::Purge, "", Fields::Nothing),
    row(SAVED_SNAPSHOT, Kind::Snapshot, SAVED_SNAPSHOT, Fields::Nothing),
    row("rotation/gossip-key", Kind::Rotation, "", Fields::Only("Requested Completed")),
    row(external::RECORDS, Kind::External, "", Fields::Nothing),
    row("", Kind::Other, "", Fields::Nothing),
];

fn row_of(key: &str) -> Option<&'static Row> {
    if BOOKKEEPING.iter().any(|prefix| key.starts_with(prefix)) {
        return None;
    }
    ROWS.iter().find(|row| key.starts_with(row.prefix))
}

/// What the journal knows of one version of a record.
struct Outline {
    kind: Kind,
    title: String,
    scopes: Vec<Scope>,
    side: Side,
}

impl Row {
    fn public_fields(&self, entry: &Entry) -> Option<Value> {
        let all = || from_json::<Map<String, Value>>(&entry.value);
        match self.fields {
            Fields::Nothing => None,
            Fields::All => all().map(Value::Object),
            Fields::Plain(name) => from_json::<Value>(&entry.value).map(|v| json!({ name: v })),
            Fields::Only(names) => {
                let mut fields = all()?;
                fields.retain(|name, _| names.split(' ').any(|listed| listed == name));
                Some(Value::Object(fields))
            }
        }
    }

    fn id<'a>(&self, key: &'a str) -> &'a str {
        let id = &key[self.prefix.len()..];
        match self.fields {
            Fields::Nothing => "",
            // The ID of an invitation is only the beginning of its secret's hash.
            _ if self.kind == Kind::Invitation => id.get(..12).unwrap_or_default(),
            _ => id,
        }
    }

    /// `None` if the entry is the tombstone of an external record.
    fn outline(&self, own: &Table, key: &str, entry: &Entry) -> Option<Outline> {
        let fields = self.public_fields(entry);
        let text = |name: &str| fields.as_ref().and_then(|all| all[name].as_str()).unwrap_or("");
        let id = self.id(key);
        let names = [self.title, text("name"), text("Name"), text("description"), id];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or("").to_owned();
        let (name, scopes) = match self.kind {
            Kind::Intention => {
                let source = text("source").to_owned();
                let destination = text("destination").to_owned();
                let title = format!("{source} => {destination}");
                (title, vec![Scope::Intention { source, destination }])
            }
            Kind::Config => (id.to_owned(), vec![scope_of_config(id)]),
            // The ID of a query without a name is a secret.
            Kind::Query if text("Name").is_empty() => (name, vec![Scope::Everything]),
            Kind::Query => (name.clone(), vec![Scope::Query(name)]),
            // Rules are case-sensitive, and the ID is the service's name in lower case.
            Kind::VirtualIp => (name, vec![Scope::Everything]),
            Kind::External => describe_external(own, key, entry)?,
            Kind::Host => (name.clone(), vec![Scope::Acls, Scope::Operator, Scope::Node(name)]),
            Kind::Ca | Kind::Rotation | Kind::Settings | Kind::Snapshot => {
                (name, vec![Scope::Operator])
            }
            Kind::Purge => (describe_purge(from_json(&entry.value)?), vec![Scope::Everything]),
            Kind::Other => {
                let rest = key.strip_prefix(ACL_PREFIX).unwrap_or(key);
                (rest.split('/').next().unwrap_or("").to_owned(), vec![Scope::Acls])
            }
            _ => (name, vec![Scope::Acls]),
        };
        let title = title(name);
        let is_login = self.kind == Kind::Token && !text("method").is_empty();
        let kind = if is_login { Kind::Login } else { self.kind };
        let value = fields.as_ref().map(|fields| to_json(fields).into_boxed_slice().into());
        Some(Outline { kind, title, scopes, side: Side { value, ..Side::default() } })
    }

    fn change(&self, own: &Table, replaced: &Replaced) -> Option<Change> {
        let key = &*replaced.key;
        let old = replaced.entry.as_ref().and_then(|entry| self.outline(own, key, entry));
        // Each snapshot is a new one, although all use the same record.
        let old = old.filter(|_| self.kind != Kind::Snapshot);
        let new = own.get(key).and_then(|entry| self.outline(own, key, entry));
        let mut scopes = Vec::from_iter(old.iter().chain(&new).flat_map(|o| o.scopes.clone()));
        scopes.dedup();
        let before = old.as_ref().map(|old| old.side.clone());
        let after = new.as_ref().map(|new| new.side.clone());
        // The leader rewrites an intention when another one with its destination is deleted, a
        // rotation whenever it meets an obstacle, and a host whenever its grants change.
        if before == after && matches!(self.kind, Kind::Intention | Kind::Rotation | Kind::Host) {
            return None;
        }
        let Outline { kind, title, .. } = new.or(old)?;
        // An edit of a login's token is an operator's work, which routine logins must not displace.
        let is_edit = before.is_some() && after.is_some();
        let kind = if is_edit { self.kind } else { kind };
        Some(Change { kind, id: self.id(key).into(), title, scopes, before, after })
    }
}

fn scope_of_config(id: &str) -> Scope {
    match id.split_once('/') {
        Some(("service-defaults", service)) => Scope::Service(service.to_owned()),
        Some(("proxy-defaults", _)) => Scope::AllServices,
        _ => Scope::Everything,
    }
}

fn describe_purge(purge: Purge) -> String {
    match purge {
        Purge::Keys(Keys::One(key)) => format!("the key {key}"),
        Purge::Keys(Keys::Prefix(prefix)) => format!("the prefix '{prefix}'"),
        Purge::Write(id) => format!("change {id}"),
    }
}

/// The title and the scopes of an external node, service or check.
fn describe_external(own: &Table, key: &str, entry: &Entry) -> Option<(String, Vec<Scope>)> {
    let record = external::record(key, entry)?;
    let body = record.body.as_ref()?;
    // The first field of a node or service is its name.
    let name = decode::<String>(body).unwrap_or_default();
    let Some((node, id)) = record.key.id().split_once('\0') else {
        return Some((format!("node {name}"), vec![Scope::Node(name)]));
    };
    if ![RecordKind::SERVICE, RecordKind::CHECK].contains(&record.key.kind) {
        // The key has an agent's node ID, and may have the kind of the target before its ID.
        let target = id.split_once('\0').map_or(id, |(_, target)| target);
        return Some((format!("request about {target} to agent {node}"), vec![Scope::Everything]));
    }
    // Rules are case-sensitive, and the key has the node's name in lower case. If a name was
    // removed by the same write, it is unknown who may read the entry.
    let scope = |kind, id: &str, scope: fn(String) -> Scope| {
        external::stored_name(own, kind, id).map_or(Scope::Everything, scope)
    };
    let mut scopes = vec![scope(RecordKind::NODE, node, Scope::Node)];
    if record.key.kind == RecordKind::SERVICE {
        scopes.push(Scope::Service(name));
        return Some((format!("service {id} on {node}"), scopes));
    }
    let service = external::reference(Some(body));
    if !service.is_empty() {
        scopes.push(scope(RecordKind::SERVICE, &format!("{node}\0{service}"), Scope::Service));
    }
    Some((format!("check {id} on {node}"), scopes))
}

/// A record as the journal would keep it now, and what its reader must be allowed to read. `None`
/// if there is no such record.
pub(crate) fn current(own: &Table, key: &str) -> Option<(Side, Vec<Scope>)> {
    let Outline { side, scopes, .. } = row_of(key)?.outline(own, key, own.get(key)?)?;
    Some((side, scopes))
}

/// The changes by which the `replaced` records have become those in `own`.
pub(super) fn changes(own: &Table, replaced: &[Replaced]) -> Vec<Change> {
    let mut by_kind = BTreeMap::<Kind, Vec<(&Row, &Replaced)>>::new();
    for old in replaced {
        if let Some(row) = row_of(&old.key) {
            by_kind.entry(row.kind).or_default().push((row, old));
        }
    }
    let mut changes = Vec::new();
    for (kind, mut records) in by_kind {
        if records.len() > MAX_LISTED_RECORDS {
            changes.push(Change::bulk(kind, "", records.len()));
            continue;
        }
        records.sort_by(|(_, a), (_, b)| a.key.cmp(&b.key));
        records.dedup_by(|(_, later), (_, first)| later.key == first.key);
        changes.extend(records.iter().filter_map(|(row, old)| row.change(own, old)));
    }
    changes
}
