//! systemd's notification protocol. launchd needs none.

use std::{
    env,
    io::{self, Write as _},
    os::unix::net::UnixDatagram,
    path::Path,
    process::ExitCode,
};

use nix::libc::CLOCK_MONOTONIC;

use crate::{
    sys::{lacks, read_clock, socket_address},
    types::{Feature, NotifyState, ServiceState},
};

/// Runs `work`, the body of the program. Unix simply calls it, while Windows first connects to the
/// service manager if that has started the process. Call this function only once.
pub fn run_service(work: impl FnOnce() -> ExitCode + Send + 'static) -> ExitCode {
    work()
}

pub(crate) fn write_stderr(text: &str) -> io::Result<()> {
    io::stderr().write_all(text.as_bytes())
}

pub(crate) fn notify(states: &[NotifyState<'_>]) -> io::Result<()> {
    let Some(name) = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return Ok(());
    };
    let text: String = states.iter().map(|state| line(*state) + "\n").collect();
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&socket_address(&name)?)?;
    socket.send(text.as_bytes()).map(drop)
}

fn line(state: NotifyState<'_>) -> String {
    match state {
        NotifyState::Ready => "READY=1".into(),
        // systemd's `Type=notify-reload` requires a timestamp with this message.
        NotifyState::Reloading => {
            format!("RELOADING=1\nMONOTONIC_USEC={}", read_clock(CLOCK_MONOTONIC).as_micros())
        }
        NotifyState::Stopping => "STOPPING=1".into(),
        NotifyState::Status(text) => format!("STATUS={text}"),
        NotifyState::ExtendTimeout(time) => format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()),
        NotifyState::Watchdog => "WATCHDOG=1".into(),
        NotifyState::MainPid(id) => format!("MAINPID={id}"),
    }
}

/// The state of a Windows service. Blocks the thread on Windows, and always fails on Unix.
pub fn service_state(_name: &str) -> io::Result<ServiceState> {
    let why = lacks(Feature::OsServiceChecks).unwrap_or_default();
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

/// The commands that register the agent as a Windows service. Unix needs none.
pub const fn install_commands(_config_dir: &Path) -> Option<String> {
    None
}
