//! The membership protocol of one node.
//!
//! [`Node`] takes inputs and hands each of them to the part that it concerns. The parts own their
//! state and do not call each other. A part that needs something from another one queues an
//! `Action` in the shared `Context`, which `Node` carries out. `Node` also passes each change of
//! the member list to the parts, as a `MemberChange`.
//!
//! | part | question that it answers |
//! |---|---|
//! | `admission` | Does a packet come from this cluster? |
//! | `requirements` | Which signature does a message need? |
//! | `members` | Which claim about a member is believed? Who holds a name? |
//! | `detect` | Which members work? |
//! | `judge` | Is a failed member down, or is this node cut off? |
//! | `spread` | Which updates are sent to whom? |
//! | `exchange` | When and how do two members compare their lists? |
//! | `events` | What do applications send each other? |
//! | `keyrings` | Which keys does the cluster use? |
//! | `bootstrap` | Which servers are the initial voters? |
//! | `coordinates` | How far away is a member? |
//! | `sharing` | How do services and checks reach other members? |
//! | `life` | How does a node start, find its cluster again and leave? |

mod admission;
mod bootstrap;
mod briefs;
mod budget;
mod connection;
mod context;
mod coordinates;
mod detect;
mod events;
mod exchange;
mod head_start;
mod inputs;
mod judge;
mod keyrings;
mod life;
mod members;
mod outputs;
mod random;
mod recheck;
mod requirements;
mod seals;
mod sharing;
mod signatures;
mod spread;
mod streams;
mod timers;
mod window;

use alloc::sync::Arc;

pub use context::LocalState;
pub use exchange::MemberListCopy;
pub use judge::{Knowledge, Standing};

use self::{
    admission::Admission,
    bootstrap::Bootstrap,
    context::{Action, Context, Origin, Outgoing},
    coordinates::Coordinates,
    detect::Detector,
    events::Events,
    exchange::Exchange,
    judge::FailureJudge,
    keyrings::Keyrings,
    life::Life,
    members::{MemberChange, Members, Own, Verdict, publish, publish_leave},
    random::Random,
    recheck::Recheck,
    sharing::Sharing,
    spread::{Spread, Topic},
};
use crate::{
    bootstrap::{BootstrapStatus, Memory},
    cluster::{ClusterIdentity, Intent},
    command::{Command, CommandOutcome},
    config::{Config, ConfigError, is_reachable},
    coordinate::Coordinate,
    durable::PersistToken,
    error::{CommandError, JoinError},
    event::Event,
    identity::{Name, NodeId, Version},
    record::{Claim, Record, State, Statement},
    stats::Stats,
    time::Instant,
    user::UserEvent,
    wire::{self, KeyOp, Packed},
};

/// A member in the list.
#[derive(Clone, Debug)]
pub struct Member {
    /// The member's record.
    pub record: Arc<Record>,
    /// The member's state.
    pub state: State,
    /// Whether this node has reached the member since it became alive.
    pub verified: bool,
    /// The member that noticed the failure.
    pub failed_by: Option<NodeId>,
}

impl Member {
    fn new(m: &members::Member) -> Self {
        Self {
            record: Arc::clone(&m.claim.record),
            state: m.state(),
            verified: m.verified,
            failed_by: match m.claim.statement {
                Statement::Failed { by } => Some(by),
                _ => None,
            },
        }
    }
}

/// What a node knows about itself: its record, and whether it is starting, running or leaving.
#[derive(Clone, Debug)]
pub struct Local {
    /// The record that the node publishes.
    pub record: Arc<Record>,
    /// The node's own state.
    pub state: LocalState,
}

/// The whole protocol state of one member. See the [crate] for how to drive it.
#[derive(Debug)]
pub struct Node {
    cx: Context,
    admission: Admission,
    members: Members,
    own: Own,
    detect: Detector,
    /// Judges whether failed members are down or this node is cut off. `None` until
    /// [`Node::judge_view`] turns that on.
    judge: Option<FailureJudge>,
    spread: Spread,
    exchange: Exchange,
    events: Events,
    keyrings: Keyrings,
    bootstrap: Bootstrap,
    coordinates: Coordinates,
    life: Life,
    recheck: Recheck,
    sharing: Sharing,
    catalog_spread: Spread,
}

