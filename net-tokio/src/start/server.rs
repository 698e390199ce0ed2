//! Starts the parts that only servers have: Raft, snapshots, and the handler of forwarded requests.

use std::{sync::Arc, time::Duration};

use quorate_agent::{
    dns::{self, Zone},
    external,
    handle::AgentHandle,
    rpc::message::{Asked, Replied},
    servers::{self, Answers, LocalRequest, StoreParts, StoreServer},
    snapshots,
};
use quorate_base::task::{BoxFuture, Task};
use quorate_host::{net::TcpListener, random};
use quorate_http::{HttpConfig, HttpStreams};
use store::{
    access::{Caller, Sender},
    server::{Call, Control, Response},
};
use tokio::{io::DuplexStream, sync::mpsc, time::timeout};

use super::{
    config::AgentConfig,
    error::{Service, StartError},
};

/// How long a server waits for its Raft data to load before it starts gossip. An unreadable file
/// usually fails within this time. A large one continues in the background, so that other members
/// do not declare the server failed.
const STORE_OPEN_WAIT: Duration = Duration::from_millis(500);

/// Starts the Raft server on `listener`, the server port. Does nothing on a client, which has none.
pub(super) async fn start(
    handle: &AgentHandle,
    config: &AgentConfig,
    listener: Option<TcpListener>,
    dns: Option<Arc<dns::Responder>>,
    requests: mpsc::Receiver<LocalRequest>,
) -> Result<Option<StoreServer>, StartError> {
    let Some((listener, dns)) = listener.zip(dns) else { return Ok(None) };
    let shortest_ttl = config.server.session_ttl_min.as_millis();
    let control = Control {
        seen: Arc::clone(handle.access().seen()),
        datacenter: config.label.to_string(),
        switch: config.access.switch,
        management: config.access.management.clone(),
        primary: config.access.primary.clone(),
        autopilot: config.server.autopilot,
        shortest_ttl_ms: u64::try_from(shortest_ttl).unwrap_or(u64::MAX),
        entries: config.server.entries.clone(),
        quotas: config.server.quotas,
        cluster_id: config.server.cluster_id.clone(),
    };
    let mut store = servers::start(StoreParts {
        node: handle.node().clone(),
        store: Arc::clone(handle.store()),
        requests,
        listener,
        max_connections: config.server.max_connections,
        data_dir: config.data_dir.clone(),
        control,
        answers: answers(config, handle, dns),
    })
    .map_err(StartError::Store)?;
    if let Ok(opened) = timeout(STORE_OPEN_WAIT, store.opened()).await {
        opened.map_err(StartError::Store)?;
    }
    Ok(Some(store))
}

/// Starts scheduled snapshots, and the task that reconciles external nodes with the Raft log.
pub(super) fn start_tasks(handle: &AgentHandle, config: &AgentConfig) -> Vec<Task> {
    if !config.role.is_server() {
        return Vec::new();
    }
    let follow = Task::start(external::follow(handle.clone()));
    let wanted = config.server.snapshots.clone();
    let dir = wanted.directory(config.data_dir.as_deref());
    let note = |dir| Task::start(snapshots::note_if_local(handle.clone(), wanted.clone(), dir));
    let note = config.data_dir.clone().map(note);
    let save = dir.map(|dir| Task::start(snapshots::run(handle.clone(), wanted, dir)));
    save.into_iter().chain(note).chain([follow]).collect()
}

/// Answers the HTTP and DNS requests that other agents forward to this server.
#[derive(Debug)]
struct ForwardedRequests {
    http: HttpStreams,
    dns: Arc<dns::Responder>,
}

/// Creates the responder for DNS queries that other agents forward. A client has none.
pub(super) fn dns_responder(
    handle: &AgentHandle,
    config: &AgentConfig,
) -> Result<Option<Arc<dns::Responder>>, StartError> {
    if !config.role.is_server() {
        return Ok(None);
    }
    let failed =
        |e: dns::ZoneError| StartError::Server { service: Service::DnsUdp, reason: e.to_string() };
    let zone = Zone::new(&handle.info, config.dns.clone()).map_err(failed)?;
    let seed = random::u64().map_err(StartError::Random)?;
    Ok(Some(Arc::new(dns::Responder::new(handle.clone(), zone, seed))))
}

/// Creates the handler for HTTP and DNS requests that other agents forward to this server.
fn answers(
    config: &AgentConfig,
    handle: &AgentHandle,
    dns: Arc<dns::Responder>,
) -> Arc<dyn Answers> {
    let http = HttpConfig { ui: false, reload: None, ..config.http.clone() };
    Arc::new(ForwardedRequests { http: HttpStreams::for_agents(handle.clone(), http), dns })
}

impl Answers for ForwardedRequests {
    fn answer<'a>(&'a self, caller: &'a Caller, asked: Asked) -> BoxFuture<'a, Replied> {
        Box::pin(async move {
            match asked {
                Asked::Ping => Replied::Pong,
                Asked::Http { method, target, headers, body } => {
                    self.http.answer(&method, &target, headers, body).await
                }
                Asked::Dns { query, is_tcp, prepared, is_outside } => {
                    let other = dns::Other::new(caller, &prepared, is_outside);
                    let reply = dns::reply_to_other(&self.dns, &query, is_tcp, &other).await;
                    Replied::Dns(reply.into())
                }
            }
        })
    }

    fn is_for_clients(&self, asked: &Asked) -> bool {
        let Asked::Http { method, target, body, .. } = asked else { return false };
        self.http.is_for_clients(method, target, body)
    }

    fn vet<'a>(
        &'a self,
        sender: &'a Sender,
        call: &'a mut Call,
    ) -> BoxFuture<'a, Result<(), Response>> {
        self.http.vet(sender, call)
    }

    fn serve(&self, stream: DuplexStream, is_near: bool) -> BoxFuture<'_, ()> {
        Box::pin(self.http.serve_snapshots(stream, is_near))
    }
}
