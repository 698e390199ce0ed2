//! An outline lists the names and states of a node's instances and checks, for counting and
//! searching. It borrows from the encoded records, which is several times cheaper than decoding
//! them.

use quorate_core::catalog::{RecordKind, UnpackedRecords};

use super::{OfNode, instance::service_name};
use crate::record::{CheckRef, CheckStatus, ServiceRef};

/// The encoded services and checks of one node, from which an [`Outline`] borrows.
#[derive(Debug)]
pub struct NodeRecords<'a> {
    pub(super) packed: Option<UnpackedRecords>,
    pub(super) plain: Option<&'a OfNode>,
}

impl NodeRecords<'_> {
    /// Builds the outline of the node's instances and checks.
    pub fn outline(&self) -> Outline<'_> {
        let mut all = Outline::default();
        for record in self.packed.iter().flat_map(UnpackedRecords::iter) {
            let id = record.id;
            let body = record.body;
            match record.kind {
                RecordKind::SERVICE => all.instances.push(InstanceOutline { id, body }),
                RecordKind::CHECK => all.checks.extend(CheckOutline::new(id, body)),
                _ => {}
            }
        }
        if let Some(node) = self.plain {
            let instances = node.instances.iter();
            all.instances.extend(instances.map(|i| InstanceOutline { id: i.id(), body: &i.body }));
            all.checks
                .extend(node.checks.iter().filter_map(|c| CheckOutline::new(c.id(), &c.body)));
        }
        all
    }
}

/// A service instance whose record is borrowed and not decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InstanceOutline<'a> {
    /// The instance's ID.
    pub id: &'a str,
    /// The instance's encoded [`ServiceRecord`](crate::record::ServiceRecord).
    pub body: &'a [u8],
}

impl<'a> InstanceOutline<'a> {
    /// The name of the instance's service.
    pub fn service(self) -> &'a str {
        service_name(self.body)
    }
}

/// A health check's IDs and status, borrowed from its encoded record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckOutline<'a> {
    /// The check's ID.
    pub id: &'a str,
    /// The ID of the checked instance. Empty for a node check.
    pub service_id: &'a str,
    /// The latest result.
    pub status: CheckStatus,
    body: &'a [u8],
}

impl<'a> CheckOutline<'a> {
    fn new(id: &'a str, body: &'a [u8]) -> Option<Self> {
        let CheckRef { service_id, status, .. } = CheckRef::decode(body)?;
        Some(Self { id, service_id, status, body })
    }

    /// The check's name, notes and output.
    pub fn texts(self) -> [&'a str; 3] {
        let (name, _, _, notes, output): (_, &[u8], u8, _, _) =
            postcard::from_bytes(self.body).unwrap_or_default();
        [name, notes, output]
    }
}

/// The instances and checks of one node, borrowed from their encoded records.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outline<'a> {
    /// The node's instances, sorted by ID.
    pub instances: Vec<InstanceOutline<'a>>,
    /// The node's checks, sorted by ID.
    pub checks: Vec<CheckOutline<'a>>,
}

fn write_at<T>(all: &mut Vec<T>, place: Result<usize, usize>, new: Option<T>) {
    match (place, new) {
        (Ok(at), Some(new)) => all[at] = new,
        (Ok(at), None) => drop(all.remove(at)),
        (Err(at), Some(new)) => all.insert(at, new),
        (Err(_), None) => {}
    }
}

impl<'a> Outline<'a> {
    fn find(&self, id: &str) -> Result<usize, usize> {
        self.instances.binary_search_by(|i| i.id.cmp(id))
    }

    /// The name of the service that a check belongs to. Empty for a node check, or if its instance
    /// is missing.
    pub fn service_of(&self, check: &CheckOutline<'_>) -> &'a str {
        self.find(check.service_id).map_or("", |at| self.instances[at].service())
    }

    /// Each instance with its [health](crate::view::View::health). All are critical unless the node
    /// `is_up`.
    pub fn health(&self, is_up: bool) -> Vec<(InstanceOutline<'a>, CheckStatus)> {
        let failing = || self.checks.iter().filter(|check| check.status != CheckStatus::Passing);
        let own = failing().filter(|check| check.service_id.is_empty()).map(|check| check.status);
        let node =
            if is_up { own.max().unwrap_or(CheckStatus::Passing) } else { CheckStatus::Critical };
        let mut all: Vec<_> = self.instances.iter().map(|i| (*i, node)).collect();
        for check in failing() {
            if let Ok(at) = self.find(check.service_id) {
                all[at].1 = all[at].1.max(check.status);
            }
        }
        all
    }

    /// Adds or replaces the instance or check with this ID, or removes it if `body` is `None`.
    pub(crate) fn write(&mut self, kind: RecordKind, id: &'a str, body: Option<&'a [u8]>) {
        if kind == RecordKind::SERVICE {
            let body = body.filter(|body| ServiceRef::decode(body).is_some());
            let place = self.find(id);
            write_at(&mut self.instances, place, body.map(|body| InstanceOutline { id, body }));
        } else if kind == RecordKind::CHECK {
            let place = self.checks.binary_search_by(|check| check.id.cmp(id));
            write_at(&mut self.checks, place, body.and_then(|body| CheckOutline::new(id, body)));
        }
    }
}
