//! Metadata that does not fit into a member's record.
//!
//! The member's record has as much metadata as fits, and a catalog record has all of it. Older
//! agents store and forward that catalog record, but show only what is in the member's record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_catalog::view::Member;
use quorate_core::{
    Node, NodeId, Pairs, Record, TooLong,
    catalog::{Body, Entry, RecordChange, RecordKey, RecordKind},
};

/// Builds the catalog entry that carries this agent's full node metadata. If all of `meta` fits
/// into the size-limited gossip record of the member, returns that entry's removal instead.
pub fn entry(meta: &Pairs) -> Result<Entry, TooLong> {
    let key = RecordKey::new(RecordKind::META, "")?;
    if meta.fitting() == *meta {
        return Ok((key, None));
    }
    let pairs: Vec<(&str, &str)> = meta.iter().collect();
    let body = Body::new(postcard::to_allocvec(&pairs).unwrap_or_default())?;
    Ok((key, Some(body)))
}

/// The metadata record that this agent has published in the catalog, if any.
pub(super) fn published(node: &Node) -> Option<Entry> {
    let key = RecordKey::new(RecordKind::META, "").ok()?;
    let body = node.catalog().get(node.local().record.id, &key)?.clone();
    Some((key, Some(body)))
}

fn decode(body: &[u8]) -> Option<Pairs> {
    let (pairs, _) = postcard::take_from_bytes::<Vec<(String, String)>>(body).ok()?;
    Pairs::new(pairs).ok()
}

/// The full node metadata of the members that have more of it than fits into a gossip record.
#[derive(Debug, Default)]
pub(super) struct Meta(BTreeMap<NodeId, Pairs>);

impl Meta {
    /// Moves the changes of node metadata out of `records` into this map. Returns the IDs of the
    /// affected members.
    pub(super) fn take(&mut self, records: &mut Vec<RecordChange>) -> BTreeSet<NodeId> {
        let mut owners = BTreeSet::new();
        for r in records.extract_if(.., |r| r.key.kind == RecordKind::META) {
            owners.insert(r.owner);
            match r.body.as_ref().and_then(|body| decode(body)) {
                Some(meta) => drop(self.0.insert(r.owner, meta)),
                None => drop(self.0.remove(&r.owner)),
            }
        }
        owners
    }

    /// Replaces a member's truncated metadata with the full set from the catalog, if there is one.
    pub(super) fn complete(&self, member: &mut Member) {
        if let Some(meta) = self.0.get(&member.record.id) {
            let full = Record { meta: meta.clone(), ..Record::clone(&member.record) };
            member.record = Arc::new(full);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_catalog::view::Status;
    use quorate_core::Name;

    #[test]
    fn a_member_has_all_of_its_metadata() {
        let all = Pairs::new((0..40).map(|n| (format!("key-{n}"), "x".repeat(40)))).unwrap();
        let id = NodeId::from_bytes([1; 16]);
        let name = Name::new("n1").unwrap();
        let sent = Record::of_client(id, name, ([127, 0, 0, 1], 8301).into());
        let sent = Arc::new(Record { meta: all.fitting(), ..sent });
        let mut meta = Meta::default();
        let mut shown = |changes: Vec<Entry>| {
            let changes = changes.into_iter();
            let mut records =
                changes.map(|(key, body)| RecordChange { owner: id, key, body }).collect();
            assert!(meta.take(&mut records) == [id].into() && records.is_empty());
            let mut member = Member::new(Arc::clone(&sent), Status::Alive);
            meta.complete(&mut member);
            member.record.meta.clone()
        };
        assert_eq!(shown(vec![entry(&all).unwrap()]), all);
        // Once the metadata fits into the member's record, the catalog record is removed.
        assert_eq!(shown(vec![entry(&all.fitting()).unwrap()]), all.fitting());
    }
}
