//! Tells the service manager what the agent does: systemd with `Type=notify`, or that of Windows.

use std::{pin::pin, time::Duration};

use net_tokio::handle::AgentHandle;
use quorate_host::service::{self, NotifyState};
use tokio::time::{sleep, timeout};
use tracing::warn;

/// How often a starting agent asks systemd to extend its start timeout.
const STARTUP_NOTIFY_INTERVAL: Duration = Duration::from_secs(2);
/// The time by which each startup message extends systemd's start timeout.
const MORE_TIME: Duration = Duration::from_secs(30);
/// How long an agent looks for its cluster before it reports that it is ready anyway.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);
const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reports that the agent is ready once it can answer lookups, from its cluster or from its saved
/// catalog. Services that start after the agent may look up a name only once, and exit if that
/// fails. An agent without its cluster delays them for at most [`CLUSTER_TIMEOUT`].
pub(super) async fn report_ready(agent: AgentHandle) {
    let can_answer = || {
        let has_acls = !agent.access().is_controlled() || agent.access().has_copy();
        has_acls && agent.is_complete(&agent.view())
    };
    let waiting = async {
        while !can_answer() {
            sleep(CLUSTER_POLL_INTERVAL).await;
        }
    };
    let _ = starting(timeout(CLUSTER_TIMEOUT, waiting)).await;
    notify(&[NotifyState::Ready]);
}

/// Waits for the start of the agent, and keeps extending systemd's start timeout, because a server
/// that reads a large store may need longer.
pub(super) async fn starting<T>(start: impl Future<Output = T>) -> T {
    let mut start = pin!(start);
    let mut status = "";
    loop {
        if let Ok(started) = timeout(STARTUP_NOTIFY_INTERVAL, &mut start).await {
            if !status.is_empty() {
                notify(&[NotifyState::Status("running")]);
            }
            return started;
        }
        status = "starting";
        notify(&[NotifyState::Status(status), NotifyState::ExtendTimeout(MORE_TIME)]);
    }
}

/// Tells the service manager that the agent is ready, reloading or stopping, for example. Failures
/// are logged.
pub(crate) fn notify(state: &[NotifyState<'_>]) {
    if let Err(e) = service::notify(state) {
        warn!(error = %e, "cannot notify systemd: {e}");
    }
}

/// Tells systemd regularly that the event loop runs, if the unit has `WatchdogSec`. Without that,
/// systemd would restart the agent.
pub(super) async fn feed_watchdog() {
    let Some(limit) = service::watchdog_timeout() else { return };
    loop {
        notify(&[NotifyState::Watchdog]);
        sleep(limit / 2).await;
    }
}
