//! The replicated store in virtual time: servers with faulty networks, clocks and disks, and
//! clients whose histories are checked.
//!
//! This harness for a Raft cluster searches for interleavings that nobody has thought of: latencies
//! are random, faults overlap, and some runs use the real storage engine. The outcome of a request
//! is therefore not known in advance. To check the exact outcome, time or cost of one fault, write
//! a drill (`sim/src/drill/raft/cluster.rs`).
//!
//! A run depends only on its seed and its [`Profile`]. [`run`] prints nothing; `sim store` does.
//!
//! A run has one to five servers, which crash, lose power, are paused or partitioned, join, leave,
//! or are lost permanently. Disks are slow, full, lost or restored from an old copy. Sometimes all
//! servers but one lose their disks, and must not bootstrap a new cluster without the server that
//! still has the data. One run in 25 uses the real file format, on a simulated block device that
//! loses unsynced writes.
//!
//! Every client request goes through `store/src/client`, as in the agent. That module assigns write
//! IDs, decides when to retry and when to give up, and builds the queries with which agents update
//! their ACL replicas. To exercise the retries, the simulator often names the wrong server as the
//! leader. An attempt times out after 1.5 s instead of the agent's 15 s, because a whole run lasts
//! only 12 s.
//!
//! # Invariants
//!
//! The modules `check`, `journal`, `agents`, `intentions` and `clocks` describe the other
//! invariants.
//!
//! - `no-progress`: After the faults, all clients get responses.
//! - `behind`: After the faults, all servers have caught up.

mod agents;
mod check;
mod client;
mod clocks;
pub(crate) mod disk;
mod driver;
mod faults;
mod host;
mod intentions;
mod journal;
mod profile;
mod tokens;
pub(crate) mod uplink;

use std::{collections::BTreeMap, fmt, hash::Hasher};

use quorate_core::{ClusterId, NodeId};
use siphasher::sip::SipHasher13;
use store::{
    replica::Packet,
    server::{Call, Job, Members, Response},
};

use agents::Agents;
use check::Checks;
pub use check::Violation;
use client::Client;
use faults::Fault;
use host::{AttemptId, StoreHost};
pub use profile::Profile;

use crate::{
    keyed::{Draws, Purpose},
    pool,
};

/// When the faults end, in microseconds.
const HEAL: u64 = 5_000_000;
/// When clients stop sending requests, in microseconds.
const STOP: u64 = 10_500_000;
/// When the run ends.
const END: u64 = 12_000_000;
/// The time by which the cluster must have recovered. Every client must get an answer after it.
const RECOVERED: u64 = 9_000_000;
/// Milliseconds for which a host with limited bandwidth sends in one event.
const CARRY_MS: u64 = 2;

enum Event {
    Tick(usize, u32),
    Packet(usize, Vec<u8>),
    /// A host with limited bandwidth has sent for [`CARRY_MS`].
    Carry(usize),
    Written(usize, u32),
    /// The job of a server is finished.
    Worked(usize, u32, Box<Job>),
    Client(usize),
    /// One of a simulated agent's tasks, given by its ID, sends or retries an ACL-related request.
    Caller(usize),
    Request(usize, AttemptId, Call),
    /// The answer to an attempt arrives. `None` stands for a timeout or a refused connection.
    Answer(AttemptId, Option<Response>),
    /// The first host learns the state of the second host through gossip.
    Hear(usize, usize),
    Fault(Fault),
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tick(n, boot) => write!(f, "tick {n} boot {boot}"),
            Self::Packet(n, bytes) => match postcard::from_bytes::<Packet>(bytes) {
                Ok(p) => write!(f, "packet to {n} from {:?}: {:?}", p.from.id, p.body),
                Err(_) => write!(f, "packet to {n}"),
            },
            Self::Written(n, boot) => write!(f, "written {n} boot {boot}"),
            Self::Worked(n, boot, _) => write!(f, "job of {n} boot {boot}"),
            Self::Carry(n) => write!(f, "host {n} sends"),
            Self::Client(n) => write!(f, "client {n}"),
            Self::Caller(n) => write!(f, "caller {n}"),
            Self::Request(n, (client, number), Call { request, .. }) => {
                write!(f, "request to {n} from client {client}, {number}: {request:?}")
            }
            Self::Answer((client, number), what) => {
                write!(f, "answer to client {client}, {number}: {what:?}")
            }
            Self::Hear(n, other) => write!(f, "host {n} hears about {other}"),
            Self::Fault(fault) => write!(f, "fault: {fault:?}"),
        }
    }
}

