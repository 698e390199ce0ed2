//! Tests of checks with real servers and programs on this host.

use std::{fs, path::Path, sync::Arc, time::Duration};

use http_body_util::Full;
use hyper::{Request, Response, body::Bytes, server::conn, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate_base::task::Task;
use quorate_certificates::tls::{Certificates, TlsSettings};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    time::Instant,
};

use super::*;
use crate::services::CheckFields;

/// A port on which nothing listens. A just-released port would not do: another test may get it.
const CLOSED: &str = "127.0.0.1:1";

fn definition(fields: CheckFields) -> CheckDefinition {
    let id = Some("a".to_owned());
    let interval = Some(Duration::from_secs(10));
    CheckDefinition::new(CheckFields { id, interval, ..fields }).unwrap()
}

async fn run(check: &CheckDefinition, output_bytes: usize, tls: Option<&CheckTls>) -> Outcome {
    super::run(check, ProbeContext { tls, ..ProbeContext::new(check.timeout, output_bytes) }).await
}

async fn status_of(fields: CheckFields) -> (&'static str, String) {
    let outcome = run(&definition(fields), 20, None).await;
    (outcome.status.as_str(), outcome.output)
}

fn script(text: &str) -> CheckFields {
    let args = ["sh", "-c", text].map(str::to_owned).into();
    CheckFields { args, ..CheckFields::default() }
}

#[tokio::test]
async fn the_exit_code_of_a_script_is_its_status() {
    assert_eq!(status_of(script("echo fine >&2")).await, ("passing", "fine\n".into()));
    let silent = |code| format!("exit code {code}, without output");
    assert_eq!(status_of(script("exit 1")).await, ("warning", silent(1)));
    assert_eq!(status_of(script("exit 2")).await, ("critical", silent(2)));
    assert_eq!(status_of(script("echo no; exit 2")).await, ("critical", "no\n".into()));
    let killed = "killed by signal 15 (SIGTERM)";
    assert_eq!(status_of(script("kill $$")).await, ("critical", killed.into()));
    let both = format!("half\n{killed}");
    assert_eq!(status_of(script("printf half; kill $$")).await, ("critical", both));
    let long = "Captured 20 of 30 bytes\n...\n".to_owned() + &"b".repeat(20);
    assert_eq!(status_of(script(&format!("printf aaaaaaaaaa{}", "b".repeat(20)))).await.1, long);
    let args = vec!["/does/not/exist".to_owned()];
    let (status, output) = status_of(CheckFields { args, ..CheckFields::default() }).await;
    assert_eq!(status, "critical");
    assert_eq!(output, "cannot run '/does/not/exist': there is no such program");
}

#[tokio::test]
async fn a_program_that_does_not_start_has_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    for (number, (text, mode, want)) in [
        ("#!/no/python -u\n", "755", "its interpreter '/no/python' does not exist"),
        ("#!/bin/sh\r\nexit 0\r\n", "755", "its first line ends as on Windows; save the file"),
        ("exit 0\n", "755", "it is neither a program for this machine nor a script with a first"),
        ("#!/bin/sh\n", "644", "it is not executable for this agent; try chmod +x /"),
    ]
    .into_iter()
    .enumerate()
    {
        let path = dir.path().join(number.to_string()).display().to_string();
        // Let a shell write the file: an open write handle in this process could cause ETXTBSY.
        let write = "printf %s \"$1\" > \"$0\" && chmod $2 \"$0\"";
        let args = ["-c", write, &path, text, mode];
        let written = std::process::Command::new("sh").args(args).status();
        assert!(written.unwrap().success());
        let (status, output) =
            status_of(CheckFields { args: vec![path.clone()], ..CheckFields::default() }).await;
        assert_eq!(status, "critical");
        assert!(output.starts_with(&format!("cannot run '{path}': {want}")), "{output}");
    }
    let args = vec!["echo fine".to_owned()];
    let (_, output) = status_of(CheckFields { args, ..CheckFields::default() }).await;
    assert!(output.ends_with("write each word as an item of its own in args"), "{output}");
}

