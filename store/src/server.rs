//! A server of the store: what it does with requests, packets, time and its disk.
//!
//! [`Server`] wraps a Raft replica. It decides when a server without data may start, what happens
//! when its replica is replaced, and which requests are refused. The driver, which does the I/O,
//! gives it inputs and then carries out what [`Server::poll`] returns, in order. `C` is the handle
//! by which the driver routes a reply to the waiting client.
//!
//! - `overload` admits requests, by the limits in `rates` and the fair queues in `backlog`.
//! - `clients` answers requests, and `queries` those that read. `waiting` has the queries that wait
//!   for a change.
//! - `plans` has the management requests, and `transactions` the writes that also read.
//! - `jobs` has the work that is too large for one step.
//! - `journal` names the authors of writes, and holds the watchers of the journal of changes.
//! - `deduplicate` has writes that an agent sends again.
//! - `access` checks the ACLs of requests, and `acl_changes` tracks the ACL records.
//! - `amendments` finds the hosts whose credentials no longer match the ACLs.
//! - `precedence` lets the leader and operators write a host's record before the host does.
//! - `quota` limits the size of all keys and sessions, `answer_size` what a transaction reads.
//! - `request` has the requests and their answers, and `request_size` the limits of their lists.
//! - `members` has what gossip says about the servers, and why there may be no leader.

mod access;
mod acl_changes;
pub(crate) mod amendments;
mod answer_size;
mod backlog;
mod clients;
mod deduplicate;
mod jobs;
mod journal;
mod members;
mod overload;
mod plans;
mod precedence;
mod queries;
mod quota;
mod rates;
mod request;
mod request_size;
#[cfg(test)]
mod tests;
mod transactions;
mod waiting;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    sync::Arc,
};

use quorate_core::NodeId;
use siphasher::sip::SipHasher13;

pub use crate::state::Attempt;
pub use access::Control;
pub use backlog::{Backlog, Origin, Turn};
pub use jobs::{FinishedJob, Job};
pub use members::{
    Lead, Leads, Member, Members, Obstacle, current_voters, is_counted, leader, voters,
};
pub use overload::Overload;
pub use quota::Quotas;
pub use rates::{LimitMode, RequestLimits};
pub use request::{Call, Elsewhere, Request, Response};

use crate::{
    access::{Caller, Sender, Who},
    manage::{Manage, ReplicationStatus, Then, is_removed_server},
    replica::{
        Ack, Body, Health, Image, Judge, LogId, MIN_STEP_MS, Output as ReplicaOutput, Packet,
        Position, Presence, Replica, Settings, Snapshot, Ticket, Why, Write,
    },
    state::{Changes, Session, State},
};
use acl_changes::AclChangeLog;
use deduplicate::Attempts;
use rates::Rates;
use waiting::{Waiting, WaitingQueries};

/// Maximum ticks for which a new leader delays gossiping that it leads, so that the former leader
/// can first learn the outcome of its pending writes and answer their clients.
const HANDOVER_TICKS: u64 = 20;
/// Ticks without a leader after which this server reports the problem to the operator.
const LEADERLESS_TICKS: u64 = 40;
/// Ticks for which a server without data waits for an initial voter that has not appeared in
/// gossip. Also the time between two reports of the same problem.
const UNKNOWN_VOTER_TICKS: u64 = 1200;
/// Time after a forward step of the wall clock during which expired tokens are not deleted, in case
/// the step is a mistake. In milliseconds.
const STEP_GRACE_MS: u64 = 3_600_000;

