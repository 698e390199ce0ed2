//! Proxies of HTTP requests, with the rules of Go: `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` in
//! the environment of the agent, or the same names in lower case.

use std::{future, io, net::IpAddr, sync::LazyLock, task};

use http_body_util::Empty;
use hyper::{
    Method, Request, Uri,
    body::Bytes,
    client::conn::http1,
    header::{HOST, HeaderValue, PROXY_AUTHORIZATION},
    upgrade,
};
use hyper_util::{client::legacy::connect::proxy::SocksV5, rt::TokioIo};
use ipnet::IpNet;
use quorate_catalog::url::{self, Origin};
use quorate_host::process;
use tower_service::Service;

use super::{Secure, Secured, SendError};
use crate::{
    connect::{Limit, dial},
    task::Task,
    transport::Duplex,
};

type Stream = Box<dyn Duplex>;

#[derive(Debug, Default)]
pub(super) struct Proxies {
    /// The proxy for `http://` URLs.
    http: Option<Proxy>,
    /// The proxy for `https://` URLs.
    https: Option<Proxy>,
    /// The destinations in `NO_PROXY`, which are reached directly.
    exceptions: Vec<Exception>,
}

#[derive(Clone, Debug)]
struct Proxy {
    target: Origin,
    is_socks: bool,
    /// The proxy's URL, including any credentials.
    url: Uri,
}

/// An entry of `NO_PROXY`.
#[derive(Debug)]
enum Exception {
    All,
    Network(IpNet),
    Address(IpAddr, Option<String>),
    /// A domain suffix with its leading dot, such as `.example.com`.
    Domain {
        end: String,
        /// Whether the domain itself matches, and not only its subdomains.
        with_itself: bool,
        port: Option<String>,
    },
}

pub(super) struct HttpConnection {
    pub(super) stream: Stream,
    /// Whether the server chose HTTP/2 for this connection.
    pub(super) is_http2: bool,
    /// Whether the request goes to an HTTP proxy without a tunnel, and so needs an absolute URL.
    pub(super) is_read_by_proxy: bool,
    /// The `Proxy-Authorization` header, if a proxy reads the request and needs credentials.
    pub(super) authorization: Option<HeaderValue>,
}

impl Proxies {
    /// The proxies that the environment configures. The variables are read once, as in Go.
    pub(super) fn of_environment() -> &'static Self {
        static ALL: LazyLock<Proxies> = LazyLock::new(|| Proxies::new(process::variable));
        &ALL
    }

    /// Reads the proxy settings through `variable`, which looks up an environment variable. As in
    /// Go, an invalid proxy URL is ignored.
    pub(super) fn new(variable: impl Fn(&str) -> Option<String>) -> Self {
        let get = |name: &str| {
            let mut both = [name.to_owned(), name.to_ascii_lowercase()].into_iter();
            both.find_map(|name| variable(&name).filter(|value| !value.trim().is_empty()))
        };
        let proxy = |name| {
            let ignored = |e: &String| {
                tracing::warn!(
                    variable = %name, error = %e,
                    "{name} in the environment is ignored: {e}"
                );
            };
            Proxy::parse(get(name)?.trim()).inspect_err(ignored).ok()
        };
        // Ignore `HTTP_PROXY` under CGI, where a client can set it with a `Proxy` header (httpoxy).
        let http = if get("REQUEST_METHOD").is_some() { None } else { proxy("HTTP_PROXY") };
        let exceptions = get("NO_PROXY").unwrap_or_default();
        let exceptions = exceptions.split(',').filter_map(Exception::parse).collect();
        Self { http, https: proxy("HTTPS_PROXY"), exceptions }
    }

    /// The proxy for a request to `to`. Localhost and entries of `NO_PROXY` have none.
    fn find(&self, to: &Origin) -> Option<&Proxy> {
        let proxy = if to.is_tls { self.https.as_ref()? } else { self.http.as_ref()? };
        let host = to.host.trim_matches(['[', ']']).to_ascii_lowercase();
        let ip: Option<IpAddr> = host.parse().ok();
        let is_here = host == "localhost" || ip.is_some_and(|ip| ip.to_canonical().is_loopback());
        if is_here || self.exceptions.iter().any(|one| one.matches(&host, ip, &to.port)) {
            return None;
        }
        Some(proxy)
    }

    pub(super) async fn open(
        &self,
        url: &Uri,
        tls: &impl Secure,
        limit: Limit,
    ) -> Result<HttpConnection, SendError> {
        let to = Origin::of(url)?;
        let proxy = self.find(&to);
        let stream = match proxy {
            Some(proxy) => {
                let opened = proxy.open(&to, tls, limit).await;
                opened.map_err(|e| SendError::Proxy(proxy.target.address(), Box::new(e)))?
            }
            None => Box::new(dial(&to.address(), limit).await?),
        };
        if !to.is_tls {
            let reader = proxy.filter(|proxy| !proxy.is_socks);
            let authorization = reader.and_then(|proxy| url::basic(&proxy.url));
            let is_read_by_proxy = reader.is_some();
            return Ok(HttpConnection { stream, is_http2: false, is_read_by_proxy, authorization });
        }
        let secured = tls.start(stream, &to.host, &["h2", "http/1.1"], limit).await;
        let Secured { stream, is_http2 } = secured.map_err(SendError::Tls)?;
        Ok(HttpConnection { stream, is_http2, is_read_by_proxy: false, authorization: None })
    }
}

