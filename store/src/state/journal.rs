//! The journal of changes: who has changed what, and when.
//!
//! The state machine adds to the journal in the same step in which it applies a write. Invariant:
//! the KV keys at some index, with the journal's later changes applied, equal the current keys, or
//! else [`Journal::is_complete_after`] says that something is missing.
//!
//! No command's effect depends on the journal. A server that has run version 0.6 for a while
//! therefore has a gap in its journal, but the same data as the others.
//!
//! A module uses only those below it in this list:
//!
//! - `records` says what is kept of internal records, such as tokens.
//! - `objects` says that for sessions, TTLs and Raft servers.
//! - `lane` drops writes when their budget is used up.
//! - `change` has the stored writes and their changes.
//! - `stamp` has the time and the author of a write.

mod change;
mod lane;
mod objects;
pub(crate) mod records;
mod stamp;

use std::{
    collections::{BTreeSet, vec_deque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

pub(crate) use change::{Change, KINDS, Kind, LaneId, Scope, Side, Write};
pub(crate) use stamp::Stamp;

use super::keys::{Entry, Replaced, Table, content};
use crate::{
    encoding::{decode, encode, from_json},
    journal::{Place, Purge, Settings},
};
use change::{CHANGE_OVERHEAD_BYTES, common_prefix};
use lane::{Lane, recent_budget};

/// In a server's snapshot, the journal is the internal record with this key, which servers of
/// version 0.6 keep without reading it.
const SAVED: &str = "journal/saved";
const DAY_MS: u64 = 86_400_000;
const MAX_AGE_DAYS: u64 = 30;
const ACCESS_LANE_BYTES: u64 = 8 << 20;
/// The budget of each lane other than those of KV keys and of access control.
const SMALL_LANE_BYTES: u64 = 4 << 20;

/// The entries that a command has replaced, in the order of its operations.
#[derive(Debug, Default)]
pub(super) struct Touched {
    pub(super) keys: Vec<Replaced>,
    pub(super) own: Vec<Replaced>,
    /// The changes outside these two tables.
    pub(super) objects: Vec<Change>,
}

/// The order in which a reader visits the changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journal {
    /// Distinguishes this Raft log from others in cursors. 0 until the first stamped write.
    epoch: u64,
    settings: Settings,
    /// The latest stamp, and the index of its write.
    latest: (u64, Stamp),
    /// For how many milliseconds the journal has existed. One write adds at most two days, so that
    /// a leader with a wrong clock cannot expire all entries.
    age: u64,
    /// The time up to which `age` has counted, in milliseconds since 1970.
    aged_until: u64,
    lanes: [Lane; LaneId::ALL.len()],
}

impl Journal {
    pub(crate) const fn has_begun(&self) -> bool {
        self.epoch != 0
    }

    pub(crate) const fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) const fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.lanes.iter().map(Lane::bytes).fold(0, u64::saturating_add)
    }

    /// An upper bound on the number of changes.
    pub(super) fn records(&self) -> usize {
        usize::try_from(self.bytes() / CHANGE_OVERHEAD_BYTES).unwrap_or(usize::MAX)
    }

    /// Whether the leader has to write something, because entries expire only at a write.
    pub(crate) fn is_idle(&self, now_ms: u64) -> bool {
        self.bytes() > 0 && now_ms.saturating_sub(self.latest.1.time_ms()) > DAY_MS
    }

    const fn budget(&self, lane: LaneId) -> u64 {
        match lane {
            LaneId::Keys => self.settings.kv_bytes,
            LaneId::Access => ACCESS_LANE_BYTES,
            LaneId::Intentions | LaneId::Services | LaneId::Logins | LaneId::Leases => {
                SMALL_LANE_BYTES
            }
        }
    }

    /// Begins the journal with the write at `index`. Only a cluster without data keeps values from
    /// the start, because the users of an upgraded one rely on a deletion being final.
    pub(super) fn begin(&mut self, index: u64, stamp: &Stamp, is_new_cluster: bool, own: &Table) {
        self.epoch = stamp.time_ms().max(1);
        self.settings.keep_values = is_new_cluster;
        self.follow_settings(own);
        if !is_new_cluster {
            self.interrupt(index.saturating_sub(1));
        }
    }

    /// Notes that changes up to `index` are missing.
    pub(super) fn interrupt(&mut self, index: u64) {
        if self.has_begun() {
            self.lanes.iter_mut().for_each(|lane| lane.complete_after = Place::end_of(index));
        }
    }

    /// Invalidates all cursors, because a loss of quorum may have taken back what they have seen.
    pub(super) fn recover(&mut self, index: u64) {
        self.interrupt(index);
        self.epoch += u64::from(self.has_begun());
    }

    /// The stamp of the write at `index`, if no stamped write has followed.
    pub(super) fn stamp_at(&self, index: u64) -> Option<Stamp> {
        (self.has_begun() && self.latest.0 == index).then(|| self.latest.1.clone())
    }

    /// Records the write at `index`, after which the tables are `keys` and `own`. A write has no
    /// stamp while a server is older than the journal.
    pub(super) fn record(
        &mut self,
        index: u64,
        stamp: Option<Stamp>,
        touched: Touched,
        keys: &Table,
        own: &Table,
    ) {
        if !self.has_begun() {
            return;
        }
        let is_touched = |key: &str| touched.own.iter().any(|old| &*old.key == key);
        if is_touched(records::SETTINGS) {
            self.follow_settings(own);
        }
        if is_touched(records::PURGE) {
            self.follow_purge(own);
        }
        let Some(stamp) = stamp else {
            let has_records = !records::changes(own, &touched.own).is_empty();
            if has_records || !touched.keys.is_empty() || !touched.objects.is_empty() {
                self.interrupt(index);
            }
            return;
        };
        self.advance(index, stamp);
        self.append(LaneId::Keys, self.key_changes(touched.keys, keys));
        let mut changes = touched.objects;
        if !touched.own.is_empty() {
            changes.extend(records::changes(own, &touched.own));
        }
        if !self.settings.keep_values {
            changes.iter_mut().for_each(Change::drop_values);
        }
        while let Some(lane) = changes.first().map(|change| change.kind.lane()) {
            self.append(lane, changes.extract_if(.., |c| c.kind.lane() == lane).collect());
        }
        self.trim();
    }

    /// Records that the write at `index` has replaced all data.
    pub(super) fn record_restore(&mut self, index: u64, stamp: Stamp) {
        self.advance(index, stamp);
        let restore = Change::bulk(Kind::Restore, "", 0);
        let restore = Change { title: String::new(), scopes: vec![Scope::Operator], ..restore };
        self.append(Kind::Restore.lane(), vec![restore]);
        self.trim();
    }

    fn advance(&mut self, index: u64, stamp: Stamp) {
        // A server that ran version 0.6 when the others began their journals begins its own later.
        // With an epoch of its own, each election that it wins or loses would void all cursors.
        self.epoch = stamp.epoch().unwrap_or(self.epoch);
        let time = stamp.time_ms();
        // Stamps come from several clocks. Steps back count too, so that clocks which take turns
        // cancel each other out.
        let step = time.abs_diff(self.aged_until).min(2 * DAY_MS);
        self.age = match time < self.aged_until {
            true => self.age.saturating_sub(step),
            false => self.age.saturating_add(step),
        };
        self.aged_until = time;
        self.latest = (index, stamp);
    }

    /// Adds changes of the latest write.
    fn append(&mut self, lane: LaneId, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        let (index, stamp) = self.latest.clone();
        let write = Write { index, lane, stamp, written_at: self.age, changes };
        let budget = self.budget(lane);
        self.lanes[lane as usize].append(write, budget);
    }

    fn trim(&mut self) {
        let oldest = self.age.saturating_sub(MAX_AGE_DAYS * DAY_MS);
        for lane in LaneId::ALL {
            let budget = self.budget(lane);
            self.lanes[lane as usize].trim(budget, oldest);
        }
    }

    fn key_changes(&self, mut replaced: Vec<Replaced>, keys: &Table) -> Vec<Change> {
        if replaced.len() as u64 * CHANGE_OVERHEAD_BYTES > recent_budget(self.settings.kv_bytes) {
            let names = replaced.iter().map(|old| &*old.key);
            let prefix = names.reduce(common_prefix).unwrap_or_default();
            return vec![Change::bulk(Kind::Key, prefix, replaced.len())];
        }
        // A transaction can change a key twice. The sort is stable, so the oldest entry remains.
        replaced.sort_by(|a, b| a.key.cmp(&b.key));
        replaced.dedup_by(|later, first| later.key == first.key);
        let mut changes = Vec::with_capacity(replaced.len());
        for Replaced { key, entry, expires } in replaced {
            let is_kept = self.settings.keeps_values_of(&key);
            let before = entry.map(|entry| Side {
                value: is_kept.then_some(entry.value),
                flags: entry.flags,
                session: entry.session,
                expires,
            });
            let after = keys.peek(&key).map(|entry| Side {
                value: is_kept.then(|| entry.to_value()),
                flags: entry.flags,
                session: entry.session,
                expires: keys.expiry().of(&key),
            });
            if before.is_some() || after.is_some() {
                let title = String::new();
                let scopes = Vec::new();
                changes.push(Change { kind: Kind::Key, id: key, title, scopes, before, after });
            }
        }
        changes
    }

    /// Takes over the stored settings, and drops the values that they no longer allow.
    fn follow_settings(&mut self, own: &Table) {
        let Some(settings) = own.get(records::SETTINGS).map(content::<Settings>) else { return };
        self.purge(|change| match change.kind {
            Kind::Key => !settings.keeps_values_of(&change.id),
            _ => !settings.keep_values,
        });
        self.settings = settings;
    }

    fn follow_purge(&mut self, own: &Table) {
        match own.get(records::PURGE).and_then(|entry| from_json(&entry.value)) {
            Some(Purge::Keys(keys)) => {
                self.purge(|change| change.kind == Kind::Key && keys.contain(&change.id));
            }
            Some(Purge::Write(id)) => {
                // The entries before and after this write have its values, too.
                let start = Place::end_of(id.saturating_sub(1));
                let writes = self.writes(None, start, Direction::Forward);
                let changes = writes.take_while(|w| w.index == id).flat_map(|w| &w.changes);
                let objects = BTreeSet::from_iter(changes.map(|change| change.id.clone()));
                self.purge(|change| objects.contains(&change.id));
            }
            None => {}
        }
    }

    fn purge(&mut self, is_meant: impl Fn(&Change) -> bool) {
        self.lanes.iter_mut().for_each(|lane| lane.purge(&is_meant));
    }

    /// Whether a lane, or with `None` each lane, lists every change behind `place`.
    pub(crate) fn is_complete_after(&self, lane: Option<LaneId>, place: Place) -> bool {
        self.has_begun() && self.lanes(lane).iter().all(|lane| lane.complete_after <= place)
    }

    /// The write of KV keys at `index` if it keeps its values only while it is among the latest,
    /// and how many bytes of further changes end that.
    pub(crate) fn large_write(&self, index: u64) -> Option<(&Write, u64)> {
        self.lanes[LaneId::Keys as usize].large_write(index, self.budget(LaneId::Keys))
    }

    fn lanes(&self, lane: Option<LaneId>) -> &[Lane] {
        lane.map_or(&self.lanes[..], |lane| std::slice::from_ref(&self.lanes[lane as usize]))
    }

    /// The writes that have a change beyond `start`, of one lane or of all.
    pub(crate) fn writes(
        &self,
        lane: Option<LaneId>,
        start: Place,
        direction: Direction,
    ) -> impl Iterator<Item = &Write> {
        let queues = self.lanes(lane).iter().flat_map(Lane::queues);
        let rests = queues.map(|queue| match direction {
            Direction::Forward => queue.range(queue.partition_point(|w| w.last_place() <= start)..),
            Direction::Backward => queue.range(..queue.partition_point(|w| w.place(0) < start)),
        });
        let mut rests: Vec<vec_deque::Iter<'_, Arc<Write>>> = rests.collect();
        let place = |write: Option<&Arc<Write>>| write.map(|write| write.place(0));
        std::iter::from_fn(move || {
            rests.retain(|rest| rest.len() > 0);
            let all = rests.iter_mut();
            let write = match direction {
                Direction::Forward => all.min_by_key(|rest| place((**rest).clone().next()))?.next(),
                Direction::Backward => {
                    all.max_by_key(|rest| place((**rest).clone().next_back()))?.next_back()
                }
            };
            write.map(|write| &**write)
        })
    }

    /// The internal records for a snapshot at `index`: `own`, and the journal.
    pub(super) fn save(&self, index: u64, own: &Table) -> Option<Table> {
        if !self.has_begun() {
            return None;
        }
        let mut own = own.clone();
        own.put(SAVED.into(), Entry { value: encode(&(index, self)).into(), ..Entry::default() });
        Some(own)
    }

    /// Takes the journal out of the internal records of a snapshot at `index`.
    pub(super) fn load(index: u64, own: &mut Table) -> Self {
        let saved = own.take(&SAVED.into()).and_then(|entry| decode::<(u64, Self)>(&entry.value));
        let Some((saved_at, mut journal)) = saved.filter(|(_, journal)| journal.has_begun()) else {
            return Self::default();
        };
        if saved_at != index {
            // An older version has applied writes since, and one of them may have been a purge.
            journal.interrupt(index);
            journal.purge(|_| true);
            journal.follow_settings(own);
        }
        journal
    }
}
