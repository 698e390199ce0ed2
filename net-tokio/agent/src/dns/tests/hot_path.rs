//! The hot path, which writes bytes directly, must answer like the general path through hickory.

use std::{
    collections::BTreeSet,
    pin::pin,
    task::{Context as TaskContext, Poll, Waker},
    time::Duration,
};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query},
    rr::{RData, rdata::opt::EdnsOption},
};
use hickory_server::{net::xfer::Protocol, server::Request};
use quorate_host::net::{DatagramSocket, UdpClient};
use tokio::time::timeout;

use super::{
    services::{instance, with},
    *,
};

fn catalog() -> View {
    let mut all = vec![
        instance(2, "web", "", 1, &[]),
        instance(2, "web-1", "", 2, &["a.b"]),
        instance(2, "web-2", "10.1.1.2", 8085, &["v1", "Canary"]),
        instance(1, "web-3", "10.1.1.2", 8085, &["v1"]),
        instance(1, "web-4", "10.1.1.2", 8080, &["udp"]),
        instance(3, "web-5", "", 3, &[]),
        instance(5, "down", "", 1, &[]),
        instance(8, "odd", "", 1, &[]),
        instance(2, "named", "agent-one.node.consul", 81, &[]),
    ];
    for n in 0..90 {
        all.push(instance(1, &format!("many-{n}"), &format!("10.2.0.{n}"), 80 + n, &[]));
        all.push(instance(2, &format!("six-{n}"), &format!("2001:db8::{n}"), 81, &[]));
    }
    with(all)
}

fn configs() -> [DnsConfig; 4] {
    let soa = SoaConfig { expire_s: u32::MAX, min_ttl_s: 70_000, ..SoaConfig::default() };
    let service_ttl = ServiceTtl::new(vec![("w*".into(), 100_000)]);
    let recursors = vec!["127.0.0.1:9".parse().unwrap()];
    let usual = DnsConfig::default;
    [
        usual(),
        DnsConfig { enable_truncate: true, node_ttl_s: 7, soa, service_ttl, ..usual() },
        DnsConfig { udp_answer_limit: 99, node_meta_txt: false, recursors, ..usual() },
        DnsConfig { a_record_limit: Some(2), enable_truncate: true, ..usual() },
    ]
}

fn query(name: &str, kind: RecordType, edns_bytes: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    if let Some(bytes) = edns_bytes {
        let mut edns = Edns::new();
        edns.set_max_payload(bytes).options_mut().insert(EdnsOption::Unknown(10, vec![7; 8]));
        message.set_edns(edns);
    }
    message.to_vec().unwrap()
}

/// Asserts that the fast `write_reply` and the general `respond` give the same reply to `packet`.
/// Returns `false` if `write_reply` does not handle this query.
fn compare(handle: &AgentHandle, zone: &Zone, packet: &[u8], protocol: Protocol) -> bool {
    let seed = packet.iter().map(|byte| u64::from(*byte)).sum();
    let [hot, cold] =
        [(); 2].map(|()| Arc::new(Responder::new(handle.clone(), zone.clone(), seed)));
    let from = SocketAddr::from(([10, 0, 0, 9], 4000));
    let mut out = Vec::new();
    if hot.state().write_reply(packet, from, protocol, &mut out).is_none() {
        return false;
    }
    let request = Request::from_bytes(packet.to_vec(), from, protocol).unwrap();
    let cx = &mut TaskContext::from_waker(Waker::noop());
    let Poll::Ready(expected) = pin!(cold.respond(&request, None)).poll(cx) else { panic!() };
    let [mut got, expected] = [&out, &expected].map(|bytes| {
        let mut message = Message::from_vec(bytes).unwrap();
        for record in &mut message.authorities {
            let RData::SOA(soa) = &mut record.data else { panic!("{record}") };
            soa.serial = 0;
        }
        message
    });
    if protocol == Protocol::Udp {
        assert!(out.len() <= usize::from(got.max_payload()), "{got}");
        if got.queries[0].query_type() == RecordType::SRV && expected.answers.len() > 12 {
            got.answers.truncate(expected.answers.len());
            got.additionals.truncate(expected.additionals.len());
        }
    }
    // Compare the text too, because message equality ignores TTLs and the case of names.
    assert_eq!(got.to_string(), expected.to_string());
    assert_eq!(got, expected);
    true
}

#[test]
fn usual_queries_get_the_same_replies() {
    let (handle, _parts) = agent(catalog());
    let usual = "agent-two.node Agent-One.NODE.dc1 web.eu.example.node eu.example.node gone.node \
        No.Node.DC1.dc web.service WEB.service.dc1 v1.web.service b.web.service _web._tcp \
        _web._v1.service many.service six.service down.service none.service web.connect";
    let unusual = "named.service odd.service node 0a000001.addr web.service.dc2 web.query";
    let sizes = [None, Some(512), Some(700), Some(4096)].map(|bytes| (bytes, Protocol::Udp));
    for (config, domain) in configs().into_iter().zip(["consul", "ALT.example"].iter().cycle()) {
        let zone = Zone::new(&info(), config).unwrap();
        for name in usual.split(' ').chain(unusual.split(' ')) {
            for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
                for (bytes, protocol) in sizes.into_iter().chain([(None, Protocol::Tcp)]) {
                    let packet = query(&format!("{name}.{domain}."), kind, bytes);
                    let is_hot = compare(&handle, &zone, &packet, protocol);
                    assert!(is_hot || unusual.split(' ').any(|n| n == name), "{name} {kind}");
                }
            }
        }
    }
}

#[test]
fn damaged_queries_get_the_same_replies_or_leave_the_hot_path() {
    let (handle, _parts) = agent(catalog());
    let zone = Zone::new(&info(), DnsConfig::default()).unwrap();
    let packet = query("web.service.consul.", RecordType::SRV, Some(1232));
    for at in 0..packet.len() {
        assert!(!compare(&handle, &zone, &packet[..at], Protocol::Udp), "cut at {at}");
        for byte in 0..=u8::MAX {
            let mut changed = packet.clone();
            changed[at] = byte;
            compare(&handle, &zone, &changed, Protocol::Udp);
        }
    }
}

#[tokio::test]
async fn each_query_of_a_burst_is_answered_from_the_address_that_it_asked() {
    let (handle, _parts) = agent(catalog());
    let socket = DatagramSocket::bind("0.0.0.0:0".parse().unwrap()).unwrap();
    let listen = socket.local_addr().unwrap();
    let mut clients = Vec::new();
    for n in 0..60 {
        // A connected socket drops replies that come from another address.
        let client =
            UdpClient::connect(([127, 0, 0, 1 + n % 3], listen.port()).into()).await.unwrap();
        let kind = if n % 4 == 0 { RecordType::ANY } else { RecordType::A };
        let mut packet = query("many.service.consul.", kind, None);
        packet[1] = n;
        if n % 7 == 0 {
            client.send(b"no query").await.unwrap();
        }
        client.send(&packet).await.unwrap();
        clients.push((n, client));
    }
    let server = DnsServer::start(handle, DnsConfig::default(), vec![socket], vec![]).unwrap();
    let mut buf = [0; 512];
    let mut samples = BTreeSet::new();
    for (n, client) in clients {
        let length =
            timeout(Duration::from_secs(30), client.recv(&mut buf)).await.unwrap().unwrap();
        let answers = Message::from_vec(&buf[..length]).unwrap().answers;
        assert_eq!((buf[1], answers.len()), (n, 3));
        samples.insert(lines(&answers));
    }
    assert!(samples.len() > 55, "queries get the same instances");
    server.shutdown().await;
}