impl Proxy {
    fn parse(text: &str) -> Result<Self, String> {
        let whole = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
        // The error does not quote the text, which may contain a password.
        let url: Uri = whole.parse().map_err(|e| format!("this is no URL: {e}"))?;
        let scheme = url.scheme_str().map(str::to_ascii_lowercase);
        let target = match scheme.as_deref() {
            Some("socks5" | "socks5h") => Origin::with_port(&url, "1080", false),
            Some("http" | "https") => Origin::of(&url),
            _ => return Err("use a URL that begins with http://, https:// or socks5://".into()),
        };
        let is_socks = scheme.is_some_and(|scheme| scheme.starts_with("socks"));
        Ok(Self { target: target.map_err(|e| e.to_string())?, is_socks, url })
    }

    /// Connects to the proxy. For SOCKS and for HTTPS requests, also opens a tunnel to `to`.
    async fn open(
        &self,
        to: &Origin,
        tls: &impl Secure,
        limit: Limit,
    ) -> Result<Stream, SendError> {
        let mut stream: Stream = Box::new(dial(&self.target.address(), limit).await?);
        if self.is_socks {
            return limit.wait("no answer", self.socks(stream, to)).await?;
        }
        if self.target.is_tls {
            let secured = tls.start(stream, &self.target.host, &["http/1.1"], limit).await;
            stream = secured.map_err(SendError::Tls)?.stream;
        }
        if to.is_tls { limit.wait("no answer", self.tunnel(stream, to)).await? } else { Ok(stream) }
    }

    /// Asks an HTTP proxy for a connection to a host.
    async fn tunnel(&self, stream: Stream, to: &Origin) -> Result<Stream, SendError> {
        let opened = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = opened.map_err(|e| SendError::Tunnel(e.into()))?;
        // The task can drop its result, because hyper reports errors to `sender` as well.
        let _connection = Task::start(async { drop(connection.with_upgrades().await) });
        let mut request =
            Request::builder().method(Method::CONNECT).uri(to.address()).header(HOST, to.address());
        if let Some(password) = url::basic(&self.url) {
            request = request.header(PROXY_AUTHORIZATION, password);
        }
        let request =
            request.body(Empty::<Bytes>::new()).map_err(|e| SendError::Tunnel(e.into()))?;
        let response =
            sender.send_request(request).await.map_err(|e| SendError::Tunnel(e.into()))?;
        let status = response.status();
        if !status.is_success() {
            return Err(SendError::TunnelRefused(to.address(), status));
        }
        let stream = upgrade::on(response).await.map_err(|e| SendError::Tunnel(e.into()))?;
        Ok(Box::new(TokioIo::new(stream)))
    }

    /// Asks a SOCKS proxy for a connection to a host.
    async fn socks(&self, stream: Stream, to: &Origin) -> Result<Stream, SendError> {
        let mut handshake = SocksV5::new(self.url.clone(), Opened(Some(stream)));
        if let Some((user, password)) = url::credentials(&self.url) {
            let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
            handshake = handshake.with_auth(text(user), text(password));
        }
        let to = format!("http://{}/", to.address());
        let to = to.parse().map_err(|e| SendError::TunnelTarget(to, e))?;
        let stream = handshake.call(to).await.map_err(|e| SendError::Tunnel(e.into()))?;
        Ok(Box::new(stream.into_inner()))
    }
}

