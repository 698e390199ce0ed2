//! Traits for the sockets of the gossip driver.

use std::{future::Future, io, net::SocketAddr, pin::Pin};

use quorate_core::StreamError;
use tokio::io::{AsyncRead, AsyncWrite};

/// A datagram socket.
pub trait Udp: Send + Sync + 'static {
    /// Reads the next datagram. If it is longer than `buf`, the rest is lost.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no datagram is waiting. The socket stays usable after any error.
    fn try_recv_from(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Sends one datagram.
    ///
    /// # Errors
    /// `WouldBlock` if the send buffer is full. Other errors concern this datagram only.
    fn try_send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()>;

    /// Waits until there may be a datagram to read. Cancel safe.
    fn readable(&self) -> impl Future<Output = io::Result<()>> + Send;

    /// Waits until there may be space in the send buffer. Cancel safe.
    fn writable(&self) -> impl Future<Output = io::Result<()>> + Send;
}

/// Accepts streams.
pub trait Listener<S>: Send + 'static {
    /// Accepts the next stream. Returns it with its remote address. Cancel safe.
    fn accept(&mut self) -> impl Future<Output = io::Result<(S, SocketAddr)>> + Send;

    /// Filters an accepted stream: returns it if it is for gossip, and `None` if it speaks another
    /// protocol that shares the port.
    fn screen(&self, stream: S) -> Pin<Box<dyn Future<Output = Option<S>> + Send>>
    where
        S: Send + 'static,
    {
        Box::pin(std::future::ready(Some(stream)))
    }
}

/// The socket types of a network, and how to connect.
pub trait Net: Clone + Send + Sync + 'static {
    /// The datagram socket.
    type Udp: Udp;
    /// The byte stream.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// The listener for byte streams.
    type Listener: Listener<Self::Stream>;

    /// Connects to `to`. Dropping the future cancels the attempt.
    fn connect(&self, to: SocketAddr) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Closes a stream without a graceful shutdown, with a TCP reset if possible.
    fn abort(stream: Self::Stream);
}

/// Converts a stream's IO error for the gossip state machine. `connecting` means that the stream
/// was not open yet.
pub fn stream_error(e: &io::Error, connecting: bool) -> StreamError {
    match e.kind() {
        io::ErrorKind::ConnectionRefused => StreamError::Refused,
        io::ErrorKind::TimedOut => StreamError::TimedOut,
        io::ErrorKind::HostUnreachable
        | io::ErrorKind::NetworkUnreachable
        | io::ErrorKind::NetworkDown => StreamError::Unreachable,
        io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted => StreamError::Reset,
        _ if connecting => StreamError::Unreachable,
        _ => StreamError::Reset,
    }
}

/// A connection of any kind.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
