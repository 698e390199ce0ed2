//! The hosts of the simulated store. Each runs the same server as the agent.

use quorate_core::NodeId;
use store::{
    replica::{Ack, Health, Packet, Presence, Replica, Settings, Snapshot, Write},
    server::{
        Call, Event as Reported, Job, Lead, Member, Members, Output, Request, Response, Server,
        is_counted, voters,
    },
    state::Session,
};

use super::{Event, HEAL, World, disk::SimDisk, uplink::Uplink};

/// Identifies one attempt to send a request: the sender's ID, and the number of the attempt.
pub(super) type AttemptId = (usize, u64);

/// The sender ID for requests of an operator or of the server's own agent. Answers are dropped.
pub(super) const OPERATOR: AttemptId = (usize::MAX, 0);

/// A host with its process and its disk.
#[derive(Debug)]
pub(super) struct StoreHost {
    pub(super) node: NodeId,
    /// Goes up at every start and stop. Scheduled events carry it, so that those of an earlier
    /// process can be ignored.
    pub(super) boot: u32,
    pub(super) server: Option<Server<AttemptId>>,
    pub(super) disk: SimDisk,
    /// Time between two ticks by this host's clock, in microseconds.
    pub(super) tick: u64,
    /// Milliseconds by which the host's wall clock is ahead.
    pub(super) clock_error: i64,
    /// What the disk is writing.
    pub(super) writing: Vec<Write>,
    waiting: Vec<Write>,
    /// The sequence number of the latest disk write that the server has requested.
    last_write: u64,
    /// A snapshot that waits to be written, with the number of the write that must finish first.
    snapshot: Option<(u64, Box<Snapshot>)>,
    pub(super) paused_until: u64,
    pub(super) is_full: bool,
    pub(super) is_slow: bool,
    pub(super) uplink: Uplink,
    /// The protocol version of all servers.
    version: u8,
    /// This host's view of the servers, as gossip would report it.
    members: Members,
    /// The Raft status that this host announces to all agents through gossip.
    lead: Option<Lead>,
    /// The time until which the other hosts wrongly see this host as failed.
    pub(super) accused_until: u64,
    /// Whether the server has left the cluster permanently.
    pub(super) has_left: bool,
    /// Whether the host is destroyed, and so never restarts.
    pub(super) is_lost: bool,
    /// The Raft index at which this server's state was last checked.
    checked: u64,
}

impl StoreHost {
    pub(super) fn new(members: Members, tick: u64, is_model: bool, version: u8) -> Self {
        Self {
            node: members.local,
            boot: 0,
            server: None,
            disk: SimDisk::new(is_model),
            tick,
            clock_error: 0,
            writing: Vec::new(),
            waiting: Vec::new(),
            last_write: 0,
            snapshot: None,
            paused_until: 0,
            is_full: false,
            is_slow: false,
            uplink: Uplink::default(),
            version,
            members,
            lead: None,
            accused_until: 0,
            has_left: false,
            is_lost: false,
            checked: 0,
        }
    }

    /// The server's Raft replica. `None` if the process is down or has not started Raft yet.
    pub(super) fn replica(&self) -> Option<&Replica> {
        self.server.as_ref().and_then(Server::replica)
    }

    /// The Raft term that this host announces through gossip, or 0 if it announces none.
    pub(super) fn term(&self) -> u64 {
        self.lead.as_ref().map_or(0, |lead| lead.term)
    }

    pub(super) fn leads(&self) -> bool {
        self.replica().is_some_and(Replica::is_serving)
    }

    /// Whether this server is a voter according to gossip, in its own view or that of other
    /// servers.
    pub(super) fn votes(&self) -> bool {
        let Members { first, leads, all, .. } = &self.members;
        let own = first.as_ref();
        let first = first.iter().flat_map(|(_, v)| v.iter().copied());
        let cluster = own.map(|(cluster, _)| *cluster);
        let presence = |id| all.get(&id).map_or(Presence::Failed, |m| m.presence);
        voters(leads, cluster, first).contains(&self.node)
            || is_counted(leads, cluster, self.node, presence)
    }

    /// Begins to write the snapshot that waits, if the writes before it are finished.
    fn begin_snapshot(&mut self, written: u64) {
        if let Some((_, snapshot)) = self.snapshot.take_if(|(after, _)| *after <= written) {
            self.disk.begin(snapshot);
        }
    }

    fn know(&mut self, node: NodeId, presence: Presence, lead: Option<Lead>) {
        let protocol = self.version;
        let member = Member { presence, is_leaving: false, is_server: true, protocol };
        self.members.all.insert(node, member);
        match lead {
            Some(lead) => self.members.leads.insert(node, lead),
            None => self.members.leads.remove(&node),
        };
        if let Some(server) = &mut self.server {
            server.set_members(self.members.clone());
        }
    }
}

fn is_good(_: &Session) -> Health {
    Health::Good
}

