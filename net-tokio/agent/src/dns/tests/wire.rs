//! Tests of the DNS server with real packets, faulty recursors and arbitrary bytes.

use std::time::Duration;

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query},
    rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption},
};
use proptest::prelude::*;
use quorate_base::{forward::MAX_FORWARDS, sockets::DatagramSocket};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::timeout,
};

use super::*;

/// Generous timeout, so that a busy machine does not fail the tests.
const SOON: Duration = Duration::from_secs(30);

struct Bench {
    server: DnsServer,
    udp: SocketAddr,
    tcp: SocketAddr,
    _parts: HandleParts,
}

async fn serve(config: DnsConfig, view: View) -> Bench {
    let (handle, parts) = agent(view);
    let udp = DatagramSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addrs = (udp.socket().local_addr().unwrap(), tcp.local_addr().unwrap());
    let server = DnsServer::start(handle, config, vec![udp], vec![tcp]).unwrap();
    Bench { server, udp: addrs.0, tcp: addrs.1, _parts: parts }
}

fn query(name: &str, kind: RecordType, edns_bytes: Option<u16>) -> Message {
    let mut m = Message::new(4711, MessageType::Query, OpCode::Query);
    m.metadata.recursion_desired = true;
    m.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    if let Some(bytes) = edns_bytes {
        let mut edns = Edns::new();
        edns.set_max_payload(bytes);
        m.set_edns(edns);
    }
    m
}

async fn send_udp(to: SocketAddr, packet: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(packet, to).await.unwrap();
    let mut buf = vec![0; 65_535];
    let n = timeout(SOON, socket.recv(&mut buf)).await.unwrap().unwrap();
    buf.truncate(n);
    buf
}

async fn send_tcp(stream: &mut TcpStream, packet: &[u8]) -> Vec<u8> {
    stream.write_u16(packet.len() as u16).await.unwrap();
    stream.write_all(packet).await.unwrap();
    let n = timeout(SOON, stream.read_u16()).await.unwrap().unwrap();
    let mut buf = vec![0; usize::from(n)];
    timeout(SOON, stream.read_exact(&mut buf)).await.unwrap().unwrap();
    buf
}

async fn udp(to: SocketAddr, m: &Message) -> (Message, usize) {
    let bytes = send_udp(to, &m.to_vec().unwrap()).await;
    (Message::from_vec(&bytes).unwrap(), bytes.len())
}

#[tokio::test]
async fn both_transports_answer_with_the_right_flags() {
    let b = serve(DnsConfig::default(), view(members())).await;
    let q = query("Agent-TWO.node.consul.", RecordType::A, None);
    let (got, _) = udp(b.udp, &q).await;
    assert_eq!(got.metadata.id, 4711);
    assert_eq!(got.metadata.message_type, MessageType::Response);
    assert!(got.metadata.authoritative && got.metadata.recursion_desired);
    assert!(!got.metadata.recursion_available && !got.metadata.truncation);
    assert_eq!(lines(&got.answers), ["Agent-TWO.node.consul. 0 IN A 172.20.20.11"]);
    assert_eq!(got.queries[0].name().to_string(), "Agent-TWO.node.consul.");
    assert!(got.edns.is_none());
    // Several queries over one connection.
    let mut stream = TcpStream::connect(b.tcp).await.unwrap();
    for _ in 0..3 {
        let bytes = send_tcp(&mut stream, &q.to_vec().unwrap()).await;
        assert_eq!(Message::from_vec(&bytes).unwrap(), got);
    }
    let addrs = (b.udp, b.tcp);
    b.server.shutdown().await;
    UdpSocket::bind(addrs.0).await.expect("the UDP socket is closed");
    assert!(TcpStream::connect(addrs.1).await.is_err(), "still listening");
}

