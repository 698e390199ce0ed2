//! Replicates the catalog (services and checks) between members. Each record has an owner, usually
//! the agent that registered it. The rules for merging records are in [`crate::catalog`].
//!
//! Changes spread by gossip. If a receiver lacks earlier changes, or if the change does not fit a
//! datagram, it asks the sender over a stream. Pings and acks carry a digest of the catalog. A node
//! that differs from the others compares its catalog with one of them:
//!
//! ```text
//! opener                                   other side
//! Hello, Buckets                       ->
//!                                      <-  Tops of all owners in buckets that differ
//! Tops that are newer here, WantRecords ->
//!                                      <-  Records, WantRecords
//! Records, Done                        ->
//!                                      <-  Done
//! ```
//!
//! `Tops` names the newest change of each owner. To fetch a change that gossip has mentioned but
//! not delivered, the opener begins with `WantRecords`.
//!
//! After its first comparison, a node takes its catalog for complete, and answers that unknown
//! services do not exist. So a node that still waits for records itself ends a comparison with
//! `Reject` instead of `Done`. The opener keeps what it got, and retries with a random member.
//!
//! In a cluster with an authority, the first comparison is with a server if one answers. A server
//! holds nothing back, and it vouches for the signatures of a whole batch with a single seal.

mod audit;
mod listing;
mod node;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{net::SocketAddr, time::Duration};

use self::{audit::Audits, listing::Listing};
use super::{
    budget::ComparisonBudget,
    connection::Owner,
    context::{Action, Context},
    events::encode,
    members::{Members, common_version},
    timers::Timer,
};
use crate::{
    bounded::BoundedVec,
    catalog::{
        Catalog, Entry, HORIZON_OWNER, Hash, Learned, MAX_ENTRIES, Publication, Received, Records,
        Settings, Top, is_shared, quota, shared_owner, total_size,
    },
    error::{CommandError, JoinError},
    identity::NodeId,
    record::{BUILD_TAG, Record, State},
    signed::Reason,
    stats::Counter,
    stream::{StreamError, StreamId},
    time::Instant,
    wire::{CatalogDigest, Message, Reject, Tops},
};

/// Members understand messages about the catalog from this protocol version on.
const CATALOG_VERSION: u8 = 2;
/// Size of a digest message in bytes.
pub(super) const DIGEST_BYTES: usize = 27;
/// Maximum number of agents whose records one `WantRecords` message asks for. At most two such
/// requests are outstanding, because their answers are buffered in memory.
const BATCH: usize = 64;
/// Maximum number of streams on which this node compares or fetches records.
const MAX_STREAMS: usize = 3;
/// A stream that this node opened ends if nothing arrives for this long.
pub(super) const STALL: Duration = Duration::from_secs(3);
/// Time between receiving a different digest and comparing the catalogs. A change that is still
/// being gossiped arrives sooner, and makes the comparison unnecessary.
const COMPARE_DELAY: Duration = Duration::from_millis(250);
/// Minimum wait after a comparison of catalogs that changed nothing, before the next one.
const COMPARE_BACKOFF: Duration = Duration::from_secs(1);
/// A node whose catalog is full waits this long before it asks again for the records of agents that
/// are not in its catalog.
const FULL_BACKOFF: Duration = Duration::from_secs(30);

/// Maximum wait before a node whose first catalog comparison has failed retries with another
/// member.
const CATCH_UP_AGAIN: Duration = Duration::from_millis(200);
/// After a join has told a node that the cluster has catalog records, the node waits up to this
/// long for them. Meanwhile it does not offer its own catalog as complete.
const EXPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// From this protocol version on, the answer to a join says whether the cluster has records.
const EXPECT_VERSION: u8 = 4;

/// Under enforcement, a stream to a client ends after this time without new records. Otherwise the
/// client could keep this node waiting by sending anything else.
const PATIENCE: Duration = Duration::from_secs(10);
/// The part of `PATIENCE` that the new records of one owner restore.
const PATIENCE_PER_OWNER: Duration = Duration::from_millis(100);
/// A signing server refuses further comparisons while it serves this many hosts. When many
/// agents start at once, the rest then get the catalog from each other.
const MAX_SERVED: usize = 16;

/// Maximum number of owners that this node notes on another member's word, in order to fetch their
/// records. Anybody can make up the IDs of shared records. A comparison finds those left out.
const MAX_OFFERED: usize = 65_536;

/// Under enforcement, maximum number of streams from other members that have an unfinished set of
/// records. Its signature comes last, so until then each can fill a quota with anything.
const MAX_UNFINISHED: usize = 4;

