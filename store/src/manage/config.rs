//! Config entries: what operators say about services in one document. Those about intentions are
//! made of the [`Intention`]s, all others are kept as they are.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{
    intention,
    request::{
        Around, Copying, Manage, Managed, Plan, Planned, Then, answer, content, delete, put,
    },
};
use crate::{
    access::{Access, Book, Denied, Kind, Who, Whole},
    intentions::Intention,
    state::{Entry, State, own::key},
    text::fields::{self, Fault},
};

const INTENTIONS: &str = "service-intentions";
const SERVICE: &str = "service-defaults";
const PROXY: &str = "proxy-defaults";
/// The only name of an entry for all proxies.
const GLOBAL: &str = "global";

/// The fields of each kind, beside those that all have.
const FIELDS: [(&str, &[&str]); 3] = [
    (INTENTIONS, &["Sources"]),
    (
        SERVICE,
        &["Protocol", "Expose", "MaxInboundConnections", "LocalConnectTimeoutMs", "UpstreamConfig"],
    ),
    (PROXY, &["Config", "Expose"]),
];

fn known_fields(kind: &str) -> Result<&'static [&'static str], String> {
    let known = FIELDS.iter().find(|(name, _)| *name == kind);
    let why = match kind {
        "service-router" | "service-splitter" | "service-resolver" | "http-route" | "tcp-route" => {
            " (quorate does not route or split connections between services)"
        }
        "exported-services" | "sameness-group" => " (quorate has no cluster peering)",
        _ if kind.ends_with("-gateway") => " (quorate has no gateways)",
        _ => "",
    };
    known
        .map(|(_, fields)| *fields)
        .ok_or_else(|| format!("invalid config entry kind: {kind}{why}"))
}

/// An entry that a client sends.
struct Sent {
    kind: String,
    name: String,
    fields: Map<String, Value>,
}

fn parse(body: &[u8]) -> Result<Sent, Fault> {
    let mut fields = fields::object(body)?;
    let mut text = |name| match fields::take_field(&mut fields, name) {
        Some(Value::String(text)) => text,
        _ => String::new(),
    };
    let (kind, name) = (text("kind"), text("name"));
    if kind.is_empty() {
        return Err("Payload does not contain a kind/Kind key at the top level".into());
    }
    let known = known_fields(&kind)?;
    for name in ["createindex", "modifyindex", "hash"] {
        fields::take_field(&mut fields, name);
    }
    fields.retain(|_, value| !fields::is_empty(value));
    // Files may write `local_connect_timeout_ms`.
    let named = fields.into_iter().map(|(name, value)| {
        let plain = fields::plain_name(&name);
        let mut all = known.iter().chain(&["Meta"]);
        let known = all.find(|known| known.eq_ignore_ascii_case(&plain));
        let wrong = || format!("invalid config key {name:?}: {kind} has no such setting here");
        Ok(((*known.ok_or_else(wrong)?).to_owned(), value))
    });
    let fields = named.collect::<Result<_, Fault>>()?;
    Ok(Sent { kind, name, fields })
}

fn permit(around: &Around<'_>, kind: &str, name: &str, access: Access) -> Result<(), Managed> {
    let who = around.who;
    let allowed: Result<(), Denied> = match kind {
        INTENTIONS => who.check(Kind::Intention, name, access),
        SERVICE => who.check(Kind::Service, name, access),
        _ if access == Access::Write => who.check_whole(Whole::Operator, access),
        _ => Ok(()),
    };
    allowed.map_err(|e| Managed::denied(e.to_string()))
}

/// An entry as clients see it.
fn json(kind: &str, name: &str, entry: &Entry) -> Value {
    let mut found = json!({ "Kind": kind, "Name": name, "Expose": {}, "MeshGateway": {} });
    if kind == PROXY {
        found["Config"] = Value::Null;
    }
    for (field, value) in content::<Map<String, Value>>(entry) {
        found[field] = value;
    }
    found["CreateIndex"] = entry.create_index.into();
    found["ModifyIndex"] = entry.modify_index.into();
    found
}

/// The intentions with one destination, as one entry.
fn of_destination(around: &Around<'_>, name: &str) -> Option<Value> {
    let rules = around.book.intentions().iter();
    let rules: Vec<&Intention> =
        rules.filter(|r| r.destination.eq_ignore_ascii_case(name)).collect();
    let entries = rules.iter().filter_map(|r| around.state.own().get(&key("intention", &r.id)));
    let indexes = entries.map(|e| (e.create_index, e.modify_index));
    let (created, modified) = indexes.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))?;
    let source = |r: &&Intention| {
        let mut source = json!({
            "Name": r.source, "Action": r.action(), "Precedence": r.precedence(), "Type": "consul",
        });
        if !r.description.is_empty() {
            source["Description"] = r.description.clone().into();
        }
        source
    };
    let meta = rules.first().map(|r| &r.meta).filter(|meta| !meta.is_empty());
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