/// An action that the server asks of its driver, the code that does the network and disk I/O.
#[derive(Clone, Debug, PartialEq)]
pub enum Output<C> {
    /// Send a packet. It may be lost.
    Send(NodeId, Box<Packet>),
    /// Write to disk, in the order of the outputs, and call [`Server::written`] afterwards.
    Write(Box<Write>),
    /// Write this snapshot to disk after the earlier writes, without delaying later ones. A newer
    /// snapshot may cancel it before it is finished, and a write that
    /// [replaces the state](Write::replaces_state) must cancel it.
    Snapshot(Box<Snapshot>),
    /// Answer a client.
    Reply(C, Response),
    /// Gossip this server's Raft status to all agents. This output is repeated on each tick until
    /// [`Members::leads`] contains the status.
    Announce(Lead),
    /// Report this event to the operator.
    Report(Event),
}

/// What an operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This server has no Raft data, and waits for the given server, which has failed but may have
    /// the data.
    Awaits(NodeId),
    /// A server leads, in this term.
    Elected(NodeId, u64),
    /// There has been no leader for some time. `None`: the servers are electing one.
    Leaderless(Option<Obstacle>),
    /// This server has restarted its Raft replica with new disk content, for the given reason.
    Replaced(Why),
    /// This server has left the Raft cluster for good.
    Left,
    /// The server has stopped, because a newer version of quorate has written the log.
    TooOld,
    /// ACLs cannot be enabled, because these servers are too old to support them.
    Outdated(Vec<NodeId>),
}

/// Who waits for the answer to a request.
#[derive(Debug)]
struct Client<C> {
    /// The handle by which the driver routes the reply.
    handle: C,
    sender: Sender,
    /// How often the client's management request has been planned.
    plans: u32,
    /// The records that hosts may not write until this client has its answer.
    claims: Vec<precedence::Claim>,
}

/// A client's request that waits for Raft to apply a write or to confirm a linearizable read.
#[derive(Debug)]
enum Pending<C> {
    /// A write, with the caller's permissions, by which its results are filtered, and its weight.
    Write(C, Who, usize),
    Renew(C),
    Read(Waiting<C>),
    /// A request whose ACL check waits until this server is sure to have the latest tokens.
    Authorize(C, Box<Call>),
    /// A retried write that waits until the log is applied, which shows whether an earlier attempt
    /// has succeeded.
    Repeat(C, Box<Call>),
    /// A management request (such as for ACLs or config entries) that waits for an up-to-date
    /// state, from which its answer or its writes are computed.
    Plan(C, Caller, Arc<Manage>),
    /// A management request whose write is proposed to Raft. [`Then`] says how to answer once the
    /// write is applied.
    Manage(C, Caller, Arc<Manage>, Then),
}

/// The lifecycle of the server's replica.
enum Lifecycle {
    /// No replica runs: the server waits for the initial voters, or has stopped.
    None,
    /// A replica will start from this image once the disk write with this number is done.
    Starting(u64, Box<Image>),
    Running(Box<Replica>),
}

/// The previous leader, which may still have to answer clients' writes. The new leader waits for
/// that before it gossips its own leadership.
#[derive(Clone, Copy)]
struct FormerLeader {
    node: NodeId,
    /// The tick at which the new leader stops waiting for it.
    until: u64,
}

