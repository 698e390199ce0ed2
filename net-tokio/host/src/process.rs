//! This process: its environment, signals and limits, and the programs that it starts. A simulated
//! process has no environment variables, and starts no programs.

use std::{
    ffi::OsString,
    io::{self, Write as _},
    sync::{Arc, OnceLock, PoisonError},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    process::{Child, Command},
    signal::unix::{self, SignalKind},
    sync::Notify,
};

pub use crate::simulated::Signal;
use crate::simulated::{current, require_os};

/// The name of this host.
pub fn host_name() -> String {
    let of_system = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    current().map_or_else(of_system, |host| host.name())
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
    require_os().ok()?;
    Some(nix::unistd::User::from_name(name).ok()??.uid.as_raw())
}

/// Raises the limit of open files as far as the system permits. Returns it, if there is one.
pub fn raise_file_limit() -> Option<u64> {
    require_os().ok()?;
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // This fails only if the system has lowered the limit meanwhile. The old one stays then.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    getrlimit(Resource::Nofile).current
}

/// Writes to standard output, and flushes it.
///
/// # Errors
/// The system's error, here and below.
pub fn write_stdout(text: &str) -> io::Result<()> {
    let Some(host) = current() else {
        return io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush());
    };
    host.print(text);
    Ok(())
}

/// Writes to standard error, in one piece.
pub fn write_stderr(text: &str) -> io::Result<()> {
    match current() {
        Some(_) => write_stdout(text),
        None => io::stderr().write_all(text.as_bytes()),
    }
}

/// Starts a program.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    require_os()?;
    command.spawn()
}

/// The arrivals of one signal.
#[derive(Debug)]
pub struct Signals(Source);

#[derive(Debug)]
enum Source {
    Os(unix::Signal),
    Simulated(Arc<Notify>),
}

impl Signals {
    /// Catches a signal from now on, so that it does not end the process.
    pub fn catch(signal: Signal) -> io::Result<Self> {
        if let Some(host) = current() {
            return Ok(Self(Source::Simulated(host.signal(signal))));
        }
        let kind = match signal {
            Signal::Interrupt => SignalKind::interrupt(),
            Signal::Terminate => SignalKind::terminate(),
            Signal::Hangup => SignalKind::hangup(),
            Signal::User1 => SignalKind::user_defined1(),
            Signal::User2 => SignalKind::user_defined2(),
        };
        unix::signal(kind).map(|signal| Self(Source::Os(signal)))
    }

    /// Waits for the next one. Cancel safe.
    pub async fn recv(&mut self) {
        match &mut self.0 {
            Source::Os(signal) => _ = signal.recv().await,
            Source::Simulated(signal) => signal.notified().await,
        }
    }
}

/// A `static` of which each simulated process has its own.
#[derive(Debug, Default)]
pub struct ProcessLocal<T>(OnceLock<Arc<T>>);

impl<T: Default + Send + Sync + 'static> ProcessLocal<T> {
    /// One that begins with the default value.
    pub const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The value of this process.
    pub fn get(&'static self) -> Arc<T> {
        let Some(host) = current() else { return Arc::clone(self.0.get_or_init(Arc::default)) };
        let mut locals = host.locals().lock().unwrap_or_else(PoisonError::into_inner);
        let key = std::ptr::from_ref(self).addr();
        let value = locals.entry(key).or_insert_with(|| Arc::new(T::default()));
        Arc::clone(value).downcast().expect("each static has one type")
    }
}
