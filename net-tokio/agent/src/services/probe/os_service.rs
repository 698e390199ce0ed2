//! Checks that ask the service manager of Windows.

use std::io;

use quorate_catalog::record::CheckStatus;
use quorate_host::{
    service::{ServiceState, state_of},
    thread::spawn_blocking,
};
use tokio::time::timeout_at;

use super::{ProbeContext, ProbeError, ProbeResult};

pub(super) async fn check(name: &str, context: ProbeContext<'_>) -> ProbeResult {
    let owned = name.to_owned();
    let state = match timeout_at(context.limit.end, spawn_blocking(move || state_of(&owned))).await
    {
        Ok(state) => state.map_err(io::Error::other).flatten(),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    let (status, state) = match state.map_err(|e| ProbeError::OsService(name.into(), e))? {
        ServiceState::Running => (CheckStatus::Passing, "running"),
        ServiceState::Changing => (CheckStatus::Warning, "starting or stopping"),
        ServiceState::Paused => (CheckStatus::Critical, "paused"),
        ServiceState::Stopped => (CheckStatus::Critical, "stopped"),
    };
    Ok((status, format!("The service {name} is {state}")))
}
