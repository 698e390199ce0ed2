//! Runs a scenario: starts the cluster, applies the steps, ends all faults, and checks that the
//! cluster converges.
//!
//! A new cluster has 40 s to converge, and then the steps begin. Five seconds after the last step,
//! all faults end, and the cluster has two minutes to converge again. Then the clients stop, and
//! the cluster's network and disk activity must fall to idle levels.
//!
//! # Invariants
//!
//! - `exit`: No agent exits by itself, unless its disk is full or it has no address.
//! - `panic`: Nothing panics.

mod adoption;
mod doctor;
#[macro_use]
mod drills;
mod enroll;
mod keyrings;
mod migration;
mod procedures;
mod rest;
mod shell;
mod sites;
mod steps;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    pin::Pin,
    process::ExitCode,
    rc::Rc,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_agent::rpc::IMAGINED_MEMBERS;
use quorate_host::{fs, net::TcpListener};
use tokio::sync::{mpsc, oneshot};

use crate::{
    checks::{Checks, Outcome},
    client::Client,
    cluster::{self, CONFIG_FILE, DB_PORT, LARGE_CLUSTER_FILE, SETUP_FILE},
    conditions::{Conditions, HostState},
    consul::Consul,
    disk::Disk,
    event_loops::EventLoops,
    generate::GENTLE,
    lock,
    log::Log,
    network::{Blackout, Faults, Link, Network, TICK},
    process::{self, Installed, Machine, Process},
    random::Random,
    scenario::{Kind, Scenario, Step},
    snapshots,
    socket::Stack,
    workload::{User, echo},
};
use adoption::Adoption;
pub use procedures::OPERATOR_INVARIANTS;

/// Time for a new cluster to converge.
const STARTUP: Duration = Duration::from_secs(40);
/// Time for the cluster to converge after all faults have ended.
const CONVERGENCE: Duration = Duration::from_secs(120);
/// Time for which the last step's fault lasts.
const LAST_STEP: Duration = Duration::from_secs(5);
/// Time for which clients keep running after the final convergence, so that they check all that
/// they have written.
const AFTERMATH: Duration = Duration::from_secs(6);
/// The longest downtime of an agent during which its services stay in DNS even if all other agents
/// restart too. A restarted agent delays its first answers slightly longer than this, to wait for
/// the others.
const SHORT_RESTART: Duration = Duration::from_millis(1500);
/// The largest clock skew at which a host still accepts a newly issued certificate.
const MAX_SKEW_MS: i64 = 60_000;

/// The arguments with which a program starts next.
type CommandLine = Rc<RefCell<String>>;
type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Runs a scenario. A panic becomes a failure.
pub fn run(scenario: &Scenario, keeps_events: bool) -> Outcome {
    let checks = Arc::new(Mutex::new(Checks::default()));
    lock(&checks).keeps_events = keeps_events;
    // These features and steps give agents reasons to warn that `Conditions` does not track, so the
    // logs are not checked with them.
    lock(&checks).expects_quiet_logs =
        ["wan", "operator", "drills", "datacenters"].iter().all(|f| !scenario.has(f))
            && [Kind::Clock, Kind::Tear].into_iter().all(|kind| !scenario.has_step(kind));
    // Drills and the simulated operator move the leadership in ways that `Checks` does not track.
    lock(&checks).expects_stable_leader =
        ["operator", "drills", "datacenters"].iter().all(|f| !scenario.has(f));
    lock(&checks).conditions = Conditions::new(scenario.servers, scenario.primary());
    let why = || "RUSTFLAGS replaces .cargo/config.toml; add `--cfg tokio_unstable`".into();
    lock(&checks).check("panic", cfg!(tokio_unstable), why);
    let log = Arc::clone(&checks);
    let log = Log(move |line| lock(&log).hear(&process::current().name, line));
    let _log = tracing::subscriber::set_default(log);
    if let Err(payload) = catch_unwind(AssertUnwindSafe(|| World::new(scenario, &checks).run())) {
        let text = payload.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
        lock(&checks).check("panic", false, || text.unwrap_or_default().into());
    }
    std::mem::take(&mut lock(&checks).outcome)
}

