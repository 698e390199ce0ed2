//! Checks that speak HTTP/2: those of the gRPC health service, and pings.

use h2::{Ping, client};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Request, Uri,
    body::Bytes,
    header::{CONTENT_TYPE, TE},
};
use quorate_base::{connect::is_closed, request::exchange, task::Task};
use quorate_catalog::{record::CheckStatus, services::definition::Tls};

use super::{
    ProbeContext, ProbeError, ProbeResult,
    connect::{open, words},
};

/// The path of the gRPC health service.
const HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";
/// Maximum size of a response of the health service. A normal response has seven bytes.
const MAX_ANSWER_BYTES: usize = 64 << 10;
/// The names of gRPC's error codes.
const CODES: [&str; 17] = [
    "ok",
    "cancelled",
    "unknown",
    "invalid argument",
    "deadline exceeded",
    "not found",
    "already exists",
    "permission denied",
    "resource exhausted",
    "failed precondition",
    "aborted",
    "out of range",
    "unimplemented",
    "internal",
    "unavailable",
    "data loss",
    "unauthenticated",
];
/// The names of statuses in answers of the health service.
const STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

/// Runs an H2PING check: sends an HTTP/2 ping to `host:port`, and waits for the reply.
pub(super) async fn ping(
    target: &str,
    tls: Option<&Tls>,
    context: ProbeContext<'_>,
) -> ProbeResult {
    let stream = open(target, tls, &["h2"], context).await?;
    let failed = |e: h2::Error| ProbeError::Ping(reason(&e));
    let started = context.limit.wait("no HTTP/2 connection", client::handshake(stream)).await?;
    // Keep `_requests` alive, because dropping it would close the connection.
    let (_requests, mut connection) = started.map_err(failed)?;
    let mut pings = connection.ping_pong().ok_or(ProbeError::PingUnavailable)?;
    let _connection = Task::start(async { drop(connection.await) });
    let answered =
        context.limit.wait("HTTP2 ping failed: no answer", pings.ping(Ping::opaque())).await?;
    answered.map_err(failed)?;
    Ok((CheckStatus::Passing, "HTTP2 ping was successful".into()))
}

/// Asks the health service at `host:port` or `host:port/service`.
pub(super) async fn health(
    target: &str,
    tls: Option<&Tls>,
    context: ProbeContext<'_>,
) -> ProbeResult {
    let (address, service) = target.split_once('/').unwrap_or((target, ""));
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{address}{HEALTH_PATH}");
    let url: Uri = url.parse().map_err(|e| ProbeError::GrpcAddress(address.into(), e))?;
    let request = Request::post(url)
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .body(Full::<Bytes>::from(health_request(service)?))
        .map_err(ProbeError::GrpcRequest)?;
    let stream = open(address, tls, &["h2"], context).await?;
    let answer = async {
        let (answer, _connection) = exchange(stream, true, request).await?;
        let (head, body) = answer.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await?;
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>((head, body))
    };
    let answer = context.limit.wait("no answer", answer).await?;
    let (head, body) = answer.map_err(|e| ProbeError::GrpcTransport(reason(&*e)))?;
    // A gRPC error without a body has its status in the headers instead of the trailers.
    let trailer = |name| body.trailers().and_then(|t| t.get(name)).or(head.headers.get(name));
    let text = |name| trailer(name).and_then(|v| v.to_str().ok()).unwrap_or_default();
    match text("grpc-status") {
        "0" => {}
        "" => return Err(ProbeError::NotGrpc(head.status)),
        code => return Err(ProbeError::GrpcRefused(refusal(service, code, text("grpc-message")))),
    }
    match health_status(&body.to_bytes()) {
        1 => Ok((CheckStatus::Passing, format!("gRPC check {target}: success"))),
        status => {
            let name = STATUSES.get(usize::from(status)).unwrap_or(&"not known");
            Err(ProbeError::GrpcUnhealthy(status, name))
        }
    }
}

/// Explains a gRPC error status from the health service, for the check's output.
fn refusal(service: &str, code: &str, message: &str) -> String {
    let name = code.parse().ok().and_then(|code: usize| CODES.get(code)).unwrap_or(&"not known");
    let error = format!("gRPC error {code}: {name}");
    match (code, message) {
        ("5", _) => format!("the service {service:?} is unknown there ({error})"),
        ("12", _) => format!("the server has no gRPC health service ({error})"),
        (_, "") => error,
        (_, message) => format!("{error}: {message}"),
    }
}

/// Explains an HTTP/2 transport error for the check's output.
fn reason(e: &(dyn std::error::Error + 'static)) -> String {
    for e in std::iter::successors(Some(e), |&e| e.source()) {
        let inner = e.downcast_ref::<h2::Error>();
        if is_closed(e) || inner.and_then(h2::Error::get_io).is_some_and(|e| is_closed(e)) {
            return "the server closed the connection; it may expect TLS, or not speak HTTP/2"
                .into();
        }
        // These errors mean that one side could not parse the other's bytes as HTTP/2.
        if inner.is_some_and(|e| e.is_library() || e.is_go_away()) {
            return format!("the server does not speak HTTP/2 on this port ({e})");
        }
    }
    words(e)
}

/// Encodes a gRPC frame with a `HealthCheckRequest`, whose only field is the service name.
fn health_request(service: &str) -> Result<Vec<u8>, ProbeError> {
    // Accept only names under 128 bytes, whose length fits into a one-byte protobuf varint.
    let length = u8::try_from(service.len()).ok().filter(|n| *n < 128);
    let length = length.ok_or(ProbeError::GrpcServiceName)?;
    if service.is_empty() {
        return Ok(vec![0; 5]);
    }
    let head = [0, 0, 0, 0, length + 2, 0x0a, length];
    Ok([&head, service.as_bytes()].concat())
}

/// Reads the status from a gRPC frame with a `HealthCheckResponse`. 1 means serving.
fn health_status(frame: &[u8]) -> u8 {
    match frame {
        [_, _, _, _, _, 0x08, status, ..] => *status,
        _ => 0,
    }
}
