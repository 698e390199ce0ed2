//! The body of a streaming response.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use hyper::body::{Body, Bytes, Frame};
use quorate_base::task::BoxFuture;
use tokio::sync::{mpsc, watch};

use crate::{io::LargeResponse, state::until_stopped};

/// Time between the signs of life on a stream that has nothing to say. Reverse proxies close a
/// silent connection, HAProxy usually after 50 s and nginx after 60 s.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A response body that is streamed from a channel. It ends early if the server stops.
pub(super) struct StreamBody {
    parts: mpsc::Receiver<Bytes>,
    /// Whether the body counts as truncated unless an empty part marks its end.
    is_file: bool,
    stopped: BoxFuture<'static, ()>,
    /// `None` for a stream without an end, such as the log.
    _in_progress: Option<LargeResponse>,
}

/// A streamed body has stopped before its end marker.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the answer is not complete")]
pub(super) struct Truncated;

impl StreamBody {
    pub(super) fn new(
        parts: mpsc::Receiver<Bytes>,
        is_file: bool,
        stop: watch::Receiver<bool>,
    ) -> Self {
        Self {
            parts,
            is_file,
            stopped: Box::pin(until_stopped(stop)),
            _in_progress: is_file.then(LargeResponse::begin),
        }
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = Truncated;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Truncated>>> {
        let cut = self.is_file.then_some(Err(Truncated));
        if let Poll::Ready(part) = self.parts.poll_recv(cx) {
            return Poll::Ready(match part {
                Some(part) if part.is_empty() && self.is_file => None,
                Some(part) => Some(Ok(Frame::data(part))),
                None => cut,
            });
        }
        self.stopped.as_mut().poll(cx).map(|()| cut)
    }
}
