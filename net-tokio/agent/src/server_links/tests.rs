//! Connections between agents: sizes, keys, datacenters and addresses, and who may ask what.

mod links;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    task::{Context, Waker},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_catalog::view::{Member, Status, View};
use quorate_core::{
    ClusterId, Label, Name, NodeId, PROTOCOL_VERSIONS, Pairs, Record, Role, Version,
    wire::{Key, Keyring},
};
use store::{
    access::Caller,
    client::ReadOptions,
    replica::{Body, Identity, LogId, Packet, Start},
    server::{Lead, Request, Response},
    state::{Command, Query},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    rpc::{
        keys::Keys,
        link::{Connection, PoolCredentials, Purpose, Reader, Writer, answer, begin},
        message::{self, Received, decode_message},
        peers::Peers,
        remote::Links,
    },
    server_port::ask_store,
    servers::{LocalRequest, Store},
    store_error::StoreError,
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

const PEER: NodeId = NodeId::from_bytes([2; 16]);

/// A view with one server besides this agent, which listens on this port.
fn view(port: u16) -> View {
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

#[tokio::test(start_paused = true)]
async fn the_agents_of_a_large_cluster_do_not_connect_to_a_new_leader_at_once() {
    let mut view = view(1);
    for n in 1..2000_u128 {
        let id = NodeId::from_bytes(n.to_be_bytes());
        let name = Name::new(format!("n{n}")).unwrap();
        let record = Record::of_client(id, name, ([127, 0, 0, 2], 8301).into());
        view.set_member(id, Some(Member::new(Arc::new(record), Status::Alive)));
    }
    view.set_lead(PEER, Some(Lead { term: 1, is_serving: true, ..Lead::default() }));
    let history = Arc::new(crate::catalog::history::History::new(view.local_id));
    let links = Links::new(Arc::new(ArcSwap::from_pointee(view)), Keys::default());
    let store = Arc::new(Store::new(links, history, None, None, "consul".into()));
    let began = Instant::now();
    let mut turns = JoinSet::new();
    for _ in 0..1000 {
        let store = Arc::clone(&store);
        turns.spawn(async move {
            store.await_turn().await;
            began.elapsed().as_millis() / 101
        });
    }
    // The waits are spread evenly: about 100 of the 1,000 end in each tenth of a second.
    let mut counts = [0; 10];
    turns.join_all().await.into_iter().for_each(|tenth| counts[tenth as usize] += 1);
    assert!(counts.iter().all(|count| (1..300).contains(count)), "{counts:?}");

    let can_wait = |query, blocking| {
        crate::leader::reconnect::can_wait(
            &ReadOptions { is_stale: false, blocking }.request(query).0,
        )
    };
    let blocking = Some((1, Duration::from_secs(30)));
    assert!(can_wait(Query::Access(1), blocking));
    assert!(!can_wait(Query::Access(1), None) && !can_wait(Query::Key("a".into()), blocking));
}

/// Other agents must not read the store's internal entries, which include the private keys of CAs.
#[tokio::test]
async fn other_agents_cannot_reach_what_the_cluster_keeps_for_itself() {
    let history = Arc::new(crate::catalog::history::History::new(NodeId::from_bytes([1; 16])));
    let (sender, mut requests) = mpsc::channel(1);
    let links = Links::new(Arc::new(ArcSwap::from_pointee(view(1))), Keys::default());
    let store =
        Store::new(links, history, Some(crate::servers::channel().0), None, "consul".into());
    *store.remote.lock().unwrap() = Some(sender);
    store.is_reading.store(false, Ordering::Relaxed);
    tokio::spawn(async move {
        while let Some((_, (_, reply))) = requests.recv().await {
            reply.send(Response::Done).unwrap();
        }
    });
    let query = |query| Request::Query {
        query,
        is_stale: true,
        after: None,
        time: Duration::from_secs(1),
        ack: None,
    };
    for (request, want) in [
        (query(Query::Key("a".into())), Response::Done),
        (query(Query::Own("a".into())), Response::NotLeader),
        (Request::Write(Command::Keys(Vec::new())), Response::Done),
        (Request::Write(Command::Own(Vec::new())), Response::NotLeader),
        (Request::Recover, Response::NotLeader),
        (Request::Leave, Response::NotLeader),
    ] {
        assert_eq!(
            ask_store(&store, store::access::Sender::CLIENT, request.clone().into()).await,
            want,
            "{request:?}"
        );
    }
}

/// A leader that started after a write was first sent cannot tell whether that write was committed.
/// It answers `Unknown` every time, so the client must soon stop retrying.
#[tokio::test(start_paused = true)]
async fn a_write_that_the_leader_does_not_remember_fails_soon() {
    let mut view = view(1);
    let id = view.local_id;
    let role = Role::Server { port: 2, expect: 1, bootstrap: false };
    let record = Record {
        role,
        protocol: PROTOCOL_VERSIONS,
        ..Record::of_client(id, Name::new("own").unwrap(), ([127, 0, 0, 1], 1).into())
    };
    view.set_member(id, Some(Member::new(Arc::new(record), Status::Alive)));
    let term = 1;
    let is_serving = true;
    let voters = vec![id];
    view.set_lead(id, Some(Lead { term, is_serving, voters, ..Lead::default() }));
    let history = Arc::new(crate::catalog::history::History::new(NodeId::from_bytes([1; 16])));
    let (sender, mut requests) = mpsc::channel::<LocalRequest>(1);
    let links = Links::new(Arc::new(ArcSwap::from_pointee(view)), Keys::default());
    let store = Store::new(links, history, Some(sender), None, "consul".into());
    store.is_reading.store(false, Ordering::Relaxed);
    tokio::spawn(async move {
        while let Some((_, reply)) = requests.recv().await {
            reply.send(Response::Unknown).unwrap();
        }
    });
    let began = Instant::now();
    let written = store.write(&Caller::Anybody, Command::Keys(Vec::new())).await;
    assert!(matches!(written, Err(StoreError::Unknown)), "{written:?}");
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}
