//! Forwards HTTP and DNS requests to other datacenters, and copies the primary datacenter's data.
//!
//! A server in the WAN pool sends such a request itself. Other agents forward it through a local
//! server. The remote server answers as if the client had asked it directly.
//!
//! - `replication` copies ACLs, intentions and the mesh CA from the primary datacenter.
//! - `datacenters` has the WAN pool, and a server's connections to other datacenters.
//! - `trust` accepts certificates that other datacenters have issued.

mod datacenters;
pub(crate) mod replication;
#[cfg(test)]
mod tests;
mod trust;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use quorate_catalog::view::View;
use quorate_core::NodeId;
use store::{
    access::Caller,
    client::{Delivery, LEADER_POLL_INTERVAL},
    limits::MAX_FAILOVER_DATACENTERS,
    manage::ops::Link,
    prepared::Failover,
    server,
};
use tokio::{
    io::DuplexStream,
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    rpc::{
        message::{Asked, Passed, Replied, Request, Response},
        stream::STREAMS_SINCE,
    },
    server_links::{ServerLinks, other_servers},
    store_error::StoreError,
};
use datacenters::UNREACHABLE_TIMEOUT;

pub use datacenters::{Datacenter, Datacenters};

/// Time limit for a forwarded request. It covers a blocking query of ten minutes plus its jitter.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(11 * 60);
/// Time limit for connecting to a server of another datacenter.
const WAN_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after the agent's start during which a request waits for the agent's certificate.
const FIRST_CERTIFICATE_TIME: Duration = Duration::from_secs(5);

/// Forwards whole requests to servers, mostly of other datacenters. Every agent has one. Clones are
/// cheap.
#[derive(Clone)]
pub(crate) struct Federation {
    view: Arc<ArcSwap<View>>,
    servers: Arc<ServerLinks>,
    /// The WAN pool, if this agent is a server in it.
    datacenters: Option<Arc<Datacenters>>,
    /// On a server of a secure secondary datacenter, what its Raft log says about the primary.
    pub(crate) link: watch::Sender<Option<Link>>,
    /// Until then, a request that reaches no server is repeated.
    patient_until: Instant,
}

impl Federation {
    pub(crate) fn new(servers: Arc<ServerLinks>, datacenters: Option<Arc<Datacenters>>) -> Self {
        let patience =
            if awaits_certificate(&servers) { FIRST_CERTIFICATE_TIME } else { Duration::ZERO };
        Self {
            view: Arc::clone(&servers.view),
            servers,
            datacenters,
            link: watch::Sender::default(),
            patient_until: Instant::now() + patience,
        }
    }

    /// The WAN pool. `None` if this agent is not a server in it.
    pub(crate) const fn datacenters(&self) -> Option<&Arc<Datacenters>> {
        self.datacenters.as_ref()
    }

    /// Whether this is a server of a secure secondary datacenter.
    pub(crate) fn is_linked(&self) -> bool {
        self.link.borrow().is_some()
    }

    /// Forwards a request to a server of `datacenter`, which may be the local datacenter if
    /// `Answers::is_for_clients` allows the request.
    pub(crate) async fn pass(
        &self,
        caller: &Caller,
        datacenter: &str,
        asked: Asked,
    ) -> Result<Replied, StoreError> {
        let passed = Passed { datacenter: datacenter.to_owned(), asked };
        self.send(datacenter, Request::Pass(caller.clone(), Box::new(passed))).await
    }

    /// Like [`Self::pass`], for a request that is complete.
    pub(crate) async fn send(
        &self,
        datacenter: &str,
        request: Request,
    ) -> Result<Replied, StoreError> {
        let response = match self.datacenters() {
            Some(all) => all.ask(request).await,
            None => {
                let servers = other_servers(&self.view.load()).collect();
                self.pass_to_server(request, servers).await
            }
        };
        match response {
            Response::Passed(reply) => Ok(reply),
            Response::NoPath(false) => Err(StoreError::NoDatacenter),
            Response::Store(server::Response::Unknown) => Err(StoreError::Unknown),
            Response::Store(server::Response::Denied(why)) => Err(StoreError::Denied(why)),
            Response::NoPath(true) => Err(StoreError::CutOff(datacenter.to_owned())),
            _ => Err(StoreError::NoServer(datacenter.to_owned())),
        }
    }

