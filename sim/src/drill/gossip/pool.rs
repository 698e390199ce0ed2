//! A gossip pool on a network without loss.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use quorate_core::{
    ClusterIdentity, Command, CommandError, CommandOutcome, Config, Durable, Event, Instant,
    JoinError, Label, Limits, MemberListCopy, Name, Node, NodeId, Pairs, Persist, Role, State,
    StreamAction, StreamError, StreamEvent, StreamId, Tuning,
    catalog::{Body, CatalogCopy, Entry, RecordKey, SharedRecord},
};

use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

/// A packet or a write to disk takes this long. All times are in milliseconds.
pub(super) const STEP: u64 = 5;

pub(super) type Records = BTreeMap<(NodeId, RecordKey), Body>;

/// Counts of a member's traffic and disk writes, which the tests compare with upper limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) datagrams: usize,
    pub(super) datagram_bytes: usize,
    /// Streams opened to running agents. Attempts to reach stopped agents do not count, because a
    /// member rightly keeps redialing a former peer until `reconnect_timeout`.
    pub(super) streams: usize,
    pub(super) stream_bytes: usize,
    pub(super) writes: usize,
    /// Number of catalog changes that the gossip state machine has emitted through `poll_record`.
    pub(super) changes: usize,
}

enum Input {
    Datagram(SocketAddr, Vec<u8>),
    Data(StreamId, Vec<u8>),
    Stream(StreamId, StreamEvent<'static>),
    Written(Box<Persist>),
}

pub(super) struct PoolHost {
    pub(super) node: Option<Box<Node>>,
    /// The node's configuration. `config.durable` serves as the host's disk.
    pub(super) config: Config,
    /// The cluster identity that the node has persisted.
    cluster: ClusterIdentity,
    /// The saved member list that the next start gets.
    pub(super) member_list: MemberListCopy,
    /// A copy of the catalog, built from the changes that `node` has emitted, as in a real agent.
    pub(super) index: Records,
    pub(super) events: Vec<Event>,
    pub(super) cost: Cost,
    pub(super) is_cut: bool,
    /// Whether datagrams to this host are dropped. Streams still work.
    pub(super) is_deaf: bool,
    /// Number of incoming streams that this host will reset, as an overloaded agent does.
    pub(super) resets: u64,
    streams: BTreeMap<StreamId, (usize, StreamId)>,
}

pub(super) struct Pool {
    pub(super) draws: Draws,
    pub(super) now: u64,
    pub(super) hosts: Vec<PoolHost>,
    /// The records that every member's catalog is expected to contain.
    pub(super) model: Records,
    pub(super) tuning: Arc<Tuning>,
    pub(super) limits: Arc<Limits>,
    pub(super) inputs: u64,
    accepted: u64,
    network: Vec<(usize, Input)>,
}

/// The configuration of a new client agent on host `n`. The address is derived from `n`.
pub(super) fn client(
    n: usize,
    draws: &mut Draws,
    tuning: Arc<Tuning>,
    limits: Arc<Limits>,
) -> Checked<Config> {
    Ok(Config {
        name: Name::new(format!("n{n}")).map_err(|e| e.to_string())?,
        addr: ([10, 0, (n >> 8) as u8, n as u8], 8301).into(),
        label: Label::new("dc1").map_err(|e| e.to_string())?,
        keys: None,
        role: Role::Client,
        tags: Pairs::default(),
        meta: Pairs::default(),
        durable: Durable::new(NodeId::from_random([0; 16].map(|_| draws.bits() as u8))),
        rejoin_after_leave: false,
        tuning,
        limits,
    })
}

/// Applies the node's catalog changes to `index`, as an agent does. Returns the number of changes
/// that arrived one by one, and not in a compressed ("packed") set of one member's records.
pub(super) fn take_records(node: &mut Node, index: &mut Records, draws: &mut Draws) -> usize {
    node.poll_packed_records(|owner, _, packed| {
        let takes = draws.percent(50);
        let all = packed.unpack();
        if takes {
            index.extend(all.iter().map(|record| ((owner, record.to_key()), record.to_body())));
        }
        takes
    });
    let mut count = 0;
    while let Some(change) = node.poll_record() {
        count += 1;
        match change.body {
            Some(body) => index.insert((change.owner, change.key), body),
            None => index.remove(&(change.owner, change.key)),
        };
    }
    count
}

impl Pool {
    pub(super) fn new(draws: Draws, tuning: Tuning, limits: Limits) -> Self {
        let tuning = Arc::new(tuning);
        let limits = Arc::new(limits);
        let (hosts, model, network) = Default::default();
        Self { draws, now: 10_000, hosts, model, tuning, limits, inputs: 0, accepted: 0, network }
    }

