//! This process, its signals and its children.

use std::{
    env, io, mem,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{self, ExitStatus},
    ptr,
    time::Duration,
};

use nix::libc;
use rustix::{
    process::{
        Pid, Resource, Rlimit, Signal as Number, getrlimit, kill_process, kill_process_group,
        setrlimit, test_kill_process_group,
    },
    system::uname,
};
use tokio::{
    io::AsyncReadExt as _,
    net::unix::pipe,
    process::{Child, Command},
    signal::unix::{self, SignalKind},
};

use crate::{
    simulated::Signal,
    sys::max_open_files,
    types::{Stop, Usage},
};

/// The program and flag that run a command line in the system's shell.
pub const SHELL: [&str; 2] = ["/bin/sh", "-c"];
/// What an operator types before the ID of a process to kill it.
pub const KILL_COMMAND: &str = "kill -9";
/// Threads that an agent needs for blocking work: name resolution and disk access.
pub const BLOCKING_THREADS: usize = 4;

/// The shell that the user prefers to [`SHELL`].
pub(crate) fn user_shell() -> Option<String> {
    env::var("SHELL").ok().filter(|shell| !shell.is_empty())
}

/// Builds a command that runs `program` with `args`.
pub fn command(program: &str, args: &[impl AsRef<str>]) -> Command {
    let mut command = Command::new(program);
    command.args(args.iter().map(AsRef::as_ref));
    command
}

/// Keeps Ctrl-C in the terminal from reaching a program.
pub fn detach(command: &mut process::Command) -> &mut process::Command {
    command.process_group(0)
}

/// Replaces this process with a program (`exec`). Returns only if that fails.
pub fn replace_with(command: &mut process::Command) -> io::Error {
    command.exec()
}

/// The number of the signal that has ended a program.
pub fn killed_by(status: ExitStatus) -> Option<i32> {
    status.signal()
}

/// Whether this process ignores SIGHUP, as it does when started by `nohup`.
pub fn ignores_hangup() -> bool {
    // SAFETY: a zeroed `sigaction` is valid, and with a null new action the call only reads the
    // current one.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(libc::SIGHUP, ptr::null(), &mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

pub(crate) fn host_name() -> String {
    uname().nodename().to_string_lossy().into_owned()
}

/// The version of the kernel, and its name for the CPU architecture.
pub fn kernel_version() -> [String; 2] {
    let names = uname();
    [names.release(), names.machine()].map(|name| name.to_string_lossy().into_owned())
}

pub(crate) fn raise_file_limit() -> Option<u64> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // This fails only if the system has lowered the limit meanwhile. The old one stays then.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: max_open_files(maximum), maximum });
    getrlimit(Resource::Nofile).current
}

pub(crate) fn limits() -> Usage {
    let limit = |of| Some(getrlimit(of).current.unwrap_or(u64::MAX) as f64);
    Usage {
        max_fds: limit(Resource::Nofile),
        virtual_memory_max_bytes: limit(Resource::As),
        ..Usage::default()
    }
}

pub(crate) fn read_clock(clock: libc::clockid_t) -> Duration {
    // SAFETY: a zeroed `timespec` is valid, and `clock_gettime` writes only to it.
    let time = unsafe {
        let mut time: libc::timespec = mem::zeroed();
        libc::clock_gettime(clock, &mut time);
        time
    };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub(crate) fn survive_stray_signals() -> io::Result<()> {
    // tokio's handlers stay installed after the streams are dropped. Unlike `SIG_IGN`, handlers are
    // not inherited by child processes.
    let all = [SignalKind::user_defined1(), SignalKind::user_defined2(), SignalKind::alarm()];
    all.into_iter().try_for_each(|kind| unix::signal(kind).map(drop))
}

#[derive(Debug)]
pub(crate) struct SignalStream(unix::Signal);

impl SignalStream {
    pub(crate) fn new(signal: Signal) -> io::Result<Self> {
        let kind = match signal {
            Signal::Interrupt => SignalKind::interrupt(),
            Signal::Terminate => SignalKind::terminate(),
            Signal::Hangup => SignalKind::hangup(),
            Signal::User1 => SignalKind::user_defined1(),
            Signal::User2 => SignalKind::user_defined2(),
        };
        unix::signal(kind).map(Self)
    }

    pub(crate) fn quit() -> io::Result<Self> {
        unix::signal(SignalKind::quit()).map(Self)
    }

    pub(crate) async fn recv(&mut self) {
        self.0.recv().await;
    }
}

/// Stops a child process, and with it the child's process group if it has its own.
#[derive(Debug)]
pub struct Supervisor {
    pid: Pid,
    is_group: bool,
}

impl Supervisor {
    pub(crate) fn spawn(command: &mut Command, is_group: bool) -> io::Result<(Child, Self)> {
        if is_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let pid = pid.ok_or_else(|| io::Error::other("it has no process ID"))?;
        Ok((child, Self { pid, is_group }))
    }

    /// Sends a signal to the child, or to its process group if it has its own. Windows has no
    /// signals, and terminates the processes instead.
    pub fn stop(&self, how: Stop) {
        let signal = match how {
            Stop::Hangup => Number::HUP,
            Stop::Interrupt => Number::INT,
            Stop::Terminate => Number::TERM,
            Stop::Kill => Number::KILL,
        };
        // An error means that the process has already ended.
        let _ = match self.is_group {
            true => kill_process_group(self.pid, signal),
            false => kill_process(self.pid, signal),
        };
    }

    /// Whether the child or another process of its group is running.
    pub fn is_running(&self, child: &mut Child) -> bool {
        let has_ended = matches!(child.try_wait(), Ok(Some(_)));
        if self.is_group { test_kill_process_group(self.pid).is_ok() } else { !has_ended }
    }
}

/// Reads what child processes write.
#[derive(Debug)]
pub struct OutputPipe(pipe::Receiver);

impl OutputPipe {
    /// Creates a pipe. Returns its reading end, and the writing end to pass to the child process.
    pub fn new() -> io::Result<(Self, io::PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        Ok((Self(pipe::Receiver::from_owned_fd(reader.into())?), writer))
    }

    /// Waits for bytes. Returns 0 when all writers are gone. Cancel safe.
    pub async fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).await
    }

    /// Like [`Self::read`], but returns `WouldBlock` instead of waiting.
    pub fn try_read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(out)
    }
}
