//! How servers replace each other, as an operator wants it.

use serde_json::json;

use super::request::{Manage, Managed, Planned, answer, done};
use crate::{
    encoding::to_json,
    replica::Autopilot,
    state::{Key, State, put, set},
    text::duration::go_duration,
};

pub(super) fn read(state: &State) -> Planned {
    let (now, entry) = (Autopilot::of(state), state.own().get(Autopilot::KEY));
    answer(&json!({
        "CleanupDeadServers": now.cleanup_dead_servers,
        "LastContactThreshold": go_duration(now.last_contact_threshold),
        "MaxTrailingLogs": now.max_trailing_logs,
        "MinQuorum": now.min_quorum,
        "ServerStabilizationTime": go_duration(now.server_stabilization_time),
        "RedundancyZoneTag": "",
        "DisableUpgradeMigration": false,
        "UpgradeVersionTag": "",
        "CreateIndex": entry.map_or(0, |e| e.create_index),
        "ModifyIndex": entry.map_or(0, |e| e.modify_index),
    }))
}

pub(super) fn write(state: &State, request: &Manage) -> Planned {
    let new = Autopilot::parse(&request.body)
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
