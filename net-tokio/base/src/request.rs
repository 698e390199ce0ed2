//! HTTP requests to other systems: for checks, watches and logins.
//!
//! - `proxy` decides which requests go through a proxy.
//! - `error` says why a request failed.
//! - `write_first` is a connection that reads nothing before it has written.

mod error;
mod proxy;
#[cfg(test)]
mod tests;
mod write_first;

use std::{io, sync::Arc};

use http_body_util::Full;
use hyper::{
    Request, Response, Uri,
    body::{Bytes, Incoming},
    client::conn::{http1, http2},
    header::{AUTHORIZATION, CONNECTION, HOST, LOCATION, PROXY_AUTHORIZATION},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_catalog::url::{self, Origin};
use tokio_rustls::{
    TlsConnector,
    rustls::{self, ClientConfig, pki_types::ServerName},
};

use self::{
    proxy::{HttpConnection, Proxies},
    write_first::WriteFirst,
};
use crate::{
    connect::{Limit, is_closed, words},
    task::{BoxFuture, Task},
    transport::Duplex,
};

pub use error::{HandshakeError, SendError};

/// Number of redirects that are followed, as in Go.
const MAX_REDIRECTS: usize = 10;
/// Headers that are kept on a redirect to another host. Any other header may hold credentials.
const REDIRECT_SAFE_HEADERS: [&str; 5] =
    ["accept", "accept-encoding", "accept-language", "content-type", "user-agent"];
/// Maximum number of headers in a response. hyper also limits their total size.
const MAX_HEADERS: usize = 4000;
/// Maximum total size of the headers in an HTTP/2 response, in bytes.
const HEADER_BYTES: u32 = 400 << 10;

/// An HTTP request that the agent sends to another system.
#[derive(Clone, Default)]
pub struct Outgoing<'a> {
    /// The URL.
    pub url: &'a str,
    /// The HTTP method.
    pub method: &'a str,
    /// The headers, each with its values.
    pub headers: Vec<(String, Vec<String>)>,
    /// The body.
    pub body: Bytes,
    /// Whether to return a redirect as the response instead of following it.
    pub disable_redirects: bool,
    /// Whether the request may connect only to the host and port in `url`. It then uses no proxy,
    /// and a redirect to anywhere else is returned as the response.
    pub is_confined: bool,
}

/// A connection with TLS.
pub struct Secured {
    /// The connection.
    pub stream: Box<dyn Duplex>,
    /// Whether the server chose HTTP/2 in the TLS handshake.
    is_http2: bool,
}

impl Secured {
    /// Runs the TLS handshake with `host`, which may be an IPv6 address in brackets. `protocols`
    /// are the ALPN names to offer.
    pub async fn start(
        mut config: ClientConfig,
        stream: Box<dyn Duplex>,
        host: &str,
        protocols: &[&str],
    ) -> io::Result<Self> {
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().into()).collect();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(&b"h2"[..]);
        Ok(Self { stream: Box::new(stream), is_http2 })
    }
}

/// The TLS client that a caller supplies for its HTTPS requests.
pub trait Secure: Sync {
    /// Runs the TLS handshake with `host`. `protocols` are the ALPN names to offer.
    ///
    /// # Errors
    /// Fails if the TLS settings are unusable, or if the handshake fails or times out.
    fn start(
        &self,
        stream: Box<dyn Duplex>,
        host: &str,
        protocols: &[&str],
        limit: Limit,
    ) -> impl Future<Output = Result<Secured, HandshakeError>> + Send;

    /// Describes, for the user, a TLS error that occurs after the handshake.
    fn words(&self, e: &rustls::Error) -> String;
}

/// The future of a response. It is boxed, because the compiler limits how deeply types are nested.
type Sending<'a> = BoxFuture<'a, Result<(Response<Incoming>, Task), SendError>>;

/// Sends a request, and follows redirects. Keep the returned task until the body has been read.
///
/// # Errors
/// Fails if the request is invalid, or if no valid response arrives before the deadline.
pub fn send<'a>(outgoing: Outgoing<'a>, tls: &'a impl Secure, limit: Limit) -> Sending<'a> {
    Box::pin(async move {
        let none = Proxies::default();
        let proxies = if outgoing.is_confined { &none } else { Proxies::of_environment() };
        send_through(proxies, outgoing, tls, limit).await
    })
}

