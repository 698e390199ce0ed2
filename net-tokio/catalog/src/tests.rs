//! Tests that the readers of the catalog do not multiply one list of a node by another.

use std::{collections::BTreeSet, sync::Arc};

use quorate_core::catalog::{RecordChange, RecordKey};
use store::{access::Who, prepared::Wanted};

use crate::{
    doctor::{
        FindingId, diagnose, reminders,
        report::{Notice, NoticeKind, Report, Response, Survey},
    },
    history::{Change, Key, What, past::restore, timeline},
    prepared::instances,
    record::{
        CheckRecord,
        CheckStatus::{self, Critical, Passing},
        ServiceRecord,
    },
    testing::{CROWD, CROWDED_NODE, assert_linear, crowded},
    topics::Topic,
    view::{
        View,
        shared::{anticipate, temporary_key},
    },
};

fn check(id: &str, service_id: &str, status: CheckStatus) -> RecordChange {
    let record = CheckRecord { service_id: service_id.into(), status, ..CheckRecord::default() };
    RecordChange {
        owner: CROWDED_NODE,
        key: RecordKey::check(id).unwrap(),
        body: record.encode().ok(),
    }
}

#[test]
fn a_digest_reads_the_checks_of_a_node_once() {
    let digest = |view: &View| view.digest(&Topic::service("web"), |_| true);
    let passing = crowded("c", Passing);
    let critical = crowded("c", Critical);
    assert_linear(|| assert_ne!(digest(&passing), digest(&critical)));
}

#[test]
fn a_prepared_query_reads_the_checks_of_a_node_once() {
    let view = crowded("c", Critical);
    for (tags, ignored, count) in [
        ("blue V1 v1 !red", CROWD, CROWD),
        ("blue", CROWD - 1, 0),
        ("blue red", CROWD, 0),
        ("v1 !BLUE", CROWD, 0),
    ] {
        let wanted = Wanted {
            service: "web".into(),
            tags: Some(tags.split(' ').map(String::from).collect()),
            ignore_check_ids: Some((0..ignored).map(|n| format!("c{n}")).collect()),
            ..Wanted::default()
        };
        assert_linear(|| assert_eq!(instances(&view, &Who::unrestricted(), &wanted).len(), count));
    }
}

#[test]
fn a_node_check_in_a_private_view_reads_no_instances() {
    let mut view = crowded("c", Passing);
    let changes = (0..CROWD).map(|n| check(&format!("c{n}"), "", Critical));
    let states = changes.clone().map(|c| (What::Record(c.key), c.owner, c.body, 10)).collect();
    assert_linear(|| assert_eq!(restore(&view, states).node_health(CROWDED_NODE), Critical));
    assert_linear(|| {
        for RecordChange { owner, key, body } in changes {
            anticipate(&mut view, &[(temporary_key(&(owner, key)).unwrap(), body)]);
        }
    });
    assert_eq!(view.node_health(CROWDED_NODE), Critical);
}

/// A survey in which the connections of these `sources` to `web` fail.
fn survey(view: View, sources: &[String]) -> Survey {
    let notice = |source: &String| Notice {
        kind: NoticeKind::OutboundFails,
        subject: "web".into(),
        detail: source.clone(),
    };
    let report = Report { notices: sources.iter().map(notice).collect(), ..Report::default() };
    let responses = [(CROWDED_NODE, Response::Report(Arc::new(report), (0, 0)))].into();
    Survey { view: Arc::new(view), responses, refuting: BTreeSet::new() }
}

/// The number of findings about failing connections, before they are merged.
fn mesh_findings(survey: &Survey) -> usize {
    let count = std::cell::Cell::new(0);
    diagnose(survey, &|finding| {
        count.set(count.get() + usize::from(finding.is(FindingId::MeshFailing)));
        false
    });
    count.get()
}

#[test]
fn doctor_reads_the_maintenance_modes_of_a_node_once() {
    let survey = survey(crowded("_service_maintenance:", Critical), &["api".into()]);
    assert_linear(|| assert_eq!(mesh_findings(&survey), 1));
    let found = reminders(&survey, &|_| true);
    assert_eq!(found.iter().filter(|f| f.is(FindingId::InMaintenance)).count(), CROWD);
}

#[test]
fn doctor_names_each_sidecar_once_and_limits_the_copies() {
    let extra = [("Kind", r#""connect-proxy""#), ("Proxy", r#"{"DestinationServiceName":"web"}"#)];
    let extra = extra.map(|(name, json)| (name.into(), json.into())).into();
    let sidecar = ServiceRecord { name: "sidecar".into(), extra, ..ServiceRecord::default() };
    let mut view = crowded("c", Passing);
    for id in (0..CROWD).map(|n| format!("sidecar-{n}")) {
        let key = RecordKey::service(&id).unwrap();
        let service = RecordChange { owner: CROWDED_NODE, key, body: sidecar.encode().ok() };
        view.services.apply_unwatched(vec![service, check(&id, &id, Critical)], 30);
    }
    assert_eq!(mesh_findings(&survey(view.clone(), &["api".into()])), CROWD);
    // A finding has the source twice, so 128 fill the limit. The next pair still gets one.
    assert_eq!(mesh_findings(&survey(view, &["x".repeat(256 << 10), "api".into()])), 128 + 1);
}

#[test]
fn a_timeline_is_shortened_if_its_changes_affect_too_many_instances() {
    let view = crowded("c", Passing);
    let flips = |service_id: &str| {
        let state = |at: u64| check("c0", service_id, [Passing, Critical][at as usize % 2]);
        let flip = |at| {
            let key = Key { at, what: What::Record(state(at).key), node: CROWDED_NODE };
            (key, Change { before: state(at - 1).body, after: state(at).body })
        };
        Vec::from_iter((1..=12_000).rev().map(flip))
    };
    assert_eq!(timeline::shorten(&view, &mut flips("web-0")), None);
    let mut of_node = flips("");
    assert_eq!(timeline::shorten(&view, &mut of_node), Some(2000));
    assert_eq!(of_node.len() * CROWD, 2_000_000);
    let rows = timeline::rows(&view, (11_998, 12_001), &of_node[..2], &|_| true);
    let (_, web) = rows.iter().find(|(name, _)| name == "web").unwrap();
    assert_eq!(*web, [(11_998, [CROWD, 0, 0]), (11_999, [0, 0, CROWD]), (12_000, [CROWD, 0, 0])]);
}
