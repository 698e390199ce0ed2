//! The proxy's sockets, which need options that [`quorate_host::net`] does not offer.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use quorate_base::connect;
pub use quorate_host::net::proxy::watch;
use quorate_host::{
    net::{
        proxy::{self, OwnedSocket},
        unix::{self, UnixStream},
    },
    simulated::require_os,
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpSocket, TcpStream},
    time::Instant,
};

use super::{
    delivery::{self, Delivery},
    kernel,
    plan::Address,
};

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Timeout for resolving a DNS name and connecting to it. The caller may give up earlier.
const CONNECT_BY_NAME_TIMEOUT: Duration = Duration::from_secs(60);

/// One end of a connection.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Makes dropping the socket send a reset, so that the peer sees the connection as broken.
    fn reset(&self);

    /// Makes an idle connection fail within seconds when the other host is gone.
    fn keep_alive(&self) {}

    /// Whether the peer has acknowledged the bytes that were written.
    fn delivery(&self) -> Delivery {
        Delivery::Complete
    }

    /// The local and the remote address, if this is a real TCP connection.
    fn ends(&self) -> Option<(SocketAddr, SocketAddr)> {
        None
    }
}

/// Opens the proxy's outgoing connections. It is a trait so that tests can substitute their own
/// network.
pub trait Network {
    /// The type of this network's connections.
    type Socket: Socket;

    /// Connects to an address, with `from` as the source address if possible.
    fn connect(
        to: &Address,
        from: Option<Ipv4Addr>,
    ) -> impl Future<Output = io::Result<Self::Socket>> + Send;
}

/// The network of this host.
#[derive(Clone, Copy, Debug)]
pub struct System;

/// A connection on this host's network ([`System`]).
#[derive(Debug)]
pub enum Stream {
    /// Over TCP.
    Tcp(TcpStream),
    /// Over a Unix socket.
    Unix(UnixStream),
    /// Over the simulator's network.
    Simulated(quorate_host::net::TcpStream),
}

/// Sets `TCP_NODELAY` and TCP keepalive. Accepted connections inherit both from their listener.
///
/// # Errors
/// Fails if the operating system refuses a socket option.
pub fn prepare(socket: &socket2::Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
    socket.set_tcp_keepalive(&keepalive.with_interval(Duration::from_secs(10)).with_retries(6))
}

impl Stream {
    /// Registers a non-blocking socket with this thread's runtime.
    ///
    /// # Errors
    /// Fails if the runtime cannot register the socket.
    pub fn new(socket: OwnedSocket, is_tcp: bool) -> io::Result<Self> {
        match is_tcp {
            true => TcpStream::from_std(socket.into()).map(Self::Tcp),
            false => proxy::unix_stream(socket).map(Self::Unix),
        }
    }
}

impl Socket for Stream {
    fn ends(&self) -> Option<(SocketAddr, SocketAddr)> {
        let Self::Tcp(stream) = self else { return None };
        stream.local_addr().ok().zip(stream.peer_addr().ok())
    }

    fn reset(&self) {
        // This fails only if the connection is gone already.
        let _ = match self {
            Self::Tcp(stream) => SockRef::from(stream).set_linger(Some(Duration::ZERO)),
            Self::Simulated(stream) => stream.set_zero_linger(),
            Self::Unix(_) => Ok(()),
        };
    }

    fn keep_alive(&self) {
        match self {
            Self::Tcp(stream) => delivery::keep_alive(stream),
            Self::Simulated(stream) => _ = stream.set_silence_timeout(delivery::PEER_TIMEOUT),
            Self::Unix(_) => {}
        }
    }

    fn delivery(&self) -> Delivery {
        match self {
            Self::Tcp(stream) => proxy::delivery(stream, delivery::PEER_TIMEOUT),
            Self::Unix(_) | Self::Simulated(_) => Delivery::Complete,
        }
    }
}

impl Network for System {
    type Socket = Stream;

    #[expect(clippy::disallowed_methods, reason = "a simulated host has returned before")]
    async fn connect((host, port): &Address, from: Option<Ipv4Addr>) -> io::Result<Stream> {
        if require_os().is_err() {
            let stream =
                Box::pin(connect::open(host, *port, Instant::now() + CONNECT_BY_NAME_TIMEOUT));
            return stream.await.map(Stream::Simulated).map_err(io::Error::other);
        }
        let stream = match (host.parse::<IpAddr>(), *port) {
            (Err(_), 0) => return unix::connect(host.as_ref()).await.map(Stream::Unix),
            (Ok(_), 0) => return Err(io::Error::other("it has no port")),
            (Ok(ip), port) => {
                let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                if let Some(from) = from
                    && (ip.is_ipv4() || ip.is_loopback())
                {
                    bind(&socket, from, ip.is_ipv4())?;
                }
                socket.connect(SocketAddr::new(ip, port)).await?
            }
            (Err(_), port) => {
                let stream = Box::pin(connect::connect(
                    host,
                    port,
                    Instant::now() + CONNECT_BY_NAME_TIMEOUT,
                ));
                stream.await.map_err(io::Error::other)?
            }
        };
        prepare(&SockRef::from(&stream))?;
        Ok(Stream::Tcp(stream))
    }
}

/// Binds a socket to the virtual address `from` as its source. If the host has no virtual
/// addresses, uses the loopback address with the same last three bytes.
fn bind(socket: &TcpSocket, from: Ipv4Addr, is_ipv4: bool) -> io::Result<()> {
    proxy::defer_port_choice(socket)?;
    if !is_ipv4 {
        let Some(from) = kernel::source_v6(from) else { return Ok(()) };
        // Without this option, IPv6 can bind only to addresses that an interface has.
        proxy::allow_any_source(socket)?;
        return socket.bind((from, 0).into());
    }
    let [_, b, c, d] = from.octets();
    match kernel::may_use_sources() && socket.bind((from, 0).into()).is_ok() {
        true => Ok(()),
        false if !proxy::HAS_LOOPBACK_RANGE => Ok(()),
        false => socket.bind(([127, b, c, d], 0).into()),
    }
}

macro_rules! either {
    ($own:ident.$method:ident($($argument:ident),+)) => {
        match $own.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).$method($($argument),+),
            Self::Unix(stream) => Pin::new(stream).$method($($argument),+),
            Self::Simulated(stream) => Pin::new(stream).$method($($argument),+),
        }
    };
}

type Polled<T> = Poll<io::Result<T>>;

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Polled<()> {
        either!(self.poll_read(cx, to))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        either!(self.poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        either!(self.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        either!(self.poll_shutdown(cx))
    }
}
