//! Binds sockets, and chooses the local address of datagrams.
//!
//! A host can have several addresses. A reply must leave from the one that was asked, because the
//! client drops it otherwise. The system alone uses the first address of the route to the client.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6},
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};

use nix::{
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
        setsockopt, sockopt,
    },
};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream, UdpSocket},
    time::sleep,
};

/// Number of connections that can wait until they are accepted.
const BACKLOG: i32 = 1024;

/// Time between two attempts to bind a port that another program uses. Clients see refused
/// connections in this time.
const RETRY: Duration = Duration::from_millis(20);

/// Binds a TCP listener. Old connections of an earlier run do not block the port. `0.0.0.0` and
/// `::` both mean all IPv4 and IPv6 addresses, as in Consul.
///
/// # Errors
/// The system's error.
pub fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind(addr, Type::STREAM, Protocol::TCP)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Whether this host can bind an address.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    std::net::UdpSocket::bind((ip, 0)).is_ok()
}

/// Waits until no other program uses the port, and binds a socket.
pub(crate) async fn bind_when_free<S>(bind: impl Fn() -> io::Result<S>) -> S {
    loop {
        match bind() {
            Ok(socket) => return socket,
            Err(_) => sleep(RETRY).await,
        }
    }
}

fn bind(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let (socket, addr) = match Socket::new(Domain::IPV6, kind, Some(protocol)) {
        Ok(socket) if addr.is_ipv6() || addr.ip().is_unspecified() => {
            let all = addr.ip().is_unspecified();
            if all {
                socket.set_only_v6(false)?;
            }
            let any = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port());
            (socket, if all { any } else { addr })
        }
        Err(e) if addr.is_ipv6() => return Err(e),
        // Also on hosts without IPv6.
        _ => (Socket::new(Domain::IPV4, kind, Some(protocol))?, addr),
    };
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// A UDP socket that knows to which local address a datagram was sent, and can reply from there.
#[derive(Debug)]
pub struct DatagramSocket {
    socket: UdpSocket,
    /// An IPv6 socket needs IPv4 addresses in their mapped form.
    is_v6: bool,
}

/// A datagram in the caller's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// Number of bytes. If the datagram is longer than the buffer, the rest is lost.
    pub len: usize,
    /// The sender.
    pub from: SocketAddr,
    /// The local address to which it was sent, if the system tells it.
    pub to: Option<IpAddr>,
}