/// A server of the store.
pub struct Server<C> {
    settings: Settings,
    /// See [`Server::with_jobs`].
    step_records: Option<usize>,
    jobs: jobs::Jobs<C>,
    /// Counts the calls of `random`, which hashes this counter with the seed.
    draws: u64,
    members: Members,
    obstacle: Option<Obstacle>,
    lifecycle: Lifecycle,
    /// The sequence number (`Write::token`) of the latest disk write.
    last_write: u64,
    /// The sequence number of the last disk write before the current replica started. Each replica
    /// numbers its writes from 1, so this is added to keep the numbers rising.
    earlier_writes: u64,
    /// Why the disk cannot be used.
    problem: Option<String>,
    requests: BTreeMap<Ticket, Pending<Client<C>>>,
    last_ticket: u64,
    /// The writes that wait for room in the log. Those in `requests` fill its window.
    backlog: Backlog<(Call, Client<C>)>,
    rates: Rates,
    /// Number of requests that have exceeded a rate limit.
    above_limits: u64,
    waiting: WaitingQueries<Client<C>>,
    attempts: Attempts,
    claims: precedence::Claims,
    /// Requests for a lock whose lock delay is about to end, writes of a claimed record, and a
    /// recovery that waits for a restore. They are retried on each tick, through the backlog.
    postponed: Vec<(Call, Client<C>)>,
    is_leaving: bool,
    /// The term in which this server was first told to stop or to leave.
    stops_since: Option<u64>,
    has_stopped: bool,
    /// Whether this server has recovered from a loss of quorum, and still has to move future
    /// fencing tokens above any that the lost servers may have given out.
    is_recovering: bool,
    /// Whether this server has no Raft data, and delays its start for another server that may have
    /// the data.
    awaits_data: bool,
    ticks: u64,
    reported_leader: Option<NodeId>,
    former: Option<FormerLeader>,
    /// Why there is no leader, as it was reported last.
    reported_obstacle: Option<Obstacle>,
    /// Ticks without a leader.
    leaderless: u64,
    /// The changes of the state for which blocking queries have not been woken yet.
    changes: Changes,
    control: Control,
    ledger: AclChangeLog,
    watchers: journal::Watchers<Client<C>>,
    host_names: journal::HostNames,
    /// The latest term in which this server has served as leader, and an early commit index of that
    /// term. Once that index is applied, the state has all writes of earlier leaders.
    led_from: Position,
    /// The time by the clock of this host, in milliseconds since 1970.
    clock: u64,
    /// The monotonic clock of this host, in milliseconds.
    monotonic: u64,
    /// Until this monotonic time, expired ACL tokens are refused but not deleted, because the wall
    /// clock has jumped forward and may be wrong.
    keeps_tokens_until: u64,
    /// The reset index that an operator has written to a file, to allow another ACL bootstrap.
    reset: Option<u64>,
    /// The status of ACL replication from the primary datacenter.
    replication: ReplicationStatus,
    outputs: VecDeque<Output<C>>,
}

impl<C> fmt::Debug for Server<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("replica", &self.replica()).finish_non_exhaustive()
    }
}

impl<C> Server<C> {
    /// Starts a server with what is on its disk. All its random numbers come from the seed in
    /// `settings`, which must be another one at each start.
    pub fn new(image: Option<Image>, members: Members, settings: Settings) -> Self {
        let mut server = Self {
            settings,
            step_records: None,
            jobs: jobs::Jobs::default(),
            draws: 0,
            obstacle: members.obstacle(),
            members,
            lifecycle: Lifecycle::None,
            last_write: 0,
            earlier_writes: 0,
            problem: None,
            requests: BTreeMap::new(),
            last_ticket: 0,
            backlog: Backlog::default(),
            rates: Rates::default(),
            above_limits: 0,
            waiting: WaitingQueries::default(),
            attempts: Attempts::default(),
            claims: precedence::Claims::default(),
            postponed: Vec::new(),
            is_leaving: false,
            stops_since: None,
            has_stopped: false,
            is_recovering: false,
            awaits_data: false,
            ticks: 0,
            reported_leader: None,
            former: None,
            reported_obstacle: None,
            leaderless: 0,
            changes: Changes::default(),
            control: Control::default(),
            ledger: AclChangeLog::default(),
            watchers: journal::Watchers::default(),
            host_names: journal::HostNames::default(),
            led_from: Position::default(),
            clock: 0,
            monotonic: 0,
            keeps_tokens_until: 0,
            reset: None,
            replication: ReplicationStatus::default(),
            outputs: VecDeque::new(),
        };
        if let Some(image) = image {
            server.begin(image, false);
        }
        server
    }

    fn random(&mut self) -> u64 {
        self.draws += 1;
        SipHasher13::new_with_keys(self.settings.seed, 0).hash(&self.draws.to_le_bytes())
    }

