//! `intention`: which service may connect to which.

mod suggest;

use std::{collections::BTreeMap, process::ExitCode};

use hyper::Method;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    http::{Client, HttpError},
    request::{CHANGE_TIMEOUT, get, get_raw, with_query},
};
use crate::{
    cli::{parse::Parsed, table::Rule},
    output,
    text::{escape, table},
};

const PATH: &str = "/v1/connect/intentions";

/// An intention, as far as it is shown.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Intention {
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    id: String,
    source_name: String,
    destination_name: String,
    action: String,
    description: String,
    meta: BTreeMap<String, String>,
    #[serde(skip_serializing)]
    precedence: u8,
    #[serde(skip_serializing)]
    created_at: String,
}

impl Intention {
    fn line(&self) -> String {
        format!("{} => {} ({})", self.source_name, self.destination_name, self.action)
    }
}

/// Runs one of the commands.
pub(super) async fn command(rule: Rule, p: &Parsed, client: &Client) -> ExitCode {
    match rule {
        Rule::Check => check(p, client).await,
        Rule::Create => create(p, client).await,
        Rule::Delete => delete(p, client).await,
        Rule::Get => show(p, client).await,
        Rule::List => list(p, client).await,
        Rule::Match => matching(p, client).await,
        Rule::Suggest => suggest::command(p, client).await,
    }
}

async fn check(p: &Parsed, client: &Client) -> ExitCode {
    let operands = p.operands();
    let [source, destination] = operands[..] else {
        output::fail("Error: command requires exactly two arguments: src and dst");
        return ExitCode::from(2);
    };
    let names = [("source", Some(source)), ("destination", Some(destination))];
    match get_raw::<Value>(client, &with_query(&format!("{PATH}/check"), p, &names)).await {
        Ok(found) if found["Allowed"] == true => output::print("Allowed\n"),
        Ok(_) => {
            output::print("Denied\n");
            ExitCode::FAILURE
        }
        Err(e) => {
            output::fail(&format!("Error checking the connection: {e}"));
            ExitCode::from(2)
        }
    }
}

/// What the flags and files of `create` say.
fn wanted(p: &Parsed) -> Result<Vec<Intention>, String> {
    let operands = p.operands();
    if p.switch("file") == Some(true) {
        let read = |path: &&str| {
            let text =
                net_tokio::base::input::read_file(path).map_err(|e| format!("{path}: {e}"))?;
            let rule = serde_json::from_slice(&text);
            rule.map_err(|e| format!("{path}: no intention in JSON: {e}"))
        };
        return operands.iter().map(read).collect();
    }
    let [source_name, destination_name] = operands[..] else {
        return Err("Must specify two arguments: source and destination".into());
    };
    let pair = |text: &str| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    Ok(vec![Intention {
        source_name: source_name.into(),
        destination_name: destination_name.into(),
        action: if p.switch("deny") == Some(true) { "deny" } else { "allow" }.into(),
        meta: p.many("meta").into_iter().map(pair).collect(),
        ..Intention::default()
    }])
}

async fn create(p: &Parsed, client: &Client) -> ExitCode {
    if p.switch("allow") == Some(true) && p.switch("deny") == Some(true) {
        return output::fail("Only one of -allow or -deny may be specified.");
    }
    let rules = match wanted(p) {
        Ok(rules) => rules,
        Err(e) => return output::fail(&format!("Error: {e}")),
    };
    for rule in rules {
        let old = match p.switch("replace") {
            Some(true) => find(p, client, &[&rule.source_name, &rule.destination_name]).await,
            _ => Ok(None),
        };
        let (method, path) = match old {
            Ok(Some(old)) => (Method::PUT, format!("{PATH}/{}", escape(&old.id))),
            Ok(None) => (Method::POST, PATH.to_owned()),
            Err(e) => return output::fail(&e),
        };
        let is_new = method == Method::POST;
        let body = serde_json::to_vec(&rule).unwrap_or_default().into();
        let path = with_query(&path, p, &[]);
        if let Err(e) = client.send_body(method, &path, body, CHANGE_TIMEOUT).await {
            return output::fail(&format!("Error creating intention {:?}: {e}", rule.line()));
        }
        if is_new {
            output::print(&format!("Created: {}\n", rule.line()));
        }
    }
    ExitCode::SUCCESS
}

