//! Interfaces, the resolver, and options of sockets.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::BitOr,
    os::windows::io::AsRawSocket,
    ptr::{from_mut, from_ref, null_mut},
    time::Duration,
};

use ipconfig::{Adapter, IfType, OperStatus, get_adapters};
use socket2::Socket;
use tokio::net::{TcpSocket, TcpStream};
use windows_sys::Win32::{
    Foundation::ERROR_INSUFFICIENT_BUFFER,
    NetworkManagement::IpHelper::{
        GetExtendedTcpTable, GetExtendedUdpTable, TCP_TABLE_OWNER_PID_LISTENER, UDP_TABLE_OWNER_PID,
    },
    Networking::WinSock::{
        AF_INET, AF_INET6, IPPROTO_TCP, SOCKET, TCP_MAXRT, WSAIoctl, setsockopt,
    },
};

use super::check_code;
use crate::types::ListeningSocket;

pub const HAS_LOOPBACK_RANGE: bool = true;
const SIO_TCP_INITIAL_RTO: u32 = 0x9800_0011;
/// `TCP_INITIAL_RTO_PARAMETERS` that keep the default round trip time, but never repeat a SYN.
const NO_SYN_RETRANSMISSIONS: [u16; 2] = [0xffff, 0xfe];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterfaceFlags(u8);

impl InterfaceFlags {
    pub const IFF_UP: Self = Self(1);
    pub const IFF_RUNNING: Self = Self(2);
    pub const IFF_LOOPBACK: Self = Self(4);
    pub const IFF_BROADCAST: Self = Self(8);
    pub const IFF_MULTICAST: Self = Self(16);
    pub const IFF_POINTOPOINT: Self = Self(32);

    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    fn of(adapter: &Adapter) -> Self {
        let kind = match adapter.if_type() {
            IfType::SoftwareLoopback => Self::IFF_LOOPBACK,
            IfType::Ppp | IfType::Tunnel => Self::IFF_POINTOPOINT,
            _ => Self::IFF_BROADCAST | Self::IFF_MULTICAST,
        };
        if is_up(adapter) { kind | Self::IFF_UP | Self::IFF_RUNNING } else { kind }
    }
}

impl BitOr for InterfaceFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

fn is_up(adapter: &Adapter) -> bool {
    adapter.oper_status() == OperStatus::IfOperStatusUp
}

type Interface = (String, InterfaceFlags, Option<(IpAddr, u8)>);

pub(crate) fn interfaces() -> Vec<Interface> {
    let mut all = Vec::new();
    for adapter in get_adapters().unwrap_or_default() {
        let entry = |at| (adapter.friendly_name().to_owned(), InterfaceFlags::of(&adapter), at);
        let mut ips = adapter.ip_addresses().to_vec();
        ips.sort_by_key(IpAddr::is_ipv6);
        all.push(entry(None));
        all.extend(ips.into_iter().map(|ip| entry(Some((ip, prefix_length(&adapter, ip))))));
    }
    all
}

/// The prefix length of the network of `ip`. An adapter's prefixes also include single addresses
/// and multicast ranges, so this takes the shortest prefix that contains `ip`.
fn prefix_length(adapter: &Adapter, ip: IpAddr) -> u8 {
    let common = |other: IpAddr| match (ip, other) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => 0,
    };
    let around = adapter.prefixes().iter().filter(|(at, bits)| (1..=common(*at)).contains(bits));
    around.map(|(_, bits)| *bits).min().unwrap_or(common(ip)) as u8
}

pub fn interface_index(name: &str) -> Option<u32> {
    get_adapters().ok()?.iter().find(|one| one.friendly_name() == name).map(Adapter::ipv6_if_index)
}

pub fn resolver_config() -> Option<String> {
    let adapters = get_adapters().ok()?;
    let servers = adapters.iter().filter(|adapter| is_up(adapter)).flat_map(Adapter::dns_servers);
    // Skip the placeholders in fec0::/16 that Windows lists for an adapter without DNS servers.
    let servers = servers.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.segments()[0] == 0xfec0));
    Some(servers.map(|ip| format!("nameserver {ip}\n")).collect())
}

/// Does nothing. On Windows, old connections block no port, and `SO_REUSEADDR` would let other
/// programs take it.
pub(crate) const fn allow_rebind(_: &Socket) -> io::Result<()> {
    Ok(())
}

/// Returns the wildcard address, because Windows cannot bind a multicast group's address.
pub(crate) const fn multicast_bind_address(_group: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::UNSPECIFIED
}