    /// Lets a server of this datacenter answer a request that a client may not carry out itself.
    /// The server with the name `last` is asked only if no other one answers.
    pub(crate) async fn pass_to_own_server(
        &self,
        caller: &Caller,
        asked: Asked,
        last: Option<&str>,
    ) -> Result<Replied, StoreError> {
        let view = self.view.load_full();
        let last = last.and_then(|name| view.member_by_name(name)).map(|m| m.record.id);
        let leader = view.lead().map(|(id, _)| id);
        let is_suspect = |id| view.by_id(id).is_some_and(|m| m.suspect);
        let mut servers = Vec::from_iter(other_servers(&view));
        servers.sort_by_key(|id| (Some(*id) == last, is_suspect(*id), Some(*id) != leader));
        let passed = Passed { datacenter: view.label.to_string(), asked };
        drop(view);
        match self.pass_to_server(Request::Pass(caller.clone(), Box::new(passed)), servers).await {
            Response::Passed(reply) => Ok(reply),
            Response::Store(server::Response::Unknown) => Err(StoreError::Unknown),
            Response::Store(server::Response::Denied(why)) => Err(StoreError::Denied(why)),
            _ => Err(StoreError::NoLeader(
                "this cluster enforces host policies, so this request needs a server, and none \
                 answers"
                    .into(),
            )),
        }
    }

    /// The names of all datacenters, the nearest first. Nothing if no server answers.
    pub(crate) async fn datacenter_names(&self) -> Vec<String> {
        if let Some(all) = self.datacenters() {
            return all.by_distance().await.into_iter().map(|d| d.name).collect();
        }
        let servers = other_servers(&self.view.load()).collect();
        self.names_known_to(servers).await
    }

    /// Whether one of the other servers of this datacenter knows another datacenter.
    pub(crate) async fn has_federated_server(&self) -> bool {
        let servers = Vec::from_iter(other_servers(&self.view.load()));
        for server in servers {
            if self.names_known_to(vec![server]).await.len() > 1 {
                return true;
            }
        }
        false
    }

