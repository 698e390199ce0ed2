//! Builds and publishes the view, the snapshot of members and catalog that DNS and HTTP read, after
//! each change in the gossip node.
//!
//! This is also where the index increases and blocking queries are woken: each change of a member,
//! service or check is translated to the topics ([`crate::catalog::changes`]) whose answers it
//! changes. Suspicions, new versions and the bootstrap quorum change the view, but no topic.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_catalog::{
    lead::LEAD,
    topics::{Topic, Touched, first_index, next_index},
    view::{
        ALL_DATACENTERS, BulkLoad, Member, MembersVersion, Replaced, Status, UNKNOWN_AGE, View,
        shared::{News, Shared, host_id},
    },
};
use quorate_core::{
    Coordinate, Instant, Label, LocalState, Node, NodeId, Record, Role, Standing, State,
    catalog::{PackedRecords, RecordChange, RecordKind, is_shared},
};

use super::meta::Meta;
use crate::{
    catalog::published::Published,
    pool::driver::restarts::{Restarts, stopping},
    rpc::keys::Keys,
};

/// Shortest time between two wake-ups of blocking queries for network coordinates, as in Consul.
/// Coordinates change with almost every probe.
const COORDINATE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of catalog records moved from the gossip node into the view in one step. Moving
/// all of a large catalog at once would double its memory use.
const RECORD_BATCH: usize = 16_384;
/// Number of catalog records in one step of [`Publisher::prepare`].
const RECORDS_PER_STEP: usize = 256;
/// Maximum number of such steps for one view, so that endless changes cannot keep it from readers.
const MAX_STEPS: usize = 256;

/// If this many members change at once before the first sync, a long member list is arriving.
const MANY_MEMBERS: usize = 128;
/// Waking the queries for this many services costs about as much as finding those of one member.
const SERVICES_PER_MEMBER: usize = 16;

/// A large catalog decodes its services and nodes on demand. The decoded form is freed after one to
/// two such periods without a read.
const UNPACKED_IDLE_TIME: Duration = Duration::from_secs(300);

/// The tag with a server's role in the WAN pool: its port, `bootstrap_expect` and `bootstrap`.
pub const SERVER_TAG: &str = "server";

/// Gives a member of the WAN pool the server role from its [`SERVER_TAG`].
fn show_server(m: &mut Member) {
    let role = m.record.tags.get(SERVER_TAG).and_then(|text| {
        let mut parts = text.split(' ');
        let port = parts.next()?.parse().ok()?;
        let expect = parts.next()?.parse().ok()?;
        Some(Role::Server { port, expect, bootstrap: parts.next()?.parse().ok()? })
    });
    if let Some(role) = role {
        m.record = Arc::new(Record { role, ..Record::clone(&m.record) });
    }
}

/// The changed members (`None` if removed). For a failed member, `Standing` says how sure this
/// agent is that the member is really down, which decides whether lookups still return its
/// services.
type Changed = BTreeMap<NodeId, (Option<Member>, Standing)>;

/// Turns the gossip node's state into views: the snapshots of members and catalog that DNS and HTTP
/// read.
#[derive(Debug)]
pub struct Publisher {
    view: View,
    /// What each call of [`Self::prepare`] has changed in `view` since that was last published.
    prepared: Vec<Touched>,
    /// The value of the gossip node's change counter when `view` was last updated.
    revision: Option<u64>,
    /// The members that this agent cannot reach directly over UDP.
    degraded: BTreeSet<NodeId>,
    /// The origin of the node's clock, as time since 1970.
    origin: Duration,
    /// The time of the latest call of [`Self::publish`], since 1970.
    unix_time: Duration,
    /// This agent's coordinate at the last change of [`Topic::Coordinates`], and its time.
    coordinate: (Coordinate, Instant),
    shared: Shared,
    meta: Meta,
    restarts: Restarts,
    /// Whether the warning that this agent is cut off has been logged for the current outage.
    was_cut_off: bool,
    /// Whether the last published view has named a Raft leader.
    has_leader: bool,
    /// The version of the member list when the Raft voters were last passed to the gossip node.
    voters_from: Option<MembersVersion>,
    published: Published,
    /// Shares the node's current gossip keys with the RPC connections.
    keys: Keys,
    replaced: Replaced,
    /// When the decoded form of unused services was last freed, see `UNPACKED_IDLE_TIME`.
    released: Instant,
}

