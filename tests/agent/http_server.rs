//! Tests of the HTTP server with real connections: many waiting clients, Unix sockets and headers.

use std::{
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    process::Command,
    time::Duration,
};

use crate::support::{binary, eventually, lab, process::resident_kib, until};

const SOON: Duration = Duration::from_secs(30);
/// The number of concurrent blocking queries in the test. It is above the usual limit of 1024 open
/// files, so the agent has to raise that limit.
const WAITING: usize = 3000;
/// The most memory that one waiting query may use in a debug build.
const QUERY_KIB: u64 = 32;

#[test]
fn waiting_queries_do_not_keep_others_out() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").start();
    // Raise the test's limit of open files only now, so that the agent does not inherit the higher
    // limit and has to raise its own.
    quorate_host::process::raise_file_limit();
    let index = one.get("/v1/catalog/nodes").index();
    let before = resident_kib(one.process.pid());
    let ask = format!("GET /v1/catalog/nodes?index={index}&wait=10m HTTP/1.1\r\nHost: x\r\n\r\n");
    let mut waiting: Vec<TcpStream> = Vec::new();
    for _ in 0..WAITING {
        let mut stream = TcpStream::connect(one.http()).expect("the agent accepts it");
        stream.write_all(ask.as_bytes()).expect("the agent reads");
        waiting.push(stream);
    }
    eventually("all are connected", SOON, || one.metric("http_connections") >= WAITING as u64);
    assert_eq!(one.metric("http_connections_refused"), 0);
    if let (Some(before), Some(now)) = (before, resident_kib(one.process.pid())) {
        let each = now.saturating_sub(before) / WAITING as u64;
        assert!(each < QUERY_KIB, "{each} KiB for each waiting query");
    }
    let _two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").start();
    for mut stream in waiting {
        stream.set_read_timeout(Some(SOON)).expect("a timeout");
        let mut start = [0; 15];
        stream.read_exact(&mut start).expect("an answer");
        assert_eq!(&start, b"HTTP/1.1 200 OK");
    }
}

#[test]
fn http_on_a_unix_socket() {
    let Some(lab) = lab!() else { return };
    let path = lab.path("q.sock");
    let addr = format!("unix://{}", path.display());
    // Leave a stale socket file behind, as a killed agent does.
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a socket"));
    let config = lab.write(
        "http.hcl",
        &format!(
            "addresses {{ http = \"127.0.0.10 {addr}\" }}\nunix_sockets {{ mode = \"0770\" }}\n\
             http_config {{ response_headers {{ X-Frame-Options = \"DENY\" }} }}"
        ),
    );
    let one =
        lab.agent("agent-one", "127.0.0.10").arg(format!("-config-file={}", config.display()));
    let mut one = one.start();
    assert_eq!(one.get("/v1/agent/self").header("x-frame-options"), Some("DENY"));
    let mode = path.metadata().expect("the socket exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o770);
    let members = || {
        let mut command = Command::new(binary::path());
        command.arg("members").env("CONSUL_HTTP_ADDR", &addr).output().expect("the program starts")
    };
    let out = members();
    assert!(String::from_utf8_lossy(&out.stdout).contains("agent-one"), "{out:?}");

    // A second agent with the same socket path must fail to start, and leave the first agent's
    // socket working.
    let config = lab.write("only.json", &format!(r#"{{"addresses": {{"http": "{addr}"}}}}"#));
    let two =
        lab.agent("agent-two", "127.0.0.11").arg(format!("-config-file={}", config.display()));
    let mut second = two.spawn();
    assert_eq!(second.process.wait(SOON), Some(1));
    assert!(second.tail().contains("cannot listen on unix://"), "{}", second.tail());
    assert!(members().status.success());

    one.interrupt();
    one.process.wait(SOON);
    assert!(!path.exists());
    let _second = two.spawn();
    until("the second agent answers on the socket only", SOON, || {
        let out = members();
        if out.status.success() { Ok(()) } else { Err(format!("{out:?}")) }
    });
    assert!(TcpStream::connect(_second.http()).is_err());
}
