//! Tests of which received records a catalog accepts, and which changes it reports to its caller.

use alloc::{vec, vec::Vec};

use super::{Body, Catalog, Entry, Learned, RecordKey, Replica, Top};
use crate::identity::NodeId;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn entry(key: &str, body: u8) -> Entry {
    (RecordKey::service(key).unwrap(), Body::new(vec![body]).ok())
}

/// An empty catalog of agent 0 that compresses the records of other agents from the first byte on.
fn packing() -> Catalog {
    Catalog { packed_from: 0, ..Catalog::new(id(0)) }
}

/// Tells the catalog that `owner` has two records with this body, as of the change `number`.
fn learn(catalog: &mut Catalog, owner: u8, number: u64, body: u8) -> Learned {
    let all = vec![entry("a", body), entry("b", body)];
    catalog.learn(id(owner), Top::of(number, &all), true, all, usize::MAX)
}

/// Drains the catalog's pending changes, and yields the first byte of each body.
fn reported(catalog: &mut Catalog) -> impl Iterator<Item = u8> {
    core::iter::from_fn(|| catalog.next_change(false)).map(|c| c.body.unwrap()[0])
}

#[test]
fn only_a_later_change_is_taken() {
    let mut catalog = packing();
    let learned = [2, 2, 1].map(|number| learn(&mut catalog, 1, number, number as u8));
    assert_eq!(learned, [Learned::New, Learned::Known, Learned::Outdated]);
    assert_eq!(Vec::from_iter(reported(&mut catalog)), [2, 2]);
}

#[test]
fn unpublished_records_are_listed_under_this_agent_only() {
    let mut catalog = packing();
    catalog.edit(vec![entry("a", 7)], false).unwrap();
    learn(&mut catalog, 1, 1, 1);
    let bodies = |owner| Vec::from_iter(catalog.records(id(owner)).map(|(_, body)| body[0]));
    assert_eq!([0, 1].map(bodies), [vec![7], vec![1, 1]]);
}

#[test]
fn packed_records_are_reported_as_they_are_now_and_nothing_stays_unpacked() {
    let mut catalog = packing();
    learn(&mut catalog, 1, 1, 10);
    learn(&mut catalog, 2, 1, 20);
    assert_eq!(Vec::from_iter(reported(&mut catalog)), [10, 10, 20, 20]);
    learn(&mut catalog, 1, 2, 11);
    learn(&mut catalog, 2, 2, 21);
    assert_eq!(reported(&mut catalog).next(), Some(11));
    learn(&mut catalog, 1, 3, 12);
    assert_eq!(Vec::from_iter(reported(&mut catalog)), [12, 12, 21, 21]);
    let is_small = |set: &Replica| matches!(set, Replica::Packed(p) if p.unpacked.get().is_none());
    assert!(catalog.sets.values().all(is_small) && catalog.reporting.is_none());
}

#[test]
fn an_owner_that_is_forgotten_before_it_was_reported_leaves_nothing_behind() {
    let mut catalog = packing();
    learn(&mut catalog, 1, 1, 1);
    catalog.forget(id(1));
    assert_eq!((catalog.owner_count(), catalog.bytes(), catalog.unreported.len()), (0, 0, 0));
    assert_eq!(catalog.next_change(false), None);
}

#[test]
fn a_copy_in_steps_equals_one_that_is_made_at_once() {
    let mut catalog = packing();
    for owner in 1..=5 {
        learn(&mut catalog, owner, 1, owner);
    }
    catalog.set_down(id(2), true);
    let mut copy = super::CatalogCopy::default();
    assert_eq!([2; 3].map(|owners| catalog.extend_copy(&mut copy, owners)), [false, false, true]);
    assert_eq!(copy, catalog.copy());
}
