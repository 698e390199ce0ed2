//! `operator autopilot`: how servers replace each other.

use hyper::Method;
use serde_json::{Map, Value};

use super::{
    error::{CommandResult, Context as _},
    http::Client,
    request::{CHANGE_TIMEOUT, get_raw, with_query},
};
use crate::{cli::parse::Parsed, output, text::printable};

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

/// Prints the settings.
pub(super) async fn show(p: &Parsed, client: &Client) -> CommandResult {
    let path = with_query(CONFIGURATION, p, &[]);
    let answer = get_raw::<Map<String, Value>>(client, &path).await;
    let found = answer.context("Error querying Autopilot configuration")?;
    Ok(output::print(&lines(&found)))
}

fn lines(found: &Map<String, Value>) -> String {
    let line = |name: &&str| {
        let value = match found.get(*name) {
            // These are names, which can be empty.
            Some(Value::String(tag)) if name.ends_with("Tag") => format!("{tag:?}"),
            Some(Value::String(text)) => printable(text, &[]).into_owned(),
            other => other.map(Value::to_string).unwrap_or_default(),
        };
        format!("{name} = {value}\n")
    };
    NAMES.iter().map(line).collect()
}

/// Changes the settings that have a flag, unless somebody else changes them at the same time.
pub(super) async fn change(p: &Parsed, client: &Client) -> CommandResult {
    let path = with_query(CONFIGURATION, p, &[]);
    let answer = get_raw::<Map<String, Value>>(client, &path).await;
    let mut settings = answer.context("Error querying Autopilot configuration")?;
    if let Some(cleans_up) = p.switch("cleanup-dead-servers") {
        settings.insert("CleanupDeadServers".into(), cleans_up.into());
    }
    for (flag, name) in [("max-trailing-logs", "MaxTrailingLogs"), ("min-quorum", "MinQuorum")] {
        let Some(text) = p.one(flag) else { continue };
        let Ok(number) = text.parse::<u64>() else {
            return Err(format!("-{flag} must be a number, not '{text}'").into());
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
    let path = with_query(CONFIGURATION, p, &[("cas", Some(index.as_str()))]);
    let body = Value::Object(settings).to_string().into();
    let answer = client.send_body(Method::PUT, &path, body, CHANGE_TIMEOUT).await;
    match answer.context("Error setting Autopilot configuration")? {
        done if done.starts_with(b"true") => Ok(output::print("Configuration updated!\n")),
        _ => Err("Configuration could not be atomically updated, please try again".into()),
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
