//! Stubs for the features that quorate lacks on Windows. Their constructors fail with advice.

pub use std::os::windows::io::{BorrowedSocket, OwnedSocket};
use std::{
    convert::Infallible,
    ffi::OsStr,
    fs::File,
    io::{self, Read, Write},
    os::windows::io::AsSocket as _,
    path::Path,
    pin::Pin,
    process::Command,
    task::{Context, Poll},
};

use socket2::{SockAddr, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::types::Feature;

const SERVER: &str = "a server cannot run on Windows, where its writes are not known to survive a \
    power loss; run servers on Linux and a client here, or use -dev";
const PROXY: &str = "the proxy does not run on Windows; run it on Linux or macOS";
const SOCKETS: &str = "quorate has no Unix sockets on Windows; use a TCP address";
const OWNERS: &str = "files on Windows have no modes and user IDs; use icacls";
const LINKS: &str = "certificate files need the symbolic links of Unix; on Windows, get the \
    certificate from /v1/agent/connect/ca/leaf/SERVICE";

pub const SYSLOG_SOCKET: &str = "";

pub const fn lacks(feature: Feature) -> Option<&'static str> {
    match feature {
        Feature::Server => Some(SERVER),
        Feature::Proxy => Some(PROXY),
        Feature::Syslog => Some("enable_syslog: Windows has no syslog; use log_file"),
        Feature::PortOwners => Some("that needs Linux; list the ports with 'netstat -abn'"),
        Feature::CertificateFiles => Some(LINKS),
        Feature::UnixSockets => Some(SOCKETS),
        Feature::OsServiceChecks => None,
    }
}

fn unsupported<T>(why: &str) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

/// An uninhabited stand-in for the socket types that quorate does not support on Windows.
#[derive(Debug)]
pub struct Absent(Infallible);

impl Absent {
    pub async fn accept(&self) -> io::Result<(Self, ())> {
        match self.0 {}
    }

    pub fn send(&self, _: &[u8]) -> io::Result<usize> {
        match self.0 {}
    }
}

#[derive(Debug)]
pub struct BlockingUnixStream(Infallible);

impl Read for BlockingUnixStream {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        match self.0 {}
    }
}

impl Write for BlockingUnixStream {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        match self.0 {}
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0 {}
    }
}

type Polled<T> = Poll<io::Result<T>>;

impl AsyncRead for Absent {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Polled<()> {
        match self.0 {}
    }
}

impl AsyncWrite for Absent {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Polled<usize> {
        match self.0 {}
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        match self.0 {}
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        match self.0 {}
    }
}

pub mod local_sockets {
    use std::{io, path::Path};

    pub use super::{Absent as UnixDatagram, Absent as UnixListener, Absent as UnixStream};
    use super::{SOCKETS, unsupported};

    pub async fn connect(_: &Path) -> io::Result<UnixStream> {
        unsupported(SOCKETS)
    }

    pub fn connect_datagram(_: &Path) -> io::Result<UnixDatagram> {
        unsupported(SOCKETS)
    }

    pub fn bind(_: &Path) -> io::Result<UnixListener> {
        unsupported(SOCKETS)
    }

    pub fn restrict(_: &Path, _: (Option<u32>, Option<u32>), _: Option<u32>) -> io::Result<()> {
        unsupported(SOCKETS)
    }
}

pub type WatchedListener = Absent;

pub fn borrow(socket: &OwnedSocket) -> BorrowedSocket<'_> {
    socket.as_socket()
}

pub fn watch(_: OwnedSocket) -> io::Result<Absent> {
    unsupported(PROXY)
}

pub async fn accept(_: &Absent) -> io::Result<(Socket, SockAddr)> {
    unsupported(PROXY)
}

pub fn duplicate(_: &Absent) -> io::Result<OwnedSocket> {
    unsupported(PROXY)
}

pub fn drive(_: BlockingUnixStream) -> io::Result<Absent> {
    unsupported(PROXY)
}

pub fn run_with_stream(_: Command) -> io::Result<BlockingUnixStream> {
    unsupported(PROXY)
}

pub fn inherited_stream() -> io::Result<BlockingUnixStream> {
    unsupported(PROXY)
}

pub fn send_socket(_: &BlockingUnixStream, _: &OwnedSocket) -> io::Result<()> {
    unsupported(PROXY)
}

pub fn receive_socket(_: &BlockingUnixStream) -> io::Result<OwnedSocket> {
    unsupported(PROXY)
}

pub fn bind_unix(_: &str) -> io::Result<Socket> {
    unsupported(SOCKETS)
}

pub fn unix_stream(_: OwnedSocket) -> io::Result<Absent> {
    unsupported(SOCKETS)
}

pub(crate) fn owner(_: &Path) -> io::Result<(u32, u32)> {
    unsupported(OWNERS)
}

pub(crate) fn chown(_: &Path, _: Option<u32>, _: Option<u32>) -> io::Result<()> {
    unsupported(OWNERS)
}

pub fn set_owner(_: &File, _: Option<u32>, _: Option<u32>) -> io::Result<()> {
    unsupported(OWNERS)
}

pub fn set_mode(_: &File, _: u32) -> io::Result<()> {
    unsupported(OWNERS)
}

pub fn replace_with(_: &mut Command) -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "Windows cannot replace a process; start it yourself",
    )
}

pub struct Directory(Infallible);

impl Directory {
    pub fn create(_: &Path) -> io::Result<Self> {
        unsupported(LINKS)
    }

    pub(crate) fn find(_: &Path, _: bool) -> io::Result<Self> {
        unsupported(LINKS)
    }

    pub(crate) fn open_file(&self, _: &OsStr) -> io::Result<File> {
        match self.0 {}
    }

    #[doc(hidden)]
    pub fn replace_file(&self, _: &str, _: &[u8], _: u32, _: Option<u32>) -> io::Result<()> {
        match self.0 {}
    }

    pub(crate) fn remove_file(&self, _: &OsStr) -> io::Result<()> {
        match self.0 {}
    }

    pub fn create_subdirectory(&self, _: &str) -> io::Result<Self> {
        match self.0 {}
    }

    pub fn remove_subdirectory(&self, _: &str, _: &[&str]) -> io::Result<()> {
        match self.0 {}
    }

    pub fn create_file(&self, _: &str) -> io::Result<File> {
        match self.0 {}
    }

    pub fn read_link(&self, _: &str) -> Option<String> {
        match self.0 {}
    }

    pub fn set_link(&self, _: &str, _: &str, _: &str) -> io::Result<()> {
        match self.0 {}
    }
}
