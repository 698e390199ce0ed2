//! Sets up the routes and addresses that virtual IPs need, and detects conflicting ones.

use std::{
    cell::RefCell,
    io,
    net::{IpAddr, Ipv4Addr},
};

use nix::{ifaddrs::getifaddrs, libc, net::if_::if_indextoname};

use super::{
    LOOPBACK, SOURCES_V6,
    netlink::{
        REPLACE, ThreadSocket, ask, ask_kept, attribute, change, find, message, octets, open,
        search,
    },
};
use crate::types::{NETWORK, NextHop};

/// Bytes of a route before its attributes (`struct rtmsg`).
const ROUTE: usize = 12;
/// Makes a route lookup return the matching table entry, which names a local address's interface.
const RTM_F_FIB_MATCH: u32 = 0x2000;
/// The extra loopback address 127.0.0.240. Without an IPv4 address besides 127.0.0.1, glibc hides
/// IPv4 results from some programs. See [`second_loopback`].
const SECOND_LOOPBACK: [u8; 4] = [127, 0, 0, NETWORK];

/// Adds or removes a route that makes a network local.
fn local_route(network: IpAddr, length: u8, more: Vec<u8>, is_wanted: bool) -> io::Result<()> {
    let (family, network) = octets(network);
    let table = libc::RT_TABLE_LOCAL;
    let scope = libc::RT_SCOPE_HOST;
    let parts = [
        vec![family, length, 0, 0, table, libc::RTPROT_STATIC, scope, libc::RTN_LOCAL, 0, 0, 0, 0],
        attribute(libc::RTA_DST, &network),
        attribute(libc::RTA_OIF, &LOOPBACK.to_ne_bytes()),
        more,
    ];
    match is_wanted {
        true => change(libc::RTM_NEWROUTE, REPLACE, &parts, &[]),
        false => change(libc::RTM_DELROUTE, libc::NLM_F_ACK, &parts, &[libc::ESRCH]),
    }
}

/// Adds or removes the route `local 240.0.0.0/8 dev lo src 127.0.0.1`.
pub(super) fn route(is_wanted: bool) -> io::Result<()> {
    let source = attribute(libc::RTA_PREFSRC, &Ipv4Addr::LOCALHOST.octets());
    local_route([NETWORK, 0, 0, 0].into(), 8, source, is_wanted)
}

/// Adds or removes the local route for [`SOURCES_V6`], from which the proxy connects to `::1`.
pub(super) fn route_v6(is_wanted: bool) -> io::Result<()> {
    local_route(SOURCES_V6.into(), 96, Vec::new(), is_wanted)
}

/// The IPv4 addresses of this host, each with its interface.
fn addresses() -> io::Result<impl Iterator<Item = (Ipv4Addr, String)>> {
    Ok(getifaddrs()?
        .filter_map(|one| Some((one.address?.as_sockaddr_in()?.ip(), one.interface_name))))
}

/// Adds or removes 127.0.0.240. If a host has no IPv4 address but 127.0.0.1, glibc withholds
/// virtual addresses from programs that ask with `AI_ADDRCONFIG`. Only such a host gets the
/// address.
pub(super) fn second_loopback(is_wanted: bool) -> io::Result<()> {
    let parts = [
        vec![libc::AF_INET as u8, 8, 0, libc::RT_SCOPE_HOST],
        LOOPBACK.to_ne_bytes().into(),
        attribute(libc::IFA_LOCAL, &SECOND_LOOPBACK),
    ];
    match is_wanted {
        true if addresses()?.any(|(ip, _)| ip != Ipv4Addr::LOCALHOST) => Ok(()),
        true => change(libc::RTM_NEWADDR, REPLACE, &parts, &[]),
        false => change(libc::RTM_DELADDR, libc::NLM_F_ACK, &parts, &[libc::EADDRNOTAVAIL]),
    }
}

fn in_use(by: &str) -> io::Error {
    io::Error::new(io::ErrorKind::AddrInUse, format!("{NETWORK}.0.0.0/8 is in use: {by}"))
}

/// Checks that no interface has an address in the range of virtual addresses.
///
/// # Errors
/// Fails with [`io::ErrorKind::AddrInUse`] if one has, and names the interface.
pub fn check_addresses() -> io::Result<()> {
    match addresses()?.find(|(ip, _)| ip.octets()[0] == NETWORK) {
        Some((ip, name)) => Err(in_use(&format!("the interface {name} has the address {ip}"))),
        None => Ok(()),
    }
}

/// Checks that neither an address nor a unicast route is in the range of virtual addresses.
pub(super) fn check_range() -> io::Result<()> {
    check_addresses()?;
    let mut request = [0; ROUTE];
    request[0] = libc::AF_INET as u8;
    let found = search(libc::RTM_GETROUTE, &request, |route| {
        let length = *route.get(1)?;
        let kind = *route.get(7)?;
        let to: [u8; 4] = find(route, ROUTE, libc::RTA_DST)?;
        if kind != libc::RTN_UNICAST || length < 8 || to[0] != NETWORK {
            return None;
        }
        let index = find(route, ROUTE, libc::RTA_OIF).map(u32::from_ne_bytes);
        let name = index.and_then(|index| if_indextoname(index).ok());
        let through = name.map(|name| format!(" through {}", name.to_string_lossy()));
        let to = Ipv4Addr::from(to);
        let through = through.unwrap_or_default();
        Some(format!("there is a route to {to}/{length}{through}"))
    })?;
    found.map_or(Ok(()), |by| Err(in_use(&by)))
}

/// The index of the interface that has `ip`, or `None` if `ip` is not an address of this host.
pub fn local_interface(ip: IpAddr) -> Option<u32> {
    thread_local!(static SOCKET: ThreadSocket = const { RefCell::new(None) });
    if ip.is_loopback() {
        return Some(LOOPBACK);
    }
    let (family, ip) = octets(ip);
    let request = [
        vec![family, 8 * ip.len() as u8, 0, 0, 0, 0, 0, 0],
        RTM_F_FIB_MATCH.to_ne_bytes().into(),
        attribute(libc::RTA_DST, &ip),
    ];
    let request = message(libc::RTM_GETROUTE, 0, &request.concat());
    let route = ask_kept(&SOCKET, None, &request).ok()?;
    if *route.get(7)? != libc::RTN_LOCAL {
        return None;
    }
    find(&route, ROUTE, libc::RTA_OIF).map(u32::from_ne_bytes)
}

/// The route that packets to `ip` take, as `ip route get` shows it. `None` if there is no route.
pub fn next_hop(ip: IpAddr) -> Option<NextHop> {
    let (family, address) = octets(ip);
    let mut request = vec![family, 8 * address.len() as u8];
    request.resize(ROUTE, 0);
    request.extend(attribute(libc::RTA_DST, &address));
    let route = ask(&open(None).ok()?, &message(libc::RTM_GETROUTE, 0, &request)).ok()?;
    let index = find(&route, ROUTE, libc::RTA_OIF).map(u32::from_ne_bytes)?;
    let gateway = match ip {
        IpAddr::V4(_) => find::<4>(&route, ROUTE, libc::RTA_GATEWAY).map(IpAddr::from),
        IpAddr::V6(_) => find::<16>(&route, ROUTE, libc::RTA_GATEWAY).map(IpAddr::from),
    };
    let interface = if_indextoname(index).ok()?.to_string_lossy().into_owned();
    Some(NextHop { interface, gateway })
}