/// A connector that hands an already open connection to hyper's SOCKS client.
struct Opened(Option<Stream>);

impl Service<Uri> for Opened {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = future::Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> task::Poll<io::Result<()>> {
        task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        future::ready(self.0.take().map(TokioIo::new).ok_or(io::ErrorKind::NotConnected.into()))
    }
}

impl Exception {
    /// Parses an entry of `NO_PROXY`. Returns `None` if the entry names no host.
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        if text == "*" {
            return Some(Self::All);
        }
        if let Ok(network) = text.parse() {
            return Some(Self::Network(network));
        }
        // The last colon begins a port, unless it is part of an IPv6 address.
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, Some(port)),
            _ => (&*text, None),
        };
        let port = port.map(str::to_owned);
        if let Ok(ip) = host.trim_matches(['[', ']']).parse() {
            return Some(Self::Address(ip, port));
        }
        // `*.example.com` is the same as `.example.com`.
        let host = host.strip_prefix('*').filter(|end| end.starts_with('.')).unwrap_or(host);
        let with_itself = !host.starts_with('.');
        let end = if with_itself { format!(".{host}") } else { host.to_owned() };
        (!host.is_empty()).then_some(Self::Domain { end, with_itself, port })
    }

    fn matches(&self, host: &str, ip: Option<IpAddr>, port: &str) -> bool {
        let fits = |wanted: &Option<String>| wanted.as_ref().is_none_or(|wanted| wanted == port);
        match self {
            Self::All => true,
            Self::Network(network) => ip.is_some_and(|ip| network.contains(&ip)),
            Self::Address(own, wanted) => ip == Some(*own) && fits(wanted),
            Self::Domain { end, with_itself, port: wanted } => {
                (host.ends_with(end) || *with_itself && host == &end[1..]) && fits(wanted)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(variables: &[(&str, &str)]) -> Proxies {
        Proxies::new(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn exceptions_are_those_of_go() {
        for (exceptions, direct, through) in [
            ("", "localhost 127.0.0.9 [::1]", "a.example 10.0.0.1 [fd00::1]"),
            ("*", "a.example 10.0.0.1", ""),
            ("example.com, b", "example.com a.Example.com b a.b", "notexample.com com"),
            (".example.com", "a.example.com", "example.com"),
            ("*.example.com", "a.example.com", "example.com"),
            ("a.example:81", "a.example:81", "a.example a.example:811"),
            ("10.0.0.0/8,fd00::/8,1.1.1.1:81", "10.9.9.9 [fd00::1] 1.1.1.1:81", "1.1.1.1 11.0.0.1"),
            ("fd00::1,[fd00::2]:81", "[fd00::1]:9 [fd00::2]:81", "[fd00::2]"),
        ] {
            let proxies = all(&[("HTTP_PROXY", "p:1"), ("no_proxy", exceptions)]);
            let has_proxy = |host: &str| {
                let url = format!("http://{host}/").parse().unwrap();
                proxies.find(&Origin::of(&url).unwrap()).is_some()
            };
            for host in direct.split_whitespace() {
                assert!(!has_proxy(host), "{host} with {exceptions}");
            }
            for host in through.split_whitespace() {
                assert!(has_proxy(host), "{host} with {exceptions}");
            }
        }
    }

    #[test]
    fn each_scheme_has_its_variable() {
        let found = |variables: &[(&str, &str)], url: &str| {
            let to = Origin::of(&url.parse().unwrap()).unwrap();
            all(variables).find(&to).map(|proxy| proxy.target.address())
        };
        let both = [("HTTP_PROXY", "http://a"), ("https_proxy", "socks5://u:p@b")];
        assert_eq!(found(&both, "http://c/").unwrap(), "a:80");
        assert_eq!(found(&both, "https://c/").unwrap(), "b:1080");
        assert_eq!(found(&both[..1], "https://c/"), None);
        assert_eq!(
            found(&[("HTTP_PROXY", " "), ("http_proxy", "d:1")], "http://c/").unwrap(),
            "d:1"
        );
        // Under CGI, `HTTP_PROXY` is ignored, because it may come from a client's `Proxy` header.
        assert_eq!(found(&[("REQUEST_METHOD", "GET"), both[0]], "http://c/"), None);
        for no_proxy in ["http://", "ftp://a", "DIRECT ONLY"] {
            assert_eq!(found(&[("HTTPS_PROXY", no_proxy)], "https://c/"), None, "{no_proxy}");
        }
    }
}