    /// The replica, if it runs.
    pub fn replica(&self) -> Option<&Replica> {
        match &self.lifecycle {
            Lifecycle::Running(replica) => Some(replica),
            _ => None,
        }
    }

    fn state(&self) -> Option<&State> {
        self.replica().map(Replica::state)
    }

    fn running(&mut self) -> Option<&mut Replica> {
        match &mut self.lifecycle {
            Lifecycle::Running(replica) => Some(replica),
            _ => None,
        }
    }

    /// This server's Raft ID and term, to attach to forwarded reads so that the leader can count
    /// this server towards a quorum. Fetch them again after each [`Server::poll`] and before
    /// sending a packet, because the term may have changed.
    pub fn ack(&self) -> Option<Ack> {
        self.replica().and_then(Replica::ack)
    }

    /// Updates what gossip says about the servers.
    pub fn set_members(&mut self, members: Members) {
        self.obstacle = members.obstacle();
        self.members = members;
        self.tell_presence();
    }

    fn tell_presence(&mut self) {
        let local = self.members.local;
        let others = self.members.all.iter().filter(|(id, _)| **id != local);
        // A voter that has restarted as a client agent no longer runs Raft, so it counts as having
        // left.
        let presence = |m: &Member| if m.is_server { m.presence } else { Presence::Left };
        let presence = others.map(|(id, m)| (*id, presence(m))).collect();
        let versions = self.members.all.iter().map(|(id, m)| (*id, m.protocol)).collect();
        if let Some(replica) = self.running() {
            replica.set_versions(versions);
            replica.set_presence(presence);
        }
    }

    /// Sets the error that currently prevents disk writes, or `None` if the disk works.
    pub fn set_problem(&mut self, problem: Option<String>) {
        self.problem = problem;
    }

    /// Why nothing can be written to the disk: its error, or that it hangs.
    fn disk_problem(&self) -> Option<String> {
        if self.problem.is_none() && self.replica().is_some_and(Replica::is_stuck) {
            return Some("a write hangs".into());
        }
        self.problem.clone()
    }

    /// The servers that cannot write to their disks. For this server, only an error counts, because
    /// the replica notices a hang by itself.
    fn failed_disks(&self) -> BTreeSet<NodeId> {
        let local = self.members.local;
        let others = self.members.leads.iter().filter(|(id, _)| **id != local);
        let mut failed: BTreeSet<NodeId> =
            others.filter(|(_, lead)| lead.disk_failed).map(|(id, _)| *id).collect();
        if self.problem.is_some() {
            failed.insert(local);
        }
        failed
    }

    /// Takes a reading of the wall clock, since 1970, and of a monotonic clock. Returns by how much
    /// the wall clock has stepped since the previous reading, if it has. All are in milliseconds.
    pub fn set_clocks(&mut self, wall: u64, monotonic: u64) -> Option<i64> {
        let expected = self.clock.wrapping_add(monotonic.wrapping_sub(self.monotonic));
        let is_step = self.clock > 0 && wall.abs_diff(expected) >= MIN_STEP_MS;
        if is_step && wall > expected {
            self.keeps_tokens_until = monotonic.saturating_add(STEP_GRACE_MS);
        }
        self.clock = wall;
        self.monotonic = monotonic;
        is_step.then(|| wall.wrapping_sub(expected).cast_signed())
    }

    /// A packet from another server has arrived.
    pub fn receive(&mut self, packet: Packet) {
        let is_removed = |state| is_removed_server(state, &self.ledger.acls, packet.from.node);
        let is_refused = packet.body == Body::Join && self.state().is_some_and(is_removed);
        if !is_refused && let Some(replica) = self.running() {
            replica.receive(packet);
        }
    }

    /// Call this before a tick during which no request could reach this server. Clients cannot
    /// renew their sessions and keys then, so those must not expire.
    pub fn note_stall(&mut self) {
        if let Some(replica) = self.running() {
            replica.note_stall();
        }
    }

