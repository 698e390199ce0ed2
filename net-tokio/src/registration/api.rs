//! The HTTP client for the APIs of Docker and Nomad. It sends only GET requests, and never uses an
//! HTTP proxy.

use std::{io, sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{HOST, HeaderValue},
};
use quorate_base::{
    connect::{DialError, Limit, TimedOut, dial, words},
    request::{Sender, begin_http1},
    transport::Duplex,
};
use quorate_catalog::url::{UrlError, host_and_port};
use quorate_certificates::tls::{self, Certificates};
use quorate_host::net::unix;
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use tokio::time::sleep;

use super::config::Address;

/// Timeout for a request that is not a blocking query.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two attempts to connect to a Unix socket whose accept queue is full.
const BACKLOG_RETRY: Duration = Duration::from_millis(50);
/// Maximum response size in bytes. It is large because Nomad repeats the job in each allocation.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum number of characters that an error quotes from a response of Docker or Nomad.
const MAX_ERROR_CHARS: usize = 200;

/// How to reach the API of Docker or Nomad.
pub(super) struct ApiEndpoint {
    pub(super) address: Address,
    /// For [`Address::Tls`]: the certificates, and `tls_server_name` if it is set.
    pub(super) tls: Option<(Arc<Certificates>, Option<String>)>,
    /// The token for Nomad.
    pub(super) token: Option<HeaderValue>,
}

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("{path} answers {}: {said}", status.as_u16())]
    Status { path: String, status: StatusCode, said: String },
    #[error("{0}")]
    Config(String),
    #[error("{}", no_socket(.0))]
    Socket(io::Error),
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("TLS: {}", tls::words(.0))]
    Tls(io::Error),
    #[error(transparent)]
    Timeout(#[from] TimedOut),
    #[error("invalid request {0}: {1}")]
    Request(String, hyper::http::Error),
    #[error("the client has no answer from Nomad's servers")]
    NoLeader,
    #[error("the engine has ended its events")]
    EventsEnded,
    #[error("unexpected answer to {0}: {1}; check the address")]
    Json(String, serde_json::Error),
    #[error("the connection broke: {}", words(.0, ToString::to_string))]
    Broken(#[from] hyper::Error),
    #[error("the answer has more than {MAX_RESPONSE_BYTES} bytes")]
    TooLarge,
}

/// An HTTP client that sends one request at a time, and reuses its connection if possible.
pub(super) struct Client {
    api: Arc<ApiEndpoint>,
    open: Option<Sender>,
}

impl Client {
    pub(super) const fn new(api: Arc<ApiEndpoint>) -> Self {
        Self { api, open: None }
    }

    /// Reads JSON from a path within [`REQUEST_TIMEOUT`].
    pub(super) async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, FetchError> {
        self.get_indexed(path, REQUEST_TIMEOUT).await.map(|(value, _)| value)
    }

    /// Fetches JSON from `path` within `time`. Also returns `X-Nomad-Index` for blocking queries,
    /// or 0 if that header is missing.
    pub(super) async fn get_indexed<T: DeserializeOwned>(
        &mut self,
        path: &str,
        time: Duration,
    ) -> Result<(T, u64), FetchError> {
        let limit = Limit::new(time);
        let response = self.begin(path, limit).await?;
        // A Nomad client that shuts down answers pending requests with success and an empty list.
        // Believing that list would deregister all services.
        if response.headers().get("x-nomad-knownleader").is_some_and(|known| known == "false") {
            self.open = None;
            return Err(FetchError::NoLeader);
        }
        let index = response.headers().get("x-nomad-index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok()).unwrap_or(0);
        let bytes = self.body(response, limit).await?;
        let unknown = |e| FetchError::Json(path.into(), e);
        Ok((serde_json::from_slice(&bytes).map_err(unknown)?, index))
    }

    /// Sends a GET, and returns a successful response as soon as its headers arrive. Keep this
    /// client alive while reading the body.
    pub(super) async fn begin(
        &mut self,
        path: &str,
        limit: Limit,
    ) -> Result<Response<Incoming>, FetchError> {
        let response = limit.wait("no answer", self.send(path, limit)).await??;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = self.body(response, limit).await?;
        let said: String =
            String::from_utf8_lossy(&body).trim().chars().take(MAX_ERROR_CHARS).collect();
        let path = path.split('?').next().unwrap_or(path);
        Err(FetchError::Status { path: path.into(), status, said })
    }

    async fn send(&mut self, path: &str, limit: Limit) -> Result<Response<Incoming>, FetchError> {
        let host = match &self.api.address {
            Address::Unix(_) => "localhost",
            Address::Tcp(target) | Address::Tls(target) => target,
        };
        let request = || {
            let mut request = Request::get(path).header(HOST, host);
            if let Some(token) = &self.api.token {
                request = request.header("x-nomad-token", token);
            }
            request.body(Full::default()).map_err(|e| FetchError::Request(path.into(), e))
        };
        // Try the previous connection first. If the server has closed it, open a new one below.
        if let Some(mut open) = self.open.take()
            && open.0.ready().await.is_ok()
            && let Ok(response) = open.0.send_request(request()?).await
        {
            self.open = Some(open);
            return Ok(response);
        }
        let mut open = begin_http1(self.api.connect(limit).await?).await?;
        let response = open.0.send_request(request()?).await?;
        self.open = Some(open);
        Ok(response)
    }

    async fn body(
        &mut self,
        answer: Response<Incoming>,
        limit: Limit,
    ) -> Result<Vec<u8>, FetchError> {
        // Put the connection back only after the whole body is read. After an error or
        // cancellation, it cannot be reused.
        let open = self.open.take();
        let mut body = answer.into_body();
        let mut bytes = Vec::new();
        while limit.wait("no complete answer", read_more(&mut body, &mut bytes)).await?? {}
        self.open = open;
        Ok(bytes)
    }
}

/// Appends the next part of a body. Returns whether there was one. Cancel safe.
pub(super) async fn read_more(
    body: &mut Incoming,
    bytes: &mut Vec<u8>,
) -> Result<bool, FetchError> {
    let Some(frame) = body.frame().await else { return Ok(false) };
    bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    if bytes.len() > MAX_RESPONSE_BYTES {
        return Err(FetchError::TooLarge);
    }
    Ok(true)
}

impl ApiEndpoint {
    async fn connect(&self, limit: Limit) -> Result<Box<dyn Duplex>, FetchError> {
        let target = match &self.address {
            // `WouldBlock` means that the socket's accept queue is full, as with an overloaded
            // Docker, so retry. The caller's timeout ends the loop.
            Address::Unix(path) => loop {
                match unix::connect(path).await {
                    Ok(stream) => return Ok(Box::new(stream)),
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => sleep(BACKLOG_RETRY).await,
                    Err(e) => return Err(FetchError::Socket(e)),
                }
            },
            Address::Tcp(target) | Address::Tls(target) => target,
        };
        let stream = dial(target, limit).await?;
        let Some((certificates, name)) = &self.tls else { return Ok(Box::new(stream)) };
        let name = name.as_deref().unwrap_or(host_and_port(target)?.0);
        certificates.connect(stream, name).await.map_err(FetchError::Tls)
    }
}

fn no_socket(e: &io::Error) -> String {
    match e.kind() {
        io::ErrorKind::PermissionDenied => {
            "permission denied; the agent's user needs the right to write to the socket, and to \
             enter its directory"
                .into()
        }
        io::ErrorKind::NotFound => {
            "there is no such socket; start the program, or set address".into()
        }
        _ => words(e, ToString::to_string),
    }
}

/// Reads `null` as an empty value. Programs in Go write it for empty lists and objects.
pub(super) fn or_empty<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;

    /// Answers one request with a body of `bytes` zeros.
    async fn answer(listener: &UnixListener, bytes: usize) {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        while stream.read_line(&mut String::new()).await.unwrap() > "\r\n".len() {}
        let head =
            format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {bytes}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let part = vec![0; 1 << 20];
        for at in (0..bytes).step_by(part.len()) {
            stream.write_all(&part[..part.len().min(bytes - at)]).await.unwrap();
        }
    }

    #[tokio::test]
    async fn an_answer_has_up_to_64_mib() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        let api = Arc::new(ApiEndpoint { address: Address::Unix(path), tls: None, token: None });
        // A body within the limit is read in full, and only then fails as invalid JSON.
        for (bytes, want) in [
            (64 << 20, "unexpected answer to /"),
            ((64 << 20) + 1, "the answer has more than 67108864 bytes"),
        ] {
            let mut client = Client::new(Arc::clone(&api));
            let ask = client.get_indexed::<()>("/", Duration::from_secs(600));
            let (got, ()) = tokio::join!(ask, answer(&listener, bytes));
            let said = got.unwrap_err().to_string();
            assert!(said.starts_with(want), "{said}");
        }
    }
}