impl Publisher {
    /// Creates a publisher, and immediately publishes the first snapshot of the node's state.
    /// `origin` is the time from 1970 to the zero of the node's clock. The indexes of blocking
    /// queries are derived from the time, so they do not fall at a restart, and show when a change
    /// happened.
    pub fn new(node: &mut Node, label: Label, origin: Duration) -> Self {
        Self::with_keys(node, label, origin, Keys::default())
    }

    /// Like [`Publisher::new`], and keeps `keys` equal to the node's gossip keys, for RPC.
    pub fn with_keys(node: &mut Node, label: Label, origin: Duration, keys: Keys) -> Self {
        let id = node.local().record.id;
        let empty = View::new(first_index(id, origin), id, label, Vec::new());
        keys.set(node.keyring());
        let mut publisher = Self {
            published: empty.clone().into(),
            view: empty,
            prepared: Vec::new(),
            origin,
            unix_time: origin,
            revision: None,
            degraded: BTreeSet::new(),
            coordinate: (node.coordinate(), Instant::ZERO),
            shared: Shared::default(),
            meta: Meta::default(),
            restarts: Restarts::default(),
            was_cut_off: false,
            has_leader: false,
            voters_from: None,
            keys,
            replaced: Replaced::default(),
            released: Instant::ZERO,
        };
        publisher.take_packed(node);
        while publisher.update(node, Instant::ZERO).is_some() {}
        if !publisher.is_wan() {
            let has_services = |owner| publisher.view.services.has_node(owner);
            let others = node.catalog().owners().filter(|owner| *owner != id && !is_shared(*owner));
            node.judge_view(others.filter(|owner| has_services(*owner)).collect());
            publisher.follow_trust(node, Instant::ZERO);
        }
        // Publish afresh, so that the state loaded at startup does not count as changes.
        publisher.published = publisher.view.clone().into();
        publisher
    }

    /// The shared state through which other tasks read the catalog and wait for its changes.
    pub const fn published(&self) -> &Published {
        &self.published
    }

    /// Whether this publisher belongs to the WAN pool.
    fn is_wan(&self) -> bool {
        self.view.label.as_str() == ALL_DATACENTERS
    }

    /// The name of the local datacenter if this is the WAN pool, and `None` for the LAN pool.
    pub fn pool(&self) -> Option<&str> {
        if !self.is_wan() {
            return None;
        }
        self.view.local().map(|m| self.view.datacenter(m))
    }

    /// Whether shared catalog records, such as external nodes, have changed since the last call.
    pub(crate) fn take_shared_news(&mut self) -> bool {
        let has_news = std::mem::take(&mut self.shared.has_news);
        self.published.changes.jobs().note(has_news);
        has_news
    }

    /// Applies some changed records to the next view, without publishing it. Returns whether to
    /// call this again before [`Self::publish`]. A large change thus becomes many short steps,
    /// between which the driver answers probes, and readers still see all of it or nothing.
    pub(super) fn prepare(&mut self, node: &mut Node, now: Instant) -> bool {
        // Before the first sync, `publish` loads records in bulk.
        if !self.view.is_synced || self.prepared.len() >= MAX_STEPS {
            return false;
        }
        let records =
            Vec::from_iter(std::iter::from_fn(|| node.poll_record()).take(RECORDS_PER_STEP));
        if records.is_empty() {
            return false;
        }
        let may_have_more = records.len() == RECORDS_PER_STEP;
        self.unix_time = self.origin + now.since(Instant::ZERO);
        let touched = self.apply(records, node, now);
        self.prepared.push(touched.unwrap_or_default());
        may_have_more
    }

    /// Whether [`Self::prepare`] has begun a view that is not published yet.
    pub(super) const fn is_preparing(&self) -> bool {
        !self.prepared.is_empty()
    }

