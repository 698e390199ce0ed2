//! Tells the service manager what the agent does: systemd with `Type=notify`, or that of Windows.

use std::{pin::pin, time::Duration};

use quorate_host::service::{self, NotifyState};
use tokio::time::{sleep, timeout};
use tracing::warn;

/// How often a starting agent asks systemd to extend its start timeout.
const STARTUP_NOTIFY_INTERVAL: Duration = Duration::from_secs(2);
/// The time by which each startup message extends systemd's start timeout.
const MORE_TIME: Duration = Duration::from_secs(30);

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
