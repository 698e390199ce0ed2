//! The discrete-event world: runs one scenario on nodes of [`quorate_core`] in virtual time.
//!
//! Each entry of the event queue is one input of a node or of the network. Its outputs are
//! collected immediately and become further entries. Guarantees: the same scenario and options give
//! the same trace hash, every message is encoded as bytes, and the invariants are checked after
//! every input.
//!
//! Nothing is ever removed from the queue early. When a process dies, a timer moves or a stream
//! closes, its entries stay and are recognized as stale when their time comes: by the host's count
//! of starts and stops (`life`), by the timer's current time, or by the reuse count (`generation`)
//! of the stream's slot.

mod bootstrap;
mod catalog;
mod clusters;
mod coordinates;
mod datagram;
mod drive;
mod events;
mod forge;
pub(crate) mod host;
mod keys;
mod liveness;
mod lying;
mod policy;
mod processor;
mod queue;
mod shared;
mod signing;
mod steps;
mod stream;
#[cfg(test)]
mod tests;
mod user;
mod watch;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use quorate_core::{
    Counter, Limits, Name, NodeId, Record, Tuning, catalog::RecordKey, wire::Keyring,
};

use crate::{
    corpus::Recorder,
    invariants::{Checker, Invariant, Violation},
    keyed::{Keyed, Purpose},
    network::Network,
    paths::Paths,
    program::Program,
    scenario::{Action, Goal, Line, Scenario},
    trace::{Event, Fact, Kind, Sink, Trace},
};
pub use forge::Injected;
use host::{GossipHost, Process};
use queue::{Plan, Queue};

/// How to run a scenario.
#[derive(Debug)]
pub struct Options {
    /// The protocol constants and encryption setting of all nodes.
    pub program: Program,
    /// Limits of every node.
    pub limits: Limits,
    /// Whether the trace is only hashed, kept in memory, or written out.
    pub sink: Sink,
    /// Stop at the first broken invariant or expectation.
    pub stop_at_failure: bool,
    /// Records the nodes' inputs, to be used as seeds for fuzzing.
    pub recorder: Option<Arc<Mutex<Recorder>>>,
    /// Datagrams that arrive in addition to those of the nodes.
    pub inject: Vec<Injected>,
    /// Keep all datagrams that the nodes send in [`Outcome::recorded`].
    pub record: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            program: Program::default(),
            limits: Limits::default(),
            sink: Sink::Hash,
            stop_at_failure: true,
            recorder: None,
            inject: Vec::new(),
            record: false,
        }
    }
}

/// Why a scenario cannot be run.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum LoadError {
    /// `quorate_core` has rejected the configuration of a node.
    #[error("n{node} cannot start: {reason}")]
    Config {
        /// The node.
        node: u32,
        /// Why the configuration was rejected.
        reason: String,
    },
}

/// A broken invariant or expectation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Name of the invariant or expectation.
    pub check: String,
    /// Virtual time, nanoseconds.
    pub t: u64,
    /// The number of the node at which the check failed, or 0 if it concerns no single node.
    pub node: u32,
    /// Details as text.
    pub message: String,
    /// The sequence number of the trace event that reports this failure.
    pub cause: u64,
    /// Location of a panic: file, line and column.
    pub place: Option<String>,
}

impl Failure {
    /// Is it the same failure? The check must be the same. Panics must have the same location, or
    /// the same text apart from numbers if the location is unknown.
    pub fn is_like(&self, other: &Self) -> bool {
        let words = |f: &Self| f.message.replace(|c: char| c.is_ascii_digit(), "");
        let panicked = self.check == Invariant::S10.name();
        self.check == other.check
            && self.place == other.place
            && (!panicked || self.place.is_some() || words(self) == words(other))
    }
}

