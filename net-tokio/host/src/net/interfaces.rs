//! The addresses of this host.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

pub use crate::sys::InterfaceFlags;
use crate::{simulated::current, sys};

/// An interface, or one of its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The name of the interface, such as `eth0`.
    pub name: String,
    /// The flags of the interface, such as up or loopback.
    pub flags: InterfaceFlags,
    /// An IP address, with the length of its network's prefix.
    pub address: Option<(IpAddr, u8)>,
}

/// All interfaces, in the system's order. One with several addresses appears several times.
pub fn interfaces() -> Vec<Interface> {
    if let Some(host) = current() {
        let up = InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING;
        let new = |name: &str, flags, at| Interface { name: name.into(), flags, address: Some(at) };
        let lo = new("lo", up | InterfaceFlags::IFF_LOOPBACK, (Ipv4Addr::LOCALHOST.into(), 8));
        let others = host.addresses().into_iter().map(|ip| new("eth0", up, (ip, 16)));
        return std::iter::once(lo).chain(others).collect();
    }
    let all = sys::interfaces().into_iter();
    all.map(|(name, flags, address)| Interface { name, flags, address }).collect()
}

/// Tries to bind `ip`. Fails with [`io::ErrorKind::AddrNotAvailable`] if it is not a local address.
pub fn check_local(ip: IpAddr) -> io::Result<()> {
    match current() {
        Some(host) => host.bind_udp((ip, 0).into()).map(drop),
        None => UdpSocket::bind((ip, 0)).map(drop),
    }
}

/// Whether this host can bind an address.
pub fn is_local(ip: IpAddr) -> bool {
    check_local(ip).is_ok()
}

/// The address for all interfaces, in the family of `to`, with any port.
pub(super) fn any_for(to: SocketAddr) -> SocketAddr {
    let ip = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(ip, 0)
}

/// The local address from which packets to `to` would leave. Nothing is sent.
pub fn source_for(to: SocketAddr) -> io::Result<IpAddr> {
    if let Some(host) = current() {
        let routed = host.addresses().into_iter().find(|own| own.is_ipv4() == to.is_ipv4());
        let source = if is_local(to.ip()) { Some(to.ip()) } else { routed };
        return source.ok_or_else(|| io::ErrorKind::NetworkUnreachable.into());
    }
    let socket = UdpSocket::bind(any_for(to))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}
