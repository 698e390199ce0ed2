//! A cluster in virtual time for the tests of all parts.
//!
//! Packets arrive without delay and in order, unless a test cuts hosts off or pauses a process.
//! Random faults, races and scale are the simulator's job. Each submodule has its own tests; the
//! ones below concern several of them.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
pub(super) use alloc::{sync::Arc, vec, vec::Vec};
pub(super) use core::{net::SocketAddr, time::Duration};
pub(super) use std::{format, string::String};

pub(super) use super::{
    context::{Action, Origin, Reason},
    timers::Timer,
};
use crate::signed::{Credential, SecretKey, ServiceRules, Signer, Terms};
pub(super) use crate::{
    wire::{Key, Keyring, Message, Packed, Sender},
    *,
};

/// The address of host `i`. A host's ID and name are derived from its number, too.
pub(super) fn addr(i: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(i).unwrap()], 8301))
}

pub(super) fn id(i: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(i).unwrap(); 16])
}

pub(super) fn name(i: usize) -> Name {
    Name::new(format!("n{i}")).unwrap()
}

pub(super) const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(super) const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) const fn version(generation: u64, incarnation: u32) -> Version {
    Version { generation, incarnation }
}

pub(super) fn key(n: u8) -> Key {
    Key::new(&[n; 32]).unwrap()
}

pub(super) fn authority() -> SecretKey {
    SecretKey::from_seed([255; 32])
}

/// The keys of host `i`, which may announce `services`. Host 0 is a server.
pub(super) fn signer_for(i: usize, services: ServiceRules) -> Signer {
    let key = SecretKey::from_seed([i as u8; 32]);
    let terms = Terms {
        id: id(i),
        name: name(i),
        is_server: i == 0,
        key: key.public(),
        host: i as u64,
        serial: 1,
        services,
    };
    let credential = Credential::issue(&authority(), terms);
    let authority_secret = (i == 0).then(authority);
    Signer { authority: authority().public(), key, credential, authority_secret }
}

pub(super) fn config(i: usize) -> Config {
    Config {
        name: name(i),
        addr: addr(i),
        label: Label::new("dc1").unwrap(),
        keys: None,
        role: Role::Client,
        tags: Pairs::default(),
        meta: Pairs::default(),
        durable: Durable::new(id(i)),
        rejoin_after_leave: false,
        tuning: Arc::default(),
        limits: Arc::default(),
    }
}

/// The configuration of host `i`, with the gossip key number `k`.
pub(super) fn encrypted(i: usize, k: u8) -> Config {
    Config { keys: Some(Keyring::new(key(k))), ..config(i) }
}

/// The record of a client that never ran.
pub(super) fn record(i: usize, version: Version) -> Record {
    Record { version, ..Record::of_client(id(i), name(i), addr(i)) }
}

/// A claim that a host is alive, though nothing runs there.
pub(super) fn forged(i: usize) -> Claim {
    Claim { record: record(i, version(1, 0)).into(), statement: Statement::Alive }
}

/// The `n`-th node ID that no test host uses, for tests that need many made-up members.
pub(super) fn other_id(n: usize) -> NodeId {
    NodeId::from_bytes((n as u128 + 1).to_le_bytes())
}

/// A datagram of the datacenter `label`, unencrypted.
pub(super) fn datagram(label: &str, messages: &[Message]) -> Vec<u8> {
    let mut envelope = wire::Envelope::new(Label::new(label).unwrap(), None);
    let mut bytes = Vec::new();
    envelope.begin(&mut bytes);
    messages.iter().for_each(|m| wire::append_message(m, &mut bytes));
    envelope.finish(&mut bytes);
    bytes
}

/// The state of a host's agent process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Process {
    Running,
    /// The process is stopped. Its kernel accepts connections and buffers what arrives.
    Paused,
    /// The process has exited. Its kernel refuses connections.
    Dead,
}

