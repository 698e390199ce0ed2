//! UDP with packet info: learns a datagram's destination address, and sends from a chosen address.
//! As on Unix, a datagram that exceeds the buffer is truncated.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    ptr::null_mut,
    sync::OnceLock,
};

use socket2::{SockAddr, SockRef};
use tokio::{io::Interest, net::UdpSocket};
use windows_sys::Win32::Networking::WinSock::{
    IP_PKTINFO, IPPROTO_IP, IPPROTO_IPV6, IPV6_PKTINFO, LPFN_WSARECVMSG,
    SIO_GET_EXTENSION_FUNCTION_POINTER, SIO_UDP_CONNRESET, SIO_UDP_NETRESET, WSABUF, WSAEMSGSIZE,
    WSAID_WSARECVMSG, WSAMSG, WSASendMsg,
};

use super::net::{check_socket, control, raw, set_option};
use crate::simulated::Received;

/// The function `WSARecvMsg`, whose address must be queried through a socket at run time.
static RECEIVE: OnceLock<LPFN_WSARECVMSG> = OnceLock::new();

/// A control message with `IN_PKTINFO` or `IN6_PKTINFO`: an address, and an interface.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct PacketInfo {
    length: usize,
    level: i32,
    kind: i32,
    data: [u8; 20],
}

impl PacketInfo {
    fn new(source: IpAddr) -> Self {
        let (level, kind, ip): (_, _, &[u8]) = match source {
            IpAddr::V4(ip) => (IPPROTO_IP, IP_PKTINFO, &ip.octets()),
            IpAddr::V6(ip) => (IPPROTO_IPV6, IPV6_PKTINFO, &ip.octets()),
        };
        let mut data = [0; 20];
        data[..ip.len()].copy_from_slice(ip);
        Self { length: std::mem::offset_of!(Self, data) + ip.len() + 4, level, kind, data }
    }

    fn address(&self) -> Option<IpAddr> {
        match (self.level, self.kind) {
            (IPPROTO_IP, IP_PKTINFO) => Some(IpAddr::from(*self.data.first_chunk::<4>()?)),
            (IPPROTO_IPV6, IPV6_PKTINFO) => Some(IpAddr::from(*self.data.first_chunk::<16>()?)),
            _ => None,
        }
    }
}

pub(crate) fn prepare_udp(socket: &UdpSocket, is_v6: bool) -> io::Result<()> {
    let socket = raw(socket);
    let mut receive: LPFN_WSARECVMSG = None;
    // SAFETY: the first ioctl returns a pointer to `WSARecvMsg`, and the others take a 32-bit flag.
    unsafe {
        control(socket, SIO_GET_EXTENSION_FUNCTION_POINTER, &WSAID_WSARECVMSG, &mut receive)?;
        // Turn off reset reports, or an ICMP error about one datagram would fail the next receive.
        control(socket, SIO_UDP_CONNRESET, &0_u32, &mut ())?;
        let _ = control(socket, SIO_UDP_NETRESET, &0_u32, &mut ());
    }
    RECEIVE.get_or_init(|| receive);
    // A dual-stack socket needs both options. An IPv6-only socket refuses the IPv4 one harmlessly.
    let for_v4 = set_option(socket, IPPROTO_IP, IP_PKTINFO, 1);
    if is_v6 { set_option(socket, IPPROTO_IPV6, IPV6_PKTINFO, 1) } else { for_v4 }
}

pub(crate) async fn recv_connected(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<usize> {
    match socket.recv(buf).await {
        Err(e) if e.raw_os_error() == Some(WSAEMSGSIZE) => Ok(buf.len()),
        Err(e) if e.kind() == ErrorKind::ConnectionReset => {
            Err(ErrorKind::ConnectionRefused.into())
        }
        done => done,
    }
}

pub(crate) fn try_recv_from(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    let got = match socket.try_io(Interest::READABLE, || recv_now(socket, buf)) {
        Err(e) if e.kind() == ErrorKind::WouldBlock => recv_now(socket, buf),
        done => done,
    };
    got.map(|got| (got.len, got.from))
}

pub(crate) fn recv_now(socket: &UdpSocket, buf: &mut [u8]) -> io::Result<Received> {
    let receive = RECEIVE.get().copied().flatten().ok_or(ErrorKind::Unsupported)?;
    let mut data = WSABUF { len: buf.len() as u32, buf: buf.as_mut_ptr() };
    // Leave room for two control messages: a dual-stack socket can get one per IP version.
    let mut infos = [PacketInfo::default(); 2];
    let mut len = 0;
    // SAFETY: all buffers have the sizes that the message names, and outlive the call.
    let ((), from) = unsafe {
        SockAddr::try_init(|name, name_length| {
            let mut message = WSAMSG {
                name: name.cast(),
                namelen: *name_length,
                lpBuffers: &mut data,
                dwBufferCount: 1,
                Control: WSABUF { len: size_of_val(&infos) as u32, buf: infos.as_mut_ptr().cast() },
                dwFlags: 0,
            };
            match check_socket(receive(raw(socket), &mut message, &mut len, null_mut(), None)) {
                Err(e) if e.raw_os_error() == Some(WSAEMSGSIZE) => len = data.len,
                done => done?,
            }
            *name_length = message.namelen;
            Ok(())
        })
    }?;
    let to = infos[0].address().map(|ip| ip.to_canonical()).filter(|ip| !ip.is_multicast());
    Ok(Received { len: len as usize, from: from.as_socket().ok_or(ErrorKind::InvalidData)?, to })
}

pub(crate) fn send_now(
    socket: &UdpSocket,
    bytes: &[u8],
    to: SocketAddr,
    source: Option<IpAddr>,
) -> io::Result<()> {
    let to = SockAddr::from(to);
    let Some(mut info) = source.map(PacketInfo::new) else {
        return SockRef::from(socket).send_to(bytes, &to).map(drop);
    };
    let mut data = WSABUF { len: bytes.len() as u32, buf: bytes.as_ptr().cast_mut() };
    let len = info.length.next_multiple_of(align_of::<PacketInfo>()) as u32;
    let message = WSAMSG {
        name: to.as_ptr().cast_mut().cast(),
        namelen: to.len(),
        lpBuffers: &mut data,
        dwBufferCount: 1,
        Control: WSABUF { len, buf: (&raw mut info).cast() },
        dwFlags: 0,
    };
    // SAFETY: all buffers have the sizes that the message names, and are only read.
    check_socket(unsafe { WSASendMsg(raw(socket), &message, 0, &mut 0, null_mut(), None) })
}
