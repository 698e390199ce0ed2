//! Tests that lookups return the same, whether or not the records of nodes are stored compressed.

use proptest::prelude::*;
use quorate_core::catalog::RecordChange;

use super::*;
use crate::{
    record::{CheckRecord, ServiceRecord},
    topics::Touched,
    view::BulkLoad,
};

const NAMES: [&str; 3] = ["web", "DB", "cache"];

fn node(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn service() -> impl Strategy<Value = (RecordKey, Body)> {
    (0..4, 0..3_usize, 0..4_usize, 0..3, any::<bool>()).prop_map(|(id, name, tags, ip, native)| {
        let record = ServiceRecord {
            name: NAMES[name].into(),
            tags: ["a", "b", "a"].map(String::from)[..tags].into(),
            address: if ip > 0 { format!("10.0.0.{ip}") } else { String::new() },
            extra: Vec::from_iter(native.then(|| ("Connect".into(), r#"{"Native":true}"#.into()))),
            ..ServiceRecord::default()
        };
        // A published `CreateIndex` can be lower or higher than the index of arrival.
        let create_index = [None, Some(1 << 41), Some(1 << 43), None][tags];
        let body = record.encode_with_create_index(create_index).unwrap();
        (RecordKey::service(&format!("s{id}")).unwrap(), body)
    })
}

fn check() -> impl Strategy<Value = (RecordKey, Body)> {
    (0..5, 0..5, any::<bool>(), 0..2, 0..2_u64).prop_map(|(id, of, passes, output, since)| {
        let record = CheckRecord {
            service_id: if of < 4 { format!("s{of}") } else { String::new() },
            status: if passes { CheckStatus::Passing } else { CheckStatus::Critical },
            output: format!("{output}"),
            since: since * 1_790_000_000,
            ..CheckRecord::default()
        };
        (RecordKey::check(&format!("c{id}")).unwrap(), record.encode().unwrap())
    })
}

fn entry() -> impl Strategy<Value = (RecordKey, Option<Body>)> {
    (prop_oneof![service(), check()], 0..30).prop_map(|((key, body), how)| match how {
        0 => (key, Body::new(vec![200]).ok()),
        1..8 => (key, None),
        _ => (key, Some(body)),
    })
}

/// A record that a host can sign, but that no registration would produce.
fn odd_entry() -> impl Strategy<Value = (RecordKey, Option<Body>)> {
    use prop::{collection::vec, sample::select};
    let text = || select(&["", ".", "web", "WEB", "a..db", "\0", "\u{130}", "::ffff:10.0.0.1"][..]);
    let field = select(&["Kind", "Proxy", "Connect", "Ports"][..]);
    let json = select(
        &[
            "",
            "[]",
            r#""connect-proxy""#,
            r#"{"Native":true}"#,
            r#"{"DestinationServiceName":"web"}"#,
        ][..],
    );
    let fields = (text(), vec(text(), 0..3), text(), vec((field, json), 0..5));
    let odd_service = fields.prop_map(|(name, tags, address, extra)| {
        let record = ServiceRecord {
            name: name.into(),
            tags: tags.into_iter().map(String::from).collect(),
            address: address.into(),
            extra: extra.into_iter().map(|(name, json)| (name.into(), json.into())).collect(),
            ..ServiceRecord::default()
        };
        (RecordKey::service("s0").unwrap(), record.encode().unwrap())
    });
    let record = prop_oneof![odd_service, service(), check()];
    (record, 0..10, 0..40_usize, any::<u8>()).prop_map(|((key, body), how, at, new)| {
        let mut bytes = body.to_vec();
        if let Some(byte) = bytes.get_mut(at) {
            *byte = new;
        }
        let body = Body::new(bytes).ok();
        match how {
            0 => (key, None),
            1 => (RecordKey::new(RecordKind(new % 16), key.id()).unwrap(), body),
            2 | 3 => (RecordKey::new(key.kind, "").unwrap(), body),
            _ => (key, body),
        }
    })
}

/// Runs the lookups selected by `kind` and formats their results. Each kind decompresses a
/// different part of the index.
fn read(all: &Services, kind: u8) -> String {
    let nodes = [0, 1, 2].map(node);
    match kind {
        0 => format!("{:?}", NAMES.map(|name| (all.get(name), all.secure(name)))),
        1 => format!("{:?}", nodes.map(|id| all.of_node(id))),
        2 => format!("{:?}", Vec::from_iter(all.iter())),
        3 => format!("{:?}", [1, 2].map(|n| all.by_ip([10, 0, 0, n].into()))),
        4 => format!("{:?}", nodes.map(|id| Vec::from_iter(all.own_checks(id)))),
        5 => {
            let checks = nodes.iter().filter_map(|id| all.notable_of(*id));
            let checks = checks.flat_map(|n| n.checks.iter());
            format!("{:?}", Vec::from_iter(checks.filter(|c| c.status != CheckStatus::Passing)))
        }
        6 => format!("{:?}", Vec::from_iter(all.listings().map(|s| (s.name(), s.tags())))),
        7 => format!(
            "{:?}",
            Vec::from_iter(all.listings().map(|s| (all.failing(s), s.nodes().count())))
        ),
        8 => {
            let records = nodes.map(|id| all.records_on(id));
            let peeked = nodes.map(|id| (all.peek(id), all.peek_own_checks(id), all.totals(id)));
            let counts = Vec::from_iter(all.listings().map(ServiceListing::instance_count));
            assert_eq!(all.instance_count(), counts.iter().sum::<usize>());
            format!("{peeked:?} {counts:?} {:?}", records.each_ref().map(|r| r.outline()))
        }
        _ => format!("{:?}", nodes.map(|n| (all.node_status(n), all.has_node(n), all.names_on(n)))),
    }
}

proptest! {
    #[test]
    fn odd_records_affect_no_other_node_and_leave_no_trace(
        honest in service(),
        steps in prop::collection::vec(
            (prop::collection::vec(odd_entry(), 1..5), any::<bool>(), 0u8..10), 1..12,
        ),
    ) {
        let mut all = Services::default();
        let touched = &mut Touched::default();
        let honest = RecordChange { owner: node(0), key: honest.0, body: Some(honest.1) };
        all.apply(vec![honest], 1, |_| None, touched);
        let before = Vec::from_iter((0..10).map(|kind| read(&all, kind)));
        let owner = node(1);
        let mut set = BTreeMap::new();
        for (entries, is_packed, reader) in steps {
            let changes = BTreeMap::from_iter(entries).into_iter().map(|(key, body)| {
                set.remove(&key);
                set.extend(body.clone().map(|body| (key.clone(), body)));
                RecordChange { owner, key, body }
            });
            let changes = changes.collect();
            let records = PackedRecords::from(&set);
            let mut bulk = BulkLoad::default();
            if is_packed && !all.has_node(owner) && bulk.add(owner, &records, 2) {
                bulk.finish(&mut all, touched);
            } else {
                all.apply_packed(changes, 2, |_| None, |_| is_packed.then_some(&records), touched);
            }
            read(&all, reader);
        }
        let removals = set.into_keys().map(|key| RecordChange { owner, key, body: None });
        all.apply(removals.collect(), 3, |_| None, touched);
        prop_assert_eq!(Vec::from_iter((0..10).map(|kind| read(&all, kind))), before);
        prop_assert!(all.by_suffix.is_empty());
    }

    #[test]
    fn answers_indexes_and_topics_are_the_same(
        steps in prop::collection::vec(
            (0u8..3, prop::collection::vec(entry(), 1..5), 0..12, 0u8..10), 1..40,
        ),
    ) {
        let mut plain = Services::default();
        let mut packed = Services::default();
        let mut sets = [(); 3].map(|()| BTreeMap::new());
        for (step, (n, entries, how, reader)) in (0..).zip(steps) {
            let owner = node(n);
            let set = &mut sets[usize::from(n)];
            let index = (1 << 42) + step * 1024;
            let before = PackedRecords::from(&*set);
            let changes = BTreeMap::from_iter(entries).into_iter().map(|(key, body)| {
                set.remove(&key);
                set.extend(body.clone().map(|body| (key.clone(), body)));
                RecordChange { owner, key, body }
            });
            let changes: Vec<_> = changes.collect();
            let records = PackedRecords::from(&*set);
            let name = |id: NodeId| Some(id.to_string());
            let mut wanted = Touched::default();
            plain.apply(changes.clone(), index, name, &mut wanted);
            let mut bulk = BulkLoad::default();
            let mut found = Touched::default();
            if how > 5 && !packed.has_node(owner) && bulk.add(owner, &records, index) {
                bulk.finish(&mut packed, &mut found);
            } else {
                // `how` picks the compressed records that `apply_packed` is offered: none (0),
                // outdated ones that it must not use (1), or the current ones.
                let source = |_| (how > 0).then_some(if how == 1 { &before } else { &records });
                packed.apply_packed(changes, index, name, source, &mut found);
                prop_assert_eq!(found.shown(), wanted.shown());
            }
            if how > 1 && set.values().all(|body| body.len() > 1) {
                prop_assert!(packed.nodes.get(&owner).is_none());
            }
            if how % 2 == 0 {
                packed.release_idle();
            }
            prop_assert_eq!(read(&packed, reader), read(&plain, reader));
            for name in NAMES {
                let instances = plain.get(name).into_iter().flat_map(|s| s.instances().iter());
                let newest = instances.map(|i| i.shown_create_index()).max().unwrap_or(0);
                prop_assert_eq!(plain.newest_create_index(name), newest);
                prop_assert!(packed.newest_create_index(name) >= newest);
            }
        }
        for reader in 0..10 {
            prop_assert_eq!(read(&packed, reader), read(&plain, reader));
        }
        packed.release_idle();
        prop_assert_eq!(packed.release_idle(), !packed.packed.is_empty());
        prop_assert!(!packed.release_idle());
    }
}

#[test]
fn a_service_that_changes_while_it_is_unpacked_is_unpacked_afterwards() {
    let add = |all: &mut Services, n| {
        let body =
            ServiceRecord { name: "web".into(), ..ServiceRecord::default() }.encode().unwrap();
        let key = RecordKey::service("web").unwrap();
        let records = PackedRecords::from(&BTreeMap::from([(key.clone(), body.clone())]));
        let changes = vec![RecordChange { owner: node(n), key, body: Some(body) }];
        all.apply_packed(changes, 1, |_| None, |_| Some(&records), &mut Touched::default());
        Arc::clone(all.services.get("web").unwrap())
    };
    let mut all = Services::default();
    let web = add(&mut all, 0);
    // These lookups must not fill `complete`, the cache of the service's decoded instances.
    assert!(all.get_if("web", false, |_| false).is_none() && all.is_offered("web"));
    assert!(all.failing(all.listing("WEB").unwrap()).is_empty());
    assert!(web.packed.as_ref().unwrap().complete.value.get().is_none());
    web.packed.as_ref().unwrap().complete.get_or(|| {
        let next = add(&mut all, 1).packed.clone().unwrap();
        assert_eq!(next.complete.value.get().map(|web| web.instances().len()), Some(2));
        Service::default()
    });
}
