//! Asks the agent which outages a command would cause, before the command changes anything.
//!
//! Operators need their commands most while the cluster is broken. So a check that fails, as with
//! an older agent, or that takes long, counts as one without warnings.

use std::time::Duration;

use net_tokio::http::responses::Change;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use super::{error::CommandResult, http::Client, request::ANONYMOUS};
use crate::cli::{confirm, parse::Parsed};

/// Longest time by which a check delays its command.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const PATH: &str = "/v1/quorate/impact";
/// The ID of the built-in policy that allows everything.
const GLOBAL_MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
/// The lists that show, apart from the KV store, whether a cluster is in use.
const LISTS: [(&str, &str); 5] = [
    ("intentions", "/v1/connect/intentions"),
    ("ACL tokens", "/v1/acl/tokens"),
    ("prepared queries", "/v1/query"),
    ("config entries", "/v1/config/service-defaults"),
    ("config entries", "/v1/config/proxy-defaults"),
];

/// Warns about the outages that `change` would cause. Fails if the user then declines.
pub(super) async fn confirm(p: &Parsed, client: &Client, change: Change) -> CommandResult<()> {
    // The routes for the agent's own services and tokens ignore `-datacenter`.
    let is_shared = matches!(change, Change::Intentions { .. } | Change::Acl(_));
    let path = if is_shared { p.with_query(PATH, &[]) } else { PATH.into() };
    let answer = timeout(CHECK_TIMEOUT, client.post(&path, serde_json::to_string(&change)?)).await;
    let Ok(Ok(body)) = answer else { return Ok(()) };
    let warnings: Vec<String> = serde_json::from_slice(&body).unwrap_or_default();
    Ok(confirm::outage(p, &warnings)?)
}

/// Gives `warning` if the KV store has any key. Fails if the user then declines.
pub(super) async fn confirm_if_keys(
    p: &Parsed,
    client: &Client,
    warning: &str,
) -> CommandResult<()> {
    if has_keys(p, client).await {
        confirm::outage(p, &[warning.into()])?;
    }
    Ok(())
}

/// Warns before a snapshot replaces the data of a cluster in use. Fails if the user then declines.
pub(super) async fn confirm_restore(p: &Parsed, client: &Client) -> CommandResult<()> {
    let Some(kind) = kind_in_use(p, client).await else { return Ok(()) };
    let warning = format!(
        "This cluster has {kind}. The restore replaces all keys, sessions, ACLs, intentions and \
         other data. To keep a copy, run 'quorate snapshot save' first."
    );
    Ok(confirm::outage(p, &[warning])?)
}

async fn has_keys(p: &Parsed, client: &Client) -> bool {
    let query = [("keys", Some("true")), ("separator", Some("/"))];
    let keys: Option<Vec<String>> = look(client, &p.with_query("/v1/kv/", &query)).await;
    keys.is_some_and(|keys| !keys.is_empty())
}

/// Names one kind of data that this cluster has, and that a new one would lack.
async fn kind_in_use(p: &Parsed, client: &Client) -> Option<&'static str> {
    if has_keys(p, client).await {
        return Some("keys");
    }
    for (kind, path) in LISTS {
        let records: Option<Vec<Value>> = look(client, &p.with_query(path, &[])).await;
        if !records.unwrap_or_default().iter().all(is_setup_token) {
            return Some(kind);
        }
    }
    None
}

/// Whether a record is the anonymous token, a management token, or a host's token. A host's policy
/// has the ID of its token.
fn is_setup_token(record: &Value) -> bool {
    let Some(id) = record["AccessorID"].as_str() else { return false };
    let policy = record["Policies"][0]["ID"].as_str();
    id == ANONYMOUS || policy == Some(GLOBAL_MANAGEMENT) || policy == Some(id)
}

/// Reads something for a check. `None` if that fails or takes long.
pub(super) async fn look<T: DeserializeOwned>(client: &Client, path: &str) -> Option<T> {
    let answer = timeout(CHECK_TIMEOUT, client.get_raw(path)).await;
    // The user has not asked for this list, and need not hear that ACLs have filtered it.
    client.take_filtered();
    answer.ok()?.ok()
}
