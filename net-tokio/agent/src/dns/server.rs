//! Reads queries from the sockets, passes them to the [`Responder`], and sends the replies.
//!
//! Queries are answered immediately. Only one that waits for a recursor gets its own task, so
//! others on the same TCP connection may be answered before it (RFC 7766 §6.2.1.1). A TCP
//! connection is closed if the client sends no query, or does not read a reply, for
//! [`TCP_IDLE_TIMEOUT`].

use std::{io, net::SocketAddr, path::Path, pin::pin, sync::Arc, time::Duration};

use hickory_server::net::xfer::Protocol;
use quorate_base::{
    counters::{DnsCounters, count},
    limit::{ConnectionLimit, local_user},
    relay::{self, Relay},
    sockets::bind_when_free,
};
use quorate_catalog::dns::zone::{Zone, ZoneError};
use quorate_host::{
    net::{DatagramSocket, ReadHalf, TcpListener, TcpStream, WriteHalf, is_local},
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
    packet::{ERROR_BACKOFF, MAX_QUERY_BYTES, reply_to},
    responder::Responder,
    udp::serve_udp,
};
use crate::handle::AgentHandle;

/// Maximum number of open TCP connections. Further ones are accepted and immediately closed.
pub const MAX_CONNECTIONS: usize = 10_240;
/// Time after which an idle TCP connection is closed.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of queries per TCP connection that wait for other servers. At the limit, the
/// connection is not read until one of them is answered.
const MAX_WAITING: usize = 64;

type WaitingReplies = JoinSet<io::Result<()>>;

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

/// A running DNS server, which stops immediately when it is dropped.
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
    /// Fails if a domain is invalid, a recursor is this server itself, or the operating system
    /// reports an error. Nothing is left running then.
    pub fn start(
        handle: AgentHandle,
        config: DnsConfig,
        udp: Vec<DatagramSocket>,
        tcp: Vec<tokio::net::TcpListener>,
    ) -> Result<Self, DnsError> {
        Self::start_on(handle, config, udp, tcp.into_iter().map(TcpListener::Os).collect())
    }

    /// Like [`Self::start`], with listeners that may also be simulated.
    pub fn start_on(
        handle: AgentHandle,
        config: DnsConfig,
        udp: Vec<DatagramSocket>,
        tcp: Vec<TcpListener>,
    ) -> Result<Self, DnsError> {
        Self::start_limited(handle, config, udp, tcp, MAX_CONNECTIONS)
    }

    /// Like [`Self::start_on`], with another maximum number of TCP connections.
    #[doc(hidden)]
    pub fn start_limited(
        handle: AgentHandle,
        config: DnsConfig,
        udp: Vec<DatagramSocket>,
        tcp: Vec<TcpListener>,
        max_connections: usize,
    ) -> Result<Self, DnsError> {
        for socket in &udp {
            check_recursors(socket.local_addr()?, &config.recursors)?;
        }
        let zone = Zone::new(&handle.info, config)?;
        let seed = random::u64().map_err(DnsError::Random)?;
        let mut responder = Responder::new(handle, zone, seed);
        responder.host_servers = Some(Relay::new(Path::new(relay::SERVERS)));
        let responder = Arc::new(responder);
        let limit = ConnectionLimit::new(max_connections);
        let mut tasks = JoinSet::new();
        for socket in udp {
            let relay = relay(socket.local_addr()?);
            tasks.spawn(serve_udp(socket, Arc::clone(&responder), relay));
        }
        for listener in tcp {
            let relay = relay(listener.local_addr()?);
            tasks.spawn(serve_tcp(listener, Arc::clone(&responder), relay, limit.clone()));
        }
        Ok(Self { tasks, responder, limit })
    }

    /// Adds a listen address that another program occupies now. It is bound once it becomes free.
    ///
    /// # Errors
    /// Fails if `addr` is also a recursor, which would forward queries in a loop.
    pub fn add_busy(&mut self, addr: SocketAddr) -> Result<(), DnsError> {
        check_recursors(addr, &self.responder.recursors())?;
        let relay = relay(addr);
        let responder = Arc::clone(&self.responder);
        let passing = relay.clone();
        self.tasks.spawn(async move {
            let socket = bind_when_free(|| responder.handle.late_ports.datagrams(addr)).await;
            tracing::info!(%addr, "port is free: DNS {addr}");
            serve_udp(socket, responder, passing).await;
        });
        let responder = Arc::clone(&self.responder);
        let limit = self.limit.clone();
        self.tasks.spawn(async move {
            let listener = bind_when_free(|| responder.handle.late_ports.listen(addr)).await;
            serve_tcp(listener, responder, relay, limit).await;
        });
        Ok(())
    }

    /// The server's counters of queries, dropped packets and refused connections.
    pub fn counters(&self) -> Arc<DnsCounters> {
        Arc::clone(&self.responder.counters)
    }

    /// The responder that answers this server's queries.
    pub fn responder(&self) -> Arc<Responder> {
        Arc::clone(&self.responder)
    }

    /// Stops the server and closes its sockets. Open queries get no reply.
    pub async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Fails if one of the `recursors` is this server's own address, which would cause a loop.