/// Work on the whole catalog visits this many owners at a time. Probes are answered in between.
const OWNERS_PER_STEP: usize = 2048;
/// Time between two such steps.
const STEP_INTERVAL: Duration = Duration::from_millis(1);

/// An exchange of records on one stream.
#[derive(Debug)]
struct Session {
    /// The other side.
    remote: SocketAddr,
    /// This node's catalog digest at the start of the comparison. `None` unless this node has
    /// opened the stream to compare catalogs.
    compared: Option<u64>,
    /// For each owner of records, the newest change that the other side has. It is collected from
    /// `Tops` messages, and is `None` after the last of them.
    theirs: Option<BTreeMap<NodeId, Top>>,
    /// The `Tops` that this node has still to send.
    listing: Option<Listing>,
    /// The owners whose records are still to be requested, each with whether all records are needed
    /// rather than only the latest changes.
    wanted: BTreeMap<NodeId, bool>,
    /// The owners whose records were requested, each with the entries received so far.
    asked: BTreeMap<NodeId, Vec<Entry>>,
    /// Whether the side that opened the stream has sent `Done`, because it has all that it needs.
    done: bool,
    /// Whether this node may lack records that the cluster has.
    is_unsure: bool,
    /// Whether this node has opened the stream to compare its catalog with a server's.
    is_with_server: bool,
    /// Whether the stream is an [`audit`].
    is_audit: bool,
    /// When this node's [`PATIENCE`] ends.
    deadline: Option<Instant>,
    /// The signatures in the current batch that a server has verified.
    vouchers: Vec<Hash>,
}

#[derive(Debug)]
pub(crate) struct Sharing {
    pub(super) catalog: Catalog,
    /// Agents from before this node's restart, whose records are kept after the first catalog sync
    /// even if they are not in the member list yet. The member that supplied the list may have just
    /// restarted too, and not know them.
    awaited_owners: BTreeSet<NodeId>,
    sessions: BTreeMap<StreamId, Session>,
    /// Owners of records for which gossip has shown that this node lacks changes, each with the
    /// address of the gossip's sender, from which to fetch them.
    announced: BTreeMap<NodeId, SocketAddr>,
    /// The digest of a member whose catalog will be compared.
    differing: Option<CatalogDigest>,
    /// When the last comparison ended, if it changed nothing.
    fruitless: Option<Instant>,
    /// Until this time, the node knows from its join that the cluster has records, and does not
    /// offer its own catalog as complete.
    expects_until: Instant,
    /// The address at which this node has last fetched a member list.
    reached: Option<SocketAddr>,
    budget: ComparisonBudget,
    /// Number of times that received records were dropped because the catalog was full.
    drops: u64,
    /// Until this time, comparisons fetch records only of agents that are already in the catalog,
    /// because the catalog is full.
    full_until: Instant,
    audits: Audits,
}

/// The one release that speaks protocol version 2 but has no catalog, so it must be recognized by
/// its build tag.
const WITHOUT_CATALOG: &str = "0.1.0";

/// Whether a member understands messages about the catalog.
pub(super) fn understands(cx: &Context, members: &Members, id: NodeId) -> bool {
    let build = members.get(id).and_then(|m| m.claim.record.tags.get(BUILD_TAG));
    members.version_with(cx, id) >= Some(CATALOG_VERSION) && build != Some(WITHOUT_CATALOG)
}

fn settings(cx: &Context) -> Settings<'_> {
    let verifier = cx.verifier.as_ref();
    let signer = cx.signer.as_ref().filter(|s| verifier.is_none_or(|v| v.authority == s.authority));
    Settings { verifier, signer, limit: cx.config.limits.catalog_bytes }
}

/// Whether the catalog should keep this owner's records: always for this node and for shared
/// records, and otherwise while the owner is in the member list and has not left.
fn is_kept(members: &Members, owner: NodeId) -> bool {
    owner == members.my_id()
        || is_shared(owner)
        || members.get(owner).is_some_and(|m| m.state() != State::Left)
}

impl Session {
    fn new(remote: SocketAddr) -> Self {
        let wanted = BTreeMap::new();
        let asked = BTreeMap::new();
        Self {
            remote,
            compared: None,
            theirs: None,
            listing: None,
            wanted,
            asked,
            done: false,
            is_unsure: false,
            is_with_server: false,
            is_audit: false,
            deadline: None,
            vouchers: Vec::new(),
        }
    }

