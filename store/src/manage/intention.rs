//! Writes intentions, the rules for which service may connect to which.
//!
//! Consul has two APIs for the same data: single intentions, and one `service-intentions` config
//! entry per destination. Only single intentions are stored, and the config entry is derived from
//! them. Its `Meta`, the order of its sources and its index therefore live in the intentions, and
//! must survive changes through either API.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    names::rename,
    request::{Manage, Managed, Plan, PlanContext, Planned, Then, answer, decoding, delete, done},
};
use crate::{
    access::{Access, Denied, Kind},
    intentions::{ALL, Intention, service_name},
    mesh::Unsupported,
    state::{Op, Verb, own::key},
    text::reader::{self, BodyError},
};

/// Maximum length of a name, a description or a `Meta` value, in bytes. This and the next two
/// limits are Consul's.
const MAX_TEXT_BYTES: usize = 512;
const MAX_META_KEY_BYTES: usize = 128;
const MAX_META_KEYS: usize = 64;
/// Maximum total size of the copies of a config entry's `Meta`, of which each of its intentions has
/// one.
const MAX_COPIED_META_BYTES: usize = 1 << 20;

/// A stored intention, with the data from which its config entry is derived. Agents read only
/// `rule`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    #[serde(flatten)]
    pub(crate) rule: Intention,
    /// Incremented when another intention with the same destination is removed. The write raises
    /// the index of their `service-intentions` entry, which is the highest index of its intentions.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// The `Meta` of the config entry, if the intention has a `Meta` of its own.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    entry_meta: BTreeMap<String, String>,
    /// The intention's position in the config entry's `Sources`. Used instead of `rule.position` if
    /// the intention has its own `Meta`.
    #[serde(skip_serializing_if = "Option::is_none")]
    place: Option<u64>,
}

impl From<Intention> for Stored {
    fn from(rule: Intention) -> Self {
        Self { rule, ..Self::default() }
    }
}

impl Stored {
    /// The record for the source at `position` of a config entry. `entry_meta` is the entry's
    /// `Meta` if `rule` has a `Meta` of its own, and `None` if `rule` carries that of the entry.
    pub(crate) fn of_source(
        rule: Intention,
        position: u64,
        entry_meta: Option<BTreeMap<String, String>>,
    ) -> Self {
        match entry_meta {
            Some(entry_meta) => Self { place: Some(position), entry_meta, ..rule.into() },
            None => Intention { position, ..rule }.into(),
        }
    }
}

/// An intention's position among the sources of its config entry. Intentions that were created
/// through the single-intention API come last.
pub(super) fn place(cx: &PlanContext<'_>, rule: &Intention) -> u64 {
    if rule.position > 0 { rule.position } else { stored(cx, rule).place.unwrap_or(u64::MAX) }
}

fn stored(cx: &PlanContext<'_>, rule: &Intention) -> Stored {
    cx.record("intention", &rule.id).unwrap_or_default()
}

/// The copy of the config entry's `Meta` that is stored with this intention. It may be empty.
pub(super) fn entry_meta(cx: &PlanContext<'_>, rule: &Intention) -> BTreeMap<String, String> {
    if rule.position > 0 { rule.meta.clone() } else { stored(cx, rule).entry_meta }
}

/// The operation that updates a `service-intentions` entry when the intention `rule` leaves it. It
/// rewrites another intention with the same destination, so that the entry's index rises and its
/// `Meta` survives. `None` if there is no other intention.
fn leave_entry(cx: &PlanContext<'_>, rule: &Intention) -> Option<Op> {
    let other = cx.acls.intentions().to(&rule.destination).find(|other| other.id != rule.id)?;
    Some(inherit(cx, rule, other))
}

/// Like [`leave_entry`], for all intentions that `ops` delete. No heir is one that `ops` write,
/// because two check-and-sets of one record would fail forever.
pub(super) fn leave_entries(cx: &PlanContext<'_>, ops: &[Op]) -> Vec<Op> {
    let prefix = key("intention", "");
    let writes = ops.iter().filter_map(|op| Some((op.key.strip_prefix(&*prefix)?, &op.verb)));
    let writes: BTreeMap<&str, &Verb> = writes.collect();
    let deleted = writes.iter().filter(|(_, verb)| matches!(verb, Verb::Delete));
    let rules = deleted.filter_map(|(id, _)| cx.acls.intentions().get(id));
    let by_entry = BTreeMap::from_iter(rules.map(|rule| (rule.destination.to_lowercase(), rule)));
    let heirs = by_entry.into_values().filter_map(|rule| {
        let mut others = cx.acls.intentions().to(&rule.destination);
        let other = others.find(|other| !writes.contains_key(other.id.as_str()))?;
        Some(inherit(cx, rule, other))
    });
    heirs.collect()
}

