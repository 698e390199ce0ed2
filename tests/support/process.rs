//! Runs a child process and records its output, with the time of each line.

use std::{
    ffi::OsStr,
    io::{BufRead, BufReader, Read},
    path::Path,
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use super::wait::until;

/// The output stream to which a child process wrote a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A line of output.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    /// The time at which it was read.
    pub(crate) at: Instant,
    /// Whether the line came from standard output or standard error.
    pub(crate) source: Source,
    /// The text, without a newline.
    pub(crate) text: String,
}

/// The exit code and output of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Output {
    /// The exit code. `None` if a signal ended the process.
    pub(crate) code: Option<i32>,
    /// Standard output.
    pub(crate) stdout: String,
    /// Standard error.
    pub(crate) stderr: String,
}

#[derive(Debug, Default)]
struct Log {
    lines: Vec<Line>,
    /// How many of the child's output streams (stdout and stderr) are still open.
    open: usize,
}

type SharedLog = Arc<(Mutex<Log>, Condvar)>;

/// A child process. Dropping this value kills it and waits until it has ended.
#[derive(Debug)]
pub(crate) struct Process {
    what: String,
    child: Child,
    /// The pipe to standard input. Agents with `-until-stdin-ends` exit when it is closed.
    stdin: Option<ChildStdin>,
    log: SharedLog,
    status: Option<ExitStatus>,
}

fn locked(log: &SharedLog) -> MutexGuard<'_, Log> {
    log.0.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records the lines of a stream, on a new thread.
fn follow(stream: impl Read + Send + 'static, source: Source, log: &SharedLog) {
    locked(log).open += 1;
    let log = Arc::clone(log);
    thread::spawn(move || {
        let mut reader = BufReader::new(stream);
        let mut bytes = Vec::new();
        while reader.read_until(b'\n', &mut bytes).is_ok_and(|n| n > 0) {
            let text = String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned();
            locked(&log).lines.push(Line { at: Instant::now(), source, text });
            log.1.notify_all();
            bytes.clear();
        }
        locked(&log).open -= 1;
        log.1.notify_all();
    });
}

impl Process {
    /// Starts `program`, without the environment variables that set the agent's address.
    ///
    /// # Panics
    /// If it cannot be started.
    pub(crate) fn start(program: &Path, args: &[impl AsRef<OsStr>]) -> Self {
        let words: Vec<_> = args.iter().map(|a| a.as_ref().to_string_lossy()).collect();
        let what = format!("{} {}", program.display(), words.join(" "));
        let mut command = Command::new(program);
        for name in ["CONSUL_HTTP_ADDR", "QUORATE_HTTP_ADDR", "CONSUL_HTTP_TOKEN"] {
            command.env_remove(name);
        }
        let child = command
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.unwrap_or_else(|e| panic!("{what} does not start: {e}"));
        let log = SharedLog::default();
        if let Some(out) = child.stdout.take() {
            follow(out, Source::Stdout, &log);
        }
        if let Some(err) = child.stderr.take() {
            follow(err, Source::Stderr, &log);
        }
        Self { what, stdin: child.stdin.take(), child, log, status: None }
    }

    /// The process ID.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, unless the process has ended.
    pub(crate) fn signal(&mut self, signal: Signal) {
        // The process ID cannot belong to another process, because only `ended` reaps the child.
        if self.ended().is_none() {
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// Kills the process, like `kill -9`, and waits until it has ended.
    pub(crate) fn kill(&mut self) {
        if self.ended().is_none() {
            let _ = self.child.kill();
            self.status = self.child.wait().ok();
        }
    }

    /// The exit status, or `None` while the process runs.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        if self.status.is_none() {
            self.status = self.child.try_wait().ok().flatten();
        }
        self.status
    }