impl World {
    /// Starts the process of a host.
    pub(super) fn start(&mut self, n: usize) {
        let host = &mut self.hosts[n];
        if host.server.is_some() || host.has_left || host.is_lost {
            return;
        }
        let found = match host.disk.load() {
            Ok(found) => found,
            Err(e) => return self.checks.fail("unreadable-disk", format!("host {n}: {e}")),
        };
        let settings = Settings {
            seed: self.draws.bits(),
            snapshot_after_bytes: 3000,
            kept_bytes: 1000,
            log_bytes: 3000,
            // Snapshots should have several parts. With a journal, they have all writes.
            part_bytes: if self.agents.version() > store::versions::RELEASED {
                10_000
            } else {
                700
            },
            restart_ticks: 7,
            expiry_ticks: 5,
        };
        host.boot += 1;
        // A pause of the previous process does not apply to the new one.
        host.paused_until = 0;
        host.writing = Vec::new();
        host.waiting = Vec::new();
        host.last_write = 0;
        host.snapshot = None;
        host.checked = 0;
        // A restarted agent still has each server's gossiped Raft status in its saved catalog, but
        // has to learn again which members are alive.
        host.members.all.clear();
        let own = host.lead.take();
        host.know(host.node, Presence::Alive, own);
        let mut server = Server::new(found, host.members.clone(), settings);
        if self.has_jobs {
            server = server.with_jobs(self.draws.between(1, 8) as usize);
        }
        host.server = Some(server.with_control(self.agents.control()));
        let boot = host.boot;
        let after = self.draws.below(host.tick);
        self.after(after, Event::Tick(n, boot));
        for other in (0..self.hosts.len()).filter(|other| *other != n) {
            let after = self.draws.between(20_000, 60_000);
            self.after(after, Event::Hear(n, other));
        }
        self.drain(n);
    }

    /// The process of a host dies.
    pub(super) fn crash(&mut self, n: usize, loses_power: bool) {
        let host = &mut self.hosts[n];
        if host.server.take().is_none() {
            return;
        }
        host.boot += 1;
        host.waiting.clear();
        let writing = std::mem::take(&mut host.writing);
        host.disk.crash(&writing, loses_power, &mut self.draws);
    }

    /// Simulates gossip: updates what host `n` knows about host `other`.
    pub(super) fn hear(&mut self, n: usize, other: usize) {
        let about = &self.hosts[other];
        let is_reached = self.groups[n] == self.groups[other];
        let is_alive = about.server.is_some() && is_reached && self.now >= about.accused_until;
        let presence = match is_alive {
            _ if about.has_left => Presence::Left,
            true => Presence::Alive,
            false => Presence::Failed,
        };
        let node = about.node;
        let mut lead = about.lead.clone();
        let host = &mut self.hosts[n];
        if !is_reached {
            lead = host.members.leads.get(&node).cloned();
        }
        host.know(node, presence, lead);
        if host.server.is_some() {
            self.drain(n);
        }
    }

    pub(super) fn on_tick(&mut self, n: usize, boot: u32) {
        self.read_clocks(n);
        let host = &mut self.hosts[n];
        if host.boot != boot {
            return;
        }
        let Some(server) = host.server.as_mut() else { return };
        server.set_problem(host.is_full.then(|| "the disk is full".to_owned()));
        if self.agents.has_expiry() && !self.has_clock_steps {
            server.set_time(self.now / 1000);
        }
        server.tick(&is_good);
        let clients = &self.clients;
        let agents = &self.agents;
        server.forget_clients(|(client, number)| {
            let is_agent = agents.waits((*client, *number)).map(|waits| !waits);
            is_agent.unwrap_or_else(|| {
                clients.get(*client).is_none_or(|client| client.request != *number)
            })
        });
        let tick = host.tick;
        self.after(tick, Event::Tick(n, boot));
        if self.has_congestion && self.draws.below(20) == 0 {
            // The agent sends these during a long step, so before the outputs of that step.
            let replica = self.hosts[n].server.as_ref().and_then(Server::replica);
            for (to, packet) in replica.map(|replica| replica.keepalives()).unwrap_or_default() {
                self.transmit(n, to, *packet);
            }
        }
        self.drain(n);
    }

    pub(super) fn on_packet(&mut self, n: usize, bytes: &[u8]) {
        let Ok(packet) = postcard::from_bytes::<Packet>(bytes) else {
            return self.checks.fail("packet", "a packet cannot be decoded".into());
        };
        if let Some(server) = &mut self.hosts[n].server {
            server.receive(packet);
            self.drain(n);
        }
    }

    pub(super) fn on_written(&mut self, n: usize, boot: u32) {
        let host = &mut self.hosts[n];
        if host.boot != boot {
            return;
        }
        if host.is_full {
            return self.after(100_000, Event::Written(n, boot));
        }
        let writes = std::mem::take(&mut host.writing);
        if let Err(e) = host.disk.write(&writes) {
            return self.checks.fail("unwritable-disk", format!("host {n}: {e}"));
        }
        if let (Some(server), Some(last)) = (&mut host.server, writes.last()) {
            server.written(last.token);
            host.begin_snapshot(last.token);
        }
        self.drain(n);
    }

