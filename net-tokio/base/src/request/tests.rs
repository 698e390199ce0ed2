//! Tests of requests with small servers and proxies on this host.

use std::{convert::Infallible, time::Duration};

use http_body_util::BodyExt;
use hyper::{
    Method, body::Incoming, header::PROXY_AUTHENTICATE, server::conn, service::service_fn, upgrade,
};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{RootCertStore, ServerConfig, crypto::ring},
};

use super::*;

/// A handler that echoes the request's version, URL, host and credentials.
async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let header = |name| request.headers().get(name).and_then(|v| v.to_str().ok()).unwrap_or("-");
    let seen = format!(
        "{:?} {} host {} auth {} proxy {} connection {}",
        request.version(),
        request.uri(),
        header("host"),
        header("authorization"),
        header("proxy-authorization"),
        header("connection"),
    );
    Ok(Response::new(Full::from(seen)))
}

/// A CONNECT proxy that requires the credentials `u:p@ss`, and maps every host name to localhost.
async fn tunnel(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let mut response = Response::new(Full::default());
    let password = request.headers().get(PROXY_AUTHORIZATION);
    if request.method() != Method::CONNECT || password.is_none_or(|p| p != "Basic dTpwQHNz") {
        *response.status_mut() = hyper::StatusCode::PROXY_AUTHENTICATION_REQUIRED;
        response.headers_mut().insert(PROXY_AUTHENTICATE, "Basic".parse().unwrap());
        return Ok(response);
    }
    let port = request.uri().port_u16().unwrap();
    tokio::spawn(async move {
        let mut client = TokioIo::new(upgrade::on(request).await.unwrap());
        let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let _ = copy_bidirectional(&mut client, &mut server).await;
    });
    Ok(response)
}

/// Starts a server for HTTP/1.1 without TLS.
async fn serve<F>(handle: fn(Request<Incoming>) -> F) -> (u16, Task)
where
    F: Future<Output = Result<Response<Full<Bytes>>, Infallible>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let task = Task::start(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let io = TokioIo::new(stream);
            let served = conn::http1::Builder::new().serve_connection(io, service_fn(handle));
            tokio::spawn(served.with_upgrades());
        }
    });
    (port, task)
}

/// Trusts the certificate of one server.
struct Trust(Arc<RootCertStore>);

impl Secure for Trust {
    async fn start(
        &self,
        stream: Box<dyn Duplex>,
        host: &str,
        protocols: &[&str],
        _: Limit,
    ) -> Result<Secured, HandshakeError> {
        #[allow(deprecated, reason = "no post-quantum algorithms are needed")]
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(Arc::clone(&self.0)).with_no_client_auth();
        Secured::start(config, stream, host, protocols)
            .await
            .map_err(|e| HandshakeError::Failed(e.to_string()))
    }

    fn words(&self, e: &rustls::Error) -> String {
        e.to_string()
    }
}

/// Starts a server with TLS for `web.example` that speaks only this protocol.
async fn serve_tls(protocol: &'static str) -> (u16, Trust, Task) {
    let names = vec!["web.example".to_owned()];
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(names).unwrap();
    let mut trusted = RootCertStore::empty();
    trusted.add(cert.der().clone()).unwrap();
    #[allow(deprecated, reason = "no post-quantum algorithms are needed")]
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let key = signing_key.serialize_der().try_into().unwrap();
    let mut config = config.with_single_cert(vec![cert.der().clone()], key).unwrap();
    config.alpn_protocols = vec![protocol.as_bytes().into()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let task = Task::start(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let io = TokioIo::new(stream);
            let service = service_fn(answer);
            if protocol == "h2" {
                let builder = conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(builder.serve_connection(io, service));
            } else {
                tokio::spawn(conn::http1::Builder::new().serve_connection(io, service));
            }
        }
    });
    (port, Trust(Arc::new(trusted)), task)
}

fn proxies(variables: &[(&str, String)]) -> Proxies {
    Proxies::new(|name| {
        variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone())
    })
}

/// Sends a request. Returns the body of the answer.
async fn get(
    url: &str,
    headers: &[(&str, &str)],
    proxies: &Proxies,
    trust: &Trust,
) -> Result<String, String> {
    let headers = headers.iter().map(|(name, value)| ((*name).into(), vec![(*value).into()]));
    let headers = headers.collect();
    let outgoing = Outgoing { url, method: "GET", headers, ..Outgoing::default() };
    let limit = Limit::new(Duration::from_secs(60));
    let (response, _connection) =
        send_through(proxies, outgoing, trust, limit).await.map_err(|e| e.to_string())?;
    let body = response.into_body().collect().await.map_err(|e| e.to_string())?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

#[tokio::test]
async fn a_proxy_gets_the_whole_url_and_its_own_password() {
    let (port, _server) = serve(answer).await;
    let trust = Trust(Arc::new(RootCertStore::empty()));
    let all =
        [("http_proxy", format!("u:p%40ss@127.0.0.1:{port}")), ("NO_PROXY", "b.example".into())];
    let proxies = proxies(&all);
    let seen = get("http://a:b@a.example:81?x=1", &[], &proxies, &trust).await.unwrap();
    let want = "HTTP/1.1 http://a.example:81/?x=1 host a.example:81 auth Basic YTpi proxy Basic \
                dTpwQHNz connection close";
    assert_eq!(seen, want);
    // Requests to localhost bypass the proxy.
    let seen = get(&format!("http://localhost:{port}/x"), &[], &proxies, &trust).await.unwrap();
    let want = format!("HTTP/1.1 /x host localhost:{port} auth - proxy - connection close");
    assert_eq!(seen, want);
}

#[tokio::test]
async fn requests_with_tls_go_through_a_tunnel_and_speak_the_protocol_of_the_server() {
    let (proxy, _proxy) = serve(tunnel).await;
    let with =
        |login: &str| proxies(&[("HTTPS_PROXY", format!("http://{login}127.0.0.1:{proxy}"))]);
    let proxies = with("u:p%40ss@");
    for (protocol, want) in [
        ("http/1.1", "HTTP/1.1 /x host web.example:PORT auth - proxy - connection close"),
        ("h2", "HTTP/2.0 https://web.example:PORT/x host - auth - proxy - connection -"),
    ] {
        let (port, trust, _server) = serve_tls(protocol).await;
        let url = format!("https://web.example:{port}/x");
        let seen = get(&url, &[], &proxies, &trust).await.unwrap();
        assert_eq!(seen, want.replace("PORT", &port.to_string()));
        let headers = [("Host", "virtual.example"), ("Connection", "close")];
        let seen = get(&url, &headers, &proxies, &trust).await.unwrap();
        assert!(seen.contains("virtual.example"), "{seen}");
        let e = get(&url, &[], &with(""), &trust).await.unwrap_err();
        let want = format!(
            "proxy 127.0.0.1:{proxy}: no connection to web.example:{port}: 407 Proxy \
             Authentication Required"
        );
        assert_eq!(e, want);
    }
}

#[test]
fn passwords_in_urls_have_codes_and_every_user_a_colon() {
    for (url, want) in [
        ("http://user:p%40ss@h/", Some("Basic dXNlcjpwQHNz")),
        ("http://token@h/", Some("Basic dG9rZW46")),
        ("http://a:b:c@h/", Some("Basic YTpiOmM=")),
        ("http://:x@h/", Some("Basic Ong=")),
        ("http://h/@", None),
    ] {
        let found = url::basic(&url::parse(url).unwrap());
        assert_eq!(found.as_ref().map(|v| v.to_str().unwrap()), want, "{url}");
    }
}
