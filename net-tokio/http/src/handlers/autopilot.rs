//! `/v1/operator/autopilot/health` and `state`: the health of the Raft servers.

use std::time::Duration;

use hyper::StatusCode;
use quorate_agent::{
    handle::AgentHandle,
    migration::{ConsulApi, token_for_consul},
    servers::ReadOptions,
};
use quorate_base::clock::timestamp;
use quorate_catalog::{
    topics::changed_at,
    view::{Member, Status, View},
};
use quorate_core::BUILD_TAG;
use serde_json::{Map, Value, json};
use store::{
    manage::ops::ReadAutopilot,
    replica::{Autopilot, Position, failure_tolerance},
    state::{Answer, Query, migration::Phase},
    text::duration::go_duration,
};

use crate::{
    call::Call,
    error::ApiError,
    handlers::{kv::reading, nodes::MetaJson},
    reply::Reply,
    state::ServerState,
};

/// The fields of a server that `autopilot/health` and `autopilot/state` have in common.
const SHARED_FIELDS: [&str; 9] = [
    "ID",
    "Name",
    "Address",
    "Version",
    "LastContact",
    "LastTerm",
    "LastIndex",
    "Healthy",
    "StableSince",
];

/// Returns whether all servers are healthy, and how many more voters may fail without losing the
/// quorum. `servers` has `(is_healthy, is_voter)` for each server.
fn summary(servers: &[(bool, bool)]) -> (bool, usize) {
    let voters = || servers.iter().filter(|(_, is_voter)| *is_voter);
    let healthy = voters().filter(|(is_healthy, _)| *is_healthy).count();
    let tolerance = failure_tolerance(healthy, voters().count());
    (servers.iter().all(|(is_healthy, _)| *is_healthy), tolerance)
}

/// Whether a server's log is in the leader's term, and at most `max_trailing_logs` entries behind.
fn keeps_up(wanted: &Autopilot, end: Position, leader: Position) -> bool {
    end.term == leader.term && end.index + wanted.max_trailing_logs >= leader.index
}

/// Reads the Autopilot configuration from the leader.
async fn wanted(handle: &AgentHandle, call: &Call<'_>) -> Autopilot {
    // An older leader does not know this operation, and always uses the defaults.
    let Ok(Ok(shown)) = handle.store().run(call.caller, ReadAutopilot {}).await else {
        return Autopilot::default();
    };
    Autopilot::parse(shown.to_string().as_bytes()).unwrap_or_default()
}

/// The health of Consul's servers during a live migration, when they still own the data.
async fn of_consul(server: &ServerState, call: &Call<'_>) -> Option<Value> {
    let bridge = &server.config.bridge.as_ref()?.consul;
    if matches!(bridge.phase(), Phase::NotStarted | Phase::Finished) {
        return None;
    }
    Some(Box::pin(ConsulApi::new(bridge, token_for_consul(server, call.caller)).health()).await)
}

