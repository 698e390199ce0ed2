//! Config entries (`/v1/config`). A `service-intentions` entry is stored as one [`Intention`] per
//! source, and all other kinds as one JSON document.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{
    intention,
    operation::{Handled, Step, commit},
    request::{
        Manage, Managed, PlanContext, Planned, ReplicationStatus, add_unless_empty, answer,
        content, decoding, delete, indexed,
    },
};
use crate::{
    access::{Access, AclState, Denied, Kind, Sender, Who},
    intentions::{ALL, Intention},
    mesh::{self, Settings},
    shape,
    state::{Entry, Op, State, migration::UNACCEPTED_LOSS, own::key},
    text::reader::{self, BodyError},
};

const INTENTIONS: &str = "service-intentions";
const SERVICE: &str = "service-defaults";
const PROXY: &str = "proxy-defaults";
/// The only valid name of a `proxy-defaults` entry.
const GLOBAL: &str = "global";

/// The settings that an entry of this kind can have.
pub(crate) fn settings(kind: &str) -> Result<Settings, BodyError> {
    match kind {
        INTENTIONS => Ok(mesh::SERVICE_INTENTIONS),
        SERVICE => Ok(mesh::SERVICE_DEFAULTS),
        PROXY => Ok(mesh::PROXY_DEFAULTS),
        _ => {
            let why = why_unsupported(kind).map(|why| format!(" ({why})")).unwrap_or_default();
            let see = guide_for(kind).map(|page| format!("; see {page}")).unwrap_or_default();
            Err(format!("invalid config entry kind: {kind}{why}{see}").into())
        }
    }
}

/// Why quorate does not support this kind of Consul's config entries.
fn why_unsupported(kind: &str) -> Option<&'static str> {
    Some(match kind {
        "service-router" | "service-splitter" | "service-resolver" | "http-route" | "tcp-route" => {
            "quorate does not route or split connections between services"
        }
        "exported-services" | "sameness-group" => "quorate has no cluster peering",
        "jwt-provider" => "quorate does not look into HTTP",
        UNACCEPTED_LOSS => "only the restore of a snapshot of Consul writes it",
        "mesh" => "quorate has no settings for the whole mesh",
        "control-plane-request-limit" | "rate-limit" => "only Consul Enterprise has it",
        _ if kind.ends_with("-gateway") || kind.ends_with("-certificate") => {
            "quorate has no gateways"
        }
        _ => return None,
    })
}

/// The page of the manual that shows how to do the job of an unsupported kind of config entry.
fn guide_for(kind: &str) -> Option<&'static str> {
    match kind {
        "service-splitter" | "service-resolver" => Some(mesh::CANARY_GUIDE),
        "service-router" | "http-route" | "tcp-route" => Some(mesh::INGRESS_GUIDE),
        _ if kind.ends_with("-gateway") || kind.ends_with("-certificate") => {
            Some(mesh::INGRESS_GUIDE)
        }
        _ => None,
    }
}

/// Refuses a kind of config entry that not even Consul has. Kinds that only quorate lacks pass,
/// because tools list and clean up all of Consul's kinds, and should just find no entries.
fn check_kind(kind: &str) -> Result<(), Managed> {
    if why_unsupported(kind).is_none() {
        settings(kind).map_err(Managed::failed)?;
    }
    Ok(())
}

/// A config entry from the body of a request.
struct Sent {
    kind: String,
    name: String,
    fields: Map<String, Value>,
}

fn parse(body: &[u8]) -> Result<Sent, BodyError> {
    let mut fields = reader::object(body)?;
    let mut text = |name| match reader::take_field(&mut fields, name) {
        Some(Value::String(text)) => text,
        _ => String::new(),
    };
    let kind = text("kind");
    let name = text("name");
    if kind.is_empty() {
        return Err("Payload does not contain a kind/Kind key at the top level".into());
    }
    let settings = settings(&kind)?;
    for name in ["createindex", "modifyindex", "hash"] {
        reader::take_field(&mut fields, name);
    }
    let mut fields = settings.decode("", fields)?;
    // Drop empty settings, because they would override those of `proxy-defaults`. In `Config` and
    // `Meta`, even a key with an empty value counts.
    fields.retain(|name, value| match value.as_object() {
        Some(map) if name == "Config" || name == "Meta" => !map.is_empty(),
        // Keep these two even if empty: they override nothing, and Terraform plans a change unless
        // it reads back what it wrote.
        Some(_) if name == "AccessLogs" || name == "UpstreamConfig" => true,
        _ => !reader::is_empty(value),
    });
    Ok(Sent { kind, name, fields })
}

