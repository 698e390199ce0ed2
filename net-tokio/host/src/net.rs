//! The network: sockets, name resolution and interfaces. All functions return the system's errors.
//!
//! `0.0.0.0` and `::` both mean all IPv4 and IPv6 addresses, as in Consul.
//!
//! A module uses only those below it in this list:
//!
//! - `kept` keeps ports open during a restart.
//! - `tcp`, `udp` and [`unix`] have the sockets. [`proxy`] and [`kernel`] serve the mesh proxy.
//! - `bind` creates and binds the operating system's sockets.
//! - `interfaces` has the addresses of this host.

mod bind;
mod interfaces;
mod kept;
pub mod proxy;
mod tcp;
mod udp;

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs as _},
};

pub use self::{
    bind::{bind_multicast, bind_tcp},
    interfaces::{Interface, InterfaceFlags, check_local, interfaces, is_local, source_for},
    kept::{KeptPorts, LatePorts},
    tcp::{ReadHalf, SocketOptions, TcpListener, TcpStream, WriteHalf},
    udp::{DatagramSocket, UdpClient},
};
pub use crate::{
    simulated::Received,
    sys::{
        Batch, BatchSocket, Connection, interface_index, kernel, local_sockets as unix,
        resolver_config,
    },
    types::ListeningSocket,
};
use crate::{
    simulated::{Host, current, require_os},
    sys,
};

/// The TCP or UDP sockets that wait for clients on this host. It blocks the thread.
pub fn listening_sockets(is_tcp: bool) -> io::Result<Vec<ListeningSocket>> {
    require_os().and_then(|()| sys::listening_sockets(is_tcp))
}

/// The addresses of a host name or an IP address, with a port.
pub async fn lookup_host(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    match current() {
        Some(host) => resolve(&*host, name, port),
        None => Ok(tokio::net::lookup_host((name, port)).await?.collect()),
    }
}

/// Like [`lookup_host`], but blocks the thread.
pub fn lookup_host_blocking(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    match current() {
        Some(host) => resolve(&*host, name, port),
        None => Ok((name, port).to_socket_addrs()?.collect()),
    }
}

fn resolve(host: &dyn Host, name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let all = name.parse().map_or_else(|_| host.resolve(name), |ip| Ok(vec![ip]))?;
    Ok(all.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}
