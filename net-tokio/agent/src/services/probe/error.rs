//! Why a health check is critical.

use std::{io, time::Duration};

use hyper::{StatusCode, http::uri::InvalidUri};
use quorate_base::{
    connect::{DialError, TimedOut},
    request::{HandshakeError, SendError},
};

/// Why a health check is critical. The message becomes its output.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("a check of the type {0} does not run")]
    NotRunnable(&'static str),
    #[error("cannot query the service {0}: {1}")]
    OsService(String, io::Error),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Tls(#[from] HandshakeError),
    #[error(transparent)]
    Timeout(#[from] TimedOut),
    #[error("dial udp {target}: {cause}")]
    Udp { target: String, cause: String },
    #[error("invalid address {0}")]
    ListenAddress(String),
    #[error(transparent)]
    SocketTable(io::Error),
    #[error("No program listens on {0}")]
    NotListening(String),
    #[error("this is not an HTTP check")]
    NotHttpCheck,
    #[error("{method} \"{url}\": {cause}")]
    Http { method: String, url: String, cause: SendError },
    #[error("{method} \"{url}\": {status}, but the answer is not complete: {why} ({got} bytes)")]
    HttpBody { method: String, url: String, status: StatusCode, why: String, got: usize },
    #[error("HTTP2 ping failed")]
    PingUnavailable,
    #[error("HTTP2 ping failed: {0}")]
    Ping(String),
    #[error("invalid address {0}: {1}")]
    GrpcAddress(String, InvalidUri),
    #[error("the name of the gRPC service is longer than 127 bytes")]
    GrpcServiceName,
    #[error(transparent)]
    GrpcRequest(hyper::http::Error),
    #[error("{0}")]
    GrpcTransport(String),
    #[error("the answer is not gRPC: {0}")]
    NotGrpc(StatusCode),
    #[error("{0}")]
    GrpcRefused(String),
    #[error("gRPC application didn't report service healthy: status {0} ({1})")]
    GrpcUnhealthy(u8, &'static str),
    #[error("args is empty")]
    NoArgs,
    #[error("cannot run '{program}': {cause}")]
    ScriptStart { program: String, cause: String },
    #[error(
        "Timed out ({time:?}) running check{}{output}",
        if output.is_empty() { "" } else { "\n\n" }
    )]
    ScriptTimeout { time: Duration, output: String },
    #[error("'{0}' is lost: {1}")]
    ScriptLost(String, io::Error),
}
