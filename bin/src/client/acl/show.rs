//! Prints tokens, policies and roles as Consul does.

use std::fmt::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::Object;
use crate::{
    cli::table::access::{Part, Thing},
    client::kv::indented,
    text::printable,
};

/// JSON, indented by four spaces.
pub(super) fn json(value: &Value) -> String {
    indented(value, "    ")
}

fn text(object: &Object, name: &str) -> String {
    match object.get(name) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => printable(text, &['\n', '\t']).into_owned(),
        Some(Value::Array(all)) => {
            all.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
        }
        Some(other) => other.to_string(),
    }
}

/// A time as Go prints it.
fn time(object: &Object, name: &str) -> String {
    match text(object, name).strip_suffix('Z') {
        Some(time) => format!("{} +0000 UTC", time.replace('T', " ")),
        None => text(object, name),
    }
}

/// The fields of something, each with its title, in the order in which they are shown.
fn fields(thing: Thing, object: &Object, with_meta: bool) -> Vec<(&'static str, String)> {
    let mut all = match thing {
        Thing::Token => vec![
            ("AccessorID", text(object, "AccessorID")),
            ("SecretID", text(object, "SecretID")),
            ("Description", text(object, "Description")),
            ("Local", text(object, "Local")),
            ("Auth Method", text(object, "AuthMethod")),
            ("Create Time", time(object, "CreateTime")),
            ("Expiration Time", time(object, "ExpirationTime")),
            ("Legacy", text(object, "Legacy")),
        ],
        _ => vec![
            ("ID", text(object, "ID")),
            ("Name", text(object, "Name")),
            ("Description", text(object, "Description")),
        ],
    };
    // These are left out if they have no value.
    all.retain(|(title, value)| {
        !value.is_empty()
            || !matches!(*title, "SecretID" | "Auth Method" | "Expiration Time" | "Legacy")
    });
    if thing == Thing::Policy {
        all.push(("Datacenters", text(object, "Datacenters")));
    }
    if with_meta {
        let hash = STANDARD.decode(text(object, "Hash")).unwrap_or_default();
        all.push(("Hash", store::hex(&hash)));
        all.push(("Create Index", text(object, "CreateIndex")));
        all.push(("Modify Index", text(object, "ModifyIndex")));
    }
    all
}

/// The lists of what a token or role may do. `indent`: before each line.
fn grants(object: &Object, indent: &str, out: &mut String) {
    let titles = [
        ("Policies", "Policies"),
        ("Roles", "Roles"),
        ("ServiceIdentities", "Service Identities"),
        ("NodeIdentities", "Node Identities"),
        ("TemplatedPolicies", "Templated Policies"),
    ];
    for (name, title) in titles {
        let all = object.get(name).and_then(Value::as_array);
        let all = all.into_iter().flatten().filter_map(Value::as_object).collect::<Vec<_>>();
        if all.is_empty() {
            continue;
        }
        let _ = writeln!(out, "{indent}{title}:");
        for item in all {
            let get = |name| text(item, name);
            let line = match name {
                "ServiceIdentities" => {
                    let places = get("Datacenters");
                    let places = if places.is_empty() { "all".into() } else { places };
                    format!("{} (Datacenters: {places})", get("ServiceName"))
                }
                "NodeIdentities" => {
                    format!("{} (Datacenter: {})", get("NodeName"), get("Datacenter"))
                }
                "TemplatedPolicies" => ["TemplateName", "TemplateVariables", "Datacenters"]
                    .map(get)
                    .join(" ")
                    .trim_end()
                    .into(),
                _ => format!("{} - {}", get("ID"), get("Name")),
            };
            let _ = writeln!(out, "{indent}   {line}");
        }
    }
}

/// A line for each field. `width`: that of the titles.
fn aligned(
    all: impl IntoIterator<Item = (&'static str, String)>,
    indent: &str,
    width: usize,
) -> String {
    let line = |(title, value)| format!("{indent}{:width$}{value}\n", format!("{title}:"));
    all.into_iter().map(line).collect()
}

/// One token, policy or role.
pub(super) fn one(thing: Thing, object: &Object, with_meta: bool) -> String {
    let width = if thing == Thing::Token { 18 } else { 14 };
    let mut out = aligned(fields(thing, object, with_meta), "", width);
    let rules = text(object, "Rules");
    if thing == Thing::Policy || !rules.is_empty() {
        let _ = writeln!(out, "Rules:\n{rules}");
    }
    grants(object, "", &mut out);
    out
}

/// The fields of a login method or a binding rule, with the width of the longest title.
fn part_fields(
    part: Part,
    object: &Object,
    with_meta: bool,
) -> (usize, Vec<(&'static str, String)>) {
    let (width, names): (_, &[&str]) = match part {
        Part::Method => {
            (15, &["Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality"])
        }
        Part::Rule => (
            14,
            &["ID", "AuthMethod", "Description", "BindType", "BindName", "BindVars", "Selector"],
        ),
    };
    let mut all: Vec<_> = names.iter().map(|name| (*name, text(object, name))).collect();
    all.retain(|(title, value)| {
        !value.is_empty()
            || !matches!(*title, "DisplayName" | "MaxTokenTTL" | "TokenLocality" | "BindVars")
    });
    if with_meta {
        all.push(("Create Index", text(object, "CreateIndex")));
        all.push(("Modify Index", text(object, "ModifyIndex")));
    }
    (width, all)
}

/// A login method or a binding rule.
pub(super) fn part(part: Part, object: &Object, with_meta: bool) -> String {
    let (width, fields) = part_fields(part, object, with_meta);
    let mut out = aligned(fields, "", width);
    if part == Part::Method {
        let config = object.get("Config").cloned().unwrap_or_default();
        // Writing JSON to memory cannot fail.
        let config = serde_json::to_string_pretty(&config).unwrap_or_default();
        let _ = writeln!(out, "Config:\n{config}");
    }
    out
}

/// The same in a list.
pub(super) fn listed(part: Part, object: &Object, with_meta: bool) -> String {
    let (_, fields) = part_fields(part, object, with_meta);
    let mut fields = fields.into_iter();
    format!("{}:\n", fields.next().unwrap_or_default().1) + &aligned(fields, "   ", 14)
}

/// All of a kind.
pub(super) fn all(thing: Thing, all: &[Object], with_meta: bool) -> String {
    let mut parts = Vec::new();
    for object in all {
        let mut out = String::new();
        if thing == Thing::Token {
            out = one(thing, object, with_meta);
        } else {
            let _ = writeln!(out, "{}:", text(object, "Name"));
            let fields = fields(thing, object, with_meta).into_iter();
            out += &aligned(fields.filter(|(title, _)| *title != "Name"), "   ", 14);
            grants(object, "   ", &mut out);
        }
        parts.push(out);
    }
    parts.join(if thing == Thing::Token { "\n" } else { "" })
}