fn inherit(cx: &PlanContext<'_>, rule: &Intention, other: &Intention) -> Op {
    let mut heir = stored(cx, other);
    heir.revision = Some(heir.revision.unwrap_or(0) + 1);
    if other.position == 0 && heir.entry_meta.is_empty() {
        heir.entry_meta = entry_meta(cx, rule);
    }
    cx.put("intention", &other.id, &heir)
}

#[derive(Default)]
struct Sent {
    rule: Intention,
    action: String,
    source_type: String,
}

fn parse(body: &[u8]) -> Result<Sent, BodyError> {
    let mut sent = Sent::default();
    reader::each(reader::object(body)?, |name, field| {
        let rule = &mut sent.rule;
        let written = field.name;
        let is_set = !reader::is_empty(&field.value);
        let lacks = |feature: Unsupported| Err(format!("{written}: {feature}").into());
        match name {
            "id" => rule.id = field.text()?.unwrap_or_default(),
            "description" => rule.description = field.text()?.unwrap_or_default(),
            "sourcename" => rule.source = field.text()?.unwrap_or_default(),
            "destinationname" => rule.destination = field.text()?.unwrap_or_default(),
            "action" => sent.action = field.text()?.unwrap_or_default(),
            "sourcetype" => sent.source_type = field.text()?.unwrap_or_default(),
            "meta" => rule.meta = field.pairs()?.into_iter().collect(),
            "defaultaddr" => rule.address = field.text()?.unwrap_or_default(),
            "defaultport" => rule.port = field.unsigned()?.unwrap_or_default(),
            "sourcens"
            | "destinationns"
            | "sourcepartition"
            | "destinationpartition"
            | "namespace"
            | "partition" => {
                if !matches!(field.text()?.as_deref(), None | Some("" | "default" | ALL)) {
                    return lacks(Unsupported::Namespaces);
                }
            }
            "permissions" | "jwt" if is_set => return lacks(Unsupported::Http),
            "sourcepeer" | "peer" | "sourcesamenessgroup" | "samenessgroup" if is_set => {
                return lacks(Unsupported::Peering);
            }
            "precedence" | "createdat" | "updatedat" | "hash" | "createindex" | "modifyindex" => {}
            _ => return Ok(!is_set),
        }
        Ok(true)
    })?;
    Ok(sent)
}

/// Consul's error messages for each of the named `texts` that is too long, and for the first limit
/// that `meta` exceeds.
pub(super) fn excess<'a>(
    texts: &[(&str, &str)],
    meta: impl Iterator<Item = (&'a str, &'a str)>,
) -> Vec<String> {
    let long = texts.iter().filter(|(_, text)| text.len() > MAX_TEXT_BYTES);
    let long = long.map(|(name, _)| format!("{name} exceeds maximum length {MAX_TEXT_BYTES}"));
    let of_meta = meta.enumerate().find_map(|(n, (key, value))| match n {
        MAX_META_KEYS.. => Some(format!("Meta exceeds maximum element count {MAX_META_KEYS}")),
        _ if key.len() > MAX_META_KEY_BYTES => {
            Some(format!("Meta key exceeds maximum length {MAX_META_KEY_BYTES}"))
        }
        _ if value.len() > MAX_TEXT_BYTES => {
            Some(format!("Meta value for key {key:?} exceeds maximum length {MAX_TEXT_BYTES}"))
        }
        _ => None,
    });
    long.chain(of_meta).collect()
}

