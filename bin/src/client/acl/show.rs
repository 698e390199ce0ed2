//! Prints tokens, policies, roles, auth methods and binding rules as Consul does.

use std::fmt::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::Object;
use crate::{
    cli::table::access::AclKind,
    client::kv::indented,
    text::{printable, printable_json},
};

/// JSON, indented by four spaces.
pub(super) fn json(value: &Value) -> String {
    printable_json(&indented(value, "    "))
}

/// These fields are documents, which are printed below their title with their line breaks.
const DOCUMENTS: [&str; 3] = ["Rules", "Schema", "Template"];

fn text(object: &Object, name: &str) -> String {
    let text = match object.get(name) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(all)) => {
            all.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
        }
        Some(other) => other.to_string(),
    };
    let layout: &[char] = if DOCUMENTS.contains(&name) { &['\n', '\t'] } else { &[] };
    printable(&text, layout).into_owned()
}

/// These fields are left out if they have no value.
const OPTIONAL: [&str; 10] = [
    "Name",
    "TokenNameFormat",
    "SecretID",
    "Auth Method",
    "Expiration Time",
    "Legacy",
    "DisplayName",
    "MaxTokenTTL",
    "TokenLocality",
    "BindVars",
];

/// The titles and values of the fields, in the order in which they are shown. The name of a field
/// is its title without spaces.
fn fields(kind: AclKind, object: &Object, with_meta: bool) -> Vec<(&'static str, String)> {
    let own: &[&str] = match kind {
        AclKind::Token => {
            &["AccessorID", "SecretID", "Name", "Description", "Local", "Auth Method"]
        }
        AclKind::Policy => &["ID", "Name", "Description", "Datacenters"],
        AclKind::Role => &["ID", "Name", "Description"],
        AclKind::Method => &[
            "Name",
            "Type",
            "DisplayName",
            "Description",
            "MaxTokenTTL",
            "TokenLocality",
            "TokenNameFormat",
        ],
        AclKind::Rule => {
            &["ID", "AuthMethod", "Description", "BindType", "BindName", "BindVars", "Selector"]
        }
    };
    let mut titles = own.to_vec();
    if kind == AclKind::Token {
        titles.extend(["Create Time", "Expiration Time", "Legacy"]);
    }
    if with_meta {
        if !kind.is_for_logins() {
            titles.push("Hash");
        }
        titles.extend(["Create Index", "Modify Index"]);
    }
    let value = |title: &str| {
        let text = text(object, &title.replace(' ', ""));
        match text.strip_suffix('Z') {
            // Print times in Go's default format, as Consul does.
            Some(time) if title.ends_with(" Time") => {
                format!("{} +0000 UTC", time.replace('T', " "))
            }
            _ if title == "Hash" => store::hex(&STANDARD.decode(text).unwrap_or_default()),
            _ => text,
        }
    };
    let all = titles.into_iter().map(|title| (title, value(title)));
    all.filter(|(title, value)| !value.is_empty() || !OPTIONAL.contains(title)).collect()
}

/// Formats the policies, roles and identities of a token or role, with `indent` before each line.
fn grants(object: &Object, indent: &str) -> String {
    let mut out = String::new();
    for title in
        ["Policies", "Roles", "Service Identities", "Node Identities", "Templated Policies"]
    {
        let name = title.replace(' ', "");
        let all = object.get(&name).and_then(Value::as_array);
        let all = all.into_iter().flatten().filter_map(Value::as_object).collect::<Vec<_>>();
        if all.is_empty() {
            continue;
        }
        let _ = writeln!(out, "{indent}{title}:");
        for item in all {
            let get = |name| text(item, name);
            let line = match &*name {
                "ServiceIdentities" => {
                    let places = get("Datacenters");
                    let places = if places.is_empty() { "all".into() } else { places };
                    format!("{} (Datacenters: {places})", get("ServiceName"))
                }
                "NodeIdentities" => {
                    format!("{} (Datacenter: {})", get("NodeName"), get("Datacenter"))
                }
                "TemplatedPolicies" => {
                    let parts = ["TemplateName", "TemplateVariables", "Datacenters"].map(get);
                    parts.join(" ").trim_end().into()
                }
                _ => format!("{} - {}", get("ID"), get("Name")),
            };
            let _ = writeln!(out, "{indent}   {line}");
        }
    }
    out
}

