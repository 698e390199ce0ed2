//! Requests to the kernel over netlink, and who owns a socket.

use std::{
    cell::RefCell,
    io, iter,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    thread::LocalKey,
};

use nix::libc;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, netlink::SOCK_DIAG,
    recv, send, socket_with,
};

use super::Owner;

/// The size of a netlink message header (`nlmsghdr`) in bytes.
const HEAD: usize = 16;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_CGROUP_ID: u16 = 21;
/// The flags of a request that adds or replaces something.
pub(super) const REPLACE: i32 = libc::NLM_F_ACK | libc::NLM_F_CREATE | libc::NLM_F_REPLACE;

/// A netlink socket that a thread keeps open for frequent requests.
pub(super) type ThreadSocket = RefCell<Option<OwnedFd>>;

pub(super) fn open(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    crate::simulated::require_os()?;
    Ok(socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?)
}

pub(super) fn bytes<const N: usize>(of: &[u8], at: usize) -> Option<[u8; N]> {
    of.get(at..at + N)?.try_into().ok()
}

/// The address family and the bytes of an address.
pub(super) fn octets(ip: IpAddr) -> (u8, Vec<u8>) {
    match ip {
        IpAddr::V4(ip) => (libc::AF_INET as u8, ip.octets().into()),
        IpAddr::V6(ip) => (libc::AF_INET6 as u8, ip.octets().into()),
    }
}

pub(super) fn message(kind: u16, flags: i32, content: &[u8]) -> Vec<u8> {
    let length = (HEAD + content.len()) as u32;
    let flags = (flags | libc::NLM_F_REQUEST) as u16;
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], content]
        .concat()
}

pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len()) as u16;
    let mut all = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    all.resize(all.len().next_multiple_of(4), 0);
    all
}

/// Encodes an attribute that contains other attributes.
pub(super) fn nested(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &parts.concat())
}

/// The value of an attribute in a list that begins at `start`.
pub(super) fn find<const N: usize>(content: &[u8], start: usize, kind: u16) -> Option<[u8; N]> {
    let field = |at: usize| bytes(content, at).map(u16::from_ne_bytes);
    let next = |at: &usize| Some(at + usize::from(field(*at)?).max(4).next_multiple_of(4));
    let at = iter::successors(Some(start), next).find(|at| field(at + 2) == Some(kind))?;
    bytes(content, at + 4)
}

/// The payload of the first message in a netlink reply, or the error that the message reports.
fn content(answer: &[u8]) -> io::Result<&[u8]> {
    let is_error = bytes(answer, 4).map(u16::from_ne_bytes) == Some(libc::NLMSG_ERROR as u16);
    let length = bytes(answer, 0).map_or(0, u32::from_ne_bytes) as usize;
    match bytes(answer, HEAD).map(i32::from_ne_bytes) {
        Some(code) if is_error && code < 0 => Err(io::Error::from_raw_os_error(-code)),
        _ => Ok(answer.get(HEAD..length.min(answer.len())).unwrap_or_default()),
    }
}

/// Sends messages, and returns the content of the first reply. There is no need to wait, because
/// the kernel replies during the send.
pub(super) fn ask(socket: &OwnedFd, request: &[u8]) -> io::Result<Vec<u8>> {
    send(socket, request, SendFlags::empty())?;
    let mut answer = [0; 1024];
    let (length, _) = recv(socket, &mut answer, RecvFlags::DONTWAIT)?;
    content(&answer[..length]).map(<[u8]>::to_vec)
}

/// Like [`ask`], on the thread-local socket `kept`, which is opened on first use.
pub(super) fn ask_kept(
    kept: &'static LocalKey<ThreadSocket>,
    protocol: Option<Protocol>,
    request: &[u8],
) -> io::Result<Vec<u8>> {
    kept.with_borrow_mut(|kept| {
        let socket = kept.take().map_or_else(|| open(protocol), Ok)?;
        ask(kept.insert(socket), request)
    })
}