#[tokio::test]
async fn a_warning_from_docker_itself_is_critical() {
    let dir = tempfile::tempdir().unwrap();
    let docker = dir.path().join("docker").display().to_string();
    let fake = r#"#!/bin/sh
case "$*" in
    "exec up true") echo fine ;;
    "exec up false") echo low; exit 1 ;;
    "exec up missing") exit 127 ;;
    "exec paused "*) echo "Error response from daemon: it is paused" >&2; exit 1 ;;
    *inspect*" up") echo "WARNING: old" >&2; echo running ;;
    *inspect*" paused") echo paused ;;
    *) echo "Cannot connect to the Docker daemon" >&2; exit 1 ;;
esac
"#;
    // Let a shell write the file: an open write handle in this process could cause ETXTBSY.
    let write = "printf %s \"$1\" > \"$0\" && chmod +x \"$0\"";
    let written = std::process::Command::new("sh").args(["-c", write, &docker, fake]).status();
    assert!(written.unwrap().success());
    let context = ProbeContext::new(Duration::from_secs(60), 99);
    for (container, program, status, output) in [
        ("up", "true", CheckStatus::Passing, "fine\n"),
        ("up", "false", CheckStatus::Warning, "low\n"),
        ("up", "missing", CheckStatus::Critical, "exit code 127, without output"),
        ("paused", "true", CheckStatus::Critical, "Error response from daemon: it is paused\n"),
        ("gone", "true", CheckStatus::Critical, "Cannot connect to the Docker daemon\n"),
    ] {
        let args = [program.to_owned()];
        let run = script::run_in_container(&docker, container, &args, context).await;
        assert_eq!(run.unwrap(), (status, output.to_owned()), "{program} in {container}");
    }
    let none = script::run_in_container("/no/docker", "up", &["true".to_owned()], context).await;
    assert!(none.unwrap_err().to_string().starts_with("cannot run '/no/docker': "));
}

