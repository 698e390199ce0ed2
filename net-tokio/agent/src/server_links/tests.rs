//! Connections between agents: sizes, keys, datacenters and addresses.

mod links;

use std::{
    net::SocketAddr,
    sync::Arc,
    task::{Context, Waker},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_catalog::view::{Member, Status, View};
use quorate_core::{
    ClusterId, Label, Name, NodeId, Pairs, Record, Role, Version,
    wire::{Key, Keyring},
};
use store::{
    replica::{Body, Identity, LogId, Packet, Start},
    server::Request,
};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::rpc::{
    keys::Keys,
    link::{Connection, PoolCredentials, Purpose, Reader, Writer, answer, begin},
    message::{self, Received, decode_message},
    peers::Peers,
    remote::Links,
};

const ALL: Purpose = Purpose::Everything;

type Half = std::io::Result<(Reader, Writer)>;

/// Connects two agents with these datacenters and keys.
async fn connect(a: (&str, Option<u8>), b: (&str, Option<u8>)) -> (Half, Half) {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let to = listener.local_addr().unwrap();
    let keys = |n: Option<u8>| n.map(|n| Keyring::new(Key::new(&[n; 32]).unwrap()));
    let side = |label: &str, key, opens, stream: TcpStream| {
        let label = Label::new(label).unwrap();
        let keys = keys(key);
        async move {
            let connection = Connection::Plain(quorate_host::net::TcpStream::Os(stream));
            let keys = keys.as_ref();
            if opens {
                return begin(connection, &label, keys, ALL, None).await;
            }
            let pools = [PoolCredentials { label: &label, keys }];
            answer(connection, &pools, ALL, |_, _| async { Ok(()) })
                .await
                .map(|(rd, wr, ..)| (rd, wr))
        }
    };
    let (accepted, opened) = tokio::join!(listener.accept(), TcpStream::connect(to));
    tokio::join!(side(a.0, a.1, true, opened.unwrap()), side(b.0, b.1, false, accepted.unwrap().0))
}

#[tokio::test]
async fn messages_of_any_size_arrive_in_both_directions() {
    for key in [None, Some(1)] {
        let (a, b) = connect(("dc1", key), ("dc1", key)).await;
        let (mut a_in, mut a_out) = a.unwrap();
        let (mut b_in, mut b_out) = b.unwrap();
        for size in [0, 1, 1 << 20, (1 << 20) + 1, 5 << 20] {
            let there = async {
                a_out.send(vec![7; size]).await.unwrap();
                a_out.flush().await.unwrap();
            };
            let (got, ()) = tokio::join!(b_in.receive(), there);
            assert_eq!(got.unwrap().len(), size);
        }
        b_out.send(b"back".into()).await.unwrap();
        b_out.flush().await.unwrap();
        assert_eq!(a_in.receive().await.unwrap(), b"back");
    }
}

#[tokio::test]
async fn agents_that_do_not_belong_together_are_refused_with_the_reason() {
    for (a, b, why) in [
        (("dc1", None), ("dc2", None), "another datacenter"),
        (("dc1", Some(1)), ("dc1", None), "only one of the two agents is encrypted"),
        (("dc1", None), ("dc1", Some(1)), "only one of the two agents is encrypted"),
        (("dc1", Some(1)), ("dc1", Some(2)), "an unknown key"),
    ] {
        let (_, accepted) = connect(a, b).await;
        let e = accepted.err().unwrap().to_string();
        assert!(e.contains(why), "{e}");
    }
}

pub(crate) const PEER: NodeId = NodeId::from_bytes([2; 16]);

/// A view with one server besides this agent, which listens on this port.
pub(crate) fn view(port: u16) -> View {
    let record = Record {
        id: PEER,
        version: Version::default(),
        name: Name::new("server").unwrap(),
        addr: ([127, 0, 0, 1], 8301).into(),
        role: Role::Server { port, expect: 1, bootstrap: false },
        protocol: (1, 1),
        tags: Pairs::default(),
        meta: Pairs::default(),
        name_epoch: 0,
    };
    let members = vec![Member::new(Arc::new(record), Status::Alive)];
    View::new(1, NodeId::from_bytes([1; 16]), Label::new("dc1").unwrap(), members)
}

fn packet() -> Box<Packet> {
    let log_id = LogId { cluster: ClusterId::from_random([9; 16]), recovery: (0, 0) };
    let from = Identity { node: PEER, id: 1, log_id, start: Start::default() };
    Box::new(Packet { from, body: Body::Join })
}

/// Accepts the next connection and reads its first message. Also returns the reader and writer, so
/// that the connection stays open.
async fn next(listener: &TcpListener) -> (Received, Reader, Writer) {
    let (mut rd, wr) = next_connection(listener).await;
    (decode_message(&rd.receive().await.unwrap()), rd, wr)
}

/// Accepts the two connections for Raft packets, and reads the first message on either.
async fn next_pair(listener: &TcpListener) -> (Received, [(Reader, Writer); 2]) {
    let (mut one, mut other) = tokio::join!(next_connection(listener), next_connection(listener));
    let bytes = tokio::select! {
        bytes = one.0.receive() => bytes,
        bytes = other.0.receive() => bytes,
    };
    (decode_message(&bytes.unwrap()), [one, other])
}

async fn next_connection(listener: &TcpListener) -> (Reader, Writer) {
    let accepted = async {
        let (stream, _) = listener.accept().await.unwrap();
        let pools = [PoolCredentials { label: &Label::new("dc1").unwrap(), keys: None }];
        let (rd, wr, ..) = answer(
            Connection::Plain(quorate_host::net::TcpStream::Os(stream)),
            &pools,
            ALL,
            |_, _| async { Ok(()) },
        )
        .await
        .unwrap();
        (rd, wr)
    };
    timeout(Duration::from_secs(30), accepted).await.expect("a new connection")
}

pub(crate) fn request(request: Request) -> message::Request {
    message::Request::Store(request.into())
}

#[tokio::test]
async fn connections_are_opened_again_when_a_server_has_another_address() {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let old = TcpListener::bind(any).await.unwrap();
    let new = TcpListener::bind(any).await.unwrap();
    let port = |l: &TcpListener| l.local_addr().unwrap().port();
    let shared = Arc::new(ArcSwap::from_pointee(view(port(&old))));

    let links = Links::new(Arc::clone(&shared), Keys::default());
    let (waiting, first) = tokio::join!(links.send(PEER, request(Request::LogEnd)), next(&old));
    assert_eq!(first.0, Received::Request(1, request(Request::LogEnd)));
    let mut peers = Peers::new(Arc::clone(&shared), Keys::default());
    peers.send(PEER, packet());
    let second = next_pair(&old).await;
    assert!(matches!(second.0, Received::Packet(_)));

    shared.store(Arc::new(view(port(&new))));
    // The old connections are still open, so the new address alone must fail the pending request.
    assert!(timeout(Duration::from_secs(30), waiting.unwrap()).await.unwrap().is_err());
    let (_, third) = tokio::join!(links.send(PEER, request(Request::Leave)), next(&new));
    assert_eq!(third.0, Received::Request(1, request(Request::Leave)));
    let fourth = async {
        loop {
            peers.send(PEER, packet());
            sleep(Duration::from_millis(50)).await;
        }
    };
    let fourth = tokio::select! { m = next_pair(&new) => m, () = fourth => unreachable!() };
    assert!(matches!(fourth.0, Received::Packet(_)));
}

#[tokio::test]
async fn bulk_data_has_its_own_connection_which_ends_with_the_other_one() {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let view = view(listener.local_addr().unwrap().port());
    let mut peers = Peers::new(Arc::new(ArcSwap::from_pointee(view)), Keys::default());
    let mut bulk = packet();
    let at = store::replica::Position::default();
    bulk.body = Body::Part { message: Box::default(), at, total: 1, offset: 0, part: "x".into() };
    for packet in [bulk.clone(), bulk.clone(), packet()] {
        peers.send(PEER, packet);
    }
    let (mut one, mut other) = tokio::join!(next(&listener), next(&listener));
    if one.0 == Received::Packet(packet()) {
        std::mem::swap(&mut one, &mut other);
    }
    assert_eq!([&one.0, &other.0], [&Received::Packet(bulk), &Received::Packet(packet())]);
    drop(one);
    assert!(timeout(Duration::from_secs(30), other.1.receive()).await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn requests_at_the_same_moment_share_one_new_connection() {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let view = view(listener.local_addr().unwrap().port());
    let links = Links::new(Arc::new(ArcSwap::from_pointee(view)), Keys::default());
    let mut sent = JoinSet::new();
    for _ in 0..50 {
        let links = links.clone();
        let mut send = Box::pin(async move { links.send(PEER, request(Request::LogEnd)).await });
        assert!(send.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        sent.spawn(send);
    }
    tokio::time::resume();
    // Only one handshake is answered, so all requests must share that connection.
    let _only = next(&listener).await;
    assert_eq!(sent.join_all().await.iter().flatten().count(), 50);
}
