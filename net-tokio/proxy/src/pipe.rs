//! Moves the bytes of a connection: plain text on one side, TLS on the other.
//!
//! There is no idle timeout. If one side closes its direction, the other direction goes on. If one
//! side vanishes without closing, the other side gets a reset, so that it does not take half of a
//! file for the whole. The reset follows all data that the first side has sent, because a server
//! may answer a request and close without reading the rest.
//!
//! All connections of a thread share the buffers. A waiting connection keeps only the bytes that it
//! could not write yet, and an incomplete TLS record.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::ReadBuf,
    time::{Instant, timeout},
};

use super::{
    delivery::Delivery,
    handshake::Opening,
    socket::Socket,
    tls::{Buffer, Next, Say, Tls},
};

/// The index of the direction from the local program to the TLS peer.
const OUTWARD: usize = 0;
/// The index of the direction from the TLS peer to the local program.
const INWARD: usize = 1;

/// Maximum number of bytes in one read from a socket.
const CHUNK: usize = 128 << 10;
/// Maximum size of a TLS record, with its header and encryption overhead.
const RECORD: usize = (16 << 10) + 2053;
/// While sent bytes are unacknowledged, how often the proxy asks the kernel whether the other host
/// still responds.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// After one side of a connection has failed, how often the proxy checks whether the remaining
/// bytes have reached the other side. That side has at least this long to read them before it gets
/// a TCP reset.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After one side of a connection has failed, how long the other side may go without reading the
/// remaining bytes before it gets a TCP reset.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The buffers that all connections of a thread share.
struct Shared {
    input: Vec<u8>,
    plain: Vec<u8>,
    out: Buffer,
}

thread_local! {
    static SHARED: RefCell<Shared> = RefCell::new(Shared {
        input: vec![0; CHUNK + RECORD],
        plain: Vec::with_capacity(CHUNK + RECORD),
        out: Buffer::new(CHUNK + CHUNK / 256),
    });
}

/// The plaintext bytes carried in each direction: from the local program, and to it.
pub(super) type Bytes = [AtomicU64; 2];

/// Bytes that could not be written yet.
#[derive(Debug, Default)]
struct Unwritten {
    bytes: Vec<u8>,
    written: usize,
    /// Number of writes to the socket so far, including the shutdown. Callers compare it with an
    /// earlier value to detect progress.
    writes: u64,
    /// Whether the socket has taken any byte.
    has_carried: bool,
    /// The error with which the socket has failed. All further bytes for that socket are dropped.
    error: Option<io::ErrorKind>,
}

impl Unwritten {
    /// Writes as much of `bytes` as the socket takes without blocking, and buffers the rest.
    fn send(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, bytes: &[u8]) {
        let written = if self.bytes.is_empty() { self.write(cx, to, bytes) } else { 0 };
        self.bytes.extend_from_slice(&bytes[written..]);
    }

    /// Writes the buffered bytes to the socket. Returns whether the buffer is now empty.
    fn flush(&mut self, cx: &mut Context<'_>, to: &mut impl Socket) -> bool {
        let bytes = std::mem::take(&mut self.bytes);
        let written = self.written + self.write(cx, to, &bytes[self.written..]);
        if written < bytes.len() {
            self.bytes = bytes;
            self.written = written;
        } else {
            self.written = 0;
        }
        self.bytes.is_empty()
    }

    /// Writes `bytes` until the socket would block, and returns how many were consumed. If the
    /// socket has failed, all bytes are dropped and count as consumed.
    fn write(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, bytes: &[u8]) -> usize {
        let mut written = 0;
        while self.error.is_none() && written < bytes.len() {
            match Pin::new(&mut *to).poll_write(cx, &bytes[written..]) {
                Poll::Ready(Ok(0)) => self.error = Some(io::ErrorKind::WriteZero),
                Poll::Ready(Ok(more)) => {
                    written += more;
                    self.has_carried = true;
                    self.writes += 1;
                }
                Poll::Ready(Err(e)) => self.error = Some(e.kind()),
                Poll::Pending => return written,
            }
        }
        bytes.len()
    }

    /// Shuts down the socket's sending half. Returns whether the shutdown has finished.
    fn end(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, flow: &mut FlowState) -> bool {
        // Ignore a failed shutdown: the peer is gone, and the next read shows whether it has closed
        // or reset the connection.
        let is_done = self.error.is_some() || Pin::new(to).poll_shutdown(cx).is_ready();
        if is_done {
            *flow = FlowState::Ended;
            self.writes += 1;
        }
        is_done
    }

    /// Reads from the socket that this buffer writes to. The kernel reports a TCP reset only once,
    /// so if a write has received that error, a read sees a normal EOF. In that case this returns
    /// the write's error, except for `BrokenPipe`, which writes also get after a normal close.
    fn read(
        &self,
        cx: &mut Context<'_>,
        from: &mut impl Socket,
        to: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut to = ReadBuf::new(to);
        ready!(Pin::new(from).poll_read(cx, &mut to))?;
        Poll::Ready(match (to.filled().len(), self.error) {
            (0, Some(kind)) if kind != io::ErrorKind::BrokenPipe => Err(kind.into()),
            (read, _) => Ok(read),
        })
    }
}

