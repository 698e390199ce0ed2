//! Binds sockets of the operating system.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

use crate::{simulated::require_os, sys};

/// Number of connections that can wait until they are accepted.
const BACKLOG: i32 = 1024;

/// Binds a TCP listener of the operating system. Old connections of an earlier run do not block the
/// port. The agent uses [`super::TcpListener::bind`].
///
/// # Errors
/// Fails if the address is in use or cannot be bound, and always in a simulation.
pub fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind(addr, Type::STREAM, Protocol::TCP)?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub(super) fn bind(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let (socket, addr) = create(addr, kind, protocol)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Creates a socket for `addr`. Also returns the form of that address which the socket must bind.
pub(super) fn create(
    addr: SocketAddr,
    kind: Type,
    protocol: Protocol,
) -> io::Result<(Socket, SocketAddr)> {
    require_os()?;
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
        // An IPv4 socket serves a specific IPv4 address, and `0.0.0.0` on a host without IPv6.
        _ => (Socket::new(Domain::IPV4, kind, Some(protocol))?, addr),
    };
    if kind == Type::STREAM {
        sys::allow_rebind(&socket)?;
    }
    socket.set_nonblocking(true)?;
    Ok((socket, addr))
}

/// Binds a UDP socket, and joins a multicast group on the interface that has the address `own`. If
/// no interface has it, the system chooses one.
pub fn bind_multicast(group: (Ipv4Addr, u16), own: IpAddr) -> io::Result<UdpSocket> {
    require_os()?;
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    // Share the port, because other programs on this host may listen to the same group.
    socket.set_reuse_address(true)?;
    // On Unix, bind the group's address, so as not to steal unicast packets from those programs.
    let ip = sys::multicast_bind_address(group.0);
    // Bind before choosing the interface, because Windows validates it only on a bound socket.
    socket.bind(&SocketAddr::from((ip, group.1)).into())?;
    let network = match own {
        IpAddr::V4(own) if socket.set_multicast_if_v4(&own).is_ok() => own,
        _ => Ipv4Addr::UNSPECIFIED,
    };
    let no_network = |e| io::Error::other(format!("this host has no network for multicasts: {e}"));
    socket.join_multicast_v4(&group.0, &network).map_err(no_network)?;
    UdpSocket::from_std(socket.into())
}
