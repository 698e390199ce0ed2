//! `agent/monitor`: the log of the agent while it is written.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use hyper::body::{Body, Bytes, Frame};
use quorate_agent::handle::AgentHandle;
use quorate_base::task;
use store::access::{Access, Kind, Who};
use tokio::sync::{mpsc, watch};
use tracing::Level;

use crate::{api::Api, call::Call, error::ApiError, reply::Reply, server::until_stopped};

/// Which lines a client wants, and in which form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRequest {
    /// The least important level.
    pub level: Level,
    /// Whether each line is a JSON object.
    pub json: bool,
}

/// The log of the process.
pub trait LogSource: fmt::Debug + Send + Sync {
    /// Sends all further lines that match, until the receiver is dropped. A slow receiver misses
    /// some of them.
    fn follow(&self, request: LogRequest) -> mpsc::Receiver<Bytes>;
}

/// `GET /v1/agent/monitor`.
pub(super) async fn follow(api: &Api, call: &Call<'_>) -> Result<Reply, ApiError> {
    let log = api.config().log.as_deref();
    let log = log.ok_or_else(|| ApiError::NotSupported("/v1/agent/monitor".into()))?;
    let name = call.query.get("loglevel").unwrap_or("info");
    let level = match name.to_ascii_lowercase().as_str() {
        "trace" => Level::TRACE,
        "debug" => Level::DEBUG,
        "info" => Level::INFO,
        "warn" => Level::WARN,
        "err" | "error" => Level::ERROR,
        _ => return Err(ApiError::LogLevel(name.escape_debug().to_string())),
    };
    let json = call.query.has("logjson") && call.query.get("logjson") != Some("false");
    let mut lines = log.follow(LogRequest { level, json });
    let (handle, caller) = (AgentHandle::clone(api), call.caller.clone());
    let (parts, body) = mpsc::channel(1);
    task::spawn(async move {
        // The stream ends when its token does.
        let may_read = |who: Who| who.may(Kind::Agent, handle.info.name.as_str(), Access::Read);
        let pass = async {
            while let Some(line) = lines.recv().await
                && handle.access().who(&caller).await.is_ok_and(may_read)
                && parts.send(line).await.is_ok()
            {}
        };
        tokio::select! {
            () = pass => {}
            () = parts.closed() => {}
        }
    });
    Ok(Reply::stream(body))
}

/// A body whose parts follow over time. It ends when the server stops.
pub(super) struct StreamBody {
    parts: mpsc::Receiver<Bytes>,
    /// See [`Stream`](super::reply::Stream).
    is_file: bool,
    stopped: Pin<Box<dyn Future<Output = ()> + Send>>,
}

/// The rest of a file is missing.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the answer is not complete")]
pub(super) struct Cut;

impl StreamBody {
    pub(super) fn new(
        parts: mpsc::Receiver<Bytes>,
        is_file: bool,
        mut stop: watch::Receiver<bool>,
    ) -> Self {
        let stopped = Box::pin(async move { until_stopped(&mut stop).await });
        Self { parts, is_file, stopped }
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = Cut;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        let cut = self.is_file.then_some(Err(Cut));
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