    /// Adds a host that does not run yet.
    pub(super) fn add(&mut self) -> Checked<usize> {
        let n = self.hosts.len();
        let tuning = Arc::clone(&self.tuning);
        let limits = Arc::clone(&self.limits);
        let config = client(n, &mut self.draws, tuning, limits)?;
        let (node, index, events, cost, is_cut, is_deaf, resets, streams) = Default::default();
        let cluster = ClusterIdentity::default();
        let host = PoolHost {
            node,
            config,
            cluster,
            member_list: MemberListCopy::default(),
            index,
            events,
            cost,
            is_cut,
            is_deaf,
            resets,
            streams,
        };
        self.hosts.push(host);
        Ok(n)
    }

    pub(super) fn start(&mut self, n: usize, copy: CatalogCopy) -> Checked {
        let seed = [0; 32].map(|_| self.draws.bits() as u8);
        let config = &self.hosts[n].config;
        let mut node = Node::new(config.clone(), seed, self.clock()).map_err(|e| e.to_string())?;
        node.restore_cluster(self.hosts[n].cluster.clone());
        if self.draws.percent(50) {
            node.pack_records_from(0);
        }
        node.restore_catalog(copy);
        node.restore_member_list(std::mem::take(&mut self.hosts[n].member_list));
        self.hosts[n].node = Some(Box::new(node));
        self.hosts[n].index = Records::new();
        let own = self.model.iter().filter(|((owner, _), _)| *owner == self.id(n));
        let changes = own.map(|((_, key), body)| (key.clone(), Some(body.clone()))).collect();
        self.order(n, Command::SetRecords { changes, replace: true })
    }

    /// Ends the process of `n`. Its kernel closes its streams, which proves the exit to the others.
    pub(super) fn kill(&mut self, n: usize) {
        self.hosts[n].node = None;
        self.network.retain(|(to, _)| *to != n);
        for id in Vec::from_iter(self.hosts[n].streams.keys().copied()) {
            self.act(n, StreamAction::Close { id });
        }
    }

    const fn clock(&self) -> Instant {
        Instant::from_nanos(self.now * 1_000_000)
    }

    pub(super) fn id(&self, n: usize) -> NodeId {
        self.hosts[n].config.durable.id
    }

    pub(super) fn node(&self, n: usize) -> Checked<&Node> {
        self.hosts[n].node.as_deref().ok_or_else(|| format!("n{n} does not run"))
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|n| self.hosts[*n].node.is_some()).collect()
    }

    pub(super) fn others(&self, n: usize) -> Vec<usize> {
        self.running().into_iter().filter(|other| *other != n).collect()
    }

    /// Picks two different running hosts at random.
    pub(super) fn pair(&mut self) -> (usize, usize) {
        let all = self.running();
        let first = choose(&mut self.draws, &all);
        let others = self.others(first);
        (first, choose(&mut self.draws, &others))
    }

    /// Checks that all other running members list `n` in `state`, or not at all for `None`.
    pub(super) fn lists(&self, n: usize, state: Option<State>) -> Checked {
        for other in self.others(n) {
            let found = self.node(other)?.member(self.id(n)).map(|member| member.state);
            ensure_eq!(found, state, "n{n} at n{other}");
        }
        Ok(())
    }