/// Changes a route, an address or a filter. The error codes in `harmless` count as success, because
/// they mean that the change is already in place.
pub(super) fn change(kind: u16, flags: i32, parts: &[Vec<u8>], harmless: &[i32]) -> io::Result<()> {
    match ask(&open(None)?, &message(kind, flags, &parts.concat())) {
        Err(e) if e.raw_os_error().is_some_and(|code| harmless.contains(&code)) => Ok(()),
        done => done.map(drop),
    }
}

/// Dumps a kernel table, such as the routes, and returns the first result of `look` on an entry.
pub(super) fn search<T>(
    kind: u16,
    request: &[u8],
    look: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Option<T>> {
    let socket = open(None)?;
    let mut buffer = vec![0; 32 << 10];
    send(&socket, &message(kind, libc::NLM_F_DUMP, request), SendFlags::empty())?;
    loop {
        let (length, _) = recv(&socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        let mut rest = &buffer[..length];
        while let Some(kind) = bytes(rest, 4).map(u16::from_ne_bytes) {
            if kind == libc::NLMSG_DONE as u16 {
                return Ok(None);
            }
            let one = content(rest)?;
            if let Some(found) = look(one) {
                return Ok(Some(found));
            }
            rest = rest.get((HEAD + one.len()).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// The owner of the TCP socket with these two ends, or of the listener on `own` if `other` is
/// `None`. `interface` is where the packets arrive, which matters because any user can bind a
/// socket to a single interface. Returns `None` if this network namespace has no such socket.
pub fn owner(own: SocketAddr, other: Option<SocketAddr>, interface: u32) -> Option<Owner> {
    thread_local!(static SOCKET: ThreadSocket = const { RefCell::new(None) });
    let (family, own_ip) = octets(own.ip());
    let (port, other_ip) = other.map_or((0, Vec::new()), |at| (at.port(), octets(at.ip()).1));
    let mut request = vec![family, libc::IPPROTO_TCP as u8, 0, 0, 255, 255, 255, 255];
    request.extend([own.port().to_be_bytes(), port.to_be_bytes()].concat());
    for ip in [own_ip, other_ip] {
        request.extend(ip.into_iter().chain(iter::repeat(0)).take(16));
    }
    // After the interface comes the socket cookie, where all ones match any socket.
    request.extend(interface.to_ne_bytes().into_iter().chain([255; 8]));
    let request = message(SOCK_DIAG_BY_FAMILY, 0, &request);
    let answer = ask_kept(&SOCKET, Some(SOCK_DIAG), &request).ok()?;
    // Check the peer's port: without such a connection, the kernel reports a listener instead.
    if bytes(&answer, 6)? != port.to_be_bytes() {
        return None;
    }
    let [user, inode] = [64, 68].map(|at| bytes(&answer, at).map(u32::from_ne_bytes));
    let group = find(&answer, 72, INET_DIAG_CGROUP_ID).map_or(0, u64::from_ne_bytes);
    // A closed socket has no inode, and its user ID is not reliable.
    let user = if inode == Some(0) { None } else { user };
    Some(Owner { user, group })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::{super::LOOPBACK, *};

    #[test]
    #[ignore = "needs IPv6, and sock_diag in the kernel"]
    fn the_kernel_knows_who_connects() {
        for (at, nobody) in [("127.0.0.1:0", "127.0.0.9:9"), ("[::1]:0", "[::9]:9")] {
            let listener = TcpListener::bind(at).unwrap();
            let to = listener.local_addr().unwrap();
            let holder = owner(to, None, LOOPBACK).expect("sock_diag finds the listener");
            let client = TcpStream::connect(to).unwrap();
            let from = client.local_addr().unwrap();
            assert_eq!(holder.user, Some(rustix::process::geteuid().as_raw()));
            assert_eq!(owner(from, Some(to), LOOPBACK), Some(holder));
            assert_eq!(owner(to, nobody.parse().ok(), LOOPBACK), None, "a listener is no client");
            drop(client);
            assert_eq!(owner(from, Some(to), LOOPBACK).and_then(|closed| closed.user), None);
        }
    }
}
