//! Request bodies: read as a whole within limits, or streamed for a snapshot.

use std::{net::IpAddr, sync::Mutex, time::Duration};

use http_body_util::BodyExt;
use hyper::{
    Version,
    body::{Body, Bytes, Incoming},
};
use quorate_host::sync::Lock as _;
use tokio::time::{Instant, timeout_at};

use crate::error::ApiError;

/// Time for reading and discarding a body that is too large. Many clients read the reply only after
/// they have sent the whole body.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes that are read and discarded from a request body that is too large.
const MAX_DRAIN_BYTES: usize = 32 << 20;
/// How much is allocated for a body that its client has only announced.
const PREALLOCATED_BYTES: usize = 512 << 10;
/// Maximum size of a snapshot that is forwarded to or from an agent of version 0.3.0. That version
/// cannot stream snapshots, so they are buffered in memory.
pub(super) const MAX_BUFFERED_SNAPSHOT_BYTES: usize = 1 << 30;

/// Where an HTTP client connects from, and whether it uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The client's IP address, or `None` on a Unix socket.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) is_tls: bool,
}

/// Who sends a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    Client(Origin),
    /// A client on the agent's gRPC port, which serves only the HTTP routes for mesh proxies.
    Proxy(Origin),
    /// Another agent, which passes on a request for a snapshot.
    Agent {
        /// Whether the forwarding agent is in this datacenter.
        is_near: bool,
    },
}

/// The body of a request for a snapshot.
#[derive(Debug)]
pub(crate) struct Upload {
    body: Mutex<Option<Incoming>>,
    pub(super) from: Peer,
    /// How long the sender may pause before the upload times out.
    pub(super) pause: Duration,
}

impl Upload {
    pub(super) const fn new(body: Incoming, from: Peer, pause: Duration) -> Self {
        Self { body: Mutex::new(Some(body)), from, pause }
    }

    /// Takes the body. Later calls return `None`.
    pub(super) fn take(&self) -> Option<Incoming> {
        self.body.locked().take()
    }

    /// Reads and discards the body, unless a handler has taken it.
    pub(super) async fn discard(&self) {
        let Some(mut body) = self.take() else { return };
        while let Some(Ok(_)) = body.frame().await {}
    }
}

/// Like [`collect`], but also fails if the client has abandoned the request.
///
/// Some HTTP/2 clients abandon a request by resetting its stream with the code `NO_ERROR`. hyper
/// reports that as the end of the body, so a KV key would get the part that has arrived.
pub(super) async fn collect_request(
    version: Version,
    mut body: Incoming,
    limit_bytes: usize,
    pause: Duration,
) -> Result<Vec<u8>, ApiError> {
    let bytes = collect(&mut body, limit_bytes, pause).await?;
    if version == Version::HTTP_2 && !body.is_end_stream() {
        return Err(ApiError::BodyBroken);
    }
    Ok(bytes)
}

/// Reads a whole body. Fails if it exceeds `limit_bytes`, or if no data arrives for `pause`.
pub(super) async fn collect(
    mut body: impl Body<Data = Bytes> + Unpin,
    limit_bytes: usize,
    pause: Duration,
) -> Result<Vec<u8>, ApiError> {
    if body.is_end_stream() {
        return Ok(Vec::new());
    }
    let too_large = ApiError::BodyTooLarge(limit_bytes);
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > limit_bytes.max(MAX_DRAIN_BYTES) {
        return Err(too_large);
    }
    let mut deadline = Instant::now() + pause;
    let mut bytes = 0usize;
    let mut kept = Vec::with_capacity(announced.min(PREALLOCATED_BYTES));
    loop {
        let frame = match timeout_at(deadline, body.frame()).await {
            Err(_) | Ok(None) if bytes > limit_bytes => return Err(too_large),
            Err(_) => return Err(ApiError::BodyTimeout),
            Ok(None) => return Ok(kept),
            Ok(Some(frame)) => frame.map_err(|_| ApiError::BodyBroken)?,
        };
        let before = bytes;
        let data = frame.into_data().unwrap_or_default();
        bytes = bytes.saturating_add(data.len());
        if bytes > limit_bytes.max(MAX_DRAIN_BYTES) {
            return Err(too_large);
        }
        if bytes <= limit_bytes {
            kept.extend_from_slice(&data);
            deadline = Instant::now() + pause;
        } else if before <= limit_bytes {
            kept = Vec::new();
            deadline = Instant::now() + DRAIN_TIMEOUT;
        }
    }
}
