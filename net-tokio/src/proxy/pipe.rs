//! Moves the bytes of a connection: plain text on one side, TLS on the other.
//!
//! Nothing ends a connection but its two ends. If one side ends its direction, the other direction
//! goes on. If one side is gone without an end, the other one learns that by a reset, so that
//! nobody takes half of a file for the whole.
//!
//! All connections of a thread share the buffers. One that waits keeps only what it could not write
//! yet, and the beginning of a record.

use std::{
    cell::RefCell,
    io,
    pin::Pin,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use tokio::io::ReadBuf;

use super::{
    handshake::Opening,
    socket::Socket,
    tls::{Buffer, Next, Say, Tls},
};

/// Most bytes that are read at once.
const CHUNK: usize = 128 << 10;
/// Longest record, with its header and what it takes to check it.
const RECORD: usize = (16 << 10) + 2053;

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
struct Rest {
    bytes: Vec<u8>,
    written: usize,
}

impl Rest {
    /// Writes as much as possible now, and keeps the other bytes.
    fn send(&mut self, cx: &mut Context<'_>, to: &mut impl Socket, bytes: &[u8]) -> io::Result<()> {
        let mut written = 0;
        while self.bytes.is_empty() && written < bytes.len() {
            match write(cx, to, &bytes[written..]) {
                Poll::Ready(more) => written += more?,
                Poll::Pending => break,
            }
        }
        self.bytes.extend_from_slice(&bytes[written..]);
        Ok(())
    }

    /// Writes everything.
    fn poll(&mut self, cx: &mut Context<'_>, to: &mut impl Socket) -> Poll<io::Result<()>> {
        while self.written < self.bytes.len() {
            self.written += ready!(write(cx, to, &self.bytes[self.written..]))?;
        }
        if self.bytes.capacity() > 0 {
            *self = Self::default();
        }
        Poll::Ready(Ok(()))
    }
}

fn write(cx: &mut Context<'_>, to: &mut impl Socket, bytes: &[u8]) -> Poll<io::Result<usize>> {
    match ready!(Pin::new(to).poll_write(cx, bytes))? {
        0 => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
        written => Poll::Ready(Ok(written)),
    }
}

/// How far a direction is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Open,
    /// Nothing more can be read. What is left has to be written.
    Ending,
    Ended,
}

/// See the module documentation.
pub(super) struct Pipe<P: Socket, S: Socket> {
    plain: P,
    secure: S,
    tls: Tls,
    to_plain: Rest,
    to_secure: Rest,
    /// The beginning of a record.
    begun: Vec<u8>,
    /// From plain text to TLS, and back.
    ways: [Way; 2],
}

impl<P: Socket, S: Socket> Pipe<P, S> {
    pub(super) fn new(plain: P, opening: Opening<S>) -> Self {
        let Opening { socket: secure, tls, answer, mut begun, data, is_ended } = opening;
        begun.shrink_to_fit();
        let ways = [Way::Open, if is_ended { Way::Ending } else { Way::Open }];
        let [to_secure, to_plain] = [answer, data].map(|bytes| Rest { bytes, written: 0 });
        Self { plain, secure, tls, to_plain, to_secure, begun, ways }
    }

    /// Moves bytes until both directions have ended.
    ///
    /// # Errors
    /// One side is gone without an end, or has broken the protocol.
    pub(super) async fn run(&mut self, bytes: &Bytes) -> io::Result<()> {
        bytes[1].fetch_add(self.to_plain.bytes.len() as u64, Relaxed);
        std::future::poll_fn(|cx| {
            SHARED.with_borrow_mut(|shared| {
                loop {
                    // An error of another connection may have left something.
                    shared.plain.clear();
                    shared.out.take();
                    let moved =
                        [self.outward(cx, shared, &bytes[0])?, self.inward(cx, shared, &bytes[1])?];
                    if self.ways == [Way::Ended; 2] {
                        return Poll::Ready(Ok(()));
                    }
                    if moved == [false; 2] {
                        return Poll::Pending;
                    }
                }
            })
        })
        .await
    }