/// Whether the caller has a host token whose rules do not name `service`. Most hosts may register
/// any service on their own node, which must not let them reconfigure it on all other nodes.
fn is_foreign_to_host(cx: &PlanContext<'_>, service: &str) -> bool {
    if !cx.who.is_host() || !cx.acls.enforces_hosts() {
        return false;
    }
    let service = crate::names::canonical(service);
    let names_it = |rule: &String| match rule.strip_suffix('*') {
        Some(prefix) => !prefix.is_empty() && service.starts_with(prefix),
        None => rule.as_str() == &*service,
    };
    cx.who.may(Kind::Service, &service, Access::Write)
        && !cx.who.writable(Kind::Service).iter().any(names_it)
}

fn permit(cx: &PlanContext<'_>, kind: &str, name: &str, access: Access) -> Result<(), Denied> {
    match kind {
        INTENTIONS => cx.who.check(Kind::Intention, name, access),
        SERVICE if access == Access::Write && is_foreign_to_host(cx, name) => {
            cx.who.check_mesh_write()
        }
        SERVICE => cx.who.check(Kind::Service, name, access),
        _ if access == Access::Write => cx.who.check_mesh_write(),
        _ => Ok(()),
    }
}

/// A stored config entry in the JSON of the HTTP API.
fn json(kind: &str, name: &str, entry: &Entry) -> Value {
    let mut found = json!({
        "Kind": kind, "Name": name, "Expose": {}, "MeshGateway": {}, "TransparentProxy": {},
    });
    if kind == PROXY {
        found["Config"] = Value::Null;
    }
    for (field, value) in content::<Map<String, Value>>(entry) {
        found[field] = value;
    }
    shape::CONFIG_ENTRY.repair("", &mut found);
    indexed(found, entry)
}

/// Builds the `service-intentions` config entry from all intentions with the destination `name`.
fn of_destination(cx: &PlanContext<'_>, name: &str) -> Option<Value> {
    let mut rules: Vec<&Intention> = cx.acls.intentions().to(name).collect();
    rules.sort_by_cached_key(|r| (r.source == ALL, intention::place(cx, r), &r.source));
    let entries = rules.iter().filter_map(|r| cx.entry("intention", &r.id));
    let created = entries.clone().map(|e| e.create_index).min()?;
    let modified = entries.map(|e| e.modify_index).max()?;
    let mut meta = rules.iter().map(|r| intention::entry_meta(cx, r)).find(|meta| !meta.is_empty());
    // Version 0.4 stored an entry's `Meta` only as a copy in each source. So a `Meta` that all
    // sources share is the entry's.
    let first = &rules.first()?.meta;
    if meta.is_none() && !first.is_empty() && rules.iter().all(|r| r.meta == *first) {
        meta = Some(first.clone());
    }
    let source = |r: &&Intention| {
        let mut source = json!({
            "Name": r.source, "Action": r.action(), "Precedence": r.precedence(), "Type": "consul",
        });
        add_unless_empty(&mut source, "Description", &r.description);
        // An intention from the single-intention API has its own `Meta`, which is shown as
        // `LegacyMeta`.
        if r.position == 0 && !r.meta.is_empty() && meta.as_ref() != Some(&r.meta) {
            source["LegacyMeta"] = json!(r.meta);
        }
        source
    };
    let mut found = json!({
        "Kind": INTENTIONS,
        "Name": rules.first()?.destination,
        "Sources": rules.iter().map(source).collect::<Vec<_>>(),
    });
    if let Some(meta) = meta {
        found["Meta"] = json!(meta);
    }
    found["CreateIndex"] = created.into();
    found["ModifyIndex"] = modified.into();
    Some(found)
}

fn find(cx: &PlanContext<'_>, kind: &str, name: &str) -> Option<Value> {
    match kind {
        INTENTIONS => of_destination(cx, name),
        _ => Some(json(kind, name, cx.entry("config", &format!("{kind}/{name}"))?)),
    }
}

/// Answers `GET /v1/config/ITEM`. If `item` is `KIND`, it lists the config entries of that kind,
/// and if it is `KIND/NAME`, it returns one entry.
pub(super) fn read(cx: &PlanContext<'_>, item: &str) -> Planned {
    let (kind, name) = item.split_once('/').unwrap_or((item, ""));
    check_kind(kind)?;
    if !name.is_empty() {
        permit(cx, kind, name, Access::Read)?;
        let body = format!("Config entry not found for {kind:?} / {name:?}");
        return answer(&find(cx, kind, name).ok_or(Managed { status: 404, body })?);
    }
    let names: BTreeSet<String> = match kind {
        INTENTIONS => cx.acls.intentions().iter().map(|r| r.destination.clone()).collect(),
        _ => {
            let start = key("config", &format!("{kind}/"));
            let all = cx.state.own().tree(&start);
            all.filter_map(|(key, _)| key.strip_prefix(&*start).map(str::to_owned)).collect()
        }
    };
    let seen = names.iter().filter(|name| permit(cx, kind, name, Access::Read).is_ok());
    // List each destination once, even if its intentions differ in letter case.
    let mut listed = BTreeSet::new();
    let seen = seen.filter(|name| kind != INTENTIONS || listed.insert(name.to_ascii_lowercase()));
    answer(&seen.filter_map(|name| find(cx, kind, name)).collect())
}

