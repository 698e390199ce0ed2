//! UDP sockets.
//!
//! A host can have several addresses. A reply must leave from the one that was asked, because the
//! client drops it otherwise. By default, the system would pick the source address by the route.

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
};

use socket2::{Protocol, SockRef, Socket, Type};
use tokio::{io::Interest, net::UdpSocket};

use super::{bind::bind, interfaces::any_for};
use crate::{
    simulated::{Datagrams, Received, current},
    sys,
};

/// A UDP socket that knows to which local address a datagram was sent, and can reply from there.
/// After an error, it can still be used.
#[derive(Debug)]
pub struct DatagramSocket(Inner);

#[derive(Debug)]
enum Inner {
    Os(OsSocket),
    Simulated(Box<dyn Datagrams>),
}

impl DatagramSocket {
    /// Binds a socket.
    ///
    /// # Errors
    /// Fails if the address is in use or cannot be bound.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        match current() {
            Some(host) => host.bind_udp(addr).map(Inner::Simulated).map(Self),
            None => Self::from_bound(bind(addr, Type::DGRAM, Protocol::UDP)?, addr),
        }
    }

    pub(super) fn from_bound(socket: Socket, addr: SocketAddr) -> io::Result<Self> {
        OsSocket::new(socket, addr).map(Inner::Os).map(Self)
    }

    pub(super) const fn is_simulated(&self) -> bool {
        matches!(self.0, Inner::Simulated(_))
    }

    /// The tokio socket.
    ///
    /// # Panics
    /// Panics in a simulation, which has no tokio sockets.
    pub const fn socket(&self) -> &UdpSocket {
        match &self.0 {
            Inner::Os(os) => &os.socket,
            Inner::Simulated(_) => panic!("a simulated host has no sockets of tokio"),
        }
    }

    /// The address to which the socket is bound.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Inner::Os(os) => os.socket.local_addr(),
            Inner::Simulated(socket) => Ok(socket.local_addr()),
        }
    }

    /// Asks for a receive buffer of this size. The system may limit it.
    pub fn set_recv_buffer_size(&self, bytes: usize) -> io::Result<()> {
        match &self.0 {
            Inner::Os(os) => SockRef::from(&os.socket).set_recv_buffer_size(bytes),
            Inner::Simulated(_) => Ok(()),
        }
    }

    /// Returns a handle through which worker threads receive and send several datagrams per system
    /// call. The socket becomes blocking, so afterwards call nothing but `recv` and `send` on
    /// `self`.
    ///
    /// # Errors
    /// Fails if `recvmmsg` is unavailable, as outside Linux, or if the socket cannot be duplicated.
    pub fn for_batches(&self) -> io::Result<sys::BatchSocket> {
        match &self.0 {
            Inner::Os(os) => sys::BatchSocket::new(&os.socket),
            Inner::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Waits for a datagram. Cancel safe.
    pub async fn recv(&self, buf: &mut [u8]) -> io::Result<Received> {
        match &self.0 {
            Inner::Os(os) => {
                os.socket.async_io(Interest::READABLE, || sys::recv_now(&os.socket, buf)).await
            }
            Inner::Simulated(socket) => recv(&**socket, buf).await,
        }
    }

    /// The length and the sender of the next datagram.
    ///
    /// # Errors
    /// Returns `WouldBlock` only if the kernel's buffer is really empty. tokio's readiness flag is
    /// not trusted, because it can be stale after the process was paused.
    pub fn try_recv_from(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Inner::Os(os) => sys::try_recv_from(&os.socket, buf),
            Inner::Simulated(socket) => socket.try_recv(buf).map(|got| (got.len, got.from)),
        }
    }

    /// Waits until there may be a datagram. Cancel safe.
    pub async fn readable(&self) -> io::Result<()> {
        match &self.0 {
            Inner::Os(os) => os.socket.readable().await,
            Inner::Simulated(socket) => poll_fn(|cx| socket.poll_readable(cx).map(Ok)).await,
        }
    }

    /// Waits until there may be space in the send buffer. Cancel safe.
    pub async fn writable(&self) -> io::Result<()> {
        match &self.0 {
            Inner::Os(os) => os.socket.writable().await,
            Inner::Simulated(_) => Ok(()),
        }
    }

    /// Sends a datagram from the local address `source`. If this host does not have the address, or
    /// it is `None`, the system chooses one.
    pub async fn send(
        &self,
        bytes: &[u8],
        to: SocketAddr,
        source: Option<IpAddr>,
    ) -> io::Result<()> {
        match &self.0 {
            Inner::Os(os) => {
                os.socket.async_io(Interest::WRITABLE, || os.send_now(bytes, to, source)).await
            }
            Inner::Simulated(socket) => socket.send(bytes, to, source),
        }
    }

    /// Like [`Self::send`], without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the send buffer is full, or the system's error.
    pub fn try_send(&self, bytes: &[u8], to: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
        match &self.0 {
            Inner::Os(os) => {
                os.socket.try_io(Interest::WRITABLE, || os.send_now(bytes, to, source))
            }
            Inner::Simulated(socket) => socket.send(bytes, to, source),
        }
    }
}

async fn recv(socket: &dyn Datagrams, buf: &mut [u8]) -> io::Result<Received> {
    poll_fn(|cx| socket.poll_readable(cx)).await;
    socket.try_recv(buf)
}

