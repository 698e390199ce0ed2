//! A small HTTP client for one request at a time, based on hyper.
//!
//! Invariant: every request has a timeout, and answers are limited to [`MAX_BODY_BYTES`].

use std::{
    error::Error as _,
    io::{self, Read},
    net::SocketAddr,
    ops::ControlFlow,
    path::PathBuf,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use http_body_util::{BodyExt, Either, Full, LengthLimitError, Limited};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Body, Bytes, Frame, Incoming, SizeHint},
    client::conn::http1,
    header::HeaderMap,
};
use hyper_util::rt::TokioIo;
use net_tokio::{
    base::{
        connect::{self, ConnectError},
        transport::Duplex,
    },
    certificates::tls::{Certificates, has_unknown_ca, is_self_signed},
    http::HttpStreams,
    proxy::PortOwners,
};
use quorate_host::net::{TcpStream, unix};
use tokio::{
    io::duplex,
    time::{Instant, timeout},
};
use tokio_rustls::rustls::{self, AlertDescription, CertificateError};

use super::addr::Endpoint;
use crate::{
    config::layout::{listening::LocalApi, read_own},
    text::printable,
};

/// Largest accepted answer. Snapshots are not limited.
const MAX_BODY_BYTES: usize = 1 << 30;
/// Buffer size of the pipe to an agent in the same process, and of the chunks of an upload.
const PIPE_BYTES: usize = 64 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    /// The request did not reach the agent, or the answer did not come back.
    #[error("{verb} \"{url}\": {cause}")]
    Transport {
        /// `Get`, `Put`, `Post` or `Delete`.
        verb: String,
        url: String,
        cause: TransportError,
    },
    /// The agent answered with a status other than 200.
    #[error("Unexpected response code: {code} ({})", printable(body, &[]))]
    Status {
        code: u16,
        /// The body of the answer: an error message.
        body: String,
    },
    /// The answer is not the expected JSON.
    #[error("unexpected answer: {0}; check that -http-addr is the address of an agent")]
    Body(#[from] serde_json::Error),
}