    /// Waits until the process has ended and all output was read. Returns the exit code, or `None`
    /// if a signal ended it.
    ///
    /// # Panics
    /// If the process still runs after `within`. The message contains its last lines.
    pub(crate) fn wait(&mut self, within: Duration) -> Option<i32> {
        // Most commands end at once. Their output closes then, which is noticed without polling.
        self.closes_output(within.min(Duration::from_secs(1)));
        let what = format!("the end of {}", self.what);
        let (status, _) =
            until(&what, within, || self.ended().ok_or_else(|| format!("\n{}", self.tail())));
        self.closes_output(within);
        status.code()
    }

    /// Waits until standard output and standard error are closed, by the process and by all that
    /// have inherited them. Returns `false` if one is still open after `within`.
    pub(crate) fn closes_output(&self, within: Duration) -> bool {
        let waited = self.log.1.wait_timeout_while(locked(&self.log), within, |log| log.open > 0);
        let (log, _) = waited.unwrap_or_else(PoisonError::into_inner);
        log.open == 0
    }

    /// Closes its standard input.
    pub(crate) fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// All lines so far, in the order of their arrival.
    pub(crate) fn lines(&self) -> Vec<Line> {
        locked(&self.log).lines.clone()
    }

    /// All lines so far that contain `part`.
    pub(crate) fn lines_with(&self, part: &str) -> Vec<Line> {
        self.lines().into_iter().filter(|l| l.text.contains(part)).collect()
    }

    /// The output on one stream so far.
    pub(crate) fn text(&self, source: Source) -> String {
        let lines = self.lines().into_iter().filter(|l| l.source == source);
        lines.map(|l| l.text + "\n").collect()
    }

    /// Waits for a line that contains `part`.
    ///
    /// # Panics
    /// If no such line comes before `within` has passed. The message contains the last lines.
    pub(crate) fn line(&self, part: &str, within: Duration) -> Line {
        self.line_after(0, part, within)
    }

    /// Waits for a line that contains `part`, ignoring the first `skip` lines.
    ///
    /// # Panics
    /// If no such line comes before `within` has passed. The message contains the last lines.
    pub(crate) fn line_after(&self, skip: usize, part: &str, within: Duration) -> Line {
        let deadline = Instant::now() + within;
        let mut log = locked(&self.log);
        loop {
            if let Some(line) = log.lines.iter().skip(skip).find(|l| l.text.contains(part)) {
                return line.clone();
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || log.open == 0 {
                drop(log);
                panic!("no line '{part}' within {within:?} from {}:\n{}", self.what, self.tail());
            }
            let waited = self.log.1.wait_timeout(log, left.min(Duration::from_millis(100)));
            log = waited.map_or_else(|e| e.into_inner().0, |w| w.0);
        }
    }

    /// The last 40 lines, for error messages.
    pub(crate) fn tail(&self) -> String {
        let log = locked(&self.log);
        let from = log.lines.len().saturating_sub(40);
        log.lines[from..].iter().map(|l| format!("    | {}\n", l.text)).collect()
    }

    /// Closes standard input and waits until the process has ended. Returns its output.
    ///
    /// # Panics
    /// If the process still runs after `within`.
    pub(crate) fn finish(mut self, within: Duration) -> Output {
        self.close_stdin();
        let code = self.wait(within);
        Output { code, stdout: self.text(Source::Stdout), stderr: self.text(Source::Stderr) }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Whether a process with this ID is running. A zombie process does not count.
pub(crate) fn exists(pid: u32) -> bool {
    let Some(id) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return false };
    if rustix::process::test_kill_process(id).is_err() {
        return false;
    }
    match std::fs::read_to_string(format!("/proc/{pid}/stat")) {
        // The format is `pid (name) state ...`. The name can contain any character.
        Ok(stat) => !stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('Z')),
        // Without /proc, a zombie counts as running.
        Err(_) => !Path::new("/proc/self").exists(),
    }
}

/// Resident memory of a process in KiB. `None` if the system has no /proc.
pub(crate) fn resident_kib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse().ok()
}
