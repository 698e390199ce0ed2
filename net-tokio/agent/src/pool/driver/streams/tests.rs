//! Tests of streams with real sockets: order, closing, limits and backpressure.

use std::net::Ipv4Addr;

use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::pool::gossip::Gossip;

/// Generous timeout, so that a busy machine does not fail the tests.
const TIMEOUT: Duration = Duration::from_secs(20);

fn loopback() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 0).into()
}

/// Starts streams that accept at most `max` connections. Returns their address and counters.
fn start(max: usize) -> (Streams<Gossip>, SocketAddr, Arc<IoCounters>) {
    let gossip = Gossip::bind(loopback(), loopback().ip(), Default::default()).unwrap();
    let addr = SocketAddr::new(loopback().ip(), gossip.port().unwrap());
    let io = Arc::new(IoCounters::default());
    (Streams::start(gossip.clone(), gossip, max, Arc::clone(&io)), addr, io)
}

async fn next(s: &mut Streams<Gossip>) -> (StreamId, Input) {
    timeout(TIMEOUT, s.next()).await.expect("an input in time")
}

/// Opens a TCP connection to `s`. Returns the ID of the accepted stream, and the client's end.
async fn accepted(s: &mut Streams<Gossip>, addr: SocketAddr) -> (StreamId, TcpStream) {
    let remote = TcpStream::connect(addr).await.unwrap();
    let (id, input) = next(s).await;
    let Input::Accepted { from } = input else { panic!("{input:?}") };
    assert_eq!(from, remote.local_addr().unwrap());
    (id, remote)
}

/// An ID for outgoing streams that is not used by accepted ones.
fn own_id() -> StreamId {
    StreamId::accepted(1 << 40)
}

