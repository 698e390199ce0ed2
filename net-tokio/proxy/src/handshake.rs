//! The beginning of a connection between two proxies.
//!
//! Two quorate proxies negotiate [`PROTOCOL`] by ALPN. The first byte from the server is then a
//! [`Verdict`]. The client sends no application data before that, so it can still try another
//! instance. With all other proxies, a connection is ordinary TLS.
//!
//! A client can restrict which service instances behind a proxy may get its connection. It does so
//! by offering one further ALPN protocol for each instance, called a selector.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::rustls::server::Acceptor;

use super::{
    plan::SELECTOR_PREFIX,
    socket::Socket,
    tls::{Buffer, Next, Say, Tls},
};

/// The ALPN protocol by which two quorate proxies recognize each other. The server then sends a
/// one-byte [`Verdict`] that says whether it accepts the connection.
pub(super) const PROTOCOL: &[u8] = b"quorate/1";
/// Maximum number of unprocessed bytes that are buffered during a handshake.
const MAX_HANDSHAKE_BYTES: usize = 64 << 10;
/// Size of one read from the socket during a handshake.
const READ_BYTES: usize = 4 << 10;

/// The server proxy's decision about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The service has accepted the connection.
    Accepted,
    /// An intention denies the connection, or the client's host is revoked.
    Forbidden,
    /// No local instance accepts the connection. A client also treats an unknown verdict byte as
    /// `Unavailable`.
    Unavailable,
}

/// A connection that does not carry application data yet.
pub(super) struct Opening<S> {
    pub(super) socket: S,
    pub(super) tls: Tls,
    /// TLS bytes that still have to be written to the socket.
    pub(super) answer: Vec<u8>,
    /// The received bytes of an incomplete TLS record.
    pub(super) partial_record: Vec<u8>,
    /// The plaintext of the complete records that have arrived.
    pub(super) data: Vec<u8>,
    /// Whether the peer has sent `close_notify`.
    pub(super) is_ended: bool,
    /// On the server side, the hashed IDs of the service instances that the client has asked for.
    /// Empty if any instance will do.
    pub(super) selectors: Vec<String>,
}

/// What the proxy needs from a TLS ClientHello.
#[derive(Debug, Default)]
pub(super) struct Hello {
    /// The requested server name (SNI).
    pub(super) name: String,
    /// Whether the client is a quorate proxy, and so waits after the handshake to be told whether
    /// its connection is accepted ([`Verdict`]).
    pub(super) is_quorate: bool,
    /// The hashed IDs of the service instances that the client asks for through ALPN. Empty if any
    /// instance will do.
    pub(super) selectors: Vec<String>,
    /// All bytes read so far, which the TLS handshake has to process again.
    pub(super) bytes: Vec<u8>,
}

fn invalid(e: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, e)
}

async fn read(socket: &mut impl Socket, to: &mut Vec<u8>) -> io::Result<()> {
    if to.len() > MAX_HANDSHAKE_BYTES {
        return Err(invalid("the handshake is too long"));
    }
    to.reserve(READ_BYTES);
    match socket.read_buf(to).await? {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed during the handshake")),
        _ => Ok(()),
    }
}

/// Reads the ClientHello. `None` if the client closes without sending anything, as a TCP check
/// does.
pub(super) async fn hello(socket: &mut impl Socket) -> io::Result<Option<Hello>> {
    let mut bytes = Vec::new();
    loop {
        if let Err(e) = read(socket, &mut bytes).await {
            return if bytes.is_empty() { Ok(None) } else { Err(e) };
        }
        let mut acceptor = Acceptor::default();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            acceptor.read_tls(&mut rest)?;
            let accepted =
                acceptor.accept().map_err(|_| invalid("the client does not speak TLS"))?;
            let Some(accepted) = accepted else { continue };
            let hello = accepted.client_hello();
            let name = hello.server_name().unwrap_or_default().to_owned();
            let is_quorate = hello.alpn().is_some_and(|mut all| all.any(|one| one == PROTOCOL));
            let offered = hello.alpn().into_iter().flatten().map(String::from_utf8_lossy);
            let selectors = offered.filter(|one| one.starts_with(SELECTOR_PREFIX));
            let selectors = selectors.map(String::from).collect();
            return Ok(Some(Hello { name, is_quorate, selectors, bytes }));
        }
    }
}

