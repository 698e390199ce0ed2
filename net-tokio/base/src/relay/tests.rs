//! Tests with DNS servers that fail, are silent, or send forged replies.

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RecordType},
};
use tokio::net::TcpListener;

use super::*;

/// Generous timeout, so that a busy machine does not fail the tests.
const SOON: Duration = Duration::from_secs(60);

fn query(name: &str) -> Vec<u8> {
    let mut message = Message::query();
    message.metadata.id = 4711;
    message.metadata.authentic_data = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    // An EDNS record with an unknown option, which the relay must pass on unchanged.
    let edns = [0, 0, 41, 16, 0, 0, 0, 0x80, 0, 0, 5, 0xff, 0xfe, 0, 1, 7];
    let mut packet = message.to_vec().unwrap();
    packet[11] = 1;
    [&packet[..], &edns].concat()
}

/// A fake reply: the query with response flags, and trailing bytes that the relay must preserve.
fn reply(query: &[u8], code: ResponseCode) -> Vec<u8> {
    let mut reply = [query, b"tail"].concat();
    reply[2] |= 0x80;
    reply[3] = u8::try_from(u16::from(code)).unwrap() | 0x20;
    reply
}

/// A server that always answers with this code. `None`: it does not answer.
async fn server(code: Option<ResponseCode>) -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buf = [0; 512];
        loop {
            let (n, from) = socket.recv_from(&mut buf).await.unwrap();
            let Some(code) = code else { continue };
            // First send replies with a wrong ID and a wrong question, which the relay must ignore.
            let mut forged = reply(&buf[..n], ResponseCode::NoError);
            forged[0] ^= 1;
            socket.send_to(&forged, from).await.unwrap();
            let other = reply(&query("evil.example."), ResponseCode::NoError);
            socket.send_to(&[&buf[..2], &other[2..]].concat(), from).await.unwrap();
            socket.send_to(&reply(&buf[..n], code), from).await.unwrap();
        }
    });
    addr
}

async fn ask(servers: &[SocketAddr]) -> Option<Vec<u8>> {
    let query = query("example.com.");
    timeout(SOON, first_reply(servers.to_vec(), &query, false, &|_, _| {})).await.unwrap()
}

#[tokio::test]
async fn queries_and_replies_are_not_changed() {
    let sent = query("example.com.");
    let want = Some(reply(&sent, ResponseCode::NXDomain));
    assert_eq!(ask(&[server(Some(ResponseCode::NXDomain)).await]).await, want);

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut query = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut query).await.unwrap();
        let reply = reply(&query, ResponseCode::NXDomain);
        stream.write_u16(reply.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&reply).await.unwrap();
    });
    assert_eq!(
        timeout(SOON, first_reply(vec![addr], &sent, true, &|_, _| {})).await.unwrap(),
        want
    );
}

#[tokio::test]
async fn the_next_server_is_asked_if_one_fails_or_is_silent() {
    let sent = query("example.com.");
    let good = server(Some(ResponseCode::NoError)).await;
    let failing = server(Some(ResponseCode::ServFail)).await;
    let silent = server(None).await;
    let want = Some(reply(&sent, ResponseCode::NoError));
    assert_eq!(ask(&[failing, silent, good]).await, want);
    assert_eq!(ask(&[failing]).await, Some(reply(&sent, ResponseCode::ServFail)));
    assert_eq!(ask(&[]).await, None);
}

#[tokio::test]
async fn without_other_servers_the_agent_answers_alone() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    fs::write(&file, "nameserver 127.0.0.86\nnameserver 127.0.0.1\n").unwrap();
    let relay = Relay::new(&file);
    for name in ["web.service.consul.", "example.com.", "7.0.0.10.in-addr.arpa."] {
        for code in [ResponseCode::NoError, ResponseCode::NXDomain, ResponseCode::Refused] {
            let query = query(name);
            let ours = reply(&query, code);
            let got = timeout(SOON, relay.reply(&query, false, async { ours.clone() })).await;
            assert_eq!(got.unwrap(), ours, "{name} {code}");
        }
    }
}

#[test]
fn packets_are_understood() {
    assert!(is_reverse(&query("7.0.0.10.in-addr.ARPA.")) && !is_reverse(&query("arpa.example.")));
    assert!(!is_reverse(&[0; 12]) && !is_reverse(&[]));
    let sent = query("example.com.");
    let other = query("example.org.");
    let good = reply(&sent, ResponseCode::NoError);
    assert!(answers(&good, &sent) && !answers(&good, &other) && !answers(&sent, &sent));
    let mut bare = good[..12].to_vec();
    assert!(!answers(&bare, &sent));
    bare[3] = REFUSED;
    assert!(answers(&bare, &sent));
    assert!(!answers(&[], &[]));
}
