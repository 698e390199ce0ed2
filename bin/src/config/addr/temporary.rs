//! Recognises the temporary IPv6 addresses of privacy extensions (RFC 8981). The system prefers
//! them for outgoing connections, but drops them after some days or at a reboot.

use std::net::{IpAddr, Ipv6Addr};

use quorate_host::fs;

/// Linux's flag `IFA_F_TEMPORARY`.
const TEMPORARY: u32 = 1;

/// The temporary addresses of this host. Only Linux lists them.
pub(super) fn current() -> Vec<IpAddr> {
    let table = fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
    table.lines().filter_map(parse).collect()
}

/// Returns the address in a line of the table if it is temporary. The columns are address,
/// interface index, prefix length, scope, flags and interface name.
fn parse(line: &str) -> Option<IpAddr> {
    let mut columns = line.split_whitespace();
    let bits = u128::from_str_radix(columns.next()?, 16).ok()?;
    let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
    (flags & TEMPORARY != 0).then_some(IpAddr::V6(Ipv6Addr::from_bits(bits)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_flag_makes_an_address_temporary() {
        let with = |flags| parse(&format!("fd000000000000000000000000000007 03 40 00 {flags} e0"));
        assert_eq!(with("01"), Some("fd00::7".parse().unwrap()));
        assert_eq!(with("21"), with("01"));
        assert_eq!([with("00"), with("80"), parse("")], [None; 3]);
    }
}
