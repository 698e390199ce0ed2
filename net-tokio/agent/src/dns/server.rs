//! Reads queries from the sockets, passes them to the [`Responder`], and sends the replies.
//!
//! Queries are answered immediately. Only one that waits for a recursor gets its own task, so
//! others on the same TCP connection may be answered before it (RFC 7766 §6.2.1.1). A TCP
//! connection is closed if the client sends no query, or does not read a reply, for
//! [`TCP_IDLE_TIMEOUT`].

use std::{
    future::{Future, poll_fn},
    io,
    net::SocketAddr,
    path::Path,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use hickory_server::{net::xfer::Protocol, server::Request};
use quorate_base::{
    counters::{DnsCounters, count},
    limit::ConnectionLimit,
    relay::{self, Relay},
    sockets::bind_when_free,
};
use quorate_catalog::dns::zone::{Transport, Zone, ZoneError};
use quorate_host::{
    net::{DatagramSocket, ReadHalf, Received, TcpListener, TcpStream, WriteHalf, is_local},
    random,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::Mutex,
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing::debug;

use super::{
    DnsConfig,
    responder::{Other, Responder},
};
use crate::handle::AgentHandle;

/// Maximum number of open TCP connections. Further ones are closed at once.
pub const MAX_CONNECTIONS: usize = 10_240;
/// Largest accepted query. A question has at most 271 bytes, the rest is EDNS.
const MAX_QUERY_BYTES: usize = 4096;
/// Time after which an idle TCP connection is closed.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of queries of a TCP connection that can wait for recursors. Further ones are not read.
const MAX_WAITING: usize = 64;
/// Pause after a socket error.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// Why the server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// A domain is invalid.
    #[error(transparent)]
    Zone(#[from] ZoneError),
    /// A recursor is this server itself, which would forward queries in a loop.
    #[error("the recursor {0} is this agent's own DNS address; use another DNS server")]
    OwnRecursor(SocketAddr),
    /// The system provides no random data.
    #[error("cannot get random data from the operating system: {0}")]
    Random(random::Error),
    /// The address of a socket cannot be read.
    #[error("cannot use a DNS socket: {0}")]
    Socket(#[from] io::Error),
}

/// A running DNS server. Dropping it stops it at once.
#[derive(Debug)]
pub struct DnsServer {
    tasks: JoinSet<()>,
    responder: Arc<Responder>,
    limit: ConnectionLimit,
}

impl DnsServer {
    /// Starts a server on sockets that are already bound. Needs a tokio runtime.
    ///
    /// # Errors
    /// [`DnsError`]; nothing is running then.
    pub fn start(
        handle: AgentHandle,
        config: DnsConfig,
        udp: Vec<DatagramSocket>,
        tcp: Vec<tokio::net::TcpListener>,
    ) -> Result<Self, DnsError> {
        Self::start_on(handle, config, udp, tcp.into_iter().map(TcpListener::Os).collect())
    }

    /// The same, also on a simulated host.
    pub fn start_on(
        handle: AgentHandle,
        config: DnsConfig,
        udp: Vec<DatagramSocket>,
        tcp: Vec<TcpListener>,
    ) -> Result<Self, DnsError> {
        for socket in &udp {
            if let Some(own) = own_recursor(socket.local_addr()?, &config.recursors) {
                return Err(DnsError::OwnRecursor(own));
            }
        }
        let zone = Zone::new(&handle.info, config)?;
        let mut seed = [0; 8];
        random::fill(&mut seed).map_err(DnsError::Random)?;
        let responder = Arc::new(Responder::new(handle, zone, u64::from_le_bytes(seed)));
        let limit = ConnectionLimit::new(MAX_CONNECTIONS);
        let mut tasks = JoinSet::new();
        for socket in udp {
            let relay = relay(&responder, socket.local_addr()?);
            tasks.spawn(serve_udp(Arc::new(socket), Arc::clone(&responder), relay));
        }
        for listener in tcp {
            let relay = relay(&responder, listener.local_addr()?);
            tasks.spawn(serve_tcp(listener, Arc::clone(&responder), relay, limit.clone()));
        }
        Ok(Self { tasks, responder, limit })
    }

    /// Also listens on an address that another program uses, as soon as it is free.
    ///
    /// # Errors
    /// [`DnsError::OwnRecursor`].
    pub fn add_busy(&mut self, addr: SocketAddr) -> Result<(), DnsError> {
        if let Some(own) = own_recursor(addr, self.responder.recursors()) {
            return Err(DnsError::OwnRecursor(own));
        }
        let relay = relay(&self.responder, addr);
        let (responder, passing) = (Arc::clone(&self.responder), relay.clone());
        self.tasks.spawn(async move {
            let socket = bind_when_free(|| DatagramSocket::bind(addr)).await;
            tracing::info!(%addr, "port is free: DNS {addr}");
            serve_udp(Arc::new(socket), responder, passing).await;
        });
        let (responder, limit) = (Arc::clone(&self.responder), self.limit.clone());
        self.tasks.spawn(async move {
            serve_tcp(bind_when_free(|| TcpListener::bind(addr)).await, responder, relay, limit)
                .await;
        });
        Ok(())
    }

    /// The counters since the start.
    pub fn counters(&self) -> Arc<DnsCounters> {
        Arc::clone(&self.responder.counters)
    }

    /// Stops the server and closes its sockets. Open queries get no reply.
    pub async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }
}

/// The recursor that is the server on this socket.
fn own_recursor(listen: SocketAddr, recursors: &[SocketAddr]) -> Option<SocketAddr> {
    let is_own = |r: &&SocketAddr| {
        r.port() == listen.port()
            && (r.ip() == listen.ip() || listen.ip().is_unspecified() && is_local(r.ip()))
    };
    recursors.iter().find(is_own).copied()
}

/// What passes other names on, for programs of this host that ask on the usual port.
fn relay(responder: &Responder, listen: SocketAddr) -> Option<Arc<Relay>> {
    let is_on = listen.port() == relay::PORT && responder.recursors().is_empty();
    is_on.then(|| Arc::new(Relay::new(Path::new(relay::SERVERS))))
}

/// How to handle a packet, according to its header.
enum Screened {
    Ignore,
    Refuse([u8; 12]),
    Decode,
}

/// Checks a packet before it is decoded:
/// - Replies are ignored. Otherwise two servers could answer each other forever.
/// - Packets with several questions are refused, because decoding them takes more memory.
/// - A compressed name is refused. The reply repeats the question byte by byte, and a compression
///   pointer could only refer to the header, which is different in the reply.
fn screen(packet: &[u8]) -> Screened {
    let Some(head) = packet.first_chunk::<12>() else { return Screened::Ignore };
    if head[2] & 0x80 != 0 {
        return Screened::Ignore;
    }
    match u16::from_be_bytes([head[4], head[5]]) {
        0 => Screened::Decode,
        1 if !first_name_is_compressed(packet) => Screened::Decode,
        _ => Screened::Refuse(form_error(head)),
    }
}

/// Whether the first name contains a compression pointer (RFC 1035 §4.1.4) or an unknown type of
/// label.
fn first_name_is_compressed(packet: &[u8]) -> bool {
    let mut rest = packet.get(12..).unwrap_or_default();
    while let Some((&length @ 1.., labels)) = rest.split_first() {
        if length & 0xc0 != 0 {
            return true;
        }
        rest = labels.get(usize::from(length)..).unwrap_or_default();
    }
    false
}

/// A FORMERR reply that consists of a header, with the ID, opcode and RD flag of the query.
fn form_error(head: &[u8; 12]) -> [u8; 12] {
    let mut reply = [0; 12];
    reply[..2].copy_from_slice(&head[..2]);
    reply[2] = 0x80 | (head[2] & 0x79);
    reply[3] = 1;
    reply
}

type Reply = Pin<Box<dyn Future<Output = Vec<u8>> + Send>>;

/// Handles a packet. `None` means that it gets no reply.
fn reply_to(
    responder: &Arc<Responder>,
    relay: Option<&Arc<Relay>>,
    packet: &[u8],
    from: SocketAddr,
    protocol: Protocol,
) -> Option<Result<Reply, [u8; 12]>> {
    let counters = &responder.counters;
    match screen(packet) {
        Screened::Ignore => {
            count(&counters.dns_drop_not_queries);
            return None;
        }
        Screened::Refuse(reply) => {
            count(&counters.dns_drop_malformed);
            return Some(Err(reply));
        }
        Screened::Decode => {}
    }
    let Ok(request) = Request::from_bytes(packet.to_vec(), from, protocol) else {
        count(&counters.dns_drop_malformed);
        return packet.first_chunk().map(|head| Err(form_error(head)));
    };
    count(&counters.dns_queries);
    let responder = Arc::clone(responder);
    let ours = async move { responder.respond(&request, None).await };
    let Some(relay) = relay.filter(|_| from.ip().to_canonical().is_loopback()) else {
        return Some(Ok(Box::pin(ours)));
    };
    let (relay, packet, is_tcp) = (Arc::clone(relay), packet.to_vec(), protocol == Protocol::Tcp);
    Some(Ok(Box::pin(async move { relay.reply(&packet, is_tcp, ours).await })))
}

/// Handles one packet in the same way as [`DnsServer`], without a socket. `None` means that
/// the packet gets no reply.
pub async fn reply_to_packet(
    responder: &Arc<Responder>,
    packet: &[u8],
    from: SocketAddr,
    transport: Transport,
) -> Option<Vec<u8>> {
    let protocol = match transport {
        Transport::Udp => Protocol::Udp,
        Transport::Tcp => Protocol::Tcp,
    };
    match reply_to(responder, None, packet, from, protocol)? {
        Err(refusal) => Some(refusal.to_vec()),
        Ok(reply) => Some(reply.await).filter(|bytes| !bytes.is_empty()),
    }
}

/// The reply to a query that another datacenter has passed on. Empty: there is none.
pub async fn reply_to_other(
    responder: &Responder,
    packet: &[u8],
    is_tcp: bool,
    other: &Other,
) -> Vec<u8> {
    // Whoever passes it on limits the size for the client.
    let from = SocketAddr::from(([127, 0, 0, 1], 53));
    let protocol = if is_tcp { Protocol::Tcp } else { Protocol::Udp };
    match Request::from_bytes(packet.to_vec(), from, protocol) {
        Ok(request) => responder.respond(&request, Some(other)).await,
        Err(_) => Vec::new(),
    }
}

async fn serve_udp(
    socket: Arc<DatagramSocket>,
    responder: Arc<Responder>,
    relay: Option<Arc<Relay>>,
) {
    let mut forwards = JoinSet::new();
    let mut buf = vec![0; MAX_QUERY_BYTES];
    loop {
        while forwards.try_join_next().is_some() {}
        let got = match socket.recv(&mut buf).await {
            Ok(got) => got,
            Err(error) => {
                debug!(text.error = %error, "cannot read DNS socket");
                sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        if got.from.port() == 0 {
            continue;
        }
        let packet = &buf[..got.len];
        match reply_to(&responder, relay.as_ref(), packet, got.from, Protocol::Udp) {
            None => {}
            Some(Err(refusal)) => send(&socket, &refusal, got).await,
            Some(Ok(mut reply)) => {
                // A reply that needs no recursor is ready at the first poll.
                match poll_fn(|cx| Poll::Ready(reply.as_mut().poll(cx))).await {
                    Poll::Ready(bytes) => send(&socket, &bytes, got).await,
                    Poll::Pending => {
                        let socket = Arc::clone(&socket);
                        forwards.spawn(async move { send(&socket, &reply.await, got).await });
                    }
                }
            }
        }
    }
}

/// Replies to `query` from the address to which it was sent.
async fn send(socket: &DatagramSocket, bytes: &[u8], query: Received) {
    if bytes.is_empty() {
        return;
    }
    if let Err(error) = socket.send(bytes, query.from, query.to).await {
        debug!(text.error = %error, text.client = %query.from, "cannot send DNS reply");
    }
}

async fn serve_tcp(
    listener: TcpListener,
    responder: Arc<Responder>,
    relay: Option<Arc<Relay>>,
    limit: ConnectionLimit,
) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((stream, from)) => {
                let Some(permit) = limit.admit(from.ip()) else {
                    count(&responder.counters.dns_connections_refused);
                    continue;
                };
                let (responder, relay) = (Arc::clone(&responder), relay.clone());
                connections.spawn(async move {
                    let served = serve_connection(stream, from, &responder, relay.as_ref());
                    if let Err(error) = served.await {
                        debug!(text.error = %error, text.client = %from, "DNS connection closed");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                debug!(text.error = %error, "cannot accept DNS connection");
                sleep(ERROR_BACKOFF).await;
            }
        }
    }
}

async fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    responder: &Arc<Responder>,
    relay: Option<&Arc<Relay>>,
) -> io::Result<()> {
    let (mut stream, writer) = stream.into_split();
    let writer = Arc::new(Mutex::new(writer));
    let mut waiting = JoinSet::new();
    loop {
        let packet = match next_query(&mut stream, &mut waiting).await {
            Ok(packet) => packet,
            // The client may only have closed its own direction.
            Err(error) => {
                while let Some(sent) = waiting.join_next().await {
                    sent??;
                }
                return Err(error);
            }
        };
        let mut reply = match reply_to(responder, relay, &packet, from, Protocol::Tcp) {
            None => return Ok(()),
            Some(Err(refusal)) => {
                write_reply(&writer, &refusal).await?;
                continue;
            }
            Some(Ok(reply)) => reply,
        };
        match poll_fn(|cx| Poll::Ready(reply.as_mut().poll(cx))).await {
            Poll::Ready(bytes) => write_reply(&writer, &bytes).await?,
            Poll::Pending => {
                let writer = Arc::clone(&writer);
                waiting.spawn(async move { write_reply(&writer, &reply.await).await });
            }
        }
    }
}

/// Reads a query while others wait for their replies.
async fn next_query(
    stream: &mut ReadHalf,
    waiting: &mut JoinSet<io::Result<()>>,
) -> io::Result<Vec<u8>> {
    while waiting.len() >= MAX_WAITING
        && let Some(sent) = waiting.join_next().await
    {
        sent??;
    }
    let mut query = pin!(read_query(stream));
    loop {
        tokio::select! {
            query = &mut query => return query,
            Some(sent) = waiting.join_next() => sent??,
            () = sleep(TCP_IDLE_TIMEOUT), if waiting.is_empty() => {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }
}

async fn read_query(stream: &mut ReadHalf) -> io::Result<Vec<u8>> {
    let len = usize::from(stream.read_u16().await?);
    if len > MAX_QUERY_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut packet = vec![0; len];
    stream.read_exact(&mut packet).await?;
    Ok(packet)
}

async fn write_reply(writer: &Mutex<WriteHalf>, bytes: &[u8]) -> io::Result<()> {
    let len = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let framed = [&len.to_be_bytes()[..], bytes].concat();
    let mut writer = writer.lock().await;
    timeout(TCP_IDLE_TIMEOUT, writer.write_all(&framed)).await?
}

/// The reply to a UDP packet, if it is ready at once.
#[cfg(test)]
pub(super) fn reply_now(responder: &Arc<Responder>, packet: &[u8]) -> Option<Vec<u8>> {
    let from = SocketAddr::from(([127, 0, 0, 1], 9));
    match reply_to(responder, None, packet, from, Protocol::Udp)? {
        Err(refusal) => Some(refusal.to_vec()),
        Ok(mut reply) => {
            let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
            match reply.as_mut().poll(&mut cx) {
                Poll::Ready(bytes) => Some(bytes),
                Poll::Pending => None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::servers::access::AccessConfig;
    use quorate_catalog::testing::{info, view};

    #[tokio::test]
    async fn a_connection_after_10240_others_is_closed_and_counted() {
        let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let server =
            DnsServer::start(handle, DnsConfig::default(), Vec::new(), vec![listener]).unwrap();
        let is_answered = async || {
            let mut stream = TcpStream::connect(to).await.unwrap();
            let query = b"\0\x18\0\x07\0\0\0\x01\0\0\0\0\0\0\x06consul\0\0\x06\0\x01";
            stream.write_all(query).await.is_ok() && stream.read_u16().await.is_ok()
        };
        let mut others = Vec::from_iter((0..10_240).map(|_| server.limit.admit(to.ip()).unwrap()));
        assert!(!is_answered().await);
        others.pop();
        assert!(is_answered().await);
        assert_eq!(server.counters().dns_connections_refused.load(Relaxed), 1);
    }
}