/// Whether the request's `?cas=` differs from the config entry's index. A missing entry has index
/// 0.
fn is_outdated(
    cx: &PlanContext<'_>,
    request: &Manage,
    kind: &str,
    name: &str,
) -> Result<bool, Managed> {
    let Some(wanted) = request.parameter("cas") else { return Ok(false) };
    let wrong = |_| Managed::wrong(format!("cas must be the entry's ModifyIndex, not {wanted:?}"));
    let index = find(cx, kind, name).and_then(|found| found["ModifyIndex"].as_u64());
    Ok(wanted.parse::<u64>().map_err(wrong)? != index.unwrap_or(0))
}

/// Writes a config entry. With `?cas=INDEX`, only if that is the entry's `ModifyIndex`.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage) -> Handled<bool> {
    let sent = parse(&request.body).map_err(decoding("Bad request: Request"))?;
    let Sent { kind, mut name, fields } = sent;
    if kind == PROXY {
        if !name.is_empty() && name != GLOBAL {
            return Err(Managed::wrong(format!(
                "invalid name ({name:?}), only {GLOBAL:?} is supported; use service-defaults \
                 for one service"
            )));
        }
        GLOBAL.clone_into(&mut name);
    }
    if name.is_empty() {
        return Err(Managed::wrong("Name is required"));
    }
    permit(cx, &kind, &name, Access::Write)?;
    if kind == SERVICE && name == ALL {
        return Err(Managed::wrong("Name must be one service; use proxy-defaults for all"));
    }
    let meta = fields.get("Meta").and_then(Value::as_object).into_iter().flatten();
    let meta = meta.map(|(key, value)| (&**key, value.as_str().unwrap_or_default()));
    let found = intention::excess(&[("Name", &name)], meta);
    if !found.is_empty() {
        return Err(Managed::wrong(found.join("; ")));
    }
    if is_outdated(cx, request, &kind, &name)? {
        return Ok(Step::Done(Vec::new(), false));
    }
    commit(match kind.as_str() {
        INTENTIONS => intention::replace_all(cx, request, &name, fields)?,
        _ => vec![cx.put("config", &format!("{kind}/{name}"), &fields)],
    })
}

/// The operation that undoes a change of the config entry `KIND/NAME`: it writes the `old` fields,
/// or deletes the entry.
pub(super) fn restore(
    cx: &PlanContext<'_>,
    id: &str,
    old: Option<Value>,
) -> Result<Vec<Op>, Managed> {
    let (kind, name) = id.split_once('/').unwrap_or((id, ""));
    permit(cx, kind, name, Access::Write)?;
    Ok(vec![old.map_or_else(|| delete(key("config", id)), |old| cx.put("config", id, &old))])
}

/// Validates a config entry from an agent's configuration file. `body` is the entry in JSON.
///
/// # Errors
/// Fails with a message for the user if the entry is invalid or has an unsupported setting.
pub fn check_entry(body: &[u8]) -> Result<(), String> {
    let cx = PlanContext {
        state: &State::default(),
        acls: &AclState::default(),
        who: &Who::unrestricted(),
        secret: "",
        sender: &Sender::SERVER,
        now: 0,
        reset: None,
        primary: None,
        cluster_id: None,
        has_old_server: false,
        replication: &ReplicationStatus::default(),
    };
    let request = Manage { body: body.to_vec(), ..Manage::default() };
    write(&cx, &request).map(drop).map_err(|refused| refused.body)
}

/// Deletes a config entry if it exists. With `?cas=INDEX`, only if that is the entry's
/// `ModifyIndex`.
pub(super) fn remove(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let item = &request.item;
    let Some((kind, name)) = item.split_once('/').filter(|(_, name)| !name.is_empty()) else {
        let what = "Must provide both a kind and name to delete";
        return Err(Managed { status: 404, body: what.into() });
    };
    check_kind(kind)?;
    permit(cx, kind, name, Access::Write)?;
    if is_outdated(cx, request, kind, name)? {
        return answer(&false.into());
    }
    let place = key("config", &format!("{kind}/{name}"));
    let ops = match kind {
        INTENTIONS => intention::removal(cx, name),
        _ if cx.state.own().get(&place).is_some() => vec![delete(place)],
        _ => Vec::new(),
    };
    let done = if request.parameter("cas").is_some() { json!(true) } else { json!({}) };
    Ok(Step::Done(ops, done).into_plan())
}
