//! Ordinary HTTP and DNS clients. Each asks the agent of its own host.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request,
    body::{Bytes, Incoming},
    client::conn::http1,
};
use hyper_util::rt::TokioIo;
use quorate_host::net::TcpStream;
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

use crate::{cluster::MANAGEMENT, lock, socket::Stack};

const HTTP_TIMEOUT: Duration = Duration::from_secs(40);
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// `X-Consul-Index`.
    pub(crate) index: u64,
    /// `X-Consul-LastContact`.
    pub(crate) last_contact: Duration,
    pub(crate) body: Bytes,
}

impl Response {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().into()
    }
}

/// Whether a request needs a permission that no ordinary token has.
fn is_privileged(line: &str) -> bool {
    line.contains(" /v1/acl/")
        || line.ends_with("/invitation")
        || line.ends_with("/transfer-leader")
}

/// The token that goes with a request such as `GET /v1/kv/a`, if its client has `token`.
pub(crate) fn token_for(stack: &Stack, line: &str, token: &str) -> String {
    match &lock(&stack.network).stand_ins {
        Some(tokens) if token == MANAGEMENT && is_privileged(line) => tokens.operator.clone(),
        Some(tokens) if token == MANAGEMENT => tokens.application.into(),
        _ => token.into(),
    }
}

/// The HTTP and DNS client of one host. Its errors are strings, which go into failure messages.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) stack: Stack,
    /// The port of the HTTP API on the host's loopback address.
    pub(crate) port: u16,
}

impl Client {
    async fn connect(&self, port: u16) -> Result<TcpStream, String> {
        if lock(&self.stack.network).links[self.stack.host].is_off {
            return Err("the host is off".into());
        }
        let stream = self.stack.connect(SocketAddr::from(([127, 0, 0, 1], port))).await;
        stream.map(TcpStream::Simulated).map_err(|e| e.to_string())
    }

    /// Sends an HTTP request, and returns as soon as the headers of the response have arrived.
    async fn begin(
        &self,
        line: &str,
        token: &str,
        body: Bytes,
    ) -> Result<hyper::Response<Incoming>, String> {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        let request = Request::builder().method(method).uri(path).header("host", "localhost");
        let token = token_for(&self.stack, line, token);
        let request = request.header("x-consul-token", token).body(Full::new(body));
        let stream = TokioIo::new(self.connect(self.port).await?);
        let (mut sender, connection) = http1::handshake(stream).await.map_err(|e| e.to_string())?;
        tokio::spawn(connection);
        sender.send_request(request.expect("a valid request")).await.map_err(|e| e.to_string())
    }

    /// Whether a rekeying may have deleted the operator's token that goes with this request.
    pub(crate) fn may_be_outdated(&self, line: &str) -> bool {
        is_privileged(line) && lock(&self.stack.network).stand_ins.is_some()
    }

    /// Sends a request whose response does not end. Dropping the result closes the connection.
    pub(crate) async fn hold(&self, line: &str, body: String) -> Option<Incoming> {
        self.hold_with(line, MANAGEMENT, body).await
    }

    /// Like [`Self::hold`], with another token than the management token.
    pub(crate) async fn hold_with(
        &self,
        line: &str,
        token: &str,
        body: String,
    ) -> Option<Incoming> {
        let response = timeout(HTTP_TIMEOUT, self.begin(line, token, body.into())).await;
        let response = response.ok()?.ok().filter(|response| response.status() == 200)?;
        Some(response.into_body())
    }

    /// Sends a request with the management token, and returns only the status.
    pub(crate) async fn status(&self, line: &str, body: String) -> Option<u16> {
        self.send(line, MANAGEMENT, body.into()).await.ok().map(|response| response.status)
    }

    /// Sends a request such as `GET /v1/kv/a`.
    pub(crate) async fn send(
        &self,
        line: &str,
        token: &str,
        body: Bytes,
    ) -> Result<Response, String> {
        let exchange = async {
            let (head, body) = self.begin(line, token, body).await?.into_parts();
            let number = |name| head.headers.get(name).and_then(|v| v.to_str().ok()?.parse().ok());
            let index = number("x-consul-index").unwrap_or(0);
            let last_contact = Duration::from_millis(number("x-consul-lastcontact").unwrap_or(0));
            let body = body.collect().await.map_err(|e| e.to_string())?.to_bytes();
            if head.status == 200 {
                lock(&self.stack.network).acknowledged(line);
            } else if head.status == 403 && token == MANAGEMENT && !self.may_be_outdated(line) {
                let denial = format!("{line}: {}", String::from_utf8_lossy(&body));
                lock(&self.stack.network).denied.push((self.stack.host, denial));
            }
            Ok(Response { status: head.status.as_u16(), index, last_contact, body })
        };
        timeout(HTTP_TIMEOUT, exchange).await.unwrap_or_else(|_| Err("no answer".into()))
    }

    /// Sends a request with the management token. Any status but 200 is an error.
    pub(crate) async fn ask(&self, line: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        match self.send(line, MANAGEMENT, body.into()).await {
            Ok(response) if response.status == 200 => Ok(response),
            Ok(response) => Err(format!("{line}: {} {}", response.status, response.text())),
            Err(why) => Err(format!("{line}: {why}")),
        }
    }

    /// Asks this host's agent for the SRV records of `name`, and returns their ports.
    pub(crate) async fn lookup(&self, name: &str) -> Result<BTreeSet<u16>, String> {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).expect("a name"), RecordType::SRV));
        let query = query.to_vec().expect("a valid query");
        let exchange = async {
            let mut stream = self.connect(8600).await.ok()?;
            stream
                .write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat())
                .await
                .ok()?;
            let mut reply = vec![0; stream.read_u16().await.ok()?.into()];
            stream.read_exact(&mut reply).await.ok()?;
            Message::from_vec(&reply).ok()
        };
        let reply = timeout(SHORT_TIMEOUT, exchange).await.ok().flatten();
        let reply = reply.ok_or(format!("{name}: no answer"))?;
        let ports = reply.answers.iter().filter_map(|record| match &record.data {
            RData::SRV(srv) => Some(srv.port),
            _ => None,
        });
        match reply.metadata.response_code {
            ResponseCode::NoError | ResponseCode::NXDomain => Ok(ports.collect()),
            code => Err(format!("{name}: {code}")),
        }
    }

    /// Sends `bytes` to a port of any host, and returns what comes back in a short time.
    pub(crate) async fn exchange(&self, to: SocketAddr, bytes: &[u8]) -> Vec<u8> {
        let mut reply = Vec::new();
        let exchange = async {
            let mut stream = TcpStream::Simulated(self.stack.connect(to).await.ok()?);
            stream.write_all(bytes).await.ok()?;
            stream.read_to_end(&mut reply).await.ok()
        };
        let _ = timeout(SHORT_TIMEOUT, exchange).await;
        reply
    }

    /// Whether a program behind a local port sends back what it gets.
    pub(crate) async fn echoes(&self, port: u16) -> bool {
        let exchange = async {
            let mut stream = self.connect(port).await.ok()?;
            stream.write_u32(7).await.ok()?;
            stream.read_u32().await.ok()
        };
        timeout(SHORT_TIMEOUT, exchange).await == Ok(Some(7))
    }
}
