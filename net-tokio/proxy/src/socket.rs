//! The sockets of a proxy. It needs more of the operating system's than [`quorate_host::net`] has.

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

/// Time without a packet after which the other host is asked whether it still exists.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Longest time for a host name. The caller may give up earlier.
const BY_NAME: Duration = Duration::from_secs(60);

/// One end of a connection.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Lets the other end see that the connection is broken, not complete, when this is dropped.
    fn reset(&self);

    /// Makes an idle connection fail within seconds when the other host is gone.
    fn keep_alive(&self) {}

    /// What has become of the bytes that were written.
    fn delivery(&self) -> Delivery {
        Delivery::Complete
    }

    /// Its own address and that of the other end, if it is a TCP connection of this host.
    fn ends(&self) -> Option<(SocketAddr, SocketAddr)> {
        None
    }
}

/// Opens connections.
pub trait Network {
    /// Its connections.
    type Socket: Socket;

    /// Connects to an address. `from`: the own address, if that is possible.
    fn connect(
        to: &Address,
        from: Option<Ipv4Addr>,
    ) -> impl Future<Output = io::Result<Self::Socket>> + Send;
}

/// The network of this host.
#[derive(Clone, Copy, Debug)]
pub struct System;

/// A connection of the [`System`].
#[derive(Debug)]
pub enum Stream {
    /// Over TCP.
    Tcp(TcpStream),
    /// Over a Unix socket.
    Unix(UnixStream),
    /// Of a simulated host.
    Simulated(quorate_host::net::TcpStream),
}

/// Sets what every TCP connection needs: no delay, and an end if the other host is gone. A listener
/// passes that on to its connections.
///
/// # Errors
/// Those of the system.
pub fn prepare(socket: &socket2::Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
    socket.set_tcp_keepalive(&keepalive.with_interval(Duration::from_secs(10)).with_retries(6))
}

impl Stream {
    /// Lets the runtime of this thread drive a socket that does not block.
    ///
    /// # Errors
    /// Those of the system.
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
            let stream = Box::pin(connect::open(host, *port, Instant::now() + BY_NAME));
            return stream.await.map(Stream::Simulated).map_err(io::Error::other);
        }
        let stream = match (host.parse::<IpAddr>(), *port) {
            (Err(_), 0) => return unix::connect(host.as_ref()).await.map(Stream::Unix),
            (Ok(_), 0) => return Err(io::Error::other("it has no port")),
            (Ok(ip), port) => {
                let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
                if let Some(from) = from.filter(|_| ip.is_ipv4() || ip.is_loopback()) {
                    bind(&socket, from, ip.is_ipv4())?;
                }
                socket.connect(SocketAddr::new(ip, port)).await?
            }
            (Err(_), port) => {
                let stream = Box::pin(connect::connect(host, port, Instant::now() + BY_NAME));
                stream.await.map_err(io::Error::other)?
            }
        };
        prepare(&SockRef::from(&stream))?;
        Ok(Stream::Tcp(stream))
    }
}

/// Uses a virtual address. If the host does not have these, 127 takes the place of its first byte.
fn bind(socket: &TcpSocket, from: Ipv4Addr, is_ipv4: bool) -> io::Result<()> {
    proxy::defer_port_choice(socket)?;
    if !is_ipv4 {
        let Some(from) = kernel::source_v6(from) else { return Ok(()) };
        // IPv6 otherwise accepts only the addresses of interfaces.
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
