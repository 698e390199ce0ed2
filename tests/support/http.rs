//! A small blocking HTTP/1.1 client: one request per connection.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use serde_json::Value;

/// Timeout for a reply. It is longer than the blocking queries of the tests, and than a debug build
/// needs for the largest response on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    /// The status code.
    pub(crate) status: u16,
    /// The headers, with names in lower case.
    pub(crate) headers: Vec<(String, String)>,
    /// The decoded body.
    pub(crate) body: String,
}

impl Reply {
    /// The value of a header. `name` must be in lower case.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// Parses the body as JSON.
    ///
    /// # Panics
    /// If the body is not JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body)
            .unwrap_or_else(|e| panic!("{} is not JSON: {e}: {}", self.status, self.body))
    }

    /// The value of the header `X-Consul-Index`.
    ///
    /// # Panics
    /// If the header is missing.
    pub(crate) fn index(&self) -> u64 {
        let index = self.header("x-consul-index").and_then(|v| v.parse().ok());
        index.unwrap_or_else(|| panic!("no X-Consul-Index: {:?}", self.headers))
    }
}

/// Sends a request without a body.
///
/// # Errors
/// Fails if the connection fails or times out, or with `InvalidData` if the reply is not HTTP.
pub(crate) fn request(to: SocketAddr, method: &str, path: &str) -> io::Result<Reply> {
    request_with(to, method, path, b"")
}

/// Sends a request with a body.
///
/// # Errors
/// Fails if the connection fails or times out, or with `InvalidData` if the reply is not HTTP.
pub(crate) fn request_with(
    to: SocketAddr,
    method: &str,
    path: &str,
    body: &[u8],
) -> io::Result<Reply> {
    let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let length = match body.len() {
        0 => String::new(),
        n => format!("Content-Length: {n}\r\n"),
    };
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: {to}\r\n{length}Connection: close\r\n\r\n");
    stream.write_all(head.as_bytes())?;
    stream.write_all(body)?;
    read_reply(stream)
}

/// Reads a reply until the connection is closed.
///
/// # Errors
/// Fails if reading fails, or with `InvalidData` if the reply is not HTTP.
pub(crate) fn read_reply(mut stream: impl Read) -> io::Result<Reply> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    parse(&bytes).ok_or_else(|| {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        io::Error::new(io::ErrorKind::InvalidData, format!("invalid reply: {text:?}"))
    })
}

fn parse(bytes: &[u8]) -> Option<Reply> {
    let end = bytes.windows(4).position(|w| w == b"\r\n\r\n")?;
    let head = std::str::from_utf8(&bytes[..end]).ok()?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()?;
    let headers: Vec<(String, String)> = lines
        .filter_map(|l| l.split_once(':'))
        .map(|(n, v)| (n.to_ascii_lowercase(), v.trim().to_owned()))
        .collect();
    let mut reply = Reply { status, headers, body: String::new() };
    let raw = &bytes[end + 4..];
    let body = match reply.header("transfer-encoding") {
        Some("chunked") => dechunk(raw)?,
        _ => raw.to_vec(),
    };
    let announced = reply.header("content-length").map(str::parse::<usize>);
    if announced.is_some_and(|n| n != Ok(body.len())) {
        return None;
    }
    reply.body = String::from_utf8(body).ok()?;
    Some(reply)
}

fn dechunk(mut raw: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    loop {
        let end = raw.windows(2).position(|w| w == b"\r\n")?;
        let len = usize::from_str_radix(std::str::from_utf8(&raw[..end]).ok()?, 16).ok()?;
        raw = raw.get(end + 2..)?;
        out.extend_from_slice(raw.get(..len)?);
        raw = raw.get(len + 2..)?;
        if len == 0 {
            return Some(out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_with_length_and_in_chunks_are_parsed() {
        let plain =
            parse(b"HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\nA: b\r\n\r\nno").unwrap();
        assert_eq!((plain.status, plain.body.as_str(), plain.header("a")), (404, "no", Some("b")));
        let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
        assert_eq!(parse(chunked).unwrap().body, "abc");
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nno"), None);
        assert_eq!(parse(b"SSH-2.0\r\n\r\n"), None);
    }
}
