//! Publishes changes of this agent's own catalog records: numbers them, and limits their rate.
//!
//! Change numbers start from a multiple of the node's generation, a restart counter that is on disk
//! before the node sends anything. So no number is used twice. An agent publishes a short burst of
//! changes without delay, and further ones at a rate that depends on the size of the cluster.
//! Changes that had to wait are published together.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use super::{
    Catalog, OWN_RECORDS, RESERVED_RECORDS, Records, TooManyRecords,
    key::{Body, RecordKey},
    replica::Replica,
    set::Entry,
};
use crate::{bounded::BoundedVec, identity::NodeId, time::Instant};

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
}

impl OwnRecords {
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
        changes.retain(|key, body| self.get(self.me, key) != body.as_ref());
        self.report(self.me, changes.keys().cloned());
        if self.own.waiting.is_empty() {
            self.own.waiting = changes;
        } else {
            self.own.waiting.extend(changes);
        }
        Ok(())
    }

    /// Publishes the pending changes, if the rate limit for a cluster of this size allows it now.
    pub(crate) fn publish(&mut self, now: Instant, generation: u64, members: usize) -> Publication {
        if self.own.waiting.is_empty() && self.own.disputed.is_none() {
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
        let number = known.saturating_add(1).max(generation.saturating_mul(GENERATION));
        let changes = core::mem::take(&mut own.waiting).into_iter().collect();
        if disputed.is_some() {
            own.before = number;
        }
        self.change(self.me, |set| {
            set.publish(number, changes);
            if disputed.is_some() {
                // Other agents have unknown records under this agent's ID, so single changes would
                // not apply there. Dropping the history makes this agent send all of its records.
                set.forget_history();
            }
            Some(Vec::new())
        });
        Publication::Announce(self.announcement(self.me, self.own.before))
    }

    /// Builds the gossip message with an owner's changes after the change number `after`. It has
    /// only as many of the latest changes as fit into a datagram.
    pub(super) fn announcement(&self, owner: NodeId, after: u64) -> Records {
        let changes = self.sets.get(&owner).and_then(|s| s.set().changes(after));
        let mut changes = changes.unwrap_or_default();
        let mut sizes: BTreeMap<u64, usize> = BTreeMap::new();
        for (number, e) in &changes {
            *sizes.entry(*number).or_default() += encoded(e);
        }
        // Changes with the same number were published together, so include all of them or none.
        let mut room = ANNOUNCED_BYTES;
        let mut first = u64::MAX;
        for (number, size) in sizes.into_iter().rev() {
            let Some(rest) = room.checked_sub(size) else { break };
            room = rest;
            first = number;
        }
        changes.retain(|(number, _)| *number >= first);
        let entries = BoundedVec::truncated(changes.into_iter().map(|c| c.1).collect());
        Records { owner, top: self.top(owner), whole: false, more: false, entries }
    }
}
