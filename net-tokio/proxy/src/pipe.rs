//! Moves the bytes of a connection: plain text on one side, TLS on the other.
//!
//! Nothing ends a connection but its two ends. If one side ends its direction, the other direction
//! goes on. If one side is gone without an end, the other one learns that by a reset, so that
//! nobody takes half of a file for the whole. The reset comes after all that the first side has
//! sent: a server may answer a request, and close without reading the rest.
//!
//! All connections of a thread share the buffers. One that waits keeps only what it could not write
//! yet, and the beginning of a record.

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

/// Most bytes that are read at once.
const CHUNK: usize = 128 << 10;
/// Longest record, with its header and what it takes to check it.
const RECORD: usize = (16 << 10) + 2053;
/// Time between two checks that the other host answers, while bytes are on their way to it.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two checks that the last bytes of a broken connection have arrived. A program has
/// at least this long to read them before the reset.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest time for which a broken connection waits for a side that takes none of them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// What the connections of a thread share.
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

/// Number of bytes of the programs: from the side with plain text, and to it.
pub(super) type Bytes = [AtomicU64; 2];

/// Bytes that could not be written yet.
#[derive(Debug, Default)]
struct Unwritten {
    bytes: Vec<u8>,
    written: usize,
    /// Number of writes so far. The end counts as one.
    writes: u64,
    /// Why the side is broken. All further bytes for it are dropped.
    error: Option<io::ErrorKind>,
}

impl Unwritten {
    /// Writes as much as possible now, and keeps the other bytes.
    fn send(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, bytes: &[u8]) {
        let written = if self.bytes.is_empty() { self.write(cx, to, bytes) } else { 0 };
        self.bytes.extend_from_slice(&bytes[written..]);
    }

    /// Writes what was kept. Returns whether nothing is left.
    fn flush(&mut self, cx: &mut Context<'_>, to: &mut impl Socket) -> bool {
        let bytes = std::mem::take(&mut self.bytes);
        let written = self.written + self.write(cx, to, &bytes[self.written..]);
        (self.bytes, self.written) =
            if written < bytes.len() { (bytes, written) } else { Default::default() };
        self.bytes.is_empty()
    }

    /// Returns how many of the bytes are written or dropped.
    fn write(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, bytes: &[u8]) -> usize {
        let mut written = 0;
        while self.error.is_none() && written < bytes.len() {
            match Pin::new(&mut *to).poll_write(cx, &bytes[written..]) {
                Poll::Ready(Ok(0)) => self.error = Some(io::ErrorKind::WriteZero),
                Poll::Ready(Ok(more)) => (written, self.writes) = (written + more, self.writes + 1),
                Poll::Ready(Err(e)) => self.error = Some(e.kind()),
                Poll::Pending => return written,
            }
        }
        bytes.len()
    }

    /// Tells the side that nothing more follows. Returns whether that is done.
    fn end(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, way: &mut FlowState) -> bool {
        // If this fails, the side is gone. The other direction finds out how.
        let is_done = self.error.is_some() || Pin::new(to).poll_shutdown(cx).is_ready();
        if is_done {
            (*way, self.writes) = (FlowState::Ended, self.writes + 1);
        }
        is_done
    }

    /// Reads from the same side. The kernel reports a reset only once. If a write has got it, a
    /// read finds what looks like a regular end. After a regular end, writes get `BrokenPipe`.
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

/// How far a direction is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlowState {
    Open,
    /// Nothing more can be read. What is left has to be written.
    Ending,
    Ended,
    /// Its source is gone without an end. What is left has to be written.
    Broken,
}

pub(super) struct Pipe<P: Socket, S: Socket> {
    plain: P,
    secure: S,
    tls: Tls,
    to_plain: Unwritten,
    to_secure: Unwritten,
    /// The beginning of a record.
    begun: Vec<u8>,
    /// From plain text to TLS, and back.
    ways: [FlowState; 2],
}

