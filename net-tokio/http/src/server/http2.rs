//! HTTP/2, which clients of the HTTPS port can choose in the TLS handshake.
//!
//! With HTTP/1, the limits and timeouts of a connection also bound its one request. An HTTP/2
//! connection has many requests, so each request counts against a limit of open requests until its
//! reply is sent.

use std::{
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use http_body_util::Full;
use hyper::{
    Method, Request, Response, Uri,
    body::{Body, Bytes, Frame, Incoming, SizeHint},
    header::HOST,
    http::request::Parts,
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_base::{
    counters::count,
    limit::{Holder, Permit},
    task::Task,
    transport::Duplex,
};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{MIN_HEAD_BYTES, ReplyBody, respond, response};
use crate::{
    api::Api,
    error::ApiError,
    lenient_http2::lenient_http2,
    readers::ENDS,
    upload::{Origin, Peer},
};

/// Maximum number of open requests on one connection, as in Consul. Clients open another connection
/// for more.
const MAX_STREAMS: u32 = 250;
/// How many requests a client may cancel before the server has begun them, as when they time out
/// while the agent is paused. More close the connection, because they take memory until then.
const MAX_CANCELLED_STREAMS: usize = 4 * MAX_STREAMS as usize;
/// hyper gets a reply in parts of this size, because it would buffer a larger one as a whole.
const PART_BYTES: usize = 64 << 10;
/// The flow-control window of one request. It is a quarter of the connection's window, so that one
/// request whose body is not being read (because the server's memory budget is used up) does not
/// block the others.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// What the requests of one connection share.
struct Connection {
    api: Arc<Api>,
    from: IpAddr,
    ends: Option<(SocketAddr, SocketAddr)>,
    open_requests: watch::Sender<usize>,
    /// Notified if the client has stopped reading a reply.
    stalled: Notify,
}

/// Serves a connection until it is closed, idle or stalled, or until the server stops.
pub(super) async fn serve(
    stream: Box<dyn Duplex>,
    from: IpAddr,
    ends: Option<(SocketAddr, SocketAddr)>,
    api: Arc<Api>,
) {
    let open_requests = watch::Sender::new(0);
    let shared = Arc::new(Connection { api, from, ends, open_requests, stalled: Notify::new() });
    let api = &shared.api;
    let head_bytes = api.config.head_bytes.max(MIN_HEAD_BYTES);
    let service = service_fn(|request| ENDS.scope(ends, answer(Arc::clone(&shared), request)));
    let memory = api.memory.clone();
    let mut buffers = None;
    let may_grow = move || buffers.get_or_insert_with(|| memory.reserve(4 * head_bytes)).is_ok();
    let mut connection = pin!(
        http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(MAX_STREAMS)
            .max_pending_accept_reset_streams(MAX_CANCELLED_STREAMS)
            .max_header_list_size(u32::try_from(head_bytes).unwrap_or(u32::MAX))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .max_send_buf_size(PART_BYTES)
            .serve_connection(TokioIo::new(lenient_http2(stream, head_bytes, may_grow)), service)
    );
    tokio::select! {
        result = connection.as_mut() => {
            if let Err(e) = result {
                count(&api.counters.http_connections_broken);
                tracing::debug!(error = %e, "https: connection failed: {e}");
            }
            return;
        }
        () = shared.stalled.notified() => return count(&api.counters.http_connections_broken),
        () = shared.until_idle(api.config.head_timeout) => {}
        () = api.until_closing() => {}
    }
    connection.as_mut().graceful_shutdown();
    // Serve requests that were sent before our GOAWAY arrived. Stop when the connection is idle,
    // because the client may never acknowledge the shutdown.
    tokio::select! {
        _ = connection => {}
        () = shared.stalled.notified() => {}
        () = shared.until_idle(api.config.shutdown_grace) => {}
    }
}

impl Connection {
    /// Returns once no request has been open for this long.
    async fn until_idle(&self, time: Duration) {
        let mut open_requests = self.open_requests.subscribe();
        loop {
            let is_unchanged = timeout(time, open_requests.changed()).await.is_err();
            if is_unchanged && *open_requests.borrow() == 0 {
                return;
            }
        }
    }

    fn local_user(&self) -> Option<u32> {
        let (from, to) = self.ends?;
        match Holder::of(from, to) {
            Holder::User(user) => Some(user),
            Holder::Address(_) => None,
        }
    }
}

/// A guard that counts a request as open until the guard is dropped.
struct OpenRequest {
    connection: Arc<Connection>,
    /// This request's slot in the limit of open HTTP/2 requests. With `None`, the request is
    /// refused.
    permit: Option<Permit>,
}

impl OpenRequest {
    fn new(connection: Arc<Connection>) -> Self {
        connection.open_requests.send_modify(|open| *open += 1);
        let limit = &connection.api.http2_requests;
        let permit = limit.admit_user(connection.from, || connection.local_user());
        Self { connection, permit }
    }

    /// Starts a timer that closes the connection after the write timeout. Dropping the returned
    /// task cancels the timer.
    fn write_timer(&self) -> Task {
        let connection = Arc::clone(&self.connection);
        Task::start(async move {
            sleep(connection.api.config.write_timeout).await;
            connection.stalled.notify_one();
        })
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.connection.open_requests.send_modify(|open| *open -= 1);
    }
}

async fn answer(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<CountedBody>, Infallible> {
    let (mut head, body) = request.into_parts();
    move_authority_to_host(&mut head);
    let from = Peer::Client(Origin { ip: Some(connection.from), is_tls: true });
    let request = Arc::new(OpenRequest::new(connection));
    let api = &request.connection.api;
    let admitted = match request.permit {
        Some(_) => api.memory.reserve(size_of_head(&head)),
        None => Err(ApiError::Connections),
    };
    let mut response = match admitted {
        Ok(_memory) => respond(api, from, &head, body).await,
        Err(e) => response(api, api.counted(e.into())),
    };
    // A reply to HEAD must have no body, and hyper removes the body only with HTTP/1.
    if head.method == Method::HEAD {
        *response.body_mut() = ReplyBody::Left(Full::default());
    }
    let write_timer = Some(request.write_timer());
    Ok(response.map(|body| CountedBody { body, unsent: Bytes::new(), write_timer, request }))
}

/// Converts a head to the HTTP/1 form that handlers expect: a URI with only path and query, and the
/// header `Host`.
fn move_authority_to_host(head: &mut Parts) {
    if let Some(Ok(host)) = head.uri.authority().map(|authority| authority.as_str().parse()) {
        head.headers.insert(HOST, host);
    }
    head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
}

fn size_of_head(head: &Parts) -> usize {
    // HTTP/2 defines the size of a header field as its name and value plus 32 bytes of overhead.
    let fields = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
    fields.sum::<usize>() + head.uri.path_and_query().map_or(0, |target| target.as_str().len())
}

/// A response body that keeps its request's slot in the limit of open requests until the whole body
/// is sent.
struct CountedBody {
    body: ReplyBody,
    unsent: Bytes,
    /// The write timeout, which runs while hyper waits for the client.
    write_timer: Option<Task>,
    request: Arc<OpenRequest>,
}

/// A chunk of a response body. hyper drops the body once it has the last chunk, and buffers that
/// chunk until the client's flow-control window opens. Each chunk therefore holds the request's
/// slot in the limit of open requests, and has its own write timeout.
struct Part {
    bytes: Bytes,
    _request: Arc<OpenRequest>,
    _write_timer: Task,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = <ReplyBody as Body>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.write_timer = None;
        if self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.unsent = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        self.write_timer = Some(self.request.write_timer());
        let length = self.unsent.len().min(PART_BYTES);
        let part = Part {
            bytes: self.unsent.split_to(length),
            _request: Arc::clone(&self.request),
            _write_timer: self.request.write_timer(),
        };
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_owner(part)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        match self.body.size_hint().exact() {
            Some(bytes) => SizeHint::with_exact(bytes + self.unsent.len() as u64),
            None => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use h2::{
        Reason,
        client::{Builder, ResponseFuture, SendRequest},
    };
    use quorate_agent::{handle::AgentHandle, servers::access::AccessConfig};
    use tokio::{io::duplex, task::JoinHandle, time::Instant};

    use super::*;
    use crate::{config::HttpConfig, tests};

    struct Rig {
        api: Arc<Api>,
        client: SendRequest<Bytes>,
        server: JoinHandle<()>,
        stop: watch::Sender<bool>,
    }

    impl Rig {
        /// Connects a client whose flow-control window is `window` bytes for each reply.
        async fn new(config: HttpConfig, window: u32) -> Self {
            let (handle, parts) =
                AgentHandle::new(tests::info(), tests::view(20), AccessConfig::default());
            tests::driver(parts.requests);
            let (stop, stopped) = watch::channel(false);
            let api = Arc::new(Api::new(handle, config, stopped));
            let (own, other) = duplex(1 << 16);
            let from = [192, 0, 2, 1].into();
            let server = tokio::spawn(serve(Box::new(other), from, None, Arc::clone(&api)));
            let handshake = Builder::new().initial_window_size(window).handshake(own);
            let (client, connection) = handshake.await.unwrap();
            tokio::spawn(connection);
            Self { api, client, server, stop }
        }

        async fn send(&mut self, request: hyper::http::request::Builder) -> ResponseFuture {
            let sent = self.client.send_request(request.body(()).unwrap(), true).unwrap();
            sleep(Duration::from_millis(1)).await;
            sent.0
        }

        async fn get(&mut self, path: &str) -> ResponseFuture {
            self.send(Request::get(format!("https://a{path}"))).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn open_requests_count_until_they_are_answered_or_cancelled() {
        let mut rig = Rig::new(HttpConfig { max_connections: 2, ..Default::default() }, 9999).await;
        let first = rig.get("/v1/catalog/nodes").await.await.unwrap();
        let index = first.headers()["x-consul-index"].to_str().unwrap();
        let blocking = format!("/v1/catalog/nodes?index={index}");
        let cancelled = rig.get(&blocking).await;
        let waiting = rig.get(&blocking).await;
        assert_eq!(rig.get("/").await.await.unwrap().status(), 429);
        drop(cancelled);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(rig.get("/").await.await.unwrap().status(), 200);
        rig.stop.send(true).unwrap();
        assert_eq!(waiting.await.unwrap().status(), 500);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_are_cancelled_during_a_pause_end_no_other_request() {
        let (handle, _parts) =
            AgentHandle::new(tests::info(), tests::view(20), AccessConfig::default());
        let (_stop, stopped) = watch::channel(false);
        let api = Arc::new(Api::new(handle, HttpConfig::default(), stopped));
        let (own, other) = duplex(1 << 20);
        let (mut client, connection) = Builder::new().handshake::<_, Bytes>(own).await.unwrap();
        tokio::spawn(connection);
        let mut get = || {
            let request = Request::get("https://a/").body(()).unwrap();
            client.send_request(request, true).unwrap()
        };
        let (kept, _) = get();
        for _ in 0..2 * MAX_STREAMS {
            let (_reply, mut request) = get();
            sleep(Duration::from_millis(1)).await;
            request.send_reset(Reason::CANCEL);
            sleep(Duration::from_millis(1)).await;
        }
        tokio::spawn(serve(Box::new(other), [192, 0, 2, 1].into(), None, api));
        assert_eq!(kept.await.unwrap().status(), 200);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_ends_if_it_is_idle_or_its_client_does_not_read() {
        for (window, seconds) in [(9999, 100), (0, 10), (1, 10)] {
            let config = HttpConfig {
                head_timeout: Duration::from_secs(100),
                write_timeout: Duration::from_secs(10),
                ..HttpConfig::default()
            };
            let mut rig = Rig::new(config, window).await;
            let _reply = rig.get("/").await.await.unwrap();
            let start = Instant::now() - Duration::from_millis(100);
            rig.server.await.unwrap();
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_counts_only_if_its_client_has_ended_it() {
        for has_length in [false, true] {
            for (sent, ending) in [("", "reset"), ("ha", "reset"), ("half", "reset")]
                .into_iter()
                .chain([("half", "data"), ("half", "trailers")])
            {
                let mut rig = Rig::new(HttpConfig::default(), 9999).await;
                let mut request = Request::put("https://a/v1/agent/check/pass/x");
                if has_length {
                    request = request.header("content-length", 4);
                }
                let request = request.body(()).unwrap();
                let (_reply, mut body) = rig.client.send_request(request, false).unwrap();
                body.send_data(sent.into(), false).unwrap();
                sleep(Duration::from_millis(1)).await;
                match ending {
                    "reset" => body.send_reset(Reason::NO_ERROR),
                    "data" => body.send_data(Bytes::new(), true).unwrap(),
                    _ => body.send_trailers(hyper::HeaderMap::new()).unwrap(),
                }
                sleep(Duration::from_millis(1)).await;
                let refused = rig.api.counters.http_bodies_refused.load(Relaxed);
                assert_eq!(refused, u64::from(ending == "reset"), "{has_length} {sent} {ending}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn handlers_see_the_authority_and_the_headers() {
        let mut rig = Rig::new(HttpConfig::default(), 9999).await;
        for (origin, is_refused) in [("https://a", false), ("https://b", true)] {
            let write = Request::put("https://a/v1/agent/check/pass/x").header("origin", origin);
            assert_eq!(rig.send(write).await.await.unwrap().status() == 403, is_refused);
        }
        for (accepted, is_json) in [
            ("application/json, text/plain, */*", true),
            ("application/openmetrics-text;version=1.0.0", false),
            ("text/plain; version=0.0.4", false),
        ] {
            let read = Request::get("https://a/v1/agent/metrics").header("accept", accepted);
            let reply = rig.send(read).await.await.unwrap();
            assert_eq!(reply.headers()["content-type"] == "application/json", is_json);
        }
        let head = rig.send(Request::head("https://a/")).await.await.unwrap();
        assert!(head.body().is_end_stream());
    }
}
