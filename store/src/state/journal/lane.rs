//! A part of the journal with its own budget, and the rules for what it drops.
//!
//! A lane has two queues. The recent writes are complete, because watchers need every change. A
//! busy program, or a token that wants to hide its tracks, can replace all of them within seconds.
//! So a write that leaves that queue moves to a second one, in which each owner has a limited
//! share. A busy owner soon fills its share, and from then on displaces nothing there.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::change::{Change, Write};
use crate::journal::{Action, Place};

/// The older writes get the budget of their lane divided by this number.
const OLDER_DIVISOR: u64 = 4;
/// An owner's share is the free part of the older writes' budget divided by this number. Shares
/// thus shrink as the queue fills, and several busy owners together do not fill it either.
const SHARE_DIVISOR: u64 = 7;
/// However full the older writes are, a share is their budget divided by this number.
const MIN_SHARE_DIVISOR: u64 = 128;

/// The part of a lane's budget that is for its recent writes.
pub(super) const fn recent_budget(budget: u64) -> u64 {
    budget - budget / OLDER_DIVISOR
}

/// Writes in the order of their indexes. Copies of the state share the writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Queue {
    writes: VecDeque<Arc<Write>>,
    bytes: u64,
}

impl Queue {
    fn push(&mut self, write: Arc<Write>) {
        self.bytes = self.bytes.saturating_add(write.bytes());
        self.writes.push_back(write);
    }

    /// Removes the first write if the queue exceeds `limit`, or if that write precedes `oldest`.
    fn pop_excess(&mut self, limit: u64, oldest: u64) -> Option<Arc<Write>> {
        let is_full = self.bytes > limit;
        let write = self.writes.pop_front_if(|write| is_full || write.written_at < oldest)?;
        self.bytes = self.bytes.saturating_sub(write.bytes());
        Some(write)
    }

    fn purge(&mut self, is_meant: &impl Fn(&Change) -> bool) {
        for write in &mut self.writes {
            if !write.changes.iter().any(is_meant) {
                continue;
            }
            let before = write.bytes();
            let changes = Arc::make_mut(write).changes.iter_mut();
            changes.filter(|change| is_meant(change)).for_each(Change::drop_values);
            self.bytes = self.bytes.saturating_sub(before - write.bytes());
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lane {
    older: Queue,
    recent: Queue,
    /// The bytes in `older`, by owner.
    shares: BTreeMap<String, u64>,
    /// The lane lists every change behind this place.
    pub(super) complete_after: Place,
}

impl Lane {
    pub(super) const fn bytes(&self) -> u64 {
        self.older.bytes.saturating_add(self.recent.bytes)
    }

    pub(super) const fn queues(&self) -> [&VecDeque<Arc<Write>>; 2] {
        [&self.older.writes, &self.recent.writes]
    }

    /// Adds a write. [`Lane::trim`] has to follow.
    pub(super) fn append(&mut self, mut write: Write, budget: u64) {
        write.shrink_to(recent_budget(budget));
        write.changes.shrink_to_fit();
        if write.changes.iter().any(|change| change.action() == Action::Bulk) {
            self.complete_after = Place::end_of(write.index);
        }
        self.recent.push(Arc::new(write));
    }

    /// Drops what exceeds the budget, and what was written before the journal had the age `oldest`.
    pub(super) fn trim(&mut self, budget: u64, oldest: u64) {
        let older_budget = budget / OLDER_DIVISOR;
        while let Some(write) = self.recent.pop_excess(recent_budget(budget), oldest) {
            self.complete_after = self.complete_after.max(write.last_place());
            self.keep_within_share(write, self.share(budget));
        }
        while let Some(write) = self.older.pop_excess(older_budget, oldest) {
            let used = self.shares.remove(write.owner()).unwrap_or(0);
            if used > write.bytes() {
                self.shares.insert(write.owner().to_owned(), used - write.bytes());
            }
        }
    }

    /// How many bytes each owner may have among the older writes. One write may take half of it.
    fn share(&self, budget: u64) -> u64 {
        let older_budget = budget / OLDER_DIVISOR;
        let free = older_budget.saturating_sub(self.older.bytes);
        (free / SHARE_DIVISOR).max(older_budget / MIN_SHARE_DIVISOR)
    }

    /// The recent write at `index` if it is too large to keep its values among the older ones, and
    /// how many bytes may follow before it moves there.
    pub(super) fn large_write(&self, index: u64, budget: u64) -> Option<(&Write, u64)> {
        let writes = &self.recent.writes;
        let place = writes.binary_search_by_key(&index, |write| write.index).ok()?;
        if writes[place].bytes() <= self.share(budget) / 2 {
            return None;
        }
        let used = writes.range(place..).map(|write| write.bytes()).sum();
        Some((&writes[place], recent_budget(budget).saturating_sub(used)))
    }

    fn keep_within_share(&mut self, mut write: Arc<Write>, share: u64) {
        let used = self.shares.get(write.owner()).copied().unwrap_or(0);
        if used >= share {
            return;
        }
        Arc::make_mut(&mut write).shrink_to(share / 2);
        self.shares.insert(write.owner().to_owned(), used + write.bytes());
        self.older.push(write);
    }

    /// Drops the values of the changes that `is_meant` selects.
    pub(super) fn purge(&mut self, is_meant: &impl Fn(&Change) -> bool) {
        self.recent.purge(is_meant);
        self.older.purge(is_meant);
        self.shares.clear();
        for write in &self.older.writes {
            *self.shares.entry(write.owner().to_owned()).or_default() += write.bytes();
        }
    }
}
