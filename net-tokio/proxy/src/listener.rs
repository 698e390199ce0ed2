//! A listening socket of the proxy. Accepted connections are not yet tied to an event loop, so they
//! can be handed to any thread.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use quorate_host::{
    net::{
        TcpListener, TcpStream, lookup_host_blocking,
        proxy::{self, OwnedSocket, WatchedListener},
        unix,
    },
    simulated::require_os,
};
use socket2::{Domain, Socket, Type};

use super::socket::{Stream, prepare, watch};

/// The requested length of the accept queue. The kernel may cap it.
const BACKLOG: i32 = 4096;

pub(super) enum Listener {
    Os(WatchedListener),
    Simulated(TcpListener),
}

/// An accepted connection that is not yet registered with any thread's event loop.
pub(super) enum Accepted {
    /// A real socket. The flag is `true` for TCP, and `false` for a Unix socket.
    Os(Socket, bool),
    Simulated(TcpStream),
}

impl Accepted {
    /// Closes the connection with a TCP reset.
    pub(super) fn reset(self) {
        let _ = match self {
            Self::Os(socket, _) => socket.set_linger(Some(Duration::ZERO)),
            Self::Simulated(stream) => stream.set_zero_linger(),
        };
    }

    /// Registers the connection with this thread's event loop.
    pub(super) fn into_stream(self) -> io::Result<Stream> {
        match self {
            Self::Os(socket, is_tcp) => {
                socket.set_nonblocking(true).and_then(|()| Stream::new(socket.into(), is_tcp))
            }
            Self::Simulated(stream) => Ok(Stream::Simulated(stream)),
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a simulated host returns before")]
impl Listener {
    pub(super) fn unix(path: &str, mode: Option<u32>) -> io::Result<Self> {
        require_os()?;
        let socket = proxy::bind_unix(path)?;
        unix::restrict(path.as_ref(), (None, None), mode)?;
        Self::listen(socket)
    }

    /// Listens on a TCP port. If `is_public` and no interface has the address, as behind NAT,
    /// listens on all addresses so that other hosts can still connect.
    pub(super) fn tcp(host: &str, port: u16, is_public: bool) -> io::Result<Self> {
        let all = lookup_host_blocking(host, port)?;
        let address = all.into_iter().min_by_key(SocketAddr::is_ipv6);
        let address = address.ok_or(io::ErrorKind::NotFound)?;
        let bind = |address: SocketAddr| {
            if require_os().is_err() {
                return TcpListener::bind(address).map(Self::Simulated);
            }
            let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            prepare(&socket)?;
            socket.bind(&address.into())?;
            Self::listen(socket)
        };
        match bind(address) {
            Err(e) if is_public && e.kind() == io::ErrorKind::AddrNotAvailable => {
                let any = if address.is_ipv4() { IpAddr::from([0; 4]) } else { [0; 16].into() };
                bind(SocketAddr::new(any, port))
            }
            bound => bound,
        }
    }

    fn listen(socket: Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        socket.listen(BACKLOG)?;
        watch(socket.into()).map(Self::Os)
    }

    /// The next connection, with the other end's address unless it uses a Unix socket.
    pub(super) async fn accept(&self) -> io::Result<(Accepted, Option<SocketAddr>)> {
        match self {
            Self::Os(listener) => {
                let (socket, from) = proxy::accept(listener).await?;
                let from = from.as_socket();
                Ok((Accepted::Os(socket, from.is_some()), from))
            }
            Self::Simulated(listener) => {
                let (stream, from) = listener.accept().await?;
                Ok((Accepted::Simulated(stream), Some(from)))
            }
        }
    }

    /// Duplicates the socket's file descriptor, to pass it to a new proxy process or to the eBPF
    /// program that redirects virtual addresses.
    pub(super) fn duplicate(&self) -> io::Result<OwnedSocket> {
        match self {
            Self::Os(listener) => proxy::duplicate(listener),
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}
