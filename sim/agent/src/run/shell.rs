//! Runs an operator's commands as root, and interrupts them.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use super::{Program, World};
use crate::{lock, process::Process};

/// What ends an attempt of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The command is killed at this one of its writes.
    Kill(u64),
    /// The power fails at this one of the command's writes.
    PowerAtWrite(u64),
    /// The power fails this many disk operations after the agent has begun to restart.
    PowerInRestart(u32),
    /// The command is killed after this many ticks, as while it waits for an answer.
    KillAtTick(u64),
}

impl Interruption {
    /// The interruption that the number of a step stands for.
    pub(super) const fn of(number: i64) -> Option<Self> {
        match number {
            0 => None,
            ..100 => Some(Self::Kill(number as u64)),
            100..200 => Some(Self::PowerAtWrite(number as u64 - 99)),
            _ => Some(Self::PowerInRestart(number as u32 - 199)),
        }
    }
}

pub(super) enum Ending {
    Success,
    Failure,
    Interrupted,
}

impl World {
    /// Records the check of an invariant. Returns `None` if that has ended the run.
    pub(super) fn demand(
        &self,
        invariant: &'static str,
        holds: bool,
        why: impl FnOnce() -> String,
    ) -> Option<()> {
        let mut checks = lock(&self.checks);
        checks.check(invariant, holds, why);
        holds.then_some(())
    }

    pub(super) fn text_of(&self, host: usize, path: &str) -> Option<String> {
        let bytes = lock(&self.machines[host].disk).content(Path::new(path))?;
        Some(String::from_utf8_lossy(&bytes).trim().into())
    }

    pub(super) fn open_shell(&mut self) {
        self.shell = Some(Program::with_command_line(&mut self.sim, 0, "root-shell".into()));
    }

    /// Runs a command once, and returns its output.
    pub(super) fn attempt(
        &mut self,
        host: usize,
        line: &str,
        mut interruption: Option<Interruption>,
    ) -> Option<(Ending, String)> {
        let (shell, command_line) = self.shell.as_ref()?;
        let name = shell.name.clone();
        let process = Process::new(&self.machines[host], name.clone(), self.random.bits());
        if let Some(Interruption::Kill(write) | Interruption::PowerAtWrite(write)) = interruption {
            process.writes_left.store(write, Relaxed);
        }
        command_line.replace(line.into());
        shell.process.replace(Some(Arc::clone(&process)));
        lock(&self.network).links[host].is_off = false;
        self.sim.bounce(&name);
        let mut is_cut = false;
        let mut ticks = 0;
        while !is_cut && !process.has_exited.load(Relaxed) {
            if let Some(Interruption::PowerInRestart(operations)) = interruption
                && self.adoption.is_restarting(host)
            {
                lock(&self.machines[host].disk).operations_left = Some(operations);
                interruption = None;
            }
            self.tick()?;
            ticks += 1;
            if interruption == Some(Interruption::KillAtTick(ticks)) {
                process.is_killed.store(true, Relaxed);
            }
            is_cut = process.is_killed.load(Relaxed) || lock(&self.network).links[host].is_off;
        }
        process.is_killed.store(true, Relaxed);
        self.sim.crash(&name);
        if is_cut && matches!(interruption, Some(Interruption::PowerAtWrite(_))) {
            self.power_off(host);
        }
        let (ending, verdict) = match process.has_succeeded.load(Relaxed) {
            _ if is_cut => (Ending::Interrupted, "interrupted"),
            true => (Ending::Success, "ok"),
            false => (Ending::Failure, "fails"),
        };
        let output = lock(&process.output).clone();
        // An invitation has the fingerprint of a random key, so it stays out of the run's hash.
        let word = line.split(' ').next()?;
        let mut checks = lock(&self.checks);
        checks.see("shell", format!("n{}$ quorate {word}: {verdict}", host + 1));
        checks.log("shell", format!("{line:.20}: {}", output.replace('\n', " | ")));
        Some((ending, output))
    }
}
