//! Publishes changes of this agent's own catalog records: numbers them, and limits their rate.
//!
//! Change numbers start from a multiple of the node's generation, a restart counter that is on disk
//! before the node sends anything. So no number is used twice. An agent publishes a short burst of
//! changes without delay, and further ones at a rate that depends on the size of the cluster.
//! Changes that had to wait are published together.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use super::{
    Catalog, Grant, MAX_GRANTS, OWN_RECORDS, RESERVED_RECORDS, Records, TooManyRecords, Top,
    key::{Body, RecordKey, RecordKind},
    proofs::{MAX_UNCHECKED_NUMBER, Proof, Settings},
    quota,
    replica::Replica,
    set::Entry,
    signature::{self, Chunks, Content},
};
use crate::{bounded::BoundedVec, identity::NodeId, signed::Reason, time::Instant};

/// How many catalog updates an agent may gossip in a row before the rate limit delays the next one.
const BURST: u32 = 32;
/// Shortest and longest time between two catalog updates of this agent once `BURST` is used up.
/// Within this range, the time is one millisecond per member, so in a cluster of up to 1,000
/// members an agent receives at most 1,000 updates per second. An update that overrides records
/// which another process wrote under this agent's ID always waits for the longest time.
const PACE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Each gossiped catalog update repeats this agent's changes since its last pause of this length,
/// as far as they fit. So it does not matter in which order the updates arrive.
const BURST_GAP: Duration = Duration::from_millis(500);
/// Maximum size of the changed records in one gossip message, in bytes, so that it fits into a
/// datagram.
const ANNOUNCED_BYTES: usize = 1200;
/// The range of change numbers for each generation (run) of a node, so that a restarted agent
/// continues above its earlier numbers.
const GENERATION: u64 = 1 << 28;

/// What came of an attempt to publish changes.
#[derive(Debug)]
pub(crate) enum Publication {
    /// There is nothing to publish.
    Nothing,
    /// The rate limit allows the next publication at this time.
    Later(Instant),
    /// The changes were published, and the caller must gossip this message with them.
    Announce(Records),
}

#[derive(Debug, Default)]
pub(super) struct OwnRecords {
    /// Changes that are not published yet.
    pub(super) waiting: BTreeMap<RecordKey, Option<Body>>,
    /// When the token bucket of the rate limit is full again. Each publication adds the time that
    /// one token takes to refill.
    spent: Instant,
    /// When the last change was published.
    published: Instant,
    /// The number of the last change before the current burst of changes. Each gossip message
    /// repeats the changes after this number, in case earlier messages were lost or reordered.
    before: u64,
    /// The highest change number that another process has used under this agent's node ID, until
    /// this agent has overridden it.
    disputed: Option<u64>,
    /// This agent's grants. Until it has named them, those in its restored records stay.
    grants: Option<Vec<Grant>>,
    /// The credential and grants that must be among the records from the next publication on.
    permits: Option<BTreeMap<RecordKey, Option<Body>>>,
}

impl OwnRecords {
    fn has_news(&self) -> bool {
        !self.waiting.is_empty() || self.disputed.is_some()
    }

    /// Notes that other agents have a change with this agent's ID that it did not write, or does
    /// not remember. The next publication overrides it with a higher number.
    pub(super) fn dispute(&mut self, number: u64) {
        self.disputed = self.disputed.max(Some(number));
    }

    /// When the next change may be published.
    fn next(&self, now: Instant, pace: Duration) -> Instant {
        let wait = self.spent.since(now).saturating_sub(pace * (BURST - 1));
        let at = now + wait;
        if self.disputed.is_some() { at.max(self.published + PACE.1) } else { at }
    }
}

/// Size of an entry in a message, in bytes, or a little more.
pub(super) fn encoded((key, body): &Entry) -> usize {
    key.id().len() + body.as_ref().map_or(0, |b| b.len()) + 8
}

