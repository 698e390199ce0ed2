//! A connection that reads nothing before it has written.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::transport::Duplex;

/// A connection that reads nothing before it has written. Small servers answer as soon as somebody
/// connects, and hyper treats a response that precedes the request as an error.
pub(super) struct WriteFirst {
    stream: Box<dyn Duplex>,
    has_written: bool,
    reader: Option<Waker>,
}

impl WriteFirst {
    pub(super) const fn new(stream: Box<dyn Duplex>) -> Self {
        Self { stream, has_written: false, reader: None }
    }
}

impl AsyncRead for WriteFirst {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_written {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for WriteFirst {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        self.has_written = true;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
        // The server may have answered and closed the connection already. Hide the write error, so
        // that hyper goes on to read the response.
        let is_gone = |e: &io::Error| {
            use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset};
            matches!(e.kind(), BrokenPipe | ConnectionAborted | ConnectionReset)
        };
        Poll::Ready(if written.as_ref().is_err_and(is_gone) { Ok(buf.len()) } else { written })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