#[tokio::test]
async fn a_script_that_is_too_slow_is_killed_with_its_children() {
    let dir = tempfile::tempdir().unwrap();
    let pids = dir.path().join("pids");
    // The script starts a child that would sleep for a minute, and writes both process IDs.
    let text = format!("sleep 60 & echo $$ $! > {0}.new; mv {0}.new {0}; wait", pids.display());
    let check = definition(CheckFields { timeout: Some(Duration::from_secs(60)), ..script(&text) });
    let running = Task::start(async move { drop(run(&check, 20, None).await) });
    let started = Instant::now();
    let both = loop {
        match std::fs::read_to_string(&pids) {
            Ok(text) => break text,
            Err(_) => assert!(started.elapsed() < Duration::from_secs(30)),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    // Dropping the future kills the script in the same way as a timeout does.
    drop(running);
    for pid in both.split_whitespace() {
        let is_running = || {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            stat.rsplit(')').next().is_some_and(|s| !s.is_empty() && !s.starts_with(" Z"))
        };
        while is_running() {
            assert!(started.elapsed() < Duration::from_secs(50), "{pid} is still running");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    let slow = CheckFields { timeout: Some(Duration::from_millis(1)), ..script("sleep 60") };
    assert_eq!(status_of(slow).await, ("critical", "Timed out (1ms) running check".into()));
}

/// Runs an HTTP server for the checks on a free port, until the returned task is dropped.
async fn serve_http() -> (String, Task) {
    async fn answer(
        request: Request<hyper::body::Incoming>,
    ) -> Result<Response<Full<Bytes>>, hyper::http::Error> {
        let method = request.method().as_str();
        let path = request.uri().path();
        let header = |name| request.headers().get(name).and_then(|v| v.to_str().ok());
        let (code, body) = match (method, path) {
            ("POST", "/echo") => (200, header("x").unwrap_or_default().to_owned()),
            (_, "/moved") => (302, String::new()),
            (_, "/token") => (200, header("x-token").unwrap_or("none").to_owned()),
            (_, to) if to.starts_with("/to/") => (302, String::new()),
            ("GET", "/") => (200, request.uri().query().unwrap_or_default().to_owned()),
            ("GET", "/ok") => (200, header("authorization").unwrap_or("ok").to_owned()),
            (_, "/busy") => (429, "x".repeat(100) + &"y".repeat(20)),
            ("GET", "/headers") => {
                let names = ["user-agent", "accept", "connection"];
                (200, names.map(|name| header(name).unwrap_or_default()).join("; "))
            }
            _ => (500, String::new()),
        };
        let port = header("host").and_then(|host| host.rsplit_once(':')).map_or("", |(_, p)| p);
        let location = match path.strip_prefix("/to/") {
            Some(host) => format!("http://{host}:{port}/token"),
            None => "old/../ok".to_owned(),
        };
        Response::builder().status(code).header("location", location).body(Full::from(body))
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = Task::start(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let io = TokioIo::new(stream);
            tokio::spawn(conn::http1::Builder::new().serve_connection(io, service_fn(answer)));
        }
    });
    (address, task)
}

#[tokio::test]
async fn http_statuses() {
    let (address, _server) = serve_http().await;
    let url = |path: &str| format!("http://{address}{path}");
    let get = |path| {
        let http = Some(url(path));
        status_of(CheckFields { http, ..CheckFields::default() })
    };
    let ok = format!("HTTP GET {}: 200 OK Output: ok", url("/ok"));
    assert_eq!(get("/ok").await, ("passing", ok));
    assert_eq!(get("/moved").await.0, "passing");
    let busy =
        format!("HTTP GET {}: 429 Too Many Requests Output: {}", url("/busy"), "y".repeat(20));
    assert_eq!(get("/busy").await, ("warning", busy));
    assert_eq!(get("/other").await.0, "critical");
    // Unescaped characters in a URL are escaped, because other HTTP clients accept them too.
    let (status, output) = get("?q={a=\"b c\"}").await;
    assert!(status == "passing" && output.ends_with("=%7Ba=%22b%20c%22%7D"), "{output}");
    let http = Some(url("/headers"));
    let check = definition(CheckFields { http, ..CheckFields::default() });
    let headers = "Output: Consul Health Check; text/plain, text/*, */*; close";
    assert!(run(&check, 99, None).await.output.ends_with(headers));
    let post = CheckFields {
        http: Some(url("/echo")),
        method: Some("POST".into()),
        header: vec![("X".into(), vec!["from the header".into()])],
        ..CheckFields::default()
    };
    assert!(status_of(post).await.1.ends_with("Output: from the header"));
    let http = Some(format!("http://a:b@{address}/ok"));
    let user = status_of(CheckFields { http, ..CheckFields::default() }).await;
    assert_eq!(user.1, format!("HTTP GET http://a:***@{address}/ok: 200 OK Output: Basic YTpi"));
    let http = Some("ftp://a:b@c".into());
    let failed = status_of(CheckFields { http, ..CheckFields::default() }).await;
    assert!(failed.1.starts_with("GET \"ftp://a:***@c\": "), "{}", failed.1);
    for url in ["ftp://a", "localhost:8080", "localhost:8080/health"] {
        let http = Some(url.into());
        let (status, output) = status_of(CheckFields { http, ..CheckFields::default() }).await;
        let want = format!("GET \"{url}\": the URL must begin with http:// or https://");
        assert_eq!((status, output), ("critical", want));
    }
}

/// Writes a CA, and a certificate that it has signed for `node-1`.
fn issue(dir: &Path) -> TlsSettings {
    let write = |name: &str, text: String| {
        let file = dir.join(name);
        fs::write(&file, text).unwrap();
        Some(file)
    };
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let own = KeyPair::generate().unwrap();
    let key = KeyPair::generate().unwrap();
    let ca_file = write("ca.pem", ca.self_signed(&own).unwrap().pem());
    let certificate = CertificateParams::new(vec!["node-1".to_owned()]).unwrap();
    let certificate = certificate.signed_by(&key, &Issuer::new(ca, own)).unwrap();
    TlsSettings {
        ca_file,
        cert_file: write("a.pem", certificate.pem()),
        key_file: write("a-key.pem", key.serialize_pem()),
        verify_incoming: true,
        ..TlsSettings::default()
    }
}

#[tokio::test]
async fn a_check_can_use_the_certificates_of_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(issue(dir.path())).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http = Some(format!("https://{}/", listener.local_addr().unwrap()));
    let server = Arc::clone(&certificates);
    let _server = Task::start(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = quorate_host::net::TcpStream::Os(stream);
            let Ok((mut stream, _)) = server.accept(stream).await else { continue };
            let _ = stream.read(&mut [0; 4096]).await;
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await;
            let _ = stream.shutdown().await;
        }
    });
    let fields = CheckFields { http, ..CheckFields::default() };
    let check = definition(fields.clone());
    for (name, want) in [
        ("node-1", "200 OK Output: ok"),
        ("node-2", "the certificate is not for 127.0.0.1, but for node-1; set TLSServerName to"),
    ] {
        let tls = CheckTls { certificates: Arc::clone(&certificates), name: name.into() };
        let output = run(&check, 99, Some(&tls)).await.output;
        assert!(output.contains(want), "{output}");
    }
    let tls = CheckTls { certificates, name: "node-1".into() };
    let context = ProbeContext::new(check.timeout, 99);
    let context = ProbeContext { tls: Some(&tls), is_confined: true, ..context };
    let output = super::run(&check, context).await.output;
    assert!(output.contains("checks from labels have none"), "{output}");
    let (_, output) = status_of(CheckFields { tls_skip_verify: Some(true), ..fields }).await;
    assert!(
        output.contains("requires a certificate of its clients; set enable_agent_"),
        "{output}"
    );
}