impl Node {
    /// Creates a node. It sends nothing until its raised start counter (generation) is on disk:
    /// drain [`Node::poll_persist`], then call [`Node::handle_persisted`]. `seed` must differ
    /// between nodes and starts.
    ///
    /// # Errors
    /// [`ConfigError`]: the address cannot be reached, or values do not fit together.
    pub fn new(config: Config, seed: [u8; 32], now: Instant) -> Result<Self, ConfigError> {
        config.check()?;
        let tags = config.tags.fitting();
        let meta = config.meta.fitting();
        let config = Config { tags, meta, ..config };
        let mut rng = Random::new(seed);
        let limit = config.limits.members;
        let encryptor =
            config.keys.clone().map(|ring| wire::Encryptor::new(ring, rng.salt(), limit));
        let envelope = wire::Envelope::new(config.label.clone(), encryptor);
        let record = Record {
            version: Version { generation: config.durable.generation, incarnation: 0 },
            role: config.role,
            protocol: config.tuning.protocol,
            tags: config.tags.clone(),
            meta: config.meta.clone(),
            ..Record::of_client(config.durable.id, config.name.clone(), config.addr)
        };
        let mut cx = Context::new(config, rng, envelope, now);
        let fresh = cx.durable.bootstrap.instance == 0 && record.role.is_server();
        if fresh {
            cx.durable.bootstrap.instance = cx.rng.u64().max(1);
        }
        let bootstrap = Bootstrap::new(record.id, record.role, cx.durable.bootstrap.clone(), fresh);
        let sharing = Sharing::new(record.id);
        let exchange = Exchange::new(&cx.config.tuning);
        let claim = Claim { record: Arc::new(record), statement: Statement::Alive };
        let mut own = Own::default();
        own.new_generation(&mut cx, 0);
        Ok(Self {
            cx,
            admission: Admission::default(),
            members: Members::new(Packed::new(claim)),
            own,
            detect: Detector::default(),
            judge: None,
            spread: Spread::default(),
            exchange,
            events: Events::default(),
            keyrings: Keyrings::default(),
            bootstrap,
            coordinates: Coordinates::default(),
            life: Life::default(),
            recheck: Recheck::default(),
            sharing,
            catalog_spread: Spread::new(Topic::Catalog),
        })
    }

    /// Makes this node share decoded member records with other nodes in the same process, to save
    /// memory in simulations. The node's behavior does not change.
    pub fn share_claims(&mut self, shared: Arc<dyn wire::SharedClaims>) {
        self.members.shared = Some(shared);
    }

    /// Restores the value of [`Node::cluster`] that an earlier run has saved. Call it before the
    /// first input.
    pub fn restore_cluster(&mut self, identity: ClusterIdentity) {
        self.admission.identity = identity;
    }

    // ---- reading ----

    /// The cluster that this node belongs to. Save it with each [`Node::poll_persist`]. A node that
    /// has lost it gets it back from the members that it knows.
    pub const fn cluster(&self) -> &ClusterIdentity {
        &self.admission.identity
    }

