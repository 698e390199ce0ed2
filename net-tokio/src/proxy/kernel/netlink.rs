//! Questions to the kernel over netlink: the route of virtual addresses, and who owns a socket.

use std::{cell::OnceCell, io, net::SocketAddrV4, os::fd::OwnedFd};

use nix::libc;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, netlink::SOCK_DIAG,
    recv, send, socket_with,
};
use store::addresses::NETWORK;

use super::Owner;

/// Bytes before the content of a message.
const HEAD: usize = 16;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_CGROUP_ID: u16 = 21;
/// The index of the loopback interface, which is the same in all namespaces.
const LOOPBACK: u32 = 1;

fn open(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?)
}

fn bytes<const N: usize>(of: &[u8], at: usize) -> Option<[u8; N]> {
    of.get(at..at + N)?.try_into().ok()
}

/// Sends a request, and returns the content of the answer. The kernel has it ready at once.
fn ask(socket: &OwnedFd, (kind, flags): (u16, i32), content: &[u8]) -> io::Result<Vec<u8>> {
    let length = (HEAD + content.len()) as u32;
    let flags = (flags | libc::NLM_F_REQUEST) as u16;
    let head = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]];
    send(socket, &[&head.concat(), content].concat(), SendFlags::empty())?;
    let mut answer = [0; 1024];
    let (length, _) = recv(socket, &mut answer, RecvFlags::DONTWAIT)?;
    let is_error = bytes(&answer, 4).map(u16::from_ne_bytes) == Some(libc::NLMSG_ERROR as u16);
    match bytes(&answer, HEAD).map(i32::from_ne_bytes).filter(|code| is_error && *code < 0) {
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
        None => Ok(answer.get(HEAD..length).unwrap_or_default().to_vec()),
    }
}

/// Adds or removes the route `local 240.0.0.0/8 dev lo src 127.0.0.1`.
pub(super) fn route(is_wanted: bool) -> io::Result<()> {
    let (table, scope) = (libc::RT_TABLE_LOCAL, libc::RT_SCOPE_HOST);
    let mut content = vec![libc::AF_INET as u8, 8, 0, 0, table, libc::RTPROT_STATIC, scope];
    content.extend([libc::RTN_LOCAL, 0, 0, 0, 0]);
    for (kind, value) in [
        (libc::RTA_DST, [NETWORK, 0, 0, 0]),
        (libc::RTA_OIF, LOOPBACK.to_ne_bytes()),
        (libc::RTA_PREFSRC, [127, 0, 0, 1]),
    ] {
        content.extend([8_u16.to_ne_bytes(), kind.to_ne_bytes()].concat().into_iter().chain(value));
    }
    let request = match is_wanted {
        true => (libc::RTM_NEWROUTE, libc::NLM_F_ACK | libc::NLM_F_CREATE | libc::NLM_F_REPLACE),
        false => (libc::RTM_DELROUTE, libc::NLM_F_ACK),
    };
    match ask(&open(None)?, request, &content) {
        Err(e) if !is_wanted && e.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        done => done.map(drop),
    }
}

/// Who has opened the TCP socket with these two ends, or the one that listens on `own` if `other`
/// has port 0. `None`: there is none in this network namespace.
pub(in crate::proxy) fn owner(own: SocketAddrV4, other: SocketAddrV4) -> Option<Owner> {
    thread_local!(static SOCKET: OnceCell<Option<OwnedFd>> = const { OnceCell::new() });
    let mut content = vec![libc::AF_INET as u8, libc::IPPROTO_TCP as u8, 0, 0, 255, 255, 255, 255];
    content.extend([own.port().to_be_bytes(), other.port().to_be_bytes()].concat());
    for end in [own, other] {
        content.extend(end.ip().octets().into_iter().chain([0; 12]));
    }
    // Any interface, and any cookie.
    content.extend([0; 4].into_iter().chain([255; 8]));
    let answer = SOCKET.with(|socket| {
        let socket = socket.get_or_init(|| open(Some(SOCK_DIAG)).ok()).as_ref()?;
        ask(socket, (SOCK_DIAG_BY_FAMILY, 0), &content).ok()
    })?;
    // If there is no such connection, the kernel answers with a listener that would get it.
    (bytes(&answer, 6)? == other.port().to_be_bytes()).then_some(())?;
    let [user, inode] = [64, 68].map(|at| bytes(&answer, at).map(u32::from_ne_bytes));
    let (mut at, mut group) = (72, 0);
    while let Some([a, b, c, d]) = bytes(&answer, at) {
        if u16::from_ne_bytes([c, d]) == INET_DIAG_CGROUP_ID {
            group = bytes(&answer, at + 4).map_or(0, u64::from_ne_bytes);
        }
        at += usize::from(u16::from_ne_bytes([a, b])).max(4).next_multiple_of(4);
    }
    Some(Owner { user: user.filter(|_| inode != Some(0)), group })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_kernel_knows_who_connects() {
        let v4 = |addr| match addr {
            Ok(SocketAddr::V4(addr)) => addr,
            other => panic!("{other:?}"),
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (to, nobody) = (v4(listener.local_addr()), SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0));
        // Some sandboxes do not answer such questions.
        let Some(holder) = owner(to, nobody) else { return };
        let client = TcpStream::connect(to).unwrap();
        let from = v4(client.local_addr());
        assert_eq!(holder.user, Some(rustix::process::geteuid().as_raw()));
        assert_eq!(owner(from, to), Some(holder));
        assert_eq!(owner(to, "127.0.0.9:9".parse().unwrap()), None, "a listener is no client");
        drop(client);
        assert_eq!(owner(from, to).and_then(|closed| closed.user), None);
    }
}
