//! Services and checks on their way between members. Their rules are in [`crate::catalog`].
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
//! To fetch what was announced, the opener begins with `WantRecords`.
//!
//! After its first comparison, a node says that a service does not exist if it has no record of it.
//! So a node that still expects records itself ends with `Reject` instead of `Done`. The opener
//! keeps what it got, and tries another one.

mod node;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::{net::SocketAddr, time::Duration};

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
    catalog::{Catalog, Entry, Learned, Publication, Records, Top, is_shared, total_size},
    digest::{bucket, is_set},
    error::{CommandError, JoinError},
    identity::NodeId,
    record::{BUILD_TAG, Record, State},
    stats::Counter,
    stream::StreamId,
    time::Instant,
    wire::{CatalogDigest, Message, Reject, Tops},
};

/// Members understand messages about the catalog from this protocol version on.
const CATALOG_VERSION: u8 = 2;
/// Size of a digest message in bytes.
pub(super) const DIGEST_BYTES: usize = 27;
/// Number of owners in one request. At most two are open, since the answers wait in memory.
const BATCH: usize = 64;
/// Maximum number of streams on which this node compares or fetches records.
const MAX_STREAMS: usize = 3;
/// A stream that this node opened ends if nothing arrives for this long.
pub(super) const STALL: Duration = Duration::from_secs(3);
/// Time from a digest that differs until the catalogs are compared. A change that is on its way
/// needs less.
const COMPARE_DELAY: Duration = Duration::from_millis(250);
/// Time until the next comparison after one that changed nothing.
const COMPARE_BACKOFF: Duration = Duration::from_secs(1);
/// A node whose catalog is full asks for further owners in one comparison per this time.
const FULL_BACKOFF: Duration = Duration::from_secs(30);

/// Longest time until a node tries another member for its first comparison.
const CATCH_UP_AGAIN: Duration = Duration::from_millis(200);
/// A node expects records for this long after its join has told it that there are some.
const EXPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A join tells that from this protocol version on.
const EXPECT_VERSION: u8 = 4;

/// An exchange of records on one stream.
#[derive(Debug)]
struct Session {
    /// The other side.
    remote: SocketAddr,
    /// This node's digest when it began to compare.
    compared: Option<u64>,
    /// What the other side has, until all of it has arrived.
    theirs: Option<BTreeMap<NodeId, Top>>,
    /// Owners to ask for, and whether all of their records are needed.
    wanted: BTreeMap<NodeId, bool>,
    /// Owners that were asked for, and what has arrived.
    asked: BTreeMap<NodeId, Vec<Entry>>,
    /// Whether the opener has asked for everything that it needs.
    done: bool,
    /// Whether this node may lack records that the cluster has.
    is_unsure: bool,
}

#[derive(Debug)]
pub(crate) struct Sharing {
    pub(super) catalog: Catalog,
    /// Owners whose records survive the first comparison although they are no members yet. The
    /// member that this node compares with may have just restarted, too.
    awaited_owners: BTreeSet<NodeId>,
    sessions: BTreeMap<StreamId, Session>,
    /// Owners of whom newer records exist, and who said so.
    announced: BTreeMap<NodeId, SocketAddr>,
    /// The digest of a member whose catalog will be compared.
    differing: Option<CatalogDigest>,
    /// When the last comparison ended, if it changed nothing.
    fruitless: Option<Instant>,
    /// Until then, this node knows that others have records, although it has not compared yet.
    expects_until: Instant,
    budget: ComparisonBudget,
    /// How often records had no room.
    drops: u64,
    /// See [`FULL_BACKOFF`].
    full_until: Instant,
}

/// This version of the program speaks protocol version 2 without the catalog.
const WITHOUT_CATALOG: &str = "0.1.0";

/// Whether a member understands messages about the catalog.
pub(super) fn understands(cx: &Context, members: &Members, id: NodeId) -> bool {
    let build = members.get(id).and_then(|m| m.claim.record.tags.get(BUILD_TAG));
    members.version_with(cx, id) >= Some(CATALOG_VERSION) && build != Some(WITHOUT_CATALOG)
}

/// Shared records stay, others as long as their owner is in the member list and has not left.
fn is_kept(members: &Members, owner: NodeId) -> bool {
    owner == members.my_id()
        || is_shared(owner)
        || members.get(owner).is_some_and(|m| m.state() != State::Left)
}

impl Session {
    fn new(remote: SocketAddr) -> Self {
        let (wanted, asked) = (BTreeMap::new(), BTreeMap::new());
        Self { remote, compared: None, theirs: None, wanted, asked, done: false, is_unsure: false }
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
            drops: 0,
            full_until: Instant::ZERO,
        }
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

