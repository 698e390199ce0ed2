//! What Linux does differently from macOS.

mod batch;
mod connections;
mod delivery;
pub mod kernel;
mod listening;
mod neighbors;

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Write as _},
    os::{fd::AsRawFd as _, linux::net::SocketAddrExt as _, unix::net::SocketAddr},
    path::Path,
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::socket::{setsockopt, sockopt},
};
use rustix::{
    fs::{MemfdFlags, OFlags, memfd_create},
    param::{clock_ticks_per_second, page_size},
    process::{Signal, getpid, getppid, set_parent_process_death_signal},
};
use socket2::Socket;
use tokio::{net::TcpSocket, process::Command};

pub(crate) use self::listening::listening_sockets;
pub use self::{
    batch::{Batch, BatchSocket},
    connections::Connection,
    delivery::delivery,
};
use crate::types::{Feature, Resources, Usage};

/// The socket of the syslog daemon.
pub const SYSLOG_SOCKET: &str = "/dev/log";
/// Whether all of 127.0.0.0/8 belongs to this host.
pub const HAS_LOOPBACK_RANGE: bool = true;
/// Whether socket options have Linux's numeric values. That matters because the configuration
/// generated for Envoy names socket options by number.
pub const HAS_LINUX_SOCKET_OPTIONS: bool = true;
/// The flag that opens a directory only for path lookups, which needs no read permission.
pub(super) const SEARCH_ONLY: OFlags = OFlags::PATH;
/// Whether a dual-stack socket takes an IPv4 source address as `IPV6_PKTINFO`.
pub(super) const MAPS_SOURCE_ADDRESS: bool = true;
/// The send buffer to ask for. Datagrams to a neighbor that does not answer ARP count against it,
/// and can fill one of the default size. `net.core.wmem_max` limits it.
pub(super) const UDP_SEND_BUFFER: Option<usize> = Some(4 << 20);

/// If this system lacks a feature: a message that says so, and what to use instead.
pub const fn lacks(feature: Feature) -> Option<&'static str> {
    match feature {
        Feature::OsServiceChecks => {
            Some(r#"os_service needs Windows; use args = ["systemctl", "is-active", "NAME"]"#)
        }
        Feature::Server
        | Feature::Proxy
        | Feature::Syslog
        | Feature::PortOwners
        | Feature::CertificateFiles
        | Feature::UnixSockets => None,
    }
}

pub(crate) fn set_user_timeout(socket: &Socket, time: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(time))
}

pub(crate) fn limit_unsent(socket: &Socket, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

/// Lets `connect` choose the source port instead of `bind`. A port that `bind` chooses stays
/// reserved during `TIME_WAIT`, so many short connections would exhaust the ports.
pub fn defer_port_choice(socket: &TcpSocket) -> io::Result<()> {
    match setsockopt(socket, sockopt::IpBindAddressNoPort, &true) {
        // Carry on without the option, which emulators lack.
        Err(Errno::ENOPROTOOPT) => Ok(()),
        done => Ok(done?),
    }
}

/// Lets a socket bind an address that no interface has.
pub fn allow_any_source(socket: &TcpSocket) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::IpFreebind, &true)?)
}

/// Whether sockets have the option `TCP_RTO_MAX_MS`.
pub fn has_rto_max() -> bool {
    // The sysctl reveals the socket option, because Linux added both in the same release.
    Path::new("/proc/sys/net/ipv4/tcp_rto_max_ms").exists()
}

/// Creates an in-memory file with `text`. Also returns the path under which a program that this
/// process executes can open it.
pub fn in_memory(name: &str, text: &str) -> io::Result<(File, String)> {
    let mut file = File::from(memfd_create(name, MemfdFlags::empty())?);
    file.write_all(text.as_bytes())?;
    let path = format!("/dev/fd/{}", file.as_raw_fd());
    Ok((file, path))
}

/// Lets a program get SIGTERM when the thread that starts it ends, even by SIGKILL. Only Linux does
/// that, and not for a setuid program.
pub fn end_with_parent(command: &mut Command) {
    let parent = getpid();
    let arrange = move || -> io::Result<()> {
        // Ignore a failure, because a sandbox may forbid this call.
        let _ = set_parent_process_death_signal(Some(Signal::TERM));
        let is_orphan = getppid().is_some_and(|now| now != parent);
        if is_orphan { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(()) }
    };
    // SAFETY: the closure only makes two system calls, and allocates nothing.
    unsafe { command.pre_exec(arrange) };
}

/// The address of a socket: a path, or a name in the abstract namespace after `@`.
pub(super) fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(name),
    }
}

/// The most open files that a process with this hard limit can get.
pub(super) const fn max_open_files(hard_limit: Option<u64>) -> Option<u64> {
    hard_limit
}

pub(crate) fn trusted_cas() -> Vec<Vec<u8>> {
    rustls_native_certs::load_native_certs().certs.iter().map(|der| der.to_vec()).collect()
}

pub(crate) fn boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

pub(crate) const fn resources() -> Option<Resources> {
    None
}

pub(crate) fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(resident.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

pub(crate) fn usage() -> Usage {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Skip to the last parenthesis, because the program name before it can contain anything. The
    // field numbers below are those of proc(5).
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
    let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
    let ticks = clock_ticks_per_second() as f64;
    let boot = fs::read_to_string("/proc/stat").unwrap_or_default();
    let boot = boot.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    Usage {
        cpu_seconds: field(14).zip(field(15)).map(|(user, system)| (user + system) as f64 / ticks),
        open_fds: fs::read_dir("/proc/self/fd").map(|all| all.count() as f64).ok(),
        resident_memory_bytes: field(24).map(|pages| pages as f64 * page_size() as f64),
        start_time_seconds: boot.zip(field(22)).map(|(boot, at)| boot as f64 + at as f64 / ticks),
        virtual_memory_bytes: field(23).map(|n| n as f64),
        ..super::limits()
    }
}
