//! Gives one socket all connections to virtual addresses, on every port. It needs Linux 5.9.
//!
//! A route makes 240.0.0.0/8 addresses of this host. A program in the kernel then hands connections
//! to the socket in a map. Both are pinned, and outlive the proxy: without the program, a
//! connection to a database elsewhere would reach the local one that listens on 0.0.0.0.
//!
//! - `netlink` changes the route, and asks who owns a socket.
//! - `bpf` has the program and the map.

#[cfg(all(target_os = "linux", target_endian = "little"))]
mod bpf;
#[cfg(all(target_os = "linux", target_endian = "little"))]
mod netlink;

#[cfg(all(target_os = "linux", target_endian = "little"))]
pub use bpf::{attach, prepare, remove};
#[cfg(not(all(target_os = "linux", target_endian = "little")))]
pub use missing::*;
#[cfg(all(target_os = "linux", target_endian = "little"))]
pub(super) use netlink::owner;

/// Who has opened a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    /// `None`: the socket is closed, and some kernels then say that it was root.
    pub(super) user: Option<u32>,
    /// The inode of the control group, or 0.
    pub(super) group: u64,
}

#[cfg(not(all(target_os = "linux", target_endian = "little")))]
#[allow(missing_docs, clippy::missing_errors_doc, reason = "see those for Linux")]
mod missing {
    use std::{io, net::SocketAddrV4, os::fd::BorrowedFd};

    fn none<T>() -> io::Result<T> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "they need Linux"))
    }

    pub fn prepare(_: Option<u32>) -> io::Result<bool> {
        none()
    }

    pub fn attach(_: BorrowedFd<'_>) -> io::Result<()> {
        none()
    }

    pub fn remove() -> io::Result<()> {
        Ok(())
    }

    pub(in crate::proxy) fn owner(_: SocketAddrV4, _: SocketAddrV4) -> Option<super::Owner> {
        None
    }
}
