//! The optional parts of the setup for virtual addresses, which not every kernel supports.

use std::{
    io,
    net::{Ipv6Addr, UdpSocket},
};

use super::{SOURCES_V6, bpf, nftables, openers, routes};

/// Adds the optional firewall rules, filter and routes after [`prepare`](bpf::prepare), or restores
/// them if they were removed. Returns a warning for each part that the kernel refuses.
pub fn prepare_extras() -> Vec<String> {
    let user = bpf::proxy_user().unwrap_or(0);
    let has_ipv6 = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    let ipv6 = || nftables::add_v6(user).and_then(|()| routes::route_v6(true));
    let parts = [
        (
            nftables::add_v4(user),
            "nftables rules for virtual addresses",
            "a port that a container publishes takes their connections; load nft_chain_nat",
        ),
        (
            openers::add(user),
            "tc filter on lo",
            "programs that close a connection at once are refused; load sch_ingress and cls_bpf",
        ),
        (
            if has_ipv6 { ipv6() } else { Ok(()) },
            "IPv6 source addresses",
            "services that listen only on ::1 are not reached; let them listen on 127.0.0.1",
        ),
        (
            routes::second_loopback(true),
            "address 127.0.0.240",
            "on an IPv6-only host, some programs do not find virtual names",
        ),
    ];
    let failed = parts.into_iter().filter_map(|(done, what, effect)| {
        done.err().map(|e| format!("{what} not added: {e} ({effect})"))
    });
    failed.collect()
}

/// Adds the nftables rules again if they are gone, as after a firewall's `flush ruleset`. Returns
/// whether they were gone. Does nothing on a host that is not prepared for virtual addresses.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN`, or if the kernel lacks nftables.
pub fn restore_rules() -> io::Result<bool> {
    let Ok(user) = bpf::proxy_user() else { return Ok(false) };
    let lacks_v6 = routes::local_interface(SOURCES_V6.into()).is_some() && !nftables::has_v6();
    if lacks_v6 {
        nftables::add_v6(user)?;
    }
    let lacks_v4 = !nftables::has_v4();
    if lacks_v4 {
        nftables::add_v4(user)?;
    }
    Ok(lacks_v4 || lacks_v6)
}

/// Takes back what [`prepare`](bpf::prepare) and [`prepare_extras`] have done.
///
/// # Errors
/// Fails if this process is not root.
pub fn remove() -> io::Result<()> {
    bpf::remove()?;
    // Ignore errors: for root, they only mean that the part was never added.
    let _ = (nftables::remove(), openers::remove(), routes::route_v6(false));
    routes::second_loopback(false)
}