/// An agent or a proxy.
struct Program {
    host: usize,
    name: String,
    /// The running process, if any. The slot is shared with the closure by which turmoil starts it.
    process: Rc<RefCell<Option<Arc<Process>>>>,
    /// When the program starts again, if it was told to exit.
    returns_at: Option<Duration>,
    /// When the process was started, or was last frozen.
    started_at: Duration,
}

struct World {
    sim: EventLoops,
    scenario: Arc<Scenario>,
    checks: Arc<Mutex<Checks>>,
    network: Arc<Mutex<Network>>,
    machines: Vec<Arc<Machine>>,
    /// The agent of each host, and then the proxies.
    programs: Vec<Program>,
    users: Vec<User>,
    consul: Arc<Mutex<Consul>>,
    /// Sends tasks to the event loop that all simulated applications share, which runs them.
    tasks: mpsc::UnboundedSender<Task>,
    /// The hosts on which `web` listens. Dropping a host's sender closes its listener.
    listening: BTreeMap<usize, oneshot::Sender<()>>,
    /// The hosts that boot again at once when a scheduled power failure interrupts their writes.
    reboots: BTreeSet<usize>,
    /// The address that each host gets from DHCP.
    leases: Vec<IpAddr>,
    /// Each background task of the operator holds this mutex, so that the tasks run in order.
    operator: Arc<tokio::sync::Mutex<()>>,
    /// Counts the pending requests to `/v1/agent/leave`: each holds a clone until it ends.
    leaves: Rc<()>,
    /// The argument of `cluster::gossip_key` that gives the newest gossip key.
    key: u8,
    /// The number of address changes so far, which is also the last byte of the newest address.
    moves: u8,
    /// How far correct wall clocks are ahead of virtual time, because of outages and clock jumps.
    skipped_ms: i64,
    adoption: Adoption,
    /// The program that runs the operator's commands, with the feature `adopt` or `datacenters`.
    shell: Option<(Program, CommandLine)>,
    random: Random,
    /// This field is last so that it is dropped last: destructors of processes still use the
    /// simulated operating system.
    _installed: Installed,
}

impl World {
    fn new(scenario: &Scenario, checks: &Arc<Mutex<Checks>>) -> Self {
        let hosts = scenario.members() + usize::from(scenario.has("foreign"));
        let leases: Vec<IpAddr> = (1..=hosts).map(|n| [10, 0, 0, n as u8].into()).collect();
        let links = leases.iter().enumerate().map(|(host, ip)| Link {
            address: Some(*ip),
            is_behind_nat: scenario.is_behind_nat(host),
            ..Link::default()
        });
        let network = Arc::new(Mutex::new(Network::new(scenario.seed, links.collect())));
        let machine = |host| {
            let name = format!("n{}", host + 1);
            let stack = Stack { network: network.clone(), host };
            Arc::new(Machine { name, stack, disk: Mutex::default(), clock_offset_ms: 0.into() })
        };
        let machines: Vec<_> = (0..hosts).map(machine).collect();
        // A placeholder process for the destructors of killed processes. It counts as killed, so
        // they cannot write to a disk.
        let nobody = Process::new(&machines[0], "world".into(), scenario.seed);
        nobody.is_killed.store(true, Relaxed);
        let _installed = Installed::new(nobody);
        let mut sim = EventLoops::new(scenario.seed);
        let (tasks, mut waiting) = mpsc::unbounded_channel::<Task>();
        sim.client("users", async move {
            while let Some(task) = waiting.recv().await {
                tokio::task::spawn_local(task);
            }
            Ok(())
        });
        let mut programs = Vec::new();
        // The simulated operator adds its own programs, whose command lines change during the run.
        if !scenario.has("operator") {
            for (host, name, arguments) in cluster::programs(scenario) {
                programs.push(Program::new(&mut sim, host, name, &arguments));
            }
        }
        let scenario = Arc::new(scenario.clone());
        let checks = Arc::clone(checks);
        let user = |machine: &Arc<Machine>| User {
            client: Client { stack: machine.stack.clone(), port: 8500 },
            machine: Arc::clone(machine),
            scenario: Arc::clone(&scenario),
            checks: Arc::clone(&checks),
        };
        // The operator of several datacenters also sends requests on the spare machine.
        let used = if scenario.has("datacenters") { hosts } else { scenario.members() };
        Self {
            users: machines[..used].iter().map(user).collect(),
            random: Random::new(scenario.seed, "world"),
            consul: Arc::new(Mutex::new(Consul::new(&scenario))),
            listening: BTreeMap::new(),
            reboots: BTreeSet::new(),
            operator: Arc::default(),
            leaves: Rc::default(),
            key: 0,
            moves: 0,
            adoption: Adoption::default(),
            shell: None,
            skipped_ms: 0,
            sim,
            scenario,
            checks,
            network,
            machines,
            programs,
            tasks,
            leases,
            _installed,
        }
    }