/// The validation errors of an intention, worded as in Consul.
fn problems(sent: &Sent) -> Vec<String> {
    let Intention { source, destination, description, address, meta, .. } = &sent.rule;
    let texts = [
        ("SourceName", &**source),
        ("DestinationName", destination),
        ("Description", description),
        ("DefaultAddr", address),
    ];
    let mut found = excess(&texts, meta.iter().map(|(key, value)| (&**key, &**value)));
    for (field, name) in [("SourceName", source), ("DestinationName", destination)] {
        if name.is_empty() {
            found.push(format!("{field} must be set"));
        } else if name != ALL && name.contains('*') {
            let why = "wildcard character '*' cannot be used with partial values";
            found.push(format!("{field}: {why}"));
        }
    }
    if !matches!(sent.action.as_str(), "allow" | "deny") {
        found.push("Action must be set to 'allow' or 'deny'".to_owned());
    }
    if !matches!(sent.source_type.as_str(), "" | "consul") {
        found.push("SourceType must be set to 'consul'".to_owned());
    }
    found
}

/// Parses and validates the intention in a request body, and checks that the caller may write it.
fn read(cx: &PlanContext<'_>, body: &[u8]) -> Result<Intention, Managed> {
    let wrong = |e| Managed::wrong(format!("Failed to decode request body: {e}"));
    let sent = parse(body).map_err(wrong)?;
    permit(cx, &sent.rule.destination)?;
    let found = problems(&sent);
    if !found.is_empty() {
        return Err(Managed::wrong(found.join("; ")));
    }
    Ok(Intention { allows: sent.action == "allow", ..sent.rule })
}

fn permit(cx: &PlanContext<'_>, destination: &str) -> Result<(), Denied> {
    cx.who.check(Kind::Intention, destination, Access::Write)
}

/// The unique name of an intention, made of its source and destination.
pub(super) fn pair(rule: &Intention) -> String {
    json!([rule.source, rule.destination]).to_string()
}

/// The operations that replace the intention `old` by `rule`, keeping the `Meta` of its config
/// entry.
fn replace(cx: &PlanContext<'_>, old: Option<&Intention>, mut rule: Intention) -> Vec<Op> {
    // An intention from a config entry keeps its position there, unless the update gives it a
    // different `Meta`. It is then treated as if it had been created through the intentions API.
    if let Some(old) = old
        && old.position > 0
        && rule.position == 0
        && crate::names::same(&old.destination, &rule.destination)
        && (rule.meta.is_empty() || rule.meta == old.meta)
    {
        rule.position = old.position;
        rule.meta.clone_from(&old.meta);
    }
    let mut ops = Vec::new();
    let mut new = Stored { rule, ..Stored::default() };
    match old {
        Some(old) if !crate::names::same(&old.destination, &new.rule.destination) => {
            ops.extend(leave_entry(cx, old));
        }
        Some(old) if new.rule.position == 0 => {
            new.entry_meta = entry_meta(cx, old);
            new.place = stored(cx, old).place;
        }
        _ => {}
    }
    ops.extend(store(cx, old, new));
    ops
}

/// The operations that store the intention `new` in place of `old`. They also reserve its pair of
/// source and destination, so that a concurrent write cannot create a duplicate.
fn store(cx: &PlanContext<'_>, old: Option<&Intention>, mut new: Stored) -> Vec<Op> {
    new.rule.created = old.map_or(cx.now, |old| old.created);
    // Make sure that `updated` changes, because writing an identical value would not raise the
    // index.
    new.rule.updated = cx.now + u64::from(old.is_some_and(|old| old.updated == cx.now));
    let mut ops = rename("intention", old.map(pair).as_deref(), Some(&pair(&new.rule)));
    ops.push(cx.put("intention", &new.rule.id, &new));
    ops
}

/// Writes an intention and answers with its ID. Fails if another one has the same source and
/// destination.
fn save(cx: &PlanContext<'_>, old: Option<&Intention>, rule: Intention) -> Planned {
    let known = cx.acls.intentions().exact(&rule.source, &rule.destination);
    if let Some(known) = known.filter(|known| old.is_none_or(|old| old.id != known.id)) {
        return Err(Managed::failed(format!("duplicate intention found: {}", known.shown())));
    }
    let done = Managed::json(&json!({ "ID": rule.id }));
    Ok(Plan::Write(replace(cx, old, rule), Then::Answer(done)))
}

pub(super) fn create(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let rule = read(cx, &request.body)?;
    if !rule.id.is_empty() {
        return Err(Managed::wrong("ID must be empty when creating a new intention"));
    }
    save(cx, None, Intention { id: request.id(0), ..rule })
}

