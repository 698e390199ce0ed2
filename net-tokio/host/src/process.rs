//! This process: its environment, signals and limits, and the programs that it starts. A simulated
//! process has no environment variables, and starts no programs.

use std::{
    ffi::OsString,
    io::{self, Write as _},
    sync::{Arc, OnceLock},
};

use tokio::{
    process::{Child, Command},
    sync::Notify,
};

pub use crate::{
    simulated::Signal,
    sys::{
        KILL_COMMAND, OutputPipe, SHELL, Supervisor, command, detach, end_with_parent,
        ignores_hangup, killed_by, replace_with,
    },
    types::{Stop, Usage},
};
use crate::{
    simulated::{current, require_os},
    sync::Lock as _,
    sys, user,
};

/// The name of this host.
pub fn host_name() -> String {
    current().map_or_else(sys::host_name, |host| host.name())
}

/// An environment variable.
pub fn variable_os(name: &str) -> Option<OsString> {
    require_os().ok().and_then(|()| std::env::var_os(name))
}

/// An environment variable in UTF-8.
pub fn variable(name: &str) -> Option<String> {
    variable_os(name)?.into_string().ok()
}

/// The ID of the user with a name.
pub fn user_id(name: &str) -> Option<u32> {
    user::find(name).map(|user| user.id)
}

/// Raises the limit of open files as far as the system permits. Returns the resulting limit, or
/// `None` if there is none.
pub fn raise_file_limit() -> Option<u64> {
    require_os().ok()?;
    sys::raise_file_limit()
}

/// Writes to standard output, and flushes it.
///
/// # Errors
/// Fails if standard output cannot be written, for example because its pipe is closed.
pub fn write_stdout(text: &str) -> io::Result<()> {
    let Some(host) = current() else {
        return io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush());
    };
    host.print(text);
    Ok(())
}

/// Writes to standard error, in one piece. A Windows service writes to the event log.
pub fn write_stderr(text: &str) -> io::Result<()> {
    match current() {
        Some(_) => write_stdout(text),
        None => sys::write_stderr(text),
    }
}

/// The environment variable with the invitation, the secret with which a new host joins the
/// cluster. It is removed from the environment of child processes.
pub const INVITATION_VARIABLE: &str = "QUORATE_INVITATION";

/// Starts a program.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    require_os()?;
    command.env_remove(INVITATION_VARIABLE).spawn()
}

/// Like [`spawn`], but also returns a [`Supervisor`] that can stop the program. With `is_group`,
/// the program gets its own process group.
pub fn spawn_supervised(command: &mut Command, is_group: bool) -> io::Result<(Child, Supervisor)> {
    require_os().and_then(|()| Supervisor::spawn(command.env_remove(INVITATION_VARIABLE), is_group))
}

/// Builds a command that runs `line` in the user's shell, or in `cmd` on Windows.
pub fn shell_command(line: &str) -> Command {
    command(sys::user_shell().as_deref().unwrap_or(SHELL[0]), &[SHELL[1], line])
}

/// The CPU time, memory and file descriptors that this process uses.
pub fn usage() -> Usage {
    require_os().map(|()| sys::usage()).unwrap_or_default()
}

/// The resident memory of this process. Cheaper than [`usage`].
pub fn resident_bytes() -> Option<u64> {
    require_os().ok().and_then(|()| sys::resident_bytes())
}

/// Keeps SIGUSR1, SIGUSR2 and SIGALRM from ending this process, as in a Go program.
pub fn survive_stray_signals() -> io::Result<()> {
    if current().is_some() { Ok(()) } else { sys::survive_stray_signals() }
}

/// A stream of one kind of signal. On Windows, Ctrl-C and stopping the service count as SIGINT,
/// closing the console as SIGTERM, and the service control `paramchange` as SIGHUP.
#[derive(Debug)]
pub struct Signals(Source);

#[derive(Debug)]
enum Source {
    Os(sys::SignalStream),
    Simulated(Arc<Notify>),
}

impl Signals {
    /// Catches a signal from now on, so that it does not end the process.
    pub fn catch(signal: Signal) -> io::Result<Self> {
        if let Some(host) = current() {
            return Ok(Self(Source::Simulated(host.signal(signal))));
        }
        sys::SignalStream::new(signal).map(|signal| Self(Source::Os(signal)))
    }

    /// Catches SIGQUIT. On Windows and in a simulation, the signal never arrives.
    pub fn catch_quit() -> io::Result<Self> {
        if current().is_some() {
            return Ok(Self(Source::Simulated(Arc::default())));
        }
        sys::SignalStream::quit().map(|signal| Self(Source::Os(signal)))
    }

    /// Waits until the signal arrives. Cancel safe.
    pub async fn recv(&mut self) {
        match &mut self.0 {
            Source::Os(signal) => signal.recv().await,
            Source::Simulated(signal) => signal.notified().await,
        }
    }
}

/// A `static` with a separate value for each simulated process.
#[derive(Debug, Default)]
pub struct ProcessLocal<T>(OnceLock<Arc<T>>);

impl<T: Default + Send + Sync + 'static> ProcessLocal<T> {
    /// Creates the variable. Each process starts with `T::default()`.
    pub const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The value that belongs to the calling process.
    pub fn get(&'static self) -> Arc<T> {
        let Some(host) = current() else { return Arc::clone(self.0.get_or_init(Arc::default)) };
        let mut locals = host.locals().locked();
        let key = std::ptr::from_ref(self).addr();
        let value = locals.entry(key).or_insert_with(|| Arc::new(T::default()));
        Arc::clone(value).downcast().expect("each static has one type")
    }
}