/// Measurements of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measures {
    /// Failures reported about members that were running and reachable all the time.
    pub false_failures: u64,
    /// Number of `false_failures` whose reporter had enough CPU time.
    pub false_at_healthy: u64,
    /// How often a member was declared failed while its process existed, even if paused or
    /// isolated.
    pub live_failures: u64,
    /// Time from the end of a process to each report of its failure, nanoseconds.
    pub detections_ns: Vec<u64>,
    /// Time until each `within` line became true, nanoseconds, with the index of the line.
    pub met_ns: Vec<(usize, u64)>,
    /// The traffic during each `within` or `for` expectation, in the order in which they ended.
    pub spans: Vec<Span>,
    /// Datagrams sent.
    pub datagrams: u64,
    /// Total size of the sent datagrams, without IP and UDP headers.
    pub datagram_bytes: u64,
    /// Bytes written to streams.
    pub stream_bytes: u64,
    /// Sum of the running times of all processes, nanoseconds.
    pub node_ns: u128,
}

/// The traffic from the start of a `within` or `for` expectation until it was met or its time ran
/// out. It counts datagrams and streams, without IP headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// Index of the expectation's line.
    pub line: usize,
    /// Whether the expectation holds.
    pub is_met: bool,
    /// Time until the expectation was met or ran out, in nanoseconds.
    pub ns: u64,
    /// Bytes that a host has sent on average.
    pub average: u64,
    /// Bytes that the busiest host has sent.
    pub most: u64,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Hash of the trace.
    pub hash: u64,
    /// Number of entries of the event queue that were handled.
    pub occurrences: u64,
    /// Events in the trace.
    pub events: u64,
    /// Virtual time at the end, nanoseconds.
    pub end: u64,
    /// Failures in order; at most [`World::FAILURES`].
    pub failures: Vec<Failure>,
    /// The named situations, such as a refuted suspicion, that occurred in the run.
    pub goals: BTreeSet<Goal>,
    /// Measurements.
    pub measures: Measures,
    /// The datagrams that were sent, if they were kept.
    pub recorded: Vec<Injected>,
    /// The events of the trace, if the sink kept them in memory.
    pub trace: Vec<Event>,
    /// The first error of writing the trace, if there was one.
    pub trace_error: Option<String>,
}

/// A run in progress.
#[derive(Debug)]
pub struct World {
    scenario: Scenario,
    program: Program,
    /// Constants of all nodes for which the scenario sets nothing else.
    tuning: Arc<Tuning>,
    limits: Arc<Limits>,
    stop_at_failure: bool,
    end: u64,
    now: u64,
    queue: Queue,
    keyed: Keyed,
    network: Network,
    /// Hosts by number. Index 0 is unused.
    hosts: Vec<GossipHost>,
    /// All members so far: ID and host.
    identities: Vec<(NodeId, u32)>,
    /// The indexes in `identities` of the members that a scenario has started as `foreign`, that
    /// is, in a second cluster on the same network.
    foreign: BTreeSet<u32>,
    claims: Arc<shared::Claims>,
    /// The record of each member that was checked last, and its hash.
    contents: Vec<Option<(Arc<Record>, u64)>>,
    packets: datagram::Slab,
    conns: stream::Conns,
    cores: processor::Cores,
    checker: Checker,
    trace: Trace,
    /// The `seq` of the trace event that new trace events name as their cause, or 0 for none.
    cause: u64,
    watches: Vec<watch::Watch>,
    /// The `seq` of the last membership event that the current queue entry has produced. A
    /// violation without another cause is attributed to it.
    told_last: u64,
    /// For each node and each member that it suspects, the `seq` of the suspicion in the trace.
    suspicions: BTreeMap<(u32, u32), u64>,
    /// Something changed since the expectations were checked last.
    dirty: bool,
    polling: bool,
    failures: Vec<Failure>,
    goals: BTreeSet<Goal>,
    measures: Measures,
    occurrences: u64,
    keeps_history: bool,
    /// Whether the run has at most `SMALL` nodes, and so can afford to check every packet and every
    /// change of a member list. Larger runs check only samples.
    is_small: bool,
    paths: Paths,
    liveness: liveness::Liveness,
    /// When the latest step of the scenario took effect.
    stepped_at: u64,
    /// Every possible gossip key, so that checks can decrypt any packet. `None` without encryption.
    ring: Option<Keyring>,
    record: bool,
    recorded: Vec<Injected>,
    /// Hashes of the encrypted datagrams that nodes have sent.
    genuine: BTreeSet<u64>,
    counted: [u64; Counter::ALL.len()],
    said: user::Said,
    /// The member and a hash of each service that an application has ever registered.
    written: BTreeSet<(u32, u64)>,
    /// Services that belong to no agent, removed ones included.
    shared: BTreeSet<RecordKey>,
    withdrawn: signing::Withdrawn,
    allowed: policy::Allowed,
    recorder: Option<Arc<Mutex<Recorder>>>,
}