    /// Runs the scenario. Like all methods that let time pass, this returns `None` once an
    /// invariant has failed.
    fn run(mut self) -> Option<()> {
        if self.scenario.has("operator") {
            return procedures::run(self);
        }
        if self.scenario.has("datacenters") {
            return sites::run(self);
        }
        for host in 0..self.machines.len() {
            self.replace_disk(host);
            match host {
                0 if self.scenario.has("invite") => self.init(None),
                _ => self.add(host)?,
            }
            self.toggle(host);
        }
        let db = self.machines[0].stack.listen(SocketAddr::from(([0; 4], DB_PORT))).ok()?;
        self.spawn(echo(TcpListener::Simulated(db)));
        if self.scenario.has("consul") {
            self.start_migration()?;
        }
        // Write the first intention at the last host, to cover a write in a second datacenter that
        // is still joining.
        let last = self.users.iter().rfind(|user| self.scenario.shares_intentions(user.host()))?;
        let first = self.users[0].clone();
        let last = last.clone();
        self.wait_for(
            async move { tokio::join!(biased; first.set_up(), last.set_first_intention()) },
        )?;
        if self.scenario.has("rekeying") {
            self.create_tokens()?;
        }
        self.users.iter().for_each(|user| self.spawn(user.clone().work()));
        self.converge(STARTUP)?;
        if self.scenario.has("adopt") {
            self.prepare_adoption()?;
        }
        let is_gentle = |step: &Step| GENTLE.contains(&step.kind) || adoption::is_gentle(*step);
        lock(&self.checks).is_gentle = self.scenario.steps.iter().all(is_gentle);
        lock(&self.checks).has_restarted = false;
        let ready_at = self.machines[0].now();
        let mut last_ms = 0;
        for step in self.scenario.steps.clone() {
            self.wait(Duration::from_millis(step.at_ms - last_ms))?;
            last_ms = step.at_ms;
            lock(&self.checks).see("world", step.to_string());
            lock(&self.checks).outcome.reached.insert(step.kind.form().0);
            self.apply(step)?;
        }
        if self.scenario.has("doctor") {
            return self.diagnose();
        }
        if self.scenario.has("drills") {
            return Some(());
        }
        self.wait(LAST_STEP)?;
        if self.scenario.has("adopt") {
            self.finish_adoption()?;
        }
        self.recover()?;
        if self.scenario.has("consul") {
            self.finish_migration()?;
        }
        let user = self.users[0].clone();
        self.wait_for(async move { user.expect_created_keys().await })?;
        self.wait(AFTERMATH)?;
        if self.scenario.has("adopt") {
            self.audit_adoption()?;
        }
        self.rest(ready_at)
    }

    fn now(&self) -> Duration {
        lock(&self.checks).outcome.elapsed
    }