#[tokio::test]
async fn a_port_without_tls_is_named() {
    let (address, _server) = serve_bytes(b"", false).await;
    let http = Some(format!("https://{address}/"));
    let (status, output) = status_of(CheckFields { http, ..CheckFields::default() }).await;
    let is_named = output.ends_with(
        "the server closed the connection; it may not expect TLS on \
                                     this port",
    );
    assert!(status == "critical" && is_named, "{output}");
}

/// Answers each connection with the same bytes, before there is a request, and keeps it open if
/// `keeps` is set.
async fn serve_bytes(answer: &'static [u8], keeps: bool) -> (String, Task) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let task = Task::start(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(answer).await;
            if keeps {
                open.push(stream);
            } else {
                let _ = stream.shutdown().await;
            }
        }
    });
    (address, task)
}

#[tokio::test]
async fn http_answers_of_simple_servers() {
    let long = Duration::from_secs(60);
    let brief = Duration::from_secs(1);
    let headers = "X: 1\r\n".repeat(1000);
    let many = format!("200 OK\r\n{headers}Content-Length: 2\r\n\r\nok");
    for (answer, keeps, timeout, want) in [
        (&*many, true, long, "200 OK Output: ok"),
        ("200 OK\r\nContent-Length: 2\r\n\r\nok", true, long, "200 OK Output: ok"),
        ("200 OK\r\n\r\nok", false, long, "200 OK Output: ok"),
        ("200 OK\nX: a\n  b\nContent-Length : 2\n\nok", false, long, "200 OK Output: ok"),
        (
            "200 OK\r\nContent-Length: 9\r\n\r\nok",
            false,
            long,
            "200 OK, but the answer is not complete: the connection was closed (2 bytes)",
        ),
        ("200 OK\r\nContent-Length: 9\r\n\r\n", true, brief, "did not come within 1s (0 bytes)"),
        (
            "",
            false,
            long,
            "closed the connection without an answer; if it expects TLS, use https://",
        ),
        ("SSH-2.0", false, long, "the answer is not HTTP; if the server expects TLS, use https://"),
    ] {
        let whole =
            if answer.starts_with('2') { format!("HTTP/1.1 {answer}") } else { answer.into() };
        let (address, _server) = serve_bytes(whole.leak().as_bytes(), keeps).await;
        let http = Some(format!("http://{address}"));
        let timeout = Some(timeout);
        let (status, output) =
            status_of(CheckFields { http, timeout, ..CheckFields::default() }).await;
        assert!(output.ends_with(want), "{answer:?}: {output}");
        assert_eq!(status == "passing", want.contains("Output"), "{answer:?}");
    }
}

