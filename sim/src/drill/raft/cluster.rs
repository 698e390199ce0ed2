//! The Raft cluster of the drills (tests with one fault at a time). Nothing in it fails unless the
//! drill says so.
//!
//! Packets and disk writes take a fixed time, and the drill decides what gossip reports. A drill
//! can therefore put close bounds on the time and the cost of one fault. The other harnesses
//! cannot: `sim/src/store` has random latencies and overlapping faults, and in the store's unit
//! tests (`store/src/replica/tests/cluster.rs`) packets and writes take no time.

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
};

use bytes::Bytes;
use quorate_core::{ClusterId, NodeId, PROTOCOL_VERSIONS};
use store::{
    access::Caller,
    manage::{
        Manage,
        ops::{Operation, Refusal},
    },
    replica::{Body, Health, Image, LogEntry, Packet, Presence, Replica, Settings, Write},
    server::{Call, Control, Event, Lead, Member, Members, Output, Request, Response, Server},
    state::{Anchor, Command, Op, Outcome, Query, SessionId, State, Verb},
};

use crate::{
    drill::{Checked, choose},
    keyed::Draws,
    store::uplink::{Uplink, size_of},
};

/// A packet or a write to disk takes this long. All times are in milliseconds.
pub(super) const STEP: u64 = 5;
const TICK: u64 = 50;
/// Milliseconds within which a healthy leader answers a request.
pub(super) const ANSWER: u64 = 40;
pub(super) const SNAPSHOT_AFTER_BYTES: usize = 20_000;
pub(super) const PART_BYTES: usize = 1000;
const EPOCH: u64 = 1_800_000_000_000;

/// Counts of the servers' traffic and disk writes, which the tests compare with upper limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) packets: u64,
    /// The size of the packets with entries and snapshots.
    pub(super) bytes: usize,
    pub(super) parts: u64,
    pub(super) writes: u64,
    pub(super) snapshots: u64,
    pub(super) announcements: u64,
    pub(super) reports: u64,
}

#[derive(Debug, Default)]
pub(super) struct ServerHost {
    pub(super) server: Option<Server<u64>>,
    pub(super) disk: Option<Image>,
    writing: VecDeque<Write>,
    /// The state of this host according to gossip. `None`: gossip does not know the host.
    pub(super) presence: Option<Presence>,
    pub(super) lead: Option<Lead>,
    pub(super) protocol: u8,
    pub(super) is_full: bool,
    /// Whether writes to the host's disk hang without an error.
    pub(super) is_stuck: bool,
    /// Whether the host is cut off from both Raft packets and gossip.
    pub(super) is_cut: bool,
    /// Whether Raft packets to the host are dropped. Gossip still reaches the host.
    pub(super) is_deaf: bool,
    /// Whether the server process is paused. Its packets are queued meanwhile.
    pub(super) is_paused: bool,
    /// Whether the host's disk finishes only one write per tick.
    pub(super) is_slow: bool,
    /// The bytes of log entries that the disk writes per millisecond. `None`: no limit.
    pub(super) disk_rate: Option<usize>,
    /// The bytes of the first pending write that a disk with a `disk_rate` has written.
    disk_progress: usize,
    /// The milliseconds that the disk needs for a batch: all writes that wait when it begins one.
    pub(super) sync_time: u64,
    /// When the current batch began, and how many writes it has. Only with a `sync_time`.
    batch: Option<(u64, usize)>,
    pub(super) uplink: Uplink,
    /// Whether gossip reports this host as a client agent.
    pub(super) is_client: bool,
    /// The servers that this host alone sees as failed in gossip.
    pub(super) unseen: Vec<usize>,
    pub(super) clock_error: i64,
    /// The steps of the wall clock that the server has detected, in milliseconds.
    pub(super) steps: Vec<i64>,
    pub(super) reports: Vec<Event>,
    phase: u64,
    /// Whether the server has started or received a packet since it was last polled.
    has_input: bool,
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) draws: Draws,
    pub(super) now: u64,
    pub(super) hosts: Vec<ServerHost>,
    /// Number of initial voters. Each test must leave the cluster with this many servers.
    pub(super) size: usize,
    pub(super) control: Control,
    /// The settings with which servers start, except for the seed.
    pub(super) settings: Settings,
    /// The health that gossip reports for the node and checks of every session.
    pub(super) health: Health,
    /// The anchor that gossip currently reports for every session. An anchor identifies the node
    /// and the checks that a session depends on, so that the leader notices their replacement.
    pub(super) anchor: Option<Anchor>,
    /// For each session, the anchor (the identity of its node and checks) that the leader passed
    /// when it last asked for that session's health.
    pub(super) judged: RefCell<BTreeMap<SessionId, Option<Anchor>>>,
    pub(super) cost: Cost,
    /// Whether a clock has stepped while a key had a TTL.
    pub(super) has_stepped: bool,
    /// The share of the parts of snapshots that is lost, in percent.
    pub(super) part_loss: u64,
    /// If set, the network drops the packets for which this function returns true.
    pub(super) loses: Option<fn(&Body) -> bool>,
    /// Whether each packet arrives twice.
    pub(super) is_doubled: bool,
    /// The KV entries under `data/` whose writes were acknowledged, and so must not be lost.
    pub(super) model: BTreeMap<String, Bytes>,
    pub(super) answers: BTreeMap<u64, Response>,
    pub(super) requests: u64,
    pub(super) packets: u64,
    network: Vec<(usize, Packet)>,
}

