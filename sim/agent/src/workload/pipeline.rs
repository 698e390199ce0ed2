//! An HTTP client that pipelines its requests, so that the agent handles them back to back, as it
//! does for a fast local script. Waiting for each response would let several ticks of simulated
//! time pass between two requests.

use std::{fmt::Write as _, net::SocketAddr, time::Duration};

use quorate_host::net::TcpStream;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use super::User;
use crate::{
    client::{Response, token_for},
    cluster::MANAGEMENT,
    lock,
    socket::Stack,
};

const HTTP_PORT: u16 = 8500;
/// Time after which a client gives up on a change, and repeats it at another agent.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The method and the path, such as `GET /v1/kv/a`.
    pub(crate) line: String,
    pub(crate) token: String,
    pub(crate) body: String,
}

impl Request {
    /// A request with the management token.
    pub(super) fn new(line: impl Into<String>, body: &impl ToString) -> Self {
        Self { line: line.into(), token: MANAGEMENT.into(), body: body.to_string() }
    }
}

/// Why a request has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    Closed,
    TimedOut,
}

/// A connection on which all requests have been sent.
pub(super) struct Pipeline {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Pipeline {
    /// The next response. After an error, there is no further one.
    pub(super) async fn receive(&mut self, patience: Duration) -> Result<Response, Silence> {
        let read = async {
            loop {
                if let Some(response) = take_response(&mut self.received) {
                    return Ok(response);
                }
                self.received.reserve(4096);
                if !matches!(self.stream.read_buf(&mut self.received).await, Ok(1..)) {
                    return Err(Silence::Closed);
                }
            }
        };
        timeout(patience, read).await.unwrap_or(Err(Silence::TimedOut))
    }
}

fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|window| window == pattern)
}

/// Removes the first response, if it is complete.
fn take_response(received: &mut Vec<u8>) -> Option<Response> {
    let mut end = find(received, b"\r\n\r\n")? + 4;
    let head = String::from_utf8_lossy(&received[..end]).to_ascii_lowercase();
    let number = |name: &str| head.split_once(name)?.1.lines().next()?.parse::<u64>().ok();
    let mut body = Vec::new();
    if head.contains("transfer-encoding: chunked") {
        loop {
            let start = end + find(received.get(end..)?, b"\r\n")?;
            let size =
                usize::from_str_radix(str::from_utf8(&received[end..start]).ok()?, 16).ok()?;
            end = start + size + 4;
            body.extend(&received.get(..end)?[start + 2..end - 2]);
            if size == 0 {
                break;
            }
        }
    } else {
        body.extend(received.get(end..end + number("content-length: ").unwrap_or(0) as usize)?);
        end += body.len();
    }
    received.drain(..end);
    let status = head.get(9..12)?.parse().ok()?;
    let index = number("x-consul-index: ").unwrap_or(0);
    Some(Response { status, index, last_contact: Duration::ZERO, body: body.into() })
}

impl User {
    pub(super) fn stack_of(&self, host: usize) -> Stack {
        Stack { network: self.machine.stack.network.clone(), host }
    }

    /// Connects to `127.0.0.1:port` on `host`, as a program that runs there would.
    pub(super) async fn connect_on(&self, host: usize, port: u16) -> Option<TcpStream> {
        let stack = self.stack_of(host);
        if lock(&stack.network).links[host].is_off {
            return None;
        }
        let connecting = stack.connect(SocketAddr::from(([127, 0, 0, 1], port)));
        timeout(Duration::from_secs(1), connecting).await.ok()?.ok().map(TcpStream::Simulated)
    }

    /// Sends one request to the agent of `host`, and returns the response if it arrives in time.
    pub(super) async fn exchange(&self, host: usize, request: Request) -> Option<Response> {
        self.pipeline(host, &[request]).await?.receive(CHANGE_TIMEOUT).await.ok()
    }

    /// Sends requests to the agent of `host` on one connection. Returns `None` if none was sent.
    pub(super) async fn pipeline(&self, host: usize, requests: &[Request]) -> Option<Pipeline> {
        let mut stream = self.connect_on(host, HTTP_PORT).await?;
        let mut text = String::new();
        for Request { line, token, body } in requests {
            let length = body.len();
            let token = token_for(&self.machine.stack, line, token);
            // Writing to a string cannot fail.
            let _ = write!(
                text,
                "{line} HTTP/1.1\r\nhost: localhost\r\nx-consul-token: {token}\r\n\
                 content-length: {length}\r\n\r\n{body}"
            );
        }
        stream.write_all(text.as_bytes()).await.ok()?;
        Some(Pipeline { stream, received: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_taken_once_they_are_complete() {
        let stream = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n2\r\nbc\r\n\
                      0\r\n\r\nHTTP/1.1 403 Forbidden\r\ncontent-length: 2\r\n\r\nno";
        let mut received = Vec::new();
        let mut taken = Vec::new();
        for byte in stream.bytes() {
            received.push(byte);
            taken.extend(take_response(&mut received).map(|r| (r.status, r.text())));
        }
        assert_eq!(taken, [(200, "abc".to_owned()), (403, "no".to_owned())]);
        assert!(received.is_empty());
    }
}
