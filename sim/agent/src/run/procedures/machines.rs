//! What the operator does at a machine: commands, files, services and the power switch.
//!
//! The supervisor does what the package's systemd units do.

use std::{
    path::Path,
    sync::{MutexGuard, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_host::simulated::{Host as _, Signal};

use super::{
    Operator, PATIENCE,
    model::{HostModel, Status},
};
use crate::{
    cluster::DATA_DIR,
    disk::Disk,
    lock,
    run::{CommandLine, Program, World},
};

pub(in crate::run) const SETTINGS: &str = "/etc/quorate.d/cluster.hcl";
pub(super) const SERVERS: &str = "/etc/quorate.d/cluster-servers.hcl";
pub(super) const HOST_TOKEN: &str = "/etc/quorate.d/cluster/host-token";
pub(super) const MANAGEMENT_TOKEN: &str = "/etc/quorate.d/cluster/management-token";
const PACKAGE: (&str, &str) =
    ("/etc/quorate.d/quorate.hcl", "data_dir = \"/var/lib/quorate\"\nleave_on_terminate = false\n");
const RESTART_DELAY: Duration = Duration::from_secs(2);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A power failure during a command strikes within this many ticks, which covers most commands.
pub(super) const COMMAND_TICKS: u32 = 16;

/// The result of a command.
pub(super) struct Output {
    pub(super) is_success: bool,
    /// Standard output and standard error.
    pub(super) text: String,
}

impl World {
    /// Adds the agent of each machine, then the proxy of each, and then the operator's shell.
    pub(super) fn add_programs(&mut self) -> Vec<CommandLine> {
        let all = 0..self.machines.len();
        let agents = all.clone().map(|host| (host, format!("n{}", host + 1)));
        let proxies = all.map(|host| (host, format!("n{}-proxy", host + 1)));
        let add = |(host, name): (usize, String)| {
            let (program, line) = Program::with_command_line(&mut self.sim, host, name);
            self.programs.push(program);
            line
        };
        agents.chain(proxies).chain([(0, "shell".into())]).map(add).collect()
    }

    /// Restarts failed agents and proxies after a delay, as systemd does. Their output stays
    /// readable until the restart.
    pub(in crate::run) fn supervise(&mut self) -> Option<()> {
        let now = self.now();
        for index in 0..2 * self.machines.len() {
            let program = &mut self.programs[index];
            let exited = program.process.borrow().clone().filter(|p| p.has_exited.load(Relaxed));
            let Some(process) = exited else { continue };
            if !process.is_killed.swap(true, Relaxed) {
                self.sim.crash(program.name.as_str());
                let has_left = process.has_succeeded.load(Relaxed) && index < self.machines.len();
                program.returns_at = (!has_left).then_some(now + RESTART_DELAY);
                let text = format!("{} has exited: {}", program.name, lock(&process.printed));
                lock(&self.checks).log("world", text);
            } else if program.returns_at.is_some_and(|at| at <= now) {
                self.kill(index);
                self.launch(index);
            }
        }
        lock(&self.checks).outcome.failure.is_none().then_some(())
    }
}

impl Operator {
    pub(super) fn disk(&self, machine: usize) -> MutexGuard<'_, Disk> {
        lock(&self.world.machines[machine].disk)
    }

    pub(super) fn read(&self, machine: usize, path: &str) -> Option<String> {
        let bytes = self.disk(machine).content(Path::new(path))?;
        Some(String::from_utf8_lossy(&bytes).trim().into())
    }

    pub(super) fn write(&self, machine: usize, path: &str, content: impl Into<Vec<u8>>) {
        self.disk(machine).install(Path::new(path), content);
    }

    /// Changes the file that `init` or `join` has written.
    pub(super) fn edit_settings(&self, machine: usize, edit: impl FnOnce(String) -> String) {
        let text = self.read(machine, SETTINGS).unwrap_or_default();
        self.write(machine, SETTINGS, edit(text) + "\n");
    }

    /// Sets the setting `key` to the machine's current address, in a file that overrides the one
    /// from `join`.
    pub(super) fn set_address(&self, machine: usize, key: &str) {
        let setting = format!("{key} = \"{}\"\n", self.world.leases[machine]);
        self.write(machine, &format!("/etc/quorate.d/own-{key}.hcl"), setting);
    }

    pub(super) fn host(&mut self, machine: usize) -> &mut HostModel {
        self.model.hosts.get_mut(&machine).expect("the machine is set up")
    }

    fn is_alive(&self, program: usize) -> bool {
        let process = self.world.programs[program].process.borrow();
        process.as_ref().is_some_and(|process| !process.has_exited.load(Relaxed))
    }

    /// The last message of an agent that has exited by itself.
    pub(super) fn exit_message(&self, machine: usize) -> Option<String> {
        let process = self.world.programs[machine].process.borrow().clone()?;
        process.has_exited.load(Relaxed).then(|| lock(&process.printed).clone())
    }

    fn launch(&mut self, program: usize, line: &str) {
        if !self.is_alive(program) {
            self.world.kill(program);
            self.command_lines[program].replace(line.into());
            lock(&self.world.network).links[self.world.programs[program].host].is_off = false;
            self.world.launch(program);
        }
    }

    /// Switches a machine on, and starts its agent and its proxy unless they already run.
    pub(super) fn start(&mut self, machine: usize) {
        self.launch(machine, "agent -config-dir=/etc/quorate.d");
        let Some(host) = self.model.hosts.get_mut(&machine) else { return };
        host.is_running = true;
        if self.has_mesh && !host.services.is_empty() {
            let line = format!("connect proxy -sidecar-for={}", host.sidecar());
            self.launch(self.world.machines.len() + machine, &line);
        }
        self.note_return(machine);
    }

    pub(super) fn bring_back(&mut self, machine: usize) {
        self.connect(machine, true);
        self.start(machine);
    }

    /// Updates the model for a host that is up again. It cannot find the cluster if none of the
    /// servers that it knows is left.
    fn note_return(&mut self, machine: usize) {
        let servers = self.model.machines(|host| host.is_enrolled() && host.terms.is_server);
        let Some(host) = self.model.hosts.get_mut(&machine).filter(|h| h.is_up()) else { return };
        let known = &host.known_servers;
        host.is_adrift |= !known.is_empty() && !servers.iter().any(|s| known.contains(s));
        if host.status == Status::Removed {
            self.model.returned.insert(host.name.clone());
        }
    }

    fn note_stop(&mut self, machine: usize) {
        if let Some(host) = self.model.hosts.get_mut(&machine) {
            (host.is_running, host.is_confirmed) = (false, false);
        }
    }

    /// Kills the agent.
    pub(super) fn kill(&mut self, machine: usize) {
        self.world.kill(machine);
        self.note_stop(machine);
    }

    /// `systemctl stop quorate quorate-proxy`.
    pub(super) fn stop(&mut self, machine: usize) -> Option<()> {
        self.world.kill(self.world.machines.len() + machine);
        if let Some(process) = &*self.world.programs[machine].process.borrow() {
            process.signal(Signal::Terminate).notify_one();
        }
        let end = self.world.now() + PATIENCE;
        while self.is_alive(machine) && self.world.now() < end {
            self.world.tick()?;
        }
        self.check("procedure", !self.is_alive(machine), || "an agent ignores SIGTERM".into())?;
        self.kill(machine);
        Some(())
    }

    pub(super) fn restart(&mut self, machine: usize) -> Option<()> {
        self.stop(machine).map(|()| self.start(machine))
    }

    pub(super) fn power_off(&mut self, machine: usize) {
        self.world.power_off(machine);
        self.note_stop(machine);
    }

    /// Takes a machine off the network, or puts it back.
    pub(super) fn connect(&mut self, machine: usize, is_connected: bool) {
        let loss_percent = if is_connected { 0 } else { 100 };
        lock(&self.world.network).links[machine].faults.loss_percent = loss_percent;
        let host = self.model.hosts.get_mut(&machine);
        if let Some(host) = host.filter(|host| host.is_connected != is_connected) {
            (host.is_connected, host.is_confirmed) = (is_connected, false);
            self.note_return(machine);
        }
    }

    /// Gives a machine another disk, and keeps the old one.
    pub(super) fn swap_disk(&mut self, machine: usize, disk: Disk) {
        self.power_off(machine);
        let old = std::mem::replace(&mut *self.disk(machine), disk);
        self.old_disks.extend(self.model.hosts.remove(&machine).map(|host| (machine, (old, host))));
        self.kept_snapshots.remove(&machine);
        self.connect(machine, true);
        lock(&self.world.network).links[machine].is_off = false;
    }

    /// Gives a machine an empty disk, as if quorate had just been installed and not yet set up.
    pub(super) fn wipe(&mut self, machine: usize) {
        self.swap_disk(machine, Disk::default());
        self.write(machine, PACKAGE.0, PACKAGE.1);
    }

    /// Removes the data directory of an agent that does not run.
    pub(super) fn erase_data(&mut self, machine: usize) {
        self.disk(machine).uninstall(Path::new(DATA_DIR));
        self.kept_snapshots.remove(&machine);
    }

    /// Runs a command as root. After a power failure in its middle, the operator repeats it.
    pub(super) fn run(&mut self, machine: usize, line: &str) -> Option<Output> {
        loop {
            if let Some(output) = self.run_once(machine, line)? {
                return Some(output);
            }
        }
    }

    /// Like [`Self::run`], but returns `Some(None)` after a power failure, once the host has
    /// started again.
    fn run_once(&mut self, machine: usize, line: &str) -> Option<Option<Output>> {
        let (shell, word) = (self.world.programs.len() - 1, line.split(' ').next()?);
        let mut ticks_left = self.interruption.take_if(|_| word != "invite");
        // `init` and `join` write all their files within one tick, so interrupt them after a number
        // of disk operations instead of ticks.
        if matches!(word, "init" | "join") {
            self.disk(machine).operations_left = ticks_left.take();
        }
        self.world.programs[shell].host = machine;
        self.launch(shell, line);
        let process = self.world.programs[shell].process.borrow().clone()?;
        let cut_at = ticks_left.map(|ticks| ticks % COMMAND_TICKS);
        for tick in 0.. {
            if cut_at == Some(tick) {
                self.world.power_off(machine);
            }
            if let Some((other, _)) = self.boot.take_if(|(_, at)| *at <= self.world.now()) {
                self.start(other);
            }
            if !self.is_alive(shell) {
                break;
            }
            self.world.tick()?;
        }
        self.disk(machine).operations_left = None;
        let is_cut = process.is_killed.load(Relaxed);
        self.world.kill(shell);
        let is_success = process.has_succeeded.load(Relaxed);
        let text = lock(&process.output).trim().to_owned();
        let verdict =
            if is_cut { "power failure" } else { ["fails", "ok"][usize::from(is_success)] };
        let mut checks = lock(&self.world.checks);
        // Add only the subcommand and its result to the hash that shows whether two runs were
        // identical. Arguments and output may contain an invitation, which differs between runs
        // because it has the fingerprint of a random key.
        checks.see("shell", format!("n{}$ quorate {word}: {verdict}", machine + 1));
        checks.log("shell", format!("{line:.80}: {:.600}", text.replace('\n', " | ")));
        drop(checks);
        if !is_cut {
            return Some(Some(Output { is_success, text }));
        }
        if self.model.hosts.get(&machine).is_some_and(|host| host.is_running) {
            self.note_stop(machine);
            self.start(machine);
            self.world.wait(RETRY_INTERVAL)?;
        }
        Some(None)
    }

    /// Repeats a command until its output satisfies the caller's condition, or time runs out.
    pub(super) fn repeat(
        &mut self,
        (machine, line): (usize, &str),
        is_good: impl Fn(&Output) -> bool,
    ) -> Option<Output> {
        let end = self.world.now() + PATIENCE;
        loop {
            let output = self.run(machine, line)?;
            if is_good(&output) || self.world.now() >= end {
                return Some(output);
            }
            self.world.wait(RETRY_INTERVAL)?;
        }
    }

    /// Repeats a command of the manual until it succeeds. Returns its output.
    pub(super) fn insist(&mut self, machine: usize, line: &str) -> Option<String> {
        self.insist_or(machine, line, &[])
    }

    /// Like [`Self::insist`], but also accepts the errors in `done`, which mean that an earlier
    /// attempt has done the work.
    pub(super) fn insist_or(
        &mut self,
        machine: usize,
        line: &str,
        done: &[&str],
    ) -> Option<String> {
        let is_done = |output: &Output| {
            output.is_success && !output.text.contains("is alive, so it stays")
                || done.iter().any(|text| output.text.contains(text))
        };
        let output = self.repeat((machine, line), is_done)?;
        let why = || format!("at n{}, '{line:.60}' fails: {}", machine + 1, output.text);
        self.check("procedure", is_done(&output), why)?.then_some(output.text)
    }

    /// Runs a command, and checks that it fails with the expected reason in its output.
    pub(super) fn expect_refusal(
        &mut self,
        machine: usize,
        line: &str,
        reason: &str,
    ) -> Option<()> {
        let is_over = |output: &Output| output.is_success || output.text.contains(reason);
        let Output { is_success, text } = self.repeat((machine, line), is_over)?;
        let why = || format!("at n{}, '{line:.40}' does not say '{reason}': {text}", machine + 1);
        self.check("refusal", !is_success && text.contains(reason), why)?.then_some(())
    }
}