    /// The names of all datacenters, according to the first of the `servers` that answers.
    async fn names_known_to(&self, servers: Vec<NodeId>) -> Vec<String> {
        let datacenter = self.view.load().label.to_string();
        let method = "GET".into();
        let target = "/v1/catalog/datacenters".into();
        let asked = Asked::Http { method, target, headers: Vec::new(), body: Default::default() };
        let request = Request::Pass(Caller::Anybody, Box::new(Passed { datacenter, asked }));
        match self.pass_to_server(request, servers).await {
            Response::Passed(Replied::Http { body, .. }) => {
                serde_json::from_slice(&body).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    /// The other datacenters that a prepared query fails over to, in the order in which to try
    /// them.
    pub(crate) async fn datacenters_for(&self, failover: &Failover) -> Vec<String> {
        let own = self.view.load().label.to_string();
        let nearest = match failover.nearest_n {
            0 => Vec::new(),
            _ => self.datacenter_names().await,
        };
        let others = nearest.iter().filter(|name| !name.eq_ignore_ascii_case(&own));
        let nearest = others.take(failover.nearest_n as usize).map(String::as_str);
        let mut all: Vec<String> = Vec::new();
        for name in nearest.chain(failover.listed().take(MAX_FAILOVER_DATACENTERS)) {
            let is_known = |known: &String| known.eq_ignore_ascii_case(name);
            if !name.is_empty() && !is_known(&own) && !all.iter().any(is_known) {
                all.push(name.to_owned());
            }
        }
        all
    }

    /// Sorts datacenter names by round-trip time from the local datacenter. Those with an unknown
    /// distance come last.
    pub(crate) async fn nearest_first(&self, names: &[String]) -> Vec<String> {
        let known = self.datacenter_names().await;
        let mut sorted = names.to_vec();
        sorted.sort_by_key(|name| {
            known.iter().position(|k| k.eq_ignore_ascii_case(name)).unwrap_or(usize::MAX)
        });
        sorted
    }

    /// Like [`Self::ask_in_turn`], with patience for an agent that has started without a
    /// certificate, as after `join` in an adoption. It serves its clients meanwhile, but no server
    /// talks to it, and a request can still share a connection attempt from before the certificate.
    async fn pass_to_server(&self, request: Request, servers: Vec<NodeId>) -> Response {
        while Instant::now() < self.patient_until {
            if !awaits_certificate(&self.servers) {
                let response = self.ask_in_turn(&request, &servers).await;
                if response != refused() {
                    return response;
                }
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
        self.ask_in_turn(&request, &servers).await
    }

    /// Asks these servers of this datacenter in turn to forward a request to its datacenter.
    async fn ask_in_turn(&self, request: &Request, servers: &[NodeId]) -> Response {
        let start = Instant::now();
        let repeats = request.passed().is_some_and(|passed| passed.asked.can_repeat());
        // `last` is returned if no other server forwards the request. It starts as "unknown
        // datacenter" on a server, which may be the only one, and as "no server reached" on a
        // client agent.
        let is_alone = self.view.load().local().is_some_and(|m| m.record.role.is_server());
        let mut last = if is_alone { Response::NoPath(false) } else { refused() };
        for &server in servers {
            match self.servers.attempt_there(server, request.clone(), FORWARD_TIMEOUT, false).await
            {
                // A server that has just started may not know the datacenter yet, so try the
                // others.
                Delivery::Answered(Response::NoPath(is_known)) => {
                    last = Response::NoPath(is_known || last == Response::NoPath(true));
                    if is_known && start.elapsed() >= UNREACHABLE_TIMEOUT {
                        break;
                    }
                }
                Delivery::Answered(Response::Store(
                    server::Response::NotLeader | server::Response::Upgrade(_),
                )) => {}
                Delivery::Answered(response) => return response,
                Delivery::Lost if !repeats => return server::Response::Unknown.into(),
                Delivery::Lost | Delivery::NotSent => {}
            }
        }
        last
    }

    /// Opens a snapshot stream toward another datacenter: to one of its servers if this agent is in
    /// the WAN pool, and otherwise to a local server, which forwards the request.
    /// Returns `None` if that server is too old for streams.
    pub(crate) async fn stream_to(
        &self,
        datacenter: &str,
    ) -> Result<Option<DuplexStream>, StoreError> {
        let Some(all) = self.datacenters().map(Arc::clone) else {
            let knows_streams = |id: &NodeId| self.servers.links.knows(*id, STREAMS_SINCE);
            let (new, old): (Vec<_>, Vec<_>) =
                other_servers(&self.view.load()).partition(knows_streams);
            for server in new {
                if let Some(stream) = self.servers.links.stream(server).await {
                    return Ok(Some(stream));
                }
            }
            return match old.is_empty() {
                true => Err(StoreError::NoServer(datacenter.to_owned())),
                false => Ok(None),
            };
        };
        let name = datacenter.to_ascii_lowercase();
        if !all.knows(&name) {
            return Err(StoreError::NoDatacenter);
        }
        let end = Instant::now() + WAN_CONNECT_TIMEOUT;
        while Instant::now() < end {
            if let Some(server) = all.way(&name) {
                if !all.links.knows(server, STREAMS_SINCE) {
                    return Ok(None);
                }
                if let Some(stream) = all.links.stream(server).await {
                    return Ok(Some(stream));
                }
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
        Err(StoreError::CutOff(datacenter.to_owned()))
    }
}

fn awaits_certificate(servers: &ServerLinks) -> bool {
    servers.keys().tls().is_some_and(|tls| tls.certificates.are_awaited())
}

/// The response that makes the requesting agent try another server.
pub(crate) const fn refused() -> Response {
    Response::Store(server::Response::NotLeader)
}