    /// Advances the time by one [`TICK`](crate::replica::TICK). `health` returns the status of a
    /// session's node and checks.
    pub fn tick(&mut self, health: &dyn Fn(&Session) -> Health) {
        self.tick_with(Some(&|session, _| (health(session), None)));
    }

    /// Like [`Server::tick`], but the callback `judge`, which returns a session's health, also gets
    /// the session's `Anchor`: the host and checks that it was created on. With `None`, no session
    /// ends because of its health.
    #[doc(hidden)]
    pub fn tick_with(&mut self, judge: Option<Judge<'_>>) {
        self.ticks += 1;
        self.tick_backlog();
        if matches!(self.lifecycle, Lifecycle::None) && !self.has_stopped {
            self.first_start();
        }
        let has_problem = self.problem.is_some();
        let failed_disks = self.failed_disks();
        let wall = self.clock;
        let monotonic = self.monotonic;
        let is_cut_off = self.obstacle.is_some();
        if let Some(replica) = self.running() {
            replica.set_failed_disks(failed_disks);
            if is_cut_off {
                replica.hand_over_if_unseen();
            }
            if has_problem {
                replica.disk_failed();
            }
            replica.set_clocks(wall, monotonic);
            // A server that is cut off from gossip sees healthy nodes as failed, and must not end
            // their sessions.
            replica.tick_with(if is_cut_off { None } else { judge });
            replica.expire_keys();
            self.finish_recovery();
            for (call, client) in std::mem::take(&mut self.postponed) {
                self.enter(call, client, Self::handle);
            }
            self.report_leader();
            self.review_access();
            self.age_journal();
            self.await_former_leader();
        }
        self.announce();
    }

    /// Starts a server without data, once the initial voters are known.
    ///
    /// An empty disk means either a new cluster or a lost file. Initial voters that have lost their
    /// files must not bootstrap an empty store while another server may still have the data, so
    /// they wait for that server. All other servers start without a Raft ID and ask to join.
    fn first_start(&mut self) {
        let Some((cluster, voters)) = self.members.first.clone() else { return };
        let log_id = LogId { cluster, recovery: (0, 0) };
        let local = self.members.local;
        let disk = self.random() | 1;
        // A sole initial voter would elect itself with an empty store, so first look for servers
        // that joined later and may still have the data.
        let heirs = if voters.len() == 1 {
            self.members.others_with_data(self.ticks < UNKNOWN_VOTER_TICKS)
        } else {
            Vec::new()
        };
        let is_led = self.members.leader().is_some_and(|id| heirs.contains(&id));
        let first = if self.members.is_first && !is_led {
            Image::of_first_voter(local, log_id, disk, &voters)
        } else {
            None
        };
        self.awaits_data = first.is_some() && self.must_await_data(&voters, &heirs);
        if !self.awaits_data {
            self.begin(first.unwrap_or_else(|| Image::empty(local, log_id, disk)), true);
        }
    }

    /// Whether this initial voter, which has no Raft data, must delay its start because another
    /// server may have the data. If it is the only initial voter, `heirs` are the servers that
    /// joined later and may have the data.
    fn must_await_data(&mut self, voters: &[NodeId], heirs: &[NodeId]) -> bool {
        if !heirs.is_empty() {
            // The result does not matter here, but the call reports a failed server to the
            // operator.
            self.awaits_voter(heirs);
            return true;
        }
        // With a leader, starting is safe: if this server has lost its data, the leader tells it to
        // rejoin.
        !self.members.has_leader() && self.awaits_voter(voters)
    }

    /// Whether one of `voters` has failed or has not appeared yet. It may be the only server that
    /// still has the data. A failed one is reported to the operator once a minute.
    fn awaits_voter(&mut self, voters: &[NodeId]) -> bool {
        let missing = voters.iter().find(|id| match self.members.all.get(*id) {
            Some(member) => member.presence == Presence::Failed,
            None => self.ticks < UNKNOWN_VOTER_TICKS,
        });
        let failed = missing.filter(|id| self.members.all.contains_key(*id));
        let is_report_due = self.ticks % UNKNOWN_VOTER_TICKS == LEADERLESS_TICKS;
        if is_report_due && let Some(id) = failed {
            self.report(Event::Awaits(*id));
        }
        missing.is_some()
    }