/// A UDP socket that talks to one server. The system drops datagrams from others, and reports if
/// the server's port is closed.
#[derive(Debug)]
pub struct UdpClient(Connected);

#[derive(Debug)]
enum Connected {
    Os(UdpSocket),
    Simulated(Box<dyn Datagrams>, SocketAddr),
}

impl UdpClient {
    /// Binds a free local port, and connects the socket to `to`. No packet is sent.
    pub async fn connect(to: SocketAddr) -> io::Result<Self> {
        if let Some(socket) = current().map(|host| host.bind_udp(any_for(to))) {
            return Ok(Self(Connected::Simulated(socket?, to)));
        }
        let socket = UdpSocket::bind(any_for(to)).await?;
        socket.connect(to).await.map(|()| Self(Connected::Os(socket)))
    }

    /// Sends a datagram.
    pub async fn send(&self, bytes: &[u8]) -> io::Result<()> {
        match &self.0 {
            Connected::Os(socket) => socket.send(bytes).await.map(drop),
            Connected::Simulated(socket, to) => socket.send(bytes, *to, None),
        }
    }

    /// Waits for a datagram, and returns its length. Cancel safe.
    pub async fn recv(&self, buf: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Connected::Os(socket) => sys::recv_connected(socket, buf).await,
            Connected::Simulated(socket, to) => loop {
                let got = recv(&**socket, buf).await?;
                if got.from == *to {
                    return Ok(got.len);
                }
            },
        }
    }
}

#[derive(Debug)]
struct OsSocket {
    socket: UdpSocket,
    /// Whether this is an IPv6 socket, which needs IPv4 addresses in their mapped form.
    is_v6: bool,
    /// Whether the socket is bound to all addresses. Only then do sends name a source address,
    /// because on macOS doing so would rebind a single-address socket to all addresses.
    is_wildcard: bool,
}

impl OsSocket {
    fn new(socket: Socket, addr: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::from_std(socket.into())?;
        let is_v6 = socket.local_addr()?.is_ipv6();
        sys::prepare_udp(&socket, is_v6)?;
        Ok(Self { socket, is_v6, is_wildcard: addr.ip().is_unspecified() })
    }

    fn send_now(&self, bytes: &[u8], to: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
        use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
        // An address of the other family cannot be the source.
        let source = source.filter(|s| s.is_ipv4() == to.ip().to_canonical().is_ipv4());
        let source = if self.is_wildcard { source } else { None };
        // These errors mean that this host no longer has the source address.
        let is_gone = |e: &io::Error| {
            matches!(e.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable)
        };
        let to = match to {
            SocketAddr::V4(v4) if self.is_v6 => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            other => other,
        };
        match sys::send_now(&self.socket, bytes, to, source) {
            Err(e) if source.is_some() && is_gone(&e) => {
                sys::send_now(&self.socket, bytes, to, None)
            }
            done => done,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    /// Sends a datagram to `to` and returns the address that answers.
    async fn answered_by(server: &DatagramSocket, to: IpAddr) -> IpAddr {
        let port = server.socket().local_addr().unwrap().port();
        let any: IpAddr =
            if to.is_ipv4() { [0, 0, 0, 0].into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let client = UdpSocket::bind((any, 0)).await.unwrap();
        client.send_to(b"hello", (to, port)).await.unwrap();
        let mut buf = [0; 3];
        let got = server.recv(&mut buf).await.unwrap();
        assert_eq!((&buf[..got.len], got.to), (&b"hel"[..], Some(to)));
        server.send(b"bye", got.from, got.to).await.unwrap();
        client.recv_from(&mut buf).await.unwrap().1.ip()
    }

    #[tokio::test]
    async fn replies_leave_from_the_address_that_was_asked() {
        for any in ["0.0.0.0:0", "[::]:0", "127.0.0.1:0"] {
            let server = DatagramSocket::bind(any.parse().unwrap()).unwrap();
            let asked: &[&str] = match any {
                "127.0.0.1:0" => &["127.0.0.1"],
                _ if server.local_addr().unwrap().is_ipv6() => &["127.0.0.1", "127.0.0.2", "::1"],
                _ => &["127.0.0.1", "127.0.0.2"],
            };
            for to in asked.iter().map(|a| a.parse().unwrap()) {
                // Skip addresses that cannot be bound: macOS, for one, lacks 127.0.0.2.
                if std::net::UdpSocket::bind((to, 0)).is_ok() {
                    assert_eq!(answered_by(&server, to).await, to, "{any}");
                }
            }
        }
    }

    #[tokio::test]
    async fn a_bound_socket_names_no_source_address() {
        let server = DatagramSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        server.send(b"x", client.local_addr().unwrap(), Some([127, 0, 0, 2].into())).await.unwrap();
        assert_eq!(client.recv_from(&mut [0; 1]).await.unwrap().1, server.local_addr().unwrap());
    }

    #[tokio::test]
    async fn the_system_chooses_if_the_source_address_is_gone() {
        let server = DatagramSocket::bind("0.0.0.0:0".parse().unwrap()).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let to = client.local_addr().unwrap();
        for source in ["203.0.113.7", "2001:db8::7"] {
            server.send(b"x", to, Some(source.parse().unwrap())).await.unwrap();
            let (_, from) = client.recv_from(&mut [0; 1]).await.unwrap();
            assert!(from.ip().is_loopback());
        }
    }
}
