//! The feature `operator`: an operator follows the manual with the commands that ship, between
//! faults of machines. After each step, the cluster is compared with a reference model.
//!
//! A step that the manual does not allow at that moment does nothing. After a failure that
//! `tests/known-failures.txt` lists, the model is adjusted to match the cluster. If that is not
//! possible, the run ends without a failure.
//!
//! - `diagnosis` compares `doctor` with the model, and runs the repairs that it prints.
//! - `recovery` has snapshots and the loss of servers, and `access` has tokens, keys and CAs.
//! - `hosts` removes, replaces and copies hosts.
//! - `enrollment` has `init`, `invite` and `join`.
//! - `audit` compares the cluster with the model.
//! - `machines` runs commands and services.
//! - `model` is the reference model.
//!
//! # Scenarios
//!
//! The operator sets a cluster up with `quorate init`, and then follows 12 random procedures (40
//! with `--dense`) from docs/getting-started/secure-cluster.md and docs/guides/recovery.md,
//! sometimes with a small mistake. Each command is the CLI's own code, run as root on a simulated
//! host. `sim agent --profile operations --only operator` runs such scenarios, and
//! `sim agent --days 730` lets each last two years, with one procedure or fault a day.
//!
//! ```text
//! servers 3 clients 1 seed 7 mesh operator   # n5 and n6 are empty machines
//! at 1s interrupt 30                         # the power fails in the next command
//! at 1s add n5 1                             # invite -server, and join
//! at 2s poweroff n2
//! at 3s doctor n1 1                          # n2 is gone for good: do what doctor prints
//! ```
//!
//! The model tracks which hosts, voters, tokens, invitations, services, KV keys and revoked secrets
//! the cluster should have. After each step, the cluster has 60 s to agree with the model. Because
//! steps take varying time, the times in the scenario file give only the pauses between steps.
//!
//! The model predicts one outcome for each step from the manual. Where a fault allows two, the
//! operator first does what the manual says: repeats an interrupted command, runs `join` on a
//! returning server that needs it, and starts the voters that have failed while a server replaces
//! its Raft log.
//!
//! When `join` fails, the operator follows the advice in the error message. Half of the power
//! failures in an eviction are timed to follow the revocation. The leader must then finish the
//! eviction without another command. Each run ends with `quorate doctor`, and with the repair of
//! all that is broken. In half of the runs, the clock is wrong during `init`. A run that ends early
//! counts as a failure only with `--days`.
//!
//! # Invariants
//!
//! - `procedure`: A command of the manual succeeds within 60 s, also after a power failure in its
//!   middle. After a rotation of the gossip key, each voter's WAN pool has exactly the twin of its
//!   LAN key, which docs/reference/federation.md explains.
//! - `eviction-waits`: While a voter is down, `quorate hosts` shows an evicted host as `evicting`
//!   and names that voter, and no server switches to a new gossip key.
//! - `join`: `quorate join` with a valid invitation succeeds, or its error names a step that helps.
//!   The command finds the invitation within other pasted text, and never reports success on a
//!   clone of another host.
//! - `refusal`: A wrong invitation, name or snapshot, and a command at the wrong moment, fail with
//!   their reason. A refused `join` leaves no files.
//! - `host-works`: Each enrolled host that is up is a gossip member, has working tokens, reads the
//!   expected KV keys, is in DNS, and enforces the current intention. DNS and the mesh keep working
//!   without a quorum.
//! - `voters`: Each server that is up is a Raft voter, and no removed server is. A dead server
//!   loses its vote exactly if three other voters remain. A server that has lost its log does not
//!   count toward the quorum until it has become a voter again.
//! - `removed-host`: An evicted host does not have the new gossip key. A locked-out host is not a
//!   member, is not in DNS, and gets no mesh connection, unless the only record of its token was in
//!   a Raft log that has been lost. No host of another cluster is a member. A host that is down
//!   appears in DNS only at an agent that may be cut off itself (docs/concepts/outages.md), and
//!   never together with a live host.
//! - `revoked-secret`: A token that was deleted, or whose host was removed or replaced, never works
//!   again. A snapshot restore may bring the token back only if the Raft log was lost and the
//!   snapshot predates the revocation.
//! - `host-permissions`: A host's token can change only that host's node, and a request without a
//!   token can change nothing. A host announces only the services in its list. Only `hosts`, an
//!   edit of its policy and an invitation with `-service` change that list.
//! - `invitations`: Each invitation is listed with the right status and number of uses.
//! - `acl-bootstrap`: `acl bootstrap` works exactly once after a reset of the ACL bootstrap. A
//!   snapshot restore does not make the command work again.
//! - `fencing-token`: A lock's `LockIndex` keeps growing through all procedures, including
//!   restores.
//! - `snapshot-series`: Each server has a recent scheduled snapshot, and no more snapshots than
//!   `retain` allows. Snapshots from before the cluster was rebuilt are not deleted.
//! - `missed-cause`: `doctor` reports each existing fault within 60 s. If a loss of the Raft log
//!   has erased a host from the servers' data, `doctor` on that host must report the fault.
//! - `false-alarm`: Without a fault, all findings must clear within 130 s, except two: too few
//!   servers, and (after the first day) snapshots that are not copied off the servers.
//! - `repair`: The repair that `doctor` prints fits the fault, and all other invariants hold once
//!   the operator has carried it out.

