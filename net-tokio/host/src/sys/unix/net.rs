//! Interfaces, the resolver, and options of sockets.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

pub use nix::net::if_::InterfaceFlags;
use nix::{ifaddrs::getifaddrs, net::if_::if_nametoindex, sys::socket::SockaddrStorage};
use socket2::Socket;
use tokio::net::{TcpSocket, TcpStream};

/// An interface's name, its flags, and one of its addresses with the prefix length.
type Interface = (String, InterfaceFlags, Option<(IpAddr, u8)>);

pub(crate) fn interfaces() -> Vec<Interface> {
    let ip_of = |addr: &SockaddrStorage| super::udp::socket_addr(addr).map(|addr| addr.ip());
    let entries = getifaddrs().into_iter().flatten();
    let interface = |entry: nix::ifaddrs::InterfaceAddress| {
        let prefix = match entry.netmask.as_ref().and_then(ip_of) {
            Some(IpAddr::V4(mask)) => mask.to_bits().leading_ones(),
            Some(IpAddr::V6(mask)) => mask.to_bits().leading_ones(),
            None => 128,
        };
        let address = entry.address.as_ref().and_then(ip_of).map(|ip| (ip, prefix as u8));
        (entry.interface_name, entry.flags, address)
    };
    entries.map(interface).collect()
}

/// The number of a network interface.
pub fn interface_index(name: &str) -> Option<u32> {
    if_nametoindex(name).ok()
}

/// The DNS servers in the format of `resolv.conf`, on systems that lack that file. Unix has the
/// file, so this returns `None`.
pub const fn resolver_config() -> Option<String> {
    None
}

/// Keeps the connections of an earlier run from blocking a port.
pub(crate) fn allow_rebind(socket: &Socket) -> io::Result<()> {
    socket.set_reuse_address(true)
}

/// The address to bind for a multicast group.
pub(crate) const fn multicast_bind_address(group: Ipv4Addr) -> Ipv4Addr {
    group
}

/// Creates a socket with `new`, and connects it to `to`. Unlike Windows, Unix reports a refused
/// connection without delay, so one plain attempt is enough.
pub(crate) async fn connect(
    new: impl Fn() -> io::Result<TcpSocket>,
    to: SocketAddr,
) -> io::Result<TcpStream> {
    new()?.connect(to).await
}
