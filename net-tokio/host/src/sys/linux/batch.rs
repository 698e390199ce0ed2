//! Receives and sends several UDP datagrams per system call. This module calls libc directly,
//! because nix's `sendmmsg` cannot give each reply its own source address.

use std::{
    io,
    mem::zeroed,
    net::{IpAddr, Shutdown, SocketAddr, SocketAddrV6},
    os::fd::AsRawFd as _,
    ptr,
};

use nix::{
    errno::Errno,
    libc::{self, cmsghdr, iovec, mmsghdr},
    sys::socket::{setsockopt, sockopt},
};
use socket2::{SockRef, Socket};
use tokio::net::UdpSocket;

use super::neighbors::NeighborGuard;
use crate::{simulated::Received, sys::send_now};

const BATCH_DATAGRAMS: usize = 16;

/// A blocking UDP socket for worker threads, which avoids an event loop's wakeup per datagram.
#[derive(Debug)]
pub struct BatchSocket {
    inner: Socket,
    guard: NeighborGuard,
}

impl BatchSocket {
    pub(crate) fn new(socket: &UdpSocket) -> io::Result<Self> {
        let this =
            Self { inner: SockRef::from(socket).try_clone()?, guard: NeighborGuard::default() };
        // Probe with an empty call, because a sandbox may lack `recvmmsg` or this flag.
        // SAFETY: there are no headers, so the kernel accesses no memory.
        unsafe { this.recvmmsg(&mut [], libc::MSG_WAITFORONE) }?;
        this.inner.set_nonblocking(false)?;
        match socket.local_addr()?.ip() {
            ip if ip.is_unspecified() => {}
            // A socket bound to one address always replies from it, so it needs no packet info.
            IpAddr::V4(_) => setsockopt(socket, sockopt::Ipv4PacketInfo, &false)?,
            IpAddr::V6(_) => setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &false)?,
        }
        Ok(this)
    }

    /// Wakes the threads that block in [`Batch::receive`] or [`Batch::send`] on this socket, and
    /// keeps later calls from blocking.
    pub fn interrupt(&self) {
        // Ignore the error: Linux wakes the waiters, and then reports that UDP is not connected.
        let _ = self.inner.shutdown(Shutdown::Both);
    }

    fn check_receiver(&self, bytes: &[u8], request: Received) -> io::Result<()> {
        if self.guard.admits(&self.inner, request.from.ip(), bytes.len()) {
            return Ok(());
        }
        Err(io::ErrorKind::HostUnreachable.into())
    }

    /// Sends one reply, without waiting.
    pub fn try_reply(&self, bytes: &[u8], request: Received) -> io::Result<()> {
        self.check_receiver(bytes, request)?;
        let send = |source| send_now(&self.inner, bytes, request.from, source);
        // Retry without a source address, because the host may have lost the request's destination
        // IP.
        send(request.to).or_else(|_| send(None))
    }

    /// # Safety
    /// The headers point to memory of the stated sizes that nothing else uses.
    unsafe fn recvmmsg(&self, headers: &mut [mmsghdr], flags: i32) -> io::Result<usize> {
        let fd = self.inner.as_raw_fd();
        let first = headers.as_mut_ptr();
        let count = headers.len() as u32;
        // SAFETY: the caller guarantees that the headers point to valid, exclusive memory.
        let received = unsafe { libc::recvmmsg(fd, first, count, flags as _, ptr::null_mut()) };
        Ok(Errno::result(received)? as usize)
    }
}

/// A control message with `in_pktinfo` or `in6_pktinfo`.
#[repr(C, align(8))]
struct PacketInfo {
    header: cmsghdr,
    data: [u8; 24],
}

/// The addresses of a datagram, as the kernel writes and reads them.
struct Addresses {
    /// The peer's address, as the bytes of a `sockaddr_in` or `sockaddr_in6`.
    peer: [u8; size_of::<libc::sockaddr_in6>()],
    local: PacketInfo,
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the field is inside its structure")
}

impl Addresses {
    fn peer(&self) -> SocketAddr {
        let port = u16::from_be_bytes(field(&self.peer, 2));
        if i32::from(u16::from_ne_bytes(field(&self.peer, 0))) == libc::AF_INET {
            return (field::<4>(&self.peer, 4), port).into();
        }
        let scope = u32::from_ne_bytes(field(&self.peer, 24));
        SocketAddrV6::new(field::<16>(&self.peer, 8).into(), port, 0, scope).into()
    }

    /// Returns the local address of a request, and clears its interface index so that the reply is
    /// routed normally. A link-local address keeps the index, which it needs.
    fn take_local(&mut self) -> Option<IpAddr> {
        let PacketInfo { header, data } = &mut self.local;
        let (ip, index) = match (header.cmsg_level, header.cmsg_type) {
            (libc::IPPROTO_IP, libc::IP_PKTINFO) => (IpAddr::from(field::<4>(data, 4)), 0),
            (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO) => (IpAddr::from(field::<16>(data, 0)), 16),
            _ => return None,
        };
        if !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            data[index..index + 4].fill(0);
        }
        Some(ip.to_canonical()).filter(|ip| !ip.is_multicast())
    }

    /// Prepares `header` for `recvmmsg` or `sendmmsg`: points it to these addresses, and to the I/O
    /// vector `part`, which is set to the datagram's buffer `bytes`.
    fn attach(&mut self, header: &mut mmsghdr, part: &mut iovec, bytes: &mut [u8]) {
        *part = iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: bytes.len() };
        let header = &mut header.msg_hdr;
        header.msg_iov = part;
        header.msg_iovlen = 1;
        header.msg_name = self.peer.as_mut_ptr().cast();
        header.msg_namelen = self.peer.len() as _;
        header.msg_control = (&raw mut self.local).cast();
        header.msg_controllen = size_of::<PacketInfo>() as _;
    }
}