    /// Brings the view up to date with the gossip node, and wakes the affected blocking queries.
    pub fn publish(&mut self, node: &mut Node, now: Instant) {
        self.unix_time = self.origin + now.since(Instant::ZERO);
        self.keys.set(node.keyring());
        let (coordinate, at) = self.coordinate;
        if node.coordinate() != coordinate && now >= at + COORDINATE_INTERVAL {
            self.coordinate = (node.coordinate(), now);
            self.view.index = next_index(self.view.index, self.unix_time);
            let touched = Touched(vec![(Topic::Coordinates, true)]);
            self.published.changes.publish(self.view.index, touched);
        }
        // Load catalog records in bulk only before the first sync with another agent. Afterwards
        // they are applied one by one, so that the change history records each.
        let was_synced = self.view.is_synced;
        let mut all = if was_synced { None } else { self.take_packed(node) };
        if now >= self.released + UNPACKED_IDLE_TIME {
            self.released = now;
            if self.view.services.release_idle() {
                all.get_or_insert_default();
            }
        }
        for touched in self.prepared.drain(..) {
            all.get_or_insert_default().extend(touched);
        }
        while let Some(touched) = self.update(node, now) {
            all.get_or_insert_with(Touched::default).extend(touched);
        }
        if let Some(touched) = self.follow_trust(node, now) {
            all.get_or_insert_default().extend(touched);
        }
        if self.view.set_catalog_digest(self.catalog_digest(node)) {
            all.get_or_insert_default();
        }
        if let Some(touched) = all {
            self.announce(touched);
            // A new leader changes no topic, but the replica of the ACLs waits for one.
            let has_leader = self.view.lead().is_some();
            if std::mem::replace(&mut self.has_leader, has_leader) != has_leader {
                self.published.changes.wake(&Topic::acls());
            }
            // Nor does the end of the first sync, for which new local services wait.
            if self.view.is_synced && !was_synced {
                self.published.changes.wake(&Topic::Members);
            }
        }
    }

    /// Passes the Raft voters to the gossip node, and copies into the view whether the node
    /// suspects that its knowledge is stale, as when it is cut off. Returns the topics that have
    /// changed, or `None` if the view is up to date.
    fn follow_trust(&mut self, node: &mut Node, now: Instant) -> Option<Touched> {
        if self.voters_from != Some(self.view.members_version()) {
            self.voters_from = Some(self.view.members_version());
            node.set_voters(self.view.voters());
        }
        let is_cut_off = self.view.count(Status::Alive) == 1
            && self.view.count(Status::Failed) > 0
            && node.in_doubt_since().is_some();
        let was_cut_off = std::mem::replace(&mut self.was_cut_off, is_cut_off);
        if is_cut_off && !was_cut_off {
            tracing::warn!(
                "no other member answers: this agent is probably cut off; their services stay in \
                 DNS until it hears from one"
            );
        }
        let doubt = node.in_doubt_since().map(|since| match node.has_seen_cluster() {
            true => Duration::from_secs(now.since(since).as_secs() + 1),
            false => UNKNOWN_AGE,
        });
        if node.knowledge() == self.view.knowledge() && doubt == self.view.doubt() {
            return None;
        }
        let explanation = self.view.explain_doubt();
        self.view.set_trust(node.knowledge(), doubt);
        let mut touched = Touched::default();
        if self.view.explain_doubt() != explanation {
            match self.view.explain_doubt() {
                Some(why) => tracing::warn!("this agent is in doubt: {why}"),
                None => tracing::info!("this agent trusts its view of the cluster again"),
            }
            self.view.index = next_index(self.view.index, self.unix_time);
            touched.change(Topic::AllInstances);
        }
        Some(touched)
    }

    /// A hash of the published catalog records, for comparing the catalogs of agents. It is taken
    /// from the gossip node. While that has unpublished records, the hash would be wrong, so the
    /// view's index is mixed in to make it match no other agent's.
    fn catalog_digest(&self, node: &Node) -> u64 {
        let differs = node.catalog().has_unpublished() || node.is_comparing();
        node.catalog().visible_digest().wrapping_add(if differs { self.view.index } else { 0 })
    }

    /// Loads a large catalog, from disk or from the first sync, into the view in its compact
    /// encoding. Returns the blocking-query topics that have changed, or `None` if nothing was
    /// loaded.
    fn take_packed(&mut self, node: &mut Node) -> Option<Touched> {
        let next = next_index(self.view.index, self.unix_time);
        let mut touched = None::<Touched>;
        let mut bulk = BulkLoad::default();
        node.poll_packed_records(|id, name, records| {
            if self.shared.concerns(id)
                || self.view.services.has_node(id)
                || !bulk.add(id, records, next)
            {
                return false;
            }
            let touched = touched.get_or_insert_default();
            if let Some(name) = name {
                touched.change(Topic::node(name.as_str()));
                touched.change(Topic::node_checks(name.as_str()));
            }
            true
        });
        bulk.finish(&mut self.view.services, touched.as_mut()?);
        self.view.index = next;
        touched
    }

    /// Gives the view to readers, and wakes the blocking queries for the `touched` topics.
    fn announce(&self, touched: Touched) {
        let view = Arc::new(self.view.clone());
        if touched.is_empty() {
            return self.published.view.store(view);
        }
        // Freeing the replaced view can take long, so that happens outside of the lock.
        let swap = || self.published.view.swap(view);
        drop(self.published.changes.publish_with(self.view.index, touched, swap));
    }

