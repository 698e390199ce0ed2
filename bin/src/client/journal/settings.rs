//! `operator journal` and `history -purge`: what the journal keeps of old values.

use serde_json::json;
use store::journal::Settings;

use super::entries::PATH;
use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        error::{CommandResult, Context as _},
        http::Client,
    },
    output, text,
};

/// Changes the settings that the flags name, and prints all of them.
pub(in crate::client) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let path = p.with_query(&format!("{PATH}/settings"), &[]);
    let mut update = json!({});
    if let Some(keeps) = p.switch("keep-values") {
        update["KeepValues"] = keeps.into();
    }
    let excluded = p.many("exclude");
    if !excluded.is_empty() {
        update["ExcludedPrefixes"] = excluded.into_iter().filter(|p| !p.is_empty()).collect();
    }
    if let Some(size) = p.one("kv-mib") {
        let mib = size.parse::<u32>().context("Invalid number in -kv-mib")?;
        update["KVBytes"] = (u64::from(mib) << 20).into();
    }
    if p.switch("keep-values") == Some(false) {
        let warning = "This purges all old values, so no earlier change can be undone.";
        confirm::outage(p, &[warning.into()])?;
    }
    let settings: Settings = if update == json!({}) {
        client.get_raw(&path).await.context("Error reading the journal's settings")?
    } else {
        let body = client.put(&path, update.to_string()).await;
        serde_json::from_slice(&body.context("Error changing the journal's settings")?)?
    };
    Ok(output::print(&text::lines([
        format!("KeepValues = {}", settings.keep_values),
        format!("ExcludedPrefixes = {:?}", settings.excluded_prefixes),
        format!("KVBytes = {}", settings.kv_bytes),
    ])))
}

/// `history -purge`.
pub(in crate::client) async fn purge(p: &Parsed, client: &Client) -> CommandResult {
    let selected = ["key", "prefix", "id"].map(|name| (name, p.given(name)));
    if selected.iter().filter(|(_, value)| value.is_some()).count() != 1 {
        return p.wrong_usage("-purge needs one of -key, -prefix and -id.");
    }
    let path = p.with_query(&format!("{PATH}/values"), &selected);
    client.delete(&path).await.context("Error purging the values")?;
    Ok(output::print(
        "The old values are purged from the journal. Snapshots may still have them.\n",
    ))
}