async fn send_through(
    proxies: &Proxies,
    outgoing: Outgoing<'_>,
    tls: &impl Secure,
    limit: Limit,
) -> Result<(Response<Incoming>, Task), SendError> {
    let Outgoing { url, mut method, mut headers, mut body, disable_redirects, is_confined } =
        outgoing;
    let mut at = url::parse(url)?;
    for _ in 0..=MAX_REDIRECTS {
        let is_tls = Origin::of(&at)?.is_tls;
        let opened = proxies.open(&at, tls, limit).await?;
        let request = request(&at, &opened, method, &headers, &body)?;
        let sent =
            limit.wait("no answer", exchange(opened.stream, opened.is_http2, request)).await?;
        let (response, connection) = sent.map_err(|e| reason(&e, is_tls, tls))?;
        if disable_redirects {
            return Ok((response, connection));
        }
        let Some(next) = redirect(&at, &response) else {
            return Ok((response, connection));
        };
        let next = next?;
        if is_confined && Origin::of(&next)?.address() != Origin::of(&at)?.address() {
            return Ok((response, connection));
        }
        let is_downgrade = is_tls && next.scheme_str() != at.scheme_str();
        if next.host() != at.host() || is_downgrade {
            headers
                .retain(|(name, _)| REDIRECT_SAFE_HEADERS.contains(&&*name.to_ascii_lowercase()));
        }
        at = next;
        if !matches!(response.status().as_u16(), 307 | 308) {
            method = if method == "HEAD" { "HEAD" } else { "GET" };
            body.clear();
        }
    }
    Err(SendError::TooManyRedirects(MAX_REDIRECTS))
}

/// Sends a request on a connection, and waits for the head of the answer.
pub async fn exchange(
    stream: Box<dyn Duplex>,
    is_http2: bool,
    request: Request<Full<Bytes>>,
) -> hyper::Result<(Response<Incoming>, Task)> {
    // The connection task can drop its result, because hyper reports errors to `sender` as well.
    if is_http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.max_header_list_size(HEADER_BYTES);
        let (mut sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        let connection = Task::start(async { drop(connection.await) });
        return Ok((sender.send_request(request).await?, connection));
    }
    let (mut sender, connection) = begin_http1(stream).await?;
    Ok((sender.send_request(request).await?, connection))
}

/// The sending half of an HTTP/1 connection, and the task that drives the connection.
pub type Sender = (http1::SendRequest<Full<Bytes>>, Task);

/// Begins HTTP/1 on a connection.
pub async fn begin_http1(stream: Box<dyn Duplex>) -> hyper::Result<Sender> {
    let (sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(MAX_HEADERS)
        .handshake(TokioIo::new(WriteFirst::new(stream)))
        .await?;
    Ok((sender, Task::start(async { drop(connection.await) })))
}

fn request(
    url: &Uri,
    opened: &HttpConnection,
    method: &str,
    headers: &[(String, Vec<String>)],
    body: &Bytes,
) -> Result<Request<Full<Bytes>>, SendError> {
    let given = |name: &str| headers.iter().find(|(given, _)| given.eq_ignore_ascii_case(name));
    let path = url.path_and_query().map_or("/", |p| p.as_str());
    // A URL like `http://host?query` has no path, but the request target must begin with a slash.
    let slash = if path.starts_with('/') { "" } else { "/" };
    let mut host = url::authority(url);
    let mut whole = format!("{slash}{path}");
    if opened.is_http2 {
        // HTTP/2 has no `Host` header, so a configured value becomes the authority of the URL.
        host = given(HOST.as_str()).and_then(|(_, values)| values.first()).map_or(host, |v| v);
    }
    if opened.is_http2 || opened.is_read_by_proxy {
        whole = format!("{}://{host}{whole}", url.scheme_str().unwrap_or("http"));
    }
    let mut request = Request::builder().method(method).uri(whole);
    if !opened.is_http2 {
        for (name, value) in [(HOST, host), (CONNECTION, "close")] {
            if given(name.as_str()).is_none() {
                request = request.header(name, value);
            }
        }
    }
    if given(AUTHORIZATION.as_str()).is_none()
        && let Some(value) = url::basic(url)
    {
        request = request.header(AUTHORIZATION, value);
    }
    if let Some(value) = &opened.authorization {
        request = request.header(PROXY_AUTHORIZATION, value);
    }
    let is_of_connection = |name: &str| {
        ["host", "connection", "keep-alive", "transfer-encoding", "upgrade"].contains(&name)
    };
    for (name, values) in headers {
        if opened.is_http2 && is_of_connection(&name.to_ascii_lowercase()) {
            continue;
        }
        for value in values {
            request = request.header(name, value);
        }
    }
    request.body(Full::from(body.clone())).map_err(SendError::Request)
}

/// The URL to which a response redirects.
pub fn redirect(from: &Uri, response: &Response<Incoming>) -> Option<Result<Uri, SendError>> {
    if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
        return None;
    }
    let to = std::str::from_utf8(response.headers().get(LOCATION)?.as_bytes()).ok()?;
    let whole = url::resolve(from, to);
    Some(url::parse(&whole).map_err(|e| SendError::Redirect(url::masked(&whole), e)))
}

/// Converts hyper's error into one that tells the user the likely cause.
fn reason(e: &hyper::Error, is_tls: bool, tls: &impl Secure) -> SendError {
    if e.is_parse_too_large() {
        return SendError::TooManyHeaders(MAX_HEADERS);
    }
    if e.is_parse() && !is_tls {
        return SendError::NotHttp;
    }
    if e.is_incomplete_message() || is_closed(e) {
        return if is_tls { SendError::Closed } else { SendError::ClosedPlain };
    }
    SendError::Transport(words(e, |e| tls.words(e)))
}
