//! TCP listeners and connections.

use std::{
    future::poll_fn,
    io::{self, IoSlice, Read as _},
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{
        TcpSocket,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::bind::bind_tcp;
use crate::{
    simulated::{self, Timeout, current},
    standby::is_standing_in,
    sys::{self, set_user_timeout},
};

/// A socket that accepts connections.
#[derive(Debug)]
pub enum TcpListener {
    /// A listener of the operating system.
    Os(tokio::net::TcpListener),
    /// A listener in the simulator.
    Simulated(Box<dyn simulated::Listener>),
}

impl TcpListener {
    /// Binds a listener. Old connections of an earlier run do not block the port.
    pub fn bind(addr: SocketAddr) -> io::Result<Self> {
        match current() {
            Some(host) => host.listen(addr).map(Self::Simulated),
            None => bind_tcp(addr).map(Self::Os),
        }
    }

    /// The address to which the listener is bound.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(listener) => listener.local_addr(),
            Self::Simulated(listener) => Ok(listener.local_addr()),
        }
    }

    /// The next connection, with the address of the other end. Cancel safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Os(listener) => {
                listener.accept().await.map(|(stream, from)| (TcpStream::Os(stream), from))
            }
            Self::Simulated(listener) => {
                let stream = poll_fn(|cx| listener.poll_accept(cx)).await?;
                let (_, from) = stream.ends();
                Ok((TcpStream::Simulated(stream), from))
            }
        }
    }
}

/// A connection.
#[derive(Debug)]
pub enum TcpStream {
    /// A connection of the operating system.
    Os(tokio::net::TcpStream),
    /// A connection in the simulator.
    Simulated(Arc<dyn simulated::Stream>),
}

/// The reading half of a connection.
pub type ReadHalf = Box<dyn AsyncRead + Send + Sync + Unpin>;
/// The writing half of a connection. Dropping it shuts down the sending direction.
pub type WriteHalf = Box<dyn AsyncWrite + Send + Sync + Unpin>;

impl TcpStream {
    /// Opens a connection.
    pub async fn connect(to: SocketAddr) -> io::Result<Self> {
        Self::connect_from(to, None).await
    }

    /// Opens a connection from the address `source`. If this host does not have that address, as
    /// behind NAT, the system chooses one.
    pub async fn connect_from(to: SocketAddr, source: Option<IpAddr>) -> io::Result<Self> {
        let source = source.filter(|ip| ip.is_ipv4() == to.is_ipv4());
        if let Some(connecting) = current().map(|host| host.connect(to, source)) {
            return connecting.await.map(Self::Simulated);
        }
        let new = || {
            let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            match source.map(|ip| socket.bind(SocketAddr::new(ip, 0))) {
                Some(Err(e)) if e.kind() != io::ErrorKind::AddrNotAvailable => Err(e),
                _ => Ok(socket),
            }
        };
        sys::connect(new, to).await.map(Self::Os)
    }

    /// The operating system's socket.
    ///
    /// # Errors
    /// Fails if the connection is simulated.
    pub fn into_os(self) -> io::Result<tokio::net::TcpStream> {
        match self {
            Self::Os(stream) => Ok(stream),
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// The local address of the connection.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(stream) => stream.local_addr(),
            Self::Simulated(stream) => Ok(stream.ends().0),
        }
    }

