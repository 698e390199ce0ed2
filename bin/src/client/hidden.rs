//! Says on standard error that ACLs have hidden a part of a result, so that nobody takes it for
//! complete. Standard output and the exit code stay as they are in Consul.

use hyper::Method;
use serde_json::{Value, json};
use store::access::NOBODY;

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

/// Warns if the agent has marked a response as filtered by ACLs. Returns whether it has warned.
fn warn_if_filtered(client: &Client) -> bool {
    let is_filtered = client.take_filtered();
    if is_filtered {
        warn("hide", NOT_ALL);
    }
    is_filtered
}

/// Warns at the end of a command if ACLs have filtered one of its answers.
pub(super) fn warn_at_exit(ask: Ask, p: &Parsed, client: &Client) {
    let is_silent = match ask {
        // These commands have their own messages about filtered answers.
        Ask::ForceLeave | Ask::Migrate(_) | Ask::RaftRecover | Ask::Suggest | Ask::Why => true,
        Ask::Watch => !p.operands().is_empty(),
        // These commands read a list only to look something up, and do not print it.
        Ask::Envoy | Ask::KvDelete | Ask::Lock | Ask::Rtt => true,
        _ => false,
    };
    if !is_silent {
        warn_if_filtered(client);
    }
}

/// Warns now if ACLs have hidden a part of a list, and returns whether it has warned. The agent
/// does not mark filtered answers for a caller without a token, so this may take another request.
pub(super) async fn warn_if_hidden(p: &Parsed, client: &Client, listed: Listed<'_>) -> bool {
    let (resource, name) = match listed {
        Listed::Catalog => return warn_about_catalog(p, client).await,
        Listed::Keys(prefix) => ("key", prefix),
        Listed::Intentions => ("intention", ""),
    };
    if warn_if_filtered(client) {
        return true;
    } else if !["", NOBODY].contains(&client.token()) {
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

/// Warns a reader of the whole journal whose token misses keys or access control. The journal does
/// not mark what it hides, so a collector would otherwise store an incomplete record unnoticed.
pub(super) async fn warn_about_journal(p: &Parsed, client: &Client) {
    if ["key", "prefix", "kind", "id"].iter().any(|filter| p.one(filter).is_some()) {
        return;
    }
    let path = p.with_query("/v1/quorate/permissions", &[]);
    let wanted =
        json!([{"Resource": "key", "Access": "read"}, {"Resource": "acl", "Access": "read"}]);
    let answer =
        client.exchange(Method::POST, &path, wanted.to_string().into(), READ_TIMEOUT).await;
    let granted = answer.ok().and_then(|(_, body)| serde_json::from_slice::<[bool; 2]>(&body).ok());
    let hidden = match granted {
        Some([false, false]) => "all keys, nor ACLs",
        Some([false, true]) => "all keys",
        Some([true, false]) => "ACLs",
        Some([true, true]) | None => return,
    };
    warn("may hide", &format!("this token may not read the changes of {hidden}"));
}

async fn warn_about_catalog(p: &Parsed, client: &Client) -> bool {
    let path = p.with_query("/v1/quorate/problems", &[]);
    let all: Vec<Value> = client.get(&path).await.unwrap_or_default();
    let hidden = all.iter().find(|problem| problem["Kind"] == "hidden");
    let Some(seen) = hidden.and_then(|problem| problem["Reasons"][0]["Text"].as_str()) else {
        return warn_if_filtered(client);
    };
    // Reset the client's "filtered" flag, so that `warn_at_exit` does not warn a second time.
    client.take_filtered();
    warn("hide", seen);
    true
}