/// What a run has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of answered requests.
    pub answers: u64,
    /// Number of events.
    pub events: u64,
    /// Index of the log at the end.
    pub index: u64,
}

#[derive(Debug)]
struct World {
    now: u64,
    sequence: u64,
    events: BTreeMap<(u64, u64), Event>,
    draws: Draws,
    voters: Vec<NodeId>,
    hosts: Vec<StoreHost>,
    clients: Vec<Client>,
    agents: Agents,
    checks: Checks,
    /// Hosts in different groups cannot reach each other.
    groups: Vec<u64>,
    /// Packet loss, in percent.
    loss: u64,
    /// Network latency, in microseconds.
    latency: u64,
    /// After the loss of most disks, an operator lets this server continue alone.
    survivor: Option<usize>,
    /// The Raft index that all servers must have applied at the end.
    last_index: u64,
    has_clock_steps: bool,
    has_congestion: bool,
    /// Whether steps are so short that ordinary entries and snapshots become jobs.
    has_jobs: bool,
    /// When the key with the long TTL was written, in milliseconds.
    long_key_since: Option<u64>,
}

/// The result of many runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepReport {
    /// Number of runs.
    pub runs: u64,
    /// Number of answered requests in all runs.
    pub answers: u64,
    /// Number of events in all runs.
    pub events: u64,
    /// A hash of what each run has done, in the order of seeds.
    pub hash: u64,
    /// The seeds that failed, with the first rule that was broken.
    pub failed: Vec<(u64, Violation)>,
}

/// Runs the store with many seeds, on several threads. `progress` is called after each run.
pub fn sweep(
    first: u64,
    seeds: u64,
    jobs: usize,
    max_failures: usize,
    progress: impl Fn() + Sync,
) -> SweepReport {
    sweep_with(|seed| run(seed, &mut |_, _| {}), (first, seeds), jobs, max_failures, progress)
}

/// Like [`sweep`], but calls `run` for each seed.
pub fn sweep_with(
    run: impl Fn(u64) -> Result<Report, Violation> + Sync + std::panic::RefUnwindSafe,
    (first, seeds): (u64, u64),
    jobs: usize,
    max_failures: usize,
    progress: impl Fn() + Sync,
) -> SweepReport {
    let failed = std::sync::atomic::AtomicUsize::new(0);
    let work = |n| {
        let seed = first.wrapping_add(n);
        // Catch a panic, so that it is reported as a failure of this seed and other seeds still
        // run.
        let result = std::panic::catch_unwind(|| run(seed));
        progress();
        let panic = |e: Box<dyn std::any::Any + Send>| {
            let text = e.downcast_ref::<String>().cloned();
            let text = text.or_else(|| e.downcast_ref::<&str>().map(|s| (*s).to_owned()));
            Err(Violation { rule: "panic", what: text.unwrap_or_default() })
        };
        (seed, result.unwrap_or_else(panic))
    };
    let enough = |r: &(u64, Result<Report, Violation>)| {
        r.1.is_err()
            && failed.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1 >= max_failures
    };
    let mut report = SweepReport::default();
    let mut hash = SipHasher13::new();
    for (seed, result) in pool::each(seeds, jobs, work, enough) {
        report.runs += 1;
        match result {
            Ok(run) => {
                report.answers += run.answers;
                report.events += run.events;
                [run.answers, run.events, run.index].into_iter().for_each(|n| hash.write_u64(n));
            }
            Err(violation) => report.failed.push((seed, violation)),
        }
    }
    report.hash = hash.finish();
    report
}

/// Runs the store with this seed. The seed's range selects the features, as it did in earlier
/// releases, so that recorded seeds still replay. [`run_with_profile`] lets the caller choose.
///
/// # Errors
/// Returns the first rule that the run has broken.
pub fn run(seed: u64, watch: &mut dyn FnMut(u64, &dyn fmt::Debug)) -> Result<Report, Violation> {
    run_with_profile(seed, Profile::of_released_seed(seed), watch)
}