pub(super) fn node(n: usize) -> NodeId {
    NodeId::from_random([n as u8 + 1; 16])
}

pub(super) fn op(key: &str, verb: Verb) -> Op {
    Op { key: key.into(), verb }
}

pub(super) fn set(key: &str) -> Request {
    Request::Write(Command::Keys(vec![op(key, Verb::Set("value".into(), 0))]))
}

pub(super) fn read(query: Query, is_stale: bool, after: Option<u64>) -> Request {
    Request::Query { query, is_stale, after, time: Default::default(), ack: None }
}

pub(super) fn last_index(disk: &Image) -> u64 {
    disk.entries.keys().next_back().copied().unwrap_or(disk.base.index)
}

/// Checks that the sender of `packet` has persisted what the packet promises, such as a vote or
/// appended entries. Otherwise a crash could make the server break the promise.
fn check_promise(disk: &Image, packet: &Packet) -> Checked {
    /// The leading fields of an encoded Raft message: kind, receiver, sender, term, log term, log
    /// index, entries, three numbers that do not matter here, and `reject`.
    type Head = (u8, u64, u64, u64, u64, u64, Vec<LogEntry>, [u64; 3], bool);
    const APPENDED: u8 = 1;
    const VOTED: u8 = 3;
    let is_saved = match &packet.body {
        Body::Confirmed(start) => {
            disk.seen.values().any(|seen| seen.disk == start.disk && seen.number >= start.number)
        }
        Body::Raft(message) => {
            let bytes = postcard::to_allocvec(message).map_err(|e| e.to_string())?;
            match postcard::from_bytes::<Head>(&bytes).map_err(|e| e.to_string())? {
                (APPENDED, _, _, _, _, index, .., false) => index <= last_index(disk),
                (VOTED, to, _, term, .., false) => {
                    disk.hard.term > term || (disk.hard.term, disk.hard.vote) == (term, to)
                }
                _ => true,
            }
        }
        _ => true,
    };
    let is_counted = packet.from.start.number <= disk.identity.start.number;
    ensure!(is_saved && is_counted, "sent before it is on disk: {packet:?}");
    Ok(())
}

impl Cluster {
    pub(super) fn new(draws: Draws, size: usize, control: Control) -> Self {
        let mut cluster = Self {
            draws,
            now: 0,
            hosts: Vec::new(),
            size,
            control,
            settings: Settings {
                snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
                kept_bytes: SNAPSHOT_AFTER_BYTES / 4,
                log_bytes: SNAPSHOT_AFTER_BYTES,
                part_bytes: PART_BYTES,
                ..Settings::new(0)
            },
            health: Health::Good,
            anchor: None,
            judged: RefCell::default(),
            cost: Cost::default(),
            part_loss: 0,
            loses: None,
            is_doubled: false,
            has_stepped: false,
            model: BTreeMap::new(),
            answers: BTreeMap::new(),
            requests: 0,
            packets: 0,
            network: Vec::new(),
        };
        (0..size).for_each(|_| _ = cluster.add());
        cluster
    }

    /// Starts a server with an empty disk.
    pub(super) fn add(&mut self) -> usize {
        let phase = self.draws.below(TICK / STEP) * STEP;
        self.hosts.push(ServerHost {
            protocol: PROTOCOL_VERSIONS.1,
            phase,
            ..ServerHost::default()
        });
        self.start(self.hosts.len() - 1);
        self.hosts.len() - 1
    }

    pub(super) fn start(&mut self, n: usize) {
        let settings = Settings { seed: self.draws.bits(), ..self.settings };
        self.tell(n, Some(Presence::Alive));
        let server = Server::new(self.hosts[n].disk.clone(), self.members(n), settings);
        self.hosts[n].server = Some(server.with_control(self.control.clone()));
        self.hosts[n].reports.clear();
        self.hosts[n].has_input = true;
    }

