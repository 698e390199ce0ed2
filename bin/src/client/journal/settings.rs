//! `operator journal` and `history -purge`: what the journal keeps of old values.

use serde_json::json;
use store::journal::Settings;

use super::entries::{self, PATH};
use crate::{
    cli::{confirm, parse::Parsed},
    client::{
        error::{CommandResult, Context as _, refuse},
        http::Client,
    },
    output, text,
};

const READ_FAILED: &str = "Error reading the journal's settings";

/// Warnings about secrets that the journal would keep if `new` replaced the excluded prefixes.
fn exposures(old: &[String], new: &[&str]) -> Vec<String> {
    let dropped = old.iter().filter(|old| !new.iter().any(|new| old.starts_with(*new)));
    let dropped =
        dropped.map(|old| format!("-exclude replaces the list, so '{old}' is no longer excluded."));
    let rooted = new.iter().filter(|new| new.starts_with('/'));
    let rooted = rooted.map(|new| format!("'{new}' excludes only keys that begin with a slash."));
    dropped.chain(rooted).collect()
}

/// Changes the settings that the flags name, and prints all of them.
pub(in crate::client) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let path = p.with_query(&format!("{PATH}/settings"), &[]);
    let mut update = json!({});
    if let Some(keeps) = p.switch("keep-values") {
        update["KeepValues"] = keeps.into();
    }
    let mut warnings = Vec::new();
    let excluded = p.many("exclude");
    if !excluded.is_empty() {
        let new: Vec<&str> = excluded.into_iter().filter(|p| !p.is_empty()).collect();
        let old: Settings = client.get_raw(&path).await.context(READ_FAILED)?;
        warnings.extend(exposures(&old.excluded_prefixes, &new));
        update["ExcludedPrefixes"] = json!(new);
    }
    if let Some(size) = p.one("kv-mib") {
        let mib = size.parse::<u32>().context("Invalid number in -kv-mib")?;
        update["KVBytes"] = (u64::from(mib) << 20).into();
    }
    if p.switch("keep-values") == Some(false) {
        let warning = "This purges all old values, so no earlier change can be undone.";
        warnings.push(warning.to_owned());
    }
    confirm::outage(p, &warnings)?;
    let settings: Settings = if update == json!({}) {
        client.get_raw(&path).await.context(READ_FAILED)?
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
    // A typo must not look like success. The purge comes first, because a token may purge changes
    // that it cannot read.
    let search = [selected[0], selected[1], selected[2], ("limit", Some("1"))];
    let found = entries::read(p, client, &search).await;
    if found.is_ok_and(|page| page.entries.is_empty() && !page.more) {
        return refuse(
            "Error: the purge matched no change that this token may read; check the name or \
             number with 'quorate history'",
        );
    }
    Ok(output::print(
        "The old values are purged from the journal. Snapshots may still have them.\n",
    ))
}