#[tokio::test]
async fn a_malformed_edns_option_gets_formerr_with_edns() {
    let b = serve(DnsConfig::default(), view(members())).await;
    let packet = b"\0\x07\0\0\0\x01\0\0\0\0\0\x01\x06consul\0\0\x01\0\x01\
        \0\0\x29\x04\xd0\0\0\0\0\0\x04\xfd\xe9\0\x09";
    let reply = Message::from_vec(&send_udp(b.udp, packet).await).unwrap();
    assert_eq!((reply.metadata.response_code, reply.edns.is_some()), (ResponseCode::FormErr, true));
}

/// Found by fuzzing: a compression pointer in the question was copied into the reply, where it
/// pointed to different bytes.
#[tokio::test]
async fn a_compressed_question_is_malformed() {
    let b = serve(DnsConfig::default(), view(members())).await;
    let mut packet = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 0xc0, 2, 0, 1, 0, 1];
    let reply = send_udp(b.udp, &packet).await;
    assert_eq!(reply, [0, 7, 0x81, 1, 0, 0, 0, 0, 0, 0, 0, 0], "FORMERR and nothing else");
    // A name that ends in plain labels instead of the compression pointer is looked up normally.
    packet.splice(14..16, *b"\x06consul\x00");
    let reply = Message::from_vec(&send_udp(b.udp, &packet).await).unwrap();
    assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain);
}

#[tokio::test]
async fn replies_fit_their_transport() {
    let config = DnsConfig { udp_answer_limit: 200, enable_truncate: true, ..DnsConfig::default() };
    let b = serve(config, many_servers(200)).await;
    let name = "consul.service.consul.";
    for (edns, limit) in
        [(None, 512), (Some(100), 512), (Some(900), 900), (Some(1232), 1232), (Some(2000), 2000)]
    {
        for kind in [RecordType::A, RecordType::SRV] {
            let (got, n) = udp(b.udp, &query(name, kind, edns)).await;
            assert!(n <= limit, "{n} bytes for {edns:?}");
            assert!(got.metadata.truncation, "{kind} {edns:?}");
            assert!(n + 80 > limit, "only {n} bytes of {limit} used");
            let size = got.edns.map(|e| usize::from(e.max_payload()));
            assert_eq!(size, edns.map(|_| limit), "unexpected EDNS size in the reply");
        }
    }
    let mut stream = TcpStream::connect(b.tcp).await.unwrap();
    let q = query(name, RecordType::SRV, None).to_vec().unwrap();
    let got = Message::from_vec(&send_tcp(&mut stream, &q).await).unwrap();
    assert_eq!((got.answers.len(), got.additionals.len()), (200, 200));
    assert!(!got.metadata.truncation);
    let (got, _) = udp(b.udp, &query(name, RecordType::SRV, Some(65_535))).await;
    assert_eq!((got.answers.len(), got.additionals.len()), (200, 200));
    // Clients on other hosts get only as many bytes as fit into an unfragmented datagram.
    let (handle, _parts) = agent(many_servers(200));
    let zone = Zone::new(&handle.info, DnsConfig::default()).unwrap();
    let responder = Arc::new(Responder::new(handle, zone, 1));
    let packet = query(name, RecordType::SRV, Some(65_535)).to_vec().unwrap();
    let from = ([10, 0, 0, 9], 4000).into();
    let far = reply_to_packet(&responder, &packet, from, Transport::Udp).await.unwrap();
    assert!((1150..=1232).contains(&far.len()), "{} bytes", far.len());
}

#[tokio::test]
async fn a_sample_of_instances_is_cut_without_tc() {
    let config = DnsConfig { udp_answer_limit: 200, ..DnsConfig::default() };
    let b = serve(config, many_servers(200)).await;
    for edns in [None, Some(1232)] {
        let (got, _) = udp(b.udp, &query("consul.service.consul.", RecordType::SRV, edns)).await;
        assert!((5..50).contains(&got.answers.len()) && !got.metadata.truncation, "{got}");
    }
}

