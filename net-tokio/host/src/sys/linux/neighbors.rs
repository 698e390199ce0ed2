//! Keeps datagrams for unreachable neighbors from filling a UDP socket's send buffer.
//!
//! While Linux waits for a neighbor to answer ARP or NDP, it queues up to 208 KiB of datagrams for
//! that neighbor, and charges them to the socket. Two such neighbors fill a buffer of the default
//! size, and then no client gets a reply for 3 s. So while the buffer fills, the socket skips the
//! hosts that the kernel's neighbor table lists as unresolved.

use std::{
    collections::BTreeSet,
    io::{self, Read as _},
    net::IpAddr,
    os::fd::AsRawFd as _,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use nix::libc;
use socket2::{Socket, Type};
use tokio::time::Instant;

/// The send buffer is checked after about this many bytes, because a check costs a system call.
const CHECK_BYTES: usize = 32 << 10;
/// About what the kernel charges for a datagram besides its content.
const DATAGRAM_OVERHEAD_BYTES: usize = 768;
/// With more than this in the send buffer, unresolved neighbors are skipped.
const CONGESTED_BYTES: libc::c_int = 64 << 10;
/// Minimum time between two readings of the neighbor table.
const REFRESH_INTERVAL: Duration = Duration::from_millis(5);
/// The sizes of `nlmsghdr`, `ndmsg` and `rtattr`, see rtnetlink(7).
const HEADER_BYTES: usize = 16;
const NEIGHBOR_BYTES: usize = 12;
const ATTRIBUTE_BYTES: usize = 4;

/// Decides for one socket which datagrams are worth sending.
#[derive(Debug, Default)]
pub(super) struct NeighborGuard {
    unchecked_bytes: AtomicUsize,
    is_congested: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    read_at: Option<Instant>,
    unresolved: BTreeSet<IpAddr>,
}

impl NeighborGuard {
    /// Whether a datagram of this size should be sent to `to`.
    pub(super) fn admits(&self, socket: &Socket, to: IpAddr, bytes: usize) -> bool {
        if self.unchecked_bytes.fetch_add(bytes + DATAGRAM_OVERHEAD_BYTES, Relaxed) >= CHECK_BYTES {
            self.unchecked_bytes.store(0, Relaxed);
            self.is_congested.store(queued_bytes(socket) > CONGESTED_BYTES, Relaxed);
        }
        if !self.is_congested.load(Relaxed) {
            return true;
        }
        let Ok(mut table) = self.table.lock() else { return true };
        if table.read_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            // A sandbox may forbid netlink. All datagrams are sent then.
            table.unresolved = unresolved_neighbors().unwrap_or_default();
            table.read_at = Some(Instant::now());
        }
        !table.unresolved.contains(&to.to_canonical())
    }
}

/// The used part of the socket's send buffer, or 0 if it cannot be read.
fn queued_bytes(socket: &Socket) -> libc::c_int {
    let mut bytes: libc::c_int = 0;
    // SAFETY: for this request, the kernel writes one `int`.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes
}

/// The IPv4 and IPv6 neighbors whose link-layer address the kernel is waiting for.
fn unresolved_neighbors() -> io::Result<BTreeSet<IpAddr>> {
    let protocol = Some(libc::NETLINK_ROUTE.into());
    let mut netlink = Socket::new(libc::AF_NETLINK.into(), Type::DGRAM, protocol)?;
    // The kernel prepares each part of its answer during the previous call, so no read has to wait.
    netlink.set_nonblocking(true)?;
    let mut request = [0; HEADER_BYTES + NEIGHBOR_BYTES];
    let length = request.len() as u32;
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
    request[..4].copy_from_slice(&length.to_ne_bytes());
    request[4..6].copy_from_slice(&libc::RTM_GETNEIGH.to_ne_bytes());
    request[6..8].copy_from_slice(&flags.to_ne_bytes());
    netlink.send(&request)?;
    let mut found = BTreeSet::new();
    let mut buffer = vec![0; 32 << 10];
    while let Ok(length @ 1..) = netlink.read(&mut buffer) {
        let mut rest = &buffer[..length];
        while let Some(length) = rest.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
            && let Some(message) = take(&mut rest, length as usize)
        {
            found.extend(unresolved_address(message));
        }
    }
    Ok(found)
}

/// The address in a netlink message, if the message describes an unresolved neighbor.
fn unresolved_address(message: &[u8]) -> Option<IpAddr> {
    let kind = u16_at(message, 4)?;
    let state = u16_at(message, HEADER_BYTES + 8)?;
    if kind != libc::RTM_NEWNEIGH || state != libc::NUD_INCOMPLETE {
        return None;
    }
    let mut rest = message.get(HEADER_BYTES + NEIGHBOR_BYTES..)?;
    loop {
        let length = u16_at(rest, 0)?;
        let attribute = take(&mut rest, length.into())?;
        if u16_at(attribute, 2)? == libc::NDA_DST {
            let address = &attribute[ATTRIBUTE_BYTES..];
            let v4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
            return v4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from)).ok();
        }
    }
}

/// Splits off a message or an attribute, and skips its padding.
fn take<'a>(rest: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let first = rest.get(..length).filter(|first| !first.is_empty())?;
    *rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(first)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}