    /// All members except this node, sorted by ID.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        self.members.iter().map(Member::new)
    }

    /// A member other than this node.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.members.get(id).map(Member::new)
    }

    /// The members with this name in any state, except this node. Letter case does not matter.
    pub fn members_named<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = Member> + 'a {
        self.members.named(name).map(Member::new)
    }

    /// The next member that appeared, changed or is gone, apart from this node. Take all of them
    /// after each input. Several changes of a member count as one.
    pub fn poll_member(&mut self) -> Option<NodeId> {
        self.members.next_change()
    }

    /// This node's own record, and whether it is starting, running, leaving or has left.
    pub fn local(&self) -> Local {
        Local { record: Arc::clone(self.members.me()), state: self.cx.state }
    }

    /// The record that this node publishes.
    pub fn record(&self) -> &Record {
        self.members.me()
    }

    /// Rises when the result of [`Node::members`], [`Node::local`], [`Node::bootstrap`] or
    /// [`Node::degraded`] changes.
    pub const fn revision(&self) -> u64 {
        self.members.revision() + self.cx.revision
    }

    /// Digest of the member list and the recent events. Nodes that agree have the same one.
    pub const fn digest(&self) -> u64 {
        self.members.digest().root().wrapping_add(self.events.digest())
    }

    /// The node's counters and gauges, for metrics.
    pub const fn stats(&self) -> &Stats {
        &self.cx.stats
    }

    /// Whether the node has saved peers to contact after a restart.
    #[doc(hidden)]
    pub fn has_saved_peers(&self) -> bool {
        !self.cx.durable.peers.is_empty()
    }

    /// Number of open streams.
    pub fn open_streams(&self) -> usize {
        self.cx.streams.len()
    }

    /// The keyring, if the node is encrypted.
    pub fn keyring(&self) -> Option<&wire::Keyring> {
        self.cx.keyring()
    }

    /// Whether packets get lost between this node and the one at an address because one of them
    /// lacks the key of the other.
    pub fn keys_differ(&self, addr: core::net::SocketAddr) -> bool {
        self.cx.keys_differ(addr)
    }

    /// The members that watch this node over an idle TCP connection, to notice if its process dies.
    pub fn observers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.detect.liveness.observers()
    }

    /// Live members that this node can reach only through others or over streams, sorted by ID.
    pub fn degraded(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.detect.degraded.iter()
    }

    /// The newest protocol version that a member and this node both speak. `None` for an unknown
    /// member.
    pub fn version_with(&self, id: NodeId) -> Option<u8> {
        self.members.version_with(&self.cx, id)
    }

    /// The network coordinate of this node. The origin until it has measured something.
    pub const fn coordinate(&self) -> Coordinate {
        self.coordinates.own()
    }

    /// The last known network coordinate of a member or this node.
    pub fn coordinate_of(&self, id: NodeId) -> Option<Coordinate> {
        let own = id == self.members.my_id();
        if own { Some(self.coordinates.own()) } else { self.coordinates.get(id) }
    }

    /// The last known network coordinates of other members, sorted by ID.
    pub fn coordinates(&self) -> impl Iterator<Item = (NodeId, Coordinate)> + '_ {
        self.coordinates.iter()
    }

    /// The bootstrap quorum as this node sees it.
    pub const fn bootstrap(&self) -> &BootstrapStatus {
        self.bootstrap.status()
    }

    /// This server's state in the bootstrap agreement, as it is on disk.
    pub const fn bootstrap_memory(&self) -> &Memory {
        self.bootstrap.memory()
    }

    /// Lamport time of the newest event that is known.
    pub const fn event_time(&self) -> u64 {
        self.events.clock()
    }

    /// The recent user events, oldest first, each with whether this node has emitted it as
    /// `Event::User`. Events from before its join were not emitted.
    pub fn recent_events(&self) -> impl ExactSizeIterator<Item = (&Arc<UserEvent>, bool)> {
        self.events.recent()
    }

    /// Number of events that wait to be gossiped.
    pub fn queued_events(&self) -> usize {
        self.spread.queued_events()
    }

    // ---- commands ----

    /// Carries out a command of an operator or application.
    ///
    /// # Errors
    /// [`CommandError`]: the command was refused, and nothing has changed.
    pub fn command(&mut self, now: Instant, c: Command) -> Result<CommandOutcome, CommandError> {
        if matches!(self.cx.state, LocalState::Leaving | LocalState::Left) {
            return Err(CommandError::Leaving);
        }
        self.cx.now = now;
        let outcome = self.run_command(c)?;
        self.finish();
        Ok(outcome)
    }

    fn run_command(&mut self, c: Command) -> Result<CommandOutcome, CommandError> {
        if let Some(error) = self.error_without_server(&c) {
            return Err(error);
        }
        let cx = &mut self.cx;
        let members = &mut self.members;
        let mut join = |addr, intent| {
            self.exchange.join(cx, members, addr, intent).map(CommandOutcome::Joining)
        };
        match c {
            Command::Join { addr } => return join(addr, Intent::Join),
            Command::AutoJoin { addr, is_fallback: true } => return join(addr, Intent::Fallback),
            Command::AutoJoin { addr, is_fallback: false } => return join(addr, Intent::AutoJoin),
            Command::JoinNode { addr, id } => return join(addr, Intent::Node(id)),
            Command::Leave => self.begin_leave(),
            Command::ForceLeave { name, prune } => {
                self.life.force_leave(cx, members, name, prune)?;
            }
            Command::Suspect(id) => Life::suspect(cx, members, id),
            Command::UserEvent { name, payload } => {
                let queued = self.spread.queued_events();
                return self.events.fire(cx, members.my_id(), name, payload, queued);
            }
            Command::SetTags(tags) => {
                cx.config.tags = tags.fitting();
                self.own.publish_changes(cx, members);
            }
            Command::SetMeta(meta) => {
                cx.config.meta = meta.fitting();
                self.own.publish_changes(cx, members);
            }
            Command::Reseed(seed) => {
                cx.rng = Random::new(seed);
                cx.renew_key();
            }
            Command::SetAddr(addr) => {
                if !is_reachable(addr) {
                    return Err(CommandError::Address(addr));
                }
                cx.config.addr = addr;
                self.own.publish_changes(cx, members);
            }
            Command::InstallKey(key) => self.change_keyring(&KeyOp::Install(key))?,
            Command::UseKey(key) => self.change_keyring(&KeyOp::Use(key))?,
            Command::RemoveKey(key) => self.change_keyring(&KeyOp::Remove(key))?,
            Command::SetRecords { changes, replace } => {
                self.sharing.edit(cx, members, changes, replace)?;
            }
            Command::SetShared { entries } => self.sharing.share(cx, entries)?,
            Command::Keyring(op) => {
                return self.keyrings.begin(cx, members, op).map(CommandOutcome::Keyring);
            }
        }
        Ok(CommandOutcome::Done)
    }

    fn change_keyring(&mut self, op: &KeyOp) -> Result<(), CommandError> {
        self.keyrings.change(&mut self.cx, &self.members, op).map(drop)
    }

    // ---- claims and changes ----

    /// Merges a claim about a member's state into the member list, if it overrides the known one. A
    /// wrong claim about this node is refuted.
    fn learn(&mut self, claim: &Arc<Packed>, origin: Origin) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        if !members.believes(cx, claim, origin) {
            return;
        }
        let id = claim.id();
        if id == members.my_id() {
            if claim.version().generation > cx.durable.generation {
                self.bootstrap.on_stale_disk(cx, members);
            }
            if self.own.learn(cx, members, claim) {
                self.correct(origin, id);
            }
            return;
        }
        if self.detect.direct.hold(cx, members, &self.detect.suspicions.history, claim, origin) {
            return;
        }
        match members.learn(cx, claim, origin) {
            Verdict::Changed(c) => self.on_change(&c),
            Verdict::Known if self.detect.suspicions.confirm(cx, members, claim) => {}
            Verdict::Known if matches!(origin, Origin::Datagram(_)) => {
                self.spread.received(cx, members, id);
            }
            Verdict::Outdated => self.correct(origin, id),
            Verdict::Known | Verdict::Ignored => {}
        }
        if let Some(judge) = &mut self.judge {
            judge.on_claim(&mut self.cx, &mut self.members, claim);
        }
    }

    /// Answers a datagram that had outdated gossip about the member `about` with that member's
    /// current state, if the rate limit allows.
    fn correct(&mut self, origin: Origin, about: NodeId) {
        if let Origin::Datagram(to) = origin
            && self.cx.may_correct()
        {
            self.cx.send(to, Outgoing::Claim { about });
        }
    }

    /// Passes a change of the member list to the other parts of the node, such as failure detection
    /// and gossip.
    fn on_change(&mut self, c: &MemberChange) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        if c.is_hearsay() {
            self.spread.withdraw(c.id());
        } else if c.spreads() {
            self.spread.push(cx, c.id(), Arc::clone(c.after.message()));
        }
        self.detect.on_change(cx, members, c);
        if let Some(judge) = &mut self.judge {
            judge.on_change(cx, &mut self.sharing.catalog, c);
        }
        self.bootstrap.on_change(cx, members, c);
        self.life.on_change(cx);
        if c.after.state() == State::Left {
            self.sharing.forget(c.id());
        }
        if c.may_free_name() {
            members.settle_name(cx, c.id());
        }
        if matches!(c.after.statement, Statement::Left { prune: true, .. }) {
            cx.act(Action::Remove(c.id()));
        }
        if !c.is_live() || c.moved() {
            let free = self.exchange.take_free(cx, members);
            self.resume_joins(free);
        }
    }

    /// Removes a failed or left member from the list.
    fn remove(&mut self, id: NodeId) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        if members.is_live(id) {
            return;
        }
        if let Some(claim) = members.remove(cx, id) {
            // A node that is cut off for long reaps everybody. It keeps its saved peers, because
            // they are its only way back into the cluster after a restart.
            if !members.live_ids().is_empty() {
                self.life.on_change(cx);
            }
            self.coordinates.remove(id);
            self.detect.direct.forget(cx, id);
            self.sharing.forget(id);
            if let Some(judge) = &mut self.judge {
                judge.forget(cx, id);
            }
            cx.event(Event::Reaped { record: Arc::clone(&claim.record) });
        }
    }

    /// Runs the queued actions depth first: the actions that one of them queues run before the next
    /// one.
    fn run_actions(&mut self) {
        for action in core::mem::take(&mut self.cx.actions) {
            self.run_action(action);
            self.run_actions();
        }
    }

    fn run_action(&mut self, action: Action) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        match action {
            Action::Learn(claim, origin) => self.learn(&claim, origin),
            Action::Spread(claim) => {
                self.spread.push(cx, claim.id(), Arc::clone(claim.message()));
            }
            Action::Withdraw(id) => self.spread.withdraw(id),
            Action::SpreadEvent(key, message) => self.spread.push_event(cx, key, message),
            Action::EventReceived(key) => self.spread.received_event(cx, members, key),
            Action::Remove(id) => self.remove(id),
            Action::MissDigest(id) => self.sharing.miss_digest(cx, members, id),
            Action::Probe(id, reason) => drop(self.detect.probes.start(cx, members, id, reason)),
            Action::Contact(addr) => self.exchange.contact(cx, members, addr, None),
            Action::Verified(id) => {
                members.verified(cx, id);
                if let Some(judge) = &mut self.judge {
                    judge.on_answer(id);
                }
                self.exchange.refuse_held(cx, members, id);
            }
            Action::Compare { with, root } => {
                let own = self.digest();
                self.exchange.compare(&mut self.cx, &self.members, with, root, own);
            }
            Action::Raise => self.own.raise(cx, members),
            Action::SpreadRecords(owner, message) => self.catalog_spread.push(cx, owner, message),
            Action::RecordsReceived(owner) => self.catalog_spread.received(cx, members, owner),
        }
    }

    /// Runs at the end of every input: carries out the queued actions, and gossips new updates.
    fn finish(&mut self) {
        self.run_actions();
        if let Some(judge) = &mut self.judge
            && self.cx.is_running()
        {
            judge.review(&mut self.cx, &mut self.members, &self.sharing.catalog);
        }
        let root = self.digest();
        self.exchange.on_input(&mut self.cx, &self.members, root);
        self.close_streams_without_key();
        if self.cx.state != LocalState::Starting {
            self.spread.flush(&mut self.cx, &self.members);
            self.catalog_spread.flush(&mut self.cx, &self.members);
        }
        self.cx.sender = None;
        self.cx.seal = None;
        self.cx.stats.queued_claims = self.spread.queued_claims();
        self.cx.stats.activity.queued_events = self.spread.queued_events();
    }

    // ---- starting and leaving ----

    /// Tells the node that the `Persist` with this token, and so every earlier one, is on disk.
    pub fn handle_persisted(&mut self, now: Instant, token: PersistToken) {
        if self.cx.state == LocalState::Left {
            return;
        }
        self.cx.now = now;
        if let Some(version) = self.own.persisted(token) {
            match self.cx.state {
                LocalState::Starting => self.start(version),
                LocalState::Running => publish(&mut self.cx, &mut self.members, version),
                LocalState::Leaving | LocalState::Left => {}
            }
        }
        self.bootstrap.persisted(&mut self.cx, &self.members, token);
        self.keyrings.persisted(&mut self.cx, &self.members, token);
        self.finish();
    }

    /// Starts the protocol, once the version with which this node announces itself is safe on disk.
    fn start(&mut self, version: Version) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        cx.state = LocalState::Running;
        publish(cx, members, version);
        self.admission.start(cx, self.bootstrap.memory());
        self.detect.start(cx);
        self.exchange.start(cx, members);
        self.life.start(cx, members);
        self.sharing.publish(cx, members);
        self.bootstrap.start(cx, members);
    }

    fn begin_leave(&mut self) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        cx.state = LocalState::Leaving;
        cx.revision += 1;
        publish_leave(cx, members);
        self.detect.stop(cx);
        self.keyrings.proceed(cx, members);
        self.life.begin_leave(cx, members);
        self.end_confirmed_leave();
    }

    fn end_confirmed_leave(&mut self) {
        if self.life.is_leave_confirmed() {
            self.end_leave();
        }
    }

    fn end_leave(&mut self) {
        self.run_actions();
        // Gossip the leave once more, for members that would not hear of it otherwise.
        self.spread.flush(&mut self.cx, &self.members);
        for id in self.cx.streams_where(|_| true) {
            self.fail_stream(id, JoinError::Leaving);
        }
        self.exchange.give_up(&mut self.cx);
        self.life.end_leave(&mut self.cx);
        self.cx.timers.clear();
    }
}

#[cfg(test)]
mod tests;