/// Formats a line for each field, with the titles padded to `width`.
fn aligned(all: Vec<(&str, String)>, indent: &str, width: usize) -> String {
    let line = |(title, value): (&str, String)| {
        let gap = if title.len() >= width { " " } else { "" };
        format!("{indent}{:width$}{value}\n", format!("{title}:{gap}"))
    };
    all.into_iter().map(line).collect()
}

pub(super) fn one(kind: AclKind, object: &Object, with_meta: bool) -> String {
    let width = match kind {
        AclKind::Token => 18,
        AclKind::Method => 15,
        _ => 14,
    };
    let mut out = aligned(fields(kind, object, with_meta), "", width);
    let rules = text(object, "Rules");
    if kind == AclKind::Method {
        let _ = writeln!(out, "Config:\n{:#}", object.get("Config").unwrap_or(&Value::Null));
    } else if kind == AclKind::Policy || !rules.is_empty() {
        let _ = writeln!(out, "Rules:\n{rules}");
    }
    out + &grants(object, "") + &expansion(object, with_meta)
}

/// What `-expanded` adds to a token.
fn expansion(token: &Object, with_meta: bool) -> String {
    let mut out = String::new();
    if !token.contains_key("ExpandedPolicies") {
        return out;
    }
    for (field, title, kind) in
        [("ExpandedRoles", "Role", AclKind::Role), ("ExpandedPolicies", "Policy", AclKind::Policy)]
    {
        let all = token.get(field).and_then(Value::as_array);
        for object in all.into_iter().flatten().filter_map(Value::as_object) {
            let _ = writeln!(out, "\n{title}:");
            for line in one(kind, object, with_meta).lines() {
                let _ = writeln!(out, "   {line}");
            }
        }
    }
    let defaults = vec![
        ("Resolved By Agent", text(token, "ResolvedByAgent")),
        ("Default Policy", text(token, "AgentACLDefaultPolicy")),
        ("Down Policy", text(token, "AgentACLDownPolicy")),
    ];
    out + "\n" + &aligned(defaults, "", 19)
}

/// Formats a templated policy with its variables and an example command that uses it.
pub(super) fn template(object: &Object, with_meta: bool) -> String {
    let name = text(object, "TemplateName");
    let schema = text(object, "Schema");
    let head = vec![("Name", name.clone()), ("Description", text(object, "Description"))];
    let mut out = aligned(head, "", 17);
    let mut example = format!("quorate acl token create -templated-policy {name}");
    if schema.is_empty() {
        out += "Input variables: None\n";
    } else {
        out += "Input variables:\n\tName: String - Required\n";
        example += " -var name:NAME";
    }
    let _ = writeln!(out, "Example usage:\n\t{example}");
    if with_meta {
        if !schema.is_empty() {
            let _ = writeln!(out, "Schema:\n{schema}\n");
        }
        let _ = writeln!(out, "Raw Template:\n{}", text(object, "Template"));
    }
    out
}

/// Formats a list of ACL objects of one kind.
pub(super) fn all(kind: AclKind, all: &[Object], with_meta: bool) -> String {
    if kind == AclKind::Token {
        return Vec::from_iter(all.iter().map(|token| one(kind, token, with_meta))).join("\n");
    }
    let heading = if kind == AclKind::Rule { "ID" } else { "Name" };
    let listed = |object| {
        let mut rest = fields(kind, object, with_meta);
        rest.retain(|(title, _)| *title != heading);
        format!("{}:\n{}{}", text(object, heading), aligned(rest, "   ", 14), grants(object, "   "))
    };
    all.iter().map(listed).collect()
}