    /// Writes records that belong to no agent: all or none.
    pub(crate) fn share(
        &mut self,
        cx: &mut Context,
        entries: Vec<Entry>,
    ) -> Result<(), CommandError> {
        if !self.catalog.can_share(&entries, cx.config.limits.catalog_bytes) {
            return Err(CommandError::CatalogFull);
        }
        for (key, body) in entries {
            self.catalog.share(key, body).into_iter().for_each(|r| announce(cx, r));
        }
        Ok(())
    }

    /// Publishes changes of own records, if the rate allows.
    pub(crate) fn publish(&mut self, cx: &mut Context, members: &Members) {
        if !cx.is_running() {
            return;
        }
        let generation = members.me().version.generation;
        match self.catalog.publish(cx.now, generation, members.live_count()) {
            Publication::Nothing => {}
            Publication::Later(at) => cx.timers.set(Timer::Publish, at),
            Publication::Announce(r) => announce(cx, r),
        }
    }

    // ---- gossip ----

    pub(crate) fn on_gossip(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        r: Records,
    ) {
        let (owner, known) = (r.owner, self.catalog.top(r.owner));
        if r.top == known {
            return cx.act(Action::RecordsReceived(owner));
        }
        if r.top < known {
            return;
        }
        let message = Message::Records(r.clone());
        match self.learn(cx, members, r, Vec::new()) {
            Learned::New => cx.act(Action::SpreadRecords(owner, encode(&message))),
            Learned::Incomplete => {
                self.announced.insert(owner, from);
                self.fetch(cx);
            }
            _ => {}
        }
    }

    /// Takes records of another member. `parts` arrived before them.
    fn learn(
        &mut self,
        cx: &mut Context,
        members: &Members,
        r: Records,
        mut parts: Vec<Entry>,
    ) -> Learned {
        if !is_kept(members, r.owner) {
            return Learned::Outdated;
        }
        parts.extend(r.entries.into_inner());
        let limit = cx.config.limits.catalog_bytes;
        let learned = self.catalog.learn(r.owner, r.top, r.whole, parts, limit);
        match learned {
            Learned::New => {
                self.announced.remove(&r.owner);
            }
            Learned::Disputed => self.publish(cx, members),
            Learned::Full => {
                cx.count(Counter::DropFull);
                self.drops += 1;
            }
            Learned::Known | Learned::Outdated | Learned::Incomplete => {}
        }
        learned
    }

    /// A member left, or was removed from the list.
    pub(crate) fn forget(&mut self, owner: NodeId) {
        self.catalog.forget(owner);
        self.announced.remove(&owner);
    }

    pub(crate) fn keep_records_of(&mut self, owners: BTreeSet<NodeId>) {
        self.awaited_owners = owners;
    }

    /// Ends the wait that [`Sharing::keep_records_of`] has begun.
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

    /// Whether the first comparison is fetching a large catalog.
    fn is_loading(&self) -> bool {
        self.first_comparison().is_some_and(|s| !s.wanted.is_empty())
    }

    fn expects_records(&self, now: Instant) -> bool {
        !self.catalog.is_synced() && now < self.expects_until || self.is_loading()
    }

    /// Tells a joining member that the cluster has records, if it does.
    pub(crate) fn promise(&self, cx: &Context, members: &Members, to: &Record) -> Option<Message> {
        let digest = CatalogDigest { from: members.my_id(), root: self.catalog.digest() };
        let has_records = self.catalog.is_synced() && digest.root != 0;
        let understands =
            common_version(cx.config.tuning.protocol, to.protocol) >= Some(EXPECT_VERSION);
        let tells = understands && (has_records || self.expects_records(cx.now));
        tells.then_some(Message::CatalogDigest(digest))
    }

    /// A join has told this node that the cluster has records.
    pub(crate) fn on_promise(&mut self, cx: &Context) {
        if self.expects_until == Instant::ZERO {
            self.expects_until = cx.now + EXPECT_TIMEOUT;
        }
    }

    /// The digest for a ping or ack, unless the catalog is empty.
    pub(crate) fn digest(&self, cx: &Context, members: &Members, to: NodeId) -> Option<Message> {
        let root = self.catalog.digest();
        let digest = CatalogDigest { from: members.my_id(), root };
        (root != 0 && understands(cx, members, to)).then_some(Message::CatalogDigest(digest))
    }

    pub(crate) fn on_digest(&mut self, cx: &mut Context, members: &Members, d: CatalogDigest) {
        if d.root == self.catalog.digest() {
            self.differing = None;
            // After a restart, this node may not know all members yet. Their records must not
            // vanish then: `catch_up` follows.
            let is_first = !self.catalog.is_synced() && !self.expects_records(cx.now);
            if is_first && self.catalog.owners().all(|id| is_kept(members, id)) {
                self.catalog.synced(|_| true);
            }
            return;
        }
        if self.differing.is_none()
            && cx.now >= self.budget.next
            && self.fruitless.is_none_or(|at| cx.now >= at + COMPARE_BACKOFF)
        {
            self.differing = Some(d);
            cx.timers.set(Timer::Compare, cx.now + COMPARE_DELAY);
        }
    }