    /// Applies the gossip node's member changes, and up to [`RECORD_BATCH`] catalog changes, to the
    /// view. Returns the topics that have changed, or `None` if the view is up to date.
    fn update(&mut self, node: &mut Node, now: Instant) -> Option<Touched> {
        let records: Vec<RecordChange> =
            std::iter::from_fn(|| node.poll_record()).take(RECORD_BATCH).collect();
        self.apply(records, node, now)
    }

    /// Like [`Self::update`], with catalog changes that were already taken from the node.
    fn apply(
        &mut self,
        records: Vec<RecordChange>,
        node: &mut Node,
        now: Instant,
    ) -> Option<Touched> {
        let (mut records, news) = self.shared.take(records, node.catalog());
        let is_synced = node.catalog().is_synced();
        let mut is_news = std::mem::replace(&mut self.view.is_synced, is_synced) != is_synced;
        for r in records.extract_if(.., |r| r.key.kind == LEAD) {
            self.view.set_lead_record(r.owner, r.body.as_ref().map(|body| &body[..]));
            is_news = true;
        }
        let mut changed = self.meta.take(&mut records);
        changed.extend(std::iter::from_fn(|| node.poll_member()));
        let stopping = records.iter().filter(|r| r.key.kind == RecordKind::STOPPING);
        changed.extend(stopping.map(|r| r.owner));
        if self.revision.replace(node.revision()) != Some(node.revision()) {
            is_news = true;
            let degraded = node.degraded().collect();
            changed.extend(self.degraded.symmetric_difference(&degraded));
            changed.insert(node.local().record.id);
            self.degraded = degraded;
            if self.view.bootstrap() != node.bootstrap() {
                self.view.set_bootstrap(node.bootstrap().clone());
            }
        }
        self.view.is_enforced = node.is_enforcing();
        self.view.room = node.catalog_room();
        self.view.tag_quota = node.tag_quota();
        self.view.removals = self.shared.removals.clone();
        self.view.tags = self.shared.tags.clone();
        self.view.temporary = self.shared.temporary.clone();
        self.view.coordinates = self.shared.coordinates.clone();
        let members = self.look(node, now, changed);
        let is_same = !is_news
            && !news.coordinates
            && records.is_empty()
            && news.nodes.is_empty()
            && members.is_empty();
        if is_same {
            return None;
        }
        Some(self.merge(members, records, news, |id| node.catalog().packed(id)))
    }

    /// Reads the state of the `changed` members from the gossip node. Also includes members that
    /// said they were stopping without leaving and have not come back in time, because the grace
    /// period for their services ends.
    fn look(&mut self, node: &Node, now: Instant, mut changed: BTreeSet<NodeId>) -> Changed {
        changed.extend(std::iter::from_fn(|| self.restarts.pop_overdue(now)));
        let has_announced =
            |id| stopping().is_ok_and(|key| node.catalog().find(id, &key).is_some());
        let mut members = Changed::new();
        for id in changed {
            let mut member = self.member(node, id);
            let mut standing = node.standing(id);
            if let Some(failed) = member.as_mut().filter(|m| m.status == Status::Failed) {
                if self.restarts.note_failed(now, id, has_announced(id)) {
                    standing = Standing::Pending;
                }
                failed.is_spared = standing == Standing::Pending;
            } else {
                self.restarts.forget(id);
            }
            members.insert(id, (member, standing));
        }
        members
    }

    /// Builds a member's entry for the view from the gossip node's state.
    fn member(&self, node: &Node, id: NodeId) -> Option<Member> {
        let local = node.local();
        let mut member = if id == local.record.id {
            let status = match local.state {
                LocalState::Starting | LocalState::Running => Status::Alive,
                LocalState::Leaving => Status::Leaving,
                LocalState::Left => Status::Left,
            };
            Member::new(local.record, status)
        } else {
            let m = node.member(id)?;
            let status = match m.state {
                State::Alive | State::Suspect => Status::Alive,
                State::Failed => Status::Failed,
                State::Left => Status::Left,
            };
            let suspect = m.state == State::Suspect;
            let verified = m.verified;
            let is_degraded = self.degraded.contains(&id);
            let failed_by = m.failed_by;
            let member = Member::new(m.record, status);
            Member { suspect, verified, is_degraded, failed_by, ..member }
        };
        self.meta.complete(&mut member);
        if self.is_wan() {
            show_server(&mut member);
        }
        Some(member)
    }

