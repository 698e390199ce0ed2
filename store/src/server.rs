//! A server of the store: what it does with requests, packets, time and its disk.
//!
//! [`Server`] runs a replica. It decides when a server without data may begin, what happens when
//! its replica is replaced, and which requests are refused. The driver gives it inputs and then
//! does what [`Server::poll`] returns, in this order. `C` is the driver's name for a client that
//! waits.
//!
//! - `clients` answers requests. `waiting` has the queries that wait for a change.
//! - `deduplicate` has writes that an agent sends again.
//! - `access` says who may send them, and `acl_changes` has what it needs to know.
//! - `quota` limits the size of all keys and sessions, `answer_size` what a transaction reads.
//! - `request` has the requests and their answers.
//! - `members` has what membership says, and why there may be no leader.

mod access;
mod acl_changes;
mod answer_size;
mod clients;
mod deduplicate;
mod members;
mod quota;
mod request;
#[cfg(test)]
mod tests;
mod waiting;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use quorate_core::NodeId;
use siphasher::sip::SipHasher13;

pub use crate::state::Attempt;
pub use access::Control;
pub use members::{
    Lead, Leads, Member, Members, Obstacle, current_voters, is_counted, leader, voters,
};
pub use quota::Quotas;
pub use request::{Call, Elsewhere, Request, Response};

use crate::{
    access::{Caller, Who},
    manage::{Manage, ReplicationStatus, Then, is_removed_server},
    replica::{
        Ack, Body, Health, Image, Judge, LogId, MIN_STEP_MS, Output as Wanted, Packet, Presence,
        Replica, Settings, Snapshot, Ticket, Why, Write,
    },
    state::{Changes, Session, State},
};
use acl_changes::AclChangeLog;
use deduplicate::Attempts;
use waiting::{Waiting, WaitingQueries};

/// Ticks after which a new leader says that it leads, even if the former one has not caught up.
const HANDOVER_TICKS: u64 = 20;
/// Ticks without a leader after which that is reported.
const LEADERLESS_TICKS: u64 = 40;
/// Ticks after which an initial voter that nobody knows is no longer awaited. Also the time between
/// two reports of the same problem.
const UNKNOWN_VOTER_TICKS: u64 = 1200;
/// Time for which a forward clock step may turn out to be a mistake, in milliseconds.
const STEP_GRACE_MS: u64 = 3_600_000;

/// Something that the driver has to do.
#[derive(Clone, Debug, PartialEq)]
pub enum Output<C> {
    /// Send a packet. It may be lost.
    Send(NodeId, Box<Packet>),
    /// Write to disk, in the order of the outputs, and call [`Server::written`] afterwards.
    Write(Box<Write>),
    /// Write this to disk after the writes before it, but let none of the later ones wait for it. A
    /// newer one may replace it before it is finished, and so does a write that
    /// [replaces the state](Write::replaces_state).
    Snapshot(Box<Snapshot>),
    /// Answer a client.
    Reply(C, Response),
    /// Tell all agents what this server says about itself. It is repeated with each tick until
    /// [`Members::leads`] contains it.
    Announce(Lead),
    /// Tell the operator.
    Report(Event),
}

/// What an operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This server has no data, and waits for an initial voter that has failed and may have it.
    Awaits(NodeId),
    /// A server leads, in this term.
    Elected(NodeId, u64),
    /// There has been no leader for some time. `None`: the servers are electing one.
    Leaderless(Option<Obstacle>),
    /// The replica was replaced.
    Replaced(Why),
    /// This server has left the log for good.
    Left,
    /// The server has stopped, because a newer version of quorate has written the log.
    TooOld,
    /// Access control cannot be turned on, because these servers do not know it.
    Outdated(Vec<NodeId>),
}

/// A request that waits for the replica.
#[derive(Debug)]
enum Pending<C> {
    /// With the one whose rights limit what the answer shows.
    Write(C, Who),
    Renew(C),
    Read(Waiting<C>),
    /// A request that may be refused, before the newest tokens are known.
    Judge(C, Box<Call>),
    /// A write that an agent sends again, before it is known whether it was carried out.
    Repeat(C, Box<Call>),
    /// What an operator wants, before it is known what follows from it.
    Plan(C, Caller, Box<Manage>),
    /// The write for it, and the answer.
    Manage(C, Caller, Box<Manage>, Then),
}

