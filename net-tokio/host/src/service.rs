//! Integration with systemd and the Windows service control manager.

use std::{io, time::Duration};

use crate::{process::variable, simulated::require_os, sys};
pub use crate::{
    sys::{SYSLOG_SOCKET, install_commands, run_service as run, service_state as state_of},
    types::{NotifyState, ServiceState},
};

/// Reports a change of state, if a service manager has started this process.
pub fn notify(states: &[NotifyState<'_>]) -> io::Result<()> {
    require_os().map_or(Ok(()), |()| sys::notify(states))
}

/// The time within which systemd expects each [`NotifyState::Watchdog`].
pub fn watchdog_timeout() -> Option<Duration> {
    let number = |name| variable(name)?.parse::<u64>().ok();
    let is_meant = number("WATCHDOG_PID").is_none_or(|id| id == u64::from(std::process::id()));
    number("WATCHDOG_USEC").filter(|time| is_meant && *time > 0).map(Duration::from_micros)
}