#[tokio::test]
async fn instances_are_left_out_with_their_addresses() {
    // Two of the instances share an address.
    let web = |n: u16| {
        let address = format!("10.0.0.{}", n.max(2));
        services::instance(2, &format!("web-{n}"), &address, n, &[])
    };
    let b = serve(DnsConfig::default(), services::with((1..=40).map(web).collect())).await;
    for (size, all) in [(600, false), (1232, false), (4096, true)] {
        let (got, n) = udp(b.udp, &query("web.service.consul.", RecordType::SRV, Some(size))).await;
        let targets = got.answers.iter().map(|r| match &r.data {
            hickory_proto::rr::RData::SRV(srv) => srv.target.to_string(),
            other => panic!("{other}"),
        });
        let targets: std::collections::BTreeSet<_> = targets.collect();
        assert_eq!(targets, got.additionals.iter().map(|r| r.name.to_string()).collect());
        assert_eq!((targets.len() == 39, got.metadata.truncation), (all, false));
        assert!(all || n + 80 > usize::from(size), "only {n} bytes of {size} used");
    }
}

#[tokio::test]
async fn additional_records_are_removed_first_without_tc() {
    // An address and 480 bytes of metadata do not fit into 512 bytes.
    let mut all = members();
    let value = "v".repeat(475);
    Arc::make_mut(&mut all[1].record).meta = Pairs::new([("k", value.as_str())]).unwrap();
    let b = serve(DnsConfig::default(), view(all)).await;
    let (got, _) = udp(b.udp, &query("agent-two.node.consul.", RecordType::A, None)).await;
    assert_eq!((got.answers.len(), got.additionals.len()), (1, 0));
    assert!(!got.metadata.truncation);
    let (got, _) = udp(b.udp, &query("agent-two.node.consul.", RecordType::TXT, None)).await;
    assert_eq!((got.answers.len(), got.metadata.truncation), (0, true));
}

#[tokio::test]
async fn response_codes_of_invalid_queries() {
    let b = serve(DnsConfig::default(), view(members())).await;
    let base = query("agent-one.node.consul.", RecordType::A, None);
    let code = |m: Message| async move { udp(b.udp, &m).await.0.metadata.response_code };
    for op in [OpCode::Update, OpCode::Notify, OpCode::Status] {
        let mut m = base.clone();
        m.metadata.op_code = op;
        assert_eq!(code(m).await, ResponseCode::NotImp, "{op:?}");
    }
    let mut m = base.clone();
    m.queries.clear();
    assert_eq!(code(m).await, ResponseCode::FormErr);
    let mut m = base.clone();
    m.add_query(base.queries[0].clone());
    assert_eq!(code(m).await, ResponseCode::FormErr);
    let mut m = query("agent-one.node.consul.", RecordType::A, Some(1232));
    m.edns.as_mut().unwrap().set_version(1);
    assert_eq!(u16::from(code(m).await), 16, "BADVERS");
    assert_eq!(code(query("consul.", RecordType::AXFR, None)).await, ResponseCode::NotImp);
    // A truncated question gets FORMERR. Replies and packets without a full header are ignored.
    let bytes = base.to_vec().unwrap();
    let got = Message::from_vec(&send_udp(b.udp, &bytes[..20]).await).unwrap();
    assert_eq!((got.metadata.id, got.metadata.response_code), (4711, ResponseCode::FormErr));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut looped = bytes.clone();
    looped[2] |= 0x80;
    socket.send_to(&looped, b.udp).await.unwrap();
    socket.send_to(&bytes[..11], b.udp).await.unwrap();
    let mut marked = bytes;
    marked[..2].copy_from_slice(&[7, 7]);
    socket.send_to(&marked, b.udp).await.unwrap();
    let mut buf = [0; 512];
    timeout(SOON, socket.recv(&mut buf)).await.unwrap().unwrap();
    assert_eq!(buf[..2], [7, 7], "something else was answered first");
}

