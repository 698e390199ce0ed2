//! What the modules of all operating systems take and return.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

/// Something that not every system can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// A Raft log on disk.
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
    /// It has started, or has finished a reload.
    Ready,
    /// A reload begins.
    Reloading,
    /// It shuts down.
    Stopping,
    /// A text for operators.
    Status(&'a str),
    /// The start needs this much more time.
    ExtendTimeout(Duration),
    /// Its event loop runs.
    Watchdog,
    /// Another process has taken over.
    MainPid(u32),
}

/// The state of another service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceState {
    /// It runs.
    Running,
    /// It is starting, stopping, pausing or resuming.
    Changing,
    /// It is paused.
    Paused,
    /// It does not run.
    Stopped,
}

/// What happens to a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TerminalEvent {
    /// Its window has another size.
    Resized,
    /// Ctrl-Z.
    Suspended,
}

/// An account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct User {
    /// Its ID.
    pub id: u32,
    /// The ID of its primary group.
    pub group: u32,
}

/// The size and use of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Its size. Some network file systems report 0.
    pub total: u64,
    /// What is not in use.
    pub free: u64,
    /// The part of it that ordinary users may fill.
    pub available: u64,
}

/// What this process uses. `None`: the system does not say.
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

/// What a system without `/proc` tells about the host.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// Physical memory in bytes.
    pub memory: u64,
    /// The part of it that programs can still get.
    pub available_memory: u64,
    /// Time since the boot.
    pub uptime: Duration,
}

/// A TCP socket that listens, or a UDP socket that is not connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListeningSocket {
    /// Its own address and port.
    pub address: SocketAddr,
    /// The ID of the user who has created it. Only Linux tells this and the next.
    pub user: u32,
    /// The number under which processes have it open.
    pub inode: u64,
}

/// What has become of the bytes that were written to a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Nothing waits to be sent or acknowledged, so a reset would discard nothing.
    Complete,
    /// Some wait. The number changes when the other end takes more.
    Pending(u64),
    /// The other host has stopped answering.
    Unanswered,
}

/// The first byte of all virtual addresses.
pub const NETWORK: u8 = 240;
/// The index of the loopback interface, which is the same in all namespaces.
pub const LOOPBACK: u32 = 1;
/// The first 96 bits of the source addresses for services on `::1`.
pub const SOURCES_V6: Ipv6Addr = Ipv6Addr::new(0xfd71, 0x756f, 0x7261, 0x7465, 0, 0, 0, 0);

/// Who has opened a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    /// `None`: the socket is closed, and some kernels then say that it was root.
    pub user: Option<u32>,
    /// The inode of the control group, or 0.
    pub group: u64,
}
