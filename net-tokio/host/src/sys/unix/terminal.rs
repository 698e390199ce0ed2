//! Terminals.

use std::{
    env,
    fs::File,
    io::{self, IsTerminal as _},
};

use rustix::{
    process::{Signal, getpid, kill_process},
    termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr},
};
use tokio::signal::unix::{self, SignalKind, signal};

use crate::types::TerminalEvent;

/// Whether this process has a controlling terminal.
pub fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Enables ANSI escape sequences, which needs no work on Unix. Returns false if standard output is
/// not a terminal.
pub fn enable_escapes() -> bool {
    io::stdout().is_terminal()
}

/// Stops this process until the shell continues it.
pub fn suspend() {
    // Cannot fail: a process can always signal itself.
    let _ = kill_process(getpid(), Signal::STOP);
}

/// A terminal that does not echo keys until this is dropped.
#[derive(Debug)]
pub struct Terminal(Termios);

impl Terminal {
    /// Turns off echo. Returns `None` unless standard output is a terminal that can move its
    /// cursor.
    pub fn open() -> Option<Self> {
        env::var("TERM").ok().filter(|name| !name.is_empty() && name != "dumb")?;
        let modes = tcgetattr(io::stdout()).ok()?;
        let mut silent = modes.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        tcsetattr(io::stdout(), OptionalActions::Now, &silent).ok()?;
        Some(Self(modes))
    }

    /// The terminal's size in columns and lines.
    pub fn size() -> Option<(usize, usize)> {
        tcgetwinsize(io::stdout()).map(|size| (size.ws_col.into(), size.ws_row.into())).ok()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // If this fails, the terminal is gone.
        let _ = tcsetattr(io::stdout(), OptionalActions::Now, &self.0);
    }
}

/// A stream of the terminal's resize and Ctrl-Z events.
#[derive(Debug)]
pub struct TerminalEvents {
    resized: unix::Signal,
    suspended: unix::Signal,
}

impl TerminalEvents {
    /// Starts catching SIGWINCH and SIGTSTP.
    pub fn catch() -> io::Result<Self> {
        let suspended = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
        Ok(Self { resized: signal(SignalKind::window_change())?, suspended })
    }

    /// Waits for the next event. Cancel safe.
    pub async fn recv(&mut self) -> TerminalEvent {
        tokio::select! {
            _ = self.resized.recv() => TerminalEvent::Resized,
            _ = self.suspended.recv() => TerminalEvent::Suspended,
        }
    }
}
