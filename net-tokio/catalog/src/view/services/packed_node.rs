//! The services and checks of a node in packed form: delta-compressed, and shared with the gossiped
//! catalog of `quorate_core`.
//!
//! They are unpacked in groups: an instance with its checks. A group has the ID of the instance.
//! The checks of the node itself are in the group with an empty ID.

use std::{collections::BTreeSet, sync::Arc};

use quorate_core::{
    NodeId,
    catalog::{PackedRecords, RecordChange, RecordKey, RecordKind, RecordRef, UnpackedRecords},
};

use super::{Check, Instance, OfNode, instance::service_name, unpacked::Unpacked};
use crate::{
    record::{CheckRef, CheckStatus, ServiceRef},
    topics::index_at,
};

/// A record's `create_index`, `modify_index` and `written` index, as in `Check`.
type Indexes = [u64; 3];

/// One decompressed service or check record. `group` is the ID of the instance that it belongs to,
/// or empty for a node check.
pub(super) struct Row<'a> {
    pub(super) record: RecordRef<'a>,
    pub(super) group: &'a str,
    status: CheckStatus,
    indexes: Indexes,
}

impl Row<'_> {
    /// Whether the row is an instance of a `wanted` service or, with `is_secure`, a mesh endpoint
    /// for one.
    pub(super) fn is_instance(&self, is_secure: bool, wanted: &dyn Fn(&str) -> bool) -> bool {
        let RecordRef { kind, body, .. } = self.record;
        let offered = || ServiceRef::decode(body)?.offers();
        kind == RecordKind::SERVICE
            && match is_secure {
                true => offered().is_some_and(|name| wanted(&name)),
                false => wanted(service_name(body)),
            }
    }
}

/// Turns a node's records into rows, as if all were created at `index`. Checks that cannot be
/// decoded are left out.
fn rows(all: &UnpackedRecords, index: u64) -> Vec<Row<'_>> {
    let mut rows = Vec::with_capacity(all.iter().len());
    rows.extend(all.iter().filter_map(|record| {
        let (group, status, changed) = match record.kind {
            RecordKind::SERVICE => (record.id, CheckStatus::Passing, index),
            RecordKind::CHECK => {
                let check = CheckRef::decode(record.body)?;
                (check.service_id, check.status, index_at(index, check.since))
            }
            _ => return None,
        };
        Some(Row { record, group, status, indexes: [changed, changed, index] })
    }));
    rows
}

#[derive(Clone, Debug, Default)]
pub(super) struct PackedNode {
    pub(super) records: PackedRecords,
    /// The blocking-query index at which the node was first stored compressed. The create and
    /// modify indexes of its records are derived from it, unless `other_indexes` lists them.
    index: u64,
    /// The records whose create, modify and written indexes cannot be derived from `index`, encoded
    /// with postcard: each record's position, and those three as successive differences from
    /// `index`.
    other_indexes: Box<[u8]>,
    /// The worst status of the node's own checks, if it has any.
    pub(super) status: Option<CheckStatus>,
    /// Whether all checks pass.
    pub(super) is_passing: bool,
    /// Number of instances.
    pub(super) instances: u32,
    /// Number of checks.
    pub(super) checks: u32,
    pub(super) whole: Unpacked<OfNode>,
    /// A cache of the node's own checks and its failing instances. See
    /// [`super::Services::notable_of`].
    pub(super) notable: Unpacked<OfNode>,
}

impl PackedNode {
    /// Creates a node whose records first appear at `index`. `all` is `records` decompressed.
    /// Returns `None` if there are no records, or any that are neither services nor readable
    /// checks, apart from the agent's credential and grants.
    pub(super) fn new(records: &PackedRecords, all: &UnpackedRecords, index: u64) -> Option<Self> {
        let rows = rows(all, index);
        if rows.len() != all.iter().filter(|record| !record.kind.is_permit()).count() {
            return None;
        }
        Self::of_rows(records, &rows, index)
    }

