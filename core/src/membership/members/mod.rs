//! The member list, and what is derived from it: who is alive, who holds a name, the digest.
//!
//! Invariant: the indexes, counts and digest are updated with every change of `all` and `me`, and
//! always equal what could be computed from those two fields.

mod learn;
mod list;
mod names;
mod own;
mod verify;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::net::SocketAddr;

pub(crate) use learn::{MemberChange, Verdict, differs};
pub(crate) use own::{Own, publish, publish_leave};

use self::list::{List, reserve_one};
use super::{context::Context, random::Random};
use crate::{
    digest::Digest,
    identity::{Name, NodeId, Version},
    record::{Pairs, Record, State, Statement},
    stats::Counter,
    time::Instant,
    wire::{MessageError, Packed, Sender, SharedClaims},
};

/// A known member.
#[derive(Debug)]
pub(crate) struct Member {
    /// The claim that currently holds for the member: its record and its state.
    pub(crate) claim: Arc<Packed>,
    /// When the member entered its current state.
    pub(crate) since: Instant,
    /// Whether this node has reached the member itself since the member became alive.
    pub(crate) verified: bool,
    /// The member's index in `Members::live` or `Members::missing`, if it is in one of them.
    position: u32,
}

impl Member {
    pub(crate) fn addr(&self) -> SocketAddr {
        self.claim.record.addr
    }

    pub(crate) fn state(&self) -> State {
        self.claim.state()
    }

    pub(crate) fn is_live(&self) -> bool {
        self.claim.is_live()
    }
}

/// Version and state of a member when it was removed from the list.
#[derive(Debug)]
struct Tombstone {
    /// The last claim about the member.
    claim: Arc<Packed>,
    since: Instant,
}

#[derive(Debug)]
pub(crate) struct Members {
    /// This node's claim about itself.
    me: Arc<Packed>,
    /// Whether this node's own claim is included in `digest`. It is once the node has finished
    /// starting.
    announced: bool,
    all: List<NodeId, Member>,
    /// Live members, in no particular order.
    live: Vec<NodeId>,
    /// Members that failed or were force-left. They may still be running, so this node tries to
    /// reconnect to them.
    missing: Vec<NodeId>,
    /// Number of failed members.
    failed: usize,
    /// Failed and left members, by the time at which they entered that state.
    gone: BTreeSet<(Instant, NodeId)>,
    /// Recently seen tags and metadata, so that members with equal ones share one allocation.
    pairs: BTreeSet<Pairs>,
    /// Members by the hash of their name.
    names: List<(u32, NodeId), ()>,
    /// Members that must answer a probe before a name conflict is reported.
    contested: BTreeSet<NodeId>,
    digest: Digest,
    bytes: usize,
    tombstones: BTreeMap<NodeId, Tombstone>,
    /// The tombstones ordered by age, so that the oldest can be dropped.
    tombstone_times: BTreeSet<(Instant, NodeId)>,
    revision: u64,
    /// Changed members that `Node::poll_member` has not returned yet.
    changed: BTreeSet<NodeId>,
    /// A cache of decoded claims that the nodes of one process share, to save memory in
    /// simulations.
    pub(super) shared: Option<Arc<dyn SharedClaims>>,
}

/// Maximum number of entries in `Members::pairs`, the cache for sharing equal tags and metadata.
const MAX_SHARED_PAIRS: usize = 4096;
/// A cluster with more live members than this is large: changes and failures are always under way.
const LARGE_CLUSTER: usize = 1000;
/// Acks can carry a coordinate from this protocol version on.
const PLACED_ACKS: u8 = 2;

/// The newest protocol version in both ranges.
pub(crate) fn common_version(a: (u8, u8), b: (u8, u8)) -> Option<u8> {
    let newest = a.1.min(b.1);
    (newest >= a.0.max(b.0)).then_some(newest)
}