pub(super) fn change(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let id = &request.item;
    let none = || Managed::failed(format!("Cannot modify non-existent intention: '{id}'"));
    let old = cx.acls.intentions().get(id).ok_or_else(none)?;
    let rule = Intention { id: old.id.clone(), ..read(cx, &request.body)? };
    permit(cx, &old.destination)?;
    save(cx, Some(old), rule)
}

/// The operations that delete an intention. They fail if another write changes it first.
fn delete_ops(cx: &PlanContext<'_>, rule: &Intention) -> Vec<Op> {
    let place = key("intention", &rule.id);
    let check = cx.entry("intention", &rule.id).map(|entry| Verb::CheckIndex(entry.modify_index));
    let mut ops = rename("intention", Some(&pair(rule)), None);
    ops.extend(check.map(|verb| Op { key: place.clone(), verb }));
    ops.push(delete(place));
    ops
}

/// Deletes an intention, and updates the config entry in which it was a source.
fn remove_source(cx: &PlanContext<'_>, rule: &Intention) -> Planned {
    done(delete_ops(cx, rule).into_iter().chain(leave_entry(cx, rule)).collect())
}

pub(super) fn remove(cx: &PlanContext<'_>, id: &str) -> Planned {
    let none = || Managed::failed(format!("Cannot delete non-existent intention: '{id}'"));
    let rule = cx.acls.intentions().get(id).ok_or_else(none)?;
    permit(cx, &rule.destination)?;
    remove_source(cx, rule)
}

/// Whether an undo that brings `old` back into its config entry could replace a newer `Meta` of
/// that entry by the copy in `old`. `is_undone` says whether the undo restores the intention with
/// an ID, too.
pub(super) fn has_outdated_meta(
    cx: &PlanContext<'_>,
    old: &Stored,
    is_undone: impl Fn(&str) -> bool,
) -> bool {
    let copy = if old.rule.position > 0 { &old.rule.meta } else { &old.entry_meta };
    if copy.is_empty() {
        return false;
    }
    let mut others = cx.acls.intentions().to(&old.rule.destination);
    others.any(|other| {
        if is_undone(&other.id) {
            return false;
        }
        // An intention from the single-intention API need not have a copy.
        let current = entry_meta(cx, other);
        current != *copy && (other.position > 0 || !current.is_empty())
    })
}

/// The operations that undo a change: they write the intention `old` under its former ID, or delete
/// the intention. [`leave_entries`] has to follow.
pub(super) fn restore(
    cx: &PlanContext<'_>,
    id: &str,
    old: Option<Stored>,
) -> Result<Vec<Op>, Managed> {
    let now = cx.acls.intentions().get(id);
    if let Some(now) = now {
        permit(cx, &now.destination)?;
    }
    let Some(mut old) = old else {
        return Ok(now.map(|now| delete_ops(cx, now)).unwrap_or_default());
    };
    permit(cx, &old.rule.destination)?;
    let other = cx.acls.intentions().exact(&old.rule.source, &old.rule.destination);
    if let Some(other) = other.filter(|other| other.id != id) {
        // Names that differ in case are the same service, but different names for the ACLs.
        let is_visible = cx.who.may(Kind::Intention, &other.destination, Access::Read);
        let which = if is_visible { format!(": {}", other.shown()) } else { String::new() };
        let body = format!("a newer intention is in the way; delete it first{which}");
        return Err(Managed { status: 409, body });
    }
    id.clone_into(&mut old.rule.id);
    Ok(store(cx, now, old))
}

/// The names in the parameters `source` and `destination`.
fn wanted(request: &Manage) -> Result<(&str, &str), Managed> {
    let name = |name: &str| {
        let wrong = || Managed::wrong(format!("required query parameter '{name}' not set"));
        let value = request.parameter(name).ok_or_else(wrong)?;
        let elsewhere = || Managed::wrong(format!("{name} {value:?}: there are no namespaces"));
        service_name(value).ok_or_else(elsewhere)
    };
    Ok((name("source")?, name("destination")?))
}

