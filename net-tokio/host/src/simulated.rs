//! What a simulator implements. The operations mean the same as those of the operating system, and
//! fail with the same kinds of error.

use std::{
    any::Any,
    cell::Cell,
    collections::BTreeMap,
    fmt::Debug,
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use tokio::{io::ReadBuf, sync::Notify};

/// A function that returns the simulated host whose code the simulator is currently running.
pub type Finder = fn() -> Arc<dyn Host>;

thread_local! {
    static FINDER: Cell<Option<Finder>> = const { Cell::new(None) };
}

/// Lets this thread run simulated hosts. With `None`, it uses the operating system again.
pub fn install(finder: Option<Finder>) {
    FINDER.set(finder);
}

/// The simulated host that this thread is running, or `None` on the real operating system.
pub(crate) fn current() -> Option<Arc<dyn Host>> {
    FINDER.get().map(|find| find())
}

/// Checks that this is no simulation. Call it before using a feature that the simulator lacks, such
/// as netlink or Unix sockets.
///
/// # Errors
/// Fails with [`io::ErrorKind::Unsupported`] in a simulation.
pub fn require_os() -> io::Result<()> {
    match FINDER.get() {
        None => Ok(()),
        Some(_) => Err(io::Error::new(io::ErrorKind::Unsupported, "this host is simulated")),
    }
}

/// A process's values of all [`crate::process::ProcessLocal`]s, keyed by the address of the static.
pub type Locals = Mutex<BTreeMap<usize, Arc<dyn Any + Send + Sync>>>;

/// A simulated host, as one of its processes sees it.
pub trait Host: Disk + Network + Send + Sync {
    /// The wall clock.
    fn now(&self) -> SystemTime;
    /// Fills a buffer with random bytes.
    fn fill_random(&self, bytes: &mut [u8]);
    /// The virtual time that the next blocking operation, such as a disk access, should take.
    fn blocking_time(&self) -> Duration;
    /// The host name.
    fn name(&self) -> String;
    /// The `Notify` that fires when the process gets this signal.
    fn signal(&self, signal: Signal) -> Arc<Notify>;
    /// Takes what the process writes to standard output or standard error.
    fn print(&self, text: &str);
    /// The process's global variables.
    fn locals(&self) -> &Locals;
}

/// A signal to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// SIGINT.
    Interrupt,
    /// SIGTERM.
    Terminate,
    /// SIGHUP.
    Hangup,
    /// SIGUSR1.
    User1,
    /// SIGUSR2.
    User2,
}

/// What is known about a file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// Whether it is a regular file.
    pub is_file: bool,
    /// Whether it is a directory.
    pub is_dir: bool,
    /// The length of the file in bytes.
    pub len: u64,
    /// The disk space that the file occupies, in bytes.
    pub allocated: u64,
    /// The inode number, or 0 on Windows.
    pub inode: u64,
    /// The time of the last write.
    pub modified: Option<SystemTime>,
}

/// How to open a file for writing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Whether the file is opened for reading too.
    pub read: bool,
    /// Whether a missing file is created.
    pub create: bool,
    /// Whether existing content is discarded.
    pub truncate: bool,
    /// Whether each write goes to the end of the file.
    pub append: bool,
    /// Whether only its owner may use a new file.
    pub secret: bool,
}

/// The file system of a simulated host. See [`crate::fs`].
#[expect(missing_docs, reason = "as the functions of the same names in `fs`")]
pub trait Disk {
    /// Opens a file. Without `write` options, opens a file or directory for reading.
    fn open(&self, path: &Path, write: Option<WriteOptions>) -> io::Result<Box<dyn File>>;
    fn metadata(&self, path: &Path) -> io::Result<Metadata>;
    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn space(&self) -> (u64, u64);
}

/// An open file or directory. See [`crate::fs::File`].
#[expect(missing_docs, reason = "as the methods of the same names in `fs`")]
pub trait File: Debug + Send + Sync {
    fn metadata(&self) -> io::Result<Metadata>;
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
    fn try_lock(&self) -> io::Result<bool>;
}

/// A connection that is being opened.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Arc<dyn Stream>>> + Send>>;

/// The network of a simulated host. See [`crate::net`].
pub trait Network {
    /// The addresses of the host's only interface, `eth0`. Loopback is not among them.
    fn addresses(&self) -> Vec<IpAddr>;
    /// Resolves a host name to its IP addresses.
    fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>>;
    /// Binds a TCP listener.
    fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>>;
    /// Opens a TCP connection, from `source` if the host has that address.
    fn connect(&self, to: SocketAddr, source: Option<IpAddr>) -> Connecting;
    /// Binds a UDP socket.
    fn bind_udp(&self, addr: SocketAddr) -> io::Result<Box<dyn Datagrams>>;
}

/// A TCP listener.
pub trait Listener: Debug + Send + Sync {
    /// The address to which the listener is bound.
    fn local_addr(&self) -> SocketAddr;
    /// The next connection.
    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Arc<dyn Stream>>>;
}

/// A timeout that closes a connection whose peer does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// Expires when no packet has arrived for this long, despite keepalive probes.
    Keepalive(Duration),
    /// Expires when sent data has been unacknowledged for this long.
    Unacknowledged(Duration),
}

/// One end of a TCP connection. Dropping it closes it.
pub trait Stream: Debug + Send + Sync {
    /// The local address and the peer's address.
    fn ends(&self) -> (SocketAddr, SocketAddr);
    /// Reads. With `peek`, the bytes stay for the next read.
    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
        peek: bool,
    ) -> Poll<io::Result<()>>;
    /// Writes some of `bytes`, and returns how many.
    fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;
    /// Tells the other end that nothing more follows.
    fn shutdown(&self);
    /// Makes dropping this end send a TCP reset to the peer, as `SO_LINGER` with 0 does.
    fn set_zero_linger(&self);
    /// Sets when the connection is closed if the peer stops answering.
    fn set_timeout(&self, timeout: Timeout);
}

/// Describes a received datagram, whose bytes are in the caller's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// Number of bytes. If the datagram is longer than the buffer, the rest is lost.
    pub len: usize,
    /// The sender.
    pub from: SocketAddr,
    /// The local address to which the datagram was sent, if the system reports it.
    pub to: Option<IpAddr>,
}

/// A UDP socket. Sending never waits.
pub trait Datagrams: Debug + Send + Sync {
    /// The address to which the socket is bound.
    fn local_addr(&self) -> SocketAddr;
    /// Waits for a datagram.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()>;
    /// The next datagram, or [`io::ErrorKind::WouldBlock`].
    fn try_recv(&self, out: &mut [u8]) -> io::Result<Received>;
    /// Sends a datagram, from `source` if the host has that address.
    fn send(&self, bytes: &[u8], to: SocketAddr, source: Option<IpAddr>) -> io::Result<()>;
}
