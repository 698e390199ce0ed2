//! Records of the catalog with any key and any content, as another agent could send them. Readers
//! ignore what they do not understand, and DNS and HTTP go on answering.
#![no_main]

use std::{
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use libfuzzer_sys::fuzz_target;
use net_tokio::{
    catalog::view::View,
    dns::{DnsConfig, Responder, Transport, Zone, reply_to_packet},
    handle::AgentHandle,
    http::{HttpConfig, HttpStreams},
    pool::driver::Publisher,
    servers::access::AccessConfig,
};
use quorate_core::{
    Command, Config, Durable, Instant, Name, Node, NodeId, Pairs, Role,
    catalog::{Body, RecordKey, RecordKind},
};
use quorate_fuzz::{agent, http, label};

/// One fuzzed record: whether it is shared (owned by no agent), its kind, its ID and its content.
type Input<'a> = (bool, u8, &'a str, &'a [u8]);

const PATHS: [&str; 5] = [
    "/v1/catalog/nodes",
    "/v1/catalog/services",
    "/v1/health/state/any",
    "/v1/health/service/web",
    "/v1/prometheus/sd",
];

fn node() -> Node {
    let info = agent::info();
    let config = Config {
        name: Name::new("agent-one").expect("a name"),
        addr: info.advertise,
        label: label(),
        keys: None,
        role: Role::Client,
        tags: Pairs::default(),
        meta: Pairs::default(),
        durable: Durable::new(NodeId::from_random([1; 16])),
        rejoin_after_leave: false,
        tuning: Arc::default(),
        limits: Arc::default(),
    };
    let mut node = Node::new(config, [1; 32], Instant::ZERO).expect("a node");
    while let Some(save) = node.poll_persist() {
        node.handle_persisted(Instant::ZERO, save.token);
    }
    node
}

/// A DNS query of the record type `kind` for `web.LABEL.consul`.
fn query(label: &str, kind: u8) -> Vec<u8> {
    let mut packet = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for part in ["web", label, "consul", ""] {
        packet.push(part.len() as u8);
        packet.extend_from_slice(part.as_bytes());
    }
    packet.extend([0, kind, 0, 1]);
    packet
}

fuzz_target!(|data: &[u8]| {
    let Ok(all) = postcard::from_bytes::<Vec<Input<'_>>>(data) else { return };
    let mut node = node();
    for (is_shared, kind, id, body) in all {
        let (Ok(key), Ok(body)) = (RecordKey::new(RecordKind(kind), id), Body::new(body.to_vec()))
        else {
            continue;
        };
        let command = match is_shared {
            true => Command::SetShared { entries: vec![(key, Some(body))] },
            false => Command::SetRecords { changes: vec![(key, Some(body))], replace: false },
        };
        node.command(Instant::ZERO, command).expect("a command that is accepted");
    }
    let publisher = Publisher::new(&mut node, label(), Duration::ZERO);
    let view = View::clone(&publisher.published().view.load());
    let handle = AgentHandle::new(agent::info(), view, AccessConfig::default()).0;
    let zone = Zone::new(&agent::info(), DnsConfig::default()).expect("a domain");
    let responder = Arc::new(Responder::new(handle.clone(), zone, 1));
    let from = SocketAddr::from(([10, 0, 0, 9], 4000));
    for (label, kind) in [("service", 1), ("service", 33), ("node", 1), ("node", 255)] {
        let packet = query(label, kind);
        let mut reply = pin!(reply_to_packet(&responder, &packet, from, Transport::Udp));
        let reply = reply.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(reply, Poll::Ready(Some(_))), "no reply");
    }
    let server = HttpStreams::new(handle, HttpConfig::default());
    for path in PATHS {
        let reply =
            http::ask(&server, format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes());
        let is_right = reply.is_empty() || reply.starts_with(b"HTTP/1.1 200 OK");
        assert!(is_right, "{path}: {}", String::from_utf8_lossy(&reply));
    }
});