    fn tick(&mut self) -> Option<()> {
        lock(&self.network).advance();
        lock(&self.checks).outcome.elapsed += TICK;
        self.watch_adoption();
        self.update_conditions();
        self.run_programs();
        if lock(&self.network).blackout == Blackout::Due {
            lock(&self.network).blackout = Blackout::None;
            lock(&self.checks).see("world", "all hosts lose power".into());
            self.outage(0);
        }
        for host in 0..self.machines.len() {
            if lock(&self.machines[host].disk).operations_left == Some(0) {
                self.power_off(host);
                if self.reboots.remove(&host) {
                    self.start(host);
                }
            }
        }
        if self.scenario.has("operator") {
            return self.supervise();
        }
        for index in 0..self.programs.len() {
            let Program { host, name, process, returns_at, .. } = &self.programs[index];
            let host = *host;
            let returns_at = *returns_at;
            let running = process.borrow().clone();
            if running.is_none() && returns_at.is_some_and(|at| at <= self.now()) {
                self.launch(index);
                continue;
            }
            let Some(process) = running.filter(|p| p.has_exited.load(Relaxed)) else { continue };
            // A proxy exits if its agent is not up yet. Its supervisor starts it again.
            let is_proxy = index >= self.machines.len();
            let why = format!("{name} has exited: {}", lock(&process.printed));
            // An agent may refuse to start if its disk is full or its host has no address.
            let has_address = lock(&self.network).links[host].address.is_some();
            let is_excused = is_proxy
                || returns_at.is_some()
                || !has_address
                || lock(&process.machine.disk).is_full;
            lock(&self.checks).log("world", why.clone());
            lock(&self.checks).check("exit", is_excused, || why);
            self.kill(index);
            self.programs[index].returns_at = returns_at;
            if is_proxy {
                self.launch(index);
            }
        }
        if self.is_solo_forgotten() {
            lock(&self.checks).is_gentle = false;
        }
        lock(&self.checks).outcome.failure.is_none().then_some(())
    }

    /// Runs each program that is not frozen for one tick.
    fn run_programs(&mut self) {
        let now = self.now();
        let mut frozen = Vec::new();
        for Program { name, process, started_at, .. } in &mut self.programs {
            if let Some(process) = process.borrow().as_ref().filter(|p| p.is_frozen()) {
                process.miss_tick();
                *started_at = now;
                frozen.push(name.as_str());
            }
        }
        self.sim.step(&frozen);
    }

    fn update_conditions(&self) {
        let state = |host: usize| {
            let program = &self.programs[host];
            let machine = &self.machines[host];
            let is_ending = program.returns_at.is_some() || self.adoption.is_restarting(host);
            let is_running = program.process.borrow().is_some() && !is_ending;
            let Link { address, mut faults, .. } = lock(&self.network).links[host].clone();
            if self.adoption.is_locked_out(host) {
                faults.loss_percent = 100;
            }
            let skew_ms = machine.clock_offset_ms.load(Relaxed) - self.skipped_ms;
            let is_frozen = program.process.borrow().as_ref().is_some_and(|p| p.is_frozen());
            let misses_rekeying = self.misses_rekeying(host);
            let has_old_key = is_running && self.has_old_key(host);
            let disk = lock(&machine.disk);
            HostState {
                started_at: (is_running && !is_frozen).then_some(program.started_at),
                is_frozen,
                is_stopping: is_ending && program.process.borrow().is_some(),
                address,
                faults,
                is_full: disk.is_full,
                has_slow_disk: !disk.latency.is_zero(),
                has_wrong_clock: skew_ms.abs() > MAX_SKEW_MS && self.scenario.has("tls"),
                misses_rekeying,
                has_old_key,
            }
        };
        let mut checks = lock(&self.checks);
        let now = checks.now();
        let consul = lock(&self.consul);
        checks.migration.update(now, consul.has_leader, consul.slow_percent > 0);
        let is_suspended = checks.is_restoring || checks.has_clone;
        checks.conditions.update(now, is_suspended, (0..self.scenario.primary()).map(state));
    }

    /// Whether the service `solo` may rightly vanish from DNS: the agent with its only instance is
    /// down for long, and no other agent stays up to remember it.
    fn is_solo_forgotten(&self) -> bool {
        let agents = &self.programs[..self.scenario.primary()];
        let now = self.now();
        let stays = |p: &Program| p.returns_at.is_none() && p.started_at + SHORT_RESTART <= now;
        let returns_at = agents.last().and_then(|solo| solo.returns_at);
        returns_at.is_some_and(|at| at > now + SHORT_RESTART) && !agents.iter().any(stays)
    }

