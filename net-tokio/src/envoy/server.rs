//! Accepts connections on the gRPC ports.
//!
//! A sidecar in a Nomad job can reach no other port of the agent, so these ports also serve the
//! HTTP/1 endpoints that quorate's built-in proxy needs. The first bytes of a connection tell gRPC
//! and HTTP/1 apart.

use std::{
    io::{self, Cursor},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use hyper::Request;
use quorate_agent::handle::AgentHandle;
use quorate_base::{
    limit::{ConnectionLimit, Permit},
    task::Task,
    transport::Duplex,
};
use quorate_http::{Accepted, Acceptor, HttpStreams, READ_ONLY, lenient_http2};
use store::access::Caller;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    dataplane,
    grpc::{GrpcCall, PERMISSION_DENIED, StreamEnd, UNIMPLEMENTED},
    stream,
};

/// The path of the gRPC method for delta xDS, through which Envoy gets its configuration.
const METHOD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
/// The error for a call of a gRPC method that the agent does not have.
const OTHER_METHOD: &str = "quorate has only DeltaAggregatedResources of Envoy's API version 3; \
                            create the bootstrap file with 'quorate connect envoy -bootstrap'";
/// The first bytes of a connection with HTTP/2.
const HTTP2_PREFACE: [u8; 4] = *b"PRI ";
/// Maximum number of open connections on the gRPC ports. There is no limit per client IP address,
/// because the sidecars of a host often share an address.
const MAX_CONNECTIONS: usize = 4096;
/// Maximum number of streams on one connection. Envoy needs one.
const MAX_STREAMS: u32 = 4;
/// Maximum size of the headers of a stream.
const MAX_HEADER_BYTES: u32 = 64 << 10;
/// A connection is closed after this time if it has not finished its handshake, or has no gRPC
/// stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failed accept, for example because of too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Shortest time between two warnings about connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What all connections share.
struct GrpcServer {
    handle: AgentHandle,
    http: HttpStreams,
    limit: ConnectionLimit,
}

/// Serves these sockets until the tasks are dropped.
pub(crate) fn start(
    handle: &AgentHandle,
    listeners: Vec<Acceptor>,
    http: HttpStreams,
) -> Vec<Task> {
    // Derive the gRPC connection limit from the HTTP one, which already takes the process's file
    // descriptor limit into account.
    let most = http.max_connections().clamp(256, MAX_CONNECTIONS);
    let limit = ConnectionLimit::new(most).per_address(usize::MAX);
    let server = Arc::new(GrpcServer { handle: handle.clone(), http, limit });
    listeners.into_iter().map(|on| Task::start(listen(on, Arc::clone(&server)))).collect()
}

async fn listen(listener: Acceptor, server: Arc<GrpcServer>) {
    let mut connections = JoinSet::new();
    let mut warned = None::<Instant>;
    loop {
        let problem = tokio::select! {
            Some(ended) = connections.join_next() => match ended {
                Ok(Some(problem)) => problem,
                _ => continue,
            },
            accepted = listener.accept_with(&server.handle.late_ports) => match accepted {
                Ok((stream, from)) => match server.limit.admit_user(from, || stream.user()) {
                    Some(permit) => {
                        connections.spawn(serve(Arc::clone(&server), stream, from, permit));
                        continue;
                    }
                    None => format!("connection refused: {from} (too many are open)"),
                },
                Err(e) => {
                    sleep(ACCEPT_BACKOFF).await;
                    format!("cannot accept a connection: {e}")
                }
            },
        };
        if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            tracing::warn!(error = %problem, "grpc: {problem}");
            warned = Some(Instant::now());
        }
    }
}

/// Serves a connection. Returns a warning for the log, if the operator has to know how it ended.
async fn serve(
    server: Arc<GrpcServer>,
    accepted: Accepted,
    from: IpAddr,
    _permit: Permit,
) -> Option<String> {
    let (mut stream, ip, is_tls): (Box<dyn Duplex>, _, _) = match accepted {
        Accepted::Unix(stream) => (Box::new(stream), None, false),
        Accepted::Tcp(stream, None) => (Box::new(stream), Some(from), false),
        Accepted::Tcp(stream, Some(tls)) => match tls.accept(stream).await {
            Ok((stream, _)) => (stream, Some(from), true),
            // Do not warn: TCP health checks connect and close without sending anything.
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return None,
            Err(e) => {
                return Some(format!(
                    "TLS handshake failed: {from} ({e}; the proxy needs -grpc-ca-file, and with \
                     verify_incoming a certificate)"
                ));
            }
        },
    };
    let mut first = [0; HTTP2_PREFACE.len()];
    timeout(IDLE_TIMEOUT, stream.read_exact(&mut first)).await.ok()?.ok()?;
    if first.starts_with(&[0x16, 3]) {
        return Some(format!("TLS on a port without it: {from} (use ports.grpc_tls)"));
    }
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(Cursor::new(first).chain(reader), writer);
    if first != HTTP2_PREFACE {
        server.http.serve_proxy(stream, ip, is_tls).await;
    } else if let Err(e) = serve_http2(&server, stream, ip).await {
        tracing::debug!(error = %e, "grpc: connection failed: {e}");
    }
    None
}

