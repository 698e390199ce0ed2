//! `config`: what operators say about services in one document, such as all intentions for one.

use std::io;

use hyper::Method;
use net_tokio::base::input::{MAX_INPUT_BYTES, read_limited, read_text};
use serde_json::{Map, Value};
use store::{mesh::ENTRY_LISTS, text::hcl};

use super::{
    error::{CommandResult, Context as _},
    http::Client,
    request::{CHANGE_TIMEOUT, get, get_raw, with_query},
};
use crate::{
    cli::{parse::Parsed, table::Document},
    output,
    text::{escape, escape_all},
};

const PATH: &str = "/v1/config";

/// Runs one of the commands.
pub(super) async fn command(what: Document, p: &Parsed, client: &Client) -> CommandResult {
    let changes = matches!(what, Document::Write | Document::Delete);
    let has_cas = changes && p.is_on("cas");
    // As in Consul, 0 means that there is no such entry.
    let index = has_cas.then(|| p.one("modify-index").unwrap_or("0"));
    if what == Document::Write {
        return write(p, client, index).await;
    }
    let flag = |name: &str| {
        let missing = || format!("Must specify the -{name} parameter");
        p.one(name).filter(|text| !text.is_empty()).ok_or_else(missing)
    };
    let kind = flag("kind")?;
    let name = if what == Document::List { "" } else { flag("name")? };
    let path = format!("{PATH}/{}/{}", escape(kind), escape(name));
    match what {
        Document::List => list(p, client, kind).await,
        Document::Delete => {
            let path = with_query(&path, p, &[("cas", index)]);
            let answer = client.send(Method::DELETE, &path, CHANGE_TIMEOUT).await;
            match answer.context(format!("Error deleting config entry {kind}/{name}"))? {
                done if done.starts_with(b"false") => {
                    Err(format!("Config entry not deleted: {kind}/{name}").into())
                }
                _ => Ok(output::print(&format!("Config entry deleted: {kind}/{name}\n"))),
            }
        }
        _ => {
            let answer = get_raw::<Value>(client, &with_query(&path, p, &[])).await;
            let found = answer.context(format!("Error reading config entry {kind}/{name}"))?;
            Ok(output::print(&format!("{:#}\n", escape_all(found))))
        }
    }
}

async fn list(p: &Parsed, client: &Client, kind: &str) -> CommandResult {
    let path = with_query(&format!("{PATH}/{}", escape(kind)), p, &[]);
    let answer = get::<Vec<Value>>(client, &path).await;
    let all = answer.context(format!("Error listing config entries for kind {kind:?}"))?;
    let names = all.iter().filter_map(|entry| entry["Name"].as_str());
    Ok(output::print(&names.map(|name| format!("{name}\n")).collect::<String>()))
}

async fn write(p: &Parsed, client: &Client, index: Option<&str>) -> CommandResult {
    let operands = p.operands();
    let [file] = operands[..] else {
        return Err(
            "Must provide exactly one positional argument to specify the config entry to write"
                .into(),
        );
    };
    let entry = read(file).context("Failed to load data")?;
    let named = |wanted: &str| {
        let found = entry.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
        found.and_then(|(_, value)| value.as_str()).unwrap_or_default()
    };
    let shown = format!("{}/{}", named("kind"), named("name"));
    let path = with_query(PATH, p, &[("cas", index)]);
    let body = Value::Object(entry).to_string().into();
    let answer = client.send_body(Method::PUT, &path, body, CHANGE_TIMEOUT).await;
    match answer.context(format!("Error writing config entry {shown}"))? {
        done if done.starts_with(b"true") => {
            Ok(output::print(&format!("Config entry written: {shown}\n")))
        }
        _ => Err(format!("Config entry not updated: {shown}").into()),
    }
}

/// The entry in a file, in HCL or JSON. `-` is standard input.
fn read(file: &str) -> CommandResult<Map<String, Value>> {
    let text = match file {
        "-" => read_limited(io::stdin(), MAX_INPUT_BYTES).and_then(|b| io::read_to_string(&b[..])),
        file => read_text(file),
    }
    .context(format!("Failed to read file: {file}"))?;
    let tree = hcl::parse(text.trim_start_matches('\u{feff}')).map_err(|e| {
        let line = 1 + text[..e.at.min(text.len())].matches('\n').count();
        format!("{file}, line {line}: {}", e.what)
    })?;
    match tree.json(ENTRY_LISTS) {
        Value::Object(entry) => Ok(entry),
        _ => Err(format!("{file} has no config entry").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_hcl_are_sources() {
        let text = r#"Kind = "service-intentions" Name = "db" Meta { team = "shop" }
            Sources { Name = "web" Action = "allow" } Sources { Name = "*" Action = "deny" }"#;
        let same = r#"{"Kind": "service-intentions", "Name": "db", "Meta": {"team": "shop"},
            "Sources": [{"Name": "web", "Action": "allow"}, {"Name": "*", "Action": "deny"}]}"#;
        let read = |text| hcl::parse(text).unwrap().json(&["sources"]);
        assert_eq!(read(text), serde_json::from_str::<Value>(same).unwrap());
        assert_eq!(read(same), read(text));
    }
}
