//! Runs the operator's commands as root, interrupts them, and repeats them.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{PATIENCE, RETRY_INTERVAL};
use crate::{lock, process::Process, run::World};

/// Time for which the operator repeats a command before ending the faults of the cluster.
const FAULT_PATIENCE: Duration = Duration::from_secs(4);

/// What ends the first attempt of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    /// The command is killed at this one of its writes.
    Kill(u64),
    /// The power fails at this one of the command's writes.
    PowerAtWrite(u64),
    /// The power fails this many disk operations after the agent has begun to restart.
    PowerInRestart(u32),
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

enum Ending {
    Success,
    Failure,
    Interrupted,
}

impl World {
    /// Ends all faults, and starts the servers. Clients that are off stay off.
    pub(super) fn repair_servers(&mut self) {
        self.heal();
        (0..self.scenario.servers).for_each(|server| self.start(server));
    }

    /// Repeats a command until it succeeds, and returns the output of all attempts. In a cluster
    /// without faults, no attempt may fail.
    pub(super) fn insist_on(
        &mut self,
        host: usize,
        line: &str,
        interruption: i64,
    ) -> Option<String> {
        let mut interruption = Interruption::of(interruption);
        let began = self.now();
        let mut all = String::new();
        loop {
            let was_calm = lock(&self.checks).conditions.calm_since().is_some();
            let (ending, output) = self.attempt(host, line, interruption.take())?;
            all += &output;
            match ending {
                Ending::Success => {
                    return self.demand("adoption-command", true, String::new).map(|()| all);
                }
                Ending::Interrupted => {}
                Ending::Failure => {
                    let is_excused = !was_calm && self.now() < began + PATIENCE;
                    self.demand("adoption-command", is_excused, || {
                        format!("at n{}, '{line:.13}' fails: {}", host + 1, output.trim())
                    })?;
                }
            }
            if self.now() > began + FAULT_PATIENCE {
                self.repair_servers();
            }
            self.start(host);
            let pause = RETRY_INTERVAL * self.random.between(1, 4) as u32;
            self.wait(pause)?;
        }
    }

    fn attempt(
        &mut self,
        host: usize,
        line: &str,
        mut interruption: Option<Interruption>,
    ) -> Option<(Ending, String)> {
        let (shell, command_line) = self.adoption.shell.as_ref()?;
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
        while !is_cut && !process.has_exited.load(Relaxed) {
            if let Some(Interruption::PowerInRestart(operations)) = interruption
                && self.adoption.is_restarting(host)
            {
                lock(&self.machines[host].disk).operations_left = Some(operations);
                interruption = None;
            }
            self.tick()?;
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
