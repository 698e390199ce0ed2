//! The messages, timers and disk writes with which servers agree on the initial Raft voters.
//!
//! Servers send each other reports with the bootstrap state on their disks. A report counts only if
//! it echoes a cookie (a random number) that the receiver has sent recently: then its sender is
//! alive and can be reached in both directions. A new state is sent only after it is on disk.

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use super::{
    context::{Context, Outgoing},
    members::{MemberChange, Members},
    timers::Timer,
};
use crate::{
    backoff::Backoff,
    bootstrap::{
        Agreement, Attempt, BootstrapConflict, BootstrapState, BootstrapStatus, ClusterId, Memory,
        Quorum, QuorumVoter, Stage, Voter,
    },
    bounded::BoundedVec,
    durable::PersistToken,
    event::Event,
    identity::NodeId,
    record::{Record, Role},
    stats::Counter,
    time::Instant,
    wire::{BootstrapReport, Cookie},
};

/// How often a server sends its bootstrap state (a report) to the other servers until the quorum
/// exists.
const REPORT_EVERY: Duration = Duration::from_millis(250);
/// Once the quorum exists: how often a server sends its bootstrap state to servers that have not
/// answered yet.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Once the quorum exists: how many times a server sends its bootstrap state to a server that never
/// answers.
const MAX_CHECKS: u8 = 10;
/// Another server counts as reachable ("in contact") for this long after it has answered a report.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(1000);
/// The set of servers that could become voters must be stable for this long before one of them
/// proposes a quorum.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// Of the servers that could propose the initial voters, the one with the lowest ID goes first.
/// Each following one waits this much longer, and steps in if those before it reach too few
/// servers.
const PROPOSE_STEP: Duration = Duration::from_millis(500);
const MAX_PROPOSE_STEPS: usize = 6;
/// A server with `bootstrap_expect = 1` waits this long after its start before it forms a quorum
/// alone, because a join may find an existing one.
const SINGLE_SERVER_WAIT: Duration = Duration::from_millis(200);
/// Minimum time between an aborted bootstrap attempt and this server's next proposal. Up to twice
/// as much is added at random.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// If a bootstrap attempt makes no progress for this long, the voter with the lowest ID begins a
/// new Paxos round. Each following voter waits `STALLED_STEP` longer.
const STALL_TIMEOUT: Duration = Duration::from_millis(600);
const STALLED_STEP: Duration = Duration::from_millis(250);
/// `STALL_TIMEOUT`, `STALLED_STEP` and `PROPOSE_STEP` double after this many setbacks. Otherwise,
/// servers that need longer than those for a step would interrupt each other forever.
const SETBACKS_PER_DOUBLING: u32 = 3;
const MAX_DOUBLINGS: u32 = 4;
/// Maximum number of servers to which this node sends its bootstrap state on one tick of the
/// bootstrap timer.
const MAX_REPORTS: usize = 32;
/// Maximum number of requests for its bootstrap state that a server answers between two ticks of
/// its bootstrap timer. Further requests get no answer.
const MAX_ANSWERS: u32 = 128;
/// How long a node that takes no part in the bootstrap, such as a client, waits before it asks a
/// server for the initial voters again, until they are known.
const OBSERVER_WAIT: Backoff =
    Backoff::doubling(Duration::from_millis(250), Duration::from_secs(30));
/// How often a node outside the agreement, such as a client, asks a server for the quorum again
/// once it knows one.
const OBSERVER_REFRESH: Duration = Duration::from_secs(60);
/// How many of its latest cookies this node remembers. A cookie is a random number, drawn at each
/// tick of the bootstrap timer, that another server must echo to prove that its message is fresh.
const MAX_COOKIES: usize = 8;
/// From this protocol version on, a server without `bootstrap_expect` can be an initial voter.
const WITHOUT_NUMBER: u8 = 4;
/// Maximum number of different `Event::BootstrapConflict` warnings about one other server.
const MAX_CONFLICTS: usize = 8;

/// The state of this node's contact with another live server.
#[derive(Debug, Default)]
struct Peer {
    /// The last cookie (a random number) that the server has sent. This node echoes it, to prove
    /// that its own messages are fresh.
    cookie: Cookie,
    /// When the server last echoed a recent cookie of this node.
    answered: Option<Instant>,
    checks: u8,
    conflicts: Vec<BootstrapConflict>,
}