fn find(around: &Around<'_>, kind: &str, name: &str) -> Option<Value> {
    match kind {
        INTENTIONS => of_destination(around, name),
        _ => {
            let entry = around.state.own().get(&key("config", &format!("{kind}/{name}")))?;
            Some(json(kind, name, entry))
        }
    }
}

/// `KIND` lists the entries of a kind, and `KIND/NAME` shows one.
pub(super) fn read(around: &Around<'_>, item: &str) -> Planned {
    let (kind, name) = item.split_once('/').unwrap_or((item, ""));
    known_fields(kind).map_err(Managed::failed)?;
    if !name.is_empty() {
        permit(around, kind, name, Access::Read)?;
        let missing = || Managed {
            status: 404,
            body: format!("Config entry not found for {kind:?} / {name:?}"),
        };
        let found = find(around, kind, name).ok_or_else(missing)?;
        return answer(&found);
    }
    let names: BTreeSet<String> = match kind {
        INTENTIONS => around.book.intentions().iter().map(|r| r.destination.clone()).collect(),
        _ => {
            let start = key("config", &format!("{kind}/"));
            let all = around.state.own().tree(&start);
            all.filter_map(|(key, _)| key.strip_prefix(&*start).map(str::to_owned)).collect()
        }
    };
    let seen = names.iter().filter(|name| permit(around, kind, name, Access::Read).is_ok());
    let all: Vec<Value> = seen.filter_map(|name| find(around, kind, name)).collect();
    Ok(Plan::Answer(Managed::json(&all.into())))
}

/// Writes an entry, with `cas` only if it has this index.
pub(super) fn write(around: &Around<'_>, request: &Manage) -> Planned {
    let sent = parse(&request.body);
    let sent =
        sent.map_err(|e| Managed::wrong(format!("Bad request: Request decoding failed: {e}")))?;
    let Sent { kind, mut name, fields } = sent;
    if kind == PROXY {
        // As in Consul, there is only one.
        GLOBAL.clone_into(&mut name);
    }
    if name.is_empty() {
        return Err(Managed::wrong("Name is required"));
    }
    permit(around, &kind, &name, Access::Write)?;
    if let Some(wanted) = request.parameter("cas") {
        let index = find(around, &kind, &name).and_then(|found| found["ModifyIndex"].as_u64());
        if wanted.parse() != Ok(index.unwrap_or(0)) {
            return Ok(Plan::Answer(Managed::json(&json!(false))));
        }
    }
    let ops = match kind.as_str() {
        INTENTIONS => intention::replace_all(around, request, &name, fields)?,
        _ => {
            let place = key("config", &format!("{kind}/{name}"));
            vec![put(place.clone(), &fields, around.state.own().get(&place))]
        }
    };
    let done = Managed::done();
    Ok(if ops.is_empty() { Plan::Answer(done) } else { Plan::Write(ops, Then::Answer(done)) })
}

/// The request that writes an entry of a configuration file, unless there is one with its name.
pub(crate) fn first(body: &[u8], random: [u8; 32]) -> Manage {
    Manage {
        method: "PUT".into(),
        path: "/v1/config".into(),
        query: vec![("cas".into(), "0".into())],
        body: body.to_vec(),
        random,
        ..Manage::default()
    }
}

/// Checks an entry of a configuration file, in JSON.
///
/// # Errors
/// What is wrong with it, or which of its settings do not exist here.
pub fn check_entry(body: &[u8]) -> Result<(), String> {
    let around = Around {
        state: &State::default(),
        book: &Book::default(),
        who: &Who::default(),
        secret: "",
        now: 0,
        reset: None,
        primary: None,
        copying: &Copying::default(),
    };
    write(&around, &first(body, [0; 32])).map(drop).map_err(|refused| refused.body)
}

/// Deletes an entry, if there is one.
pub(super) fn remove(around: &Around<'_>, item: &str) -> Planned {
    let Some((kind, name)) = item.split_once('/').filter(|(_, name)| !name.is_empty()) else {
        let what = "Must provide both a kind and name to delete";
        return Err(Managed { status: 404, body: what.into() });
    };
    known_fields(kind).map_err(Managed::failed)?;
    permit(around, kind, name, Access::Write)?;
    let place = key("config", &format!("{kind}/{name}"));
    let ops = match kind {
        INTENTIONS => intention::removal(around, name),
        _ if around.state.own().get(&place).is_some() => {
            vec![delete(place)]
        }
        _ => Vec::new(),
    };
    let done = Managed::json(&json!({}));
    Ok(if ops.is_empty() { Plan::Answer(done) } else { Plan::Write(ops, Then::Answer(done)) })
}