impl<P: Socket, S: Socket> Pipe<P, S> {
    pub(super) fn new(plain: P, opening: Opening<S>) -> Self {
        let Opening { socket: secure, tls, answer, mut begun, data, is_ended, .. } = opening;
        secure.keep_alive();
        begun.shrink_to_fit();
        let ways = [FlowState::Open, if is_ended { FlowState::Ending } else { FlowState::Open }];
        let [to_secure, to_plain] =
            [answer, data].map(|bytes| Unwritten { bytes, ..Unwritten::default() });
        Self { plain, secure, tls, to_plain, to_secure, begun, ways }
    }

    /// Moves bytes until both directions have ended.
    ///
    /// # Errors
    /// One side is gone without an end, or has broken the protocol.
    pub(super) async fn run(&mut self, bytes: &Bytes) -> io::Result<()> {
        bytes[1].fetch_add(self.to_plain.bytes.len() as u64, Relaxed);
        let is_over = |pipe: &Self| pipe.is_ended() || pipe.error().is_some();
        while timeout(DELIVERY_POLL_INTERVAL, self.pump(bytes, is_over)).await.is_err() {
            match self.secure.delivery() {
                // An idle connection needs no timer: it has keepalive.
                Delivery::Complete => {
                    let writes = self.to_secure.writes;
                    self.pump(bytes, |pipe| is_over(pipe) || pipe.to_secure.writes != writes).await;
                }
                Delivery::Pending(_) => {}
                Delivery::Unanswered => self.fail(1, io::ErrorKind::TimedOut),
            }
        }
        self.drain(bytes).await;
        self.error().map_or(Ok(()), |kind| Err(kind.into()))
    }

    fn is_ended(&self) -> bool {
        self.ways == [FlowState::Ended; 2]
    }

    fn error(&self) -> Option<io::ErrorKind> {
        self.to_plain.error.or(self.to_secure.error)
    }

    /// Notes that the source of a direction is gone.
    fn fail(&mut self, way: usize, kind: io::ErrorKind) {
        [&mut self.to_plain, &mut self.to_secure][way].error.get_or_insert(kind);
        if self.ways[way] == FlowState::Open {
            self.ways[way] = FlowState::Broken;
        }
    }

    /// Passes on what a broken side has sent, and waits until it has arrived: a reset discards what
    /// the kernel still has. The other side is read meanwhile, because it may not read before it
    /// has written everything.
    async fn drain(&mut self, bytes: &Bytes) {
        let (mut before, mut since) = (None, Instant::now());
        while !self.is_ended() && since.elapsed() < DRAIN_TIMEOUT {
            let (way, rest, delivery) = match self.to_plain.error {
                Some(_) => (self.ways[0], &self.to_secure, self.secure.delivery()),
                None => (self.ways[1], &self.to_plain, self.plain.delivery()),
            };
            let is_written =
                matches!(way, FlowState::Ended | FlowState::Broken) && rest.bytes.is_empty();
            let progress = Some((rest.writes, delivery));
            if rest.error.is_some() {
                return;
            } else if progress != before {
                (before, since) = (progress, Instant::now());
            } else if is_written && delivery == Delivery::Complete {
                return;
            }
            let _ = timeout(DRAIN_POLL_INTERVAL, self.pump(bytes, Self::is_ended)).await;
        }
    }

    /// Moves bytes until a condition holds.
    async fn pump(&mut self, bytes: &Bytes, is_done: impl Fn(&Self) -> bool) {
        std::future::poll_fn(move |cx| {
            SHARED.with_borrow_mut(|shared| {
                let mut has_moved = true;
                while !is_done(self) {
                    if !std::mem::take(&mut has_moved) {
                        return Poll::Pending;
                    }
                    for (way, count) in bytes.iter().enumerate() {
                        // An error may have left something.
                        shared.plain.clear();
                        shared.out.take();
                        let moved = match way {
                            0 => self.outward(cx, shared, count),
                            _ => self.inward(cx, shared, count),
                        };
                        has_moved |=
                            moved.inspect_err(|e| self.fail(way, e.kind())).unwrap_or(true);
                    }
                }
                Poll::Ready(())
            })
        })
        .await;
    }

