//! Starts other programs, and ends them with all processes that they have started.

use std::{io, process::Stdio};

use quorate_host::process::{self, Stop, Supervisor};
use tokio::process::Child;

/// A program and its process group, which is killed when this is dropped before the program exits.
#[derive(Debug)]
pub struct Program(pub Child, Supervisor);

impl Program {
    /// Starts a program in its own process group, without stdin. `variables` are added to its
    /// environment, and `output` holds its stdout and stderr.
    ///
    /// # Errors
    /// Fails if the operating system cannot start the program.
    pub fn start(
        program: &str,
        args: &[String],
        variables: &[(&'static str, String)],
        output: (impl Into<Stdio>, impl Into<Stdio>),
    ) -> io::Result<Self> {
        let mut command = process::command(program, args);
        command.envs(variables.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(output.0).stderr(output.1);
        process::spawn_supervised(&mut command, true).map(|(child, group)| Self(child, group))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // Kill only a program that still has a process ID, and so has not been reaped.
        if self.0.id().is_some() {
            self.1.stop(Stop::Kill);
        }
    }
}
