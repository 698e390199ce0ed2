//! UDP with packet info: learns a datagram's destination address, and sends from a chosen address.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, SocketAddrV6},
    os::fd::AsRawFd,
};

use nix::{
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
        setsockopt, sockopt,
    },
};
use rustix::net::{RecvFlags, recvfrom};
use tokio::net::UdpSocket;

use crate::{
    simulated::Received,
    sys::{MAPS_SOURCE_ADDRESS, UDP_SEND_BUFFER},
};

pub(crate) fn prepare_udp(socket: &UdpSocket, is_v6: bool) -> io::Result<()> {
    if is_v6 {
        setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
    }
    if let Some(bytes) = UDP_SEND_BUFFER {
        setsockopt(socket, sockopt::SndBuf, &bytes)?;
    }
    Ok(())
}

pub(crate) async fn recv_connected(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<usize> {
    socket.recv(buf).await
}

pub(crate) fn try_recv_from(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    match socket.try_recv_from(buf) {
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
        other => return other,
    }
    let (_, len, from) = recvfrom(socket, &mut *buf, RecvFlags::DONTWAIT)?;
    let from = from.and_then(|from| SocketAddr::try_from(from).ok());
    Ok((len.min(buf.len()), from.ok_or(io::ErrorKind::InvalidData)?))
}

pub(crate) fn recv_now(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<Received> {
    let mut parts = [IoSliceMut::new(buf)];
    let mut space = nix::cmsg_space!(in6_pktinfo);
    let fd = socket.as_raw_fd();
    let flags = MsgFlags::MSG_DONTWAIT;
    let message = recvmsg::<SockaddrStorage>(fd, &mut parts, Some(&mut space), flags)?;
    let from = message.address.as_ref().and_then(socket_addr);
    let from = from.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
    let to = message.cmsgs()?.find_map(|c| match c {
        // Prefer `ipi_spec_dst`, which is the interface's address even for a broadcast.
        ControlMessageOwned::Ipv4PacketInfo(i) => {
            // macOS leaves `ipi_spec_dst` empty, so fall back to the packet's destination.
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

/// Sends a datagram from `source` without waiting. `to` must be in the socket's address family.
pub(crate) fn send_now(
    socket: &impl AsRawFd,
    bytes: &[u8],
    to: SocketAddr,
    source: Option<IpAddr>,
) -> io::Result<()> {
    let (v4, v6);
    let source = match source {
        None => None,
        Some(IpAddr::V4(ip)) if to.is_ipv4() || !MAPS_SOURCE_ADDRESS => {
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
    let fd = socket.as_raw_fd();
    let flags = MsgFlags::MSG_DONTWAIT;
    let to = SockaddrStorage::from(to);
    sendmsg(fd, &[IoSlice::new(bytes)], source.as_slice(), flags, Some(&to))?;
    Ok(())
}

pub(super) fn socket_addr(addr: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = addr.as_sockaddr_in().map(|a| SocketAddrV4::from(*a).into());
    v4.or_else(|| addr.as_sockaddr_in6().map(|a| SocketAddrV6::from(*a).into()))
}
