//! Console events and child processes. A job object takes the place of a process group.

use std::{
    future::pending,
    io::{self, ErrorKind, PipeReader, PipeWriter, Read as _},
    os::windows::{
        io::{AsRawHandle as _, FromRawHandle as _, OwnedHandle},
        process::CommandExt as _,
    },
    path::Path,
    process::{self, ExitStatus},
    ptr::{null, null_mut},
    time::Duration,
};

use tokio::{
    process::{Child, Command},
    signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close},
    time::sleep,
};
use windows_sys::Win32::{
    Foundation::HANDLE,
    System::{
        JobObjects::{
            AssignProcessToJobObject, CreateJobObjectW, JOBOBJECT_BASIC_ACCOUNTING_INFORMATION,
            JobObjectBasicAccountingInformation, QueryInformationJobObject, TerminateJobObject,
        },
        Pipes::{CreatePipe, PeekNamedPipe},
        Threading::{CREATE_NEW_PROCESS_GROUP, CREATE_SUSPENDED},
    },
};

use super::{
    check,
    service::{RELOAD, STOP},
};
use crate::{simulated::Signal, types::Stop};

pub const SHELL: [&str; 2] = ["cmd", "/C"];
pub const KILL_COMMAND: &str = "taskkill /F /PID";
/// Threads for blocking work. Windows needs many, because tokio uses one for each pipe to a child.
pub const BLOCKING_THREADS: usize = 64;
const PIPE_BYTES: u32 = 64 << 10;
const PIPE_POLL_INTERVAL: Duration = Duration::from_millis(15);

// Used in place of `ResumeThread`, because the standard library hides a child's thread handle.
#[link(name = "ntdll")]
unsafe extern "system" {
    fn NtResumeProcess(process: HANDLE) -> i32;
}

pub(crate) const fn user_shell() -> Option<String> {
    None
}

pub fn command(program: &str, args: &[impl AsRef<str>]) -> Command {
    let is_cmd =
        Path::new(program).file_stem().is_some_and(|name| name.eq_ignore_ascii_case("cmd"));
    let mut command = Command::new(program);
    match args {
        // Pass the line raw: `cmd` strips the outer quotes, and does not know the usual escapes.
        [flag, line] if is_cmd && flag.as_ref().eq_ignore_ascii_case("/C") => {
            command.raw_arg(format!("/C \"{}\"", line.as_ref()))
        }
        _ => command.args(args.iter().map(AsRef::as_ref)),
    };
    command
}

pub fn detach(command: &mut process::Command) -> &mut process::Command {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP)
}

pub const fn killed_by(_: ExitStatus) -> Option<i32> {
    None
}

pub const fn ignores_hangup() -> bool {
    false
}

pub(crate) const fn survive_stray_signals() -> io::Result<()> {
    Ok(())
}

#[derive(Debug)]
pub(crate) enum SignalStream {
    Interrupt(CtrlC, CtrlBreak),
    Terminate(CtrlClose),
    Hangup,
    Never,
}

impl SignalStream {
    pub(crate) fn new(signal: Signal) -> io::Result<Self> {
        Ok(match signal {
            Signal::Interrupt => Self::Interrupt(ctrl_c()?, ctrl_break()?),
            Signal::Terminate => Self::Terminate(ctrl_close()?),
            Signal::Hangup => Self::Hangup,
            Signal::User1 | Signal::User2 => Self::Never,
        })
    }

    pub(crate) const fn quit() -> io::Result<Self> {
        Ok(Self::Never)
    }

    pub(crate) async fn recv(&mut self) {
        match self {
            Self::Interrupt(ctrl_c, ctrl_break) => tokio::select! {
                _ = ctrl_c.recv() => {}
                _ = ctrl_break.recv() => {}
                () = STOP.notified() => {}
            },
            Self::Terminate(close) => _ = close.recv().await,
            Self::Hangup => RELOAD.notified().await,
            Self::Never => pending().await,
        }
    }
}

#[derive(Debug)]
pub struct Supervisor {
    job: OwnedHandle,
    is_group: bool,
}

impl Supervisor {
    pub(crate) fn spawn(command: &mut Command, is_group: bool) -> io::Result<(Child, Self)> {
        // SAFETY: both arguments may be null, and nothing else owns the new handle.
        let job = unsafe {
            let job = CreateJobObjectW(null(), null());
            check((!job.is_null()).into())?;
            OwnedHandle::from_raw_handle(job)
        };
        let group = if is_group { CREATE_NEW_PROCESS_GROUP } else { 0 };
        // Start the child suspended, so that it cannot spawn processes before it is in the job.
        let mut child = command.creation_flags(CREATE_SUSPENDED | group).spawn()?;
        let process = child.raw_handle().ok_or(ErrorKind::NotFound)?;
        // SAFETY: both handles are open.
        let resumed = unsafe {
            check(AssignProcessToJobObject(job.as_raw_handle(), process))
                .map(|()| NtResumeProcess(process))
        };
        if !matches!(resumed, Ok(0..)) {
            child.start_kill()?;
            return Err(io::Error::other(format!("it does not resume: status {:#x}", resumed?)));
        }
        Ok((child, Self { job, is_group }))
    }

    pub fn stop(&self, how: Stop) {
        // Do not kill a child on an interrupt if it shares this process's group: the console has
        // sent it Ctrl-C too, so it can exit by itself.
        if self.is_group || how != Stop::Interrupt {
            // SAFETY: the handle is open.
            unsafe { TerminateJobObject(self.job.as_raw_handle(), 1) };
        }
    }

    pub fn is_running(&self, child: &mut Child) -> bool {
        let mut info = JOBOBJECT_BASIC_ACCOUNTING_INFORMATION::default();
        let job = self.job.as_raw_handle();
        let class = JobObjectBasicAccountingInformation;
        let size = size_of_val(&info) as u32;
        // SAFETY: the job handle is open, and `size` is the size of `info`.
        unsafe { QueryInformationJobObject(job, class, (&raw mut info).cast(), size, null_mut()) };
        !matches!(child.try_wait(), Ok(Some(_))) || info.ActiveProcesses > 0
    }
}

/// Reads the output of child processes by polling. A blocking read would tie up a thread for as
/// long as an orphan keeps the pipe open.
#[derive(Debug)]
pub struct OutputPipe(PipeReader);

impl OutputPipe {
    pub fn new() -> io::Result<(Self, PipeWriter)> {
        let mut reader = null_mut();
        let mut writer = null_mut();
        // SAFETY: nobody else has the new handles.
        unsafe {
            check(CreatePipe(&mut reader, &mut writer, null(), PIPE_BYTES))?;
            Ok((Self(PipeReader::from_raw_handle(reader)), PipeWriter::from_raw_handle(writer)))
        }
    }

    pub async fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        tokio::task::coop::consume_budget().await;
        loop {
            match self.try_read(out) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => sleep(PIPE_POLL_INTERVAL).await,
                done => return done,
            }
        }
    }

    pub fn try_read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let pipe = self.0.as_raw_handle();
        let mut bytes = 0;
        // SAFETY: the pipe handle is open, and the unused output pointers may be null.
        let peeked =
            unsafe { PeekNamedPipe(pipe, null_mut(), 0, null_mut(), &mut bytes, null_mut()) };
        match check(peeked) {
            Ok(()) if bytes == 0 => Err(ErrorKind::WouldBlock.into()),
            Ok(()) => self.0.read(out),
            Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(0),
            Err(e) => Err(e),
        }
    }
}
