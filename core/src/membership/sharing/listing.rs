//! Sends the `Tops` of a comparison, in steps whose work does not grow with the catalog.

use alloc::{collections::BTreeMap, vec::Vec};

use super::{OWNERS_PER_STEP, STEP_INTERVAL};
use crate::{
    bounded::BoundedVec,
    catalog::{Catalog, Top},
    digest::{bucket, is_set},
    identity::NodeId,
    membership::{context::Context, timers::Timer},
    stream::StreamId,
    wire::{Message, Tops},
};

/// An unfinished list of the newest change of each owner of records.
#[derive(Debug)]
pub(super) struct Listing {
    /// The buckets whose owners are listed.
    bits: [u64; 4],
    /// The list of the other side, if this list answers it.
    theirs: Option<BTreeMap<NodeId, Top>>,
    /// The last owner that an earlier step has visited.
    after: Option<NodeId>,
}

impl Listing {
    pub(super) const fn all(bits: [u64; 4]) -> Self {
        Self { bits, theirs: None, after: None }
    }

    pub(super) const fn newer_than(bits: [u64; 4], theirs: BTreeMap<NodeId, Top>) -> Self {
        Self { bits, theirs: Some(theirs), after: None }
    }

    /// Sends the next part of the list. Returns the rest, for which it has set a timer.
    pub(super) fn send_step(
        mut self,
        cx: &mut Context,
        id: StreamId,
        catalog: &Catalog,
    ) -> Option<Self> {
        let mut tops = Vec::from_iter(catalog.tops_after(self.after).take(OWNERS_PER_STEP));
        let is_complete = tops.len() < OWNERS_PER_STEP;
        self.after = tops.last().map(|(owner, _)| *owner);
        let theirs = self.theirs.as_ref();
        tops.retain(|(owner, top)| {
            is_set(&self.bits, bucket(*owner))
                && theirs.and_then(|all| all.get(owner)) < Some(top)
                && catalog.counts(*owner)
        });
        // The opener waits for the end of the first list, but nobody waits for the answer.
        if !tops.is_empty() || (is_complete && theirs.is_none()) {
            let messages = BoundedVec::parts_with_last(&tops).map(|(items, last)| {
                Message::Tops(Tops { bits: self.bits, items, last: last && is_complete })
            });
            cx.say(id, &Vec::from_iter(messages));
        }
        if is_complete {
            return None;
        }
        cx.timers.set(Timer::ListTops(id), cx.now + STEP_INTERVAL);
        Some(self)
    }
}