    /// From plain text to TLS. Returns whether there may be more to do.
    fn outward(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        count: &AtomicU64,
    ) -> io::Result<bool> {
        let Poll::Ready(done) = self.to_secure.poll(cx, &mut self.secure) else { return Ok(false) };
        done?;
        match self.ways[0] {
            Way::Open => {
                let Poll::Ready(read) = read(cx, &mut self.plain, &mut shared.input[..CHUNK])
                else {
                    return Ok(false);
                };
                let read = read?;
                count.fetch_add(read as u64, Relaxed);
                let data = match read {
                    0 => Say::End,
                    _ => Say::Data(&shared.input[..read]),
                };
                let (plain, out) = (&mut shared.plain, &mut shared.out);
                let step = self.tls.step(&mut self.begun, plain, out, Some(data));
                let (used, _) = step.map_err(io::Error::other)?;
                self.begun.drain(..used);
                if read == 0 {
                    self.ways[0] = Way::Ending;
                }
                self.to_secure.send(cx, &mut self.secure, shared.out.take())?;
                Ok(true)
            }
            Way::Ending => end(cx, &mut self.secure, &mut self.ways[0]),
            Way::Ended => Ok(false),
        }
    }

    /// From TLS to plain text.
    fn inward(
        &mut self,
        cx: &mut Context<'_>,
        shared: &mut Shared,
        count: &AtomicU64,
    ) -> io::Result<bool> {
        let Poll::Ready(done) = self.to_plain.poll(cx, &mut self.plain) else { return Ok(false) };
        done?;
        match self.ways[1] {
            Way::Open => {
                let begun = self.begun.len();
                let Some(free) = shared.input.get_mut(begun..begun + CHUNK) else {
                    return Err(io::ErrorKind::InvalidData.into());
                };
                let Poll::Ready(read) = read(cx, &mut self.secure, free) else { return Ok(false) };
                let read = read?;
                match (read, &self.tls) {
                    (0, Tls::None) => self.ways[1] = Way::Ending,
                    (0, _) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    _ => {
                        count.fetch_add(self.take_records(cx, shared, read)? as u64, Relaxed);
                    }
                }
                Ok(true)
            }
            Way::Ending => end(cx, &mut self.plain, &mut self.ways[1]),
            Way::Ended => Ok(false),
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
        self.to_secure.send(cx, &mut self.secure, out.take())?;
        let (used, next) = step.map_err(io::Error::other)?;
        self.begun = input[used..total].to_vec();
        self.to_plain.send(cx, &mut self.plain, plain)?;
        if next == Next::Ended {
            self.ways[1] = Way::Ending;
        }
        Ok(plain.len())
    }
}

impl<P: Socket, S: Socket> Drop for Pipe<P, S> {
    /// Lets both sides see whether the connection is complete or broken.
    fn drop(&mut self) {
        if self.ways != [Way::Ended; 2] {
            self.plain.reset();
            self.secure.reset();
        }
    }
}

fn read(cx: &mut Context<'_>, from: &mut impl Socket, to: &mut [u8]) -> Poll<io::Result<usize>> {
    let mut to = ReadBuf::new(to);
    ready!(Pin::new(from).poll_read(cx, &mut to))?;
    Poll::Ready(Ok(to.filled().len()))
}

/// Tells a side that nothing more follows.
fn end(cx: &mut Context<'_>, to: &mut impl Socket, way: &mut Way) -> io::Result<bool> {
    let Poll::Ready(done) = Pin::new(to).poll_shutdown(cx) else { return Ok(false) };
    *way = Way::Ended;
    match done {
        // The other side has closed everything already.
        Err(e) if e.kind() == io::ErrorKind::NotConnected => Ok(true),
        done => done.map(|()| true),
    }
}