impl World {
    /// Most failures of one run that are kept.
    pub const FAILURES: usize = 16;

    /// The largest number of nodes for which member lists are checked after every change.
    const SMALL: u32 = 64;

    /// Prepares a run.
    ///
    /// # Errors
    ///
    /// [`LoadError`] if the scenario cannot be run.
    pub fn new(scenario: Scenario, options: Options) -> Result<Self, LoadError> {
        let highest = scenario.highest_node();
        let keyed = Keyed::new(scenario.cluster.seed);
        let replays =
            |l: &Line| matches!(l, Line::At(_, Action::Replay { .. } | Action::Garbage { .. }));
        let mut world = Self {
            end: scenario.end_time().as_nanos(),
            now: 0,
            queue: Queue::default(),
            keyed,
            network: Network::default(),
            hosts: (0..=highest).map(|n| GossipHost::new(n, name(n))).collect(),
            identities: Vec::new(),
            foreign: BTreeSet::new(),
            claims: Arc::default(),
            contents: Vec::new(),
            packets: datagram::Slab::default(),
            conns: stream::Conns::default(),
            cores: processor::Cores::default(),
            checker: Checker::of(highest as usize + 1, highest > Self::SMALL),
            trace: Trace::new(options.sink),
            cause: 0,
            watches: Vec::new(),
            told_last: 0,
            suspicions: BTreeMap::new(),
            dirty: true,
            polling: false,
            failures: Vec::new(),
            goals: BTreeSet::new(),
            measures: Measures::default(),
            occurrences: 0,
            keeps_history: scenario.lines.iter().any(replays),
            is_small: highest <= Self::SMALL,
            paths: Paths::default(),
            liveness: liveness::Liveness::default(),
            stepped_at: 0,
            ring: if options.program.encrypted || scenario.is_encrypted() {
                Self::all_keys()
            } else {
                None
            },
            record: options.record,
            recorded: Vec::new(),
            genuine: BTreeSet::new(),
            counted: [0; Counter::ALL.len()],
            said: user::Said::default(),
            written: BTreeSet::new(),
            shared: BTreeSet::new(),
            withdrawn: signing::Withdrawn::default(),
            allowed: policy::Allowed::default(),
            recorder: options.recorder,
            tuning: Arc::new(options.program.tuning.clone()),
            program: options.program,
            limits: Arc::new(limits(&scenario, options.limits)),
            stop_at_failure: options.stop_at_failure,
            scenario,
        };
        world.load()?;
        world.plan_injections(options.inject);
        Ok(world)
    }

