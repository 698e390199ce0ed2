//! Asks this host's kernel why a connection has failed: its limits, routes and ARP entries.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
};

use quorate_base::input::read_text;
use quorate_catalog::doctor::observation::Obstacle;
use quorate_host::{
    net::{
        interfaces,
        kernel::{local_interface, next_hop},
        source_for,
    },
    simulated::require_os,
};

/// `ENFILE` and `EMFILE`, for which Rust has no kind of error.
const NO_FILES: [i32; 2] = [23, 24];
/// The flags in `/proc/net/arp` of an entry without an answer, and of a static one.
const ARP_INCOMPLETE: &str = "0x0";
const ARP_STATIC: &str = "0x6";

/// The resource of this host that a failed attempt to connect has lacked.
pub fn shortage(to: SocketAddr, error: &io::Error) -> Option<Obstacle> {
    require_os().ok()?;
    if error.raw_os_error().is_some_and(|code| NO_FILES.contains(&code)) {
        return Some(Obstacle::NoFiles);
    }
    // A host without a source address for the destination gets the same error.
    let lacks_port = matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable);
    if !lacks_port || source_for(to).is_err_and(|e| e.kind() == ErrorKind::AddrNotAvailable) {
        return None;
    }
    let range = read_text("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let range = Vec::from_iter(range.split_whitespace()).join(" to ");
    Some(Obstacle::NoSourcePort { range })
}

/// What is wrong or unusual about the way to an address that does not answer.
pub fn obstacle(to: SocketAddr) -> Option<Obstacle> {
    require_os().ok()?;
    let ip = to.ip();
    if local_interface(ip).is_some() {
        return None;
    }
    if let Err(e) = source_for(to) {
        let error = match e.kind() {
            ErrorKind::InvalidInput => "a blackhole route discards the packets",
            ErrorKind::PermissionDenied => "a route or rule prohibits it",
            ErrorKind::HostUnreachable => "a route marks it as unreachable",
            ErrorKind::NetworkUnreachable => "the network is unreachable",
            _ => return None,
        };
        return Some(Obstacle::NoRoute { ip, error: error.to_owned() });
    }
    let hop = next_hop(ip)?;
    let mut links = interfaces();
    links.retain(|link| link.address.is_some_and(|(own, bits)| same_network(own, ip, bits)));
    let bypassed = links.into_iter().find(|link| {
        // An alias such as `eth0:1` is no interface of its own.
        hop.gateway.is_some() || link.name.split(':').next() != Some(hop.interface.as_str())
    });
    if let Some(link) = bypassed {
        return Some(Obstacle::Detour { ip, route: route(to)?, interface: link.name });
    }
    let mac = arp_entry(ip, &hop.interface, ARP_STATIC)?;
    Some(Obstacle::StaticNeighbor { ip, mac, interface: hop.interface })
}

/// The route to an address, in the words of `ip route get`.
pub fn route(to: SocketAddr) -> Option<String> {
    let hop = next_hop(to.ip())?;
    let via = hop.gateway.map(|ip| format!("via {ip} ")).unwrap_or_default();
    Some(format!("{via}dev {} src {}", hop.interface, source_for(to).ok()?))
}

/// The next hop towards `ip`, if it has not answered ARP.
pub fn absent_neighbor(ip: IpAddr) -> Option<IpAddr> {
    let hop = next_hop(ip)?;
    let neighbor = hop.gateway.unwrap_or(ip);
    arp_entry(neighbor, &hop.interface, ARP_INCOMPLETE).map(|_| neighbor)
}

/// The MAC address in the ARP entry of `ip`, if the entry has these flags.
fn arp_entry(ip: IpAddr, interface: &str, flags: &str) -> Option<String> {
    let ip = ip.to_string();
    let table = read_text("/proc/net/arp").ok()?;
    table.lines().find_map(|line| {
        let words = Vec::from_iter(line.split_whitespace());
        let [address, _, state, mac, _, device] = words[..] else { return None };
        (address == ip && state == flags && device == interface).then(|| mac.to_owned())
    })
}

fn same_network(a: IpAddr, b: IpAddr, prefix_bits: u8) -> bool {
    let common_bits = match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    common_bits >= u32::from(prefix_bits)
}