    /// Applies changed members and catalog records to the view. Returns the topics whose blocking
    /// queries must be woken.
    fn merge<'a>(
        &mut self,
        members: Changed,
        mut records: Vec<RecordChange>,
        mut news: News,
        packed: impl Fn(NodeId) -> Option<&'a PackedRecords>,
    ) -> Touched {
        let next = next_index(self.view.index, self.unix_time);
        let mut touched = Touched::default();
        if news.requests {
            touched.change(Topic::Removals);
        }
        if news.coordinates {
            touched.change(Topic::Coordinates);
        }
        for changed in &mut records {
            let owner = self.view.member(changed.owner);
            self.replaced.take(changed, owner);
        }
        let history = Arc::clone(&self.published.history);
        let history = history.at(self.unix_time, self.view.is_synced);
        let mut history = history.map(|history| (history, self.view.clone()));
        if let Some((history, before)) = &mut history {
            // Take the services out of the old view, so that they are dropped here. They are
            // copy-on-write, so keeping that reference would make the updates below copy them.
            history.records(&std::mem::take(&mut before.services), &records);
        }
        // A restarted agent meets the owners of its whole catalog. It wakes the queries for all
        // services at once, and sets the services aside, so that no member's records are unpacked.
        let has_touched_all = !self.view.is_synced
            && members.len() >= MANY_MEMBERS
            && self.view.services.touch_all(SERVICES_PER_MEMBER * members.len(), &mut touched);
        let set_aside = has_touched_all.then(|| std::mem::take(&mut self.view.services));
        records.extend(self.merge_members(members, next, &mut news, &mut touched));
        if let Some(services) = set_aside {
            self.view.services = services;
        }
        for id in &news.nodes {
            self.merge_external_node(*id, next, &mut touched);
        }
        if self.view.silent_count() > 0 && !records.is_empty() {
            // Wake all check queries: whether an unreachable member's instances are served as a
            // last resort depends on which other instances exist.
            touched.change(Topic::Checks);
        }
        let mut services = std::mem::take(&mut self.view.services);
        let name = |id| self.view.by_id(id).map(|m| m.record.name.to_string());
        services.apply_packed(records, next, name, packed, &mut touched);
        self.view.services = services;
        if !touched.is_empty() {
            self.view.index = next;
        }
        if let Some((history, before)) = &mut history {
            for id in news.nodes {
                history.node(id, before.by_id(id), self.view.by_id(id));
            }
            let leader = self.view.lead().and_then(|(id, _)| self.view.by_id(id));
            if let Some(leader) = leader {
                history.leader(leader.record.name.as_str());
            }
        }
        touched
    }

    /// Applies changed members to the view, and returns the resulting changes to the servers'
    /// `consul` service. A member hides an external node of the same name, so such nodes are added
    /// to `news` for the caller to update.
    fn merge_members(
        &mut self,
        members: Changed,
        next: u64,
        news: &mut News,
        touched: &mut Touched,
    ) -> Vec<RecordChange> {
        let mut offers = Vec::new();
        for (id, (now, standing)) in members {
            if standing != self.view.standing(id) {
                self.change_standing(id, standing, touched);
            }
            let before = self.view.member(id).cloned();
            let (now, is_changed) = match (&before, now) {
                (None, None) => continue,
                (Some(gone), None) => {
                    touched.change(Topic::Members);
                    self.forget(gone, touched);
                    (None, true)
                }
                (before, Some(now)) => {
                    let (now, is_changed) = self.compare(before.as_ref(), now, next, touched);
                    if is_changed {
                        touched.change(Topic::Members);
                    }
                    (Some(now), is_changed)
                }
            };
            let generation = |m: &Member| m.record.version.generation;
            if is_changed || before.as_ref().map(generation) != now.as_ref().map(generation) {
                news.nodes.insert(id);
            }
            if is_changed {
                let states = || before.iter().chain(&now);
                if states().any(|m| m.record.role.is_server()) || self.replaced.has(id) {
                    offers.extend(self.replaced.offer(id, now.as_ref()));
                }
                let external = states().filter_map(|m| host_id(m.record.name.as_str()));
                news.nodes.extend(external.filter(|id| self.shared.nodes.contains_key(id)));
            }
            self.view.set_member(id, now);
        }
        offers
    }

    /// Records how sure this agent is that a failed member is really down. Blocking queries are
    /// woken only if some member is [`Standing::Silent`]: unreachable but perhaps still running, so
    /// that lookups return its instances when no others are healthy.
    fn change_standing(&mut self, id: NodeId, standing: Standing, touched: &mut Touched) {
        if self.view.silent_count() > 0 || standing == Standing::Silent {
            touched.change(Topic::Checks);
            self.view.services.touch(id, false, touched);
            if let Some(member) = self.view.member(id) {
                touched.change(Topic::node_checks(member.record.name.as_str()));
            }
        }
        self.view.set_standing(id, standing);
    }

    /// Updates an external node in the view. It is hidden while a member has the same name.
    fn merge_external_node(&mut self, id: NodeId, next: u64, touched: &mut Touched) {
        let is_taken = |m: &&Member| {
            let member = self.view.member_by_name(m.record.name.as_str());
            member.is_some_and(|m| m.status != Status::Left)
        };
        let now = self.shared.nodes.get(&id).filter(|m| !is_taken(m)).cloned();
        let before = self.view.hosts.get(id).cloned();
        let now = now.map(|now| self.compare(before.as_ref(), now, next, touched).0);
        if let (Some(gone), None) = (&before, &now) {
            self.forget(gone, touched);
        }
        self.view.hosts.set(id, now);
    }

    /// Compares a node's new state `now` with `before`. Returns `now` with the indexes of its
    /// changed parts set to `next`, and whether API clients can see a difference.
    fn compare(
        &self,
        before: Option<&Member>,
        now: Member,
        next: u64,
        touched: &mut Touched,
    ) -> (Member, bool) {
        let same =
            |b: &Member| (b.status, b.is_spared) == (now.status, now.is_spared) && alike(b, &now);
        let is_same = before.is_some_and(same);
        let (entry, check) =
            if is_same { (false, false) } else { self.touch(before, &now, touched) };
        let index = |is_new: bool, old: fn(&Member) -> u64| match before {
            Some(before) if !is_new => old(before),
            _ => next,
        };
        let is_other = before.is_none_or(|b| b.status != now.status);
        let status_index = index(is_other, |m| m.status_index);
        let create_index = index(false, |m| m.create_index);
        // A member that has left has no catalog entry, but its changes show in the member list.
        let is_modified = entry || !is_same && now.status == Status::Left;
        let modify_index = index(is_modified, |m| m.modify_index);
        let check_index = index(check, |m| m.check_index);
        (Member { create_index, modify_index, check_index, status_index, ..now }, !is_same)
    }

    /// Adds a removed node to `touched`, so that the blocking queries about it are woken and the
    /// indexes kept for its name are dropped.
    fn forget(&self, gone: &Member, touched: &mut Touched) {
        self.touch(Some(gone), &Member { status: Status::Left, ..gone.clone() }, touched);
        touched.forget(Topic::node(gone.record.name.as_str()));
        touched.forget(Topic::node_checks(gone.record.name.as_str()));
    }

    /// Adds to `touched` the blocking-query topics whose answers differ between two states of a
    /// member. Returns whether its entry in the catalog has changed, and whether its health has.
    fn touch(&self, before: Option<&Member>, now: &Member, touched: &mut Touched) -> (bool, bool) {
        let listed = |m: &Member| m.status != Status::Left;
        let before = before.filter(|m| listed(m));
        let appears = before.is_some() != listed(now);
        let (entry, check) = match before {
            Some(before) if listed(now) => {
                (!alike(before, now), before.is_passing() != now.is_passing())
            }
            _ => (appears, appears),
        };
        let names = [Some(now), before.filter(|b| b.record.name != now.record.name)];
        for name in names.into_iter().flatten().map(|m| m.record.name.as_str()) {
            if entry {
                touched.change(Topic::node(name));
            }
            if check {
                touched.change(Topic::node_checks(name));
            }
        }
        if entry {
            touched.change(Topic::Nodes);
        }
        if check {
            touched.change(Topic::Checks);
        }
        if entry || check {
            self.view.services.touch(now.record.id, entry, touched);
        }
        (entry, check)
    }
}

/// Whether readers see no difference between two states of a node, apart from its health. The
/// version of its record is not visible.
fn alike(a: &Member, b: &Member) -> bool {
    let is_same = a.external == b.external;
    let a = &a.record;
    let b = &b.record;
    is_same
        && a.name == b.name
        && a.addr == b.addr
        && a.role == b.role
        && a.protocol == b.protocol
        && a.tags == b.tags
        && a.meta == b.meta
}

#[cfg(test)]
mod tests;
