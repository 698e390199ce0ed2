//! Asks the agent which outages a command would cause, before the command changes anything.
//!
//! Operators need their commands most while the cluster is broken. So a check that fails, as with
//! an older agent, or that takes long, counts as one without warnings.

use std::time::Duration;

use net_tokio::http::responses::Change;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::{error::CommandResult, http::Client};
use crate::cli::{confirm, parse::Parsed};

/// Longest time by which a check delays its command.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
const PATH: &str = "/v1/quorate/impact";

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
    let query = [("keys", Some("true")), ("separator", Some("/"))];
    let keys: Option<Vec<String>> = look(client, &p.with_query("/v1/kv/", &query)).await;
    if keys.is_some_and(|keys| !keys.is_empty()) {
        confirm::outage(p, &[warning.into()])?;
    }
    Ok(())
}

/// Reads something for a check. `None` if that fails or takes long.
pub(super) async fn look<T: DeserializeOwned>(client: &Client, path: &str) -> Option<T> {
    let answer = timeout(CHECK_TIMEOUT, client.get_raw(path)).await;
    // The user has not asked for this list, and need not hear that ACLs have filtered it.
    client.take_filtered();
    answer.ok()?.ok()
}
