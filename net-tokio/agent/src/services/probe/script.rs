//! Checks that run a program.

use std::{
    env,
    io::{self, Read},
    path::{Path, PathBuf},
    process::ExitStatus,
};

use quorate_base::program::Program;
use quorate_catalog::record::CheckStatus;
use quorate_host::{
    fs::{self, File},
    process::{self, OutputPipe},
};
use tokio::time::sleep_until;

use super::{ProbeContext, ProbeError, ProbeResult, Tail, connect::words};

/// Maximum size of Docker's answer about the state of a container, which can contain warnings.
const STATE_BYTES: usize = 4096;

/// Runs a program until it exits. If the future is dropped before, or the time is over, the program
/// and all processes that it has started are killed.
pub(super) async fn run(args: &[String], context: ProbeContext<'_>) -> ProbeResult {
    let (program, rest) = args.split_first().ok_or(ProbeError::NoArgs)?;
    let (mut child, mut output) = start(program, rest).map_err(|e| ProbeError::ScriptStart {
        program: program.clone(),
        cause: obstacle(program, &e),
    })?;
    let mut tail = Tail::new(context.output_bytes);
    let mut buffer = [0; 4096];
    let mut is_open = true;
    let exit = loop {
        tokio::select! {
            read = output.read(&mut buffer), if is_open => match read {
                Ok(n) if n > 0 => tail.add(&buffer[..n]),
                _ => is_open = false,
            },
            exit = child.0.wait() => break exit,
            () = sleep_until(context.limit.end) => {
                let output = tail.text_with_note();
                return Err(ProbeError::ScriptTimeout { time: context.limit.time, output });
            }
        }
    };
    // Read what the program wrote just before it exited. A leftover child process can keep the pipe
    // open and write forever, so stop after one pipe buffer (64 KiB).
    for _ in 0..16 {
        match output.try_read(&mut buffer) {
            Ok(n) if n > 0 => tail.add(&buffer[..n]),
            _ => break,
        }
    }
    let exit = exit.map_err(|e| ProbeError::ScriptLost(program.clone(), e))?;
    let status = match exit.code() {
        Some(0) => CheckStatus::Passing,
        Some(1) => CheckStatus::Warning,
        _ => CheckStatus::Critical,
    };
    Ok((status, with_reason(tail.text_with_note(), exit)))
}

/// Adds to a script's output the signal that killed it, or its exit code if it failed silently.
fn with_reason(output: String, exit: ExitStatus) -> String {
    let is_silent = output.trim().is_empty();
    match (process::killed_by(exit), exit.code()) {
        (Some(signal), _) => {
            let name = match signal {
                6 => " (SIGABRT)",
                9 => " (SIGKILL; perhaps there was no memory left)",
                11 => " (SIGSEGV)",
                15 => " (SIGTERM)",
                _ => "",
            };
            let line = if is_silent || output.ends_with('\n') { "" } else { "\n" };
            format!("{output}{line}killed by signal {signal}{name}")
        }
        (None, Some(code)) if code != 0 && is_silent => format!("exit code {code}, without output"),
        _ => output,
    }
}

/// Why a program did not start.
fn obstacle(program: &str, e: &io::Error) -> String {
    match (e.kind(), find(program)) {
        (io::ErrorKind::NotFound, Some(path)) => match interpreter(&path) {
            Some(line) if line.ends_with('\r') => {
                "its first line ends as on Windows; save the file with Unix line ends".into()
            }
            Some(line) => {
                let name = line.split_whitespace().next().unwrap_or_default();
                format!("its interpreter '{name}' does not exist")
            }
            None => {
                "the loader that it needs does not exist; it was built for another system".into()
            }
        },
        (io::ErrorKind::NotFound, None) if program.contains(char::is_whitespace) => {
            "there is no such program; write each word as an item of its own in args".into()
        }
        (io::ErrorKind::NotFound, None) => "there is no such program".into(),
        (io::ErrorKind::PermissionDenied, None) if fs::is_dir(program) => {
            "it is a directory".into()
        }
        (io::ErrorKind::PermissionDenied, Some(path)) => {
            format!("it is not executable for this agent; try chmod +x {}", path.display())
        }
        // Error 8 is ENOEXEC: the file has no format that the kernel can execute.
        _ if e.raw_os_error() == Some(8) => {
            "it is neither a program for this machine nor a script with a first line such as \
             #!/bin/sh"
                .into()
        }
        _ => words(e),
    }
}

/// The path of `program`, which is looked up in `PATH` unless it contains a slash.
fn find(program: &str) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(PathBuf::from(program)).filter(|path| fs::is_file(path));
    }
    let directories = process::variable_os("PATH").unwrap_or_default();
    env::split_paths(&directories).map(|d| d.join(program)).find(|path| fs::is_file(path))
}

/// The interpreter in the first line of a script, with its arguments.
fn interpreter(path: &Path) -> Option<String> {
    let mut start = Vec::new();
    File::open(path).ok()?.take(256).read_to_end(&mut start).ok()?;
    let line = start.strip_prefix(b"#!")?.split(|b| *b == b'\n').next()?;
    Some(String::from_utf8_lossy(line).into_owned())
}

/// Runs a program in a Docker container. `docker` is the name or path of the Docker CLI.
pub(super) async fn run_in_container(
    docker: &str,
    container: &str,
    args: &[String],
    context: ProbeContext<'_>,
) -> ProbeResult {
    let command = |words: &[&str]| -> Vec<String> {
        [docker].iter().chain(words).chain(&[container]).map(|word| (*word).to_owned()).collect()
    };
    let exec = [&command(&["exec"]), args].concat();
    let (status, output) = run(&exec, context).await?;
    if status != CheckStatus::Warning {
        return Ok((status, output));
    }
    // Exit code 1 normally means a warning, but `docker exec` also exits with 1 if the container is
    // not running. That must be critical, so ask Docker for the container's state.
    let inspect = command(&["container", "inspect", "--format={{.State.Status}}"]);
    let (_, state) = run(&inspect, ProbeContext { output_bytes: STATE_BYTES, ..context }).await?;
    let is_running = state.lines().any(|line| line == "running");
    Ok((if is_running { status } else { CheckStatus::Critical }, output))
}

/// Starts a program, with stdout and stderr on the same pipe.
fn start(program: &str, args: &[String]) -> io::Result<(Program, OutputPipe)> {
    let (reader, writer) = OutputPipe::new()?;
    let program = Program::start(program, args, &[], (writer.try_clone()?, writer))?;
    Ok((program, reader))
}