    /// Applies the set-up lines, plans steps and expectations, and starts the first processes.
    fn load(&mut self) -> Result<(), LoadError> {
        let lines = std::mem::take(&mut self.scenario.lines);
        let mut later = vec![false; self.hosts.len()];
        for h in 1..self.hosts.len() {
            let n = self.hosts[h].number;
            let shown = self.keyed.below(Purpose::Boot, u64::from(n), 0, 1 << 50);
            self.hosts[h].clock.boot(0, shown);
        }
        for (i, line) in lines.iter().enumerate() {
            match line {
                Line::Net(s) => self.network.set_base(s),
                Line::Link(l) => self.network.set_links(l),
                Line::Clock(c) => self.set_clocks(c),
                Line::Cores(n) => self.cores.count = *n,
                Line::At(t, action) => {
                    if let Action::Start { nodes, .. } = action {
                        for n in nodes.numbers(0) {
                            later[n as usize] = true;
                        }
                    }
                    self.queue.plan(t.as_nanos(), Plan::Line(i as u32));
                }
                Line::Server(_)
                | Line::Protocol(_)
                | Line::Keys(_)
                | Line::Queues(_)
                | Line::Expect(_) => {}
            }
        }
        self.scenario.lines = lines;
        self.network_changed();
        self.plan_watches();
        self.plan_signatures();
        for (n, later) in later.into_iter().enumerate().skip(1) {
            if !later && n <= self.scenario.cluster.nodes as usize {
                self.start_process(n, &crate::scenario::StartOptions::default())?;
            }
        }
        Ok(())
    }

    /// Runs to the end or to the first failure.
    pub fn run(mut self) -> Outcome {
        self.run_until(self.end);
        self.finish()
    }

    /// Runs up to a time in nanoseconds, at most to the end.
    pub fn run_until(&mut self, t: u64) {
        let end = t.min(self.end);
        while let Some((time, plan)) = self.queue.next(end) {
            if self.stop_at_failure && !self.failures.is_empty() {
                return;
            }
            if self.liveness_due() <= time {
                self.looks_until(time);
            }
            debug_assert!(time >= self.now, "time went back");
            self.now = time;
            self.occurrences += 1;
            self.occur(plan);
        }
        self.looks_until(end);
        if self.failures.is_empty() || !self.stop_at_failure {
            self.now = self.now.max(end);
        }
    }

    fn occur(&mut self, plan: Plan) {
        self.cause = 0;
        self.told_last = 0;
        match plan {
            Plan::Datagram(slot) => self.datagram_arrives(slot),
            Plan::Timer(h) => self.timer_fires(h as usize),
            Plan::Wake(h) => self.wakes(h as usize),
            Plan::Core => self.core_is_free(),
            Plan::Busy => self.busy_turn_ends(),
            Plan::Stream(slot, generation, part) => self.stream_goes_on(slot, generation, part),
            Plan::Disk(h, life) => self.write_ends(h as usize, life),
            Plan::Line(i) => self.line_takes_effect(i as usize),
            Plan::Resume(h, life) => self.resumes(h as usize, life),
            Plan::Flap(h) => self.flaps(h as usize),
            Plan::Join(h, life) => self.joins_again(h as usize, life),
            Plan::Exit(h, life) => self.exits(h as usize, life),
            Plan::Lie(h, life) => self.lies(h as usize, life),
            Plan::Switch(turn) => self.switches(turn),
            Plan::Poll => self.poll_watches(),
            Plan::Deadline(i) => self.watch_ends(i as usize),
        }
    }

    fn finish(mut self) -> Outcome {
        self.recorded(Recorder::finish);
        for h in 1..self.hosts.len() {
            self.collect_counters(h);
            self.count_life(h);
        }
        if self.failures.is_empty() {
            self.check_sometimes();
            self.check_observers();
            self.check_withdrawals();
        }
        let hash = self.trace.hash();
        let events = self.trace.count();
        let (trace, trace_error) = match self.trace.finish() {
            Ok(events) => (events, None),
            Err(e) => (Vec::new(), Some(e.to_string())),
        };
        Outcome {
            hash,
            occurrences: self.occurrences,
            events,
            end: self.now,
            failures: self.failures,
            goals: self.goals,
            measures: self.measures,
            recorded: self.recorded,
            trace,
            trace_error,
        }
    }

