//! Says on standard error that ACLs have hidden a part of a result, so that nobody takes it for
//! complete. Standard output and the exit code stay as they are in Consul.

use hyper::Method;
use serde_json::{Value, json};

use super::{http::Client, request::READ_TIMEOUT};
use crate::{
    cli::{parse::Parsed, table::Ask},
    output,
};

/// What a command has listed.
#[derive(Clone, Copy)]
pub(super) enum Listed<'a> {
    /// Nodes, services, or something about them.
    Catalog,
    /// The keys with this prefix.
    Keys(&'a str),
    Intentions,
}

const NOT_ALL: &str = "this token may not read all of them";

fn warn(verb: &str, why: &str) {
    output::note(&format!("ACLs {verb} entries: {why}. Set -token or CONSUL_HTTP_TOKEN.\n"));
}

/// Warns if the agent has said that it has filtered an answer. Returns whether it has.
fn warn_if_filtered(client: &Client) -> bool {
    let is_filtered = client.take_filtered();
    if is_filtered {
        warn("hide", NOT_ALL);
    }
    is_filtered
}

/// The same at the end of each command.
pub(super) fn warn_at_exit(ask: Ask, p: &Parsed, client: &Client) {
    let is_silent = match ask {
        // They have words of their own.
        Ask::ForceLeave | Ask::Migrate(_) | Ask::RaftRecover | Ask::Suggest | Ask::Why => true,
        Ask::Watch => !p.operands().is_empty(),
        // They only look something up in a list.
        Ask::Envoy | Ask::KvDelete | Ask::Lock | Ask::Rtt => true,
        _ => false,
    };
    if !is_silent {
        warn_if_filtered(client);
    }
}

/// The same at once, and also without a token. The agent does not tell such a caller that there is
/// more, so this takes another request. Returns whether it has warned.
pub(super) async fn warn_if_hidden(p: &Parsed, client: &Client, listed: Listed<'_>) -> bool {
    let (resource, name) = match listed {
        Listed::Catalog => return warn_about_catalog(p, client).await,
        Listed::Keys(prefix) => ("key", prefix),
        Listed::Intentions => ("intention", ""),
    };
    if warn_if_filtered(client) {
        return true;
    } else if !client.token().is_empty() {
        return false;
    }
    let path = p.with_query("/v1/quorate/permissions", &[]);
    let wanted = json!([{"Resource": resource, "Access": "read", "Name": name}]).to_string();
    let answer = client.exchange(Method::POST, &path, wanted.into(), READ_TIMEOUT).await;
    let is_denied = answer.is_ok_and(|(_, body)| body.trim_ascii() == b"[false]");
    if is_denied {
        warn("may hide", NOT_ALL);
    }
    is_denied
}

async fn warn_about_catalog(p: &Parsed, client: &Client) -> bool {
    let path = p.with_query("/v1/quorate/problems", &[]);
    let all: Vec<Value> = client.get(&path).await.unwrap_or_default();
    let hidden = all.iter().find(|problem| problem["Kind"] == "hidden");
    let Some(seen) = hidden.and_then(|problem| problem["Reasons"][0]["Text"].as_str()) else {
        return warn_if_filtered(client);
    };
    // One note is enough.
    client.take_filtered();
    warn("hide", seen);
    true
}