#[derive(Debug)]
pub(crate) struct Bootstrap {
    agreement: Agreement,
    /// The state that is being written to disk.
    writing: Option<(PersistToken, Memory)>,
    cookies: [Cookie; MAX_COOKIES],
    peers: BTreeMap<NodeId, Peer>,
    answers_left: u32,
    started: Instant,
    /// When this server's bootstrap state last changed. If it stays undecided for `patience` after
    /// that, the server may begin a new Paxos round.
    progress: Instant,
    patience: Duration,
    /// How many of this server's attempts were aborted, and how many Paxos rounds have stalled.
    setbacks: u32,
    candidates: Vec<NodeId>,
    candidates_since: Instant,
    /// Since when enough servers have been available to propose a quorum.
    enough_since: Option<Instant>,
    propose_after: Instant,
    /// A random time that is added to all other waits after an aborted attempt. Servers with
    /// different contacts can have the same turn, and would otherwise collide again.
    retry_jitter: Duration,
    /// Whether the disk was empty when the process started. An empty disk is never treated as an
    /// outdated one.
    fresh: bool,
    /// Whether the disk has turned out to be outdated: other members know of a later run of this
    /// node than the disk records.
    stale: bool,
    observer_wait: Backoff,
    status: BootstrapStatus,
}

/// The `bootstrap_expect` value of a member with this role. 0 for a client, and for a server
/// without one.
const fn expected(role: Role) -> u8 {
    match role {
        Role::Client => 0,
        Role::Server { bootstrap: true, .. } => 1,
        Role::Server { expect, .. } => expect,
    }
}

/// The Paxos round that a server is in. An attempt that has not stalled is in round 0.
const fn round(memory: &Memory) -> u32 {
    match &memory.stage {
        Stage::Promised { ballot, .. } => ballot.round,
        _ => 0,
    }
}

/// A server's RPC address. `None` for a client.
const fn server_addr(r: &Record) -> Option<SocketAddr> {
    match r.role {
        Role::Server { port, .. } => Some(SocketAddr::new(r.addr.ip(), port)),
        Role::Client => None,
    }
}

impl Bootstrap {
    /// Continues from `memory`, the state on disk. `fresh` says whether the disk was empty.
    pub(crate) fn new(me: NodeId, role: Role, memory: Memory, fresh: bool) -> Self {
        Self {
            agreement: Agreement::new(me, expected(role), memory),
            writing: None,
            cookies: [0; MAX_COOKIES],
            peers: BTreeMap::new(),
            answers_left: MAX_ANSWERS,
            started: Instant::ZERO,
            progress: Instant::ZERO,
            patience: STALL_TIMEOUT,
            setbacks: 0,
            candidates: Vec::new(),
            candidates_since: Instant::ZERO,
            enough_since: None,
            propose_after: Instant::ZERO,
            retry_jitter: Duration::ZERO,
            fresh,
            stale: false,
            observer_wait: OBSERVER_WAIT,
            status: BootstrapStatus::default(),
        }
    }

    pub(crate) const fn status(&self) -> &BootstrapStatus {
        &self.status
    }

    pub(crate) const fn memory(&self) -> &Memory {
        self.agreement.memory()
    }

    /// Called when the node starts to run. A server begins to send its bootstrap state to the other
    /// servers.
    pub(crate) fn start(&mut self, cx: &mut Context, members: &Members) {
        self.started = cx.now;
        self.progress = cx.now;
        self.candidates_since = cx.now;
        if members.me().role.is_server() {
            self.on_timer(cx, members);
        }
    }

    // ---- sending and receiving bootstrap states ----