/// A recursor that answers every query with 192.0.2.`n`, after two forged replies.
async fn upstream(n: u8, truncate: bool) -> SocketAddr {
    // Retry, because another test may hold the same port number for UDP.
    let (tcp, addr, socket) = loop {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = tcp.local_addr().unwrap();
        if let Ok(socket) = UdpSocket::bind(addr).await {
            break (tcp, addr, socket);
        }
    };
    let reply = move |packet: &[u8]| {
        let mut m = Message::from_vec(packet).unwrap().into_response();
        let name = m.queries[0].name().clone();
        let data = hickory_proto::rr::RData::A(std::net::Ipv4Addr::new(192, 0, 2, n).into());
        m.add_answer(Record::from_rdata(name, 60, data));
        m
    };
    tokio::spawn(async move {
        let mut buf = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut buf).await {
            let good = reply(&buf[..len]);
            let mut wrong_id = good.clone();
            wrong_id.metadata.id ^= 1;
            wrong_id.answers.clear();
            let mut wrong_name = good.clone();
            wrong_name.queries[0].set_name(Name::from_ascii("evil.example.").unwrap());
            let mut last = good.clone();
            if truncate {
                last.answers.clear();
                last.metadata.truncation = true;
            }
            for m in [wrong_id, wrong_name, last] {
                let _ = socket.send_to(&m.to_vec().unwrap(), from).await;
            }
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let len = stream.read_u16().await.unwrap();
            let mut packet = vec![0; usize::from(len)];
            stream.read_exact(&mut packet).await.unwrap();
            let bytes = reply(&packet).to_vec().unwrap();
            stream.write_u16(bytes.len() as u16).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        }
    });
    addr
}

fn recursing(recursors: Vec<SocketAddr>) -> DnsConfig {
    let recursor_timeout = Duration::from_millis(300);
    DnsConfig { recursors, recursor_timeout, ..DnsConfig::default() }
}

#[tokio::test]
async fn recursors_are_used_in_order_and_forged_replies_are_ignored() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    // A socket that is connected to another address: its port refuses our queries, and no other
    // process can take it.
    let deaf = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    deaf.connect("127.0.0.1:1").await.unwrap();
    let closed = deaf.local_addr().unwrap();
    let first = upstream(1, false).await;
    let second = upstream(2, false).await;
    let order = vec![closed, silent.local_addr().unwrap(), first, second];
    let b = serve(recursing(order), view(members())).await;
    let q = query("example.com.", RecordType::A, None);
    let (got, _) = udp(b.udp, &q).await;
    assert_eq!(lines(&got.answers), ["example.com. 60 IN A 192.0.2.1"]);
    assert_eq!(got.metadata.id, 4711);
    assert!(got.metadata.recursion_available && !got.metadata.authoritative);
    let mut stream = TcpStream::connect(b.tcp).await.unwrap();
    let bytes = send_tcp(&mut stream, &q.to_vec().unwrap()).await;
    assert_eq!(Message::from_vec(&bytes).unwrap().answers.len(), 1);
    // Names in the agent's own domain are not forwarded. The reply has the flag RA.
    let (got, _) = udp(b.udp, &query("nobody.node.consul.", RecordType::A, None)).await;
    assert_eq!(got.metadata.response_code, ResponseCode::NXDomain);
    assert!(got.metadata.recursion_available && got.metadata.authoritative);
}