/// What the server is doing.
enum Part {
    /// It has no replica: it waits for the initial voters, or it has stopped.
    None,
    /// A replica starts with this image as soon as this write is on disk.
    Starting(u64, Box<Image>),
    Running(Box<Replica>),
}

/// A server of the store.
pub struct Server<C> {
    settings: Settings,
    /// Number of random numbers that were drawn.
    draws: u64,
    members: Members,
    obstacle: Option<Obstacle>,
    part: Part,
    /// Names the last write.
    last_write: u64,
    /// The last write before those of the current replica. It counts its own from 1 on.
    earlier_writes: u64,
    /// Why the disk cannot be used.
    problem: Option<String>,
    requests: BTreeMap<Ticket, Pending<C>>,
    last_ticket: u64,
    waiting: WaitingQueries<C>,
    attempts: Attempts,
    /// Those that need a lock which is free in a moment.
    postponed: Vec<(Call, C)>,
    is_leaving: bool,
    /// The term in which it was first told to stop or to leave.
    stops_since: Option<u64>,
    has_stopped: bool,
    /// Whether it has continued alone, and has not led since.
    is_recovering: bool,
    /// Whether this server has no data, and waits for one that may have it.
    awaits_data: bool,
    ticks: u64,
    reported_leader: Option<NodeId>,
    /// The server that led before this one, and until which tick it may answer earlier writes.
    former: Option<(NodeId, u64)>,
    /// Why there is no leader, as it was reported last.
    reported_obstacle: Option<Obstacle>,
    /// Ticks without a leader.
    leaderless: u64,
    /// What has changed since waiting queries were looked at.
    changes: Changes,
    control: Control,
    ledger: AclChangeLog,
    /// The latest term in which this server leads, and an index from that time. Its state has all
    /// earlier tokens once it has reached it.
    led_from: (u64, u64),
    /// The time by the clock of this host, in milliseconds since 1970.
    clock: u64,
    /// The monotonic clock of this host, in milliseconds.
    monotonic: u64,
    /// Until this monotonic time, expired tokens are refused but not deleted.
    keeps_tokens_until: u64,
    /// The index with which an operator lets the first token be created again.
    reset: Option<u64>,
    /// How the copy of the tokens of another datacenter is.
    copying: ReplicationStatus,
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
            draws: 0,
            obstacle: members.obstacle(),
            members,
            part: Part::None,
            last_write: 0,
            earlier_writes: 0,
            problem: None,
            requests: BTreeMap::new(),
            last_ticket: 0,
            waiting: WaitingQueries::default(),
            attempts: Attempts::default(),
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
            led_from: (0, 0),
            clock: 0,
            monotonic: 0,
            keeps_tokens_until: 0,
            reset: None,
            copying: ReplicationStatus::default(),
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
        match &self.part {
            Part::Running(replica) => Some(replica),
            _ => None,
        }
    }

    fn state(&self) -> Option<&State> {
        self.replica().map(Replica::state)
    }

    fn running(&mut self) -> Option<&mut Replica> {
        match &mut self.part {
            Part::Running(replica) => Some(replica),
            _ => None,
        }
    }

    /// What this server can confirm to the leader. Ask again after each [`Server::poll`], before a
    /// packet is sent.
    pub fn ack(&self) -> Option<Ack> {
        self.replica().and_then(Replica::ack)
    }

    /// Membership says something else.
    pub fn set_members(&mut self, members: Members) {
        self.obstacle = members.obstacle();
        self.members = members;
        self.tell_presence();
    }

    fn tell_presence(&mut self) {
        let local = self.members.local;
        let others = self.members.all.iter().filter(|(id, _)| **id != local);
        // A voter that has started again as a client does not come back as it is.
        let presence = |m: &Member| if m.is_server { m.presence } else { Presence::Left };
        let presence = others.map(|(id, m)| (*id, presence(m))).collect();
        let versions = self.members.all.iter().map(|(id, m)| (*id, m.protocol)).collect();
        if let Some(replica) = self.running() {
            replica.set_versions(versions);
            replica.set_presence(presence);
        }
    }

    /// Why nothing can be written now, or `None` if the disk works.
    pub fn set_problem(&mut self, problem: Option<String>) {
        self.problem = problem;
    }

    /// Takes a reading of the wall clock, since 1970, and of a monotonic clock. Returns by how much
    /// the wall clock has stepped since the previous reading, if it has. All are in milliseconds.
    pub fn set_clocks(&mut self, wall: u64, monotonic: u64) -> Option<i64> {
        let expected = self.clock.wrapping_add(monotonic.wrapping_sub(self.monotonic));
        let is_step = self.clock > 0 && wall.abs_diff(expected) >= MIN_STEP_MS;
        if is_step && wall > expected {
            self.keeps_tokens_until = monotonic.saturating_add(STEP_GRACE_MS);
        }
        (self.clock, self.monotonic) = (wall, monotonic);
        is_step.then(|| wall.wrapping_sub(expected).cast_signed())
    }

    /// A packet from another server has arrived.
    pub fn receive(&mut self, packet: Packet) {
        let is_removed = |state| is_removed_server(state, &self.ledger.acls, packet.from.node);
        let is_refused = packet.body == Body::Join && self.state().is_some_and(is_removed);
        if let Some(replica) = self.running().filter(|_| !is_refused) {
            replica.receive(packet);
        }
    }

    /// One [`TICK`](crate::replica::TICK) has passed. `health` says whether a session may go on.
    pub fn tick(&mut self, health: &dyn Fn(&Session) -> Health) {
        self.tick_with(Some(&|session, _| (health(session), None)));
    }

    /// The same with anchors. `None`: nothing is known about the health of sessions.
    #[doc(hidden)]
    pub fn tick_with(&mut self, judge: Option<Judge<'_>>) {
        self.ticks += 1;
        if matches!(self.part, Part::None) && !self.has_stopped {
            self.first_start();
        }
        let (has_problem, wall, monotonic) = (self.problem.is_some(), self.clock, self.monotonic);
        let is_cut_off = self.obstacle.is_some();
        if let Some(replica) = self.running() {
            if is_cut_off {
                replica.hand_over_if_unseen();
            }
            if has_problem {
                replica.disk_failed();
            }
            replica.set_clocks(wall, monotonic);
            // The other voters do not share such a view of the nodes.
            replica.tick_with(judge.filter(|_| !is_cut_off));
            replica.expire_keys();
            self.finish_recovery();
            for (call, client) in std::mem::take(&mut self.postponed) {
                self.handle(call, client);
            }
            self.report_leader();
            self.review_access();
            self.take_over();
        }
        self.announce();
    }

    /// Starts for the first time, once the initial voters are known.
    fn first_start(&mut self) {
        let Some((cluster, voters)) = self.members.first.clone() else { return };
        let log_id = LogId { cluster, recovery: (0, 0) };
        let (local, disk) = (self.members.local, self.random() | 1);
        let first = Image::of_first_voter(local, log_id, disk, &voters);
        // The only initial voter would elect itself, although others may have the data by now.
        let mut heirs = self.members.others_with_data(self.ticks < UNKNOWN_VOTER_TICKS);
        heirs.retain(|_| voters.len() == 1);
        let is_led = self.members.leader().is_some_and(|id| heirs.contains(&id));
        let first = first.filter(|_| self.members.is_first && !is_led);
        // If there is a leader, it tells this server to join.
        self.awaits_data = first.is_some()
            && (self.awaits_voter(&heirs)
                || !heirs.is_empty()
                || !self.members.has_leader() && self.awaits_voter(&voters));
        if !self.awaits_data {
            self.begin(first.unwrap_or_else(|| Image::empty(local, log_id, disk)), true);
        }
    }

    /// Whether an initial voter is missing. If others have lost their files, it may be the only one
    /// that has the data. Without it, they would begin an empty store.
    fn awaits_voter(&mut self, voters: &[NodeId]) -> bool {
        let missing = voters.iter().find(|id| match self.members.all.get(*id) {
            Some(member) => member.presence == Presence::Failed,
            None => self.ticks < UNKNOWN_VOTER_TICKS,
        });
        let failed = missing.filter(|id| self.members.all.contains_key(*id));
        if let Some(id) = failed.filter(|_| self.ticks % UNKNOWN_VOTER_TICKS == LEADERLESS_TICKS) {
            self.report(Event::Awaits(*id));
        }
        missing.is_some()
    }

    /// Starts a replica with this image. A new one is written first.
    fn begin(&mut self, mut image: Image, is_new: bool) {
        let start = image.start(self.random());
        if is_new {
            self.write(image.to_write());
        }
        self.write(start);
        self.part = Part::Starting(self.last_write, Box::new(image));
    }

    fn write(&mut self, mut write: Write) {
        self.last_write += 1;
        write.token = self.last_write;
        self.outputs.push_back(Output::Write(Box::new(write)));
    }

    /// All writes up to the one with this token are on disk.
    pub fn written(&mut self, token: u64) {
        debug_assert!(token <= self.last_write, "{token} was not written yet");
        match std::mem::replace(&mut self.part, Part::None) {
            Part::Starting(last, image) if last <= token => {
                self.earlier_writes = last;
                let settings = Settings { seed: self.random(), ..self.settings };
                self.part = Part::Running(Box::new(Replica::new(*image, settings)));
                self.tell_presence();
                self.read_ledger();
            }
            other => self.part = other,
        }
        // The writes of an earlier replica do not matter to this one.
        let own = token.saturating_sub(self.earlier_writes);
        if let Some(replica) = self.running().filter(|_| own > 0) {
            replica.written(own);
        }
    }

    /// Something to do, or `None`. Drain it after each batch of inputs.
    pub fn poll(&mut self) -> Option<Output<C>> {
        while self.outputs.is_empty() {
            match self.running()?.poll() {
                Some(wanted) => self.carry_out(wanted),
                None if self.answer_waiting() => {}
                None => return None,
            }
        }
        self.outputs.pop_front()
    }

    fn carry_out(&mut self, wanted: Wanted) {
        let output = match wanted {
            Wanted::Send(to, packet) => Output::Send(to, packet),
            Wanted::Write(mut write) => {
                write.token += self.earlier_writes;
                self.last_write = write.token;
                Output::Write(write)
            }
            Wanted::Snapshot(snapshot) => Output::Snapshot(snapshot),
            Wanted::Reply(ticket, reply) => return self.on_reply(ticket, reply),
            Wanted::Replace(image, why) => return self.replace(*image, why),
            Wanted::TooOld => {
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
        (self.has_stopped, self.is_recovering) = (false, why == Why::Recovery);
        self.report(Event::Replaced(why));
        self.begin(image, true);
    }

    /// The lost servers may have given out further fencing tokens.
    fn finish_recovery(&mut self) {
        let (wall, is_due) = (self.clock, self.is_recovering);
        if let Some(leader) = self.running().filter(|replica| is_due && replica.is_leader()) {
            leader.skip_lost_tokens(wall);
            self.is_recovering = false;
        }
    }

    /// Drops the replica. Its clients ask again, or learn that a write is in doubt.
    fn stop(&mut self) {
        self.part = Part::None;
        self.has_stopped = true;
        self.requests.clear();
        self.postponed.clear();
        self.waiting = WaitingQueries::default();
    }

    fn report(&mut self, event: Event) {
        self.outputs.push_back(Output::Report(event));
    }

    /// Reports who leads. If nobody does for some time, it reports why: once a minute, and when the
    /// reason changes.
    fn report_leader(&mut self) {
        let leader = self.replica().and_then(Replica::leader);
        self.leaderless = if leader.is_some() { 0 } else { self.leaderless + 1 };
        if let Some(id) = leader.filter(|_| leader != self.reported_leader) {
            let term = self.replica().map_or(0, Replica::term);
            self.report(Event::Elected(id, term));
            let former = std::mem::replace(&mut self.reported_leader, leader);
            self.former = former.map(|former| (former, self.ticks + HANDOVER_TICKS));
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

    /// Looks whether the former leader can answer all writes that were sent to it. Agents stop
    /// waiting for it when they hear of another leader, so this one says that it leads after that.
    fn take_over(&mut self) {
        let Some((former, end)) = self.former else { return };
        let presence = self.members.all.get(&former).map(|m| m.presence);
        let is_over = presence != Some(Presence::Alive) || self.ticks >= end;
        let Some(replica) = self.running() else { return };
        if is_over || replica.has_informed(former) {
            self.former = None;
        }
    }

    /// What this server says to all agents. In term 0, it has no data.
    fn lead(&self) -> Option<Lead> {
        let lead = Lead {
            disk_failed: self.problem.is_some(),
            is_controlled: self.ledger.acls.is_on(),
            wanted: self.control.switch,
            ..Lead::default()
        };
        if let Some(replica) = self.replica().filter(|replica| replica.term() > 0) {
            let voters = replica.kept_voters().to_vec();
            // A server that has just joined does not know the voters yet.
            return (!voters.is_empty()).then(|| Lead {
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

    /// Tells all agents who votes, and whether this server leads. A new term alone is no news.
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