    /// From plain text to TLS. Returns whether there may be more to do.
    fn outward(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        count: &AtomicU64,
    ) -> io::Result<bool> {
        if !self.to_secure.flush(cx, &mut self.secure) {
            return Ok(false);
        }
        match self.ways[0] {
            FlowState::Open => {
                let read = self.to_plain.read(cx, &mut self.plain, &mut shared.input[..CHUNK]);
                let Poll::Ready(read) = read? else { return Ok(false) };
                if read == 0 {
                    self.ways[0] = FlowState::Ending;
                }
                // TLS may have failed, too.
                if self.to_secure.error.is_some() {
                    return Ok(true);
                }
                count.fetch_add(read as u64, Relaxed);
                let data = match read {
                    0 => Say::End,
                    _ => Say::Data(&shared.input[..read]),
                };
                let (plain, out) = (&mut shared.plain, &mut shared.out);
                let step = self.tls.step(&mut self.begun, plain, out, Some(data));
                let (used, _) = step.map_err(io::Error::other)?;
                self.begun.drain(..used);
                self.to_secure.send(cx, &mut self.secure, shared.out.take());
                Ok(true)
            }
            FlowState::Ending => Ok(self.to_secure.end(cx, &mut self.secure, &mut self.ways[0])),
            FlowState::Ended | FlowState::Broken => Ok(false),
        }
    }

    /// From TLS to plain text.
    fn inward(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        count: &AtomicU64,
    ) -> io::Result<bool> {
        if !self.to_plain.flush(cx, &mut self.plain) {
            return Ok(false);
        }
        match self.ways[1] {
            FlowState::Open => {
                let begun = self.begun.len();
                let Some(free) = shared.input.get_mut(begun..begun + CHUNK) else {
                    return Err(io::ErrorKind::InvalidData.into());
                };
                let read = self.to_secure.read(cx, &mut self.secure, free);
                let Poll::Ready(read) = read? else { return Ok(false) };
                match (read, &self.tls) {
                    (0, Tls::None) => self.ways[1] = FlowState::Ending,
                    (0, _) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    _ => {
                        count.fetch_add(self.take_records(cx, shared, read)? as u64, Relaxed);
                    }
                }
                Ok(true)
            }
            FlowState::Ending => Ok(self.to_plain.end(cx, &mut self.plain, &mut self.ways[1])),
            FlowState::Ended | FlowState::Broken => Ok(false),
        }
    }

    /// Takes what was begun, and `read` bytes that follow it in the buffer. Returns the number of
    /// bytes in the complete records.
    fn take_records(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        read: usize,
    ) -> io::Result<usize> {
        let Shared { input, plain, out } = shared;
        let total = self.begun.len() + read;
        input[..self.begun.len()].copy_from_slice(&self.begun);
        let step = self.tls.step(&mut input[..total], plain, out, None);
        // Keys can change, and errors have a reason for the other side.
        self.to_secure.send(cx, &mut self.secure, out.take());
        self.to_plain.send(cx, &mut self.plain, plain);
        let (used, next) = step.map_err(io::Error::other)?;
        self.begun = input[used..total].to_vec();
        if next == Next::Ended {
            self.ways[1] = FlowState::Ending;
        }
        Ok(plain.len())
    }
}

impl<P: Socket, S: Socket> Drop for Pipe<P, S> {
    /// Lets both sides see whether the connection is complete or broken.
    fn drop(&mut self) {
        if !self.is_ended() {
            self.plain.reset();
            self.secure.reset();
        }
    }
}