#[tokio::test]
async fn an_http_answer_without_an_end_counts() {
    let (address, _server) = serve_bytes(b"HTTP/1.1 200 OK\r\n\r\nevent", true).await;
    let http = Some(format!("http://{address}"));
    // Retry with longer timeouts, because a busy machine may miss the short ones.
    for ms in [100, 1000, 10_000, 60_000] {
        let timeout = Some(Duration::from_millis(ms));
        let got = status_of(CheckFields { http: http.clone(), timeout, ..CheckFields::default() });
        let (status, output) = got.await;
        if status == "passing" && output.ends_with("200 OK Output: event") {
            return;
        }
    }
    panic!("the answer does not count");
}

#[tokio::test]
async fn redirects_take_no_passwords_to_other_hosts() {
    let (address, _server) = serve_http().await;
    let port = address.rsplit_once(':').unwrap().1;
    let moved = |path: &str| CheckFields {
        http: Some(format!("http://me:secret@{address}/to/{path}")),
        header: vec![("X-Token".into(), vec!["secret".into()])],
        ..CheckFields::default()
    };
    let (_, here) = status_of(moved("127.0.0.1")).await;
    assert!(here.ends_with("Output: secret"), "{here}");
    let (status, there) = status_of(moved("localhost")).await;
    assert!(status == "passing" && there.ends_with("Output: none"), "{port}: {there}");
    let stay = CheckFields { disable_redirects: Some(true), ..moved("127.0.0.1") };
    let (status, output) = status_of(stay).await;
    assert!(status == "critical" && output.contains("302 Found"), "{output}");
}

#[tokio::test]
async fn tcp_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = listener.local_addr().unwrap().to_string();
    let check = || CheckFields { tcp: Some(target.clone()), ..CheckFields::default() };
    assert_eq!(status_of(check()).await, ("passing", format!("TCP connect {target}: Success")));
    let refused = format!("dial tcp {CLOSED}: connect: connection refused");
    let tcp = Some(CLOSED.to_owned());
    assert_eq!(status_of(CheckFields { tcp, ..check() }).await, ("critical", refused));
    for (target, want) in [
        ("127.0.0.1", "dial tcp 127.0.0.1: missing port in address"),
        ("127.0.0.1:99999", "dial tcp 127.0.0.1:99999: invalid port \"99999\""),
        ("127.0.0.1:http", "dial tcp 127.0.0.1:http: invalid port \"http\""),
    ] {
        let tcp = Some(target.to_owned());
        let got = status_of(CheckFields { tcp, ..CheckFields::default() }).await;
        assert_eq!(got, ("critical", want.to_owned()));
    }
    let (plain, _server) = serve_bytes(b"HTTP/1.1 400 Bad Request\r\n\r\n", false).await;
    let tls = CheckFields { tcp: Some(plain), tcp_use_tls: Some(true), ..CheckFields::default() };
    let (status, output) = status_of(tls).await;
    let want = "TLS: the server does not speak TLS on this port; is it plain HTTP?";
    assert_eq!((status, output.as_str()), ("critical", want));
}

