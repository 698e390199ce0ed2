//! Stubs for macOS and Windows of the features that only Linux has.

use std::{fs::File, io, net::SocketAddr, time::Duration};

use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::{simulated::Received, types::Delivery};

pub const HAS_LINUX_SOCKET_OPTIONS: bool = false;

pub const fn delivery(_: &TcpStream, _: Duration) -> Delivery {
    Delivery::Complete
}

pub const fn defer_port_choice(_: &TcpSocket) -> io::Result<()> {
    Ok(())
}

pub fn allow_any_source(_: &TcpSocket) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub const fn has_rto_max() -> bool {
    false
}

pub const fn end_with_parent(_: &mut tokio::process::Command) {}

pub fn in_memory(_: &str, _: &str) -> io::Result<(File, String)> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "that needs Linux"))
}

#[derive(Debug)]
pub struct BatchSocket(std::convert::Infallible);

impl BatchSocket {
    pub(crate) fn new(_: &UdpSocket) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub const fn interrupt(&self) {}

    pub const fn try_reply(&self, _: &[u8], _: Received) -> io::Result<()> {
        match self.0 {}
    }
}

pub struct Batch;

impl Batch {
    pub const fn new(_: usize) -> Self {
        Self
    }

    pub const fn receive(&mut self, socket: &BatchSocket, _: bool) -> io::Result<bool> {
        match socket.0 {}
    }

    pub fn requests(&mut self) -> impl Iterator<Item = (&[u8], Received, &mut Vec<u8>)> {
        std::iter::empty()
    }

    pub fn send(&mut self, _: &BatchSocket, _: impl Fn(io::Error, Received)) {}
}

#[derive(Debug)]
pub struct Connection {
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

impl Connection {
    pub fn all() -> io::Result<Vec<Self>> {
        Err(io::Error::other("a redirect needs Linux; docs/moving-from-consul.md has another way"))
    }

    pub fn close_if_silent(&self, _: Duration) -> io::Result<bool> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

pub mod kernel {
    use std::{
        io,
        net::{IpAddr, SocketAddr, SocketAddrV4},
    };

    use crate::sys::BorrowedSocket;
    pub use crate::types::{LOOPBACK, NETWORK, NextHop, Owner, SOURCES_V6};

    fn none<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "they need Linux"))
    }

    pub fn prepare(_: Option<u32>) -> io::Result<bool> {
        none()
    }

    pub fn prepare_extras() -> Vec<String> {
        Vec::new()
    }

    pub fn restore_rules() -> io::Result<bool> {
        none()
    }

    pub fn has_listener() -> bool {
        false
    }

    pub fn check_addresses() -> io::Result<()> {
        Ok(())
    }

    pub fn attach(_: BorrowedSocket<'_>) -> io::Result<()> {
        none()
    }

    pub fn remove() -> io::Result<()> {
        Ok(())
    }

    pub fn may_use_sources() -> bool {
        false
    }

    pub fn next_hop(_: IpAddr) -> Option<NextHop> {
        None
    }

    pub fn connect_as(
        _: crate::types::User,
        _: SocketAddr,
        _: std::time::Duration,
    ) -> io::Result<std::net::TcpStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn local_interface(_: IpAddr) -> Option<u32> {
        None
    }

    pub fn owner(_: SocketAddr, _: Option<SocketAddr>, _: u32) -> Option<Owner> {
        None
    }

    pub fn opener(_: SocketAddrV4, _: SocketAddrV4) -> Option<Owner> {
        None
    }
}

pub(crate) fn limit_unsent(_: &socket2::Socket, _: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