    fn begin_job(&mut self, n: usize) {
        let Some(job) = self.hosts[n].server.as_mut().and_then(Server::take_job) else { return };
        let is_slow = self.now < HEAL && self.draws.percent(1);
        let takes = self.draws.between(10, if is_slow { 1_500_000 } else { 300 });
        self.after(takes, Event::Worked(n, self.hosts[n].boot, Box::new(job)));
    }

    pub(super) fn on_worked(&mut self, n: usize, boot: u32, job: Job) {
        if self.hosts[n].boot != boot {
            return;
        }
        let mut job = job.run();
        // Each reply is checked against the server's state, so send the job's replies before the
        // server applies the entries that have waited for the job.
        let Some(server) = &mut self.hosts[n].server else { return };
        server.finish_readings(&mut job);
        self.drain(n);
        let Some(server) = &mut self.hosts[n].server else { return };
        server.finish_job(job);
        self.drain(n);
    }

    fn begin_write(&mut self, n: usize) {
        let host = &mut self.hosts[n];
        if host.writing.is_empty() && !host.waiting.is_empty() {
            host.writing = std::mem::take(&mut host.waiting);
            let boot = host.boot;
            let longest = if host.is_slow { 300_000 } else { 3_000 };
            let takes = self.draws.between(200, longest);
            self.after(takes, Event::Written(n, boot));
        }
    }

    pub(super) fn on_request(&mut self, n: usize, client: AttemptId, mut call: Call) {
        if let Request::Query { is_stale: false, ack: ack @ None, .. } = &mut call.request
            && let Some((leader, confirmed)) = self.other_leader(n)
        {
            *ack = Some(confirmed);
            let after = self.draws.between(100, 1_000);
            return self.after(after, Event::Request(leader, client, call));
        }
        self.read_clocks(n);
        let Some(server) = &mut self.hosts[n].server else {
            // The server is down, so the client sees a refused connection without waiting for a
            // timeout.
            return self.after(0, Event::Answer(client, None));
        };
        server.request(call, client);
        self.drain(n);
    }

    /// Sends server `n` a request from its operator or its own agent, and ignores the answer.
    pub(super) fn tell(&mut self, n: usize, request: Request) {
        if let Some(server) = &mut self.hosts[n].server {
            server.request(request.into(), OPERATOR);
            self.drain(n);
        }
    }

    /// Picks a reachable host that acts as leader, to which `n` can forward a consistent read. That
    /// leader may already be deposed. Also returns the Raft acknowledgement that `n` attaches to
    /// the read.
    fn other_leader(&mut self, n: usize) -> Option<(usize, Ack)> {
        let ack = self.hosts[n].server.as_ref()?.ack()?;
        let leaders: Vec<usize> = (0..self.hosts.len())
            .filter(|l| *l != n && self.groups[*l] == self.groups[n] && self.hosts[*l].leads())
            .collect();
        self.draws.pick(&leaders).map(|leader| (*leader, ack))
    }

    /// Carries out all pending outputs of server `n`.
    pub(super) fn drain(&mut self, n: usize) {
        while let Some(output) = self.hosts[n].server.as_mut().and_then(Server::poll) {
            let host = &mut self.hosts[n];
            match output {
                Output::Send(to, packet) => self.transmit(n, to, *packet),
                Output::Write(write) => {
                    host.last_write = write.token;
                    host.snapshot.take_if(|_| write.replaces_state());
                    host.waiting.push(*write);
                }
                Output::Snapshot(snapshot) => host.snapshot = Some((host.last_write, snapshot)),
                Output::Reply(client, response) => self.answer(n, client, response),
                Output::Announce(lead) => {
                    host.lead = Some(lead.clone());
                    host.know(host.node, Presence::Alive, Some(lead));
                    self.tell_others(n, 20_000);
                }
                Output::Report(Reported::Left) => {
                    host.has_left = true;
                    host.server = None;
                    host.boot += 1;
                    return self.tell_others(n, 100_000);
                }
                Output::Report(Reported::TooOld) => {
                    return self.checks.fail("too-old", format!("host {n} cannot read the log"));
                }
                Output::Report(_) => {}
            }
        }
        let host = &mut self.hosts[n];
        if let Some(state) = host.server.as_ref().and_then(Server::replica).map(Replica::state)
            && host.checked != state.index()
        {
            host.checked = state.index();
            self.checks.on_state(state);
        }
        self.begin_write(n);
        self.begin_job(n);
    }

    fn answer(&mut self, n: usize, client: AttemptId, response: Response) {
        let host = &self.hosts[n];
        if let Some(state) = host.replica().map(Replica::state)
            && let Some((rule, what)) = self.agents.on_reply(client, &response, state)
        {
            self.checks.fail(rule, what);
        }
        if client != OPERATOR && self.agents.is_reached(client, self.groups[n]) {
            let after = self.draws.between(100, 1_000);
            self.after(after, Event::Answer(client, Some(response)));
        }
    }
}