    /// Begins a measurement by resetting the costs and events of all hosts.
    pub(super) fn measure(&mut self) {
        for host in &mut self.hosts {
            (host.cost, host.events) = Default::default();
        }
    }

    pub(super) fn total(&self, of: fn(&Cost) -> usize) -> usize {
        self.hosts.iter().map(|host| of(&host.cost)).sum()
    }

    pub(super) fn command(
        &mut self,
        n: usize,
        command: Command,
    ) -> Result<CommandOutcome, CommandError> {
        let now = self.clock();
        let result =
            self.hosts[n].node.as_mut().ok_or(CommandError::Leaving)?.command(now, command);
        self.drain(n);
        result
    }

    /// Writes catalog records that belong to no agent, such as external services, at host `n`. They
    /// go straight into gossip, as in a cluster without servers.
    pub(super) fn share(&mut self, n: usize, entries: Vec<Entry>) -> Checked {
        let now = self.clock();
        let now_ms = self.now;
        let node = self.hosts[n].node.as_mut().ok_or("it is down")?;
        node.check_shared(now, &entries).map_err(|e| e.to_string())?;
        let changed = entries.into_iter().filter_map(|(key, body)| {
            let copy = node.catalog().shared(key);
            let number = SharedRecord::next_number(copy.number, now_ms);
            (copy.body != body).then_some(SharedRecord { key: copy.key, number, body })
        });
        let records = changed.collect();
        node.merge_shared(now, records);
        self.drain(n);
        Ok(())
    }

    pub(super) fn order(&mut self, n: usize, command: Command) -> Checked {
        self.command(n, command).map(drop).map_err(|e| e.to_string())
    }

    pub(super) fn begin_join(&mut self, n: usize, via: usize) -> Checked {
        self.hosts[n].events.clear();
        self.order(n, Command::Join { addr: self.hosts[via].config.addr })
    }

    pub(super) fn join_result(&self, n: usize) -> Checked<Result<usize, JoinError>> {
        let result = self.hosts[n].events.iter().rev().find_map(|event| match event {
            Event::JoinFinished { result, .. } => Some(result.clone()),
            _ => None,
        });
        result.ok_or_else(|| format!("the join of n{n} has no result"))
    }

    /// Lets `n` join through `via`, and returns the result. Fails if that takes too long.
    pub(super) fn join(
        &mut self,
        n: usize,
        via: usize,
        time: u64,
    ) -> Checked<Result<usize, JoinError>> {
        self.begin_join(n, via)?;
        self.within(time, |p| p.join_result(n).map(drop))?;
        self.join_result(n)
    }

    fn step(&mut self) {
        self.now += STEP;
        let now = self.clock();
        for (n, input) in std::mem::take(&mut self.network) {
            let host = &mut self.hosts[n];
            let Some(node) = &mut host.node else { continue };
            match input {
                Input::Datagram(from, bytes) => node.handle_datagram(now, from, &bytes),
                Input::Data(id, bytes) => node.handle_stream(now, id, StreamEvent::Data(&bytes)),
                Input::Stream(id, event) => node.handle_stream(now, id, event),
                Input::Written(write) => {
                    host.config.durable = write.state;
                    node.handle_persisted(now, write.token);
                }
            }
            self.drain(n);
        }
        for n in 0..self.hosts.len() {
            if let Some(node) = &mut self.hosts[n].node
                && node.poll_timeout().is_some_and(|at| at <= now)
            {
                node.handle_timeout(now);
                self.drain(n);
            }
        }
    }

    fn host_at(&self, addr: SocketAddr) -> Option<usize> {
        let SocketAddr::V4(v4) = addr else { return None };
        let n = usize::from(v4.ip().to_bits() as u16);
        (self.hosts.get(n)?.config.addr == addr).then_some(n)
    }

    fn route(&self, from: usize, to: SocketAddr) -> Option<usize> {
        let to = self.host_at(to)?;
        (!self.hosts[from].is_cut && !self.hosts[to].is_cut).then_some(to)
    }

