//! A small web service on two of the demo's agents. The demo shows that DNS returns both instances,
//! then kills one agent, and shows that DNS returns only the surviving instance.

use std::{
    convert::Infallible,
    fmt::Write as _,
    io,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RData, RecordType},
};
use http_body_util::Full;
use hyper::{Method, Response, body::Bytes, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::{
    net::{TcpListener, UdpSocket},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{AgentAddrs, Agents, Cluster, DemoError, Screen, addrs::client, poll, system};
use crate::client::http::HttpError;

/// The DNS name of the demo's web service.
const NAME: &str = "web.service.consul";
/// The pause before the demo kills an agent. The others detect a crash immediately only if the
/// agent has run for this long.
const LIVENESS_DELAY: Duration = Duration::from_secs(1);
/// Timeout of a DNS query.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of an HTTP request. It is long, so that a slow response is not mistaken for one that an
/// intention denies.
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

/// An instance of the service.
pub(super) struct Web {
    at: SocketAddr,
    text: String,
    task: Option<JoinHandle<()>>,
}

impl Web {
    /// Starts the HTTP server of this instance. After a stop, it reuses its port.
    pub(super) async fn start(&mut self) -> Result<(), DemoError> {
        let system = system("cannot start a web service");
        let listener = TcpListener::bind(self.at).await.map_err(system)?;
        self.at = listener.local_addr().map_err(system)?;
        self.task = Some(tokio::spawn(serve(listener, self.text.clone())));
        Ok(())
    }

    /// Closes the port of this instance.
    pub(super) async fn stop(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            let _ = task.await;
        }
    }
}

/// Shows how DNS finds the service, before and after the last agent is killed. Then it restarts
/// that agent, and returns the instance on it.
pub(super) async fn tour(
    agents: &mut Agents,
    all: &Cluster,
    screen: &mut Screen,
) -> Result<Web, DemoError> {
    let [first, others @ ..] = all;
    let [second, last] = others;
    offer(second).await?;
    let web = offer(last).await?;
    let found = until(first, others.len()).await?;
    screen.print(&format!(
        "{} agents offer a small web service. {} finds it in DNS:\n{}",
        others.len(),
        first.name,
        describe(&found).await
    ));
    sleep(LIVENESS_DELAY).await;
    agents.kill(all.len() - 1);
    let killed = Instant::now();
    let found = until(first, others.len() - 1).await?;
    screen.print(&format!(
        "{} was killed. {} ms later, DNS has only the others:\n{}\n",
        last.name,
        killed.elapsed().as_millis(),
        describe(&found).await
    ));
    agents.restart(all.len() - 1, last).map(|()| web)
}

/// Starts an instance and registers it with an agent.
async fn offer(agent: &AgentAddrs) -> Result<Web, DemoError> {
    let at = (agent.http.ip(), 0).into();
    let text = format!("Hello from {}", agent.name);
    let mut web = Web { at, text, task: None };
    web.start().await?;
    let service = json!({"Name": "web", "Port": web.at.port()});
    agent.send(Method::PUT, "/v1/agent/service/register", &service.to_string()).await.map(|()| web)
}

/// Answers each request with the same text.
async fn serve(listener: TcpListener, text: String) {
    while let Ok((stream, _)) = listener.accept().await {
        let text = Bytes::from(text.clone());
        let service = service_fn(move |_| {
            let answer = Response::new(Full::new(text.clone()));
            async move { Ok::<_, Infallible>(answer) }
        });
        // The task's result is ignored, because a client that disconnects early does no harm.
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// Waits until DNS returns this number of instances.
async fn until(agent: &AgentAddrs, count: usize) -> Result<Vec<(String, SocketAddr)>, DemoError> {
    poll(async || match lookup(agent.dns).await.unwrap_or_default() {
        found if found.len() == count => Ok(found),
        found => {
            let what = format!("{} has {} instances of {NAME}", agent.name, found.len());
            Err(DemoError::Service(what))
        }
    })
    .await
}

/// Asks a question over DNS.
pub(super) async fn ask(dns: SocketAddr, name: &str, kind: RecordType) -> io::Result<Message> {
    let mut question = Message::new(1, MessageType::Query, OpCode::Query);
    let name = Name::from_ascii(name).map_err(io::Error::other)?;
    question.add_query(Query::query(name, kind));
    let socket = UdpSocket::bind((dns.ip(), 0)).await?;
    socket.connect(dns).await?;
    socket.send(&question.to_vec().map_err(io::Error::other)?).await?;
    let mut answer = vec![0; 4096];
    let size = timeout(DNS_TIMEOUT, socket.recv(&mut answer)).await??;
    Message::from_vec(&answer[..size]).map_err(io::Error::other)
}

/// The nodes and addresses of all instances in DNS.
async fn lookup(dns: SocketAddr) -> io::Result<Vec<(String, SocketAddr)>> {
    let answer = ask(dns, NAME, RecordType::SRV).await?;
    let address = |target: &Name| {
        let mut records = answer.additionals.iter().filter(|r| r.name == *target);
        records.find_map(|r| match &r.data {
            RData::A(a) => Some(IpAddr::V4(a.0)),
            _ => None,
        })
    };
    let found = answer.answers.iter().filter_map(|r| match &r.data {
        RData::SRV(srv) => {
            let at = SocketAddr::new(address(&srv.target)?, srv.port);
            Some((srv.target.to_string(), at))
        }
        _ => None,
    });
    Ok(found.collect())
}

/// Sends an HTTP GET request to an address, and returns the body.
pub(super) async fn get(at: SocketAddr) -> Result<String, HttpError> {
    let answer = client(at).send(Method::GET, "/", HTTP_TIMEOUT).await?;
    Ok(String::from_utf8_lossy(&answer).into())
}

/// One line for each instance, with its answer over HTTP.
async fn describe(found: &[(String, SocketAddr)]) -> String {
    let mut out = String::new();
    for (node, at) in found {
        let answer = get(*at).await.unwrap_or_else(|e| e.to_string());
        // Writing to a string cannot fail.
        let _ = writeln!(out, "  {NAME}  {node}  {at}  \"{answer}\"");
    }
    out
}
