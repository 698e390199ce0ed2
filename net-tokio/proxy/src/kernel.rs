//! Gives one socket all connections to virtual addresses, on every port. It needs Linux 5.9.
//!
//! A route makes 240.0.0.0/8 addresses of this host. An eBPF `sk_lookup` program then hands
//! connections to the socket in a map. Both are pinned, and outlive the proxy: without the program,
//! a connection to a database elsewhere would reach the local one that listens on 0.0.0.0.
//!
//! - `extras` sets up the parts without which virtual addresses still work.
//! - `nftables` keeps published ports and other users away from virtual addresses.
//! - `openers` records who opens a connection.
//! - `bpf` has the `sk_lookup` program and its map.
//! - `routes` reads and changes routes and addresses.
//! - `netlink` sends requests, and asks who owns a socket.

#[cfg(all(target_os = "linux", target_endian = "little"))]
mod bpf;
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod extras;
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod netlink;
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod nftables;
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod openers;
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod routes;

use std::net::{Ipv4Addr, Ipv6Addr};

#[cfg(not(all(target_os = "linux", target_endian = "little")))]
pub use missing::*;
#[cfg(all(target_os = "linux", target_endian = "little"))]
pub(super) use {bpf::may_use_sources, netlink::owner, openers::opener, routes::local_interface};
#[cfg(all(target_os = "linux", target_endian = "little"))]
pub use {
    bpf::{attach, prepare},
    extras::{prepare_extras, remove},
    routes::check_addresses,
};

/// The index of the loopback interface, which is the same in all namespaces.
pub(super) const LOOPBACK: u32 = 1;
/// The first 96 bits of the source addresses for services on `::1`.
const SOURCES_V6: Ipv6Addr = Ipv6Addr::new(0xfd71, 0x756f, 0x7261, 0x7465, 0, 0, 0, 0);

/// Who has opened a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    /// `None`: the socket is closed, and some kernels then say that it was root.
    pub(super) user: Option<u32>,
    /// The inode of the control group, or 0.
    pub(super) group: u64,
}

/// The IPv6 source address for a virtual address. `None`: this process cannot use it.
pub(super) fn source_v6(address: Ipv4Addr) -> Option<Ipv6Addr> {
    let source = Ipv6Addr::from_bits(SOURCES_V6.to_bits() | u128::from(address.to_bits()));
    (may_use_sources() && local_interface(source.into()).is_some()).then_some(source)
}

#[cfg(not(all(target_os = "linux", target_endian = "little")))]
#[allow(missing_docs, clippy::missing_errors_doc, reason = "see those for Linux")]
mod missing {
    use std::{
        io,
        net::{IpAddr, SocketAddr, SocketAddrV4},
        os::fd::BorrowedFd,
    };

    use super::Owner;

    fn none<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "they need Linux"))
    }

    pub fn prepare(_: Option<u32>) -> io::Result<bool> {
        none()
    }

    pub fn prepare_extras() -> Vec<String> {
        Vec::new()
    }

    pub fn check_addresses() -> io::Result<()> {
        Ok(())
    }

    pub fn attach(_: BorrowedFd<'_>) -> io::Result<()> {
        none()
    }

    pub fn remove() -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn may_use_sources() -> bool {
        false
    }

    pub(crate) fn local_interface(_: IpAddr) -> Option<u32> {
        None
    }

    pub(crate) fn owner(_: SocketAddr, _: Option<SocketAddr>, _: u32) -> Option<Owner> {
        None
    }

    pub(crate) fn opener(_: SocketAddrV4, _: SocketAddrV4) -> Option<Owner> {
        None
    }
}