    /// Increments the startup counter on disk. Once that write is durable, a replica starts from
    /// the disk content `image`. If `is_new`, the image itself is written first.
    fn begin(&mut self, mut image: Image, is_new: bool) {
        let start = image.start(self.random());
        if is_new {
            self.write(image.to_write());
        }
        self.write(start);
        self.lifecycle = Lifecycle::Starting(self.last_write, Box::new(image));
    }

    fn write(&mut self, mut write: Write) {
        self.last_write += 1;
        write.token = self.last_write;
        self.outputs.push_back(Output::Write(Box::new(write)));
    }

    /// Tells the server that all writes up to the one with this `Write::token` are on disk.
    pub fn written(&mut self, token: u64) {
        debug_assert!(token <= self.last_write, "{token} was not written yet");
        match std::mem::replace(&mut self.lifecycle, Lifecycle::None) {
            Lifecycle::Starting(last, image) if last <= token => {
                self.earlier_writes = last;
                let settings = Settings { seed: self.random(), ..self.settings };
                let mut replica = Replica::new(*image, settings);
                replica.limit_steps(self.step_records);
                self.lifecycle = Lifecycle::Running(Box::new(replica));
                self.tell_presence();
                self.read_ledger();
            }
            other => self.lifecycle = other,
        }
        // Convert the write's sequence number to the current replica's numbering, which starts at
        // 1. 0 means a write from before the replica started.
        let own = token.saturating_sub(self.earlier_writes);
        if own > 0
            && let Some(replica) = self.running()
        {
            replica.written(own);
        }
    }

    /// The next output for the driver to carry out. Call this until `None` after each batch of
    /// inputs.
    pub fn poll(&mut self) -> Option<Output<C>> {
        while self.outputs.is_empty() {
            self.serve_backlog();
            match self.running()?.poll() {
                Some(wanted) => self.carry_out(wanted),
                None if self.answer_waiting() => {}
                None => {
                    self.jobs.end_step();
                    return None;
                }
            }
        }
        self.outputs.pop_front()
    }

    fn carry_out(&mut self, wanted: ReplicaOutput) {
        let output = match wanted {
            ReplicaOutput::Send(to, packet) => Output::Send(to, packet),
            ReplicaOutput::Write(mut write) => {
                write.token += self.earlier_writes;
                self.last_write = write.token;
                Output::Write(write)
            }
            ReplicaOutput::Snapshot(snapshot) => Output::Snapshot(snapshot),
            ReplicaOutput::Reply(ticket, reply) => return self.on_reply(ticket, reply),
            ReplicaOutput::Replace(image, why) => return self.replace(*image, why),
            ReplicaOutput::TooOld => {
                self.stop();
                Output::Report(Event::TooOld)
            }
        };
        self.outputs.push_back(output);
    }

    fn replace(&mut self, image: Image, why: Why) {
        self.stop();
        if self.is_leaving && why == Why::Outdated {
            return self.report(Event::Left);
        }
        self.has_stopped = false;
        self.is_recovering = why == Why::Recovery;
        self.report(Event::Replaced(why));
        self.begin(image, true);
    }

    /// Once this server leads after a recovery from a loss of quorum, raises the minimum of future
    /// fencing tokens, because the lost servers may have given out tokens that it does not know.
    fn finish_recovery(&mut self) {
        let wall = self.clock;
        if self.is_recovering
            && let Some(leader) = self.running()
            && leader.is_leader()
        {
            leader.skip_lost_tokens(wall);
            self.is_recovering = false;
        }
    }