mod access;
mod audit;
mod diagnosis;
mod enrollment;
mod hosts;
mod machines;
mod model;
mod recovery;

use std::{
    collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use quorate_host::net::TcpListener;

use super::{CommandLine, World};
use crate::{
    cluster::{DB_PORT, MANAGEMENT},
    disk::Disk,
    known::known_failures,
    lock,
    random::Random,
    scenario::{Kind, Step},
    workload::echo,
};
pub(super) use access::new_agent_ca;
use audit::Subject;
pub(super) use machines::SETTINGS;
use model::{HostModel, Model, REAP_HOURS, State, Terms};

/// The invariants that only scenarios with the simulated operator check. The documentation of this
/// module describes them.
pub const OPERATOR_INVARIANTS: [&str; 12] = [
    "procedure",
    "refusal",
    "join",
    "host-works",
    "removed-host",
    "revoked-secret",
    "host-permissions",
    "invitations",
    "acl-bootstrap",
    "fencing-token",
    "snapshot-series",
    "repair",
];

/// Time in which a command must succeed, and the cluster must agree with the model.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long to wait for a wrong result to correct itself if `tests/known-failures.txt` lists it.
/// Waiting for all of `PATIENCE` would only slow the run.
const SHORT_PATIENCE: Duration = Duration::from_secs(8);
/// The interval at which gossip looks for failed members to reap.
const REAP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which the leader looks for hosts to expire: those that have joined with an
/// invitation for unlimited uses, and that gossip has reaped.
const LOOK_INTERVAL: Duration = Duration::from_secs(600);
/// Number of KV keys that the operator overwrites in turn, so that lost data shows.
const KEYS: u64 = 5;
/// The hours by which the first host's clock may be ahead at `init`. The seed picks one entry.
const WRONG_HOURS: [i64; 8] = [0, 0, 0, 0, 3, -3, 400 * 24, -40 * 365 * 24];

struct Operator {
    world: World,
    model: Model,
    has_mesh: bool,
    /// The command line of each entry of `world.programs`.
    command_lines: Vec<CommandLine>,
    /// The previous disk of each machine.
    old_disks: BTreeMap<usize, (Disk, HostModel)>,
    /// The snapshots that the operator has saved, each with its expected content, the latest last.
    backups: Vec<(Vec<u8>, State)>,
    /// For each machine, the scheduled snapshot files from before the cluster lost its Raft log.
    /// The server must not delete them.
    kept_snapshots: BTreeMap<usize, Vec<PathBuf>>,
    /// If set, the power fails during the next command. The number selects the disk operation or
    /// tick.
    interruption: Option<u32>,
    /// A machine that starts during the next command, and when.
    boot: Option<(usize, Duration)>,
    /// Selects how the operator garbles the next invitation when pasting it into `join`, such as
    /// with quotes or a line break. 0 leaves it intact.
    paste: i64,
    /// Whether the newest invitation may be used again, because the steps since then have only
    /// added hosts.
    may_reuse_invitation: bool,
    /// Whether the next `join` has `-rotate`.
    rotates: bool,
    /// The number of hosts installed so far, which gives each a unique port.
    installations: u16,
    /// The number of KV writes so far, which gives each a unique value.
    writes: u64,
}

/// Runs a scenario with the feature `operator`.
pub(super) fn run(mut world: World) -> Option<()> {
    let (scenario, command_lines) = (world.scenario.clone(), world.add_programs());
    let mut operator = Operator {
        world,
        model: Model::default(),
        has_mesh: scenario.has("mesh"),
        command_lines,
        old_disks: BTreeMap::new(),
        backups: Vec::new(),
        kept_snapshots: BTreeMap::new(),
        interruption: None,
        boot: None,
        paste: 0,
        may_reuse_invitation: false,
        rotates: false,
        installations: 0,
        writes: 0,
    };
    let result = operator.work();
    if result.is_none() {
        let mut checks = lock(&operator.world.checks);
        checks.log("world", "the run ends here".into());
        checks.outcome.is_cut_short = true;
    }
    result
}

fn is_known(invariant: &str, message: &str) -> bool {
    known_failures().any(|known| known.matches(invariant, message))
}

impl Operator {
    /// Records the check of an invariant, and returns `holds`. Returns `None`, which ends the run,
    /// after a failure that `tests/known-failures.txt` does not list.
    fn check(
        &self,
        invariant: &'static str,
        holds: bool,
        why: impl FnOnce() -> String,
    ) -> Option<bool> {
        let mut checks = lock(&self.world.checks);
        checks.check(invariant, holds, why);
        checks.outcome.failure.is_none().then_some(holds)
    }

    fn work(&mut self) -> Option<()> {
        self.set_up()?;
        let mut last_ms = 0;
        for step in &self.world.scenario.steps.clone() {
            self.world.wait(Duration::from_millis(step.at_ms - last_ms))?;
            last_ms = step.at_ms;
            lock(&self.world.checks).see("world", step.to_string());
            lock(&self.world.checks).outcome.reached.insert(step.kind.form().0);
            self.step(*step)?;
        }
        lock(&self.world.checks).see("world", "the operator repairs all that is left".into());
        self.step(Step::new(last_ms, Kind::Doctor, 0, 0))
    }

    /// Sets the cluster up as docs/getting-started/secure-cluster.md says. The operator keeps a
    /// management token of their own, and a first snapshot.
    fn set_up(&mut self) -> Option<()> {
        for machine in 0..self.world.machines.len() {
            self.wipe(machine);
            let db = self.world.machines[machine].stack.listen(SocketAddr::from(([0; 4], DB_PORT)));
            self.world.spawn(echo(TcpListener::Simulated(db.ok()?)));
        }
        let interruption = self.world.random.between(1, 200) as u32;
        self.interruption = Some(interruption);
        // Until NTP corrects it, the clock of the first host may be wrong.
        let hours = self.wrong_hours();
        self.world.machines[0].clock_offset_ms.store(hours * 3_600_000, Relaxed);
        self.init(0, self.world.scenario.init_flags())?;
        self.insist(
            0,
            &format!("acl token create -policy-name=global-management -secret={MANAGEMENT}"),
        )?;
        self.world.machines[0].clock_offset_ms.store(0, Relaxed);
        if self.world.scenario.has("enforced") {
            self.insist(0, "hosts -enforce -yes")?;
        }
        self.set_intention(true)?;
        self.register_services(0)?;
        for machine in 1..self.world.scenario.primary() {
            let is_server = machine < self.world.scenario.servers;
            self.add(machine, None, Terms { is_server, ..Terms::default() })?;
        }
        self.settle()?;
        self.save()
    }

    fn step(&mut self, step: Step) -> Option<()> {
        use Kind::{Erase, Evict, EvictAtBoot, Recover, Reinstall, Remove, TakeOver};
        match step.kind {
            Kind::Interrupt => self.interruption = Some(step.number as u32),
            Kind::Paste => self.paste = step.number,
            _ => {
                let interruption = self.interruption.take();
                self.may_reuse_invitation &= matches!(step.kind, Kind::Add | Kind::Misjoin);
                // Before a procedure that may take a server away, a careful operator waits until
                // all servers vote again. Faults strike without that wait.
                if matches!(
                    step.kind,
                    Erase | Evict | EvictAtBoot | Recover | Reinstall | Remove | TakeOver
                ) {
                    self.await_votes()?;
                }
                self.put_strays_away(step)?;
                self.interruption = interruption;
                if !self.inject(step)? && self.model.has_quorum() {
                    self.follow_manual(step)?;
                }
                (self.interruption, self.paste) = (None, 0);
                // Do not wait after the step `erase`, which deletes a host's data, so that the next
                // step can hit before an erased server is a voter again.
                if step.kind != Erase {
                    self.await_votes()?;
                }
                self.settle()?;
            }
        }
        Some(())
    }

    /// Applies a step if it is of a kind that needs no quorum. Returns whether it was.
    fn inject(&mut self, Step { kind, host, number, .. }: Step) -> Option<bool> {
        let all = self.model.machines(|_| true);
        match kind {
            Kind::Crash => self.kill(host),
            Kind::Poweroff => self.power_off(host),
            Kind::Restart if all.contains(&host) => {
                self.kill(host);
                self.start(host);
            }
            Kind::Isolate if all.contains(&host) => self.connect(host, false),
            Kind::Heal => all.into_iter().for_each(|machine| self.connect(machine, true)),
            Kind::Age => self.age(number)?,
            Kind::Outage => self.outage(number)?,
            Kind::Vpn => self.add_vpn(host)?,
            Kind::Recover => self.recover(host)?,
            Kind::Rebuild => self.rebuild(host, number == 0)?,
            Kind::Doctor => self.consult_doctor(host, number == 1)?,
            _ => return Some(false),
        }
        Some(true)
    }

    fn follow_manual(&mut self, Step { kind, host, peer, number, .. }: Step) -> Option<()> {
        let (is_server, is_limited, is_ephemeral) = (number == 1, number == 2, number == 3);
        match kind {
            Kind::Add => self.add(host, None, Terms { is_server, is_limited, is_ephemeral }),
            Kind::Join => self.rejoin(host),
            Kind::Renew => self.renew(host),
            Kind::Rename => self.rename(host, number),
            Kind::Renumber => self.renumber(host),
            Kind::Evict => self.evict_any(host),
            Kind::EvictAtBoot => self.evict_at_boot(host, number),
            Kind::EvictInRotation => self.evict_in_rotation(host, number),
            Kind::Misjoin => self.misjoin(host, number),
            Kind::Remove => self.remove(host, number),
            Kind::TakeOver => self.take_over(host, peer),
            Kind::Reinstall => self.reinstall(host, number),
            Kind::Erase if number == 0 => self.lose_data(host),
            Kind::Erase => self.lose_raft_log(host),
            Kind::Copy => self.copy(host, peer),
            Kind::BootOld => self.boot_old(host, peer),
            Kind::MoveOut if number == 0 => self.move_out(host),
            Kind::MoveOut => self.redirect(host),
            Kind::Delete => self.delete(host, number),
            Kind::Limit => self.limit(host, number == 1),
            Kind::NewManagement if number == 0 => self.replace_initial_management(),
            Kind::NewManagement => self.reset_bootstrap(),
            Kind::Serve => self.serve(host, number),
            Kind::Overreach => self.overreach(host),
            Kind::Intention => self.set_intention(number == 1),
            Kind::RotateKey => self.rotate_key(),
            Kind::RotateTwice => self.rotate_twice(number),
            Kind::RotateCa => self.rotate_service_ca(),
            Kind::RotateAgentCa => self.rotate_agent_ca(),
            Kind::Save => self.save(),
            Kind::Load => self.load(number),
            _ => Some(()),
        }
    }

    /// Waits until the cluster agrees with the reference model. With a quorum, then writes and
    /// reads a KV key and takes a lock, as an application would.
    fn settle(&mut self) -> Option<()> {
        self.model.note_strays();
        if self.model.has_quorum() {
            for server in self.model.machines(|host| self.model.needs_join_to_vote(host)) {
                self.rejoin(server)?;
            }
        }
        while let Some(subject) = self.audit()? {
            match subject {
                Subject::Secret(secret) => self.model.reinstate(&secret),
                Subject::Host(machine) => self.discard(machine)?,
                Subject::Cluster => return None,
            }
        }
        if !self.model.has_quorum() {
            return Some(());
        }
        self.await_rotation()?;
        self.writes += 1;
        let (key, value) = (format!("data/{}", self.writes % KEYS), self.writes.to_string());
        self.administer(&format!("kv put {key} {value}"))?;
        let read = self.administer(&format!("kv get {key}"))?;
        self.check("host-works", read == value, || format!("{key} is {read} after {value}"))?;
        self.model.state.keys.insert(key, value);
        self.take_lock()
    }

    /// The hours by which the clock of the first host is ahead when it runs `quorate init`.
    fn wrong_hours(&self) -> i64 {
        Random::new(self.world.scenario.seed, "clock").pick(&WRONG_HOURS)
    }

    /// Lets hours pass for a running cluster. If a host expires meanwhile, at least four days pass:
    /// its three days may have begun anew with a restart of the leader, and the leader can act only
    /// between the simulator's jumps of the clock.
    fn age(&mut self, mut hours: i64) -> Option<()> {
        if !self.model.expiring(hours).is_empty() {
            hours = hours.max(REAP_HOURS + 24);
        }
        self.world.age(Duration::from_secs(hours as u64 * 3600))?;
        self.note_hours(hours);
        for machine in self.model.expiring(0) {
            // A clock jump does not advance gossip's timers, so wait for gossip to reap the member.
            // The leader then deletes the token in its second periodic scan for reaped hosts.
            self.world.wait(REAP_INTERVAL)?;
            (0..2).try_for_each(|_| self.world.age(LOOK_INTERVAL))?;
            let name = self.host(machine).name.clone();
            self.model.expire(&name);
        }
        self.check_schedule()
    }

    /// Cuts the power of all machines for `hours`, and then starts those that were running.
    fn outage(&mut self, hours: i64) -> Option<()> {
        let running = self.model.machines(|host| host.is_running);
        (0..self.world.machines.len()).for_each(|machine| self.power_off(machine));
        self.world.jump(Duration::from_secs(hours as u64 * 3600));
        running.into_iter().for_each(|machine| self.start(machine));
        self.note_hours(0);
        Some(())
    }

    /// Adds `hours` to the downtime of failed hosts in the model.
    fn note_hours(&mut self, hours: i64) {
        let has_quorum = self.model.has_quorum();
        for host in self.model.hosts.values_mut() {
            host.is_confirmed &= has_quorum;
            host.hours_down += if host.is_up() { 0 } else { hours };
        }
    }

    /// Switches off strays before a procedure, as an operator would. A stray is an agent that runs
    /// without being enrolled, such as an old VM or a copy. A stray server is also switched off
    /// before a fault, because it might vote.
    fn put_strays_away(&mut self, step: Step) -> Option<()> {
        use Kind::{Crash, Doctor, Evict, Heal, Isolate, Join, Poweroff, Restart};
        let stays = |model: &Model, machine: usize, host: &HostModel| match step.kind {
            Restart | Heal => true,
            Join => machine == step.host,
            Evict => machine == step.host && model.has_expired(host),
            Doctor => host.is_copy(),
            Crash | Poweroff | Isolate => !host.terms.is_server,
            _ => false,
        };
        let is_stray = |host: &HostModel| !host.is_enrolled() && host.is_up();
        for machine in self.model.machines(is_stray) {
            if !stays(&self.model, machine, &self.model.hosts[&machine]) {
                self.put_away(machine)?;
            }
        }
        Some(())
    }
}