#[tokio::test]
async fn the_host_name_of_a_service_is_resolved() {
    let outside = services::instance(2, "web", "web.example.com", 80, &[]);
    let inside = services::instance(2, "db", "agent-two.node.consul", 80, &[]);
    let alias = services::instance(2, "alias", "web.service.consul", 80, &[]);
    let view = services::with(vec![outside, inside, alias]);
    let b = serve(recursing(vec![upstream(4, false).await]), view).await;
    for (name, want) in [
        ("web.service.consul.", &["CNAME web.example.com.", "A 192.0.2.4"][..]),
        ("db.service.consul.", &["CNAME agent-two.node.consul.", "A 172.20.20.11"]),
        (
            "alias.service.consul.",
            &["CNAME web.service.consul.", "CNAME web.example.com.", "A 192.0.2.4"],
        ),
    ] {
        let (got, _) = udp(b.udp, &query(name, RecordType::A, None)).await;
        let got: Vec<_> = lines(&got.answers);
        assert!(got.iter().zip(want).all(|(line, end)| line.ends_with(end)), "{got:?}");
        assert_eq!(got.len(), want.len());
    }
}

#[tokio::test]
async fn a_truncated_reply_is_requested_again_over_tcp() {
    let b = serve(recursing(vec![upstream(3, true).await]), view(members())).await;
    let (got, _) = udp(b.udp, &query("example.com.", RecordType::A, Some(1232))).await;
    assert_eq!(lines(&got.answers), ["example.com. 60 IN A 192.0.2.3"]);
    assert!(!got.metadata.truncation && got.edns.is_some());
}

/// A recursor whose response to every query is shaped by the function `reply`.
async fn fixed(reply: impl Fn(Message) -> Message + Send + 'static) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buf = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut buf).await {
            let m = Message::from_vec(&buf[..len]).unwrap().into_response();
            let _ = socket.send_to(&reply(m).to_vec().unwrap(), from).await;
        }
    });
    addr
}

fn coded(mut m: Message, code: ResponseCode) -> Message {
    m.metadata.response_code = code;
    m
}

#[tokio::test]
async fn a_recursor_that_refuses_costs_no_time() {
    let bare = |code| {
        fixed(move |mut m| {
            m.queries.clear();
            coded(m, code)
        })
    };
    let unable = fixed(|m| coded(m, ResponseCode::NotImp)).await;
    let refusing = [
        bare(ResponseCode::Refused).await,
        unable,
        bare(ResponseCode::FormErr).await,
        fixed(|m| coded(m, ResponseCode::ServFail)).await,
    ];
    let q = query("example.com.", RecordType::A, None);
    for first in refusing {
        let recursors = vec![first, upstream(5, false).await];
        // The client would time out if the server waited for the refusing recursor's timeout.
        let config = DnsConfig { recursor_timeout: SOON * 2, ..recursing(recursors) };
        let b = serve(config, view(members())).await;
        let (got, _) = udp(b.udp, &q).await;
        assert_eq!(lines(&got.answers), ["example.com. 60 IN A 192.0.2.5"]);
    }
    // If no recursor can answer, the client gets the recursor's response code.
    let b = serve(recursing(vec![unable]), view(members())).await;
    assert_eq!(udp(b.udp, &q).await.0.metadata.response_code, ResponseCode::NotImp);
}

/// The EDNS Client Subnet of a reply, with its scope prefix length.
fn subnet_of(m: &Message) -> Option<(String, u8)> {
    match m.edns.as_ref()?.option(EdnsCode::Subnet)? {
        EdnsOption::Subnet(s) => {
            Some((format!("{}/{}", s.addr(), s.source_prefix()), s.scope_prefix()))
        }
        _ => None,
    }
}