impl Catalog {
    /// Writes or removes records of this agent, and queues the changes for `publish`. With
    /// `replace`, all of its other records are removed.
    pub(crate) fn edit(
        &mut self,
        changes: Vec<Entry>,
        replace: bool,
    ) -> Result<(), TooManyRecords> {
        let mut changes: BTreeMap<RecordKey, Option<Body>> = changes.into_iter().collect();
        if replace {
            let others = self.records(self.me).filter(|(key, _)| !changes.contains_key(key));
            let others: Vec<RecordKey> = others.map(|(key, _)| key.clone()).collect();
            changes.extend(others.into_iter().map(|key| (key, None)));
        }
        let published = self.sets.get(&self.me).map_or(0, Replica::len);
        // Counting the resulting records needs a full scan, so do it only if a cheap upper bound
        // exceeds the limit.
        let limit = OWN_RECORDS + RESERVED_RECORDS;
        if published + self.own.waiting.len() + changes.values().flatten().count() > limit {
            let kept = self.records(self.me).filter(|(key, _)| !changes.contains_key(key)).count();
            let count = kept + changes.values().flatten().count();
            if count > limit {
                return Err(TooManyRecords(count));
            }
        }
        changes.retain(|key, body| self.stored(self.me, key) != body.as_ref());
        self.report(self.me, changes.keys().cloned());
        if self.own.waiting.is_empty() {
            self.own.waiting = changes;
        } else {
            self.own.waiting.extend(changes);
        }
        Ok(())
    }

    /// Estimated memory in bytes that this agent's registrations may still take. A quarter of its
    /// quota is held back for the output of checks, which grows without a registration.
    pub(crate) fn own_room(&self, limit: usize) -> usize {
        if !self.proofs.is_enforced {
            return self.room(limit);
        }
        self.room(limit).min((quota(limit) / 4 * 3).saturating_sub(self.bytes_of(self.me)))
    }

    /// Replaces this agent's grants, and returns whether they have changed.
    pub(crate) fn set_grants(&mut self, mut grants: Vec<Grant>) -> bool {
        grants.truncate(MAX_GRANTS);
        self.own.grants.replace(grants) != self.own.grants
    }

    /// Chooses the credential and grants to publish. Others would refuse all its records
    /// because of one grant of another authority, so such grants are left out.
    pub(crate) fn renew_permits(&mut self, settings: Settings<'_>) {
        self.own.permits = settings.signer.map(|signer| {
            let old =
                Vec::from_iter(self.all_stored(self.me).filter(|(key, _)| key.kind.is_permit()));
            let old_grants = old.iter().filter(|(key, _)| key.kind == RecordKind::GRANT);
            let old_grants = old_grants.filter_map(|(_, body)| Grant::decode(body));
            let grants = self.own.grants.clone().unwrap_or_else(|| old_grants.collect());
            let valid = grants.iter().filter(|grant| grant.verify(&signer.authority));
            let mut permits =
                BTreeMap::from_iter(old.iter().map(|(key, _)| ((*key).clone(), None)));
            permits.extend(valid.filter_map(Grant::to_entry));
            let key = RecordKey { kind: RecordKind::CREDENTIAL, id: "".into() };
            permits.insert(key, Body::new(signer.credential.encode()).ok());
            permits
        });
    }

    /// Queues the credential and the grants. An agent without any records needs to publish neither.
    fn queue_permits(&mut self) {
        if (self.has_owner(self.me) || self.own.has_news())
            && let Some(mut permits) = self.own.permits.take()
        {
            permits.retain(|key, body| self.stored(self.me, key) != body.as_ref());
            self.own.waiting.extend(permits);
        }
    }

    /// Returns to a usable change number, if a forged one was adopted before enforcement began.
    pub(super) fn drop_unchecked_number(&mut self) {
        self.own.disputed = self.own.disputed.map(|number| number.min(MAX_UNCHECKED_NUMBER));
        let top = self.top(self.me);
        if top.number <= MAX_UNCHECKED_NUMBER || self.is_signed(self.me) {
            return;
        }
        self.change_replica(self.me, |replica, _| {
            let all = core::mem::take(replica).entries();
            let top = Top { number: MAX_UNCHECKED_NUMBER, ..top };
            replica.as_plain(|set| set.learn(top, true, all)).map(|_| Vec::new())
        });
        self.own.dispute(MAX_UNCHECKED_NUMBER);
    }