/// `GET /v1/operator/autopilot/health`. As in Consul, the status is 429 if a server is not healthy.
pub(crate) async fn health(handle: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let health = examine(handle, call).await?;
    let status =
        if health["Healthy"] == true { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
    Ok(Reply { status, ..call.reply(&health) })
}

/// `GET /v1/operator/autopilot/state`: the facts of [`health`] in Consul's newer format, always
/// with status 200.
pub(crate) async fn state(handle: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let health = examine(handle, call).await?;
    let view = handle.view();
    let mut leader = "";
    let mut voters = Vec::new();
    let mut servers = Map::new();
    for server in health["Servers"].as_array().into_iter().flatten() {
        let id = server["ID"].as_str().unwrap_or_default();
        let mut status = "non-voter";
        if server["Voter"] == true {
            status = "voter";
            voters.push(id);
        }
        if server["Leader"] == true {
            status = "leader";
            leader = id;
        }
        let member = id.parse().ok().and_then(|id| view.by_id(id));
        let mut shown = json!({
            "NodeStatus": member.map_or("unknown", |m| m.status.as_str()),
            "ReadReplica": false,
            "Status": status,
            "Meta": member.map(MetaJson),
            "NodeType": "voter",
        });
        for field in SHARED_FIELDS {
            shown[field] = server[field].clone();
        }
        servers.insert(id.to_owned(), shown);
    }
    Ok(call.reply(&json!({
        "Healthy": health["Healthy"],
        "FailureTolerance": health["FailureTolerance"],
        // Always 0, because only Consul Enterprise computes this field.
        "OptimisticFailureTolerance": 0,
        "Servers": servers,
        "Leader": leader,
        "Voters": voters,
    })))
}

/// Returns the response body of [`health`]: the leader's verdict, and the end of each server's log.
/// A server that does not answer is never shown as healthy, because it may have stopped after the
/// verdict.
async fn examine(handle: &ServerState, call: &Call<'_>) -> Result<Value, ApiError> {
    let reading = ReadOptions { blocking: None, ..reading(call)? };
    let (_, answer, _) = handle.store().query(call.caller, Query::Servers, reading).await?;
    let Answer::Servers(all) = answer else {
        return Err(ApiError::internal("the leader did not list the servers"));
    };
    let consul = of_consul(handle, call).await;
    let view = handle.view();
    // A leader of version 0.7 or older publishes no verdict, so the answers have to stand for it.
    let limits = if view.verdict().is_none() { Some(wanted(handle, call).await) } else { None };
    let leader = view.lead().map(|(id, _)| id);
    let mut ends = Vec::with_capacity(all.len());
    for (_, server) in &all {
        let is_alive = view.by_id(server.node).is_some_and(|m| m.status == Status::Alive);
        ends.push(if is_alive { handle.store().log_end(server.node).await } else { None });
    }
    let of_leader = all.iter().zip(&ends).find(|((_, s), _)| leader == Some(s.node));
    let latest = of_leader.and_then(|(_, end)| *end).map(|(end, _)| end).unwrap_or_default();
    let servers = all.iter().zip(ends).map(|((_, s), end)| {
        let member = view.by_id(s.node);
        let text = |of: &dyn Fn(&Member) -> String| member.map(of).unwrap_or_default();
        let is_leader = leader == Some(s.node);
        let (last, time) = end.unwrap_or_default();
        let is_within_limits = limits.is_none_or(|limits| {
            time <= limits.last_contact_threshold && keeps_up(&limits, last, latest)
        });
        let is_healthy = view.server_fault(s.node).is_none() && end.is_some() && is_within_limits;
        let shown = json!({
            "ID": s.node.to_string(),
            "Name": text(&|m| m.record.name.to_string()),
            "Address": text(&|m| View::server_addr(m).map(|a| a.to_string()).unwrap_or_default()),
            "SerfStatus": member.map_or("none", |m| m.status.as_str()),
            "Version": text(&|m| m.record.tags.get(BUILD_TAG).unwrap_or_default().to_owned()),
            "Leader": is_leader,
            // How long the server took to answer. For the leader, it is 0 as in Consul.
            "LastContact": go_duration(if is_leader { Duration::ZERO } else { time }),
            "LastTerm": last.term,
            "LastIndex": last.index,
            "Healthy": is_healthy,
            "Voter": s.is_voter,
            "StableSince": timestamp(changed_at(member.map_or(0, |m| m.check_index)).as_secs()),
        });
        (shown, (is_healthy, s.is_voter))
    });
    let (servers, states): (Vec<_>, Vec<_>) = servers.unzip();
    let (is_healthy, tolerance) = summary(&states);
    let mut shown =
        json!({ "Healthy": is_healthy, "FailureTolerance": tolerance, "Servers": servers });
    if let Some(consul) = consul {
        let limit = consul["FailureTolerance"].as_u64().unwrap_or(0);
        shown["Healthy"] = (is_healthy && consul["Healthy"] == true).into();
        shown["FailureTolerance"] = limit.min(tolerance as u64).into();
        shown["Consul"] = consul;
    }
    Ok(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_down_or_behind_is_not_healthy() {
        assert_eq!(summary(&[(true, true)]), (true, 0));
        assert_eq!(summary(&[(true, true); 3]), (true, 1));
        assert_eq!(summary(&[(true, true), (true, true), (false, true)]), (false, 0));
        assert_eq!(summary(&[(true, true), (true, false)]), (true, 0));
        assert_eq!(go_duration(Duration::from_micros(1500)), "1.5ms");
        let at = |term, index| Position { term, index };
        let wanted = Autopilot { max_trailing_logs: 50, ..Autopilot::default() };
        assert!(keeps_up(&wanted, at(2, 100), at(2, 150)));
        assert!(!keeps_up(&wanted, at(2, 99), at(2, 150)));
        assert!(!keeps_up(&wanted, at(1, 100), at(2, 100)));
    }
}
