//! Starts other programs, and ends them with all processes that they have started.

use std::{io, process::Stdio};

use quorate_host::process;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

/// A program and its process group, which is killed when this is dropped before the program exits.
#[derive(Debug)]
pub struct Program(pub Child);

impl Program {
    /// Starts a program in a process group of its own, without input. `variables`: what its
    /// environment has in addition. `output`: where its output and its errors go.
    ///
    /// # Errors
    /// The system's error.
    pub fn start(
        program: &str,
        args: &[String],
        variables: &[(&'static str, String)],
        output: (impl Into<Stdio>, impl Into<Stdio>),
    ) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.args(args).envs(variables.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(output.0).stderr(output.1);
        process::spawn(command.process_group(0)).map(Self)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // There is no ID once the program has exited and was waited for.
        let id = self.0.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        if let Some(id) = id {
            // This fails only if all of them have exited.
            let _ = kill_process_group(id, Signal::KILL);
        }
    }
}
