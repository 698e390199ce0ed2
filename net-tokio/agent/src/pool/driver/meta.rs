//! Metadata that does not fit into a member's record.
//!
//! The member's record has the part that fits. All of it is in a record of the catalog. Agents that
//! do not know this kind of record keep it and pass it on, and show the part.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_catalog::view::Member;
use quorate_core::{
    Node, NodeId, Pairs, Record, TooLong,
    catalog::{Body, Entry, RecordChange, RecordKey, RecordKind},
};

/// This agent's record with all of its metadata, or its removal if the member's record has all.
pub fn entry(meta: &Pairs) -> Result<Entry, TooLong> {
    let key = RecordKey::new(RecordKind::META, "")?;
    if meta.fitting() == *meta {
        return Ok((key, None));
    }
    let pairs: Vec<(&str, &str)> = meta.iter().collect();
    let body = Body::new(postcard::to_allocvec(&pairs).unwrap_or_default())?;
    Ok((key, Some(body)))
}

/// The record that this agent has published.
pub(super) fn published(node: &Node) -> Option<Entry> {
    let key = RecordKey::new(RecordKind::META, "").ok()?;
    let body = node.catalog().get(node.local().record.id, &key)?.clone();
    Some((key, Some(body)))
}

fn decode(body: &[u8]) -> Option<Pairs> {
    let (pairs, _) = postcard::take_from_bytes::<Vec<(String, String)>>(body).ok()?;
    Pairs::new(pairs).ok()
}

/// The metadata of members that have more than fits into their records.
#[derive(Debug, Default)]
pub(super) struct Meta(BTreeMap<NodeId, Pairs>);

impl Meta {
    /// Takes out the records with metadata. Returns whose they are.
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

    /// Gives a member all of its metadata.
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
        let (id, name) = (NodeId::from_bytes([1; 16]), Name::new("n1").unwrap());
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
        // Now all of it is in the member's record.
        assert_eq!(shown(vec![entry(&all.fitting()).unwrap()]), all.fitting());
    }
}
