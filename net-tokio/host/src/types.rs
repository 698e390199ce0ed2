//! The types that the implementations for all operating systems share.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

/// A feature that not every operating system supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Running as a server, with a Raft log on disk.
    Server,
    /// The service mesh proxy.
    Proxy,
    /// Health checks that ask the service manager.
    OsServiceChecks,
    /// A syslog daemon.
    Syslog,
    /// Finding the process behind a port.
    PortOwners,
    /// Files with the certificate of a service, which are replaced through a symbolic link.
    CertificateFiles,
    /// Unix domain sockets.
    UnixSockets,
}

/// How a child process is asked to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGHUP.
    Hangup,
    /// SIGINT.
    Interrupt,
    /// SIGTERM.
    Terminate,
    /// SIGKILL.
    Kill,
}

/// What a service tells the service manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyState<'a> {
    /// The service has started, or has finished a reload.
    Ready,
    /// A reload begins.
    Reloading,
    /// The service is shutting down.
    Stopping,
    /// A status line for operators, which `systemctl status` shows.
    Status(&'a str),
    /// The start needs this much more time.
    ExtendTimeout(Duration),
    /// A keepalive, which shows that the service's event loop still runs.
    Watchdog,
    /// The process with this ID has taken over as the service's main process.
    MainPid(u32),
}

/// The state of a Windows service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceState {
    /// The service is running.
    Running,
    /// The service is starting, stopping, pausing or resuming.
    Changing,
    /// The service is paused.
    Paused,
    /// The service is not running.
    Stopped,
}

/// What happens to a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TerminalEvent {
    /// The terminal's window was resized.
    Resized,
    /// The user pressed Ctrl-Z.
    Suspended,
}

/// A Unix user account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct User {
    /// The user ID.
    pub id: u32,
    /// The ID of the user's primary group.
    pub group: u32,
}

/// Where the kernel sends the packets for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// The name of the outgoing interface.
    pub interface: String,
    /// The router, unless the address is on the link.
    pub gateway: Option<std::net::IpAddr>,
}

/// The size and use of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The size of the file system. Some network file systems report 0.
    pub total: u64,
    /// The free space, including what is reserved for root.
    pub free: u64,
    /// The free space that ordinary users may fill.
    pub available: u64,
}

/// The resource usage of this process. A field is `None` if the system does not report it.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs, reason = "they have the names and meanings of Prometheus's metrics")]
pub struct Usage {
    pub cpu_seconds: Option<f64>,
    pub max_fds: Option<f64>,
    pub open_fds: Option<f64>,
    pub resident_memory_bytes: Option<f64>,
    pub start_time_seconds: Option<f64>,
    pub virtual_memory_bytes: Option<f64>,
    pub virtual_memory_max_bytes: Option<f64>,
}

/// The host's memory and uptime, as macOS and Windows report them.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// Physical memory in bytes.
    pub memory: u64,
    /// The memory that programs can still get, in bytes.
    pub available_memory: u64,
    /// Time since the boot.
    pub uptime: Duration,
}

/// A TCP socket that listens, or a UDP socket that is not connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListeningSocket {
    /// The local address and port.
    pub address: SocketAddr,
    /// The ID of the user who created the socket. Always 0 outside Linux.
    pub user: u32,
    /// The socket's inode, which identifies it among a process's open files. 0 outside Linux.
    pub inode: u64,
}

/// What has become of the bytes that were written to a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Nothing waits to be sent or acknowledged, so a reset would discard nothing.
    Complete,
    /// Bytes are unsent or unacknowledged. The value is opaque, and changes with any progress.
    Pending(u64),
    /// The other host has stopped answering.
    Unanswered,
}

/// The first byte of the virtual IPs of mesh services, which lie in 240.0.0.0/8.
pub const NETWORK: u8 = 240;
/// The index of the loopback interface, which is the same in all namespaces.
pub const LOOPBACK: u32 = 1;
/// The /96 prefix of the source addresses from which the proxy connects to services on `::1`.
pub const SOURCES_V6: Ipv6Addr = Ipv6Addr::new(0xfd71, 0x756f, 0x7261, 0x7465, 0, 0, 0, 0);

/// Who has opened a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// The user ID, or `None` for a closed socket, which some kernels wrongly attribute to root.
    pub user: Option<u32>,
    /// The ID (inode number) of the socket's cgroup, or 0 if it is unknown.
    pub group: u64,
}