/// Whether the claim says that its member has failed or was force-left, rather than having left by
/// itself.
fn is_missing(claim: &Packed) -> bool {
    match claim.statement {
        Statement::Failed { .. } => true,
        Statement::Left { by, .. } => by != claim.id(),
        Statement::Alive | Statement::Suspect { .. } => false,
    }
}

impl Members {
    pub(crate) fn new(me: Arc<Packed>) -> Self {
        Self {
            me,
            announced: false,
            all: List::new(),
            live: Vec::new(),
            missing: Vec::new(),
            failed: 0,
            names: List::new(),
            contested: BTreeSet::new(),
            digest: Digest::default(),
            bytes: 0,
            tombstones: BTreeMap::new(),
            tombstone_times: BTreeSet::new(),
            gone: BTreeSet::new(),
            pairs: BTreeSet::new(),
            revision: 1,
            changed: BTreeSet::new(),
            shared: None,
        }
    }

    /// This node's record.
    pub(crate) fn me(&self) -> &Arc<Record> {
        &self.me.record
    }

    /// This node's record as it is sent, with its proof.
    pub(crate) fn me_on_wire(&self) -> Record {
        Arc::unwrap_or_clone(self.me.on_wire().record)
    }

    pub(crate) fn my_id(&self) -> NodeId {
        self.me.id()
    }

    /// This node as the sender of a message.
    pub(crate) fn sender(&self) -> Sender {
        Sender { id: self.me.id(), version: self.me.version() }
    }

    /// This node's claim about itself.
    pub(crate) const fn my_claim(&self) -> &Arc<Packed> {
        &self.me
    }

    fn set_me(&mut self, me: Arc<Packed>) {
        if self.announced {
            self.digest.remove(self.me.fingerprint());
        }
        self.digest.add(me.fingerprint());
        self.me = me;
        self.announced = true;
        self.revision += 1;
    }

    /// The claim that currently holds for a member, or for this node.
    pub(crate) fn claim(&self, id: NodeId) -> Option<&Arc<Packed>> {
        if id == self.me.id() { Some(&self.me) } else { self.all.get(id).map(|m| &m.claim) }
    }

    /// Claims about all members and this node.
    pub(crate) fn claims(&self) -> impl Iterator<Item = &Arc<Packed>> {
        core::iter::once(&self.me).chain(self.all.values().map(|m| &m.claim))
    }

    /// Decodes a claim. Gossip mostly repeats known claims, so the stored one is returned if it has
    /// the same bytes.
    pub(crate) fn decode(&mut self, body: &[u8]) -> Result<Arc<Packed>, MessageError> {
        if let Some(shared) = &self.shared {
            return shared.decode(body);
        }
        let known = Packed::peek_id(body).and_then(|id| self.claim(id));
        if let Some(known) = known.filter(|c| c.body() == body) {
            return Ok(Arc::clone(known));
        }
        let mut claim = Packed::decode(body)?;
        if self.pairs.len() > MAX_SHARED_PAIRS.min(2 * self.all.len()) {
            self.pairs.clear();
        }
        for pairs in claim.pairs_mut().into_iter().flatten() {
            match self.pairs.get(pairs) {
                Some(same) => *pairs = same.clone(),
                None => drop(self.pairs.insert(pairs.clone())),
            }
        }
        Ok(claim)
    }

    /// Failed and left members, beginning with the one that has been so for longest.
    pub(crate) fn gone(&self) -> impl Iterator<Item = &Member> {
        self.gone.iter().filter_map(|(_, id)| self.get(*id))
    }

    /// A member other than this node.
    pub(crate) fn get(&self, id: NodeId) -> Option<&Member> {
        self.all.get(id)
    }

    pub(crate) fn addr(&self, id: NodeId) -> Option<SocketAddr> {
        self.get(id).map(Member::addr)
    }

    pub(crate) fn is_live(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(Member::is_live)
    }

    /// Whether `id` is a live member that is not suspected.
    pub(crate) fn is_alive(&self, id: NodeId) -> bool {
        self.get(id).is_some_and(|m| m.state() == State::Alive)
    }

