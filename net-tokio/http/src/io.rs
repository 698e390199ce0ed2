//! Wraps an HTTP/1 connection to add what hyper lacks: a write timeout, support for clients such as
//! netcat that half-close right after the request, and support for unescaped quotes in URLs.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};

use crate::memory::HeadMemory;

/// Time to answer a client that has closed its sending half. hyper treats the end of input as a
/// disconnect, so it is told only after this time. Until then, a client that has really
/// disconnected still counts against the connection limit.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(2);

/// The characters that Go accepts unescaped in a request's URL, and hyper does not.
const NEEDS_ESCAPE: &[u8] = b"\"<>`";

/// The beginning of a `100 Continue` response.
const CONTINUE_PREFIX: &[u8] = b"HTTP/1.1 100";

tokio::task_local! {
    /// Has a further reference for each [`LargeResponse`] on this task's connection.
    pub(super) static LARGE_RESPONSES: Arc<()>;
}

/// Marks that a large response is being computed or sent, so that a half-closed connection stays
/// open beyond [`HALF_CLOSED_TIMEOUT`]. If the client has really gone, the next writes fail.
#[derive(Debug)]
pub(super) struct LargeResponse {
    _counted: Option<Arc<()>>,
}

impl LargeResponse {
    pub(super) fn begin() -> Self {
        Self { _counted: LARGE_RESPONSES.try_with(Arc::clone).ok() }
    }

    fn is_in_progress() -> bool {
        LARGE_RESPONSES.try_with(|all| Arc::strong_count(all) > 1).unwrap_or(false)
    }
}

/// A client's connection. A write fails if it makes no progress for `limit`.
#[derive(Debug)]
pub(super) struct ClientIo<'a, T> {
    io: T,
    limit: Duration,
    head: Option<&'a HeadMemory<'a>>,
    /// The write timeout, which runs while the client does not read.
    stalled: Option<Pin<Box<Sleep>>>,
    /// Whether data has arrived since the last write.
    unanswered: bool,
    /// A timer that starts when the client half-closes before it has its response. Until the timer
    /// fires, hyper is not told of the end of input.
    half_closed: Option<Pin<Box<Sleep>>>,
    /// Request bytes for the next read. They did not fit into hyper's buffer, because
    /// percent-encoding the URL made the request longer.
    rest: Vec<u8>,
}

/// Escapes the URL in a request's first line, because scripts often contain filters such as
/// `?filter=Node=="a"`. `None` if nothing needs escaping, or the first line is incomplete.
fn escaped(request: &[u8]) -> Option<Vec<u8>> {
    let end = request.iter().position(|&b| b == b'\r')?;
    let (line, rest) = request.split_at(end);
    // nginx passes requests on with HTTP/1.0.
    let is_request = line.ends_with(b" HTTP/1.1") || line.ends_with(b" HTTP/1.0");
    if !is_request || !line.iter().any(|byte| NEEDS_ESCAPE.contains(byte)) {
        return None;
    }
    Some([&escape_target(line), rest].concat())
}

/// Percent-encodes the characters of a path and query that hyper would refuse.
pub(super) fn escape_target(target: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(target.len());
    for byte in target {
        if NEEDS_ESCAPE.contains(byte) {
            escaped.extend(format!("%{byte:02X}").bytes());
        } else {
            escaped.push(*byte);
        }
    }
    escaped
}

impl<'a, T> ClientIo<'a, T> {
    /// Wraps `io` with the write timeout `limit`. With `head`, reads fail if there is no memory for
    /// a large request head.
    pub(super) fn new(io: T, limit: Duration, head: Option<&'a HeadMemory<'a>>) -> Self {
        Self {
            io,
            limit,
            head,
            stalled: None,
            unanswered: false,
            half_closed: None,
            rest: Vec::new(),
        }
    }

    /// Waits until hyper may learn that the client has closed its sending half.
    fn poll_end_of_input(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_sending = self.stalled.is_some() || LargeResponse::is_in_progress();
        if is_sending {
            self.half_closed = None;
        } else if !self.unanswered {
            return Poll::Ready(());
        }
        let timer = self.half_closed.get_or_insert_with(|| Box::pin(sleep(HALF_CLOSED_TIMEOUT)));
        timer.as_mut().poll(cx)
    }