#[derive(Debug)]
enum Input {
    Datagram(SocketAddr, Vec<u8>),
    Data(StreamId, Vec<u8>),
    Stream(StreamId, StreamEvent<'static>),
}

pub(super) struct Host {
    pub(super) node: Node,
    pub(super) process: Process,
    /// The events that the node has emitted.
    pub(super) events: Vec<Event>,
    /// The inputs that have arrived while the process was paused.
    inbox: Vec<Input>,
}

impl Host {
    fn take(&mut self, now: Instant, input: Input) {
        match input {
            _ if self.process == Process::Dead => {}
            input if self.process == Process::Paused => self.inbox.push(input),
            Input::Datagram(from, bytes) => self.node.handle_datagram(now, from, &bytes),
            Input::Data(id, bytes) => self.node.handle_stream(now, id, StreamEvent::Data(&bytes)),
            Input::Stream(id, event) => self.node.handle_stream(now, id, event),
        }
    }
}

/// One end of a stream: a host and its ID of the stream.
pub(super) type End = (usize, StreamId);

/// A set of hosts and the network between them, in virtual time.
#[derive(Default)]
pub(super) struct World {
    pub(super) now: Instant,
    pub(super) hosts: Vec<Host>,
    /// The other end of each open stream.
    pub(super) peers: BTreeMap<End, End>,
    /// What was written at each end of every stream.
    pub(super) written: BTreeMap<End, Vec<u8>>,
    accepted: u64,
    /// No packet passes between these hosts and the others.
    pub(super) cut: BTreeSet<usize>,
    /// Datagrams between these two hosts are lost. Streams work.
    pub(super) firewall: Option<(usize, usize)>,
    /// How long a write takes on each host whose disk is slow.
    pub(super) write_times: BTreeMap<usize, Duration>,
    /// The unfinished writes of all hosts, each with the time at which it is due.
    writes: Vec<(usize, Instant, crate::durable::PersistToken)>,
    /// The catalog on the disk of each host, and its own records.
    pub(super) catalogs: BTreeMap<NodeId, (catalog::CatalogCopy, Vec<catalog::Entry>)>,
    /// The cluster identity on the disk of each host.
    pub(super) clusters: BTreeMap<NodeId, ClusterIdentity>,
    /// Sender, receiver and name of every message in a datagram, since the test cleared it.
    pub(super) sent: Vec<(usize, SocketAddr, &'static str)>,
}

impl World {
    // ---- hosts ----

    /// Hosts that do not know each other.
    pub(super) fn new(n: usize) -> Self {
        Self::of((0..n).map(config))
    }

    pub(super) fn of(configs: impl IntoIterator<Item = Config>) -> Self {
        let mut w = Self { now: Instant::from_nanos(1), ..Self::default() };
        configs.into_iter().for_each(|c| w.start(c));
        w
    }

    /// A cluster of `n` hosts that have joined, and have finished gossiping about it.
    pub(super) fn joined(n: usize) -> Self {
        Self::cluster((0..n).map(config))
    }

    pub(super) fn cluster(configs: impl IntoIterator<Item = Config>) -> Self {
        let mut w = Self::of(configs);
        let n = w.hosts.len();
        for i in 1..n {
            w.join(i, 0).unwrap();
        }
        w.run(secs(5));
        for i in 0..n {
            assert_eq!(w.alive(i), n - 1, "n{i}");
            w.hosts[i].events.clear();
        }
        w
    }

    fn boot(&self, c: Config, seed: u8) -> Host {
        let disk = self.catalogs.get(&c.durable.id).cloned();
        let cluster = self.clusters.get(&c.durable.id).cloned().unwrap_or_default();
        let mut node = Node::new(c, [seed; 32], self.now).unwrap();
        node.restore_cluster(cluster);
        if let Some((copy, changes)) = disk {
            node.restore_catalog(copy);
            node.command(self.now, Command::SetRecords { changes, replace: true }).unwrap();
        }
        Host { node, process: Process::Running, events: Vec::new(), inbox: Vec::new() }
    }

    pub(super) fn start(&mut self, c: Config) {
        let host = self.boot(c, self.hosts.len() as u8);
        self.hosts.push(host);
        self.drain();
    }

    /// Starts a dead process again.
    pub(super) fn restart(&mut self, i: usize, c: Config) {
        assert_eq!(self.hosts[i].process, Process::Dead);
        self.hosts[i] = self.boot(c, 100 + i as u8);
        self.drain();
    }

    /// A process is killed, and its kernel closes its streams.
    pub(super) fn kill(&mut self, i: usize) {
        self.hosts[i].process = Process::Dead;
        let ends: Vec<End> = self.peers.keys().filter(|end| end.0 == i).copied().collect();
        ends.into_iter().for_each(|end| self.end_stream(end, StreamEvent::Finished));
        self.drain();
    }

    pub(super) fn pause(&mut self, i: usize) {
        self.hosts[i].process = Process::Paused;
    }

    /// A paused process runs again. It reads what has arrived before it handles its timers.
    pub(super) fn resume(&mut self, i: usize) {
        let now = self.now;
        let host = &mut self.hosts[i];
        host.process = Process::Running;
        for input in core::mem::take(&mut host.inbox) {
            host.take(now, input);
        }
        host.node.handle_timeout(now);
        self.drain();
    }

    // ---- what tests do ----

    pub(super) fn command(&mut self, i: usize, c: Command) -> Result<CommandOutcome, CommandError> {
        let outcome = self.hosts[i].node.command(self.now, c);
        self.drain();
        outcome
    }