#[tokio::test]
async fn data_is_copied_in_both_directions() {
    let (mut s, addr, _) = start(4);
    let (id, mut remote) = accepted(&mut s, addr).await;
    remote.write_all(b"ping").await.unwrap();
    let (got, Input::Data(bytes)) = next(&mut s).await else { panic!() };
    assert_eq!((got, &bytes[..]), (id, &b"ping"[..]));
    s.write(id, b"po".to_vec()).unwrap();
    s.write(id, Vec::new()).unwrap();
    s.write(id, b"ng".to_vec()).unwrap();
    let mut answer = [0; 4];
    remote.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"pong");
    remote.shutdown().await.unwrap();
    assert!(matches!(next(&mut s).await, (got, Input::Finished) if got == id));
    // Half closed: this side can still send.
    s.write(id, b"bye".to_vec()).unwrap();
    s.close(id);
    let mut rest = Vec::new();
    remote.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"bye");
    assert_eq!(s.shared.waiting.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn connecting_succeeds_or_reports_the_error() {
    let (mut s, _, _) = start(4);
    let listener = TcpListener::bind(loopback()).await.unwrap();
    let to = listener.local_addr().unwrap();
    s.open(own_id(), to);
    // Data written before the connection is open is sent later.
    s.write(own_id(), b"early".to_vec()).unwrap();
    assert!(matches!(next(&mut s).await, (_, Input::Connected)));
    let (mut remote, _) = listener.accept().await.unwrap();
    let mut got = [0; 5];
    remote.read_exact(&mut got).await.unwrap();
    assert_eq!(&got, b"early");
    drop((remote, listener));
    assert!(matches!(next(&mut s).await, (_, Input::Finished)));
    s.close(own_id());

    s.open(StreamId::accepted(1 << 41), to);
    let (id, input) = next(&mut s).await;
    assert!(matches!(input, Input::Failed(StreamError::Refused)), "{input:?}");
    assert_eq!(id, StreamId::accepted(1 << 41));
    assert!(s.links.is_empty());
}

#[tokio::test]
async fn a_close_delivers_all_queued_data() {
    let (mut s, addr, _) = start(4);
    let (id, mut remote) = accepted(&mut s, addr).await;
    // Unread data at this end must not cause a reset, which could destroy the answer.
    remote.write_all(&[7; 1000]).await.unwrap();
    let sent: Vec<u8> = (0..4_000_000_u32).map(|i| (i % 251) as u8).collect();
    for chunk in sent.chunks(300_000) {
        s.write(id, chunk.to_vec()).unwrap();
    }
    s.close(id);
    let mut got = Vec::new();
    timeout(TIMEOUT, remote.read_to_end(&mut got)).await.unwrap().unwrap();
    assert!(got == sent, "{} of {} bytes", got.len(), sent.len());
}

#[tokio::test]
async fn an_aborted_stream_is_reset_and_has_no_more_input() {
    let (mut s, addr, _) = start(4);
    let (id, mut remote) = accepted(&mut s, addr).await;
    remote.write_all(b"late").await.unwrap();
    s.abort(id);
    let e = timeout(TIMEOUT, remote.read(&mut [0; 8])).await.unwrap().unwrap_err();
    assert_eq!(e.kind(), io::ErrorKind::ConnectionReset);
    // The aborted stream yields no more input, so the next input is from a new connection.
    let (other, _remote) = accepted(&mut s, addr).await;
    assert_ne!(other, id);
}

#[tokio::test]
async fn a_reset_by_the_remote_end_is_reported() {
    let (mut s, addr, _) = start(4);
    let (id, remote) = accepted(&mut s, addr).await;
    remote.set_zero_linger().unwrap();
    drop(remote);
    let (got, input) = next(&mut s).await;
    assert!(matches!(input, Input::Failed(StreamError::Reset)), "{input:?}");
    assert_eq!(got, id);
}

#[tokio::test]
async fn the_number_of_accepted_streams_is_limited() {
    let (mut s, addr, io) = start(2);
    let (first, _keep) = accepted(&mut s, addr).await;
    let (_, _keep2) = accepted(&mut s, addr).await;
    let mut third = TcpStream::connect(addr).await.unwrap();
    let refused = timeout(TIMEOUT, third.read(&mut [0; 1])).await.unwrap();
    assert!(matches!(refused, Ok(0) | Err(_)));
    assert_eq!(io.io_streams_refused.load(Ordering::Relaxed), 1);
    s.abort(first);
    // Retry, because the connection slot is freed only once the stream's task has ended.
    let started = tokio::time::Instant::now();
    loop {
        let mut again = TcpStream::connect(addr).await.unwrap();
        if timeout(Duration::from_millis(200), again.read(&mut [0; 1])).await.is_err() {
            break;
        }
        assert!(started.elapsed() < TIMEOUT);
    }
    assert!(matches!(next(&mut s).await, (_, Input::Accepted { .. })));
}

#[tokio::test]
async fn a_stream_is_aborted_if_the_remote_end_does_not_read() {
    let (mut s, addr, io) = start(2);
    let (id, _remote) = accepted(&mut s, addr).await;
    let failed = (0..64).find_map(|_| s.write(id, vec![0; 1 << 20]).err());
    assert_eq!(failed, Some(StreamError::TimedOut));
    assert_eq!(io.io_streams_stalled.load(Ordering::Relaxed), 1);
    // Writing to an aborted stream does nothing.
    s.write(id, vec![0; 1 << 20]).unwrap();
    s.finish(TIMEOUT).await;
}

#[tokio::test]
async fn a_slow_driver_makes_the_remote_end_wait() {
    let (mut s, addr, _) = start(2);
    let (_, mut remote) = accepted(&mut s, addr).await;
    // Send more than all buffers can hold, so that backpressure must block the write.
    let flood = vec![1; 64 << 20];
    assert!(timeout(Duration::from_millis(500), remote.write_all(&flood)).await.is_err());
    assert!(s.inputs.len() <= MAX_QUEUED_CHUNKS);
}

#[tokio::test]
async fn finish_sends_queued_data_and_stops_all_tasks() {
    let (mut s, addr, _) = start(2);
    let (id, mut remote) = accepted(&mut s, addr).await;
    let (_, idle) = accepted(&mut s, addr).await;
    s.write(id, b"last words".to_vec()).unwrap();
    s.close(id);
    let reader = tokio::spawn(async move {
        let mut got = Vec::new();
        remote.read_to_end(&mut got).await.map(|_| got)
    });
    timeout(TIMEOUT, s.finish(TIMEOUT)).await.unwrap();
    assert_eq!(reader.await.unwrap().unwrap(), b"last words");
    drop(idle);
    assert!(TcpStream::connect(addr).await.is_err());
}

#[tokio::test]
async fn all_services_may_wait_on_a_stream() {
    let (mut s, addr, _) = start(2);
    let (id, _remote) = accepted(&mut s, addr).await;
    s.catalog_bytes = 32 << 20;
    (0..40).for_each(|_| s.write(id, vec![0; 1 << 20]).unwrap());
    s.abort(id);
    s.finish(TIMEOUT).await;
}
