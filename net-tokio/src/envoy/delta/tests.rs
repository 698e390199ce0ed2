//! Tests of the delta xDS responses to the requests that Envoy sends.

use quorate_proxy::plan::Transport;

use super::*;
use crate::envoy::resources::tests::{ID, reach, resources, setup};

const WANTED: [(Kind, &[&str]); 5] = [
    (Kind::Cluster, &[]),
    (Kind::Instances, &["service_DB"]),
    (Kind::Secret, &["certificate", "authorities"]),
    (Kind::Listener, &[]),
    (Kind::Filter, &["intentions"]),
];

fn request(kind: Kind, names: &[&str]) -> Request {
    let resource_names_subscribe = names.iter().map(ToString::to_string).collect();
    Request { type_url: kind.url().into(), resource_names_subscribe, ..Request::default() }
}

/// The stream state for an Envoy that has reconnected and already has these resources.
fn with(all: &Resources) -> Delta {
    let mut delta = Delta::default();
    for (kind, names) in WANTED {
        let versions = all.of(kind).iter().map(|(name, item)| (name.clone(), item.version.clone()));
        let initial_resource_versions = versions.collect();
        delta.read(Request { initial_resource_versions, ..request(kind, names) }).unwrap();
    }
    delta
}

/// The pending responses, one line each: the resource type, then `+added` and `-removed` names.
fn answers(delta: &mut Delta, all: &Resources) -> Vec<String> {
    let line = |answer: Response| {
        let added = answer.resources.iter().map(|r| format!(" +{}", r.name));
        let removed = answer.removed_resources.iter().map(|name| format!(" -{name}"));
        let kind = Kind::of(&answer.type_url).unwrap();
        format!("{kind:?}{}", added.chain(removed).collect::<String>())
    };
    delta.answers(all).into_iter().map(line).collect()
}

fn usual() -> Resources {
    resources(&setup(), Some(&reach(&[("10.0.0.1:21000", Transport::Proxy)])))
}

/// The stream state for an Envoy that has received all current resources.
fn settled() -> Delta {
    let mut delta = with(&usual());
    delta.answers(&usual());
    delta
}

#[test]
fn envoy_gets_what_it_asks_for_once() {
    let mut delta = Delta::default();
    let all = usual();
    assert!(answers(&mut delta, &all).is_empty());
    for ((kind, names), want) in WANTED.into_iter().zip([
        "Cluster +local_app +service_DB",
        "Instances +service_DB",
        "Secret +authorities +certificate",
        "Listener +public_listener:0.0.0.0:21000 +upstream:127.0.0.1:5000",
        "Filter +intentions",
    ]) {
        delta.read(request(kind, names)).unwrap();
        assert_eq!(answers(&mut delta, &all), [want]);
        // Envoy's ACK causes no further response.
        delta.read(request(kind, &[])).unwrap();
        assert!(answers(&mut delta, &all).is_empty());
    }
    delta.read(request(Kind::Secret, &["certificate", "unknown"])).unwrap();
    assert_eq!(answers(&mut delta, &all), ["Secret +certificate"]);
}

#[test]
fn after_a_restart_nothing_changes_also_while_instances_are_unknown() {
    let mut delta = with(&usual());
    let empty = ["Secret", "Cluster", "Instances", "Filter", "Listener"];
    assert_eq!(answers(&mut delta, &resources(&setup(), None)), empty);
    assert!(answers(&mut delta, &usual()).is_empty());
    assert_eq!(
        answers(&mut delta, &resources(&setup(), Some(&reach(&[])))),
        ["Instances +service_DB"]
    );
}

#[test]
fn a_new_envoy_does_not_wait_for_unknown_instances() {
    let mut delta = with(&Resources::default());
    assert!(
        answers(&mut delta, &resources(&setup(), None)).contains(&"Instances +service_DB".into())
    );
    assert_eq!(answers(&mut delta, &usual()), ["Instances +service_DB"]);
}

#[test]
fn a_changed_cluster_gets_its_instances_again() {
    let mut setup = setup();
    setup.sidecars.get_mut(ID).unwrap().upstreams[0].patience_ms = 9;
    let all = resources(&setup, Some(&reach(&[("10.0.0.1:21000", Transport::Proxy)])));
    assert_eq!(answers(&mut settled(), &all), ["Cluster +service_DB", "Instances +service_DB"]);
}

#[test]
fn a_listener_is_removed_before_its_cluster() {
    let mut setup = setup();
    let mut delta = settled();
    setup.sidecars.get_mut(ID).unwrap().upstreams.clear();
    let want = ["Listener -upstream:127.0.0.1:5000", "Cluster -service_DB"];
    assert_eq!(answers(&mut delta, &resources(&setup, None)), want);
    let resource_names_unsubscribe = vec!["service_DB".into()];
    delta.read(Request { resource_names_unsubscribe, ..request(Kind::Instances, &[]) }).unwrap();
    let want = ["Cluster +service_DB", "Listener +upstream:127.0.0.1:5000"];
    assert_eq!(answers(&mut delta, &usual()), want);
}

#[test]
fn listeners_can_be_repeated() {
    let mut delta = settled();
    delta.repeat_listeners();
    let want = "Listener +public_listener:0.0.0.0:21000 +upstream:127.0.0.1:5000";
    assert_eq!(answers(&mut delta, &usual()), [want]);
    assert!(answers(&mut delta, &usual()).is_empty());
}

#[test]
fn names_are_limited() {
    let mut delta = Delta::default();
    let mut add = |n: usize| delta.read(request(Kind::Instances, &[&format!("{n:0>1000}")]));
    assert_eq!(
        (0..2000).position(|n| add(n).is_err()),
        Some(MAX_NAME_BYTES / (1000 + NAME_OVERHEAD_BYTES))
    );
}