    /// Signs this agent's published records, which had the chunks `old` before `changes`. Returns
    /// whether it has.
    fn sign_own(&mut self, settings: Settings<'_>, old: &Chunks, changes: &[Entry]) -> bool {
        let top = self.top(self.me);
        let Some(signer) = settings.signer else { return false };
        if top.number == 0 || !settings.may_sign(top) {
            return false;
        }
        // Others would fetch these records again and again, only to refuse them.
        if self.bytes_of(self.me) > quota(settings.limit) {
            if settings.enforced().is_some() {
                self.refuse(self.me, Reason::Quota);
            }
            return false;
        }
        let content = self.read(self.me, |all| Content::after(self.me, top, all, old, changes));
        let signature = content.sign(&signer.key, &signer.authority);
        self.attach(self.me, Proof::new(content, signature));
        true
    }

    /// Publishes the pending changes, if the rate limit for a cluster of this size allows it now.
    pub(crate) fn publish(
        &mut self,
        settings: Settings<'_>,
        now: Instant,
        generation: u64,
        members: usize,
    ) -> Publication {
        self.queue_permits();
        if !self.own.has_news() {
            if !self.is_signed(self.me) && self.sign_own(settings, &Chunks::default(), &[]) {
                return Publication::Announce(self.announcement(self.me, self.top(self.me).number));
            }
            return Publication::Nothing;
        }
        let pace = Duration::from_millis(members as u64).clamp(PACE.0, PACE.1);
        let at = self.own.next(now, pace);
        if at > now {
            return Publication::Later(at);
        }
        let last = self.top(self.me).number;
        let own = &mut self.own;
        if now.since(own.published) >= BURST_GAP {
            own.before = last;
        }
        own.spent = own.spent.max(now) + pace;
        own.published = now;
        let disputed = own.disputed.take();
        let known = disputed.unwrap_or_default().max(last);
        let mut first = generation.saturating_mul(GENERATION);
        if settings.signer.is_some() {
            // Refuting forged claims before enforcement may have driven the generation very high.
            first = first.min(MAX_UNCHECKED_NUMBER / 2);
        }
        let number = known.saturating_add(1).max(first);
        let changes = Vec::from_iter(core::mem::take(&mut own.waiting));
        if disputed.is_some() {
            own.before = number;
        }
        let chunks = self.proofs.all.get_mut(&self.me).map(|old| core::mem::take(&mut old.chunks));
        let hashed = if chunks.is_some() { changes.clone() } else { Vec::new() };
        self.change(self.me, |set| {
            set.publish(number, changes);
            if disputed.is_some() {
                // Other agents have unknown records under this agent's ID, so single changes would
                // not apply there. Dropping the history makes this agent send all of its records.
                set.forget_history();
            }
            Some(Vec::new())
        });
        self.sign_own(settings, &chunks.unwrap_or_default(), &hashed);
        if !self.counts(self.me) {
            return Publication::Nothing;
        }
        Publication::Announce(self.announcement(self.me, self.own.before))
    }

    /// Builds the gossip message with an owner's changes after the change number `after`. It has
    /// only as many of the latest changes as fit into a datagram.
    pub(crate) fn announcement(&self, owner: NodeId, after: u64) -> Records {
        let changes = self.sets.get(&owner).and_then(|s| s.set().changes(after));
        let mut changes = changes.unwrap_or_default();
        let mut sizes: BTreeMap<u64, usize> = BTreeMap::new();
        for (number, e) in &changes {
            *sizes.entry(*number).or_default() += encoded(e);
        }
        let signature = self.signature_entry(owner);
        let mut room = ANNOUNCED_BYTES - signature.as_ref().map_or(0, |_| signature::ENTRY_BYTES);
        // Changes with the same number were published together, so include all of them or none.
        let mut first = u64::MAX;
        for (number, size) in sizes.into_iter().rev() {
            let Some(rest) = room.checked_sub(size) else { break };
            room = rest;
            first = number;
        }
        changes.retain(|(number, _)| *number >= first);
        let entries =
            BoundedVec::truncated(changes.into_iter().map(|c| c.1).chain(signature).collect());
        Records { owner, top: self.top(owner), whole: false, more: false, entries }
    }
}