    fn wait(&mut self, time: Duration) -> Option<()> {
        let end = self.now() + time;
        while self.now() < end {
            self.tick()?;
        }
        Some(())
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        assert!(self.tasks.send(Box::pin(task)).is_ok(), "the users' event loop runs");
    }

    fn wait_for<T: 'static>(&mut self, task: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, mut result) = oneshot::channel();
        self.spawn(async move { drop(sender.send(task.await)) });
        loop {
            self.tick()?;
            if let Ok(result) = result.try_recv() {
                return Some(result);
            }
        }
    }

    /// Runs `work` in the background at a random host, after the operator's earlier tasks.
    fn operate<F: Future<Output = ()> + 'static>(&mut self, work: impl FnOnce(User) -> F) {
        let host = self.random.bits() as usize % self.scenario.primary();
        let work = work(self.users[host].clone());
        let turn = Arc::clone(&self.operator);
        self.spawn(async move {
            let _turn = turn.lock().await;
            work.await;
        });
    }

    /// Waits until all agents answer correctly at the same time.
    fn converge(&mut self, time: Duration) -> Option<()> {
        let end = self.now() + time;
        loop {
            let users = self.users.clone();
            let turn = Arc::clone(&self.operator);
            let listening = self.listening.keys().copied().collect();
            let all = self.wait_for(async move {
                let _turn = turn.lock().await;
                for user in &users {
                    user.converged(&listening).await?;
                }
                Ok(())
            })?;
            let Err((invariant, why)) = all else {
                lock(&self.checks).see("world", "converged".into());
                lock(&self.checks).conditions.settle();
                return Some(());
            };
            let has_time = self.now() < end;
            lock(&self.checks).check(invariant, has_time, || why);
            self.wait(Duration::from_secs(1))?;
            if !has_time {
                return None;
            }
        }
    }

    /// Ends all faults, starts the stopped programs, and waits until all agents answer correctly.
    fn recover(&mut self) -> Option<()> {
        lock(&self.checks).see("world", "all faults end".into());
        self.heal();
        if std::mem::take(&mut lock(&self.checks).has_clone) {
            self.replace_disk(self.scenario.members());
        }
        (0..self.machines.len()).for_each(|host| self.start(host));
        while Rc::strong_count(&self.leaves) > 1 {
            self.tick()?;
        }
        self.converge(CONVERGENCE)
    }

    fn heal(&mut self) {
        lock(&self.network).blackout = Blackout::None;
        lock(&self.consul).has_leader = true;
        lock(&self.consul).slow_percent = 0;
        for (link, lease) in lock(&self.network).links.iter_mut().zip(&self.leases) {
            link.faults = Faults::default();
            link.bandwidth = None;
            link.address = Some(*lease);
        }
        for process in self.programs.iter().filter_map(|p| p.process.borrow().clone()) {
            process.frozen_ticks.store(0, Relaxed);
        }
        for machine in &self.machines {
            let mut disk = lock(&machine.disk);
            disk.is_full = false;
            disk.latency = Duration::ZERO;
            disk.operations_left = None;
            machine.clock_offset_ms.store(self.skipped_ms, Relaxed);
        }
    }

    /// Switches a host on, and starts those of its programs that do not run.
    fn start(&mut self, host: usize) {
        lock(&self.network).links[host].is_off = false;
        for index in 0..self.programs.len() {
            if self.programs[index].host == host {
                self.launch(index);
            }
        }
    }

    /// Starts a host that has an empty disk, with an invitation if the cluster uses them.
    fn add(&mut self, host: usize) -> Option<()> {
        if self.scenario.has("invite") && host < self.scenario.primary() {
            return self.invite(host);
        }
        self.start(host);
        Some(())
    }

    fn launch(&mut self, index: usize) {
        let now = self.now();
        let Program { host, name, process, returns_at, started_at } = &mut self.programs[index];
        if process.borrow().is_none() {
            *returns_at = None;
            *started_at = now;
            let seed = self.random.bits();
            process.replace(Some(Process::new(&self.machines[*host], name.clone(), seed)));
            self.sim.bounce(name.as_str());
        }
    }

    fn kill(&mut self, index: usize) {
        if index < self.machines.len() {
            let now = self.now();
            let mut checks = lock(&self.checks);
            checks.instances.agent_ends(index, now);
            checks.has_restarted = true;
        }
        let program = &mut self.programs[index];
        program.returns_at = None;
        if let Some(process) = program.process.take() {
            process.is_killed.store(true, Relaxed);
            self.sim.crash(program.name.as_str());
        }
    }

    fn power_off(&mut self, host: usize) {
        lock(&self.network).power_off(host);
        for index in 0..self.programs.len() {
            if self.programs[index].host == host {
                self.kill(index);
            }
        }
        lock(&self.machines[host].disk).lose_power(&mut self.random);
        if let Err(why) = snapshots::saved(&self.machines[host]) {
            lock(&self.checks).check("snapshot", false, || why);
        }
    }

    fn replace_disk(&mut self, host: usize) {
        self.power_off(host);
        lock(&self.checks).forget(host);
        let mut disk = Disk::default();
        disk.install(Path::new(CONFIG_FILE), cluster::config(&self.scenario, host, self.key));
        if self.scenario.has("own-ca") {
            self.adoption.install_certificates(&mut disk, host < self.scenario.servers, "dc1");
        }
        if self.scenario.has("consul") {
            disk.install(Path::new("/opt/consul/serf/local.snapshot"), String::new());
        }
        *lock(&self.machines[host].disk) = disk;
    }
}

