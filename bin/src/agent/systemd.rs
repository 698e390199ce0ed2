//! Tells systemd what the agent does, if a unit with `Type=notify` has started it.

use std::{
    ffi::OsStr,
    io,
    os::unix::net::{SocketAddr, UnixDatagram},
    pin::pin,
    time::Duration,
};

use quorate_host::process;
use sd_notify::NotifyState;
use tokio::time::{sleep, timeout};
use tracing::warn;

/// Time between two messages while the agent starts.
const STARTUP_NOTIFY_INTERVAL: Duration = Duration::from_secs(2);
/// Microseconds that each of them adds to the time that systemd allows for the start.
const MORE_TIME_USEC: u32 = 30_000_000;

/// Waits for the start of the agent. A server that reads a large store may need more time than
/// systemd allows.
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
        notify(&[NotifyState::Status(status), NotifyState::ExtendTimeoutUsec(MORE_TIME_USEC)]);
    }
}

/// Sends a change of state. Failures are logged.
pub(crate) fn notify(state: &[NotifyState<'_>]) {
    let Some(socket) = process::variable_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    let text: String = state.iter().map(|state| format!("{state}\n")).collect();
    let sent = address(&socket).and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&address)?;
        socket.send(text.as_bytes())
    });
    if let Err(e) = sent {
        warn!(error = %e, "cannot notify systemd: {e}");
    }
}

/// The address of a socket: a path, or a name in Linux's abstract namespace after `@`.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

/// Tells systemd regularly that the event loop runs, if the unit has `WatchdogSec`. Without that,
/// systemd would restart the agent.
pub(super) async fn feed_watchdog() {
    let Some(limit) = sd_notify::watchdog_enabled().filter(|limit| !limit.is_zero()) else {
        return;
    };
    loop {
        notify(&[NotifyState::Watchdog]);
        sleep(limit / 2).await;
    }
}
