//! Stops a test that hangs, together with all processes that it has started.
//!
//! A thread cannot be stopped, so the test runs in a child process. Its descendants are recognised
//! by an environment variable that they inherit. A process group would not do: the product starts
//! scripts in groups of their own, and Ctrl-C would no longer reach the test.

use std::{env, fs, path::Path, time::Duration};

use rustix::process::{Pid, Signal, kill_process};

use super::{Output, Process, eventually};

/// Environment variable of a watched process and its descendants. Its value identifies one run of
/// one test.
const MARK: &str = "QUORATE_TESTS_WATCHED";
/// Environment variable with another time limit, in seconds.
const LIMIT_VARIABLE: &str = "QUORATE_TEST_TIMEOUT";
/// The time after which a test counts as hung. The longest tests need a minute of CPU time, which
/// can take ten minutes on a busy machine.
const LIMIT: Duration = Duration::from_mins(20);
/// Timeout for killed processes to end.
const EXIT: Duration = Duration::from_secs(60);

/// Whether this process is the child process in which a test runs.
pub(crate) fn is_watched() -> bool {
    env::var_os(MARK).is_some()
}

/// The time after which a test counts as hung.
///
/// # Panics
/// If the environment has a limit that is not a number.
pub(crate) fn limit() -> Duration {
    let Ok(text) = env::var(LIMIT_VARIABLE) else { return LIMIT };
    let seconds = text.parse().unwrap_or_else(|e| panic!("{LIMIT_VARIABLE}={text}: {e}"));
    Duration::from_secs(seconds)
}

/// A test that runs in a child process.
#[derive(Debug)]
pub(crate) struct Watched {
    name: String,
    /// The entry `NAME=value` in the environment of all processes of the test.
    mark: String,
    process: Process,
}

impl Watched {
    /// Starts `command`, which runs the test `name`.
    pub(crate) fn start(name: &str, command: &[&str]) -> Self {
        let mark = format!("{MARK}={}:{name}", std::process::id());
        let mut process = Process::start(Path::new("env"), &[&[mark.as_str()], command].concat());
        process.close_stdin();
        Self { name: name.to_owned(), mark, process }
    }

    /// Waits until the test has ended, and returns its output.
    ///
    /// # Errors
    /// If the test still runs after `limit`, this kills its processes. The error has the test's
    /// name, the command lines of those processes, and what the test has printed.
    pub(crate) fn finish(mut self, limit: Duration) -> Result<Output, String> {
        if self.process.closes_output(limit) {
            return Ok(self.process.finish(EXIT));
        }
        let commands = String::from_iter(self.processes().into_iter().map(command_line));
        self.process.kill();
        // A process may start another one before the signal arrives, so look until none is left.
        eventually("the processes of a hung test end", EXIT, || {
            let left = self.processes();
            for pid in &left {
                let _ = kill_process(*pid, Signal::KILL);
            }
            left.is_empty()
        });
        let printed = String::from_iter(self.process.lines().into_iter().map(|l| l.text + "\n"));
        Err(format!(
            "{} hangs, and was stopped after {limit:?} ({LIMIT_VARIABLE} sets the seconds).\n\
             Its processes were:\n{commands}It had printed:\n{printed}",
            self.name
        ))
    }

    /// The running processes of the test. Without /proc, none are found, and agents end only
    /// because their standard input is closed.
    fn processes(&self) -> Vec<Pid> {
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Ok(id) = entry.file_name().to_string_lossy().parse() else { continue };
            let environment = fs::read(entry.path().join("environ")).unwrap_or_default();
            let mut variables = environment.split(|byte| *byte == 0);
            if variables.any(|variable| variable == self.mark.as_bytes()) {
                found.extend(Pid::from_raw(id));
            }
        }
        found
    }
}

/// A line with the ID and the arguments of a process.
fn command_line(pid: Pid) -> String {
    let id = pid.as_raw_nonzero();
    let words = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
    format!("    {id} {:.300}\n", String::from_utf8_lossy(&words).replace('\0', " "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::process::exists;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_test_that_hangs_is_named_and_only_its_processes_are_stopped() {
        // Both shells block while they open a named pipe. The inner one loses its parent, and has
        // a process group of its own.
        let script = r#"(setsid sh -c 'echo orphan $$; : <"$0"' "$0" &); : <"$0""#;
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("never-written").display().to_string();
        assert_eq!(Process::start(Path::new("mkfifo"), &[&fifo]).finish(EXIT).code, Some(0));
        let start = |name| {
            let test = Watched::start(name, &["sh", "-c", script, &fifo]);
            let line = test.process.line("orphan ", EXIT).text;
            let orphan: u32 = line.strip_prefix("orphan ").unwrap().parse().unwrap();
            (test, orphan)
        };
        let (hung, orphan) = start("a::hangs");
        let (other, other_orphan) = start("a::hangs_too");
        let child = hung.process.pid();

        let error = hung.finish(Duration::ZERO).unwrap_err();
        let is_other_spared = exists(other_orphan);
        other.finish(Duration::ZERO).unwrap_err();
        assert!(is_other_spared);
        assert!(error.starts_with("a::hangs hangs, and was stopped"), "{error}");
        assert!(error.contains(&format!("    {orphan} sh -c echo orphan")), "{error}");
        assert!(error.ends_with(&format!("It had printed:\norphan {orphan}\n")), "{error}");
        eventually("its processes have ended", EXIT, || !exists(child) && !exists(orphan));
    }

    #[test]
    fn a_test_that_ends_keeps_its_exit_code_and_output() {
        let test = Watched::start("a::fails", &["sh", "-c", "echo out; echo err >&2; exit 3"]);
        let wanted = Output { code: Some(3), stdout: "out\n".into(), stderr: "err\n".into() };
        assert_eq!(test.finish(EXIT), Ok(wanted));
    }
}