    /// Drops the replica, and all pending requests without a reply. Their agents retry, or report
    /// that a write's outcome is unknown.
    fn stop(&mut self) {
        self.lifecycle = Lifecycle::None;
        self.has_stopped = true;
        self.requests.clear();
        self.backlog = Backlog::default();
        self.postponed.clear();
        self.jobs = jobs::Jobs::default();
        self.waiting = WaitingQueries::default();
        self.watchers = journal::Watchers::default();
    }

    fn report(&mut self, event: Event) {
        self.outputs.push_back(Output::Report(event));
    }

    /// Reports who leads. If nobody does for some time, it reports why: once a minute, and when the
    /// reason changes.
    fn report_leader(&mut self) {
        let leader = self.replica().and_then(Replica::leader);
        self.leaderless = if leader.is_some() { 0 } else { self.leaderless + 1 };
        if leader != self.reported_leader
            && let Some(id) = leader
        {
            let term = self.replica().map_or(0, Replica::term);
            self.report(Event::Elected(id, term));
            let former = std::mem::replace(&mut self.reported_leader, leader);
            self.former =
                former.map(|node| FormerLeader { node, until: self.ticks + HANDOVER_TICKS });
        }
        if self.leaderless >= LEADERLESS_TICKS {
            if self.leaderless % UNKNOWN_VOTER_TICKS == LEADERLESS_TICKS
                || self.obstacle != self.reported_obstacle
            {
                self.report(Event::Leaderless(self.obstacle.clone()));
                self.reported_obstacle.clone_from(&self.obstacle);
            }
            self.reported_leader = None;
        }
    }

    /// Ends the wait for the former leader once it knows the outcome of its pending writes, has
    /// failed, or takes too long. A new leader announces itself only after that, because agents
    /// stop waiting for the former leader's answers when they hear of a new one.
    fn await_former_leader(&mut self) {
        let Some(FormerLeader { node: former, until }) = self.former else { return };
        let presence = self.members.all.get(&former).map(|m| m.presence);
        let is_over = presence != Some(Presence::Alive) || self.ticks >= until;
        let Some(replica) = self.running() else { return };
        if is_over || replica.has_informed(former) {
            self.former = None;
        }
    }

    /// The Raft status that this server gossips to all agents. Term 0 means that it has no data.
    pub fn lead(&self) -> Option<Lead> {
        let lead = Lead {
            disk_failed: self.disk_problem().is_some(),
            // Agents refuse requests from this news until their replica has the ACLs.
            is_controlled: self.ledger.acls.is_on() && !self.ledger.acls.is_lenient(),
            wanted: self.control.switch,
            ..Lead::default()
        };
        if let Some(replica) = self.replica().filter(|replica| replica.term() > 0) {
            let voters = replica.kept_voters().to_vec();
            // A server that has just joined gossips no status until it knows the voters.
            if voters.is_empty() {
                return None;
            }
            return Some(Lead {
                term: replica.term(),
                is_serving: replica.is_serving() && self.former.is_none(),
                voters,
                cluster: Some(replica.identity().log_id.cluster),
                shortest_ttl_ms: Some(self.control.shortest_ttl_ms),
                ..lead
            });
        }
        if self.replica().is_none() && !self.awaits_data {
            return None;
        }
        let (cluster, voters) = self.members.first.clone()?;
        Some(Lead { voters, cluster: Some(cluster), ..lead })
    }

    /// Gossips this server's Raft status to all agents if it has changed. On a follower, a new term
    /// alone does not count as a change.
    fn announce(&mut self) {
        let Some(lead) = self.lead() else { return };
        let is_news = self.members.leads.get(&self.members.local).is_none_or(|known| {
            Lead { term: lead.term, ..known.clone() } != lead
                || (known.term == 0) != (lead.term == 0)
                || (lead.is_serving && known.term != lead.term)
        });
        if is_news {
            self.outputs.push_back(Output::Announce(lead));
        }
    }
}