    fn of_rows(records: &PackedRecords, rows: &[Row<'_>], index: u64) -> Option<Self> {
        let own = rows.iter().filter(|row| row.group.is_empty());
        let instances = rows.partition_point(|row| row.record.kind == RecordKind::SERVICE);
        if rows.is_empty() {
            return None;
        }
        Some(Self {
            instances: instances as u32,
            checks: (rows.len() - instances) as u32,
            records: records.clone(),
            index,
            status: own.map(|row| row.status).max(),
            is_passing: rows.iter().all(|row| row.status == CheckStatus::Passing),
            ..Self::default()
        })
    }

    /// The node's services and checks with their indexes. `all` must be the result of unpacking
    /// `self.records`.
    pub(super) fn rows<'a>(&self, all: &'a UnpackedRecords) -> Vec<Row<'a>> {
        let mut rows = rows(all, self.index);
        let others: Vec<(usize, [i64; 3])> =
            postcard::from_bytes(&self.other_indexes).unwrap_or_default();
        for (at, distances) in others {
            let mut index = self.index;
            rows[at].indexes = distances.map(|distance| {
                index = index.wrapping_add_signed(distance);
                index
            });
        }
        rows
    }

    /// Builds the compressed form of a node that consists of the decoded services and checks in
    /// `part`, and the unchanged records in `rest`.
    ///
    /// A packed node shares `records` with the catalog, and stores only the indexes itself. That is
    /// correct only if readers should see exactly these records. Returns `None` if they differ, for
    /// example because a pending removal hides one.
    pub(super) fn pack<'a>(
        records: &PackedRecords,
        index: u64,
        part: &OfNode,
        rest: impl Iterator<Item = &'a Row<'a>>,
    ) -> Option<Self> {
        let all = records.unpack();
        let rows = rows(&all, index);
        let mut others = Vec::new();
        let mut rest = rest.peekable();
        let instances = part.instances.iter();
        let instances =
            instances.map(|i| (&i.key, &i.body, [i.create_index, i.modify_index, i.modify_index]));
        let checks = part.checks.iter();
        let checks = checks.map(|c| (&c.key, &c.body, [c.create_index, c.modify_index, c.written]));
        let mut part = instances.chain(checks);
        for (at, row) in rows.iter().enumerate() {
            let RecordRef { kind, id, body, .. } = row.record;
            let indexes = match rest.next_if(|other| other.record == row.record) {
                Some(same) => same.indexes,
                None => {
                    let (key, expected, indexes) = part.next()?;
                    if key.kind != kind || key.id() != id || **expected != *body {
                        return None;
                    }
                    indexes
                }
            };
            if indexes != row.indexes {
                let mut last = index;
                let distance = |i: u64| i.wrapping_sub(std::mem::replace(&mut last, i));
                others.push((at, indexes.map(distance).map(u64::cast_signed)));
            }
        }
        if part.next().is_some() || rest.next().is_some() {
            return None;
        }
        let other_indexes = postcard::to_allocvec(&others).ok()?[..].into();
        Some(Self { other_indexes, ..Self::of_rows(records, &rows, index)? })
    }

    /// Unpacks only the groups (an instance with its checks, or the node's own checks) that have a
    /// `wanted` row.
    pub(super) fn unpack(&self, id: NodeId, wanted: impl Fn(&Row<'_>) -> bool) -> OfNode {
        let all = self.records.unpack();
        let rows = self.rows(&all);
        let groups: BTreeSet<_> = rows.iter().filter(|r| wanted(r)).map(|r| r.group).collect();
        unpack(id, rows.iter().filter(|row| groups.contains(row.group)))
    }

    pub(super) fn unpack_all(&self, id: NodeId) -> OfNode {
        unpack(id, self.rows(&self.records.unpack()).iter())
    }

    pub(super) const fn has_notable(&self) -> bool {
        self.status.is_some() || !self.is_passing
    }

    pub(super) fn unpack_notable(&self, id: NodeId) -> OfNode {
        self.unpack(id, |row| row.group.is_empty() || row.status != CheckStatus::Passing)
    }

    pub(super) fn whole(&self, id: NodeId) -> &OfNode {
        self.whole.get_or(|| self.unpack_all(id))
    }

    pub(super) fn notable(&self, id: NodeId) -> &OfNode {
        self.notable.get_or(|| self.unpack_notable(id))
    }

    /// Applies changes, and decodes only the affected instances with their checks. `records` are
    /// the gossiped catalog's compressed records after the changes. Returns `None` if the result
    /// differs from them, because the node can then no longer share them.
    pub(super) fn change(
        &self,
        id: NodeId,
        changes: &[RecordChange],
        index: u64,
        records: &PackedRecords,
    ) -> Option<(Self, super::NodeUpdate)> {
        if let Some(whole) = self.whole.value.get() {
            let change = super::NodeUpdate::new(id, Arc::clone(whole), changes.to_vec(), index);
            let mut packed = Self::pack(records, self.index, &change.new, [].iter())?;
            packed.whole = self.whole.clone();
            packed.whole.value = Arc::clone(&change.new).into();
            return Some((packed, change));
        }
        let all = self.records.unpack();
        let mut groups = BTreeSet::new();
        for RecordChange { key, body, .. } in changes {
            if key.kind == RecordKind::CHECK {
                let both = all.get(key).map(|old| old.body).into_iter().chain(body.as_deref());
                groups.extend(both.filter_map(CheckRef::decode).map(|check| check.service_id));
            } else {
                groups.insert(key.id());
            }
        }
        let rows = self.rows(&all);
        let old = unpack(id, rows.iter().filter(|row| groups.contains(row.group)));
        let change = super::NodeUpdate::new(id, Arc::new(old), changes.to_vec(), index);
        let rest = rows.iter().filter(|row| !groups.contains(row.group));
        Some((Self::pack(records, self.index, &change.new, rest)?, change))
    }
}

/// Decodes service and check records into an `OfNode`. The rows must be sorted by key, which puts
/// instances before their checks.
fn unpack<'a>(node: NodeId, rows: impl Iterator<Item = &'a Row<'a>>) -> OfNode {
    let mut instances = Vec::<Instance>::new();
    let mut checks = Vec::new();
    for &Row { record, group, status, indexes: [create_index, modify_index, written] } in rows {
        let key = record.to_key();
        let body = record.to_body();
        if key.kind == RecordKind::SERVICE {
            let new = Instance::new(node, key, body, None, modify_index);
            instances.extend(new.map(|new| Instance { create_index, ..new }));
            continue;
        }
        let at = instances.binary_search_by(|i| i.id().cmp(group)).ok();
        let service = match at {
            Some(at) => Some(instances[at].key.clone()),
            None if group.is_empty() => None,
            None => RecordKey::service(group).ok(),
        };
        let check = Check { key, body, service, status, create_index, modify_index, written };
        checks.push((at, Arc::new(check)));
    }
    OfNode::assemble(instances, checks)
}
