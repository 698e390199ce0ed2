//! What must hold for the journal of changes, on every server and under all faults.
//!
//! # Invariants
//!
//! - `journal-replay`: On every server, the keys at an earlier index plus the later entries of the
//!   journal equal the current keys. Only a recovery from a loss of quorum may cause a gap.
//! - `journal-entry`: Each acknowledged value has exactly one entry in each server's journal, with
//!   its index and an author.

use std::collections::BTreeMap;

use bytes::Bytes;
use store::{
    access::Who,
    journal::{Cursor, Entry, Keys, Selection, Version},
    manage::journal_page,
    state::State,
};

use super::Violation;

/// The value, the flags and the lock holder of a key.
type Content = (Option<Vec<u8>>, u64, Option<String>);
type Listing = BTreeMap<String, Content>;

#[derive(Debug, Default)]
pub(super) struct JournalChecks {
    /// The keys at each index that some server was seen at.
    listings: BTreeMap<u64, Listing>,
    /// The index of each acknowledged write, by its unique value.
    acknowledged: BTreeMap<Bytes, u64>,
    /// Whether an operator has recovered from a loss of quorum. Only that may cause a gap here.
    has_recovered: bool,
}

fn content(version: &Version) -> Content {
    (version.bytes(), version.flags, version.session.clone())
}

fn listing(state: &State) -> Listing {
    let all = state.keys().tree("").map(|(key, entry)| {
        let session = entry.session.map(|id| id.to_string());
        (key.to_string(), (Some(entry.value.to_vec()), entry.flags, session))
    });
    all.collect()
}

/// The entries of KV keys after `index`, read in small pages, and whether there is a gap.
fn entries_after(state: &State, index: u64) -> (Vec<Entry>, bool) {
    let mut selection = Selection {
        after: Some(Cursor::at(index)),
        keys: Some(Keys::Prefix(String::new())),
        limit: Some(7),
        has_values: true,
        ..Selection::default()
    };
    let mut entries = Vec::new();
    let mut has_gap = false;
    loop {
        let page = journal_page(state, &Who::unrestricted(), &selection);
        entries.extend(page.entries);
        has_gap |= page.gap;
        if !page.more {
            return (entries, has_gap);
        }
        selection.after = Some(page.cursor);
    }
}

impl JournalChecks {
    /// The checks after a recovery from a loss of quorum, which may lose acknowledged writes.
    pub(super) fn after_recovery() -> Self {
        Self { has_recovered: true, ..Self::default() }
    }

    pub(super) fn on_acknowledgement(&mut self, value: &Bytes, index: u64) {
        self.acknowledged.insert(value.clone(), index);
    }

    /// Checks a server's journal against the latest earlier listing, which may be another server's.
    pub(super) fn on_state(&mut self, state: &State) -> Result<(), Violation> {
        self.listings.entry(state.index()).or_insert_with(|| listing(state));
        let earlier = self.listings.range(..state.index()).next_back();
        earlier.map_or(Ok(()), |(index, keys)| self.replay(*index, keys.clone(), state))
    }

    fn replay(&self, index: u64, mut keys: Listing, state: &State) -> Result<(), Violation> {
        let fail = |what: String| {
            let what = format!("from index {index} to {}: {what}", state.index());
            Err(Violation { rule: "journal-replay", what })
        };
        // Every log begins at index 1, without keys.
        let (entries, has_gap) = entries_after(state, index.max(1));
        if has_gap {
            return if self.has_recovered { Ok(()) } else { fail("a gap".into()) };
        }
        for entry in entries {
            let old = match &entry.after {
                Some(new) => keys.insert(entry.name.clone(), content(new)),
                None => keys.remove(&entry.name),
            };
            if old != entry.before.as_ref().map(content) {
                return fail(format!("{entry:?} follows {old:?}"));
            }
        }
        if keys == listing(state) { Ok(()) } else { fail(format!("the result is {keys:?}")) }
    }

    /// Checks a server's whole journal, which has been through restarts and snapshots.
    pub(super) fn on_end(&self, state: &State) -> Result<(), Violation> {
        self.replay(1, Listing::new(), state)?;
        let (entries, _) = entries_after(state, 1);
        let mut by_value = BTreeMap::<Vec<u8>, Vec<&Entry>>::new();
        for entry in &entries {
            if let Some(value) = entry.after.as_ref().and_then(Version::bytes) {
                by_value.entry(value).or_default().push(entry);
            }
        }
        // Writes are accepted without a token until the first leader has enabled ACLs.
        let first_named = entries.iter().find(|entry| !entry.author.accessor.is_empty());
        let named_since = first_named.map_or(0, |entry| entry.id);
        for (value, index) in self.acknowledged.iter().filter(|(_, at)| **at <= state.index()) {
            let found = by_value.remove(&value[..]).unwrap_or_default();
            let has_author = |e: &Entry| e.id < named_since || !e.author.accessor.is_empty();
            if !matches!(found[..], [entry] if entry.id == *index && has_author(entry)) {
                let what = format!("{value:?} at index {index} has the entries {found:?}");
                return Err(Violation { rule: "journal-entry", what });
            }
        }
        Ok(())
    }
}
