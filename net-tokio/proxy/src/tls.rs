//! TLS without buffers of its own: an idle connection keeps only its keys.

use tokio_rustls::rustls::{
    self, CommonState,
    client::UnbufferedClientConnection,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, EncryptError, InsufficientSizeError},
};

/// The number of bytes written to a buffer, or the room that the write would need.
type Added = Result<usize, InsufficientSizeError>;

/// An output buffer that stays initialized between uses, because zeroing it again would cost time.
#[derive(Debug)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    used: usize,
}

impl Buffer {
    pub(super) fn new(size: usize) -> Self {
        Self { bytes: vec![0; size], used: 0 }
    }

    /// Returns what was written since the last call, and empties the buffer.
    pub(super) fn take(&mut self) -> &[u8] {
        &self.bytes[..std::mem::take(&mut self.used)]
    }

    /// Lets `write` append to the buffer. If `write` needs more room, grows the buffer and retries.
    fn add(
        &mut self,
        mut write: impl FnMut(&mut [u8]) -> Result<Added, rustls::Error>,
    ) -> Result<(), rustls::Error> {
        loop {
            match write(&mut self.bytes[self.used..])? {
                Ok(written) => {
                    self.used += written;
                    return Ok(());
                }
                Err(e) => self.bytes.resize(self.used + e.required_size, 0),
            }
        }
    }
}

/// The TLS state of our end of a connection.
pub(super) enum Tls {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
    /// No encryption, because the other host has no proxy.
    None,
}

/// The state of a TLS connection after `Tls::step` has processed the available input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The handshake needs more data from the peer.
    Handshake,
    /// Application data can be sent.
    Ready,
    /// The peer has sent `close_notify`. Our side can still send.
    Ended,
}

/// The body of [`Tls::step`]. It is a macro because rustls has different types for client and
/// server.
macro_rules! steps {
    ($connection:expr, $input:expr, $plain:expr, $out:expr, $say:expr) => {{
        let connection = $connection;
        let input = $input;
        let mut used = 0;
        let mut next = Next::Handshake;
        let mut failed = None;
        loop {
            let status = connection.process_tls_records(&mut input[used..]);
            used += status.discard;
            let state = match status.state {
                Ok(state) => state,
                Err(_) if let Some(first) = failed.take() => break Err(first),
                // Go on after the first error, so that rustls can emit its alert for the peer.
                Err(e) => {
                    failed = Some(e);
                    continue;
                }
            };
            match state {
                ConnectionState::ReadTraffic(mut traffic) => {
                    while let Some(record) = traffic.next_record() {
                        let record = record?;
                        used += record.discard;
                        $plain.extend_from_slice(record.payload);
                    }
                }
                ConnectionState::EncodeTlsData(mut data) => {
                    $out.add(|free| match data.encode(free) {
                        Ok(written) => Ok(Ok(written)),
                        Err(EncodeError::InsufficientSize(e)) => Ok(Err(e)),
                        Err(EncodeError::AlreadyEncoded) => Ok(Ok(0)),
                    })?;
                }
                ConnectionState::TransmitTlsData(data) => data.done(),
                _ if let Some(e) = failed.take() => break Err(e),
                ConnectionState::PeerClosed => next = Next::Ended,
                ConnectionState::WriteTraffic(mut traffic) => {
                    let mut encrypt = |free: &mut [u8]| match $say {
                        Some(Say::Data(data)) => traffic.encrypt(data, free),
                        Some(Say::End) => traffic.queue_close_notify(free),
                        None => Ok(0),
                    };
                    $out.add(|free| match encrypt(free) {
                        Ok(written) => Ok(Ok(written)),
                        Err(EncryptError::InsufficientSize(e)) => Ok(Err(e)),
                        Err(e) => Err(rustls::Error::General(e.to_string())),
                    })?;
                    let is_ended = next == Next::Ended;
                    break Ok((used, if is_ended { next } else { Next::Ready }));
                }
                ConnectionState::Closed => break Ok((used, Next::Ended)),
                // The handshake needs more input, and no data can be sent before it is over.
                _ => break Ok((used, next)),
            }
        }
    }};
}

/// What to send to the TLS peer: application data, or the end of the stream.
#[derive(Clone, Copy)]
pub(super) enum Say<'a> {
    Data(&'a [u8]),
    /// The end of our data (`close_notify`).
    End,
}

impl Tls {
    /// Decrypts the complete records in `input` into `plain`, and then encrypts `say`. `out` gets
    /// the bytes for the peer. `input` must begin with what the last call has left unused. Returns
    /// the number of input bytes used, and the connection's state.
    ///
    /// # Errors
    /// Fails if the peer violates the protocol, or its certificate is refused. `out` then has the
    /// TLS alert to send.
    pub(super) fn step(
        &mut self,
        input: &mut [u8],
        plain: &mut Vec<u8>,
        out: &mut Buffer,
        say: Option<Say<'_>>,
    ) -> Result<(usize, Next), rustls::Error> {
        match self {
            Self::Client(connection) => steps!(connection, input, plain, out, say),
            Self::Server(connection) => steps!(connection, input, plain, out, say),
            Self::None => {
                plain.extend_from_slice(input);
                if let Some(Say::Data(data)) = say {
                    out.bytes.truncate(out.used);
                    out.bytes.extend_from_slice(data);
                    out.used = out.bytes.len();
                }
                Ok((input.len(), Next::Ready))
            }
        }
    }

    /// The negotiated TLS parameters and the peer's certificates. `None` without TLS.
    pub(super) fn state(&self) -> Option<&CommonState> {
        match self {
            Self::Client(connection) => Some(connection),
            Self::Server(connection) => Some(connection),
            Self::None => None,
        }
    }
}
