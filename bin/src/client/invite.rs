//! `invite`: creates, lists and revokes invitations.

use serde_json::{Value, json};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{self, escape, table},
};

const PATH: &str = "/v1/quorate/invitation";

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let wrong = |what: &str| p.wrong_usage(what);
    let format = p.one("format").unwrap_or("pretty");
    let has_terms = p.switch("server").is_some()
        || ["uses", "ttl", "service", "address", "datacenter"]
            .iter()
            .any(|flag| !p.many(flag).is_empty());
    let done = match (p.is_on("list"), p.one("revoke"), format) {
        (false, None, "pretty" | "json" | "token") => {
            create(client, &terms(p).or_else(|e| p.wrong_usage(&e.to_string()))?, format).await
        }
        (true, None, "pretty" | "json") if !has_terms => list(client, format).await,
        (false, Some(id), "pretty") if !has_terms && !id.is_empty() => {
            let revoked = client.delete(&format!("{PATH}/{}", escape(id))).await;
            revoked.map(|_| format!("Revoked invitation {id}. Hosts that have joined stay.\n"))
        }
        (false, None, _) => return wrong("-format must be pretty, json or token."),
        _ => return wrong("-revoke takes an ID and no other flag, and -list only -format=json."),
    };
    match done {
        Ok(text) => Ok(output::print(&text)),
        Err(e @ HttpError::Status { code: 403, .. }) => {
            refuse(format!("Error: {e}; run this command with sudo on a server"))
        }
        Err(e) => refuse(format!("Error: {e}")),
    }
}

fn terms(p: &Parsed) -> CommandResult<Value> {
    let uses = match p.one("uses").unwrap_or("1") {
        "unlimited" => Ok(-1),
        count => count.parse::<u32>().map(i64::from),
    };
    let ttl = p.one("ttl").map(text::duration).transpose().context("-ttl")?;
    let mut terms = json!({
        "Server": p.is_on("server"),
        "Uses": uses.map_err(|_| "-uses must be a number, or unlimited.")?,
        "TTL": ttl.map(|ttl| format!("{}ms", ttl.as_millis())),
        "Services": p.many("service"),
        "Addresses": p.many("address"),
    });
    if let Some(name) = p.one("datacenter") {
        terms["Datacenter"] = json!(name);
    }
    Ok(terms)
}

/// The ID, role, status, uses left, expiry and services.
fn row(invitation: &Value) -> [String; 6] {
    let text = |field: &str| invitation[field].as_str().unwrap_or_default().to_owned();
    let role = match invitation["Datacenter"].as_str() {
        Some(name) => format!("datacenter {name}"),
        None if invitation["Server"] == true => "server".into(),
        None => "client".into(),
    };
    let uses = invitation["UsesLeft"].as_u64().map_or("unlimited".into(), |n| n.to_string());
    let named = invitation["Services"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let services = Some(named.collect::<Vec<_>>().join(",")).filter(|all| !all.is_empty());
    let services = services.unwrap_or("all".into());
    [text("ID"), role, text("Status"), uses, text("ExpirationTime"), services]
}

async fn create(client: &Client, terms: &Value, format: &str) -> Result<String, HttpError> {
    let new: Value = serde_json::from_slice(&client.put(PATH, terms.to_string()).await?)?;
    if terms["Datacenter"].is_string() && new["Datacenter"].is_null() {
        // Version 0.7 ignores the field, and nobody will see the token of its invitation for hosts.
        let body = "a server is too old to invite a datacenter; upgrade it".into();
        return Err(HttpError::Status { code: 501, body });
    }
    let ([id, role, _, uses, expiry, _], token) = (row(&new), new["Token"].as_str().unwrap_or(""));
    let (plural, each) = if uses == "1" { ("", "the") } else { ("s", "each") };
    Ok(match format {
        "json" => format!("{new:#}\n"),
        "token" => format!("{token}\n"),
        _ if new["Datacenter"].is_string() => format!(
            "Invitation {id} admits the {role} until {expiry}.\nKeep it secret, because it gives \
             all global tokens. Run this on the first server there:\n\n  \
             sudo quorate join {token}\n"
        ),
        _ => format!(
            "Invitation {id} admits {uses} {role}{plural} until {expiry}.\nKeep it secret. Run \
             this on {each} new host:\n\n  sudo quorate join {token}\n"
        ),
    })
}

async fn list(client: &Client, format: &str) -> Result<String, HttpError> {
    let all: Vec<Value> = client.get("/v1/quorate/invitations").await?;
    if format == "json" {
        return Ok(format!("{:#}\n", json!(all)));
    }
    let head = ["ID", "Role", "Status", "Uses left", "Expires", "Services"].map(String::from);
    Ok(table(&[head].into_iter().chain(all.iter().map(row)).map(Vec::from).collect::<Vec<_>>()))
}
