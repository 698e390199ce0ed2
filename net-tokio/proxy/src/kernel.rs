//! Redirects all connections to the virtual IP addresses of services, on every port, to one
//! listening socket of the proxy. This needs Linux 5.9.
//!
//! A route makes all of 240.0.0.0/8 local to this host. An eBPF `sk_lookup` program then hands
//! those connections to the socket in an eBPF map. The program and the map are pinned and outlive
//! the proxy, because otherwise a connection to a remote database would reach a local one that
//! listens on 0.0.0.0.

use std::{
    net::{Ipv4Addr, Ipv6Addr},
    time::Duration,
};

pub(super) use quorate_host::net::kernel::{
    LOOPBACK, Owner, local_interface, may_use_sources, opener, owner,
};
use quorate_host::net::kernel::{NETWORK, SOURCES_V6, restore_rules};
pub use quorate_host::net::kernel::{
    attach, check_addresses, has_listener, prepare, prepare_extras, remove,
};
use tokio::time::sleep;

const _: () = assert!(NETWORK == store::addresses::NETWORK);

/// Time between two checks of the nftables rules.
const RULES_INTERVAL: Duration = Duration::from_millis(500);
/// Time until the next attempt if the kernel refuses the rules. Each attempt may run `modprobe`.
const RULES_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Puts the nftables rules back whenever they are gone. Never returns, and needs `CAP_NET_ADMIN`.
pub async fn keep_rules() {
    let mut has_failed = false;
    loop {
        sleep(if has_failed { RULES_RETRY_INTERVAL } else { RULES_INTERVAL }).await;
        let restored = restore_rules();
        match &restored {
            Ok(true) => tracing::info!("nftables rules for virtual addresses restored"),
            Err(e) if !has_failed => tracing::warn!(
                error = %e,
                "nftables rules for virtual addresses not restored: {e} (this needs \
                 CAP_NET_ADMIN, and the kernel module nft_chain_nat)"
            ),
            _ => {}
        }
        has_failed = restored.is_err();
    }
}

/// Maps a client's virtual IPv4 address to the source address for connecting to a local IPv6
/// listener. `None` if this process cannot bind that address.
pub(super) fn source_v6(address: Ipv4Addr) -> Option<Ipv6Addr> {
    let source = Ipv6Addr::from_bits(SOURCES_V6.to_bits() | u128::from(address.to_bits()));
    (may_use_sources() && local_interface(source.into()).is_some()).then_some(source)
}