/// Why a request has no answer, in Go's words, as Consul's client prints it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransportError {
    #[error("dial tcp: lookup {0}: no such host")]
    NoHost(String),
    #[error("dial tcp {0}: i/o timeout")]
    DialTimeout(SocketAddr),
    #[error(
        "dial tcp {}: connect: {}; is an agent running there? -http-addr names another one",
        .0, reason(.1)
    )]
    Refused(SocketAddr, io::Error),
    #[error("dial tcp {}: connect: {}", .0, reason(.1))]
    Dial(SocketAddr, io::Error),
    #[error("dial unix {}: connect: {}", .0.display(), reason(.1))]
    Socket(PathBuf, io::Error),
    #[error("{}", reason(.0))]
    Io(#[from] io::Error),
    #[error("{}", tls_reason(.0))]
    Tls(io::Error),
    #[error("{}", connection_error(.0))]
    Connection(#[from] hyper::Error),
    #[error("no answer within {} seconds", .0.as_secs())]
    Timeout(Duration),
    #[error("the answer has more than {0} bytes")]
    TooLarge(usize),
    #[error(transparent)]
    Other(Box<dyn std::error::Error + Send + Sync>),
}

/// Where requests go.
#[derive(Clone, Debug)]
enum AgentRoute {
    Endpoint(Endpoint),
    /// The agent of this process, without a socket.
    Own(Arc<HttpStreams>),
}

impl AgentRoute {
    /// The host in URLs and headers.
    fn authority(&self) -> String {
        match self {
            Self::Endpoint(endpoint) => endpoint.authority(),
            Self::Own(_) => "localhost".into(),
        }
    }
}

/// Sends requests to one agent.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    route: AgentRoute,
    /// Whether the address that the host's agent publishes takes the place of `route`.
    follows_agent: bool,
    /// Sent with each request, with names in lower case.
    headers: Vec<(&'static str, String)>,
    /// The file of this host that the ACL token is from, if it is from one.
    token_file: Option<PathBuf>,
    /// For HTTPS: the certificates to trust, and the name to verify in the agent's certificate if
    /// it differs from the host name in the address.
    tls: Option<(Arc<Certificates>, Option<String>)>,
    /// Set in long-running processes. Remembers which Unix user first listened on the agent's port,
    /// so that the ACL token is not sent to another user who takes the port while the agent is
    /// down.
    port_owners: Option<Arc<PortOwners>>,
    /// Whether ACLs have filtered an answer to this client, or to one of its clones.
    is_filtered: Arc<AtomicBool>,
}

impl Client {
    /// Creates a client that sends these headers with each request.
    pub(crate) fn new(endpoint: Endpoint, headers: Vec<(&'static str, String)>) -> Self {
        Self::over(AgentRoute::Endpoint(endpoint), headers)
    }

    fn over(route: AgentRoute, headers: Vec<(&'static str, String)>) -> Self {
        Self {
            route,
            follows_agent: false,
            headers,
            token_file: None,
            tls: None,
            port_owners: None,
            is_filtered: Arc::default(),
        }
    }

    /// Makes the client look up the address of the host's agent for each request, so that a
    /// long-running process follows an agent that restarts with other settings.
    pub(super) fn following_agent(self) -> Self {
        Self { follows_agent: true, ..self }
    }

    /// Where the next request goes.
    fn route(&self) -> AgentRoute {
        if self.follows_agent
            && let Some(api) = LocalApi::published()
        {
            return AgentRoute::Endpoint(api.into());
        }
        self.route.clone()
    }

    /// Makes the client use HTTPS. `name` is verified in the agent's certificate, instead of the
    /// host name in the address.
    pub(crate) fn with_tls(self, certificates: Arc<Certificates>, name: Option<String>) -> Self {
        Self { tls: Some((certificates, name)), ..self }
    }

    /// Makes the client check which local user listens on the agent's port, so that its ACL token
    /// does not go to an impostor who has taken the port while the agent is down.
    pub(crate) fn with_port_owners(self, owners: Arc<PortOwners>) -> Self {
        Self { port_owners: Some(owners), ..self }
    }

    /// Replaces the client's ACL token.
    pub(crate) fn with_token(mut self, token: &str) -> Self {
        self.headers.retain(|(name, _)| *name != "x-consul-token");
        self.headers.push(("x-consul-token", token.to_owned()));
        self
    }

    /// Names the file that [`Client::with_current_token`] reads.
    pub(crate) fn with_token_file(self, token_file: Option<PathBuf>) -> Self {
        Self { token_file, ..self }
    }

    /// A copy with the ACL token that the host's file has now, because a rekeying replaces it. If
    /// the file cannot be read, the copy has the token of this client.
    pub(crate) fn with_current_token(&self) -> Self {
        match self.token_file.as_deref().map(read_own) {
            Some(Ok(token)) => self.clone().with_token(&token),
            _ => self.clone(),
        }
    }

    /// Adds a header to each request.
    pub(super) fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    /// The ACL token that the client sends, or an empty string.
    pub(crate) fn token(&self) -> &str {
        let found = self.headers.iter().find(|(name, _)| *name == "x-consul-token");
        found.map_or("", |(_, token)| token)
    }

    /// Creates a client for the agent of this process.
    pub(crate) fn own(server: Arc<HttpStreams>, headers: Vec<(&'static str, String)>) -> Self {
        Self::over(AgentRoute::Own(server), headers)
    }

    /// Whether ACLs have filtered an answer so far.
    pub(super) fn is_filtered(&self) -> bool {
        self.is_filtered.load(Ordering::Relaxed)
    }

    /// Returns [`Client::is_filtered`], and resets it.
    pub(super) fn take_filtered(&self) -> bool {
        self.is_filtered.swap(false, Ordering::Relaxed)
    }

    /// Sends a request without a body. Returns the body of the answer.
    ///
    /// # Errors
    /// [`HttpError`]: no answer within `limit`, a status other than 200, or an answer that is too
    /// large.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        limit: Duration,
    ) -> Result<Bytes, HttpError> {
        self.exchange(method, path, Bytes::new(), limit).await.map(|(_, body)| body)
    }

    /// Sends a GET request. Returns the headers and the body of the answer.
    pub(crate) async fn read(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<(HeaderMap, Bytes), HttpError> {
        self.exchange(Method::GET, path, Bytes::new(), limit).await
    }

    /// Sends a request, and calls `each` with every part of the answer as it arrives. Returns
    /// when the answer is complete, or when `each` breaks. `pause`: the longest time between two
    /// parts.
    pub(crate) async fn follow(
        &self,
        method: &Method,
        path: &str,
        pause: Duration,
        mut each: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, HttpError> {
        self.follow_with_headers(method, path, pause, |_, part| each(part)).await
    }

    /// Like [`Client::follow`], but `each` also gets the headers of the answer.
    pub(crate) async fn follow_with_headers(
        &self,
        method: &Method,
        path: &str,
        pause: Duration,
        mut each: impl FnMut(&HeaderMap, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, HttpError> {
        let failed = |cause| self.transport_error(method, path, cause);
        let silent = || failed(TransportError::Timeout(pause));
        let answer = timeout(pause, self.open(method, path, whole(Bytes::new())));
        let answer = answer.await.map_err(|_| silent())?.map_err(failed)?;
        if answer.status() != StatusCode::OK {
            return Err(status_error(answer.status(), &collect(answer).await.map_err(failed)?));
        }
        let (head, mut body) = answer.into_parts();
        while let Some(frame) = timeout(pause, body.frame()).await.map_err(|_| silent())? {
            let frame = frame.map_err(|e| failed(e.into()))?;
            if frame.data_ref().is_some_and(|data| each(&head.headers, data).is_break()) {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Sends the rest of a file with a PUT request, however large it is. `pause`: the longest time
    /// without progress.
    pub(crate) async fn upload(
        &self,
        path: &str,
        file: Upload,
        pause: Duration,
    ) -> Result<Bytes, HttpError> {
        let failed = |cause| self.transport_error(&Method::PUT, path, cause);
        let sent = Arc::new(AtomicU64::new(0));
        let file = FileBody { file, sent: Arc::clone(&sent) };
        let mut answer = std::pin::pin!(async {
            let answer = self.open(&Method::PUT, path, Either::Right(file)).await?;
            Ok((answer.status(), collect(answer).await?))
        });
        loop {
            let before = sent.load(Ordering::Relaxed);
            match timeout(pause, answer.as_mut()).await {
                Ok(Ok((StatusCode::OK, body))) => return Ok(body),
                Ok(Ok((status, body))) => return Err(status_error(status, &body)),
                Ok(Err(cause)) => return Err(failed(cause)),
                Err(_) if sent.load(Ordering::Relaxed) == before => {
                    return Err(failed(TransportError::Timeout(pause)));
                }
                Err(_) => {}
            }
        }
    }

    fn transport_error(&self, method: &Method, path: &str, cause: TransportError) -> HttpError {
        let (first, rest) = method.as_str().split_at(1);
        let verb = first.to_owned() + &rest.to_ascii_lowercase();
        HttpError::Transport { verb, url: self.url(path), cause }
    }

    /// The whole URL of a path.
    pub(crate) fn url(&self, path: &str) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}{path}", self.route().authority())
    }

    /// Like [`Client::read`], but a 404 with an `X-Consul-Index` is no error. Its body is `None`,
    /// and a blocking query can continue from its index.
    pub(crate) async fn read_if_any(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<(HeaderMap, Option<Bytes>), HttpError> {
        match self.answer(&Method::GET, path, Bytes::new(), limit).await? {
            (StatusCode::OK, headers, body) => Ok((headers, Some(body))),
            (StatusCode::NOT_FOUND, headers, _) if headers.contains_key("x-consul-index") => {
                Ok((headers, None))
            }
            (status, _, body) => Err(status_error(status, &body)),
        }
    }

    /// Sends a request. Returns the headers and the body of the answer.
    pub(crate) async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        limit: Duration,
    ) -> Result<(HeaderMap, Bytes), HttpError> {
        match self.answer(&method, path, body, limit).await? {
            (StatusCode::OK, headers, body) => Ok((headers, body)),
            (status, _, body) => Err(status_error(status, &body)),
        }
    }

    async fn answer(
        &self,
        method: &Method,
        path: &str,
        body: Bytes,
        limit: Duration,
    ) -> Result<(StatusCode, HeaderMap, Bytes), HttpError> {
        let answer = async {
            let answer = self.open(method, path, whole(body)).await?;
            let status = answer.status();
            let headers = answer.headers().clone();
            Ok((status, headers, collect(answer).await?))
        };
        let answer = timeout(limit, answer).await.unwrap_or(Err(TransportError::Timeout(limit)));
        answer.map_err(|cause| self.transport_error(method, path, cause))
    }

    /// Begins TLS, if this client uses it.
    async fn secure(
        &self,
        stream: impl Duplex + 'static,
        host: &str,
    ) -> Result<Box<dyn Duplex>, TransportError> {
        let Some((certificates, name)) = &self.tls else { return Ok(Box::new(stream)) };
        let name = name.as_deref().unwrap_or(host);
        certificates.connect(stream, name).await.map_err(TransportError::Tls)
    }

    /// Sends a request and waits for the head of the answer.
    async fn open(
        &self,
        method: &Method,
        path: &str,
        body: Content,
    ) -> Result<Response<Incoming>, TransportError> {
        let route = self.route();
        let mut authority = route.authority();
        let stream: Box<dyn Duplex> = match &route {
            AgentRoute::Endpoint(Endpoint::Tcp { host, port }) => {
                let stream = connect(host, *port).await?;
                if let (Some(owners), None) = (&self.port_owners, &self.tls) {
                    let own = stream.local_addr()?;
                    let other = stream.peer_addr()?;
                    owners
                        .confirm_agent(own, other, !self.token().is_empty())
                        .map_err(|e| TransportError::Other(e.into()))?;
                }
                self.secure(stream, host).await?
            }
            AgentRoute::Endpoint(Endpoint::Unix(file)) => {
                let failed = |e| TransportError::Socket(file.clone(), e);
                authority = "localhost".into();
                let stream = unix::connect(file).await.map_err(failed)?;
                self.secure(stream, &authority).await?
            }
            AgentRoute::Own(server) => {
                let (stream, other) = duplex(PIPE_BYTES);
                let server = Arc::clone(server);
                // The server's task ends once it has sent the answer.
                tokio::spawn(async move { server.serve(other).await });
                Box::new(stream)
            }
        };
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // This task drives the connection, and ends once the answer has been read.
        tokio::spawn(connection);
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", authority)
            .header("connection", "close");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(body).map_err(|e| TransportError::Other(e.into()))?;
        let answer = sender.send_request(request).await?;
        let filtered = answer.headers().get("x-consul-results-filtered-by-acls");
        self.is_filtered.fetch_or(filtered.is_some_and(|value| value == "true"), Ordering::Relaxed);
        Ok(answer)
    }
}

/// The body of a request.
type Content = Either<Full<Bytes>, FileBody>;

fn whole(body: Bytes) -> Content {
    Either::Left(Full::new(body))
}

/// A file as the body of a request.
struct FileBody {
    file: Upload,
    /// Number of bytes read from the file so far, which shows whether the upload makes progress.
    sent: Arc<AtomicU64>,
}

impl Body for FileBody {
    type Data = Bytes;
    type Error = io::Error;

    /// Reads the next chunk. Blocking is fine, because the command has nothing else to do.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let mut part = vec![0; PIPE_BYTES];
        match self.file.content.read(&mut part) {
            Ok(0) => Poll::Ready(None),
            Ok(count) => {
                part.truncate(count);
                self.sent.fetch_add(count as u64, Ordering::Relaxed);
                Poll::Ready(Some(Ok(Frame::data(part.into()))))
            }
            Err(e) => Poll::Ready(Some(Err(e))),
        }
    }

    fn size_hint(&self) -> SizeHint {
        self.file.size.map_or_else(SizeHint::default, |size| {
            SizeHint::with_exact(size.saturating_sub(self.sent.load(Ordering::Relaxed)))
        })
    }
}

/// What [`Client::upload`] sends.
pub(crate) struct Upload {
    pub(crate) content: Box<dyn Read + Send>,
    /// The size of the content in bytes, if it is known in advance.
    pub(crate) size: Option<u64>,
}

/// Receives the rest of an answer.
async fn collect(answer: Response<Incoming>) -> Result<Bytes, TransportError> {
    collect_up_to(answer, MAX_BODY_BYTES).await
}

async fn collect_up_to(answer: Response<Incoming>, limit: usize) -> Result<Bytes, TransportError> {
    match Limited::new(answer.into_body(), limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(e) if e.is::<LengthLimitError>() => Err(TransportError::TooLarge(limit)),
        Err(e) => Err(TransportError::Other(e)),
    }
}

fn status_error(status: StatusCode, body: &[u8]) -> HttpError {
    let body = String::from_utf8_lossy(body).trim().to_owned();
    HttpError::Status { code: status.as_u16(), body }
}

/// Connects to an agent.
async fn connect(host: &str, port: u16) -> Result<TcpStream, TransportError> {
    let connected = connect::open(host, port, Instant::now() + CONNECT_TIMEOUT).await;
    connected.map_err(|e| match e {
        ConnectError::Lookup { host, .. } => TransportError::NoHost(host),
        ConnectError::Address { to, cause } => match cause.kind() {
            io::ErrorKind::TimedOut => TransportError::DialTimeout(to),
            io::ErrorKind::ConnectionRefused => TransportError::Refused(to, cause),
            _ => TransportError::Dial(to, cause),
        },
    })
}

/// Why an established connection gave no answer: the system's error if there is one.
fn connection_error(e: &hyper::Error) -> String {
    if e.is_incomplete_message() {
        return "EOF".into();
    }
    match e.source().and_then(|cause| cause.downcast_ref::<io::Error>()) {
        // With TLS 1.3, a client learns only after the handshake that its certificate is refused.
        Some(cause) if cause.kind() == io::ErrorKind::InvalidData => tls_reason(cause),
        Some(cause) => reason(cause),
        None => e.to_string(),
    }
}

/// Explains a TLS failure, with the flag that repairs it.
fn tls_reason(e: &io::Error) -> String {
    const UNKNOWN_CA: &str = "x509: certificate signed by unknown authority; -ca-file or \
                              CONSUL_CACERT must name the file of that authority";
    const OTHER_NAME: &str =
        "name one of its host names with -tls-server-name or CONSUL_TLS_SERVER_NAME";
    match e.get_ref().and_then(|e| e.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(why)) => match why {
            _ if has_unknown_ca(why) || is_self_signed(why) => UNKNOWN_CA.into(),
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                format!("{e}; {OTHER_NAME}")
            }
            _ => e.to_string(),
        },
        Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "the agent requires a certificate; set -client-cert and -client-key".into()
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            "the agent does not speak TLS on this port; use http://, or its HTTPS port".into()
        }
        _ => e.to_string(),
    }
}

/// Words an I/O error as Go does, because scripts written for Consul search for those texts.
pub(super) fn reason(e: &io::Error) -> String {
    connect::words(e, ToString::to_string)
}

#[cfg(test)]
mod tests;
