//! The sockets of the HTTP server: TCP, and Unix sockets with an owner and a mode.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use quorate_base::{limit::local_user, sockets::bind_when_free};
use quorate_certificates::tls::Certificates;
use quorate_host::{
    fs,
    net::{
        LatePorts, TcpListener, TcpStream,
        unix::{self, UnixListener, UnixStream},
    },
};
use tokio::sync::OnceCell;

/// Time after which TCP keepalive closes a connection to a silent client, for example after a power
/// cut. Otherwise its blocking queries would hold the connection for up to 20 minutes.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(120);
/// Limit on the bytes that wait in the kernel for a client. With the default of several megabytes,
/// a client that reads slowly would for minutes look like one that does not read.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// A Unix socket to listen on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnixSocket {
    /// The path of the socket file.
    pub path: PathBuf,
    /// The ID of the user that owns the file. `None` means the agent's user.
    pub user: Option<u32>,
    /// The ID of the file's group. `None` means the agent's group.
    pub group: Option<u32>,
    /// The permissions of the file, such as `0o770`. `None` means those of the agent's umask.
    pub mode: Option<u32>,
}

impl UnixSocket {
    /// Binds the socket. A file that an earlier run has left is replaced.
    ///
    /// # Errors
    /// Fails with `AddrInUse` if a process listens on the socket, with `AlreadyExists` if the file
    /// is not a socket, and if the system refuses to create it or to set its owner or mode.
    pub fn bind(&self) -> io::Result<Listener> {
        let listener = Listener::Unix(unix::bind(&self.path)?, SocketFile(self.path.clone()));
        unix::restrict(&self.path, (self.user, self.group), self.mode)?;
        Ok(listener)
    }
}

/// Removes the file of a Unix socket when it is dropped.
#[derive(Debug)]
pub struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next start replaces the file.
        let _ = fs::remove_file(&self.0);
    }
}

/// A socket of the operating system that accepts HTTP connections.
#[derive(Debug)]
pub enum Listener {
    /// A TCP socket, with certificates for HTTPS.
    Tcp(tokio::net::TcpListener, Option<Arc<Certificates>>),
    /// A TCP address that was in use by another program at startup. The socket is bound once the
    /// address is free.
    Busy(SocketAddr, OnceCell<tokio::net::TcpListener>, Option<Arc<Certificates>>),
    /// A Unix socket.
    Unix(UnixListener, SocketFile),
}

/// Like [`Listener`], but its TCP sockets can also be simulated.
#[derive(Debug)]
pub enum Acceptor {
    /// A TCP socket, with certificates for HTTPS.
    Tcp(TcpListener, Option<Arc<Certificates>>),
    /// A TCP address that was in use by another program at startup. The socket is bound once the
    /// address is free.
    Busy(SocketAddr, OnceCell<TcpListener>, Option<Arc<Certificates>>),
    /// A Unix socket.
    Unix(UnixListener, SocketFile),
}

impl From<Listener> for Acceptor {
    fn from(listener: Listener) -> Self {
        match listener {
            Listener::Tcp(socket, tls) => Self::Tcp(TcpListener::Os(socket), tls),
            Listener::Busy(addr, free, tls) => {
                Self::Busy(addr, OnceCell::new_with(free.into_inner().map(TcpListener::Os)), tls)
            }
            Listener::Unix(socket, file) => Self::Unix(socket, file),
        }
    }
}

/// An accepted connection.
#[derive(Debug)]
pub enum Accepted {
    /// Over TCP, with certificates for HTTPS.
    Tcp(TcpStream, Option<Arc<Certificates>>),
    /// Over a Unix socket.
    Unix(UnixStream),
}

impl Accepted {
    /// The Unix user who has opened the connection, if it is a TCP connection from this host.
    #[doc(hidden)]
    pub fn user(&self) -> Option<u32> {
        match self {
            Self::Tcp(stream, _) => local_user(stream),
            Self::Unix(_) => None,
        }
    }
}

impl Acceptor {
    /// Accepts a connection. Returns the address of the client, which is the loopback address for a
    /// Unix socket. Cancel safe.
    pub async fn accept(&self) -> io::Result<(Accepted, IpAddr)> {
        self.accept_with(&LatePorts::default()).await
    }

    /// Like [`Self::accept`], but binds a port that has become free through `ports`.
    #[doc(hidden)]
    pub async fn accept_with(&self, ports: &LatePorts) -> io::Result<(Accepted, IpAddr)> {
        match self {
            Self::Tcp(l, tls) => accept(l, tls).await,
            Self::Busy(addr, free, tls) => {
                let bind = || {
                    ports
                        .listen(*addr)
                        .inspect(|_| tracing::info!(%addr, "port is free: HTTP {addr}"))
                };
                accept(free.get_or_init(|| bind_when_free(bind)).await, tls).await
            }
            Self::Unix(l, _file) => {
                let (stream, _) = l.accept().await?;
                Ok((Accepted::Unix(stream), Ipv4Addr::LOCALHOST.into()))
            }
        }
    }
}

async fn accept(
    listener: &TcpListener,
    tls: &Option<Arc<Certificates>>,
) -> io::Result<(Accepted, IpAddr)> {
    let (stream, from) = listener.accept().await?;
    // Ignore failures, because the connection works without these options.
    let _ = stream.set_silence_timeout(KEEPALIVE_TIMEOUT);
    let _ = stream.limit_unsent(MAX_UNSENT_BYTES);
    Ok((Accepted::Tcp(stream, tls.clone()), from.ip()))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("http.sock");
        let socket = UnixSocket { path: path.clone(), mode: Some(0o620), ..UnixSocket::default() };
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists(), "a process that is killed leaves the file");
        let live = socket.bind().unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o777, 0o620);
        assert_eq!(socket.bind().unwrap_err().kind(), ErrorKind::AddrInUse);
        drop(live);
        assert!(!path.exists());
        fs::write(&path, "data").unwrap();
        assert_eq!(socket.bind().unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"data");
    }
}