pub(super) fn raw(socket: &impl AsRawSocket) -> SOCKET {
    socket.as_raw_socket() as SOCKET
}

pub(super) fn check_socket(result: i32) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

pub(super) fn set_option(socket: SOCKET, level: i32, name: i32, value: u32) -> io::Result<()> {
    // SAFETY: `value` has four bytes, which is the length passed to the call.
    check_socket(unsafe { setsockopt(socket, level, name, from_ref(&value).cast(), 4) })
}

/// # Safety
/// `I` and `O` must be the input and output types of the ioctl `code`.
pub(super) unsafe fn control<I, O>(
    socket: SOCKET,
    code: u32,
    input: &I,
    output: &mut O,
) -> io::Result<()> {
    let given = size_of::<I>() as u32;
    let wanted = size_of::<O>() as u32;
    let from = from_ref(input).cast();
    let to = if wanted == 0 { null_mut() } else { from_mut(output).cast() };
    // SAFETY: `given` and `wanted` are the buffers' sizes, and the call is synchronous, so it does
    // not use them after it returns.
    check_socket(unsafe {
        WSAIoctl(socket, code, from, given, to, wanted, &mut 0, null_mut(), None)
    })
}

pub(crate) fn set_user_timeout(socket: &Socket, time: Duration) -> io::Result<()> {
    let seconds = u32::try_from(time.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    // If Windows rejects the option, its default timeout applies.
    let _ = set_option(raw(socket), IPPROTO_TCP, TCP_MAXRT, seconds);
    Ok(())
}

/// Connects so that a refusal is reported at once. Windows normally repeats a refused SYN for two
/// seconds, so the first attempt disables retransmissions. If it times out, as after a lost SYN, an
/// ordinary attempt follows.
pub(crate) async fn connect(
    new: impl Fn() -> io::Result<TcpSocket>,
    to: SocketAddr,
) -> io::Result<TcpStream> {
    let first = new()?;
    // SAFETY: the input has the layout of `TCP_INITIAL_RTO_PARAMETERS`.
    let set =
        unsafe { control(raw(&first), SIO_TCP_INITIAL_RTO, &NO_SYN_RETRANSMISSIONS, &mut ()) };
    match first.connect(to).await {
        Err(e) if set.is_ok() && e.kind() == io::ErrorKind::TimedOut => new()?.connect(to).await,
        done => done,
    }
}

pub(crate) fn listening_sockets(is_tcp: bool) -> io::Result<Vec<ListeningSocket>> {
    // For IPv4 and IPv6: the size of a row and the offsets of its address and port, in 32-bit
    // words.
    let layouts = if is_tcp { [(6, 1, 2), (14, 0, 5)] } else { [(3, 0, 1), (7, 0, 5)] };
    let mut all = Vec::new();
    for (family, (size, ip, port)) in [AF_INET, AF_INET6].into_iter().zip(layouts) {
        let table = match socket_table(is_tcp, family.into()) {
            // The IPv6 table is unavailable if IPv6 is turned off.
            Err(_) if family == AF_INET6 => continue,
            table => table?,
        };
        for row in table[1..].chunks_exact(size).take(table[0] as usize) {
            let byte = |at: usize| row[ip + at / 4].to_ne_bytes()[at % 4];
            let ip = match family {
                AF_INET => IpAddr::from(row[ip].to_ne_bytes()),
                _ => IpAddr::from(std::array::from_fn::<u8, 16, _>(byte)).to_canonical(),
            };
            let address = SocketAddr::new(ip, u16::from_be(row[port] as u16));
            all.push(ListeningSocket { address, user: 0, inode: 0 });
        }
    }
    Ok(all)
}

/// Reads the table of listening sockets as 32-bit words: the number of rows, and then the rows.
fn socket_table(is_tcp: bool, family: u32) -> io::Result<Vec<u32>> {
    let mut size = 16 << 10;
    loop {
        let mut table = vec![0_u32; size as usize / 4 + 1];
        let to = table.as_mut_ptr().cast();
        // SAFETY: the buffer has at least `size` bytes.
        let code = unsafe {
            match is_tcp {
                true => {
                    GetExtendedTcpTable(to, &mut size, 0, family, TCP_TABLE_OWNER_PID_LISTENER, 0)
                }
                false => GetExtendedUdpTable(to, &mut size, 0, family, UDP_TABLE_OWNER_PID, 0),
            }
        };
        if code != ERROR_INSUFFICIENT_BUFFER {
            return check_code(code).map(|()| table);
        }
    }
}