    fn drain(&mut self, n: usize) {
        let Some(mut node) = self.hosts[n].node.take() else { return };
        self.inputs += 1;
        while let Some(write) = node.poll_persist() {
            self.hosts[n].cost.writes += 1;
            self.hosts[n].cluster = node.cluster().clone();
            self.network.push((n, Input::Written(Box::new(write))));
        }
        let mut bytes = Vec::new();
        while let Some(sent) = node.poll_transmit(self.clock(), &mut bytes) {
            self.hosts[n].cost.datagrams += 1;
            self.hosts[n].cost.datagram_bytes += sent.len;
            let input = Input::Datagram(self.hosts[n].config.addr, bytes[..sent.len].into());
            let to = self.route(n, sent.to).filter(|to| !self.hosts[*to].is_deaf);
            self.network.extend(to.map(|to| (to, input)));
            bytes.clear();
        }
        while let Some(action) = node.poll_stream() {
            self.act(n, action);
        }
        let host = &mut self.hosts[n];
        host.events.extend(std::iter::from_fn(|| node.poll_event()));
        while node.poll_member().is_some() {}
        host.cost.changes += take_records(&mut node, &mut host.index, &mut self.draws);
        host.node = Some(node);
    }

    fn act(&mut self, n: usize, action: StreamAction) {
        let (peer, event) = match action {
            StreamAction::Open { id, to } => return self.connect(n, id, to),
            StreamAction::Write { id, bytes } => {
                self.hosts[n].cost.stream_bytes += bytes.len();
                if let Some(&(to, id)) = self.hosts[n].streams.get(&id)
                    && !(self.hosts[n].is_cut || self.hosts[to].is_cut)
                {
                    self.network.push((to, Input::Data(id, bytes)));
                }
                return;
            }
            StreamAction::Close { id } => {
                (self.hosts[n].streams.remove(&id), StreamEvent::Finished)
            }
            StreamAction::Abort { id } => {
                (self.hosts[n].streams.remove(&id), StreamEvent::Failed(StreamError::Reset))
            }
        };
        if let Some((to, id)) = peer {
            self.hosts[to].streams.remove(&id);
            if !(self.hosts[n].is_cut || self.hosts[to].is_cut) {
                self.network.push((to, Input::Stream(id, event)));
            }
        }
    }

    fn connect(&mut self, n: usize, id: StreamId, to: SocketAddr) {
        let runs = self.host_at(to).is_some_and(|to| self.hosts[to].node.is_some());
        self.hosts[n].cost.streams += usize::from(runs);
        let Some(to) = self.route(n, to) else { return };
        let failure = |error| (n, Input::Stream(id, StreamEvent::Failed(error)));
        if self.hosts[to].node.is_none() {
            return self.network.push(failure(StreamError::Refused));
        }
        self.network.push((n, Input::Stream(id, StreamEvent::Connected)));
        if self.hosts[to].resets > 0 {
            self.hosts[to].resets -= 1;
            return self.network.push(failure(StreamError::Reset));
        }
        self.accepted += 1;
        let theirs = StreamId::accepted(self.accepted);
        let ip = self.hosts[n].config.addr.ip();
        self.hosts[n].streams.insert(id, (to, theirs));
        self.hosts[to].streams.insert(theirs, (n, id));
        let from = SocketAddr::new(ip, 40_000);
        self.network.push((to, Input::Stream(theirs, StreamEvent::Accepted { from })));
    }

    pub(super) fn wait(&mut self, time: u64) {
        (0..time / STEP).for_each(|_| self.step());
    }

    /// Advances the simulation until `check` passes. Fails after `time` milliseconds.
    pub(super) fn within(&mut self, time: u64, check: impl Fn(&Self) -> Checked) -> Checked {
        let end = self.now + time;
        while let Err(why) = check(self) {
            ensure!(self.now < end, "after {time} ms, {why}");
            self.wait((time / 50).max(STEP));
        }
        Ok(())
    }
}
