//! External nodes with their services and checks, as snapshots contain them.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_core::catalog::{Body, RecordKey, RecordKind};

use super::{
    View,
    shared::{coordinate_body, coordinate_key, key_on, node_key},
};

/// A record in a snapshot: kind, ID and body.
type Saved = (u8, String, Bytes);

/// The kinds of records that external nodes have.
const KINDS: [RecordKind; 4] =
    [RecordKind::NODE, RecordKind::SERVICE, RecordKind::CHECK, RecordKind::COORDINATE];

fn records(view: &View) -> Vec<(RecordKey, Body)> {
    let mut all = Vec::new();
    for entry in view.hosts.iter() {
        let Some(node) = &entry.external else { continue };
        let id = entry.record.id;
        let name = node.name.as_str();
        // Encoding cannot fail, because these keys and bodies all came from valid records.
        all.extend(node_key(name).ok().zip(node.encode().ok()));
        let coordinate = view.coordinates.get(&id).and_then(|c| coordinate_body(c).ok());
        all.extend(coordinate_key(name).ok().zip(coordinate));
        let Some(of_node) = view.services.of_node(id) else { continue };
        let services = of_node.instances.iter().map(|i| (i.key(), &i.body));
        let checks = of_node.checks.iter().map(|c| (c.key(), &c.body));
        let both = services.chain(checks);
        all.extend(both.filter_map(|(key, body)| Some((key_on(name, key).ok()?, body.clone()))));
    }
    all
}

/// The records of all external nodes.
pub fn export(view: &View) -> Vec<Saved> {
    let saved = |(key, body): (RecordKey, Body)| {
        (key.kind.0, key.id().to_owned(), Bytes::copy_from_slice(&body))
    };
    records(view).into_iter().map(saved).collect()
}

/// The changes that replace all external nodes by those of a snapshot. Records of kinds that only
/// later versions know are left out. `None`: a record is too long.
pub fn replacement(view: &View, saved: &[Saved]) -> Option<Vec<(RecordKey, Option<Body>)>> {
    let mut changes: BTreeMap<_, _> =
        records(view).into_iter().map(|(key, _)| (key, None)).collect();
    for (kind, id, body) in saved.iter().filter(|(kind, ..)| KINDS.contains(&RecordKind(*kind))) {
        let key = RecordKey::new(RecordKind(*kind), id).ok()?;
        changes.insert(key, Some(Body::new(body.to_vec()).ok()?));
    }
    Some(changes.into_iter().collect())
}
