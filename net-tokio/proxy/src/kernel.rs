//! Redirects all connections to the virtual IP addresses of services, on every port, to one
//! listening socket of the proxy. This needs Linux 5.9.
//!
//! A route makes all of 240.0.0.0/8 local to this host. An eBPF `sk_lookup` program then hands
//! those connections to the socket in an eBPF map. The program and the map are pinned and outlive
//! the proxy, because otherwise a connection to a remote database would reach a local one that
//! listens on 0.0.0.0.

use std::net::{Ipv4Addr, Ipv6Addr};

pub(super) use quorate_host::net::kernel::{
    LOOPBACK, Owner, local_interface, may_use_sources, opener, owner,
};
use quorate_host::net::kernel::{NETWORK, SOURCES_V6};
pub use quorate_host::net::kernel::{attach, check_addresses, prepare, prepare_extras, remove};

const _: () = assert!(NETWORK == store::addresses::NETWORK);

/// Maps a client's virtual IPv4 address to the source address for connecting to a local IPv6
/// listener. `None` if this process cannot bind that address.
pub(super) fn source_v6(address: Ipv4Addr) -> Option<Ipv6Addr> {
    let source = Ipv6Addr::from_bits(SOURCES_V6.to_bits() | u128::from(address.to_bits()));
    (may_use_sources() && local_interface(source.into()).is_some()).then_some(source)
}
