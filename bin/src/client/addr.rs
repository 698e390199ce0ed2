//! The HTTP address of an agent: `host:port`, `http://host:port`, `https://host:port`,
//! `[::1]:8500`, `:8500` or `unix:///path`.

use std::path::PathBuf;

use crate::{
    config::layout::listening::{LocalApi, SOCKET},
    text::escape,
};

/// Used if the address has no port.
const DEFAULT_PORT: u16 = 8500;
const DEFAULT_TLS_PORT: u16 = 8501;

/// An agent's HTTP address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    /// An address on the network.
    Tcp {
        /// A name or an IP, without brackets.
        host: String,
        port: u16,
    },
    Unix(PathBuf),
}

/// Why an address cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EndpointError {
    /// A scheme other than `http`, `https` and `unix`.
    #[error("'{0}' has an unknown scheme; use http://host:port, https://host:port or unix:///path")]
    Scheme(String),
    /// No host, or no port after the colon.
    #[error("'{0}' is not an address; use host:port or http://host:port")]
    Form(String),
}

impl From<LocalApi> for Endpoint {
    fn from(api: LocalApi) -> Self {
        match api {
            LocalApi::Tcp(at) => Self::Tcp { host: at.ip().to_string(), port: at.port() },
            LocalApi::Socket => Self::Unix(SOCKET.into()),
        }
    }
}

impl Endpoint {
    /// Parses an address. The default port is 8500.
    pub(crate) fn parse(text: &str) -> Result<Self, EndpointError> {
        let wrong = || EndpointError::Form(text.to_owned());
        let mut default = DEFAULT_PORT;
        let rest = match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => {
                default = DEFAULT_TLS_PORT;
                rest
            }
            Some(("unix", path)) if !path.is_empty() => return Ok(Self::Unix(path.into())),
            Some(_) => return Err(EndpointError::Scheme(text.to_owned())),
            None => text,
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = match rest.strip_prefix('[') {
            Some(inner) => {
                let (host, tail) = inner.split_once(']').ok_or_else(wrong)?;
                match tail {
                    "" => (host, None),
                    _ => (host, Some(tail.strip_prefix(':').ok_or_else(wrong)?)),
                }
            }
            // More than one colon and no brackets: an IPv6 address without a port.
            None if rest.matches(':').count() > 1 => (rest, None),
            None => rest.split_once(':').map_or((rest, None), |(h, p)| (h, Some(p))),
        };
        let host = if rest.starts_with(':') && port.is_some() { "localhost" } else { host };
        let port = port.map_or(Ok(default), str::parse).map_err(|_| wrong())?;
        let odd = |c: char| c.is_whitespace() || c.is_control() || "/?#@[]".contains(c);
        if host.is_empty() || port == 0 || host.chars().any(odd) {
            return Err(wrong());
        }
        Ok(Self::Tcp { host: host.to_owned(), port })
    }

    /// `host:port`, with brackets around an IPv6 address. For a Unix socket, its encoded path, as
    /// in Consul's messages.
    pub(crate) fn authority(&self) -> String {
        match self {
            Self::Tcp { host, port } => net_tokio::proxy::plan::join(host, *port),
            Self::Unix(path) => escape(&path.to_string_lossy()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms() {
        for (text, want) in [
            ("127.0.0.1:8500", "127.0.0.1:8500"),
            ("http://127.0.0.1:80", "127.0.0.1:80"),
            ("http://node-1:8500/", "node-1:8500"),
            ("localhost", "localhost:8500"),
            ("[::1]:8501", "[::1]:8501"),
            ("http://[fe80::1]", "[fe80::1]:8500"),
            ("::1", "[::1]:8500"),
            (":8501", "localhost:8501"),
            ("HTTP://a", "a:8500"),
            ("https://a", "a:8501"),
            ("unix:///run/q.sock", "%2Frun%2Fq.sock"),
        ] {
            assert_eq!(Endpoint::parse(text).map(|e| e.authority()), Ok(want.to_owned()), "{text}");
        }
        for text in
            ["", "http://", ":", "[]:8500", "a:b", "a:0", "a:70000", "[::1", "[::1]x", "a b", "a/b"]
        {
            assert_eq!(Endpoint::parse(text), Err(EndpointError::Form(text.into())), "{text}");
        }
        for text in ["ftp://a:1", "unix://"] {
            assert_eq!(Endpoint::parse(text), Err(EndpointError::Scheme(text.into())), "{text}");
        }
    }
}