#[tokio::test]
async fn an_answer_to_a_datagram_passes() {
    let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = server.local_addr().unwrap().to_string();
    let _server = Task::start(async move {
        while let Ok((_, from)) = server.recv_from(&mut [0; 9]).await {
            let _ = server.send_to(b"hello", from).await;
        }
    });
    let check = |target: &str| CheckFields { udp: Some(target.into()), ..CheckFields::default() };
    let passes = format!("UDP connect {target}: Success");
    assert_eq!(status_of(check(&target)).await, ("passing", passes));
    let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let target = silent.local_addr().unwrap().to_string();
    let timeout = Some(Duration::from_millis(50));
    let late = format!("dial udp {target}: no answer to a datagram within 50ms");
    assert_eq!(status_of(CheckFields { timeout, ..check(&target) }).await, ("critical", late));
    let refused = format!("dial udp {CLOSED}: connection refused");
    assert_eq!(status_of(check(CLOSED)).await, ("critical", refused));
}

#[tokio::test]
async fn grpc_health() {
    use http_body_util::BodyExt;
    /// A gRPC health handler for which `up` is healthy, `down` is not, and other services are
    /// unknown.
    async fn answer(
        request: Request<hyper::body::Incoming>,
    ) -> Result<Response<impl hyper::body::Body<Data = Bytes, Error = hyper::Error>>, hyper::Error>
    {
        assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
        let body = request.into_body().collect().await?.to_bytes();
        let (code, status) = match &body[..] {
            [0, 0, 0, 0, 4, 0x0a, 2, b'u', b'p'] => ("0", 1),
            [0, 0, 0, 0, 6, 0x0a, 4, b'd', b'o', b'w', b'n'] => ("0", 2),
            [.., b'f', b'u', b'l', b'l'] | [.., b'o', b'v', b'e', b'r'] => ("0", 1),
            _ => ("5", 0),
        };
        let trailers = hyper::HeaderMap::from_iter([(
            hyper::header::HeaderName::from_static("grpc-status"),
            hyper::header::HeaderValue::from_static(code),
        )]);
        let mut message = vec![0, 0, 0, 0, 2, 0x08, status];
        if body.ends_with(b"full") || body.ends_with(b"over") {
            message.resize((64 << 10) + usize::from(body.ends_with(b"over")), 0);
        }
        let body = Full::<Bytes>::from(message).map_err(|e| match e {});
        Ok(Response::new(body.with_trailers(async { Some(Ok(trailers)) })))
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let _server = Task::start(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let io = TokioIo::new(stream);
            let builder = conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(io, service_fn(answer)));
        }
    });
    let ask = |service: &str| {
        let grpc = Some(format!("{address}/{service}"));
        status_of(CheckFields { grpc, ..CheckFields::default() })
    };
    assert_eq!(ask("up").await, ("passing", format!("gRPC check {address}/up: success")));
    let down = "gRPC application didn't report service healthy: status 2 (NOT_SERVING)";
    assert_eq!(ask("down").await, ("critical", down.into()));
    let unknown = r#"the service "other" is unknown there (gRPC error 5: not found)"#;
    assert_eq!(ask("other").await, ("critical", unknown.into()));
    assert_eq!(ask("full").await.0, "passing");
    assert_eq!(ask("over").await, ("critical", "length limit exceeded".into()));
    let ping = |h2ping_use_tls| {
        let h2ping = Some(address.to_string());
        status_of(CheckFields { h2ping, h2ping_use_tls, ..CheckFields::default() })
    };
    assert_eq!(ping(Some(false)).await, ("passing", "HTTP2 ping was successful".into()));
    // An HTTP/2 ping check uses TLS by default, so it fails against this plain-text server.
    let (status, output) = ping(None).await;
    assert!(status == "critical" && output.starts_with("TLS: "), "{output}");
    let (closed, _server) = serve_bytes(b"", false).await;
    let h2ping = Some(closed);
    let h2ping_use_tls = Some(false);
    let closed = status_of(CheckFields { h2ping, h2ping_use_tls, ..CheckFields::default() }).await;
    assert!(closed.1.contains("the server closed the connection; "), "{}", closed.1);
}