    /// Without datagrams, only a comparison shows whether a member has other records.
    pub(crate) fn miss_digest(&mut self, cx: &mut Context, members: &Members, from: NodeId) {
        if understands(cx, members, from) {
            self.on_digest(cx, members, CatalogDigest { from, root: !self.catalog.digest() });
        }
    }

    /// Compares the catalog with one that differed, unless the difference is gone.
    pub(crate) fn on_compare_timer(&mut self, cx: &mut Context, members: &Members) {
        if let Some(d) = self.differing.take()
            && d.root != self.catalog.digest()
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
        let (before, after) = members.live_ids().split_at(cx.rng.below(members.live_ids().len()));
        match after.iter().chain(before).find(|id| understands(cx, members, **id)) {
            Some(id) => self.compare(cx, members, *id),
            // This agent has the only view of the services.
            None => self.mark_synced(members),
        }
    }

    fn compare(&mut self, cx: &mut Context, members: &Members, with: NodeId) {
        let compares = self.sessions.values().any(|s| s.compared.is_some());
        if !compares
            && !cx.has_partial_list()
            && let Some(to) = members.addr(with)
        {
            self.budget.spend(cx.now, self.catalog.owner_count());
            let compared = Some(self.catalog.digest());
            let theirs = Some(BTreeMap::new());
            self.open(cx, Session { compared, theirs, ..Session::new(to) });
        }
    }

    /// Asks for records that were announced. Whoever announced some probably has the others, too.
    fn fetch(&mut self, cx: &mut Context) {
        let is_asked = |owner| self.sessions.values().any(|s| s.has_asked(owner));
        let open: Vec<NodeId> = self.announced.keys().copied().filter(|o| !is_asked(*o)).collect();
        let Some(remote) = open.first().and_then(|o| self.announced.get(o)).copied() else {
            return;
        };
        let wanted = open.into_iter().map(|owner| (owner, false)).collect();
        if self.open(cx, Session { wanted, ..Session::new(remote) }) {
            self.announced.retain(|_, from| *from != remote);
        }
    }

    fn open(&mut self, cx: &mut Context, s: Session) -> bool {
        let opened = self.sessions.keys().filter(|id| !id.is_accepted()).count();
        if opened >= MAX_STREAMS || cx.is_busy() || !cx.is_running() {
            return false;
        }
        let id = cx.open(s.remote, Owner::Catalog, STALL);
        id.map(|id| self.sessions.insert(id, s)).is_some()
    }

    // ---- streams ----

    /// The first message on a stream that this node opened.
    pub(crate) fn greeting(&mut self, id: StreamId) -> Option<Message> {
        let s = self.sessions.get_mut(&id)?;
        if s.theirs.is_none() {
            return ask(&self.catalog, s);
        }
        Some(Message::Buckets(BoundedVec::truncated(self.catalog.buckets().buckets().to_vec())))
    }

    /// A member wants to compare or fetch records.
    pub(crate) fn on_hello(&mut self, cx: &mut Context, members: &Members, id: StreamId) {
        // Others may know this node before its join has ended.
        let is_joining = !self.catalog.is_synced() && members.is_empty();
        let is_unsure = is_joining || self.expects_records(cx.now);
        if let Some(s) = cx.streams.get_mut(&id) {
            s.owner = Owner::Catalog;
            self.sessions.insert(id, Session { is_unsure, ..Session::new(s.remote) });
        }
    }