impl<S: Socket> Opening<S> {
    /// Runs the TLS handshake. `partial_record` has the bytes already read from the socket.
    ///
    /// # Errors
    /// Fails if the connection breaks, the peer does not speak TLS, or a certificate is refused.
    pub(super) async fn new(socket: S, tls: Tls, partial_record: Vec<u8>) -> io::Result<Self> {
        let mut own = Self {
            socket,
            tls,
            answer: Vec::new(),
            partial_record,
            data: Vec::new(),
            is_ended: false,
            selectors: Vec::new(),
        };
        while own.step(None).await? == Next::Handshake {
            own.flush().await?;
            read(&mut own.socket, &mut own.partial_record).await?;
        }
        Ok(own)
    }

    /// Processes the received TLS records, and queues `say` for sending.
    async fn step(&mut self, say: Option<Say<'_>>) -> io::Result<Next> {
        let mut out = Buffer::new(READ_BYTES / 2);
        let step = self.tls.step(&mut self.partial_record, &mut self.data, &mut out, say);
        self.answer.extend_from_slice(out.take());
        match step {
            Ok((used, next)) => {
                self.partial_record.drain(..used);
                self.is_ended |= next == Next::Ended;
                Ok(next)
            }
            Err(e) => {
                // Send the TLS alert, so that the peer learns the reason if it still listens.
                let _ = self.flush().await;
                Err(invalid(e))
            }
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all(&std::mem::take(&mut self.answer)).await
    }

    fn has_verdict(&self) -> bool {
        self.tls.state().and_then(|state| state.alpn_protocol()) == Some(PROTOCOL)
    }

    /// Tells the client whether its connection is accepted. Sends nothing unless the client is a
    /// quorate proxy.
    pub(super) async fn tell(&mut self, verdict: Verdict) -> io::Result<()> {
        if !self.has_verdict() {
            return Ok(());
        }
        self.step(Some(Say::Data(&[verdict as u8]))).await?;
        self.flush().await
    }

    /// Waits for the byte in which the server says whether it accepts the connection. Only quorate
    /// proxies send that byte, so any other server counts as `Accepted`.
    ///
    /// # Errors
    /// Fails if the server closes the connection, or refuses our certificate.
    pub(super) async fn hear(&mut self) -> io::Result<Verdict> {
        if !self.has_verdict() {
            return Ok(Verdict::Accepted);
        }
        self.flush().await?;
        while self.data.is_empty() {
            read(&mut self.socket, &mut self.partial_record).await?;
            self.step(None).await?;
        }
        let given = self.data.remove(0);
        let known = [Verdict::Accepted, Verdict::Forbidden];
        Ok(known.into_iter().find(|one| *one as u8 == given).unwrap_or(Verdict::Unavailable))
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixStream;

    use super::*;
    use crate::socket::Stream;

    #[tokio::test]
    async fn nothing_more_is_read_while_over_64_kib_wait() {
        let (own, mut other) = UnixStream::pair().unwrap();
        let mut own = Stream::Unix(own);
        let mut waiting = vec![0; 64 << 10];
        other.write_all(b"1").await.unwrap();
        read(&mut own, &mut waiting).await.unwrap();
        other.write_all(b"2").await.unwrap();
        let refused = read(&mut own, &mut waiting).await.unwrap_err();
        assert_eq!(refused.to_string(), "the handshake is too long");
        assert_eq!(waiting.len(), (64 << 10) + 1);
    }
}