#[tokio::test]
async fn what_a_recursor_says_about_its_answer_is_kept() {
    let validating = fixed(|mut m| {
        m.metadata.authentic_data = true;
        let mut subnet = "192.0.2.0/24".parse::<ClientSubnet>().unwrap();
        subnet.set_scope_prefix(16);
        let mut edns = Edns::new();
        edns.options_mut().insert(EdnsOption::Subnet(subnet));
        edns.options_mut().insert(EdnsOption::Unknown(15, vec![0, 3]));
        edns.options_mut().insert(EdnsOption::Unknown(10, vec![1; 8]));
        m.set_edns(edns);
        m
    });
    let b = serve(recursing(vec![validating.await]), view(members())).await;
    let ask = |name| {
        let mut q = query(name, RecordType::A, Some(1232));
        let subnet = "192.0.2.0/24".parse::<ClientSubnet>().unwrap();
        q.edns.as_mut().unwrap().options_mut().insert(EdnsOption::Subnet(subnet));
        q
    };
    let (got, _) = udp(b.udp, &ask("example.com.")).await;
    assert!(got.metadata.authentic_data);
    assert_eq!(subnet_of(&got), Some(("192.0.2.0/24".into(), 16)));
    let options = got.edns.unwrap().options().as_ref().len();
    assert_eq!(options, 2, "the cookie is not for the client");
    // The agent's own answers have scope 0, which means that they are valid for all clients.
    let (got, _) = udp(b.udp, &ask("agent-one.node.consul.")).await;
    assert!(!got.metadata.authentic_data);
    assert_eq!(subnet_of(&got), Some(("192.0.2.0/24".into(), 0)));
}

#[tokio::test]
async fn a_slow_query_does_not_hold_up_others_on_its_connection() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let slow = vec![silent.local_addr().unwrap()];
    let config = DnsConfig { recursor_timeout: SOON * 2, ..recursing(slow) };
    let b = serve(config, view(members())).await;
    let mut stream = TcpStream::connect(b.tcp).await.unwrap();
    let mut packet = query("example.com.", RecordType::A, None).to_vec().unwrap();
    packet[..2].copy_from_slice(&[1, 1]);
    stream.write_u16(packet.len() as u16).await.unwrap();
    stream.write_all(&packet).await.unwrap();
    let own = query("agent-one.node.consul.", RecordType::A, None).to_vec().unwrap();
    let got = Message::from_vec(&send_tcp(&mut stream, &own).await).unwrap();
    assert_eq!((got.metadata.id, got.answers.len()), (4711, 1));
    // The client half-closes the connection, and must still get the slow reply.
    stream.shutdown().await.unwrap();
    let mut buf = [0; 512];
    let (len, from) = silent.recv_from(&mut buf).await.unwrap();
    let late = Message::from_vec(&buf[..len]).unwrap().into_response().to_vec().unwrap();
    silent.send_to(&late, from).await.unwrap();
    let n = timeout(SOON, stream.read_u16()).await.unwrap().unwrap();
    timeout(SOON, stream.read_exact(&mut buf[..usize::from(n)])).await.unwrap().unwrap();
    assert_eq!(buf[..2], [1, 1]);
}

#[tokio::test]
async fn all_addresses_of_a_large_service_fit_into_a_tcp_reply() {
    let web = |n: u16| {
        let address = format!("10.1.{}.{}", n / 256, n % 256);
        services::instance(2, &format!("web-{n}"), &address, 80, &[])
    };
    let b = serve(DnsConfig::default(), services::with((0..4000).map(web).collect())).await;
    let mut stream = TcpStream::connect(b.tcp).await.unwrap();
    let q = query("Web.service.consul.", RecordType::A, None).to_vec().unwrap();
    let got = Message::from_vec(&send_tcp(&mut stream, &q).await).unwrap();
    let all: std::collections::BTreeSet<_> = lines(&got.answers).into_iter().collect();
    assert_eq!((all.len(), got.metadata.truncation), (4000, false));
    assert!(
        all.contains("Web.service.consul. 0 IN A 10.1.15.159"),
        "the name is that of the question"
    );
}