    /// The owner of whose records only the first parts have arrived.
    fn unfinished(&self) -> Option<NodeId> {
        self.asked.iter().find(|(_, parts)| !parts.is_empty()).map(|(owner, _)| *owner)
    }

    fn has_asked(&self, owner: NodeId) -> bool {
        self.wanted.contains_key(&owner) || self.asked.contains_key(&owner)
    }
}

impl Sharing {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            catalog: Catalog::new(me),
            awaited_owners: BTreeSet::new(),
            sessions: BTreeMap::new(),
            announced: BTreeMap::new(),
            differing: None,
            fruitless: None,
            expects_until: Instant::ZERO,
            budget: ComparisonBudget::default(),
            reached: None,
            drops: 0,
            full_until: Instant::ZERO,
            audits: Audits::default(),
        }
    }

    /// The digest that this node compares with those of others.
    const fn root(&self) -> u64 {
        self.catalog.buckets().root()
    }

    // ---- own records ----

    pub(crate) fn edit(
        &mut self,
        cx: &mut Context,
        members: &Members,
        changes: Vec<Entry>,
        replace: bool,
    ) -> Result<(), CommandError> {
        self.catalog.edit(changes, replace)?;
        self.publish(cx, members);
        Ok(())
    }

    /// Writes and gossips cluster-wide records, which belong to no agent. Writes none of them if
    /// they do not all fit into the catalog.
    pub(crate) fn share(
        &mut self,
        cx: &mut Context,
        entries: Vec<Entry>,
    ) -> Result<(), CommandError> {
        let is_change =
            |(key, body): &Entry| self.catalog.get(shared_owner(key), key) != body.as_ref();
        // Callers learn this reason from `Node::needs_server`.
        let needs_server = !settings(cx).may_share() && entries.iter().any(is_change);
        if needs_server || !self.catalog.can_share(&entries, cx.config.limits.catalog_bytes) {
            return Err(CommandError::CatalogFull);
        }
        for (key, body) in entries {
            if let Some(records) = self.catalog.share(settings(cx), key, body) {
                announce(cx, records);
            }
        }
        Ok(())
    }

    /// Gossips the pending changes of this agent's own records, as soon as the rate limit allows.
    pub(crate) fn publish(&mut self, cx: &mut Context, members: &Members) {
        if !cx.is_running() {
            return;
        }
        let generation = members.me().version.generation;
        match self.catalog.publish(settings(cx), cx.now, generation, members.live_count()) {
            Publication::Nothing => {}
            Publication::Later(at) => cx.timers.set(Timer::Publish, at),
            Publication::Announce(r) => announce(cx, r),
        }
        self.report_refused(cx, members);
    }

    // ---- gossip ----

    pub(crate) fn on_gossip(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        r: Records,
    ) {
        let owner = r.owner;
        let known = self.catalog.top_to_beat(owner);
        let lacks_signature = cx.verifier.is_some() && !self.catalog.is_signed(owner);
        if r.top == known && !lacks_signature {
            return cx.act(Action::RecordsReceived(owner));
        }
        if r.top < known {
            return;
        }
        let message = Message::Records(r.clone());
        match self.learn(cx, members, r, Vec::new(), None) {
            Learned::Known => cx.act(Action::RecordsReceived(owner)),
            Learned::New => {
                let message = encode(&message);
                // The signature covers the result of the changes, so a relay can pad the message.
                if cx.enforced().is_some()
                    && cx.envelope.header() + message.len() > cx.datagram_room()
                {
                    self.announce_top(cx, owner);
                } else {
                    cx.act(Action::SpreadRecords(owner, message));
                }
            }
            Learned::Incomplete if !is_shared(owner) || self.announced.len() < MAX_OFFERED => {
                self.announced.insert(owner, from);
                if !self.has_asked(owner) {
                    self.fetch(cx);
                }
            }
            _ => {}
        }
    }

    /// Gossips only the version of an owner's records, which makes other members fetch them.
    fn announce_top(&self, cx: &mut Context, owner: NodeId) {
        if self.catalog.counts(owner) {
            let top = self.catalog.top(owner);
            let entries =
                BoundedVec::truncated(Vec::from_iter(self.catalog.signature_entry(owner)));
            announce(cx, Records { owner, top, whole: false, more: false, entries });
        }
    }

    /// Applies received records. `parts` has the entries from earlier messages of the same
    /// transfer.
    fn learn(
        &mut self,
        cx: &mut Context,
        members: &Members,
        r: Records,
        mut parts: Vec<Entry>,
        stream: Option<StreamId>,
    ) -> Learned {
        if !is_kept(members, r.owner) {
            return Learned::Outdated;
        }
        parts.extend(r.entries.into_inner());
        let received = Received { owner: r.owner, top: r.top, whole: r.whole, entries: parts };
        let session = stream.and_then(|id| self.sessions.get_mut(&id));
        let vouchers = session.as_ref().map_or(&[][..], |s| &s.vouchers);
        let learned = self.catalog.receive(settings(cx), received, vouchers);
        match learned {
            Learned::New => {
                self.announced.remove(&r.owner);
                if let Some(deadline) = session.and_then(|s| s.deadline.as_mut()) {
                    *deadline = (*deadline + PATIENCE_PER_OWNER).min(cx.now + PATIENCE);
                }
                if r.owner == members.my_id() && cx.signer.is_some() {
                    // The adopted change number needs a signature.
                    self.publish(cx, members);
                }
                if r.owner == HORIZON_OWNER {
                    self.begin_review(cx, members);
                }
            }
            Learned::Disputed => self.publish(cx, members),
            Learned::Full => {
                cx.count(Counter::DropFull);
                self.drops += 1;
            }
            Learned::Known | Learned::Outdated | Learned::Incomplete | Learned::Refused => {}
        }
        self.report_refused(cx, members);
        learned
    }

    /// Drops the records of a member that has left or was removed from the list.
    pub(crate) fn forget(&mut self, owner: NodeId) {
        // A member must not remove a shared record by choosing that record's ID, and leaving.
        if is_shared(owner) {
            return;
        }
        self.catalog.forget(owner);
        self.announced.remove(&owner);
    }

    pub(crate) fn forget_old_tombstones(&mut self, cx: &mut Context) {
        if self.catalog.forget_old_tombstones(cx.now, OWNERS_PER_STEP) {
            cx.timers.set(Timer::Tombstones, cx.now + STEP_INTERVAL);
        }
    }

    pub(crate) fn keep_records_of(&mut self, owners: BTreeSet<NodeId>) {
        self.awaited_owners = owners;
    }

    /// Stops waiting for the owners given to [`Sharing::keep_records_of`]. If the catalog is
    /// synced, the records of those that have not become members are dropped.
    pub(crate) fn forget_unlisted(&mut self, members: &Members) {
        for owner in core::mem::take(&mut self.awaited_owners) {
            if self.catalog.is_synced() && !is_kept(members, owner) {
                self.forget(owner);
            }
        }
    }

    fn mark_synced(&mut self, members: &Members) {
        self.catalog.synced(|id| is_kept(members, id) || self.awaited_owners.contains(&id));
    }

    // ---- when to compare and fetch ----

    fn first_comparison(&self) -> Option<&Session> {
        self.sessions.values().find(|s| s.compared.is_some() && !self.catalog.is_synced())
    }

    /// Whether the first catalog sync since the start is running and has not requested all records
    /// yet. A large catalog is fetched in batches.
    fn is_loading(&self) -> bool {
        self.first_comparison().is_some_and(|s| !s.wanted.is_empty())
    }

    fn expects_records(&self, now: Instant) -> bool {
        !self.catalog.is_synced() && now < self.expects_until || self.is_loading()
    }

    /// The message that tells a joining member to expect catalog records. `None` if this node knows
    /// of none, or if the member is too old for the message.
    pub(crate) fn promise(&self, cx: &Context, members: &Members, to: &Record) -> Option<Message> {
        let digest = CatalogDigest { from: members.my_id(), root: self.root() };
        let has_records = self.catalog.is_synced() && digest.root != 0;
        let understands =
            common_version(cx.config.tuning.protocol, to.protocol) >= Some(EXPECT_VERSION);
        let tells = understands && (has_records || self.expects_records(cx.now));
        tells.then_some(Message::CatalogDigest(digest))
    }

    /// Starts the wait for catalog records, after a join has told this node that the cluster has
    /// some.
    pub(crate) fn on_promise(&mut self, cx: &Context) {
        if self.expects_until == Instant::ZERO {
            self.expects_until = cx.now + EXPECT_TIMEOUT;
        }
    }

    /// The digest for a ping or ack, unless the catalog is empty.
    pub(crate) fn digest(&self, cx: &Context, members: &Members, to: NodeId) -> Option<Message> {
        let root = self.root();
        let digest = CatalogDigest { from: members.my_id(), root };
        if root == 0 || !understands(cx, members, to) {
            return None;
        }
        Some(Message::CatalogDigest(digest))
    }

    pub(crate) fn on_digest(&mut self, cx: &mut Context, members: &Members, d: CatalogDigest) {
        if cx.enforced().is_some() && !self.catalog.is_synced() {
            // Any member can send any digest, so only `catch_up` may end the wait for the catalog.
            return cx.timers.set_if_idle(Timer::CatchUp, cx.now + COMPARE_DELAY);
        }
        if d.root == self.root() {
            self.differing = None;
            // With equal digests, the catalog counts as synced without a comparison, but only if
            // all agents with records in it are in the member list. After a restart some may be
            // missing, and then `catch_up` compares later.
            let is_first = !self.catalog.is_synced() && !self.expects_records(cx.now);
            if is_first && self.catalog.owners().all(|id| is_kept(members, id)) {
                self.catalog.synced(|_| true);
            }
            return;
        }
        Self::plan_audit(cx);
        if self.differing.is_none()
            && cx.now >= self.budget.next
            && self.fruitless.is_none_or(|at| cx.now >= at + COMPARE_BACKOFF)
        {
            self.differing = Some(d);
            cx.timers.set(Timer::Compare, cx.now + COMPARE_DELAY);
        }
    }

    /// Schedules a comparison with a member whose datagrams do not arrive. Its digest is unknown,
    /// so it is assumed to differ.
    pub(crate) fn miss_digest(&mut self, cx: &mut Context, members: &Members, from: NodeId) {
        if understands(cx, members, from) {
            self.on_digest(cx, members, CatalogDigest { from, root: !self.root() });
        }
    }

    /// Compares catalogs with the member that sent a different digest, unless the digests are equal
    /// by now.
    pub(crate) fn on_compare_timer(&mut self, cx: &mut Context, members: &Members) {
        if let Some(d) = self.differing.take()
            && d.root != self.root()
            && members.is_live(d.from)
        {
            self.compare(cx, members, d.from);
        }
    }

    /// Compares the catalog with that of a random member if that was not done since the start.
    pub(crate) fn catch_up(&mut self, cx: &mut Context, members: &Members) {
        if self.catalog.is_synced() || members.live_ids().is_empty() {
            return;
        }
        if cx.verifier.is_some()
            && self.first_comparison().is_none()
            && let Some(server) = self.choose_server(cx, members)
        {
            return self.compare(cx, members, server);
        }
        let (before, after) = members.live_ids().split_at(cx.rng.below(members.live_ids().len()));
        match after.iter().chain(before).find(|id| understands(cx, members, **id)) {
            Some(id) => self.compare(cx, members, *id),
            // No live member supports the catalog, so there is nothing to catch up with.
            None => self.mark_synced(members),
        }
    }

    pub(crate) const fn on_reached(&mut self, addr: SocketAddr) {
        self.reached = Some(addr);
    }

    /// Turns to the member that has supplied the member list, if the first comparison got no
    /// connection. Early in a partition, most members that are listed as alive may be out of reach,
    /// and each further random choice would let lookups fail for another [`STALL`].
    pub(crate) fn on_connect_failed(&mut self, cx: &mut Context, members: &Members) {
        if self.catalog.is_synced() || self.first_comparison().is_some() {
            return;
        }
        let Some(addr) = self.reached.take() else { return };
        let member = members.live_ids().iter().find(|id| members.addr(**id) == Some(addr));
        if let Some(id) = member.filter(|id| understands(cx, members, **id)) {
            self.compare(cx, members, *id);
        }
    }

    fn compare(&mut self, cx: &mut Context, members: &Members, with: NodeId) {
        let compares = self.sessions.values().any(|s| s.compared.is_some());
        if !compares && let Some(session) = self.comparison(cx, members, with) {
            self.open(cx, session);
        }
    }

    /// The session for a comparison with a member, unless comparisons must wait.
    fn comparison(&mut self, cx: &Context, members: &Members, with: NodeId) -> Option<Session> {
        if cx.has_partial_list() {
            return None;
        }
        let partner = members.get(with)?;
        self.budget.spend(cx.now, self.catalog.owner_count());
        Some(Session {
            compared: Some(self.root()),
            theirs: Some(BTreeMap::new()),
            is_with_server: partner.claim.record.role.is_server(),
            ..Session::new(partner.addr())
        })
    }

    /// Fetches over a stream the catalog changes that gossip has mentioned but not delivered. One
    /// of the senders is asked for all of them, because it probably has the others, too.
    fn fetch(&mut self, cx: &mut Context) {
        // Return before the search, which would be repeated for each record of a large change.
        if !self.may_open(cx) {
            return;
        }
        let open = Vec::from_iter(self.announced.keys().copied().filter(|o| !self.has_asked(*o)));
        let Some(remote) = open.first().and_then(|o| self.announced.get(o)).copied() else {
            return;
        };
        let wanted = open.into_iter().map(|owner| (owner, false)).collect();
        if self.open(cx, Session { wanted, ..Session::new(remote) }) {
            self.announced.retain(|_, from| *from != remote);
        }
    }

    fn has_asked(&self, owner: NodeId) -> bool {
        // Under enforcement, a member that has offered records is not trusted to send them.
        let is_reliable = |id: &StreamId| !id.is_accepted() || !self.catalog.is_enforced();
        self.sessions.iter().any(|(id, s)| is_reliable(id) && s.has_asked(owner))
    }

    fn may_open(&self, cx: &Context) -> bool {
        let opened = self.sessions.keys().filter(|id| !id.is_accepted()).count();
        opened < MAX_STREAMS && !cx.is_busy() && cx.is_running()
    }

    fn open(&mut self, cx: &mut Context, mut s: Session) -> bool {
        let is_enforced = cx.enforced().is_some();
        // Any member can cause fetches, so they must not use up the streams for comparisons.
        let has_own_place = is_enforced && s.compared.is_some() && cx.is_running();
        if !has_own_place && !self.may_open(cx) {
            return false;
        }
        if is_enforced && !s.is_with_server {
            s.deadline = Some(cx.now + PATIENCE);
        }
        let Some(id) = cx.open(s.remote, Owner::Catalog, STALL) else { return false };
        self.sessions.insert(id, s);
        true
    }

    // ---- streams ----

    /// The first message on a stream that this node opened.
    pub(crate) fn greeting(&mut self, id: StreamId) -> Option<Message> {
        let s = self.sessions.get_mut(&id)?;
        if s.theirs.is_none() {
            return ask(&self.catalog, s);
        }
        // Tombstones are in no digest, but a new agent needs them to recognize a replayed record.
        // An agent with an unsigned copy needs them to drop the removed records, which are in no
        // digest either. Without buckets, all of them count as different.
        if self.catalog.is_enforced()
            && !self.catalog.is_synced()
            && (self.catalog.owner_count() <= 1 || self.catalog.has_unsigned())
        {
            return Some(Message::Buckets(BoundedVec::default()));
        }
        Some(Message::Buckets(BoundedVec::truncated(self.catalog.buckets().buckets().to_vec())))
    }

    /// Accepts a stream on which a member wants to compare or fetch records.
    pub(crate) fn on_hello(&mut self, cx: &mut Context, members: &Members, id: StreamId) {
        // Other members may ask before this node's own join has ended. They must not take this
        // node's still empty catalog for the complete one.
        let is_joining = !self.catalog.is_synced() && members.is_empty();
        let is_unsure = is_joining || self.expects_records(cx.now);
        if let Some(s) = cx.streams.get_mut(&id) {
            s.owner = Owner::Catalog;
            self.sessions.insert(id, Session { is_unsure, ..Session::new(s.remote) });
        }
    }

    /// Whether this server should refuse a comparison. It counts hosts, so that one host cannot
    /// keep all others away with idle streams.
    fn is_crowded(&self, cx: &Context) -> bool {
        let hosts = self.sessions.values().map(|s| s.remote.ip());
        cx.authority_secret().is_some() && BTreeSet::from_iter(hosts).len() > MAX_SERVED
    }

    /// Whether a stream may keep a part of an owner's records until the rest arrives. Agents send
    /// the records of one owner after the other.
    fn may_buffer(&self, id: StreamId, owner: NodeId) -> bool {
        if let Some(begun) = self.sessions.get(&id).and_then(Session::unfinished) {
            return begun == owner;
        }
        if !id.is_accepted() || !self.catalog.is_enforced() {
            return true;
        }
        let accepted = self.sessions.iter().filter(|(id, _)| id.is_accepted());
        accepted.filter_map(|(_, s)| s.unfinished()).count() < MAX_UNFINISHED
    }

    /// A message arrived. Returns whether the exchange is complete.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        m: Message,
    ) -> Result<bool, JoinError> {
        let is_crowded = matches!(m, Message::Buckets(_)) && self.is_crowded(cx);
        let lacks_room =
            matches!(&m, Message::Records(r) if r.more && !self.may_buffer(id, r.owner));
        let Some(s) = self.sessions.get_mut(&id) else { return Err(JoinError::NotQuorate) };
        if s.deadline.is_some_and(|deadline| cx.now > deadline) {
            self.audits.wants_server = true;
            return Err(JoinError::Stream(StreamError::TimedOut));
        }
        if matches!(m, Message::Records(_))
            && let Some(note) = cx.sealed_note(&m)
        {
            s.vouchers = note.as_chunks().0.to_vec();
        }
        let limit = if id.is_accepted() { cx.config.tuning.stream_timeout } else { STALL };
        cx.timers.set(Timer::Stream(id), cx.now + limit);
        match m {
            Message::Buckets(_) if id.is_accepted() && is_crowded => {
                cx.say(id, &[Message::Reject(Reject::Unavailable)]);
                return Ok(true);
            }
            Message::Buckets(theirs) if id.is_accepted() => {
                let bits = self.catalog.buckets().differing(&theirs);
                s.listing = Listing::all(bits).send_step(cx, id, &self.catalog);
            }
            Message::Tops(_) if s.deadline.is_some() && s.theirs.is_none() => {
                return Err(cx.malformed());
            }
            Message::Tops(t) => self.on_tops(cx, members, id, &t),
            Message::WantRecords(all) => self.send_records(cx, id, &all),
            Message::Records(_) if lacks_room => {
                return Err(JoinError::Unavailable);
            }
            Message::Records(r) => self.on_records(cx, members, id, r),
            Message::Done(()) if !id.is_accepted() => return Ok(true),
            Message::Done(()) => s.done = true,
            Message::Reject(_) => return Err(JoinError::Unavailable),
            _ => return Err(cx.malformed()),
        }
        Ok(self.proceed(cx, id))
    }

    /// Answers a request for the records of some owners, each after a change number. A server seals
    /// the first message, with the vouchers of all of them.
    fn send_records(&self, cx: &mut Context, id: StreamId, wanted: &[(NodeId, u64)]) {
        let mut vouchers = Vec::new();
        if wanted.len() > 1 && settings(cx).authority_secret().is_some() {
            vouchers.extend(wanted.iter().filter_map(|(owner, _)| self.catalog.voucher(*owner)));
        }
        let mut sent = BTreeSet::new();
        for (owner, after) in wanted.iter().filter(|(owner, _)| sent.insert(*owner)) {
            let mut parts = self.catalog.tell(*owner, *after).into_iter().map(Message::Records);
            if !vouchers.is_empty()
                && let Some(first) = parts.next()
            {
                cx.say_sealed(id, &first, core::mem::take(&mut vouchers).into_flattened());
            }
            if parts.len() > 0 {
                cx.say(id, &Vec::from_iter(parts));
            }
        }
    }

    /// Handles a `Tops` message, which lists the other side's newest change for each owner of
    /// records, and notes whose records to request. After the last such message, the side that
    /// opened the stream answers with the owners for which it has newer changes.
    fn on_tops(&mut self, cx: &mut Context, members: &Members, id: StreamId, t: &Tops) {
        let mut disputed = false;
        let is_full = cx.now < self.full_until && self.catalog.is_synced();
        let only_known = is_full || id.is_accepted() && self.is_loading();
        let Some(s) = self.sessions.get_mut(&id) else { return };
        for (owner, top) in t.items.iter() {
            let known = self.catalog.top_to_beat(*owner);
            if *top <= known || self.catalog.is_spare(*owner, *top) {
                continue;
            }
            let has_enough = id.is_accepted() && s.wanted.len() >= MAX_OFFERED;
            let is_skipped = has_enough || only_known && !self.catalog.has_owner(*owner);
            // A top has no signature, so under enforcement this agent asks to see its own records.
            if *owner == members.my_id() && cx.enforced().is_none() {
                self.catalog.learn(*owner, *top, false, Vec::new(), usize::MAX);
                disputed = true;
            } else if is_kept(members, *owner) && !is_skipped {
                s.wanted.insert(*owner, false);
            }
        }
        if let Some(theirs) = &mut s.theirs {
            theirs.extend(t.items.iter().copied());
        }
        if t.last
            && let Some(theirs) = s.theirs.take()
        {
            s.listing = Listing::newer_than(t.bits, theirs).send_step(cx, id, &self.catalog);
        }
        if disputed {
            self.publish(cx, members);
        }
    }

    pub(crate) fn on_list_timer(&mut self, cx: &mut Context, id: StreamId) {
        let Some(s) = self.sessions.get_mut(&id) else { return };
        let Some(listing) = s.listing.take() else { return };
        s.listing = listing.send_step(cx, id, &self.catalog);
        if !id.is_accepted() {
            // The other side is not stalled: it waits for this node's requests.
            cx.timers.set(Timer::Stream(id), cx.now + STALL);
            self.proceed(cx, id);
        }
    }

    fn on_records(&mut self, cx: &mut Context, members: &Members, id: StreamId, r: Records) {
        let Some(s) = self.sessions.get_mut(&id) else { return };
        let Some(mut parts) = s.asked.remove(&r.owner) else { return };
        let is_comparison = s.compared.is_some() || id.is_accepted();
        if r.more {
            parts.extend(r.entries.into_inner());
            let limit = cx.config.limits.catalog_bytes;
            let bytes = total_size(&parts);
            if cx.enforced().is_some() && (bytes > quota(limit) || parts.len() > MAX_ENTRIES) {
                // The signature comes last, so the owner may have nothing to do with these.
                self.catalog.refuse(r.owner, Reason::Forged);
                self.report_refused(cx, members);
            } else if bytes <= limit {
                s.asked.insert(r.owner, parts);
            } else {
                cx.count(Counter::DropFull);
                self.drops += 1;
                self.back_off(cx, is_comparison);
            }
            return;
        }
        let owner = r.owner;
        let whole = r.whole;
        let was_synced = self.catalog.is_synced();
        match self.learn(cx, members, r, parts, Some(id)) {
            // Other members may have missed this change too, so gossip its sequence number, which
            // makes them fetch it. Skip that in the first sync, whose records are new only here.
            Learned::New if was_synced => self.announce_top(cx, owner),
            Learned::Full => self.back_off(cx, is_comparison),
            Learned::Incomplete if !whole => {
                if let Some(s) = self.sessions.get_mut(&id) {
                    s.wanted.insert(owner, true);
                }
            }
            _ => {}
        }
    }

    fn back_off(&mut self, cx: &Context, is_comparison: bool) {
        if is_comparison && cx.now >= self.full_until {
            self.full_until = cx.now + FULL_BACKOFF;
        }
    }

    /// Asks for the next records, or sends the final message once all have arrived. Returns whether
    /// the stream can be closed.
    ///
    /// Each side must answer requests until the other has everything. So the opener sends `Done`
    /// first, exactly once, and the other side ends the stream only after that.
    fn proceed(&mut self, cx: &mut Context, id: StreamId) -> bool {
        let Some(s) = self.sessions.get_mut(&id) else { return false };
        if s.theirs.is_some() || s.listing.is_some() {
            return false;
        }
        while (s.asked.is_empty() || s.asked.len() <= BATCH && s.wanted.len() >= BATCH)
            && let Some(m) = ask(&self.catalog, s)
        {
            cx.say(id, &[m]);
        }
        let may_finish = if id.is_accepted() { s.done } else { !s.done };
        if !s.asked.is_empty() || !may_finish {
            return false;
        }
        s.done = true;
        let last =
            if s.is_unsure { Message::Reject(Reject::Unavailable) } else { Message::Done(()) };
        cx.say(id, &[last]);
        id.is_accepted()
    }

    pub(crate) fn on_end(&mut self, cx: &mut Context, members: &Members, id: StreamId, ok: bool) {
        let Some(s) = self.sessions.remove(&id) else { return };
        if ok && let Some(before) = s.compared {
            cx.count(Counter::CatalogSyncs);
            self.mark_synced(members);
            self.fruitless = (before == self.root()).then_some(cx.now);
        } else if s.compared.is_some() && !self.catalog.is_synced() {
            let wait = CATCH_UP_AGAIN / 2 + cx.rng.part_of(CATCH_UP_AGAIN / 2);
            cx.timers.set(Timer::CatchUp, cx.now + wait);
        }
        self.note_end(cx, members, &s, ok);
        self.fetch(cx);
    }
}

/// Spreads records by gossip.
fn announce(cx: &mut Context, r: Records) {
    cx.act(Action::SpreadRecords(r.owner, encode(&Message::Records(r))));
}

/// Builds the request for the records of the next batch of owners. `None` if none are left.
fn ask(catalog: &Catalog, s: &mut Session) -> Option<Message> {
    let mut next = Vec::with_capacity(s.wanted.len().min(BATCH));
    for (owner, whole) in core::iter::from_fn(|| s.wanted.pop_first()).take(BATCH) {
        s.asked.insert(owner, Vec::new());
        next.push((owner, if whole { 0 } else { catalog.top(owner).number }));
    }
    if next.is_empty() {
        return None;
    }
    Some(Message::WantRecords(BoundedVec::truncated(next)))
}

#[cfg(test)]
mod tests;
