//! Tests of the client with servers on this host.

use super::*;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
};

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn client(port: u16) -> Client {
    let endpoint = Endpoint::Tcp { host: "127.0.0.1".into(), port };
    Client::new(endpoint, vec![("x-consul-token", "secret".into())])
}

/// Answers one connection with `answer`. Returns the request.
async fn serve(listener: TcpListener, answer: &'static str) -> String {
    let (mut s, _) = listener.accept().await.unwrap();
    let mut got = Vec::new();
    while !got.ends_with(b"\r\n\r\n") {
        let mut buf = [0; 512];
        let n = s.read(&mut buf).await.unwrap();
        got.extend_from_slice(&buf[..n]);
    }
    s.write_all(answer.as_bytes()).await.unwrap();
    String::from_utf8(got).unwrap()
}

async fn ask(answer: &'static str) -> (Result<Bytes, HttpError>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let limit = Duration::from_secs(20);
    let c = client(port);
    tokio::join!(c.send(Method::PUT, "/v1/x", limit), serve(listener, answer))
}

#[test]
fn answers_and_error_statuses() {
    runtime().block_on(async {
        let (got, request) = ask("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
        assert_eq!(got.unwrap(), "hi");
        assert!(request.starts_with("PUT /v1/x HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("x-consul-token: secret\r\n"), "{request}");
        let (got, _) = ask("HTTP/1.1 500 X\r\ncontent-length: 6\r\n\r\nno go\n").await;
        assert_eq!(got.unwrap_err().to_string(), "Unexpected response code: 500 (no go)");
        let (got, _) = ask("nonsense\r\n\r\n").await;
        assert!(got.unwrap_err().to_string().starts_with("Put \"http://127.0.0.1:"));
    });
}

#[test]
fn timeouts_and_refused_connections() {
    runtime().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let slow = client(port).send(Method::GET, "/x", Duration::from_millis(50)).await;
        assert!(slow.unwrap_err().to_string().contains("no answer within"));
        // Bound, but not listening: the port refuses connections, and no other process can
        // take it.
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let port = refusing.local_addr().unwrap().port();
        let e = client(port).send(Method::GET, "/x", Duration::from_secs(20)).await;
        assert_eq!(
            e.unwrap_err().to_string(),
            format!(
                "Get \"http://127.0.0.1:{port}/x\": dial tcp 127.0.0.1:{port}: connect: \
                 connection refused; is an agent running there? -http-addr names another one"
            )
        );
    });
}

#[test]
fn closed_and_reset_connections_are_told_apart() {
    runtime().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let cut = async |reset| {
            let (mut s, _) = listener.accept().await.unwrap();
            let mut request = [0; 512];
            assert!(s.read(&mut request).await.unwrap() > 0);
            if reset {
                s.set_zero_linger().unwrap();
            }
        };
        for (reset, want) in [(false, "EOF"), (true, "connection reset by peer")] {
            let c = client(port);
            let limit = Duration::from_secs(20);
            let (got, ()) = tokio::join!(c.send(Method::GET, "/x", limit), cut(reset));
            let want = format!("Get \"http://127.0.0.1:{port}/x\": {want}");
            assert_eq!(got.unwrap_err().to_string(), want);
        }
    });
}

#[tokio::test]
async fn an_answer_above_the_limit_is_refused() {
    for (limit, want) in
        [(5, Ok("12345".into())), (4, Err("the answer has more than 4 bytes".into()))]
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let c = client(listener.local_addr().unwrap().port());
        let ask = async {
            let answer = c.open(&Method::GET, "/x", whole(Bytes::new())).await.unwrap();
            collect_up_to(answer, limit).await.map_err(|e| e.to_string())
        };
        let answer = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n12345";
        assert_eq!(tokio::join!(ask, serve(listener, answer)).0, want);
    }
}