async fn serve_http2(
    server: &Arc<GrpcServer>,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    ip: Option<IpAddr>,
) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    // Add 1, because `h2` also refuses headers that are exactly as large as its limit.
    builder.max_concurrent_streams(MAX_STREAMS).max_header_list_size(MAX_HEADER_BYTES + 1);
    let stream = lenient_http2(stream, MAX_HEADER_BYTES as usize, || true);
    let Ok(connection) = timeout(IDLE_TIMEOUT, builder.handshake(stream)).await else {
        return Ok(());
    };
    let mut connection = connection?;
    let mut calls = JoinSet::new();
    loop {
        tokio::select! {
            accepted = connection.accept() => {
                let Some((request, respond)) = accepted.transpose()? else { return Ok(()) };
                calls.spawn(answer(Arc::clone(server), ip, request, respond));
            }
            Some(_) = calls.join_next() => {}
            () = sleep(IDLE_TIMEOUT), if calls.is_empty() => return Ok(()),
        }
    }
}

async fn answer(
    server: Arc<GrpcServer>,
    ip: Option<IpAddr>,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
) {
    let (head, body) = request.into_parts();
    let token = head.headers.get("x-consul-token").map(|token| token.as_bytes());
    let caller = Caller::new(String::from_utf8_lossy(token.unwrap_or_default()).trim());
    let Ok(mut call) = GrpcCall::accept(body, respond) else { return };
    let end = match head.uri.path() {
        // The stream carries a service's private key, which a read-only client must not get.
        METHOD if !server.http.may_write(ip) => {
            Err(StreamEnd::Refused(PERMISSION_DENIED, READ_ONLY))
        }
        METHOD => stream::serve(&server.handle, caller, &mut call).await,
        dataplane::METHOD => dataplane::serve(&server.handle, &caller, &mut call).await,
        _ => Err(StreamEnd::Refused(UNIMPLEMENTED, OTHER_METHOD)),
    };
    call.finish(&end.err().unwrap_or(StreamEnd::Closed));
}

#[cfg(test)]
mod tests {
    use h2::Reason;
    use tokio::io::duplex;

    use super::*;
    use quorate_agent::servers::access::AccessConfig;
    use quorate_catalog::testing::{info, view};
    use quorate_http::{HttpConfig, HttpServer};

    /// Opens one HTTP/2 stream for each header size in `sizes`, before the client has received the
    /// server's SETTINGS. Returns each stream's HTTP status, or the reason for its reset.
    async fn open(sizes: &[usize]) -> Vec<Result<u16, Option<Reason>>> {
        let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
        let http = HttpServer::start(handle.clone(), Vec::new(), HttpConfig::default());
        let server =
            Arc::new(GrpcServer { handle, http: http.streams(), limit: ConnectionLimit::new(1) });
        let (own, other) = duplex(1 << 20);
        let (mut client, connection) = h2::client::handshake(own).await.unwrap();
        let fields =
            [":method", "POST", ":scheme", "http", ":authority", "a", ":path", METHOD, "x"];
        // HTTP/2 counts 32 bytes of overhead for each of the five header fields.
        let least = fields.concat().len() + 5 * 32;
        let streams = Vec::from_iter(sizes.iter().map(|bytes| {
            let request =
                Request::post(format!("http://a{METHOD}")).header("x", "0".repeat(bytes - least));
            client.send_request(request.body(()).unwrap(), false).unwrap()
        }));
        let _client = Task::start(async { drop(connection.await) });
        let _server = Task::start(async move { drop(serve_http2(&server, other, None).await) });
        let mut statuses = Vec::new();
        let mut bodies = Vec::new();
        for (response, body) in streams {
            statuses
                .push(response.await.map(|head| head.status().as_u16()).map_err(|e| e.reason()));
            bodies.push(body);
        }
        statuses
    }

    #[tokio::test]
    async fn a_connection_has_up_to_4_streams() {
        let refused = Err(Some(Reason::REFUSED_STREAM));
        assert_eq!(open(&[1000; 5]).await, [Ok(200), Ok(200), Ok(200), Ok(200), refused]);
    }

    #[tokio::test]
    async fn the_headers_of_a_stream_have_up_to_64_kib() {
        assert_eq!(open(&[64 << 10]).await, [Ok(200)]);
        assert_eq!(open(&[(64 << 10) + 1]).await, [Ok(431)]);
    }
}
