//! Reads and writes the Autopilot configuration (`/v1/operator/autopilot/configuration`).

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::request::{Manage, Managed, Planned, answer, done};
use crate::{
    encoding::to_json,
    replica::Autopilot,
    state::{Key, State, content, put, set},
    text::{duration::go_duration, reader},
};

const MAX_TAG_BYTES: usize = 255;

/// The stored Autopilot configuration. Only Consul Enterprise acts on the last three settings, but
/// the community edition stores them too, and Terraform expects to read them back.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    #[serde(flatten)]
    settings: Autopilot,
    #[serde(skip_serializing_if = "String::is_empty")]
    redundancy_zone_tag: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disable_upgrade_migration: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    upgrade_version_tag: String,
}

fn parse(body: &[u8]) -> Result<Stored, String> {
    let mut new = Stored { settings: Autopilot::parse(body)?, ..Stored::default() };
    reader::each(reader::object(body)?, |name, field| match name {
        "redundancyzonetag" => field.read_into(&mut new.redundancy_zone_tag),
        "disableupgrademigration" => field.read_into(&mut new.disable_upgrade_migration),
        "upgradeversiontag" => field.read_into(&mut new.upgrade_version_tag),
        _ => Ok(true),
    })?;
    // Keep the record small, because the leader parses it often. A tag only has to name a key of
    // node metadata.
    if new.redundancy_zone_tag.len().max(new.upgrade_version_tag.len()) > MAX_TAG_BYTES {
        return Err(format!("a tag has more than {MAX_TAG_BYTES} bytes"));
    }
    Ok(new)
}

pub(super) fn read(state: &State) -> Planned {
    let entry = state.own().get(Autopilot::KEY);
    let stored: Stored = entry.map(content).unwrap_or_default();
    let now = stored.settings;
    answer(&json!({
        "CleanupDeadServers": now.cleanup_dead_servers,
        "LastContactThreshold": go_duration(now.last_contact_threshold),
        "MaxTrailingLogs": now.max_trailing_logs,
        "MinQuorum": now.min_quorum,
        "ServerStabilizationTime": go_duration(now.server_stabilization_time),
        "RedundancyZoneTag": stored.redundancy_zone_tag,
        "DisableUpgradeMigration": stored.disable_upgrade_migration,
        "UpgradeVersionTag": stored.upgrade_version_tag,
        "CreateIndex": entry.map_or(0, |e| e.create_index),
        "ModifyIndex": entry.map_or(0, |e| e.modify_index),
    }))
}

pub(super) fn write(state: &State, request: &Manage) -> Planned {
    let new = parse(&request.body)
        .map_err(|e| Managed::wrong(format!("Error parsing autopilot config: {e}")))?;
    let key = Key::from(Autopilot::KEY);
    let Some(text) = request.parameter("cas") else { return done(vec![set(key, to_json(&new))]) };
    let wrong = |_| Managed::wrong(format!("Error parsing cas value: '{text}' is not a number"));
    let known = state.own().get(&key);
    if text.parse::<u64>().map_err(wrong)? != known.map_or(0, |entry| entry.modify_index) {
        return answer(&false.into());
    }
    done(vec![put(key, &new, known)])
}
