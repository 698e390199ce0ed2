//! Other programs that the commands and the agent start.

use std::{future, io, process::ExitStatus, time::Duration};

use quorate_host::process::{self, Signal, Stop, Supervisor};
use tokio::{
    process::Command,
    time::{sleep, timeout},
};

/// How long a program may take to exit after a signal, before it is killed. This is shorter than a
/// session's lock delay, so when `quorate lock` loses its lock, its child process is gone before
/// anybody else can acquire the lock.
const GRACE: Duration = Duration::from_secs(5);
/// How often to look whether the program has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Builds the command for a program and its arguments. With `is_shell`, the words are joined into
/// one command line for the shell.
pub(crate) fn command(program: &[&str], is_shell: bool) -> Command {
    if is_shell {
        return process::shell_command(&program.join(" "));
    }
    process::command(program[0], &program[1..])
}

/// How a program has failed, worded as Consul reports it.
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

/// Handlers for the signals that end a CLI command such as `quorate lock`, which forwards them to
/// its child process.
pub(crate) struct Signals {
    /// `None` if SIGHUP is ignored, as under `nohup`, so that the command outlives its terminal.
    hangup: Option<process::Signals>,
    interrupt: process::Signals,
    terminate: process::Signals,
    /// SIGQUIT, which is passed on as SIGTERM.
    quit: process::Signals,
}

impl Signals {
    /// Installs handlers for SIGHUP, SIGINT, SIGTERM and SIGQUIT, so that they no longer kill the
    /// process. Other signals that would kill it, such as SIGUSR1, have no effect from now on.
    pub(crate) fn new() -> io::Result<Self> {
        process::survive_stray_signals()?;
        let catch = process::Signals::catch;
        let hangup = if process::ignores_hangup() { None } else { Some(catch(Signal::Hangup)?) };
        let interrupt = catch(Signal::Interrupt)?;
        let terminate = catch(Signal::Terminate)?;
        Ok(Self { hangup, interrupt, terminate, quit: process::Signals::catch_quit()? })
    }

    /// Waits for the next signal, and returns what to pass on to the program.
    pub(crate) async fn next(&mut self) -> Stop {
        let hangup = async {
            let Some(hangup) = &mut self.hangup else { return future::pending().await };
            hangup.recv().await
        };
        tokio::select! {
            _ = hangup => Stop::Hangup,
            _ = self.interrupt.recv() => Stop::Interrupt,
            _ = self.terminate.recv() => Stop::Terminate,
            _ = self.quit.recv() => Stop::Terminate,
        }
    }
}

/// A running program.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) child: tokio::process::Child,
    supervisor: Supervisor,
}

impl Child {
    /// Starts a program, in a process group of its own if `is_group`.
    pub(crate) fn start(mut command: Command, is_group: bool) -> io::Result<Self> {
        let (child, supervisor) = process::spawn_supervised(&mut command, is_group)?;
        Ok(Self { child, supervisor })
    }

    /// Waits until the program has ended by itself.
    pub(crate) async fn ended(&mut self) -> Result<(), ExitError> {
        success(self.child.wait().await?)
    }

    /// Sends a signal, and kills the program if it has not ended after 5 seconds.
    pub(crate) async fn stop(&mut self, signal: Stop) {
        self.signal(signal);
        if timeout(GRACE, self.gone()).await.is_err() {
            self.signal(Stop::Kill);
            // Wait only for the program itself. Another process of its group can outlive SIGKILL
            // while it waits for a disk, but runs no more code.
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
    pub(crate) fn signal(&self, signal: Stop) {
        self.supervisor.stop(signal);
    }

    /// Whether the program or another one of its group is running.
    pub(crate) fn is_running(&mut self) -> bool {
        self.supervisor.is_running(&mut self.child)
    }
}