    /// Calls `what` with the recorder of fuzzing seeds, if this run has one.
    fn recorded(&self, what: impl FnOnce(&mut Recorder)) {
        if let Some(r) = &self.recorder {
            what(&mut r.lock().unwrap_or_else(PoisonError::into_inner));
        }
    }

    /// Adds an event of host `h` (0: the simulator itself) to the trace. Returns its sequence
    /// number.
    fn note(
        &mut self,
        h: usize,
        kind: Kind,
        to: Option<u32>,
        (bytes, mark): (usize, u64),
        text: impl FnOnce() -> (String, String),
    ) -> u64 {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let t = self.now;
        let cause = self.cause;
        self.trace.add(Fact { t, cause, node: h as u32, kind, to, bytes, mark }, text)
    }

    /// Adds a trace event that has only a text, without a peer or a size. Returns its `seq`.
    fn say(&mut self, h: usize, kind: Kind, detail: impl FnOnce() -> String) -> u64 {
        self.note(h, kind, None, (0, 0), || (String::new(), detail()))
    }

    fn fail(&mut self, h: usize, check: String, message: String) {
        if self.cause == 0 {
            self.cause = self.told_last;
        }
        let cause = self.say(h, Kind::Violation, || format!("{check}: {message}"));
        if self.failures.len() < Self::FAILURES {
            let t = self.now;
            let node = h as u32;
            self.failures.push(Failure { check, t, node, message, cause, place: None });
        }
    }

    #[inline]
    fn check(&mut self, h: usize, result: Result<(), Violation>) {
        if let Err(v) = result {
            self.fail(h, v.invariant.name().to_owned(), v.message);
        }
    }

    /// The index in `identities` of the member with this ID.
    fn identity_of(&self, id: NodeId) -> Option<u32> {
        let i = shared::index_in(id);
        self.identities.get(i as usize).filter(|x| x.0 == id).map(|_| i)
    }

    /// Creates a new member on host `number`.
    fn new_identity(&mut self, number: u32) -> (u32, NodeId) {
        let i = self.identities.len() as u32;
        let nth = self.identities.iter().filter(|x| x.1 == number).count() as u64;
        let mut bytes = [0; 16];
        let high = self.keyed.bits(Purpose::Id, u64::from(number), nth);
        bytes[..8].copy_from_slice(&high.to_be_bytes());
        bytes[12..].copy_from_slice(&i.to_be_bytes());
        let id = NodeId::from_bytes(bytes);
        self.identities.push((id, number));
        self.claims.add_member();
        self.contents.push(None);
        (i, id)
    }

    fn count_life(&mut self, h: usize) {
        let host = &mut self.hosts[h];
        if host.process == Process::Up {
            self.measures.node_ns += u128::from(self.now.saturating_sub(host.started_at));
        }
    }
}

/// Returns `limits`, with the queue lengths replaced if the scenario has a `queues` line. With a
/// dishonest client the catalog is small, so that the client could fill it.
fn limits(scenario: &Scenario, mut limits: Limits) -> Limits {
    for line in &scenario.lines {
        if let Line::Queues(n) = line {
            limits.transmits = *n as usize;
            limits.events = *n as usize;
        }
        if let Line::At(_, Action::Lie { .. }) = line {
            limits.catalog_bytes = 256 << 10;
        }
    }
    limits
}

/// The node name of host `n`, such as `n3`.
fn name(n: u32) -> Name {
    let text = format!("n{n}");
    Name::new(text).unwrap_or_else(|e| unreachable!("a letter and digits are a name: {e}"))
}

/// Runs a scenario.
///
/// # Errors
///
/// [`LoadError`] if it cannot be run.
pub fn run(scenario: Scenario, options: Options) -> Result<Outcome, LoadError> {
    Ok(World::new(scenario, options)?.run())
}