/// The intention with an ID, or with two names. `None`: there is none with these names.
async fn find(p: &Parsed, client: &Client, operands: &[&str]) -> Result<Option<Intention>, String> {
    match operands {
        [id] => {
            let found =
                get_raw(client, &with_query(&format!("{PATH}/{}", escape(id)), p, &[])).await;
            found.map(Some).map_err(|e| format!("Error reading the intention: {e}"))
        }
        [source, destination] => {
            let names = [("source", Some(*source)), ("destination", Some(*destination))];
            match get_raw(client, &with_query(&format!("{PATH}/exact"), p, &names)).await {
                Ok(found) => Ok(Some(found)),
                Err(HttpError::Status { code: 404, .. }) => Ok(None),
                Err(e) => Err(format!("Error reading the intention: {e}")),
            }
        }
        _ => Err("Error: command requires exactly 1 or 2 arguments".into()),
    }
}

/// The same, or an error that says which one is missing.
async fn needed(p: &Parsed, client: &Client) -> Result<Intention, String> {
    let operands = &p.operands()[..];
    let none = || {
        let (source, destination) = (operands[0], operands[1]);
        format!(
            "Error: Intention with source {source:?} and destination {destination:?} not found."
        )
    };
    find(p, client, operands).await?.ok_or_else(none)
}

async fn delete(p: &Parsed, client: &Client) -> ExitCode {
    let rule = match needed(p, client).await {
        Ok(rule) => rule,
        Err(e) => return output::fail(&e),
    };
    let path = with_query(&format!("{PATH}/{}", escape(&rule.id)), p, &[]);
    match client.send(Method::DELETE, &path, CHANGE_TIMEOUT).await {
        Ok(_) => output::print("Intention deleted.\n"),
        Err(e) => output::fail(&format!("Error deleting the intention: {e}")),
    }
}

async fn show(p: &Parsed, client: &Client) -> ExitCode {
    match needed(p, client).await {
        Ok(rule) => output::print(&details(&rule)),
        Err(e) => output::fail(&e),
    }
}

fn details(rule: &Intention) -> String {
    let time = rule.created_at.parse::<Timestamp>();
    let time = time.map(|time| time.strftime("%A, %d-%b-%y %H:%M:%S UTC").to_string());
    let row = |name: &str, value: &str| vec![format!("{name}:"), value.to_owned()];
    let mut rows = vec![
        row("Source", &rule.source_name),
        row("Destination", &rule.destination_name),
        row("Action", &rule.action),
        row("ID", &rule.id),
    ];
    if !rule.description.is_empty() {
        rows.push(row("Description", &rule.description));
    }
    rows.extend(rule.meta.iter().map(|(name, value)| row(&format!("Meta[{name}]"), value)));
    rows.push(row("Created At", &time.unwrap_or_default()));
    table(&rows)
}

async fn list(p: &Parsed, client: &Client) -> ExitCode {
    let all = match get::<Vec<Intention>>(client, &with_query(PATH, p, &[])).await {
        Ok(all) => all,
        Err(e) => return output::fail(&format!("Error reading the intentions: {e}")),
    };
    if all.is_empty() {
        eprintln!("There are no intentions.");
        return ExitCode::SUCCESS;
    }
    let head = ["ID", "Source", "Action", "Destination", "Precedence"].map(str::to_owned);
    let row = |rule: Intention| {
        let precedence = rule.precedence.to_string();
        vec![rule.id, rule.source_name, rule.action, rule.destination_name, precedence]
    };
    let rows: Vec<_> = std::iter::once(head.to_vec()).chain(all.into_iter().map(row)).collect();
    output::print(&table(&rows))
}

async fn matching(p: &Parsed, client: &Client) -> ExitCode {
    let operands = p.operands();
    let [name] = operands[..] else {
        return output::fail("Error: command requires exactly one argument: src or dst");
    };
    let by = match (p.switch("source"), p.switch("destination")) {
        (Some(true), Some(true)) => {
            return output::fail("Error: only one of -source or -destination may be specified");
        }
        (Some(true), _) => "source",
        _ => "destination",
    };
    let path = with_query(&format!("{PATH}/match"), p, &[("by", Some(by)), ("name", Some(name))]);
    match get_raw::<BTreeMap<String, Option<Vec<Intention>>>>(client, &path).await {
        Ok(mut found) => {
            let rules = found.remove(name).flatten().unwrap_or_default();
            output::print(&rules.iter().map(|rule| rule.line() + "\n").collect::<String>())
        }
        Err(e) => output::fail(&format!("Error matching the connection: {e}")),
    }
}