/// Creates or updates the intention for `?source=` and `?destination=`.
pub(super) fn write_exact(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let (source, destination) = wanted(request)?;
    let mut body = reader::object(&request.body)
        .map_err(|e| Managed::wrong(format!("Failed to decode request body: {e}")))?;
    // The body may omit the names that the query parameters give, but must not contradict them.
    for (field, plain, name) in
        [("SourceName", "sourcename", source), ("DestinationName", "destinationname", destination)]
    {
        let given = reader::take_field(&mut body, plain);
        if given.is_some_and(|given| given != "" && given != name) {
            return Err(Managed::wrong(format!("{field} in the body is not that of the request")));
        }
        body.insert(field.to_owned(), name.into());
    }
    let rule = read(cx, serde_json::Value::Object(body).to_string().as_bytes())?;
    let old = cx.acls.intentions().exact(source, destination);
    let id = old.map_or_else(|| request.id(0), |old| old.id.clone());
    done(replace(cx, old, Intention { id, ..rule }))
}

/// Deletes the intention for `?source=` and `?destination=`, if there is one.
pub(super) fn remove_exact(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let (source, destination) = wanted(request)?;
    let rule = cx.acls.intentions().exact(source, destination);
    permit(cx, rule.map_or(destination, |rule| &rule.destination))?;
    rule.map_or_else(|| answer(&true.into()), |rule| remove_source(cx, rule))
}

/// The operations that delete all intentions with this destination.
pub(super) fn removal(cx: &PlanContext<'_>, destination: &str) -> Vec<Op> {
    cx.acls.intentions().to(destination).flat_map(|rule| delete_ops(cx, rule)).collect()
}

/// The operations that replace all intentions of a destination by the sources of a config entry.
pub(super) fn replace_all(
    cx: &PlanContext<'_>,
    request: &Manage,
    destination: &str,
    mut document: Map<String, Value>,
) -> Result<Vec<Op>, Managed> {
    let wrong = decoding("Bad request: Request");
    let meta = reader::take_field(&mut document, "meta").unwrap_or(Value::Null);
    let sources = reader::take_field(&mut document, "sources").unwrap_or(Value::Null);
    let sources = reader::Field { name: "Sources", value: sources }.objects().map_err(wrong)?;
    if sources.is_empty() {
        return Err(Managed::wrong("At least one source is required."));
    }
    if meta.is_object()
        && meta.to_string().len().saturating_mul(sources.len()) > MAX_COPIED_META_BYTES
    {
        return Err(Managed::wrong(format!(
            "each source gets a copy of Meta, and these exceed {MAX_COPIED_META_BYTES} bytes \
             together; shorten Meta"
        )));
    }
    let mut ops = Vec::new();
    let mut kept = BTreeSet::new();
    for (n, mut source) in sources.into_iter().enumerate() {
        // Rename the fields of a source to those of a single intention, so that `read` can parse
        // it.
        let name = reader::take_field(&mut source, "name").unwrap_or(Value::Null);
        let kind = reader::take_field(&mut source, "type").unwrap_or(Value::Null);
        let own_meta = reader::take_field(&mut source, "legacymeta")
            .filter(|meta| meta.as_object().is_some_and(|meta| !meta.is_empty()));
        for name in ["legacyid", "legacycreatetime", "legacyupdatetime"] {
            reader::take_field(&mut source, name);
        }
        source.extend([
            ("SourceName".to_owned(), name),
            ("SourceType".to_owned(), kind),
            ("DestinationName".to_owned(), destination.into()),
            ("Meta".to_owned(), own_meta.as_ref().unwrap_or(&meta).clone()),
        ]);
        let rule = read(cx, Value::Object(source).to_string().as_bytes())?;
        if !kept.insert(crate::names::key(&rule.source)) {
            let what = format!("Sources has {:?} more than once", rule.source);
            return Err(Managed::wrong(what));
        }
        let old = cx.acls.intentions().exact(&rule.source, destination);
        let id = old.map_or_else(|| request.id(n), |old| old.id.clone());
        let entry_meta = if own_meta.is_some() {
            Some(serde_json::from_value(meta.clone()).unwrap_or_default())
        } else {
            None
        };
        let new = Stored::of_source(Intention { id, ..rule }, n as u64 + 1, entry_meta);
        ops.extend(store(cx, old, new));
    }
    let others = cx.acls.intentions().to(destination);
    let others = others.filter(|rule| !kept.contains(&crate::names::key(&rule.source)));
    ops.extend(others.flat_map(|rule| delete_ops(cx, rule)));
    Ok(ops)
}
