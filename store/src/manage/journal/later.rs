//! Finds out which objects of a write were changed again, so that its undo would overwrite that.
//!
//! Contents cannot tell, because somebody else may have written the same value again. The journal
//! decides: each later entry of an object counts, unless an undo has taken it back. An undo of
//! change N gives the object its state from before N, so it cancels all entries from N to itself.
//! That is why a series of changes can be undone from the last to the first.
//!
//! Invariant: an object is [`Fate::Intact`] only if that is certain. Where the journal has a gap,
//! only the indexes of the tables can prove it.

use std::collections::BTreeMap;

use crate::{
    journal::Place,
    state::{
        State,
        journal::{Change, Direction, Kind},
        own::key,
    },
};

/// What has happened to an object since a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// Nothing, or only changes that were undone.
    Intact,
    /// An undo has taken the write itself back.
    Undone,
    /// A later change is in effect.
    Changed,
    /// A later change may be in effect, and be missing from the journal.
    Unknown,
}

/// The state of the search through an object's entries, from the newest to the oldest.
#[derive(Clone, Copy)]
enum Search {
    /// All entries so far are cancelled.
    Open,
    /// An undo cancels the entries back to the change with this number.
    CancelledUntil(u64),
    Ended(Fate),
}

/// What the journal has about the objects of one write since then.
pub(super) struct Later<'a> {
    state: &'a State,
    id: u64,
    searches: BTreeMap<(Kind, &'a str), Search>,
}

/// The object of a change. A TTL has entries of its own, but is an attribute of its key.
fn object(change: &Change) -> (Kind, &str) {
    let kind = if change.kind == Kind::Ttl { Kind::Key } else { change.kind };
    (kind, &change.id)
}

/// Whether a transaction has deleted a key, and set it as it was, as when it replaces a prefix.
/// Like a plain write of the same value, that changes nothing, so no undo would cancel it.
fn is_rewrite(change: &Change) -> bool {
    let is_kept = change.before.as_ref().is_some_and(|old| old.value.is_some());
    change.kind == Kind::Key && is_kept && change.before == change.after
}

impl<'a> Later<'a> {
    /// Follows the objects of `changes`, which are from the write `id`, in one pass for all.
    pub(super) fn new(state: &'a State, id: u64, changes: &[&'a Change]) -> Self {
        let mut searches = BTreeMap::from_iter(changes.iter().map(|c| (object(c), Search::Open)));
        let writes = state.journal().writes(None, Place::end_of(u64::MAX), Direction::Backward);
        for write in writes.take_while(|write| write.index > id && !changes.is_empty()) {
            for change in write.changes.iter().filter(|change| !is_rewrite(change)) {
                let Some(search) = searches.get_mut(&object(change)) else { continue };
                *search = match *search {
                    Search::Open => match write.stamp.undone_change() {
                        Some(undone) if undone > id => Search::CancelledUntil(undone),
                        Some(undone) if undone == id => Search::Ended(Fate::Undone),
                        _ => Search::Ended(Fate::Changed),
                    },
                    Search::CancelledUntil(undone) if undone == write.index => Search::Open,
                    other => other,
                };
            }
        }
        Self { state, id, searches }
    }

    /// Whether the write has changed this object.
    pub(super) fn follows(&self, kind: Kind, id: &str) -> bool {
        self.searches.contains_key(&(kind, id))
    }

    /// The fate of the object of `change`, which is one of those that were passed to `new`.
    pub(super) fn fate(&self, change: &Change) -> Fate {
        match self.searches.get(&object(change)) {
            Some(Search::Open) if self.may_lack_entry(change) => Fate::Unknown,
            Some(Search::Open) => Fate::Intact,
            Some(Search::Ended(fate)) => *fate,
            // The undone change has no entry of this object, so the undo has changed the object as
            // a side effect. An intention can inherit the `Meta` of its config entry that way.
            Some(Search::CancelledUntil(_)) | None => Fate::Changed,
        }
    }

    /// Whether a later change of the object of `change` may be missing from the journal.
    fn may_lack_entry(&self, change: &Change) -> bool {
        let Self { state, id, .. } = *self;
        let has_gap =
            |kind: Kind| !state.journal().is_complete_after(Some(kind.lane()), Place::end_of(id));
        if change.kind != Kind::Key {
            let index = state.own().index_of(&key(change.kind.name(), &change.id));
            return has_gap(change.kind) && index + state.index_offset() != id;
        }
        // A new TTL leaves the index of its key as it is.
        let deadline = change.after.as_ref().and_then(|after| after.expires);
        (has_gap(Kind::Key) && state.keys().index_of(&change.id) != id)
            || (has_gap(Kind::Ttl) && state.keys().expiry().of(&change.id) != deadline)
    }
}