impl Program {
    /// Registers a program with turmoil, the simulation runtime, without starting the program.
    fn new(sim: &mut EventLoops, host: usize, name: String, arguments: &str) -> Self {
        let process: Rc<RefCell<Option<Arc<Process>>>> = Rc::default();
        let slot = Rc::clone(&process);
        let words: Vec<_> = arguments.split(' ').map(Into::into).collect();
        sim.host(name.as_str(), move || {
            let process = slot.borrow().clone();
            let words = words.clone();
            async move {
                if let Some(process) = process {
                    process.enter();
                    if words[0] == "agent" {
                        set_up(&process).await;
                    }
                    if fs::exists(LARGE_CLUSTER_FILE) {
                        IMAGINED_MEMBERS.get().store(10_000, Relaxed);
                    }
                    let _exit_code = quorate::serve(&words).await;
                    process.has_exited.store(true, Relaxed);
                }
                std::future::pending().await
            }
        });
        Self { host, name, process, returns_at: None, started_at: Duration::ZERO }
    }

    /// Like [`Self::new`], for a program whose arguments change between its starts.
    fn with_command_line(sim: &mut EventLoops, host: usize, name: String) -> (Self, CommandLine) {
        let process: Rc<RefCell<Option<Arc<Process>>>> = Rc::default();
        let line = CommandLine::default();
        let (slot, given) = (Rc::clone(&process), Rc::clone(&line));
        sim.host(name.as_str(), move || {
            let words: Vec<_> = given.borrow().split_whitespace().map(Into::into).collect();
            let process = slot.borrow().clone();
            async move {
                if let Some(process) = process {
                    process.enter();
                    let code = quorate::serve(&words).await;
                    process.has_succeeded.store(code == ExitCode::SUCCESS, Relaxed);
                    process.has_exited.store(true, Relaxed);
                }
                std::future::pending().await
            }
        });
        sim.crash(name.as_str());
        (Self { host, name, process, returns_at: None, started_at: Duration::ZERO }, line)
    }
}

/// Repeats the `init` or `join` of a host until it has written the configuration.
async fn set_up(process: &Process) {
    let Ok(command) = fs::read_to_string(SETUP_FILE) else { return };
    let words: Vec<_> = command.split(' ').map(Into::into).collect();
    while !fs::exists("/etc/quorate.d/cluster.hcl") {
        let _exit_code = quorate::serve(&words).await;
        tracing::info!("{command}: {}", lock(&process.printed));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let running = self.programs.iter().filter_map(|program| program.process.take());
        running.for_each(|process| process.is_killed.store(true, Relaxed));
    }
}