/// Runs the store with this seed. `watch` sees every event with its time in microseconds.
///
/// # Errors
/// Returns the first rule that the run has broken.
pub fn run_with_profile(
    seed: u64,
    profile: Profile,
    watch: &mut dyn FnMut(u64, &dyn fmt::Debug),
) -> Result<Report, Violation> {
    let mut world = World::new(seed, profile);
    let mut report = Report::default();
    while world.checks.violation.is_none()
        && let Some(((at, _), event)) = world.events.pop_first()
        && at <= END
    {
        world.now = at;
        report.events += 1;
        watch(at, &event);
        world.handle(event);
    }
    world.finish();
    report.answers = world.clients.iter().map(|c| c.answered).sum();
    report.index = world.highest();
    world.checks.violation.map_or(Ok(report), Err)
}

fn node(n: usize) -> NodeId {
    NodeId::from_random([n as u8 + 1; 16])
}

/// The initial membership view of server `node`, before gossip has told it of any other server.
fn members(node: NodeId, voters: &[NodeId]) -> Members {
    let first = Some((ClusterId::from_random([9; 16]), voters.to_vec()));
    Members { first, is_first: voters.contains(&node), ..Members::new(node) }
}

impl World {
    fn new(seed: u64, profile: Profile) -> Self {
        let mut draws = Draws::new(seed, Purpose::Store, 0);
        let servers = match draws.below(100) {
            0..8 => 1,
            8..14 => 2,
            14..84 => 3,
            _ => 5,
        };
        let is_model = !draws.percent(4);
        let voters: Vec<NodeId> = (0..servers).map(node).collect();
        let agents = Agents::new(seed, profile);
        let drift = |draws: &mut Draws| 50_000 + draws.below(1_000) - 500;
        let host = |node: &NodeId| {
            StoreHost::new(members(*node, &voters), drift(&mut draws), is_model, agents.version())
        };
        let hosts: Vec<StoreHost> = voters.iter().map(host).collect();
        let mut world = Self {
            now: 0,
            sequence: 0,
            events: BTreeMap::new(),
            voters,
            groups: vec![0; hosts.len()],
            hosts,
            clients: (0..5).map(|n| Client::new(n, n >= 3)).collect(),
            has_clock_steps: profile.has_clock_steps() && agents.has_expiry() && seed % 2 == 1,
            has_congestion: profile == Profile::Congestion,
            has_jobs: profile == Profile::Jobs,
            long_key_since: None,
            checks: Checks::new(agents.version() > store::versions::RELEASED),
            agents,
            loss: draws.below(3) * draws.below(6),
            latency: 1 << draws.between(9, 13),
            survivor: None,
            last_index: 0,
            draws,
        };
        for n in 0..world.hosts.len() {
            let after = world.draws.below(20_000);
            world.after(after, Event::Fault(Fault::Start(n)));
        }
        for n in 0..world.clients.len() {
            world.after(100_000, Event::Client(n));
        }
        for caller in world.agents.callers() {
            world.after(100_000, Event::Caller(caller));
        }
        world.plan_faults();
        world.after(STOP + 1_000_000, Event::Fault(Fault::None));
        world
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + delay, self.sequence), event);
    }

    fn handle(&mut self, event: Event) {
        let host = match &event {
            Event::Tick(n, _) | Event::Packet(n, _) | Event::Written(n, _) => Some(*n),
            Event::Request(n, ..) | Event::Hear(n, _) | Event::Worked(n, ..) => Some(*n),
            _ => None,
        };
        if let Some(until) = host.map(|n| self.hosts[n].paused_until).filter(|u| *u > self.now) {
            // The process is paused, so deliver the event when it resumes, as a kernel would.
            return self.after(until - self.now, event);
        }
        match event {
            Event::Tick(n, boot) => self.on_tick(n, boot),
            Event::Packet(n, bytes) => self.on_packet(n, &bytes),
            Event::Written(n, boot) => self.on_written(n, boot),
            Event::Client(n) if self.now < STOP => self.client_acts(n),
            Event::Client(_) => {}
            Event::Worked(n, boot, job) => self.on_worked(n, boot, *job),
            Event::Carry(n) => self.carry(n),
            Event::Caller(n) => self.caller_acts(n),
            Event::Request(n, client, call) => self.on_request(n, client, call),
            Event::Answer(client, answer) if self.agents.callers().contains(&client.0) => {
                self.caller_hears(client, answer);
            }
            Event::Answer((client, number), answer) => self.client_hears(client, number, answer),
            Event::Hear(n, other) => self.hear(n, other),
            Event::Fault(fault) => self.on_fault(fault),
        }
    }

    fn wake_client(&mut self, number: usize, pause: u64) {
        self.after(pause, Event::Client(number));
    }

    /// Sends a packet, as soon as the sender's bandwidth allows.
    fn transmit(&mut self, from: usize, to: NodeId, packet: Packet) {
        let Some(to) = self.hosts.iter().position(|h| h.node == to) else { return };
        if self.hosts[from].uplink.rate.is_none() {
            return self.propagate(from, to, &packet);
        }
        if self.hosts[from].uplink.is_idle() {
            self.after(CARRY_MS * 1000, Event::Carry(from));
        }
        self.hosts[from].uplink.push(to, packet);
    }

    fn carry(&mut self, from: usize) {
        for (to, packet) in self.hosts[from].uplink.carry(CARRY_MS) {
            self.propagate(from, to, &packet);
        }
        if !self.hosts[from].uplink.is_idle() {
            self.after(CARRY_MS * 1000, Event::Carry(from));
        }
    }

    /// Delivers a packet that has left its sender, if the network lets it through.
    fn propagate(&mut self, from: usize, to: usize, packet: &Packet) {
        if self.groups[from] != self.groups[to] || self.draws.percent(self.loss) {
            return;
        }
        let Ok(bytes) = postcard::to_allocvec(packet) else { return };
        let mut delay = self.draws.between(self.latency / 8, self.latency);
        if self.draws.percent(2) {
            self.after(delay * 3, Event::Packet(to, bytes.clone()));
        }
        if self.draws.percent(2) {
            delay += self.latency * 10;
        }
        if self.has_congestion && self.now < HEAL && self.draws.percent(20) {
            let late = self.draws.below(100_000);
            self.after(delay + late, Event::Packet(to, bytes.clone()));
        }
        self.after(delay, Event::Packet(to, bytes));
    }

    /// Lets all other hosts learn the state of `n` through gossip, after 1 to 1.5 times `delay`.
    fn tell_others(&mut self, n: usize, delay: u64) {
        for other in (0..self.hosts.len()).filter(|other| *other != n) {
            let delay = delay + self.draws.below(delay / 2 + 1);
            self.after(delay, Event::Hear(other, n));
        }
    }

    /// The highest index that a server has applied.
    fn highest(&self) -> u64 {
        let indexes = self.hosts.iter().filter_map(StoreHost::replica);
        indexes.map(|r| r.state().index()).max().unwrap_or(0)
    }

    /// Runs the final checks. All faults have ended, so every client must have had an answer again,
    /// and all servers must agree.
    fn finish(&mut self) {
        if self.checks.violation.is_some() {
            return;
        }
        let last = self.last_index;
        for n in 0..self.hosts.len() {
            let host = &self.hosts[n];
            if host.has_left || host.is_lost {
                continue;
            }
            match host.replica() {
                Some(replica) if replica.state().index() >= last => {
                    self.checks.on_end(replica.state());
                    self.checks.on_state(replica.state());
                }
                Some(replica) => {
                    let what = format!("host {n}: {} of {last}", replica.state().index());
                    self.checks.fail("behind", what);
                }
                None => self.checks.fail("behind", format!("host {n} does not run")),
            }
        }
        self.check_copies();
        self.check_ttls();
        for (n, client) in self.clients.iter().enumerate() {
            if client.last_answer() < RECOVERED {
                let what = format!("client {n}: last answer at {} us", client.last_answer());
                self.checks.fail("no-progress", what);
            }
        }
    }
}