    /// Powers off host `n`, and lets gossip report the host as `presence`.
    pub(super) fn stop(&mut self, n: usize, presence: Presence) {
        self.hosts[n].server = None;
        self.hosts[n].writing.clear();
        self.hosts[n].batch = None;
        self.tell(n, Some(presence));
    }

    pub(super) fn tell(&mut self, n: usize, presence: Option<Presence>) {
        self.hosts[n].presence = presence;
        if matches!(presence, None | Some(Presence::Left)) {
            self.hosts[n].lead = None;
        }
        self.gossip();
    }

    pub(super) fn members(&self, n: usize) -> Members {
        let first = Some((ClusterId::from_random([9; 16]), (0..self.size).map(node).collect()));
        let mut members = Members { first, is_first: n < self.size, ..Members::new(node(n)) };
        let unseen = &self.hosts[n].unseen;
        for (n, host) in self.hosts.iter().enumerate() {
            let Some(presence) = host.presence else { continue };
            let protocol = host.protocol;
            let presence = if unseen.contains(&n) { Presence::Failed } else { presence };
            let member =
                Member { presence, is_leaving: false, is_server: !host.is_client, protocol };
            members.all.insert(node(n), member);
            members.leads.extend(host.lead.clone().map(|lead| (node(n), lead)));
        }
        members
    }

