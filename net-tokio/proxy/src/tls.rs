//! TLS without buffers of its own: an idle connection keeps only its keys.

use tokio_rustls::rustls::{
    self, CommonState,
    client::UnbufferedClientConnection,
    server::UnbufferedServerConnection,
    unbuffered::{ConnectionState, EncodeError, EncryptError, InsufficientSizeError},
};

/// How much was written, or how much room it needs.
type Added = Result<usize, InsufficientSizeError>;

/// A buffer that keeps its size, because clearing it would cost time.
#[derive(Debug)]
pub(super) struct Buffer {
    bytes: Vec<u8>,
    used: usize,
}

impl Buffer {
    pub(super) fn new(size: usize) -> Self {
        Self { bytes: vec![0; size], used: 0 }
    }

    /// What was written since the last call.
    pub(super) fn take(&mut self) -> &[u8] {
        &self.bytes[..std::mem::take(&mut self.used)]
    }

    /// Lets `write` add something. It returns the number of bytes, or how many it needs.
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

/// One side of a connection.
pub(super) enum Tls {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
    /// The other host has no proxy, so the bytes stay as they are.
    None,
}

/// What a side does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// It waits for the handshake to go on.
    Handshake,
    /// It can send.
    Ready,
    /// It can send, but the other side has said that nothing more follows from there.
    Ended,
}

/// The same steps for both sides, which have different types.
macro_rules! steps {
    ($connection:expr, $input:expr, $plain:expr, $out:expr, $say:expr) => {{
        let (connection, input) = ($connection, $input);
        let (mut used, mut next, mut failed) = (0, Next::Handshake, None);
        loop {
            let status = connection.process_tls_records(&mut input[used..]);
            used += status.discard;
            let state = match status.state {
                Ok(state) => state,
                Err(_) if let Some(first) = failed.take() => break Err(first),
                // There may be a message about it for the other side.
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
                // Nobody may send before the handshake is over.
                _ => break Ok((used, next)),
            }
        }
    }};
}

/// What to encrypt.
#[derive(Clone, Copy)]
pub(super) enum Say<'a> {
    Data(&'a [u8]),
    /// Nothing more follows.
    End,
}

impl Tls {
    /// Reads complete records, and then sends something. `input` must begin with what the last call
    /// has left. `plain` gets what was in them, and `out`
    /// what has to be written. Returns how much of the input was used, and what comes next.
    ///
    /// # Errors
    /// The other side has broken the protocol, or its certificate is not good. `out` then has the
    /// reason for it.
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

    /// What both sides have agreed on.
    pub(super) fn state(&self) -> Option<&CommonState> {
        match self {
            Self::Client(connection) => Some(connection),
            Self::Server(connection) => Some(connection),
            Self::None => None,
        }
    }
}