    /// Applies the write timeout to the `result` of a write. `is_interim` means that the write does
    /// not answer the request yet, as with `100 Continue`.
    fn watch<R>(
        &mut self,
        cx: &mut Context<'_>,
        is_interim: bool,
        result: Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        if result.is_ready() {
            self.stalled = None;
            self.unanswered = is_interim;
            return result;
        }
        let limit = self.limit;
        let timer = self.stalled.get_or_insert_with(|| Box::pin(sleep(limit)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ClientIo<'_, T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.rest.is_empty() {
            let part = buf.remaining().min(self.rest.len());
            buf.put_slice(&self.rest[..part]);
            self.rest.drain(..part);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let allowed = self.head.map_or(Some(usize::MAX), HeadMemory::next_read);
        let allowed = allowed.ok_or(io::ErrorKind::OutOfMemory)?;
        ready!(Pin::new(&mut (&mut self.io).take(allowed as u64)).poll_read(cx, buf))?;
        if let Some(head) = self.head {
            head.count_read(buf.filled().len() - before);
        }
        if buf.filled().len() > before {
            let is_new = !std::mem::replace(&mut self.unanswered, true);
            if is_new && let Some(mut all) = escaped(&buf.filled()[before..]) {
                buf.set_filled(before);
                self.rest = all.split_off(buf.remaining().min(all.len()));
                buf.put_slice(&all);
            }
        } else if buf.remaining() > 0 {
            ready!(self.poll_end_of_input(cx));
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ClientIo<'_, T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write(cx, buf);
        self.watch(cx, buf.starts_with(CONTINUE_PREFIX), result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.watch(cx, bufs.first().is_some_and(|b| b.starts_with(CONTINUE_PREFIX)), result)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.io).poll_flush(cx);
        let is_interim = self.unanswered;
        self.watch(cx, is_interim, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    #[tokio::test(start_paused = true)]
    async fn a_write_fails_if_the_client_does_not_read() {
        let (server, _client) = duplex(8);
        let mut io = ClientIo::new(server, Duration::from_secs(30), None);
        let e = io.write_all(&[0; 64]).await.unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn quotes_in_an_address_are_escaped_but_no_body_changes() {
        let (server, mut client) = duplex(4096);
        let mut io = ClientIo::new(server, Duration::from_secs(30), None);
        let body = "PUT \"<a>\" HTTP/1.1\r\n\"";
        for (sent, seen, answer) in [
            (
                "GET /a?b=\"c\" HTTP/1.1\r\nX: \"\r\n\r\n",
                "GET /a?b=%22c%22 HTTP/1.1\r\nX: \"\r\n\r\n",
                "HTTP/1.1 200",
            ),
            ("PUT /a HTTP/1.1\r\n\r\n", "PUT /a HTTP/1.1\r\n\r\n", "HTTP/1.1 100 Continue"),
            (body, body, "HTTP/1.1 200"),
        ] {
            client.write_all(sent.as_bytes()).await.unwrap();
            let mut got = Vec::new();
            while got.len() < seen.len() {
                // Escaping makes the request longer than this buffer, so it takes several reads.
                let mut part = Vec::with_capacity(sent.len());
                io.read_buf(&mut part).await.unwrap();
                got.extend(part);
            }
            assert_eq!(String::from_utf8(got).unwrap(), seen);
            io.write_all(answer.as_bytes()).await.unwrap();
            io.flush().await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_to_a_slow_client_succeeds() {
        let (server, mut client) = duplex(8);
        let mut io = ClientIo::new(server, Duration::from_secs(30), None);
        let reader = tokio::spawn(async move {
            let mut got = [0; 64];
            for part in got.chunks_mut(8) {
                sleep(Duration::from_secs(20)).await;
                client.read_exact(part).await.unwrap();
            }
        });
        io.write_all(&[0; 64]).await.unwrap();
        reader.await.unwrap();
    }
}