    /// Whether `id` is a live member with this address.
    pub(crate) fn is_at(&self, id: NodeId, addr: SocketAddr) -> bool {
        self.get(id).is_some_and(|m| m.is_live() && m.addr() == addr)
    }

    /// The newest protocol version that a member and this node both speak.
    pub(crate) fn version_with(&self, cx: &Context, id: NodeId) -> Option<u8> {
        common_version(cx.config.tuning.protocol, self.get(id)?.claim.record.protocol)
    }

    /// Whether the sender of a ping understands acks with a coordinate. `false` if it has restarted
    /// since its known record, because it may now run an older release.
    pub(crate) fn takes_placed_acks(&self, cx: &Context, s: Sender) -> bool {
        let known = self.get(s.id).map(|m| m.claim.version().generation);
        known == Some(s.version.generation) && self.version_with(cx, s.id) >= Some(PLACED_ACKS)
    }

    /// All members except this node, sorted by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.all.values()
    }

    /// Whether this node knows no other member, in any state.
    pub(crate) fn is_empty(&self) -> bool {
        self.all.len() == 0
    }

    /// IDs of the live members except this node.
    pub(crate) fn live_ids(&self) -> &[NodeId] {
        &self.live
    }

    /// Number of live members, this node included.
    pub(crate) fn live_count(&self) -> usize {
        self.live.len() + 1
    }

    /// Whether the cluster has more than [`LARGE_CLUSTER`] live members.
    pub(crate) fn is_large(&self) -> bool {
        self.live_count() > LARGE_CLUSTER
    }

    pub(crate) const fn failed_count(&self) -> usize {
        self.failed
    }

    /// Number of members that failed, or were removed by an operator.
    pub(crate) fn missing_count(&self) -> usize {
        self.missing.len()
    }

    /// Members with this name in any state, except this node. Letter case does not matter.
    pub(crate) fn named<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = &'a Member> {
        let similar = self.with_name_hash(name.caseless_hash());
        similar.filter_map(|id| self.get(id)).filter(|m| m.claim.record.name.eq_ignore_case(name))
    }

    fn with_name_hash(&self, hash: u32) -> impl Iterator<Item = NodeId> {
        self.names.with_head(hash).map(|(_, id)| id)
    }

    /// Digest of all members, this node included.
    pub(crate) const fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Encoded size of the other members' entries, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// A counter that rises with every change of the member list.
    pub(crate) const fn revision(&self) -> u64 {
        self.revision
    }

    /// Marks a member as changed, so that `Node::poll_member` returns it.
    pub(crate) fn touch(&mut self, id: NodeId) {
        self.revision += 1;
        self.changed.insert(id);
    }

    /// The next member that has changed, appeared or gone since the driver was told of it.
    pub(crate) fn next_change(&mut self) -> Option<NodeId> {
        self.changed.pop_first()
    }

    /// Version and state of a member when it was removed from the list.
    pub(crate) fn tombstone(&self, id: NodeId) -> Option<(Version, State)> {
        self.tombstones.get(&id).map(|t| t.claim.rank())
    }

    /// The last claim about a removed member.
    pub(crate) fn last_claim(&self, id: NodeId) -> Option<&Arc<Packed>> {
        self.tombstones.get(&id).map(|t| &t.claim)
    }

    /// The last claims about all removed members.
    pub(crate) fn tombstones(&self) -> impl Iterator<Item = &Arc<Packed>> {
        self.tombstones.values().map(|t| &t.claim)
    }

    // ---- choosing members ----

    /// Up to `k` random live members that match `want`.
    pub(crate) fn random_live(
        &self,
        rng: &mut Random,
        k: usize,
        want: impl Fn(&Member) -> bool,
    ) -> Vec<NodeId> {
        rng.pick(&self.live, k, |id| self.get(*id).is_some_and(&want))
    }

    /// A random member that failed or was removed by an operator, if it matches `want`.
    pub(crate) fn random_missing(
        &self,
        rng: &mut Random,
        want: impl Fn(&Member) -> bool,
    ) -> Option<NodeId> {
        rng.pick(&self.missing, 1, |id| self.get(*id).is_some_and(&want)).pop()
    }

    /// The live members in the order of their IDs, starting after `id` and wrapping around.
    pub(crate) fn followers(&self, id: NodeId) -> impl Iterator<Item = NodeId> {
        self.all.ring(id).filter(|(_, m)| m.is_live()).map(|(id, _)| *id)
    }

    // ---- changing the list ----

    /// Makes `claim` its member's entry in the list, and returns the previous entry.
    fn put(&mut self, claim: &Arc<Packed>, now: Instant) -> Option<Arc<Packed>> {
        let id = claim.id();
        let before = self.all.get(id).map(|m| Arc::clone(&m.claim));
        let was_live = before.as_ref().is_some_and(|b| b.is_live());
        self.unlist(id, claim.is_live());
        self.digest.add(claim.fingerprint());
        self.failed += usize::from(claim.state() == State::Failed);
        self.bytes += claim.message().len();
        self.names.get_or_insert((claim.name_hash(), id), || ());
        let moved = before.as_ref().is_none_or(|b| b.record.addr != claim.record.addr);
        let m = self.all.get_or_insert(id, || Member {
            claim: Arc::clone(claim),
            since: now,
            verified: false,
            position: 0,
        });
        let becomes_live = claim.is_live() && !was_live;
        if becomes_live || is_missing(claim) {
            let list = if claim.is_live() { &mut self.live } else { &mut self.missing };
            m.position = list.len() as u32;
            reserve_one(list);
            list.push(id);
        }
        if m.state() != claim.state() {
            m.since = now;
        }
        m.verified &= was_live && claim.is_live() && !moved;
        m.claim = Arc::clone(claim);
        if !claim.is_live() {
            self.gone.insert((m.since, id));
        }
        if let Some(tombstone) = self.tombstones.remove(&id) {
            self.tombstone_times.remove(&(tombstone.since, id));
        }
        self.touch(id);
        before
    }

    /// Takes a member's current claim out of the indexes, counts and digest, before the claim is
    /// replaced or removed.
    fn unlist(&mut self, id: NodeId, stays_live: bool) {
        let Some(m) = self.all.get(id) else { return };
        self.digest.remove(m.claim.fingerprint());
        self.names.remove((m.claim.name_hash(), id));
        self.failed -= usize::from(m.state() == State::Failed);
        self.bytes -= m.claim.message().len();
        self.gone.remove(&(m.since, id));
        let stops_being_live = m.is_live() && !stays_live;
        if stops_being_live || is_missing(&m.claim) {
            let list = if m.is_live() { &mut self.live } else { &mut self.missing };
            let position = m.position;
            debug_assert_eq!(list[position as usize], id);
            list.swap_remove(position as usize);
            if let Some(moved) = list.get(position as usize).and_then(|id| self.all.get_mut(*id)) {
                moved.position = position;
            }
        }
    }

    /// Removes a member and returns the last claim about it. Its version is remembered, so that old
    /// claims do not bring it back.
    pub(crate) fn remove(&mut self, cx: &mut Context, id: NodeId) -> Option<Arc<Packed>> {
        self.unlist(id, false);
        let claim = self.all.remove(id)?.claim;
        self.contested.remove(&id);
        self.tombstones.insert(id, Tombstone { claim: Arc::clone(&claim), since: cx.now });
        self.tombstone_times.insert((cx.now, id));
        if self.tombstones.len() > cx.config.limits.tombstones
            && let Some((_, oldest)) = self.tombstone_times.pop_first()
        {
            self.tombstones.remove(&oldest);
            cx.count(Counter::TombstonesDropped);
        }
        self.touch(id);
        Some(claim)
    }
}

#[cfg(test)]
mod tests;