    pub(super) fn begin_join(&mut self, i: usize, to: usize) -> JoinId {
        match self.command(i, Command::Join { addr: addr(to) }) {
            Ok(CommandOutcome::Joining(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn join_result(&self, i: usize, join: JoinId) -> Option<Result<usize, JoinError>> {
        self.hosts[i].events.iter().find_map(|e| match e {
            Event::JoinFinished { id, result, .. } if *id == join => Some(result.clone()),
            _ => None,
        })
    }

    /// Joins host `i` to host `to` and returns the result. Panics if the join needs time to pass.
    pub(super) fn join(&mut self, i: usize, to: usize) -> Result<usize, JoinError> {
        let join = self.begin_join(i, to);
        self.join_result(i, join).expect("the join has not ended")
    }

    /// Has a host carry out an action.
    pub(super) fn act(&mut self, i: usize, action: Action) {
        let node = &mut self.hosts[i].node;
        node.cx.now = self.now;
        node.cx.act(action);
        node.finish();
    }

    pub(super) fn learn(&mut self, i: usize, claim: Claim, origin: Origin) {
        self.act(i, Action::Learn(Packed::new(claim), origin));
    }

    /// Hands a host a datagram with these messages.
    pub(super) fn send(&mut self, i: usize, from: SocketAddr, messages: &[Message]) {
        self.hosts[i].node.handle_datagram(self.now, from, &datagram("dc1", messages));
    }

    /// Discards the datagrams and gossip updates that a host has queued.
    pub(super) fn discard_output(&mut self, i: usize) {
        self.hosts[i].node.spread = super::Spread::default();
        self.hosts[i].node.cx.datagrams.clear();
    }

    /// Stops regular probes, so that they cannot cause the effect that a test checks for.
    pub(super) fn stop_probes(&mut self) {
        self.hosts.iter_mut().for_each(|h| h.node.cx.timers.stop(Timer::Probe));
    }

    // ---- what tests look at ----

    pub(super) fn own(&self, i: usize) -> Arc<Record> {
        self.hosts[i].node.local().record
    }

    /// A claim about a host at its current version.
    pub(super) fn claim(&self, of: usize, statement: Statement) -> Claim {
        Claim { record: self.own(of), statement }
    }

    pub(super) fn alive(&self, i: usize) -> usize {
        self.hosts[i].node.members().filter(|m| m.state == State::Alive).count()
    }

    pub(super) fn member(&self, at: usize, of: usize) -> Option<Member> {
        self.hosts[at].node.members().find(|m| m.record.id == id(of))
    }

    pub(super) fn state(&self, at: usize, of: usize) -> Option<State> {
        self.member(at, of).map(|m| m.state)
    }

    pub(super) fn count(&self, i: usize, c: Counter) -> u64 {
        self.hosts[i].node.stats().get(c)
    }

    pub(super) fn total(&self, c: Counter) -> u64 {
        (0..self.hosts.len()).map(|i| self.count(i, c)).sum()
    }

    /// Number of matching events that a host reported.
    pub(super) fn events(&self, i: usize, want: impl Fn(&Event) -> bool) -> usize {
        self.hosts[i].events.iter().filter(|e| want(e)).count()
    }

    /// Number of messages with this name that a host sent to another one.
    pub(super) fn sent(&self, from: usize, to: usize, what: &str) -> usize {
        self.sent.iter().filter(|s| (s.0, s.1, s.2) == (from, addr(to), what)).count()
    }

    // ---- moving packets and time ----

    /// Whether packets pass between two hosts.
    fn reaches(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&a) == self.cut.contains(&b)
    }

    fn at(&self, to: SocketAddr) -> Option<usize> {
        let here = |h: &Host| h.node.cx.config.addr == to && h.process != Process::Dead;
        self.hosts.iter().position(here)
    }

    /// Delivers packets and completes disk writes until no host has any output left.
    pub(super) fn drain(&mut self) {
        let mut wire = VecDeque::new();
        loop {
            let mut quiet = true;
            for i in 0..self.hosts.len() {
                if self.hosts[i].process == Process::Running {
                    quiet &= !self.collect(i, &mut wire);
                }
            }
            while let Some((from, to, bytes)) = wire.pop_front() {
                quiet = false;
                let there = self.at(to).filter(|&p| self.reaches(from, p));
                let lost =
                    |p: usize| self.firewall.is_some_and(|f| f == (from, p) || f == (p, from));
                if let Some(p) = there.filter(|&p| !lost(p)) {
                    let from = self.hosts[from].node.cx.config.addr;
                    self.hosts[p].take(self.now, Input::Datagram(from, bytes));
                }
            }
            if quiet {
                return;
            }
        }
    }

    /// Takes the outputs of a host. Returns whether there were any besides datagrams.
    fn collect(&mut self, i: usize, wire: &mut VecDeque<(usize, SocketAddr, Vec<u8>)>) -> bool {
        let now = self.now;
        let mut buf = Vec::new();
        let mut any = false;
        while let Some(p) = self.hosts[i].node.poll_persist() {
            match self.write_times.get(&i) {
                Some(time) => self.writes.push((i, now + *time, p.token)),
                None => self.hosts[i].node.handle_persisted(now, p.token),
            }
            any = true;
        }
        for (.., token) in self.writes.extract_if(.., |(host, due, _)| *host == i && *due <= now) {
            self.hosts[i].node.handle_persisted(now, token);
            any = true;
        }
        while let Some(t) = self.hosts[i].node.poll_transmit(now, &mut buf) {
            assert!(buf.len() <= 1400, "a datagram of {} bytes", buf.len());
            let names = wire::describe_datagram(self.hosts[i].node.keyring(), &buf);
            self.sent.extend(names.into_iter().map(|name| (i, t.to, name)));
            wire.push_back((i, t.to, buf.clone()));
        }
        while let Some(a) = self.hosts[i].node.poll_stream() {
            self.on_stream_action(i, a);
            any = true;
        }
        while let Some(e) = self.hosts[i].node.poll_event() {
            self.hosts[i].events.push(e);
        }
        any
    }

    fn on_stream_action(&mut self, i: usize, a: StreamAction) {
        match a {
            StreamAction::Open { id, to } => self.open(i, id, to),
            StreamAction::Write { id, bytes } => {
                let other = self.peers.get(&(i, id)).copied();
                if let Some((p, theirs)) = other.filter(|o| self.reaches(i, o.0)) {
                    for part in bytes.chunks(100) {
                        self.hosts[p].take(self.now, Input::Data(theirs, part.to_vec()));
                    }
                }
                self.written.entry((i, id)).or_default().extend(bytes);
            }
            StreamAction::Close { id } => self.end_stream((i, id), StreamEvent::Finished),
            StreamAction::Abort { id } => {
                self.end_stream((i, id), StreamEvent::Failed(StreamError::Reset));
            }
        }
    }

    fn open(&mut self, i: usize, id: StreamId, to: SocketAddr) {
        let known = self.hosts.iter().position(|h| h.node.cx.config.addr == to);
        let event = match self.at(to) {
            _ if known.is_some_and(|p| !self.reaches(i, p)) => {
                StreamEvent::Failed(StreamError::TimedOut)
            }
            None => StreamEvent::Failed(StreamError::Refused),
            Some(p) => {
                self.accepted += 1;
                let theirs = StreamId::accepted(self.accepted);
                self.peers.insert((i, id), (p, theirs));
                self.peers.insert((p, theirs), (i, id));
                let from = self.hosts[i].node.cx.config.addr;
                let accepted = StreamEvent::Accepted { from };
                self.hosts[p].take(self.now, Input::Stream(theirs, accepted));
                StreamEvent::Connected
            }
        };
        self.hosts[i].take(self.now, Input::Stream(id, event));
    }

    /// Closes one end of a stream, and delivers `event` to the other end unless the two hosts are
    /// partitioned.
    pub(super) fn end_stream(&mut self, end: End, event: StreamEvent<'static>) {
        if let Some((p, theirs)) = self.peers.remove(&end) {
            self.peers.remove(&(p, theirs));
            if self.reaches(end.0, p) {
                self.hosts[p].take(self.now, Input::Stream(theirs, event));
            }
        }
    }

    pub(super) fn run(&mut self, d: Duration) {
        let end = self.now + d;
        let running = |h: &&mut Host| h.process == Process::Running;
        loop {
            let hosts = self.hosts.iter_mut().filter(running);
            let next = hosts.filter_map(|h| h.node.poll_timeout()).min();
            let Some(at) = next.filter(|&t| t <= end) else { break };
            self.now = self.now.max(at);
            for h in self.hosts.iter_mut().filter(running) {
                if h.node.poll_timeout().is_some_and(|t| t <= self.now) {
                    h.node.handle_timeout(self.now);
                }
            }
            self.drain();
        }
        self.now = end;
    }
}

#[test]
fn two_nodes_that_join_list_each_other() {
    let mut w = World::new(2);
    assert_eq!(w.join(1, 0), Ok(1));
    assert_eq!((w.alive(0), w.alive(1)), (1, 1));
    assert_eq!(w.hosts[0].node.digest(), w.hosts[1].node.digest());
    assert!(matches!(&w.hosts[0].events[..], [Event::Alive { .. }]));
}
