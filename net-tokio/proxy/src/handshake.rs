//! The beginning of a connection between two proxies.
//!
//! Two proxies of quorate agree on [`PROTOCOL`]. The first byte from the server is then a
//! [`Verdict`]. The client has sent nothing of its program until then, so it can still try another
//! instance. With all other proxies, a connection is plain TLS.
//!
//! Any client can offer selectors as further protocols, to name the instances that it accepts.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::rustls::server::Acceptor;

use super::{
    plan::SELECTOR_PREFIX,
    socket::Socket,
    tls::{Buffer, Next, Say, Tls},
};

/// The name of that protocol (ALPN).
pub(super) const PROTOCOL: &[u8] = b"quorate/1";
/// Most bytes of a handshake that wait to be used.
const MAX_HANDSHAKE_BYTES: usize = 64 << 10;
/// Bytes that are read at once.
const READ_BYTES: usize = 4 << 10;

/// What has become of a connection at the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The service has accepted it.
    Accepted,
    /// A rule forbids it.
    Forbidden,
    /// The service does not accept it. This is also what an unknown verdict means.
    Unavailable,
}

/// A connection before it carries anything of a program.
pub(super) struct Opening<S> {
    pub(super) socket: S,
    pub(super) tls: Tls,
    /// What still has to be written.
    pub(super) answer: Vec<u8>,
    /// The beginning of a record.
    pub(super) begun: Vec<u8>,
    /// The content of complete ones.
    pub(super) data: Vec<u8>,
    /// Whether the other side has said that nothing more follows.
    pub(super) is_ended: bool,
    /// At the server: [`Hello::selectors`].
    pub(super) selectors: Vec<String>,
}

/// What a client says first.
#[derive(Debug, Default)]
pub(super) struct Hello {
    /// The name that it wants (SNI).
    pub(super) name: String,
    /// Whether it waits for a [`Verdict`].
    pub(super) is_quorate: bool,
    /// The instances that it accepts. Empty: all.
    pub(super) selectors: Vec<String>,
    /// All bytes that it has sent.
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

/// Reads the first message of a client. `None`: it was a check of whether somebody listens.
pub(super) async fn hello(socket: &mut impl Socket) -> io::Result<Option<Hello>> {
    let mut bytes = Vec::new();
    loop {
        if let Err(e) = read(socket, &mut bytes).await {
            return if bytes.is_empty() { Ok(None) } else { Err(e) };
        }
        let (mut acceptor, mut rest) = (Acceptor::default(), &bytes[..]);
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
    /// Agrees with the other side on keys. `begun`: what was read already.
    ///
    /// # Errors
    /// The other side does not speak TLS, or one of the certificates is not good.
    pub(super) async fn new(socket: S, tls: Tls, begun: Vec<u8>) -> io::Result<Self> {
        let (answer, data, selectors) = Default::default();
        let mut own = Self { socket, tls, answer, begun, data, is_ended: false, selectors };
        while own.step(None).await? == Next::Handshake {
            own.flush().await?;
            read(&mut own.socket, &mut own.begun).await?;
        }
        Ok(own)
    }

    /// Takes what was read, and says something.
    async fn step(&mut self, say: Option<Say<'_>>) -> io::Result<Next> {
        let mut out = Buffer::new(READ_BYTES / 2);
        let step = self.tls.step(&mut self.begun, &mut self.data, &mut out, say);
        self.answer.extend_from_slice(out.take());
        match step {
            Ok((used, next)) => {
                self.begun.drain(..used);
                self.is_ended |= next == Next::Ended;
                Ok(next)
            }
            Err(e) => {
                // The other side learns why, if it still listens.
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

    /// Tells the client what has become of its connection, if it waits for that.
    pub(super) async fn tell(&mut self, verdict: Verdict) -> io::Result<()> {
        if !self.has_verdict() {
            return Ok(());
        }
        self.step(Some(Say::Data(&[verdict as u8]))).await?;
        self.flush().await
    }

    /// Waits for the verdict of the server. Other proxies than quorate's give none.
    ///
    /// # Errors
    /// It is gone, or does not accept the certificate.
    pub(super) async fn hear(&mut self) -> io::Result<Verdict> {
        if !self.has_verdict() {
            return Ok(Verdict::Accepted);
        }
        self.flush().await?;
        while self.data.is_empty() {
            read(&mut self.socket, &mut self.begun).await?;
            self.step(None).await?;
        }
        let (given, known) = (self.data.remove(0), [Verdict::Accepted, Verdict::Forbidden]);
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
        let (mut own, mut waiting) = (Stream::Unix(own), vec![0; 64 << 10]);
        other.write_all(b"1").await.unwrap();
        read(&mut own, &mut waiting).await.unwrap();
        other.write_all(b"2").await.unwrap();
        let refused = read(&mut own, &mut waiting).await.unwrap_err();
        assert_eq!(refused.to_string(), "the handshake is too long");
        assert_eq!(waiting.len(), (64 << 10) + 1);
    }
}
