//! Fuzzing of gRPC frames and xDS requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use bytes::BytesMut;
use prost::Message as _;
use quorate_certificates::fuzzing::Parser;
use quorate_proxy::plan::{Endpoints, Setup};
use serde_json::{from_value, json};

use super::{
    delta::Delta,
    grpc::{StreamEnd, framed, take},
    message::{Node, Request, Status},
    resources::{Kind, ProxySetup, Resources},
};

/// The fuzz targets for input from Envoy: gRPC frames, and sequences of xDS requests.
pub const XDS: [Parser; 2] = [
    Parser { check: frames, seeds: || vec![requests().iter().flat_map(framed).collect()] },
    Parser { check: session, seeds: || vec![requests().iter().flat_map(line).collect()] },
];

/// The resources of a proxy before and after its upstream has changed.
static RESOURCES: LazyLock<[Resources; 2]> = LazyLock::new(|| ["db", "cache"].map(resources));

fn resources(upstream: &str) -> Resources {
    let upstreams = json!([{"listen": ["127.0.0.1", 5000], "destination": {"name": upstream}}]);
    let proxy = json!({
        "service": "web", "listen": ["0.0.0.0", 21_000], "local": ["127.0.0.1", 80],
        "upstreams": upstreams,
    });
    let setup = json!({"services": {"web": {"key": upstream}}, "sidecars": {"proxy": proxy}});
    let setup: Setup = from_value(setup).expect("a setup");
    let own = ProxySetup::new(&setup, "proxy", false).expect("a proxy");
    let mut all = Resources::new(own);
    let reach = Endpoints { service: upstream.into(), ..Endpoints::default() };
    all.set_destination(own, &own.sidecar.upstreams[0].destination, Some(&reach));
    all
}

/// Seed requests: for each resource type, one that subscribes and one that unsubscribes.
fn requests() -> Vec<Request> {
    let pair = |kind: Kind| {
        let names: Vec<_> = RESOURCES[0].of(kind).keys().cloned().collect();
        let base = Request { type_url: kind.url().into(), ..Request::default() };
        let first = Request {
            node: Node::decode(&b"\x0a\x05proxy"[..]).ok(),
            resource_names_subscribe: names.clone(),
            initial_resource_versions: [(names[0].clone(), "old".into())].into(),
            ..base.clone()
        };
        let error_detail = Some(Status { message: "refused".into() });
        [first, Request { resource_names_unsubscribe: names, error_detail, ..base }]
    };
    Kind::ALL.into_iter().flat_map(pair).collect()
}

/// Decodes a stream in chunks of `size` bytes. Returns the requests, and the error if there is one.
fn read(stream: &[u8], size: usize) -> (Vec<Request>, Option<StreamEnd>) {
    let mut unread = BytesMut::new();
    let mut all = Vec::new();
    for part in stream.chunks(size) {
        unread.extend_from_slice(part);
        loop {
            match take(&mut unread) {
                Ok(Some(request)) => all.push(request),
                Ok(None) => break,
                Err(end) => return (all, Some(end)),
            }
        }
    }
    (all, None)
}

/// Checks that a stream decodes to the same requests however it is split into chunks, and that the
/// requests survive a round trip.
fn frames(data: &[u8]) -> bool {
    let whole = read(data, usize::MAX);
    assert_eq!(read(data, 3), whole);
    let again: Vec<u8> = whole.0.iter().flat_map(framed).collect();
    assert_eq!(read(&again, usize::MAX).0, whole.0);
    !whole.0.is_empty()
}

/// Encodes a request followed by the separator 0xff, which occurs in no UTF-8 text. Unlike a length
/// prefix, a separator stays correct when the fuzzer changes the request.
fn line(request: &Request) -> Vec<u8> {
    [request.encode_to_vec(), vec![0xff]].concat()
}

/// Plays a sequence of requests while the resources change. Checks that Envoy gets exactly the
/// resources that it has subscribed to, and nothing twice.
fn session(data: &[u8]) -> bool {
    let mut delta = Delta::default();
    let mut wanted = BTreeMap::<Kind, BTreeSet<String>>::new();
    let mut held = BTreeMap::<(Kind, String), String>::new();
    let requests = data.split(|byte| *byte == 0xff).filter_map(|bytes| Request::decode(bytes).ok());
    for (n, request) in requests.enumerate() {
        if let Some(kind) = Kind::of(&request.type_url) {
            let is_first = !wanted.contains_key(&kind);
            let names = wanted.entry(kind).or_default();
            names.retain(|name| !request.resource_names_unsubscribe.contains(name));
            names.extend(request.resource_names_subscribe.clone());
            if is_first && names.is_empty() && matches!(kind, Kind::Cluster | Kind::Listener) {
                names.insert("*".into());
            }
            if is_first {
                let versions = request.initial_resource_versions.iter();
                held.extend(
                    versions.map(|(name, version)| ((kind, name.clone()), version.clone())),
                );
            }
        }
        if delta.read(request).is_err() {
            return false;
        }
        let all = &RESOURCES[n / 3 % 2];
        let wants = |kind, name: &str| {
            wanted.get(&kind).is_some_and(|names| names.contains("*") || names.contains(name))
        };
        for answer in delta.answers(all) {
            let kind = Kind::of(&answer.type_url).expect("a known type");
            for name in answer.removed_resources {
                assert!(!all.of(kind).contains_key(&name), "{name} is removed, but exists");
                held.remove(&(kind, name));
            }
            for resource in answer.resources {
                assert!(wants(kind, &resource.name), "nobody has asked for {}", resource.name);
                held.insert((kind, resource.name), resource.version);
            }
        }
        for kind in Kind::ALL {
            for (name, item) in all.of(kind).iter().filter(|(name, _)| wants(kind, name)) {
                assert_eq!(held.get(&(kind, name.clone())), Some(&item.version), "{name}");
            }
        }
        assert!(delta.answers(all).is_empty(), "answers without a change");
    }
    !held.is_empty()
}