    /// Sends this node's bootstrap state to servers, with a new random cookie for their answers to
    /// echo. Then takes the next step of the bootstrap agreement if one is due.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, members: &Members) {
        self.cookies.rotate_right(1);
        self.cookies[0] = cx.rng.u64().max(1);
        self.answers_left = MAX_ANSWERS;
        if members.me().role.is_server() || !self.peers.is_empty() {
            let wait = if self.takes_part(members) {
                self.server_round(cx, members)
            } else {
                self.observer_round(cx, members)
            };
            cx.timers.set(Timer::Bootstrap, cx.now + wait);
        }
        self.advance(cx, members);
    }

    /// Whether this node takes part in choosing the initial voters. It must be a server, and either
    /// be past the stage `Free`, or know a server (itself included) with `bootstrap_expect`.
    fn takes_part(&self, members: &Members) -> bool {
        let waits = |id: &NodeId| members.claim(*id).is_some_and(|c| expected(c.record.role) != 0);
        let me = members.my_id();
        let bound = self.memory().stage != Stage::Free;
        members.me().role.is_server() && (bound || waits(&me) || self.peers.keys().any(waits))
    }

    fn server_round(&mut self, cx: &mut Context, members: &Members) -> Duration {
        let peers = &mut self.peers;
        self.agreement.retain(|id| peers.contains_key(id));
        let is_final = matches!(self.agreement.memory().stage, Stage::Final { .. });
        let mut to = Vec::new();
        for (id, p) in peers {
            if !is_final || p.answered.is_none() && p.checks < MAX_CHECKS {
                p.checks += u8::from(is_final);
                to.push(*id);
            }
        }
        if is_final {
            to.truncate(MAX_REPORTS);
        } else if to.len() > MAX_REPORTS {
            // Always report to the servers with the lowest IDs, which are the likely voters, and to
            // four random others.
            let rest = to.split_off(MAX_REPORTS - 4);
            to.extend(cx.rng.pick(&rest, 4, |_| true));
        }
        to.into_iter().for_each(|id| self.report_to(cx, members, id));
        if is_final { CHECK_EVERY } else { REPORT_EVERY }
    }

    /// Asks one random server for the initial voters, on a node that takes no part in choosing
    /// them. Returns how long to wait before asking again.
    fn observer_round(&mut self, cx: &mut Context, members: &Members) -> Duration {
        let servers: Vec<NodeId> = self.peers.keys().copied().collect();
        for id in cx.rng.pick(&servers, 1, |_| true) {
            self.report_to(cx, members, id);
        }
        let wait = self.observer_wait.next_pause();
        if self.is_unsure(members) { wait } else { OBSERVER_REFRESH }
    }

    /// Whether this node should keep asking servers for the bootstrap quorum: it knows none, or it
    /// is a client that no live server has answered. In the second case, all servers may have been
    /// replaced, and the known quorum may be outdated.
    fn is_unsure(&self, members: &Members) -> bool {
        let is_client = !members.me().role.is_server();
        self.memory().stage == Stage::Free
            || is_client && self.peers.values().all(|p| p.answered.is_none())
    }

    pub(super) fn ask_soon(&mut self, cx: &mut Context) {
        self.observer_wait.reset();
        cx.timers.set_earlier(Timer::Bootstrap, cx.now + OBSERVER_WAIT.pause());
    }

    /// Updates the list of live servers after a member has changed.
    pub(crate) fn on_change(&mut self, cx: &mut Context, members: &Members, c: &MemberChange) {
        let id = c.id();
        if c.moved() {
            // The member has a new address, so refresh the bootstrap status, which lists the
            // voters' addresses.
            self.update_status(cx, members);
        }
        if !(c.is_live() && c.after.record.role.is_server()) {
            let is_client = !members.me().role.is_server();
            if self.peers.remove(&id).is_some() && is_client && self.is_unsure(members) {
                self.ask_soon(cx);
            }
            return;
        }
        // A server that has restarted may have lost its disk, so a client drops its last answer.
        let is_outdated = c.restarted() && !members.me().role.is_server();
        if self.peers.contains_key(&id) && !is_outdated {
            return;
        }
        self.peers.insert(id, Peer::default());
        if members.me().role.is_server() {
            self.report_to(cx, members, id);
        }
        if self.is_unsure(members) {
            self.ask_soon(cx);
        } else {
            cx.timers.set_if_idle(Timer::Bootstrap, cx.now + OBSERVER_WAIT.pause());
        }
    }

    fn report_to(&self, cx: &mut Context, members: &Members, id: NodeId) {
        let Some(to) = members.addr(id) else { return };
        let echo = self.peers.get(&id).map_or(0, |p| p.cookie);
        cx.send(to, Outgoing::BootstrapReport { id, echo });
    }

    /// Builds the report of this node's bootstrap state for `to`. It asks for a report in return if
    /// `to` has never answered or, until the quorum exists, not recently.
    pub(crate) fn report(
        &self,
        cx: &Context,
        members: &Members,
        to: NodeId,
        echo: Cookie,
    ) -> BootstrapReport {
        let memory = self.memory().clone();
        let answered = self.peers.get(&to).and_then(|p| p.answered);
        let settled = matches!(memory.stage, Stage::Final { .. });
        let ask = answered.is_none_or(|at| !settled && cx.now.since(at) >= REPORT_EVERY);
        BootstrapReport { from: members.sender(), cookie: self.cookies[0], echo, ask, memory }
    }

    /// Whether a report answers a recent one of this node.
    pub(crate) fn is_fresh(&self, r: &BootstrapReport) -> bool {
        r.echo != 0 && self.cookies.contains(&r.echo)
    }

    pub(crate) fn on_report(&mut self, cx: &mut Context, members: &Members, r: BootstrapReport) {
        if !cx.is_running() {
            return;
        }
        if !r.memory.is_well_formed() {
            cx.count(Counter::DropMalformed);
            return;
        }
        let id = r.from.id;
        let record = members.get(id).filter(|m| m.is_live()).map(|m| Arc::clone(&m.claim.record));
        // Ignore a bootstrap state that the sender sent before its last restart. If it has lost
        // disk contents since, that state may bind it to a proposal which it no longer knows.
        let current = |known: &Arc<Record>| r.from.version.generation >= known.version.generation;
        let Some(record) = record.filter(current) else {
            cx.count(Counter::StrayReply);
            return;
        };
        if record.role.is_server() {
            let answers = self.is_fresh(&r);
            if let Some(peer) = self.peers.get_mut(&id) {
                peer.cookie = r.cookie;
                // A client keeps asking new servers until they have agreed.
                let has_quorum = matches!(r.memory.stage, Stage::Final { .. });
                if answers && (has_quorum || members.me().role.is_server()) {
                    peer.answered = Some(cx.now);
                }
            }
            if answers {
                self.on_memory(cx, members, &record, r.memory);
            }
        }
        if r.ask && members.me().role.is_server() && self.answers_left > 0 {
            self.answers_left -= 1;
            cx.send(record.addr, Outgoing::BootstrapReport { id, echo: r.cookie });
        }
        self.advance(cx, members);
    }

    fn on_memory(
        &mut self,
        cx: &mut Context,
        members: &Members,
        server: &Arc<Record>,
        memory: Memory,
    ) {
        let me = members.me().role;
        let ours = expected(me);
        let theirs = expected(server.role);
        match (&self.memory().stage, &memory.stage) {
            (Stage::Final { attempt: a, .. }, Stage::Final { attempt: b, .. })
                if a.cluster != b.cluster && me.is_server() =>
            {
                let ours = a.cluster;
                let theirs = b.cluster;
                self.conflict(cx, server, BootstrapConflict::Cluster { ours, theirs });
            }
            (Stage::Final { .. }, _) | (_, Stage::Final { .. }) => {}
            _ if ours != 0 && theirs != 0 && ours != theirs => {
                self.conflict(cx, server, BootstrapConflict::Expect { ours, theirs });
            }
            _ => {}
        }
        if !me.is_server()
            && let Stage::Final { attempt, .. } = memory.stage
        {
            // A client needs the quorum only for its status, so it keeps it in memory and skips the
            // disk write.
            let stage = Stage::Final { attempt, voter: false };
            self.agreement.written(Memory { stage, ..Memory::blank() });
        } else {
            self.agreement.hear(server.id, memory);
        }
    }

    fn conflict(&mut self, cx: &mut Context, server: &Arc<Record>, conflict: BootstrapConflict) {
        let Some(peer) = self.peers.get_mut(&server.id) else { return };
        if !peer.conflicts.contains(&conflict) && peer.conflicts.len() < MAX_CONFLICTS {
            peer.conflicts.push(conflict);
            cx.event(Event::BootstrapConflict { server: Arc::clone(server), conflict });
        }
    }

    // ---- the agreement ----

    /// Called when other members know of a later run of this node than its disk records, as after a
    /// restore from a backup. The server may have forgotten that it agreed to a set of voters, so
    /// it withdraws from the bootstrap.
    pub(crate) fn on_stale_disk(&mut self, cx: &mut Context, members: &Members) {
        if members.me().role.is_server() && !self.fresh {
            self.stale = true;
            self.advance(cx, members);
        }
    }

    /// Computes this server's next bootstrap state and starts writing it to disk, unless a write is
    /// in progress. Then refreshes the status.
    fn advance(&mut self, cx: &mut Context, members: &Members) {
        if cx.is_running() && self.writing.is_none() && members.me().role.is_server() {
            let stale = core::mem::take(&mut self.stale);
            let next = if stale { self.agreement.mark_stale() } else { None }
                .or_else(|| self.agreement.step())
                .or_else(|| self.propose(cx, members))
                .or_else(|| self.recover(cx, members));
            if let Some(memory) = next {
                cx.durable.bootstrap = memory.clone();
                self.writing = Some((cx.persist(), memory));
            }
        }
        self.update_status(cx, members);
    }

    /// Continues the agreement once the write with `token` is on disk. Only now may other servers
    /// hear of the new state.
    pub(crate) fn persisted(&mut self, cx: &mut Context, members: &Members, token: PersistToken) {
        let Some((_, memory)) = self.writing.take_if(|w| w.0 <= token) else { return };
        if matches!(self.memory().stage, Stage::Promised { .. }) && memory.stage == Stage::Free {
            self.propose_after = cx.now + RETRY_BACKOFF;
            self.retry_jitter = cx.rng.part_of(2 * RETRY_BACKOFF);
            self.setbacks = self.setbacks.saturating_add(1);
        }
        if round(&memory) > round(self.memory()) {
            self.setbacks = self.setbacks.saturating_add(1);
        }
        let stale = match &memory.stage {
            Stage::Final { attempt, voter: false } => attempt.voter(members.my_id()).is_some(),
            Stage::Stale => true,
            _ => false,
        };
        self.agreement.written(memory);
        if stale {
            let server = Arc::clone(members.me());
            let conflict = BootstrapConflict::Stale;
            cx.event(Event::BootstrapConflict { server, conflict });
        }
        self.progress = cx.now;
        self.patience = STALL_TIMEOUT + cx.rng.part_of(STALLED_STEP / 2);
        for id in self.peers.keys().take(MAX_REPORTS) {
            self.report_to(cx, members, *id);
        }
        self.advance(cx, members);
    }

    /// The factor by which this server waits longer for the others after setbacks.
    fn backoff(&self) -> u32 {
        2_u32.pow((self.setbacks / SETBACKS_PER_DOUBLING).min(MAX_DOUBLINGS))
    }

    fn in_contact(&self, now: Instant, id: NodeId) -> bool {
        let answered = self.peers.get(&id).and_then(|p| p.answered);
        answered.is_some_and(|at| now.since(at) <= CONTACT_TIMEOUT)
    }

    /// The other servers that have answered recently, and whose `bootstrap_expect` equals this
    /// server's or is unset, sorted by ID.
    fn compatible_servers(&self, now: Instant, members: &Members) -> impl Iterator<Item = NodeId> {
        let expect = expected(members.me().role);
        let peers = self.peers.keys().copied().filter(move |id| self.in_contact(now, *id));
        peers.filter(move |id| {
            members.get(*id).is_some_and(|m| match expected(m.claim.record.role) {
                0 => m.claim.record.protocol.1 >= WITHOUT_NUMBER,
                theirs => theirs == expect,
            })
        })
    }

    /// Proposes the initial voters once `bootstrap_expect` servers are reachable and not bound to
    /// another proposal. Servers take turns in the order of their IDs, so that their proposals
    /// rarely collide. Returns the state to write.
    fn propose(&mut self, cx: &mut Context, members: &Members) -> Option<Memory> {
        let me = members.my_id();
        let expect = usize::from(expected(members.me().role));
        if expect == 0 || self.memory().stage != Stage::Free {
            return None;
        }
        let free = |id: &NodeId| {
            let memory = self.agreement.heard_of(*id);
            memory.is_some_and(|m| m.stage == Stage::Free && m.instance != 0)
        };
        let mut candidates: Vec<NodeId> =
            self.compatible_servers(cx.now, members).filter(free).collect();
        candidates.push(me);
        candidates.sort_unstable();
        if candidates != self.candidates {
            self.candidates.clone_from(&candidates);
            self.candidates_since = cx.now;
        }
        if candidates.len() < expect {
            self.enough_since = None;
            return None;
        }
        let enough = *self.enough_since.get_or_insert(cx.now);
        let proposes =
            |id: &NodeId| members.claim(*id).is_some_and(|c| expected(c.record.role) != 0);
        let rank = candidates.iter().filter(|id| **id < me && proposes(id)).count();
        let steps = u32::try_from(rank.min(MAX_PROPOSE_STEPS)).unwrap_or(0);
        let settled = (self.candidates_since + SETTLE_TIME).max(enough + PROPOSE_STEP * steps);
        let alone = if expect == 1 { self.started + SINGLE_SERVER_WAIT } else { Instant::ZERO };
        let extra_wait = PROPOSE_STEP * steps * (self.backoff() - 1) + self.retry_jitter;
        let at = settled.max(alone).max(self.propose_after) + extra_wait;
        if cx.now < at {
            cx.timers.set_earlier(Timer::Bootstrap, at);
            return None;
        }
        candidates.retain(|id| *id != me);
        candidates.sort_by_key(|id| !proposes(id));
        candidates.truncate(expect - 1);
        candidates.push(me);
        candidates.sort_unstable();
        let voters = candidates.iter().filter_map(|id| self.voter(members, *id)).collect();
        let cluster = ClusterId::from_random(cx.rng.salt());
        self.agreement.propose(Attempt { cluster, voters: BoundedVec::truncated(voters) })
    }

    fn voter(&self, members: &Members, id: NodeId) -> Option<Voter> {
        let memory =
            if id == members.my_id() { self.memory() } else { self.agreement.heard_of(id)? };
        let addr = server_addr(&members.claim(id)?.record)?;
        Some(Voter { id, instance: memory.instance, epoch: memory.epoch, addr })
    }

    /// Begins a new Paxos round if this server's bootstrap attempt has stalled, and a majority of
    /// the proposed voters is reachable. Returns the state to write.
    fn recover(&self, cx: &mut Context, members: &Members) -> Option<Memory> {
        let Stage::Promised { attempt, .. } = &self.memory().stage else { return None };
        let me = members.my_id();
        let rank = attempt.voters.iter().position(|v| v.id == me).unwrap_or(0);
        let there = |v: &&Voter| v.id == me || self.in_contact(cx.now, v.id);
        if !attempt.majority(attempt.voters.iter().filter(there).count()) {
            return None;
        }
        let steps = u32::try_from(rank).unwrap_or(0);
        let at = self.progress + (self.patience + STALLED_STEP * steps) * self.backoff();
        if cx.now < at {
            cx.timers.set_earlier(Timer::Bootstrap, at);
            return None;
        }
        self.agreement.recover()
    }

    // ---- the status ----

    fn update_status(&mut self, cx: &mut Context, members: &Members) {
        let status = self.current_status(cx.now, members);
        if status != self.status {
            self.status = status;
            cx.revision += 1;
            cx.event(Event::Bootstrap { status: Box::new(self.status.clone()) });
        }
    }

    fn current_status(&self, now: Instant, members: &Members) -> BootstrapStatus {
        let memory = self.memory();
        let me = members.my_id();
        let role = members.me().role;
        let expect = expected(role);
        let server = role.is_server();
        let name = |id: NodeId| members.claim(id).map(|c| c.record.name.clone());
        let (state, quorum, voter) = match &memory.stage {
            Stage::Final { attempt, voter } => {
                (BootstrapState::Final, Some(quorum(members, attempt)), *voter)
            }
            _ if !server => (BootstrapState::Client, None, false),
            Stage::Free if expect == 0 => (BootstrapState::Joining, None, false),
            Stage::Free => (BootstrapState::Waiting, None, false),
            Stage::Promised { .. } => (BootstrapState::Agreeing, None, false),
            Stage::Stale => (BootstrapState::Stale, None, false),
        };
        let mut contact = Vec::new();
        let mut awaited = Vec::new();
        if server && quorum.is_none() && expect > 0 {
            contact = self.compatible_servers(now, members).chain([me]).filter_map(name).collect();
            contact.sort_unstable();
        }
        if let Stage::Promised { attempt, .. } = &memory.stage {
            let ids = attempt.voters.iter().map(|v| v.id);
            let missing = ids.filter(|id| *id != me && !self.in_contact(now, *id));
            awaited = missing.map(|id| (id, name(id))).collect();
        }
        let missing =
            if quorum.is_some() { 0 } else { usize::from(expect).saturating_sub(contact.len()) };
        BootstrapStatus { state, expect, contact, missing, awaited, quorum, voter }
    }
}

fn quorum(members: &Members, attempt: &Attempt) -> Quorum {
    let voter = |v: &Voter| {
        let now = members.claim(v.id).and_then(|c| server_addr(&c.record));
        QuorumVoter { id: v.id, addr: now.unwrap_or(v.addr) }
    };
    Quorum { cluster: attempt.cluster, voters: attempt.voters.iter().map(voter).collect() }
}

#[cfg(test)]
mod tests;