/// The state of one direction of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowState {
    Open,
    /// The source has closed this direction. The buffered bytes and the shutdown still have to be
    /// passed on.
    Ending,
    Ended,
    /// The source has vanished without closing. The remaining bytes still have to be written.
    Broken,
}

pub(super) struct Pipe<P: Socket, S: Socket> {
    plain: P,
    secure: S,
    tls: Tls,
    to_plain: Unwritten,
    to_secure: Unwritten,
    /// The received bytes of an incomplete TLS record.
    partial_record: Vec<u8>,
    /// The state of each direction, indexed by [`OUTWARD`] and [`INWARD`].
    flows: [FlowState; 2],
    /// Whether the TLS peer has ended its direction while the local program's was still open.
    has_peer_ended_first: bool,
}

impl<P: Socket, S: Socket> Pipe<P, S> {
    pub(super) fn new(plain: P, opening: Opening<S>) -> Self {
        let Opening { socket: secure, tls, answer, mut partial_record, data, is_ended, .. } =
            opening;
        secure.keep_alive();
        partial_record.shrink_to_fit();
        let flows = [FlowState::Open, if is_ended { FlowState::Ending } else { FlowState::Open }];
        let [to_secure, to_plain] =
            [answer, data].map(|bytes| Unwritten { bytes, ..Unwritten::default() });
        Self {
            plain,
            secure,
            tls,
            to_plain,
            to_secure,
            partial_record,
            flows,
            has_peer_ended_first: is_ended,
        }
    }

    /// Moves bytes until both directions have ended.
    ///
    /// # Errors
    /// Fails if one side vanishes without closing, or violates the TLS protocol.
    pub(super) async fn run(&mut self, bytes: &Bytes) -> io::Result<()> {
        bytes[INWARD].fetch_add(self.to_plain.bytes.len() as u64, Relaxed);
        let is_over = |pipe: &Self| pipe.is_ended() || pipe.error().is_some();
        while timeout(DELIVERY_POLL_INTERVAL, self.pump(bytes, is_over)).await.is_err() {
            match self.secure.delivery() {
                // The peer has acknowledged everything, so stop polling until the next write. While
                // the connection is idle, TCP keepalive detects a dead peer.
                Delivery::Complete => {
                    let writes = self.to_secure.writes;
                    self.pump(bytes, |pipe| is_over(pipe) || pipe.to_secure.writes != writes).await;
                }
                Delivery::Pending(_) => {}
                Delivery::Unanswered => self.fail(INWARD, io::ErrorKind::TimedOut),
            }
        }
        self.drain(bytes).await;
        self.error().map_or(Ok(()), |kind| Err(kind.into()))
    }

    /// Whether the TLS peer has ended the connection first, and without sending a byte.
    pub(super) const fn has_peer_hung_up(&self) -> bool {
        self.has_peer_ended_first && !self.to_plain.has_carried
    }

    fn is_ended(&self) -> bool {
        self.flows == [FlowState::Ended; 2]
    }

    fn error(&self) -> Option<io::ErrorKind> {
        self.to_plain.error.or(self.to_secure.error)
    }

    /// Records that the socket from which `direction` reads has failed with the error `kind`.
    fn fail(&mut self, direction: usize, kind: io::ErrorKind) {
        let to_source = if direction == OUTWARD { &mut self.to_plain } else { &mut self.to_secure };
        to_source.error.get_or_insert(kind);
        if self.flows[direction] == FlowState::Open {
            self.flows[direction] = FlowState::Broken;
        }
    }

    /// After one side has failed, forwards its remaining bytes to the other side and waits until
    /// they are acknowledged, because the TCP reset that follows discards the kernel's send buffer.
    /// Keeps reading from the surviving side, because its program might not start reading until it
    /// has written everything.
    async fn drain(&mut self, bytes: &Bytes) {
        let mut before = None;
        let mut since = Instant::now();
        while !self.is_ended() && since.elapsed() < DRAIN_TIMEOUT {
            let (flow, rest, delivery) = match self.to_plain.error {
                Some(_) => (self.flows[OUTWARD], &self.to_secure, self.secure.delivery()),
                None => (self.flows[INWARD], &self.to_plain, self.plain.delivery()),
            };
            let is_written =
                matches!(flow, FlowState::Ended | FlowState::Broken) && rest.bytes.is_empty();
            let progress = Some((rest.writes, delivery));
            if rest.error.is_some() {
                return;
            } else if progress != before {
                before = progress;
                since = Instant::now();
            } else if is_written && delivery == Delivery::Complete {
                return;
            }
            let _ = timeout(DRAIN_POLL_INTERVAL, self.pump(bytes, Self::is_ended)).await;
        }
    }