/// Requests that were received together, and their replies.
pub struct Batch {
    requests: Vec<u8>,
    received: Vec<Received>,
    replies: [Vec<u8>; BATCH_DATAGRAMS],
    addresses: [Addresses; BATCH_DATAGRAMS],
    /// The headers for `recvmmsg` and `sendmmsg`. Their pointers are set before each call.
    headers: [mmsghdr; BATCH_DATAGRAMS],
    parts: [iovec; BATCH_DATAGRAMS],
}

impl Batch {
    /// Creates an empty batch. Requests longer than `max_request_bytes` will be truncated.
    pub fn new(max_request_bytes: usize) -> Self {
        // SAFETY: these types consist of numbers and raw pointers, for which zero is valid.
        let (addresses, headers, parts) = unsafe { (zeroed(), zeroed(), zeroed()) };
        let requests = vec![0; max_request_bytes * BATCH_DATAGRAMS];
        let replies = <_>::default();
        Self { requests, received: Vec::new(), replies, addresses, headers, parts }
    }

    /// Receives new requests in place of the previous ones. Returns whether the batch is full.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no request is waiting and `waits` is false, or the socket's error.
    pub fn receive(&mut self, socket: &BatchSocket, waits: bool) -> io::Result<bool> {
        self.received.clear();
        let size = self.requests.len() / BATCH_DATAGRAMS;
        let slots = self.addresses.iter_mut().zip(&mut self.headers).zip(&mut self.parts);
        for (((addresses, header), part), bytes) in slots.zip(self.requests.chunks_mut(size)) {
            addresses.attach(header, part, bytes);
        }
        let flags = if waits { libc::MSG_WAITFORONE } else { libc::MSG_DONTWAIT };
        // SAFETY: `attach` has just pointed each header to live buffers that no other header uses.
        let count = unsafe { socket.recvmmsg(&mut self.headers, flags) }?;
        for (addresses, header) in self.addresses.iter_mut().zip(&self.headers[..count]) {
            let to = if header.msg_hdr.msg_controllen > 0 { addresses.take_local() } else { None };
            let len = size.min(header.msg_len as usize);
            self.received.push(Received { len, from: addresses.peer(), to });
        }
        Ok(count == BATCH_DATAGRAMS)
    }

    /// Each request, with an empty buffer for its reply.
    pub fn requests(&mut self) -> impl Iterator<Item = (&[u8], Received, &mut Vec<u8>)> {
        let all = self.requests.chunks(self.requests.len() / BATCH_DATAGRAMS);
        all.zip(&self.received).zip(&mut self.replies).map(|((bytes, got), reply)| {
            reply.clear();
            (&bytes[..got.len], *got, reply)
        })
    }

    /// Sends the replies that are not empty, each from the local address that received its request.
    pub fn send(&mut self, socket: &BatchSocket, on_error: impl Fn(io::Error, Received)) {
        for (reply, &request) in self.replies.iter_mut().zip(&self.received) {
            if !reply.is_empty()
                && let Err(error) = socket.check_receiver(reply, request)
            {
                reply.clear();
                on_error(error, request);
            }
        }
        let mut next = 0;
        while next < self.received.len() {
            next += self.send_from(socket, next);
            if let Some(&request) = self.received.get(next)
                && !self.replies[next].is_empty()
                && let Err(error) = socket.try_reply(&self.replies[next], request)
            {
                on_error(error, request);
            }
            next += 1;
        }
    }

    /// Sends the replies from index `first` on, until one is empty or fails. Returns how many were
    /// sent.
    fn send_from(&mut self, socket: &BatchSocket, first: usize) -> usize {
        let all = self.replies.iter_mut().zip(&self.received).zip(&mut self.addresses).skip(first);
        let all = all.take_while(|((reply, _), _)| !reply.is_empty());
        let mut count = 0;
        for (((reply, request), addresses), (header, part)) in
            all.zip(self.headers.iter_mut().zip(&mut self.parts))
        {
            let control = if request.to.is_some() { addresses.local.header.cmsg_len } else { 0 };
            addresses.attach(header, part, reply);
            header.msg_hdr.msg_controllen = header.msg_hdr.msg_controllen.min(control);
            count += 1;
        }
        if count == 0 {
            return 0;
        }
        let fd = socket.inner.as_raw_fd();
        let flags = libc::MSG_NOSIGNAL as _;
        // SAFETY: `attach` has just pointed the first `count` headers to live buffers.
        let sent = unsafe { libc::sendmmsg(fd, self.headers.as_mut_ptr(), count, flags) };
        usize::try_from(sent).unwrap_or(0)
    }
}