#[doc(hidden)]
pub fn check_recursors(listen: SocketAddr, recursors: &[SocketAddr]) -> Result<(), DnsError> {
    let is_own = |r: &&SocketAddr| {
        r.port() == listen.port()
            && (r.ip() == listen.ip() || listen.ip().is_unspecified() && is_local(r.ip()))
    };
    match recursors.iter().find(is_own) {
        Some(own) => Err(DnsError::OwnRecursor(*own)),
        None => Ok(()),
    }
}

/// The relay that forwards local programs' queries for other domains to the system's DNS servers.
/// It is used only on port 53, and only without recursors.
fn relay(listen: SocketAddr) -> Option<Arc<Relay>> {
    let is_on = listen.port() == relay::PORT;
    is_on.then(|| Arc::new(Relay::new(Path::new(relay::SERVERS))))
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
        let log = |error: &io::Error| debug!(text.error = %error, "cannot accept DNS connection");
        let Ok((stream, from)) = listener.accept().await.inspect_err(log) else {
            sleep(ERROR_BACKOFF).await;
            continue;
        };
        let Some(permit) = limit.admit_user(from.ip(), || local_user(&stream)) else {
            count(&responder.counters.dns_connections_refused);
            continue;
        };
        let responder = Arc::clone(&responder);
        let relay = relay.clone();
        connections.spawn(async move {
            if let Err(error) = serve_connection(stream, from, &responder, relay.as_ref()).await {
                debug!(text.error = %error, text.client = %from, "DNS connection closed");
            }
            drop(permit);
        });
    }
}

async fn serve_connection(
    stream: TcpStream,
    from: SocketAddr,
    responder: &Arc<Responder>,
    relay: Option<&Arc<Relay>>,
) -> io::Result<()> {
    // Disable Nagle's algorithm, so that a second reply does not wait for the ACK of the first.
    stream.set_nodelay()?;
    let (mut stream, writer) = stream.into_split();
    let writer = Arc::new(Mutex::new(writer));
    let mut waiting = JoinSet::new();
    loop {
        let packet = match next_query(&mut stream, &mut waiting).await {
            Ok(packet) => packet,
            // Send the pending replies first, because the client may only have half-closed.
            Err(error) => return drain(&mut waiting, 0).await.and(Err(error)),
        };
        let mut out = Vec::new();
        let pending = reply_to(&responder.state(), relay, &packet, from, Protocol::Tcp, &mut out);
        match pending {
            Some(reply) => {
                let writer = Arc::clone(&writer);
                waiting.spawn(async move { write_reply(&writer, &reply.await).await });
            }
            None if out.is_empty() => return Ok(()),
            None => write_reply(&writer, &out).await?,
        }
    }
}

/// Waits until no more than `rest` replies are left to send.
async fn drain(waiting: &mut WaitingReplies, rest: usize) -> io::Result<()> {
    while waiting.len() > rest
        && let Some(sent) = waiting.join_next().await
    {
        sent??;
    }
    Ok(())
}

/// Reads the next query. The idle timeout runs only while no reply is pending.
async fn next_query(stream: &mut ReadHalf, waiting: &mut WaitingReplies) -> io::Result<Vec<u8>> {
    drain(waiting, MAX_WAITING - 1).await?;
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::acl::AccessConfig;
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