    /// A message arrived. Returns whether the exchange is complete.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        m: Message,
    ) -> Result<bool, JoinError> {
        let Some(s) = self.sessions.get_mut(&id) else { return Err(JoinError::NotQuorate) };
        let limit = if id.is_accepted() { cx.config.tuning.stream_timeout } else { STALL };
        cx.timers.set(Timer::Stream(id), cx.now + limit);
        match m {
            Message::Buckets(theirs) if id.is_accepted() => {
                let bits = self.catalog.buckets().differing(&theirs);
                let here = self.catalog.tops().filter(|(owner, _)| is_set(&bits, bucket(*owner)));
                cx.say(id, &tops(bits, &here.collect::<Vec<_>>()));
            }
            Message::Tops(t) => self.on_tops(cx, members, id, &t),
            Message::WantRecords(all) => {
                for (owner, after) in all.iter() {
                    let records = self.catalog.tell(*owner, *after).into_iter();
                    cx.say(id, &records.map(Message::Records).collect::<Vec<_>>());
                }
            }
            Message::Records(r) => self.on_records(cx, members, id, r),
            Message::Done(()) if !id.is_accepted() => return Ok(true),
            Message::Done(()) => s.done = true,
            Message::Reject(_) => return Err(JoinError::Unavailable),
            _ => return Err(cx.malformed()),
        }
        Ok(self.proceed(cx, id))
    }

    /// The other side has these changes.
    fn on_tops(&mut self, cx: &mut Context, members: &Members, id: StreamId, t: &Tops) {
        let mut disputed = false;
        let is_full = cx.now < self.full_until && self.catalog.is_synced();
        let only_known = is_full || id.is_accepted() && self.is_loading();
        let Some(s) = self.sessions.get_mut(&id) else { return };
        for (owner, top) in t.items.iter() {
            let known = self.catalog.top(*owner);
            if *top > known && *owner == members.my_id() {
                self.catalog.learn(*owner, *top, false, Vec::new(), usize::MAX);
                disputed = true;
            } else if *top > known && is_kept(members, *owner) && !(only_known && known.number == 0)
            {
                s.wanted.insert(*owner, false);
            }
        }
        if let Some(theirs) = &mut s.theirs {
            theirs.extend(t.items.iter().copied());
        }
        if let Some(theirs) = s.theirs.take_if(|_| t.last) {
            let is_newer = |(owner, top): &(NodeId, Top)| {
                is_set(&t.bits, bucket(*owner)) && theirs.get(owner) < Some(top)
            };
            let newer: Vec<_> = self.catalog.tops().filter(is_newer).collect();
            if !newer.is_empty() {
                cx.say(id, &tops(t.bits, &newer));
            }
        }
        if disputed {
            self.publish(cx, members);
        }
    }

    fn on_records(&mut self, cx: &mut Context, members: &Members, id: StreamId, r: Records) {
        let Some(s) = self.sessions.get_mut(&id) else { return };
        let Some(mut parts) = s.asked.remove(&r.owner) else { return };
        let is_comparison = s.compared.is_some() || id.is_accepted();
        if r.more {
            parts.extend(r.entries.into_inner());
            if total_size(&parts) <= cx.config.limits.catalog_bytes {
                s.asked.insert(r.owner, parts);
            } else {
                cx.count(Counter::DropFull);
                self.drops += 1;
                self.back_off(cx, is_comparison);
            }
            return;
        }
        let (owner, top, whole) = (r.owner, r.top, r.whole);
        let was_synced = self.catalog.is_synced();
        match self.learn(cx, members, r, parts) {
            // Others may lack it, too. They know the rest of what this node has just learned.
            Learned::New if was_synced => {
                let entries = BoundedVec::default();
                announce(cx, Records { owner, top, whole: false, more: false, entries });
            }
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

    /// Asks for the next records. The opener says when it has all, and then the other side.
    fn proceed(&mut self, cx: &mut Context, id: StreamId) -> bool {
        let Some(s) = self.sessions.get_mut(&id) else { return false };
        if s.theirs.is_some() {
            return false;
        }
        while (s.asked.is_empty() || s.asked.len() <= BATCH && s.wanted.len() >= BATCH)
            && let Some(m) = ask(&self.catalog, s)
        {
            cx.say(id, &[m]);
        }
        if !s.asked.is_empty() || id.is_accepted() != s.done {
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
        if let Some(before) = s.compared.filter(|_| ok) {
            cx.count(Counter::CatalogSyncs);
            self.mark_synced(members);
            self.fruitless = (before == self.catalog.digest()).then_some(cx.now);
        } else if s.compared.is_some() && !self.catalog.is_synced() {
            let wait = CATCH_UP_AGAIN / 2 + cx.rng.part_of(CATCH_UP_AGAIN / 2);
            cx.timers.set(Timer::CatchUp, cx.now + wait);
        }
        self.fetch(cx);
    }
}

/// Spreads records by gossip.
fn announce(cx: &mut Context, r: Records) {
    cx.act(Action::SpreadRecords(r.owner, encode(&Message::Records(r))));
}

/// Asks for the next owners, if any are left.
fn ask(catalog: &Catalog, s: &mut Session) -> Option<Message> {
    let mut next = Vec::with_capacity(s.wanted.len().min(BATCH));
    for (owner, whole) in core::iter::from_fn(|| s.wanted.pop_first()).take(BATCH) {
        s.asked.insert(owner, Vec::new());
        next.push((owner, if whole { 0 } else { catalog.top(owner).number }));
    }
    (!next.is_empty()).then(|| Message::WantRecords(BoundedVec::truncated(next)))
}

/// Changes in as few messages as possible, at least one.
fn tops(bits: [u64; 4], all: &[(NodeId, Top)]) -> Vec<Message> {
    let message = |(items, last)| Message::Tops(Tops { bits, items, last });
    BoundedVec::parts_with_last(all).map(message).collect()
}

#[cfg(test)]
mod tests;