    /// The address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(stream) => stream.peer_addr(),
            Self::Simulated(stream) => Ok(stream.ends().1),
        }
    }

    /// Reads bytes without consuming them.
    pub async fn peek(&self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Os(stream) => stream.peek(out).await,
            Self::Simulated(stream) => {
                let mut out = ReadBuf::new(out);
                poll_fn(|cx| stream.poll_read(cx, &mut out, true)).await?;
                Ok(out.filled().len())
            }
        }
    }

    /// Sets `TCP_NODELAY`, so that small messages are sent without delay.
    pub fn set_nodelay(&self) -> io::Result<()> {
        match self {
            Self::Os(stream) => stream.set_nodelay(true),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Limits the written bytes that wait in the kernel to be sent, where the system can. Writes to
    /// a slow peer then make steady progress, instead of pausing until megabytes are free.
    pub fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        match self {
            Self::Os(stream) => sys::limit_unsent(&SockRef::from(stream), bytes),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Makes dropping the stream send a TCP reset.
    pub fn set_zero_linger(&self) -> io::Result<()> {
        match self {
            Self::Os(stream) => stream.set_zero_linger(),
            Self::Simulated(stream) => {
                stream.set_zero_linger();
                Ok(())
            }
        }
    }

    /// Sets `TCP_NODELAY` and keepalives, so that the connection closes once the peer has been
    /// unresponsive for `silence`.
    pub fn set_silence_timeout(&self, silence: Duration) -> io::Result<()> {
        match self {
            Self::Os(stream) => {
                stream.set_nodelay(true)?;
                let interval = (silence / 8).max(Duration::from_secs(1));
                let keepalive = TcpKeepalive::new().with_time(silence / 2).with_interval(interval);
                let set = |keepalive| SockRef::from(stream).set_tcp_keepalive(&keepalive);
                // Limit the number of keepalive probes, because only Linux stops them at
                // `TCP_USER_TIMEOUT`. Windows Server 2016 rejects that limit, so retry without it.
                set(keepalive.clone().with_retries(4)).or_else(|_| set(keepalive))?;
            }
            Self::Simulated(stream) => stream.set_timeout(Timeout::Keepalive(silence)),
        }
        self.set_user_timeout(silence)
    }

    /// Closes the connection if what it has sent is not acknowledged for this time.
    pub fn set_user_timeout(&self, time: Duration) -> io::Result<()> {
        match self {
            Self::Os(stream) => set_user_timeout(&SockRef::from(stream), time),
            Self::Simulated(stream) => {
                SocketOptions::Simulated(Arc::clone(stream)).set_user_timeout(time)
            }
        }
    }

    /// A handle for setting options after the stream has been moved. It keeps the connection open.
    pub fn options(&self) -> io::Result<SocketOptions> {
        match self {
            Self::Os(stream) => SockRef::from(stream).try_clone().map(SocketOptions::Os),
            Self::Simulated(stream) => Ok(SocketOptions::Simulated(Arc::clone(stream))),
        }
    }

    /// Splits the connection into its reading and writing halves.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Os(stream) => {
                let (reader, writer) = stream.into_split();
                (Box::new(OsReader(reader)), Box::new(OsWriter(writer)))
            }
            Self::Simulated(stream) => {
                (Box::new(Self::Simulated(Arc::clone(&stream))), Box::new(SimulatedWriter(stream)))
            }
        }
    }
}

/// A second handle to a connection, for setting its options. See [`TcpStream::options`].
#[derive(Debug)]
pub enum SocketOptions {
    /// A duplicate of the operating system's socket.
    Os(socket2::Socket),
    /// A connection in the simulator.
    Simulated(Arc<dyn simulated::Stream>),
}

impl SocketOptions {
    /// Closes the connection if sent data stays unacknowledged for `time`.
    pub fn set_user_timeout(&self, time: Duration) -> io::Result<()> {
        match self {
            Self::Os(socket) => set_user_timeout(socket, time),
            Self::Simulated(stream) => {
                stream.set_timeout(Timeout::Unacknowledged(time));
                Ok(())
            }
        }
    }
}

type Polled<T> = Poll<io::Result<T>>;

/// Converts the result of a system call that a standby thread has made. Such a thread cannot rely
/// on the readiness that tokio knows, and needs no wake-up. See [`crate::standby`].
fn polled<T>(result: io::Result<T>) -> Polled<T> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}

#[cold]
fn read_now(stream: &tokio::net::TcpStream, out: &mut ReadBuf<'_>) -> Polled<()> {
    let read = (&*SockRef::from(stream)).read(out.initialize_unfilled());
    polled(read.map(|bytes| out.advance(bytes)))
}

#[cold]
fn write_now(stream: &tokio::net::TcpStream, parts: &[IoSlice<'_>]) -> Polled<usize> {
    polled(SockRef::from(stream).send_vectored(parts))
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Polled<()> {
        match self.get_mut() {
            Self::Os(stream) if is_standing_in() => read_now(stream, out),
            Self::Os(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Simulated(stream) => stream.poll_read(cx, out, false),
        }
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        match self.get_mut() {
            Self::Os(stream) if is_standing_in() => write_now(stream, &[IoSlice::new(bytes)]),
            Self::Os(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Simulated(stream) => stream.poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Polled<usize> {
        match self.get_mut() {
            Self::Os(stream) if is_standing_in() => write_now(stream, parts),
            Self::Os(stream) => Pin::new(stream).poll_write_vectored(cx, parts),
            Self::Simulated(stream) => {
                let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
                stream.poll_write(cx, &parts.concat())
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        match self.get_mut() {
            Self::Os(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Simulated(stream) => {
                stream.shutdown();
                Poll::Ready(Ok(()))
            }
        }
    }
}

struct OsReader(OwnedReadHalf);

impl AsyncRead for OsReader {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Polled<()> {
        if is_standing_in() {
            return read_now(self.0.as_ref(), out);
        }
        Pin::new(&mut self.get_mut().0).poll_read(cx, out)
    }
}

struct OsWriter(OwnedWriteHalf);

impl AsyncWrite for OsWriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        if is_standing_in() {
            return write_now(self.0.as_ref(), &[IoSlice::new(bytes)]);
        }
        Pin::new(&mut self.get_mut().0).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.get_mut().0).poll_shutdown(cx)
    }
}

struct SimulatedWriter(Arc<dyn simulated::Stream>);

impl AsyncWrite for SimulatedWriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        self.0.poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        self.0.shutdown();
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimulatedWriter {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}