    /// Copies bytes in both directions until `is_done` returns true.
    async fn pump(&mut self, bytes: &Bytes, is_done: impl Fn(&Self) -> bool) {
        std::future::poll_fn(move |cx| {
            SHARED.with_borrow_mut(|shared| {
                let mut has_moved = true;
                while !is_done(self) {
                    if !std::mem::take(&mut has_moved) {
                        return Poll::Pending;
                    }
                    for (direction, count) in bytes.iter().enumerate() {
                        // Clear the shared buffers, in which a failed connection may have left its
                        // bytes.
                        shared.plain.clear();
                        shared.out.take();
                        let moved = match direction {
                            OUTWARD => self.outward(cx, shared, count),
                            _ => self.inward(cx, shared, count),
                        };
                        match moved {
                            Ok(moved) => has_moved |= moved,
                            Err(e) => {
                                self.fail(direction, e.kind());
                                has_moved = true;
                            }
                        }
                    }
                    self.has_peer_ended_first |= self.flows[OUTWARD] == FlowState::Open
                        && self.flows[INWARD] != FlowState::Open;
                }
                Poll::Ready(())
            })
        })
        .await;
    }

    /// Moves bytes from the local program to the TLS peer. Returns whether there may be more to do.
    fn outward(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        count: &AtomicU64,
    ) -> io::Result<bool> {
        if !self.to_secure.flush(cx, &mut self.secure) {
            return Ok(false);
        }
        match self.flows[OUTWARD] {
            FlowState::Open => {
                let read = self.to_plain.read(cx, &mut self.plain, &mut shared.input[..CHUNK]);
                let Poll::Ready(read) = read? else { return Ok(false) };
                if read == 0 {
                    self.flows[OUTWARD] = FlowState::Ending;
                }
                // If the connection to the TLS peer has failed, discard the bytes without
                // encrypting them, because the TLS state may be unusable.
                if self.to_secure.error.is_some() {
                    return Ok(true);
                }
                count.fetch_add(read as u64, Relaxed);
                let data = match read {
                    0 => Say::End,
                    _ => Say::Data(&shared.input[..read]),
                };
                let plain = &mut shared.plain;
                let out = &mut shared.out;
                let step = self.tls.step(&mut self.partial_record, plain, out, Some(data));
                let (used, _) = step.map_err(io::Error::other)?;
                self.partial_record.drain(..used);
                self.to_secure.send(cx, &mut self.secure, shared.out.take());
                Ok(true)
            }
            FlowState::Ending => {
                Ok(self.to_secure.end(cx, &mut self.secure, &mut self.flows[OUTWARD]))
            }
            FlowState::Ended | FlowState::Broken => Ok(false),
        }
    }

    /// Moves bytes from the TLS peer to the local program. Returns whether there may be more to do.
    fn inward(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        count: &AtomicU64,
    ) -> io::Result<bool> {
        if !self.to_plain.flush(cx, &mut self.plain) {
            return Ok(false);
        }
        match self.flows[INWARD] {
            FlowState::Open => {
                let start = self.partial_record.len();
                let Some(free) = shared.input.get_mut(start..start + CHUNK) else {
                    return Err(io::ErrorKind::InvalidData.into());
                };
                let read = self.to_secure.read(cx, &mut self.secure, free);
                let Poll::Ready(read) = read? else { return Ok(false) };
                match (read, &self.tls) {
                    (0, Tls::None) => self.flows[INWARD] = FlowState::Ending,
                    (0, _) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    _ => {
                        count.fetch_add(self.take_records(cx, shared, read)? as u64, Relaxed);
                    }
                }
                Ok(true)
            }
            FlowState::Ending => {
                Ok(self.to_plain.end(cx, &mut self.plain, &mut self.flows[INWARD]))
            }
            FlowState::Ended | FlowState::Broken => Ok(false),
        }
    }

    /// Decrypts and forwards the records in `self.partial_record` and the `read` new bytes in the
    /// shared buffer. Returns the number of plaintext bytes.
    fn take_records(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        read: usize,
    ) -> io::Result<usize> {
        let Shared { input, plain, out } = shared;
        let total = self.partial_record.len() + read;
        input[..self.partial_record.len()].copy_from_slice(&self.partial_record);
        let step = self.tls.step(&mut input[..total], plain, out, None);
        // Reading can produce output for the peer: a key update, or the alert for an error.
        self.to_secure.send(cx, &mut self.secure, out.take());
        self.to_plain.send(cx, &mut self.plain, plain);
        let (used, next) = step.map_err(io::Error::other)?;
        self.partial_record = input[used..total].to_vec();
        if next == Next::Ended {
            self.flows[INWARD] = FlowState::Ending;
        }
        Ok(plain.len())
    }
}

impl<P: Socket, S: Socket> Drop for Pipe<P, S> {
    /// Resets both sockets unless the connection has ended regularly, so that both sides notice.
    fn drop(&mut self) {
        if !self.is_ended() {
            self.plain.reset();
            self.secure.reset();
        }
    }
}