impl DatagramSocket {
    /// Binds a socket. `0.0.0.0` and `::` both mean all IPv4 and IPv6 addresses.
    ///
    /// # Errors
    /// The system's error.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::from_std(bind(addr, Type::DGRAM, Protocol::UDP)?.into())?;
        let is_v6 = socket.local_addr()?.is_ipv6();
        if is_v6 {
            setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        } else {
            setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        }
        Ok(Self { socket, is_v6 })
    }

    /// The tokio socket.
    pub const fn socket(&self) -> &UdpSocket {
        &self.socket
    }

    /// Waits for a datagram. Cancel safe.
    ///
    /// # Errors
    /// The system's error. The socket can still be used.
    pub async fn recv(&self, buf: &mut [u8]) -> io::Result<Received> {
        self.socket.async_io(Interest::READABLE, || self.recv_now(buf)).await
    }

    fn recv_now(&self, buf: &mut [u8]) -> io::Result<Received> {
        let mut parts = [IoSliceMut::new(buf)];
        let mut space = nix::cmsg_space!(in6_pktinfo);
        let fd = self.socket.as_raw_fd();
        let flags = MsgFlags::MSG_DONTWAIT;
        let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut space), flags)?;
        let from = message.address.as_ref().and_then(socket_addr);
        let from = from.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
        let to = message.cmsgs()?.find_map(|c| match c {
            // For a broadcast, this is the address of the interface.
            ControlMessageOwned::Ipv4PacketInfo(i) => {
                // macOS leaves it empty.
                let to = if i.ipi_spec_dst.s_addr == 0 { i.ipi_addr } else { i.ipi_spec_dst };
                Some(Ipv4Addr::from(to.s_addr.to_ne_bytes()).into())
            }
            ControlMessageOwned::Ipv6PacketInfo(i) => {
                Some(IpAddr::from(i.ipi6_addr.s6_addr).to_canonical())
            }
            _ => None,
        });
        Ok(Received { len: message.bytes, from, to: to.filter(|ip| !ip.is_multicast()) })
    }

    /// Sends a datagram from the local address `source`. If this host does not have the address, or
    /// it is `None`, the system chooses one.
    ///
    /// # Errors
    /// The system's error. The socket can still be used.
    pub async fn send(
        &self,
        bytes: &[u8],
        to: SocketAddr,
        source: Option<IpAddr>,
    ) -> io::Result<()> {
        self.socket.async_io(Interest::WRITABLE, || self.send_now(bytes, to, source)).await
    }

    /// Like [`Self::send`], without waiting.
    ///
    /// # Errors
    /// `WouldBlock` if the send buffer is full, or the system's error.
    pub fn try_send(&self, bytes: &[u8], to: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
        self.socket.try_io(Interest::WRITABLE, || self.send_now(bytes, to, source))
    }

    fn send_now(&self, bytes: &[u8], to: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
        use io::ErrorKind::{AddrNotAvailable, InvalidInput, NetworkUnreachable};
        // An address of the other family cannot be the source.
        let source = source.filter(|s| s.is_ipv4() == to.ip().to_canonical().is_ipv4());
        // What the system says about an address that this host does not have.
        let is_gone = |e: &io::Error| {
            matches!(e.kind(), AddrNotAvailable | InvalidInput | NetworkUnreachable)
        };
        match self.send_as(bytes, to, source) {
            Err(e) if source.is_some() && is_gone(&e) => self.send_as(bytes, to, None),
            done => done,
        }
    }

    fn send_as(&self, bytes: &[u8], to: SocketAddr, source: Option<IpAddr>) -> io::Result<()> {
        let to = match to {
            SocketAddr::V4(v4) if self.is_v6 => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            other => other,
        };
        let (v4, v6);
        let source = match source {
            None => None,
            Some(IpAddr::V4(ip)) if !self.is_v6 => {
                let addr = in_addr { s_addr: u32::from_ne_bytes(ip.octets()) };
                v4 = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: addr, ipi_addr: addr };
                Some(ControlMessage::Ipv4PacketInfo(&v4))
            }
            Some(ip) => {
                let ip = match ip {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                    IpAddr::V6(ip) => ip,
                };
                v6 = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: ip.octets() }, ipi6_ifindex: 0 };
                Some(ControlMessage::Ipv6PacketInfo(&v6))
            }
        };
        let (fd, flags) = (self.socket.as_raw_fd(), MsgFlags::MSG_DONTWAIT);
        let to = SockaddrStorage::from(to);
        sendmsg(fd, &[IoSlice::new(bytes)], source.as_slice(), flags, Some(&to))?;
        Ok(())
    }
}

fn socket_addr(addr: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = addr.as_sockaddr_in().map(|a| SocketAddrV4::from(*a).into());
    v4.or_else(|| addr.as_sockaddr_in6().map(|a| SocketAddrV6::from(*a).into()))
}

/// Sends small messages at once, and closes the connection after this time if the other host does
/// not answer at all.
pub(crate) fn set_options(stream: &TcpStream, silence: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(silence / 2)
            .with_interval((silence / 8).max(Duration::from_secs(1))),
    )?;
    set_user_timeout(stream, silence)
}

/// Closes a connection if what it has sent is not acknowledged for this time. Only Linux has the
/// option. Elsewhere, the system's own timeout counts.
pub(crate) fn set_user_timeout(socket: &impl AsFd, time: Duration) -> io::Result<()> {
    cfg_select! {
        target_os = "linux" => SockRef::from(socket).set_tcp_user_timeout(Some(time)),
        _ => {
            let _ = (socket, time);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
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
                _ if server.is_v6 => &["127.0.0.1", "127.0.0.2", "::1"],
                _ => &["127.0.0.1", "127.0.0.2"],
            };
            for to in asked.iter().map(|a| a.parse().unwrap()) {
                // Other systems have only one loopback address.
                if std::net::UdpSocket::bind((to, 0)).is_ok() {
                    assert_eq!(answered_by(&server, to).await, to, "{any}");
                }
            }
        }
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
