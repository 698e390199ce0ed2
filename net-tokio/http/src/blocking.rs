//! Blocking queries: waits until a topic changes.

use std::time::Duration;

use quorate_agent::handle::AgentHandle;
use quorate_catalog::{
    topics::Topic,
    view::{Status, View},
};
use quorate_host::random;

use crate::{
    error::ApiError,
    query::{JITTER_DIVISOR, Query},
};

/// The datacenters that may answer if no instance here is healthy.
pub(super) const FALLBACK_PARAMETER: &str = "fallback_datacenters";
/// A query waits no longer than this for a change here if another datacenter may answer it.
const MAX_FALLBACK_WAIT: Duration = Duration::from_secs(5);

/// Returns the index of the last change of a topic. If the query blocks, this waits for a
/// change first. Get the data afterwards: it is then at least as new as the index.
pub(super) async fn wait_for_change(
    handle: &AgentHandle,
    query: &Query,
    topic: &Topic,
) -> Result<u64, ApiError> {
    let changes = handle.changes();
    if let Some((index, wait)) = query.blocking()? {
        let wait = if query.has(FALLBACK_PARAMETER) { wait.min(MAX_FALLBACK_WAIT) } else { wait };
        changes.wait(topic, index, wait + jitter(wait)).await;
    }
    Ok(changes.index(topic))
}

/// Fails if this agent has left. The services of its host are gone then, though they will be back
/// if it is only restarted.
pub(super) fn check_member(view: &View) -> Result<(), ApiError> {
    let has_left = view.local().is_some_and(|m| m.status == Status::Left);
    if has_left { Err(ApiError::Stopped) } else { Ok(()) }
}

/// A random extra time of up to 1/16, so that clients do not all return at the same moment.
pub(super) fn jitter(wait: Duration) -> Duration {
    // Without random data there is no jitter, which does no harm.
    let random = random::u32().unwrap_or(0);
    (wait / JITTER_DIVISOR).mul_f64(f64::from(random) / f64::from(u32::MAX))
}
