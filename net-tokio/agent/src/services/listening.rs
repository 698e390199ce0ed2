//! Lists this host's listening sockets from the kernel's table, without connecting to them.

use std::{io, net::IpAddr};

pub use quorate_catalog::services::listening::Protocol;
pub use quorate_host::net::ListeningSocket as Socket;
use quorate_host::net::listening_sockets;

/// The sockets in the network namespace of this process.
///
/// # Errors
/// Fails if the system has no socket table, or it cannot be read. The error names the file.
pub fn sockets(protocol: Protocol) -> io::Result<Vec<Socket>> {
    listening_sockets(protocol == Protocol::Tcp)
}

/// Whether a socket bound to `bound` receives traffic for the local address `ip`. The socket table
/// does not say whether `::` excludes IPv4, so `::` covers both IP versions.
pub fn covers(bound: IpAddr, ip: IpAddr) -> bool {
    bound == ip || bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4())
}
