//! `config`: reads and writes config entries, such as `service-intentions`.

use std::io;

use net_tokio::base::input::{MAX_INPUT_BYTES, read_limited, read_text};
use net_tokio::http::responses::{Change, IntentionEdit};
use serde_json::{Map, Value};
use store::{mesh::ENTRY_LISTS, text::hcl};

use super::{
    error::{CommandResult, Context as _, refuse, refuse_line},
    http::Client,
    impact,
};
use crate::{
    cli::{parse::Parsed, table::ConfigCommand},
    output,
    text::{escape, lines, pretty_json},
};

const PATH: &str = "/v1/config";

pub(super) async fn command(what: ConfigCommand, p: &Parsed, client: &Client) -> CommandResult {
    // As in Consul, the default index 0 means that the entry must not exist yet.
    let index = p.is_on("cas").then(|| p.one("modify-index").unwrap_or("0"));
    // As in `kv delete`, `-modify-index=0` counts as not given, because no existing entry has it.
    let given =
        p.given("modify-index").filter(|given| what != ConfigCommand::Write && *given != "0");
    if given.is_some() && index.is_none() {
        return refuse("Cannot specify -modify-index without -cas!");
    }
    if what == ConfigCommand::Write {
        return write(p, client, index).await;
    }
    let entry = p.given("filename").map(read).transpose().context("Failed to load data")?;
    if entry.is_some() && p.given("kind").or(p.given("name")).is_some() {
        return refuse("Cannot specify -filename with -kind or -name");
    }
    let flag = |name| match &entry {
        Some(entry) => text_field(entry, name).ok_or_else(|| format!("The entry has no {name}")),
        None => p.given(name).ok_or_else(|| format!("Must specify the -{name} parameter")),
    };
    let kind = flag("kind")?;
    let name = if what == ConfigCommand::List { "" } else { flag("name")? };
    let path = format!("{PATH}/{}/{}", escape(kind), escape(name));
    match what {
        ConfigCommand::List => list(p, client, kind).await,
        ConfigCommand::Delete => {
            confirm(p, client, kind, name, &[]).await?;
            let answer = client.delete(&p.with_query(&path, &[("cas", index)])).await;
            match answer.context(format!("Error deleting config entry {kind}/{name}"))? {
                done if done.starts_with(b"false") => {
                    refuse_line(&format!("Config entry not deleted: {kind}/{name}"))
                }
                _ => Ok(output::print_line(&format!("Config entry deleted: {kind}/{name}"))),
            }
        }
        _ => {
            let answer = client.get_raw::<Value>(&p.with_query(&path, &[])).await;
            let found = answer.context(format!("Error reading config entry {kind}/{name}"))?;
            Ok(output::print(&pretty_json(&found)))
        }
    }
}

async fn list(p: &Parsed, client: &Client, kind: &str) -> CommandResult {
    let path = p.with_query(&format!("{PATH}/{}", escape(kind)), &[("filter", p.given("filter"))]);
    let answer = client.get::<Vec<Value>>(&path).await;
    let all = answer.context(format!("Error listing config entries for kind {kind:?}"))?;
    Ok(output::print(&lines(all.iter().filter_map(|entry| entry["Name"].as_str()))))
}

async fn write(p: &Parsed, client: &Client, index: Option<&str>) -> CommandResult {
    let [file] = p.operands()[..] else {
        return refuse(
            "Must provide exactly one positional argument to specify the config entry to write",
        );
    };
    let entry = read(file).context("Failed to load data")?;
    let named = |wanted| text_field(&entry, wanted).unwrap_or_default();
    let shown = format!("{}/{}", named("kind"), named("name"));
    let sources = field(&entry, "sources").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    confirm(p, client, named("kind"), named("name"), sources).await?;
    let path = p.with_query(PATH, &[("cas", index)]);
    let answer = client.put(&path, Value::Object(entry).to_string()).await;
    match answer.context(format!("Error writing config entry {shown}"))? {
        done if done.starts_with(b"true") => {
            Ok(output::print_line(&format!("Config entry written: {shown}")))
        }
        _ => refuse_line(&format!("Config entry not updated: {shown}")),
    }
}

/// Warns if connections would be denied once an entry has only these `sources`.
async fn confirm(
    p: &Parsed,
    client: &Client,
    kind: &str,
    name: &str,
    sources: &[Value],
) -> CommandResult<()> {
    if kind != "service-intentions" {
        return Ok(());
    }
    let edits = sources.iter().filter_map(Value::as_object).map(|source| IntentionEdit {
        source_name: text_field(source, "name").unwrap_or_default().into(),
        destination_name: name.into(),
        action: text_field(source, "action").map(String::from),
    });
    let change = Change::Intentions { replaces: Some(name.into()), edits: edits.collect() };
    impact::confirm(p, client, change).await
}

fn field<'a>(entry: &'a Map<String, Value>, wanted: &str) -> Option<&'a Value> {
    entry.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value)
}

fn text_field<'a>(entry: &'a Map<String, Value>, wanted: &str) -> Option<&'a str> {
    field(entry, wanted)?.as_str().filter(|text| !text.is_empty())
}

/// The entry in a file, in HCL or JSON. `-` is standard input.
fn read(file: &str) -> CommandResult<Map<String, Value>> {
    let text = match file {
        "-" => read_limited(io::stdin(), MAX_INPUT_BYTES).and_then(|b| io::read_to_string(&b[..])),
        file => read_text(file),
    }
    .context(format!("Failed to read file: {file}"))?;
    let text = text.trim_start_matches('\u{feff}');
    let tree = hcl::parse(text).map_err(|e| {
        let line = 1 + text[..e.at.min(text.len())].matches('\n').count();
        format!("{file}, line {line}: {}", e.what)
    })?;
    match tree.json(ENTRY_LISTS) {
        Value::Object(entry) => Ok(entry),
        _ => refuse(format!("{file} has no config entry")),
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
