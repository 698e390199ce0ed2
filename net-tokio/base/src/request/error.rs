//! Why a request has no answer.

use hyper::{StatusCode, http::uri::InvalidUri};
use quorate_catalog::url::UrlError;

use crate::connect::{DialError, TimedOut};

/// Why TLS does not start on a connection.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The trusted CAs or the TLS settings are unusable.
    #[error("{0}")]
    Config(String),
    /// The server has not answered in time.
    #[error(transparent)]
    Timeout(#[from] TimedOut),
    /// The server has closed the connection.
    #[error("TLS: the server closed the connection; it may not expect TLS on this port")]
    Closed,
    /// The TLS handshake has failed. The text is the reason, worded for the user by the
    /// [`super::Secure`] implementation.
    #[error("{0}")]
    Failed(String),
}

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The method or a header is invalid.
    #[error("invalid request: {0}")]
    Request(hyper::http::Error),
    /// The TCP connection could not be opened.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// A step of the request has missed the request's deadline.
    #[error(transparent)]
    Timeout(#[from] TimedOut),
    /// The handshake has failed.
    #[error(transparent)]
    Tls(HandshakeError),
    /// The proxy at this address has failed.
    #[error("proxy {0}: {1}")]
    Proxy(String, Box<Self>),
    /// The CONNECT or SOCKS handshake has failed.
    #[error(transparent)]
    Tunnel(Box<dyn std::error::Error + Send + Sync>),
    /// The destination is not a valid URI, so it cannot be passed to the SOCKS proxy.
    #[error("{0}: {1}")]
    TunnelTarget(String, InvalidUri),
    /// A proxy has refused to connect to this address.
    #[error("no connection to {0}: {1}")]
    TunnelRefused(String, StatusCode),
    /// A redirect names this invalid URL.
    #[error("redirected to {0}: {1}")]
    Redirect(String, UrlError),
    /// The number of redirects exceeded the given limit.
    #[error("stopped after {0} redirects")]
    TooManyRedirects(usize),
    /// The response has too many headers, or they are too large.
    #[error("the answer has more than {0} headers, or they are too long")]
    TooManyHeaders(usize),
    /// The response on a connection without TLS is not valid HTTP.
    #[error("the answer is not HTTP; if the server expects TLS, use https://")]
    NotHttp,
    /// A TLS connection has ended early.
    #[error("the server closed the connection without an answer")]
    Closed,
    /// A connection without TLS has ended early.
    #[error("the server closed the connection without an answer; if it expects TLS, use https://")]
    ClosedPlain,
    /// The connection has failed with this innermost cause.
    #[error("{0}")]
    Transport(String),
}
