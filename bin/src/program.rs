//! Other programs that the commands and the agent start.

use std::{future, io, process::ExitStatus, time::Duration};

use quorate_host::fs;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::{
    process::Command,
    signal::unix::{self, SignalKind, signal},
    time::{sleep, timeout},
};

/// Time for a program to end after a signal. It is shorter than the lock delay, during which
/// nobody else gets a lost lock.
const GRACE: Duration = Duration::from_secs(5);
/// How often to look whether the program has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A program with its arguments. A shell gets them as one text.
pub(crate) fn command(program: &[&str], is_shell: bool) -> Command {
    if is_shell {
        let shell = quorate_host::process::variable("SHELL").filter(|shell| !shell.is_empty());
        let mut command = Command::new(shell.as_deref().unwrap_or("/bin/sh"));
        command.arg("-c").arg(program.join(" "));
        return command;
    }
    let mut command = Command::new(program[0]);
    command.args(&program[1..]);
    command
}

/// How a program has failed, in Go's words.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExitError {
    #[error("exit status {0}")]
    Code(i32),
    #[error("{0}")]
    Signal(ExitStatus),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whether a program was successful.
pub(crate) fn success(status: ExitStatus) -> Result<(), ExitError> {
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(ExitError::Code(code)),
        None => Err(ExitError::Signal(status)),
    }
}

/// The signals that end the command. They are passed on to the program that it runs.
pub(crate) struct Signals {
    /// `None`: a program that `nohup` has started goes on without its terminal.
    hangup: Option<unix::Signal>,
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    /// Waits for them from now on, so that they do not end the process.
    ///
    /// # Errors
    /// The system refuses it.
    #[expect(clippy::disallowed_methods, reason = "commands do not run in the simulator")]
    pub(crate) fn new() -> io::Result<Self> {
        let hangup = (!ignores_hangup()).then(|| signal(SignalKind::hangup())).transpose()?;
        Ok(Self {
            hangup,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// The next one that arrives.
    pub(crate) async fn next(&mut self) -> Signal {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => future::pending().await,
            }
        };
        tokio::select! {
            _ = hangup => Signal::HUP,
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
        }
    }
}

/// Whether this process has begun with the signal of a lost terminal ignored.
fn ignores_hangup() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The first signal has the last bit.
    ignored.is_some_and(|bits| bits.trim().ends_with(['1', '3', '5', '7', '9', 'b', 'd', 'f']))
}

/// A running program.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) child: tokio::process::Child,
    pid: Pid,
    /// Whether it has a process group of its own, so that signals also reach the programs that it
    /// has started.
    is_group: bool,
}

impl Child {
    /// Starts a program, in a process group of its own if `is_group`.
    ///
    /// # Errors
    /// It does not exist, or cannot be started.
    pub(crate) fn start(mut command: Command, is_group: bool) -> io::Result<Self> {
        if is_group {
            command.process_group(0);
        }
        let child = quorate_host::process::spawn(&mut command)?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let pid = pid.ok_or_else(|| io::Error::other("it has no process ID"))?;
        Ok(Self { child, pid, is_group })
    }

    /// Waits until the program has ended by itself.
    ///
    /// # Errors
    /// It was not successful.
    pub(crate) async fn ended(&mut self) -> Result<(), ExitError> {
        success(self.child.wait().await?)
    }

    /// Sends a signal, and kills the program if it has not ended after 5 seconds.
    pub(crate) async fn stop(&mut self, signal: Signal) {
        self.signal(signal);
        if timeout(GRACE, self.gone()).await.is_err() {
            self.signal(Signal::KILL);
            // A process that waits for a disk can outlive the signal, but does nothing more.
            let _ = self.child.wait().await;
        }
    }

    /// Waits until the program and all others of its group have ended.
    pub(crate) async fn gone(&mut self) {
        while self.is_running() {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    /// Sends a signal to the program, and to its group if it has one.
    pub(crate) fn signal(&self, signal: Signal) {
        // An error means that it has ended.
        let _ = match self.is_group {
            true => kill_process_group(self.pid, signal),
            false => kill_process(self.pid, signal),
        };
    }

    /// Whether the program or another one of its group is running.
    pub(crate) fn is_running(&mut self) -> bool {
        let has_ended = matches!(self.child.try_wait(), Ok(Some(_)));
        if self.is_group { test_kill_process_group(self.pid).is_ok() } else { !has_ended }
    }
}
