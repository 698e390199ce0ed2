//! `operator autopilot`: shows the health of the servers, and shows or changes Autopilot's
//! settings.

use serde_json::{Map, Value};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::Client,
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{self, printable},
};

const CONFIGURATION: &str = "/v1/operator/autopilot/configuration";

/// The settings in the order in which they are printed.
const NAMES: [&str; 8] = [
    "CleanupDeadServers",
    "LastContactThreshold",
    "MaxTrailingLogs",
    "MinQuorum",
    "ServerStabilizationTime",
    "RedundancyZoneTag",
    "DisableUpgradeMigration",
    "UpgradeVersionTag",
];

/// The fields that `operator autopilot state` prints for each server.
const SERVER_LABELS: [&str; 10] = [
    "Name",
    "Address",
    "Version",
    "Status",
    "Node Type",
    "Node Status",
    "Healthy",
    "Last Contact",
    "Last Term",
    "Last Index",
];

async fn settings(p: &Parsed, client: &Client) -> CommandResult<Map<String, Value>> {
    let answer = client.get_raw(&p.with_query(CONFIGURATION, &[])).await;
    answer.context("Error querying Autopilot configuration")
}

/// Prints the settings.
pub(super) async fn show(p: &Parsed, client: &Client) -> CommandResult {
    Ok(output::print(&lines(&settings(p, client).await?)))
}

fn lines(found: &Map<String, Value>) -> String {
    let line = |name: &&str| {
        let value = match found.get(*name) {
            // Tag names are quoted, so that an empty one is visible.
            Some(Value::String(tag)) if name.ends_with("Tag") => format!("{tag:?}"),
            Some(Value::String(text)) => printable(text, &[]).into_owned(),
            other => other.map(Value::to_string).unwrap_or_default(),
        };
        format!("{name} = {value}\n")
    };
    NAMES.iter().map(line).collect()
}

/// Prints the health and the role of each server.
pub(super) async fn state(p: &Parsed, client: &Client) -> CommandResult {
    let is_json = p.wants_json()?;
    let answer = client.get::<Value>(&p.with_query("/v1/operator/autopilot/state", &[])).await;
    let state = answer.context("Error querying Autopilot state")?;
    Ok(output::print(&if is_json { format!("{state:#}\n") } else { state_lines(&state) }))
}

fn state_lines(state: &Value) -> String {
    // The JSON key is the label without spaces: "Last Term" shows `LastTerm`.
    let line = |of: &Value, label: &str, width: usize| {
        let value = match &of[label.replace(' ', "")] {
            Value::String(text) => text.clone(),
            Value::Null => "0".into(),
            other => other.to_string(),
        };
        format!("{:width$}{value}", format!("{label}:"))
    };
    let labels = ["Healthy", "Failure Tolerance", "Optimistic Failure Tolerance", "Leader"];
    let mut lines = labels.map(|label| line(state, label, 30)).to_vec();
    lines.push("Voters:".into());
    let voters = state["Voters"].as_array().into_iter().flatten().filter_map(Value::as_str);
    lines.extend(voters.map(|id| format!("   {id}")));
    lines.push("Servers:".into());
    for (id, server) in state["Servers"].as_object().into_iter().flatten() {
        lines.push(format!("   {id}"));
        lines.extend(SERVER_LABELS.map(|label| format!("      {}", line(server, label, 17))));
        if let Some(meta) = server["Meta"].as_object().filter(|meta| !meta.is_empty()) {
            lines.push("      Meta".into());
            lines.extend(meta.iter().map(|(key, value)| format!("         {key:?}: {value}")));
        }
    }
    text::lines(lines)
}

/// Changes the Autopilot settings that the flags name. It uses check-and-set, so a concurrent
/// change makes it fail.
pub(super) async fn change(p: &Parsed, client: &Client) -> CommandResult {
    let mut settings = settings(p, client).await?;
    if let Some(cleans_up) = p.switch("cleanup-dead-servers") {
        settings.insert("CleanupDeadServers".into(), cleans_up.into());
    }
    for (flag, name) in [("max-trailing-logs", "MaxTrailingLogs"), ("min-quorum", "MinQuorum")] {
        let Some(text) = p.one(flag) else { continue };
        let Ok(number) = text.parse::<u64>() else {
            return refuse(format!("-{flag} must be a number, not '{text}'"));
        };
        settings.insert(name.into(), number.into());
    }
    for (flag, name) in [
        ("last-contact-threshold", "LastContactThreshold"),
        ("server-stabilization-time", "ServerStabilizationTime"),
    ] {
        if let Some(text) = p.one(flag) {
            settings.insert(name.into(), text.into());
        }
    }
    let index = settings.get("ModifyIndex").map(Value::to_string).unwrap_or_default();
    let path = p.with_query(CONFIGURATION, &[("cas", Some(index.as_str()))]);
    let answer = client.put(&path, Value::Object(settings).to_string()).await;
    match answer.context("Error setting Autopilot configuration")? {
        done if done.starts_with(b"true") => Ok(output::print("Configuration updated!\n")),
        _ => refuse("Configuration could not be atomically updated, please try again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_printed_as_consul_does() {
        let found = r#"{"CleanupDeadServers": true, "LastContactThreshold": "200ms",
            "MaxTrailingLogs": 250, "MinQuorum": 0, "ServerStabilizationTime": "10s",
            "RedundancyZoneTag": "", "DisableUpgradeMigration": false, "UpgradeVersionTag": "",
            "CreateIndex": 4, "ModifyIndex": 4}"#;
        let want = "CleanupDeadServers = true\nLastContactThreshold = 200ms\n\
                    MaxTrailingLogs = 250\nMinQuorum = 0\nServerStabilizationTime = 10s\n\
                    RedundancyZoneTag = \"\"\nDisableUpgradeMigration = false\n\
                    UpgradeVersionTag = \"\"\n";
        assert_eq!(lines(&serde_json::from_str(found).unwrap()), want);
    }
}