#[tokio::test]
async fn forwarded_queries_are_limited_and_do_not_block_others() {
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let config = DnsConfig {
        recursors: vec![silent.local_addr().unwrap()],
        recursor_timeout: SOON * 2,
        ..DnsConfig::default()
    };
    let b = serve(config, view(members())).await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let outside = query("example.com.", RecordType::A, None).to_vec().unwrap();
    let mut buf = [0; 512];
    for sent in 0.. {
        assert!(sent <= MAX_FORWARDS, "no bound");
        client.send_to(&outside, b.udp).await.unwrap();
        // A reply to the next query shows that the server has read the previous one.
        let mut own = query("agent-one.node.consul.", RecordType::A, None);
        own.metadata.id = 1;
        client.send_to(&own.to_vec().unwrap(), b.udp).await.unwrap();
        let n = timeout(SOON, client.recv(&mut buf)).await.unwrap().unwrap();
        let got = Message::from_vec(&buf[..n]).unwrap();
        if got.metadata.id != 1 {
            assert_eq!(got.metadata.response_code, ResponseCode::ServFail);
            assert_eq!(sent, MAX_FORWARDS);
            break;
        }
    }
}

#[tokio::test]
async fn a_server_refuses_itself_as_a_recursor() {
    for listen in ["127.0.0.1:0", "0.0.0.0:0"] {
        let (handle, _parts) = agent(view(members()));
        let socket = DatagramSocket::bind(listen.parse().unwrap()).unwrap();
        let port = socket.socket().local_addr().unwrap().port();
        let own = SocketAddr::from(([127, 0, 0, 1], port));
        let started = DnsServer::start(handle, recursing(vec![own]), vec![socket], Vec::new());
        assert!(matches!(started, Err(DnsError::OwnRecursor(a)) if a == own), "{listen}");
    }
}

#[tokio::test]
async fn incomplete_and_oversized_queries_close_only_their_connection() {
    let b = serve(DnsConfig::default(), view(members())).await;
    let mut half = TcpStream::connect(b.tcp).await.unwrap();
    half.write_all(&[0, 40, 1, 2]).await.unwrap();
    let mut huge = TcpStream::connect(b.tcp).await.unwrap();
    huge.write_all(&[0xff, 0xff, 0]).await.unwrap();
    let mut buf = [0; 1];
    let closed = timeout(SOON, huge.read(&mut buf)).await.unwrap();
    assert!(matches!(closed, Ok(0) | Err(_)));
    let mut good = TcpStream::connect(b.tcp).await.unwrap();
    let q = query("agent-one.node.consul.", RecordType::A, None).to_vec().unwrap();
    assert!(!send_tcp(&mut good, &q).await.is_empty());
    let closed = timeout(SOON, half.read(&mut buf)).await.unwrap();
    assert!(matches!(closed, Ok(0) | Err(_)), "an idle connection is closed");
}

proptest! {
    /// Arbitrary bytes, alone or inserted into a valid query, get no reply or a valid one.
    #[test]
    fn arbitrary_bytes_never_panic(
        noise in proptest::collection::vec(any::<u8>(), 0..600),
        at in 0_usize..80,
        edns in proptest::option::of(any::<u16>()),
        mix in any::<bool>(),
    ) {
        let mut packet = noise.clone();
        if mix {
            packet = query("agent-two.node.consul.", RecordType::ANY, edns).to_vec().unwrap();
            for (slot, byte) in packet.iter_mut().skip(at).zip(noise.iter().take(3)) {
                *slot = *byte;
            }
        }
        let (handle, _parts) = agent(view(members()));
        let zone = Zone::new(&handle.info, DnsConfig::default()).unwrap();
        let responder = Arc::new(Responder::new(handle, zone, 1));
        let from = ([127, 0, 0, 1], 9).into();
        let protocol = hickory_server::net::xfer::Protocol::Udp;
        let mut reply = Vec::new();
        crate::dns::packet::reply_to(&responder.state(), None, &packet, from, protocol, &mut reply);
        if !reply.is_empty() {
            prop_assert!(reply.len() >= 12 && reply.len() <= 1232);
            prop_assert_eq!(&reply[..2], &packet[..2]);
            prop_assert_eq!(reply[2] & 0x80, 0x80);
            prop_assert!(packet[2] & 0x80 == 0, "a reply was answered");
            prop_assert!(Message::from_vec(&reply).is_ok());
        }
    }
}
