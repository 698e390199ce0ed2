//! Finds the ports that a packet filter closes even to this host. The kernel completes the
//! handshake for every listener with room in its queue, whatever state the program is in.

use std::{io::ErrorKind, net::SocketAddr};

use quorate_catalog::{
    doctor::observation::Observation,
    record::{CheckStatus, HOST_PROXY},
};
use quorate_host::{
    net::{
        TcpStream,
        kernel::{LOOPBACK, local_interface, owner},
    },
    thread::spawn_blocking,
};
use quorate_proxy::{incidents::IncidentKind, local_addresses};
use tokio::{task::JoinSet, time::timeout};

use super::{stalls, wire::OPEN_TIMEOUT};
use crate::handle::AgentHandle;

/// Maximum number of instances that are probed.
const MAX_SUSPECTS: usize = 32;
/// The errors that a rule with `reject` causes.
const REJECTIONS: [ErrorKind; 3] =
    [ErrorKind::ConnectionRefused, ErrorKind::HostUnreachable, ErrorKind::PermissionDenied];

/// Probes the host proxy, and the instances that a check or the proxy fails to reach. Others get no
/// connection, because some servers lock out a client that connects and sends nothing.
pub(super) async fn find(handle: &AgentHandle) -> Vec<Observation> {
    // Agents on loopback addresses share a host, and often have services only as examples.
    if handle.own_ip().is_loopback() {
        return Vec::new();
    }
    let mut probes = JoinSet::new();
    for (seen, addrs) in suspects(handle).into_iter().take(MAX_SUSPECTS) {
        probes.spawn(async move { are_filtered(addrs).await.then_some(seen) });
    }
    probes.join_all().await.into_iter().flatten().collect()
}

/// Each possible observation, with the addresses that must fail for it.
fn suspects(handle: &AgentHandle) -> Vec<(Observation, Vec<SocketAddr>)> {
    let advertised = handle.own_ip().to_string();
    let (mut incidents, _) = handle.access().incidents();
    incidents.retain(|one| one.kind == IncidentKind::Inbound);
    let registry = handle.local().registry();
    let mut all = Vec::new();
    for (id, service) in registry.services() {
        let record = &service.record;
        let fails_check = registry.checks_for(id).any(|c| {
            c.shown.status == CheckStatus::Critical
                && ["grpc", "h2ping", "http", "tcp"].contains(&c.definition.probe.kind())
        });
        let fails_proxy = incidents.iter().any(|one| one.own.eq_ignore_ascii_case(&record.name));
        if id != HOST_PROXY && !fails_check && !fails_proxy {
            continue;
        }
        let port = record.port;
        let ips = local_addresses(&record.address, &advertised, true);
        let addrs = ips.iter().filter_map(|ip| Some(SocketAddr::new(ip.parse().ok()?, port)));
        let seen = Observation::PortFiltered { service: record.name.clone(), id: id.clone(), port };
        all.push((seen, addrs.collect()));
    }
    all
}

/// Whether a program of this host listens for TCP at this address.
#[doc(hidden)]
pub fn has_listener(addr: SocketAddr) -> bool {
    local_interface(addr.ip()).is_some() && owner(addr, None, LOOPBACK).is_some()
}

async fn are_filtered(mut addrs: Vec<SocketAddr>) -> bool {
    addrs.retain(|addr| has_listener(*addr));
    let Some(first) = addrs.first().copied() else { return false };
    for addr in addrs {
        match timeout(OPEN_TIMEOUT / 4, TcpStream::connect(addr)).await {
            Ok(Err(e)) if REJECTIONS.contains(&e.kind()) => {}
            Ok(_) => return false,
            Err(_) => {}
        }
    }
    // The program may have stopped meanwhile, and a full queue drops handshakes, too.
    let confirm = move || has_listener(first) && !stalls::has_queue(first.port());
    spawn_blocking(confirm).await.unwrap_or(false)
}