    pub(super) fn gossip(&mut self) {
        for n in self.running() {
            let members = self.members(n);
            let host = &mut self.hosts[n];
            if !host.is_cut
                && let Some(server) = host.server.as_mut()
            {
                server.set_members(members);
            }
        }
    }

    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|n| self.hosts[*n].server.is_some()).collect()
    }

    pub(super) fn replica(&self, n: usize) -> Checked<&Replica> {
        let replica = self.hosts[n].server.as_ref().and_then(Server::replica);
        replica.ok_or_else(|| format!("server {n} has no replica"))
    }

    /// The index of the serving leader that agents can reach. Fails if there is none.
    pub(super) fn leader(&self) -> Checked<usize> {
        let leads = |n: &usize| {
            if self.hosts[*n].is_cut {
                return false;
            }
            let lead = self.hosts[*n].lead.as_ref();
            let term = lead.filter(|lead| lead.is_serving).map(|lead| lead.term);
            self.replica(*n).is_ok_and(|r| r.is_serving() && Some(r.term()) == term)
        };
        self.running().into_iter().find(leads).ok_or_else(|| "nobody leads".into())
    }

    pub(super) fn followers(&self) -> Vec<usize> {
        self.running().into_iter().filter(|n| Ok(*n) != self.leader()).collect()
    }

    pub(super) fn follower(&mut self) -> usize {
        let all = self.followers();
        choose(&mut self.draws, &all)
    }

    pub(super) fn state(&self) -> Checked<&State> {
        Ok(self.replica(self.leader()?)?.state())
    }

    pub(super) fn term(&self) -> Checked<u64> {
        Ok(self.replica(self.leader()?)?.term())
    }

    /// Whether the leader lets a server vote. `None`: it is not in the Raft configuration.
    pub(super) fn votes(&self, n: usize) -> Checked<Option<bool>> {
        let mut all = self.state()?.servers().iter();
        Ok(all.find(|(_, server)| server.node == node(n)).map(|(_, server)| server.is_voter))
    }

    pub(super) fn wall_clock(&self, n: usize) -> u64 {
        (EPOCH + self.now).saturating_add_signed(self.hosts[n].clock_error)
    }

    fn step(&mut self) -> Checked {
        self.now += STEP;
        for host in &mut self.hosts {
            self.network.extend(host.uplink.carry(STEP));
        }
        for (to, packet) in std::mem::take(&mut self.network) {
            self.hosts[to].has_input = true;
            if self.hosts[to].is_paused {
                self.network.push((to, packet));
            } else if let Some(server) = &mut self.hosts[to].server {
                server.receive(packet);
            }
        }
        for n in 0..self.hosts.len() {
            let wall = self.wall_clock(n);
            let host = &mut self.hosts[n];
            if host.is_paused {
                continue;
            }
            let Some(server) = host.server.as_mut() else { continue };
            host.steps.extend(server.set_clocks(wall, self.now + 777 * n as u64));
            let is_tick = self.now % TICK == host.phase;
            let has_input = std::mem::take(&mut host.has_input) || !host.writing.is_empty();
            let mut may_write = !host.is_full && !host.is_stuck && (is_tick || !host.is_slow);
            if host.sync_time > 0 && host.batch.is_none() && !host.writing.is_empty() {
                host.batch = Some((self.now, host.writing.len()));
            }
            let synced = host.batch.take_if(|(began, _)| self.now >= *began + host.sync_time);
            may_write &= host.batch.is_none();
            let mut left = synced.map_or(usize::MAX, |(_, writes)| writes);
            let mut last_token = 0;
            let progress = std::mem::take(&mut host.disk_progress);
            let mut budget =
                host.disk_rate.map_or(usize::MAX, |rate| progress + rate * STEP as usize);
            while let Some(write) = host.writing.pop_front_if(|_| may_write) {
                let bytes: usize = write.entries.iter().map(|entry| entry.data.len()).sum();
                if bytes > budget {
                    host.disk_progress = budget;
                    host.writing.push_front(write);
                    break;
                }
                budget -= bytes;
                left -= 1;
                may_write = !host.is_slow && left > 0;
                let empty = write.identity.map(|i| Image::empty(i.node, i.log_id, i.start.disk));
                host.disk = host.disk.take().or(empty);
                host.disk.as_mut().ok_or("the first write has no identity")?.apply(&write);
                last_token = last_token.max(write.token);
            }
            if last_token > 0 {
                server.written(last_token);
            }
            if is_tick {
                server.set_problem(host.is_full.then(|| "full".into()));
                server.tick_with(Some(&|session, anchor| {
                    self.judged.borrow_mut().insert(session.id, anchor);
                    (self.health, self.anchor)
                }));
            }
            if has_input || is_tick {
                self.drain(n)?;
            }
        }
        Ok(())
    }

    fn drain(&mut self, n: usize) -> Checked {
        while let Some(output) = self.hosts[n].server.as_mut().and_then(Server::poll) {
            let host = &mut self.hosts[n];
            match output {
                Output::Send(to, packet) => self.transmit(n, to, *packet)?,
                Output::Write(write) => {
                    self.cost.writes += 1;
                    host.writing.push_back(*write);
                }
                Output::Snapshot(taken) => {
                    self.cost.snapshots += 1;
                    let snapshot = Some((taken.at, taken.state));
                    let base = Some(taken.base);
                    host.writing.push_back(Write { snapshot, base, ..Write::default() });
                }
                Output::Reply(client, response) => {
                    ensure_eq!(self.answers.insert(client, response), None, "an earlier answer");
                }
                Output::Announce(lead) => {
                    self.cost.announcements += 1;
                    host.lead = Lead::decode(&lead.encode());
                    self.gossip();
                }
                Output::Report(event) => {
                    self.cost.reports += 1;
                    host.reports.push(event);
                }
            }
        }
        Ok(())
    }

    fn transmit(&mut self, from: usize, to: NodeId, packet: Packet) -> Checked {
        check_promise(self.hosts[from].disk.as_ref().ok_or("a packet without a disk")?, &packet)?;
        let is_part = matches!(&packet.body, Body::Part { part, .. } if !part.is_empty());
        self.cost.bytes += if packet.is_bulk() { size_of(&packet) } else { 0 };
        self.packets += 1;
        self.cost.packets += 1;
        self.cost.parts += u64::from(is_part);
        let to = (0..self.hosts.len()).find(|n| node(*n) == to).ok_or("a packet for nobody")?;
        let is_lost = is_part && self.draws.percent(self.part_loss);
        let is_lost = is_lost || self.loses.is_some_and(|loses| loses(&packet.body));
        if !(is_lost || self.hosts[from].is_cut || self.hosts[to].is_cut || self.hosts[to].is_deaf)
        {
            if self.is_doubled {
                self.network.push((to, packet.clone()));
            }
            match self.hosts[from].uplink.rate {
                Some(_) => self.hosts[from].uplink.push(to, packet),
                None => self.network.push((to, packet)),
            }
        }
        Ok(())
    }

    pub(super) fn wait(&mut self, time: u64) -> Checked {
        (0..time / STEP).try_for_each(|_| self.step())
    }

    /// Advances the simulation until `check` passes. Fails after `time` milliseconds.
    pub(super) fn within(&mut self, time: u64, check: impl Fn(&Self) -> Checked) -> Checked {
        let end = self.now + time;
        while let Err(why) = check(self) {
            ensure!(self.now < end, "after {time} ms, {why}");
            self.step()?;
        }
        Ok(())
    }

    /// Waits for a condition, which must become true between `earliest` and `latest` ms from now.
    pub(super) fn expect(
        &mut self,
        (earliest, latest): (u64, u64),
        what: &str,
        has_happened: impl Fn(&Self) -> Checked<bool>,
    ) -> Checked {
        let began = self.now;
        while has_happened(self) != Ok(true) {
            ensure!(self.now < began + latest, "not within {latest} ms: {what}");
            self.step()?;
        }
        let time = self.now - began;
        ensure!(time >= earliest, "after {time} ms instead of {earliest}: {what}");
        Ok(())
    }

    /// A request with the management token.
    pub(super) fn call(&self, request: Request) -> Call {
        let caller = Caller::new(self.control.management.as_deref().unwrap_or_default());
        Call { caller, ..request.into() }
    }

    /// Sends `call` to server `n`. Returns the request number under which the answer will appear.
    pub(super) fn send_call(&mut self, n: usize, call: Call) -> Checked<u64> {
        self.requests += 1;
        self.hosts[n].server.as_mut().ok_or("it does not run")?.request(call, self.requests);
        self.drain(n).map(|()| self.requests)
    }

    pub(super) fn send(&mut self, n: usize, request: Request) -> Checked<u64> {
        self.send_call(n, self.call(request))
    }

    pub(super) fn answer(&mut self, sent: u64, time: u64) -> Checked<Response> {
        self.expect((0, time), "an answer", |c| Ok(c.answers.contains_key(&sent)))?;
        Ok(self.answers[&sent].clone())
    }

    pub(super) fn ask_at(&mut self, n: usize, request: Request, time: u64) -> Checked<Response> {
        let sent = self.send(n, request)?;
        self.answer(sent, time)
    }

    /// Sends `call` to the current leader, and waits for the response.
    pub(super) fn ask(&mut self, call: Call) -> Checked<Response> {
        let sent = self.send_call(self.leader()?, call)?;
        self.answer(sent, ANSWER)
    }

    /// Writes through the leader, and checks that the acknowledged write is on a quorum of disks.
    pub(super) fn write(&mut self, command: Command) -> Checked<Outcome> {
        let response = self.ask(self.call(Request::Write(command)))?;
        let Response::Written(index, outcome) = response else {
            return Err(format!("a write gets {response:?}"));
        };
        let disks = self.hosts.iter().filter_map(|host| host.disk.as_ref());
        let copies = disks.filter(|disk| last_index(disk) >= index).count();
        ensure!(2 * copies > self.state()?.servers().voters().count(), "only {copies} copies");
        Ok(outcome)
    }

    /// Makes `count` KV writes, and records them in `model`. Each log entry is under 400 bytes.
    pub(super) fn fill(&mut self, count: u64) -> Checked {
        for _ in 0..count {
            let key = format!("data/{}", self.draws.below(30));
            let value = Bytes::from(format!("{:250}", self.requests));
            self.write(Command::Keys(vec![op(&key, Verb::Set(value.clone(), 0))]))?;
            self.model.insert(key, value);
        }
        Ok(())
    }

    /// Sends a management operation, such as enrolling a host, to the leader with ACL token
    /// `secret`.
    pub(super) fn run<O: Operation>(
        &mut self,
        secret: &str,
        operation: O,
    ) -> Checked<Result<O::Output, Refusal>> {
        let request = operation.encode([0; 32].map(|_| self.draws.bits() as u8));
        let call = Call { caller: Caller::new(secret), ..Request::Manage(request.into()).into() };
        match self.ask(call)? {
            Response::Managed(_, managed) => Ok(managed.decode::<O>()),
            Response::Denied(why) => Ok(Err(Refusal::Denied(why))),
            other => Err(format!("an operation gets {other:?}")),
        }
    }

    /// Builds an HTTP API request from a `line` such as `PUT /v1/acl/token`. An optional third word
    /// is the ID or name that the path refers to.
    pub(super) fn route(&mut self, line: &str, body: &serde_json::Value) -> Manage {
        let mut words = line.split(' ');
        let [method, path, item] = [(); 3].map(|()| words.next().unwrap_or_default().to_owned());
        let random = [0; 32].map(|_| self.draws.bits() as u8);
        let body = body.to_string().into();
        Manage { method, path, item, body, random, ..Manage::default() }
    }

    pub(super) fn manage(
        &mut self,
        line: &str,
        body: &serde_json::Value,
    ) -> Checked<serde_json::Value> {
        let request = Request::Manage(Box::new(self.route(line, body)));
        match self.ask(self.call(request))? {
            Response::Managed(_, managed) if managed.status == 200 => {
                Ok(serde_json::from_str(&managed.body).unwrap_or_default())
            }
            Response::Managed(_, managed) => Err(format!("{line}: {}", managed.body)),
            other => Err(format!("{line}: {other:?}")),
        }
    }
}
