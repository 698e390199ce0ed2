//! Forwards requests to other datacenters.
//!
//! The servers of all datacenters form the WAN pool. Each server keeps a connection to every other
//! datacenter open, and so knows which ones it can reach. Other agents forward through a local
//! server. The remote server answers as if the client had asked it directly.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_base::task::{BoxFuture, Task};
use quorate_catalog::view::{Status, View};
use quorate_core::{Coordinate, NodeId};
use quorate_host::{random, sync::Lock as _};
use store::{
    access::{Caller, Sender},
    client::Delivery,
    limits::MAX_FAILOVER_DATACENTERS,
    manage::ops::ReadRotation,
    prepared::Failover,
    server,
};
use tokio::{
    io::DuplexStream,
    time::{Instant, sleep, timeout},
};

use super::replication::is_from_replica;
use crate::{
    pool::node::NodeHandle,
    rpc::{
        keys::Keys,
        message::{Asked, Passed, Replied, Request, Response},
        remote::Links,
    },
    servers::{Store, other_servers},
    store_error::StoreError,
};

/// A datacenter counts as cut off if it has not answered for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(900);
/// Time between a datacenter's reply to a ping and the next ping.
const PING_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the first ping to a remote server, whose new connection takes several round trips.
const FIRST_PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between checks of which server, if any, answers for a datacenter.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time limit for a forwarded request. It covers a blocking query of ten minutes plus its jitter.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(11 * 60);

type Answer<'a> = BoxFuture<'a, Replied>;

/// Answers HTTP and DNS requests that other agents forward.
pub trait Answers: fmt::Debug + Send + Sync {
    /// Answers a forwarded request with the permissions of `caller`.
    fn answer<'a>(&'a self, caller: &'a Caller, asked: Asked) -> Answer<'a>;

    /// Whether an agent of this datacenter may have `answer` called for this request.
    fn is_for_clients(&self, _asked: &Asked) -> bool {
        false
    }

    /// Serves HTTP requests for snapshots on `stream`. `is_near` says whether the forwarding agent
    /// is in this datacenter.
    fn serve(&self, stream: DuplexStream, is_near: bool) -> BoxFuture<'_, ()>;

    /// Checks a client's request whose permissions the store cannot check, and removes the parts
    /// that the client may not send. An error is the answer to the client.
    fn vet<'a>(
        &'a self,
        _sender: &'a Sender,
        _call: &'a mut server::Call,
    ) -> BoxFuture<'a, Result<(), server::Response>> {
        Box::pin(async { Err(server::Response::NotLeader) })
    }
}

/// A datacenter, with the coordinates of its servers by their names.
pub struct Datacenter {
    /// The name of the datacenter.
    pub name: String,
    /// The names and network coordinates of its servers.
    pub servers: Vec<(String, Coordinate)>,
    /// The median of the estimated round-trip times to the datacenter's servers.
    distance: Duration,
}

/// This server's view of the WAN pool, and its connections to other datacenters.
pub struct Datacenters {
    node: NodeHandle,
    pub(crate) links: Links,
    /// For each other datacenter, the server that last answered a ping, and when.
    ways: Mutex<BTreeMap<String, (NodeId, Instant)>>,
    /// The datacenters that have answered a leader, perhaps before this server has started.
    recorded: Mutex<Vec<String>>,
}

store::shows!(Datacenters {});

impl Datacenters {
    /// Takes this server's node in the WAN pool, with that pool's view and keys.
    pub fn new(node: NodeHandle, view: Arc<ArcSwap<View>>, keys: Keys) -> Self {
        let links = Links::new(view, keys);
        Self { node, links, ways: Mutex::default(), recorded: Mutex::default() }
    }

    /// This server's node in the WAN pool.
    pub const fn node(&self) -> &NodeHandle {
        &self.node
    }

    pub(crate) const fn keys(&self) -> &Keys {
        &self.links.keys
    }

    /// The servers of a datacenter that are alive.
    pub(crate) fn servers(&self, datacenter: &str) -> Vec<NodeId> {
        self.all().remove(datacenter).unwrap_or_default()
    }

    /// The names of all datacenters, with their servers that are alive.
    fn all(&self) -> BTreeMap<String, Vec<NodeId>> {
        let view = self.node.view();
        let mut all = BTreeMap::<String, Vec<NodeId>>::new();
        for m in view.members().filter(|m| m.status != Status::Left) {
            let servers = all.entry(view.datacenter(m).to_ascii_lowercase()).or_default();
            if m.status == Status::Alive {
                servers.push(m.record.id);
            }
        }
        all
    }

    /// All datacenters, the nearest first. Empty if this server is shutting down.
    pub async fn by_distance(&self) -> Vec<Datacenter> {
        let view = self.node.view();
        let known = self.node.coordinates().await;
        let Some(known) = known else { return Vec::new() };
        let here = known.of(view.local_id);
        let own = view.local().map(|m| view.datacenter(m));
        let mut found = BTreeMap::<&str, Vec<(String, Coordinate)>>::new();
        for m in view.members().filter(|m| m.status != Status::Left) {
            let datacenter = view.datacenter(m);
            let name = m.record.name.as_str().trim_end_matches(datacenter).trim_end_matches('.');
            let coordinate = known.of(m.record.id).map(|c| (name.to_owned(), *c));
            found.entry(datacenter).or_default().extend(coordinate);
        }
        let distance = |name: &str, servers: &[(String, Coordinate)]| {
            let far = servers.iter().filter_map(|(_, c)| Some(here?.distance(c)));
            let mut far: Vec<Duration> = far.collect();
            far.sort_unstable();
            match far.get(far.len() / 2) {
                _ if Some(name) == own => Duration::ZERO,
                median => median.copied().unwrap_or(Duration::MAX),
            }
        };
        let datacenter = |(name, mut servers): (&str, Vec<(String, Coordinate)>)| {
            servers.sort_by(|a, b| a.0.cmp(&b.0));
            let distance = distance(name, &servers);
            Datacenter { name: name.to_owned(), servers, distance }
        };
        let mut all: Vec<_> = found.into_iter().map(datacenter).collect();
        all.sort_by_key(|datacenter| datacenter.distance);
        all
    }

    /// Marks a server as left in the WAN pool, where it is called `NAME.DATACENTER`. Returns `None`
    /// if there is no such server, and `Some(false)` if it is alive and stays.
    pub async fn force_leave(&self, name: &str, datacenter: &str, prune: bool) -> Option<bool> {
        let view = self.node.view();
        let own = format!("{name}.{datacenter}");
        let found = [own.as_str(), name].into_iter().find_map(|n| view.by_name(n));
        let server = found?.record.name.clone();
        self.node.force_leave(server, prune).await.ok()
    }

    /// Keeps a connection to each datacenter except `own`, by running a task that pings it and a
    /// task that fetches its CAs. Never returns.
    pub async fn keep_ways(self: Arc<Self>, own: String) {
        let mut tasks = BTreeMap::<String, [Task; 2]>::new();
        loop {
            let mut all = self.all();
            all.remove(&own.to_ascii_lowercase());
            tasks.retain(|name, _| all.contains_key(name));
            for name in all.into_keys() {
                let keep = |name: &String| {
                    let way = Task::start(Arc::clone(&self).keep_way(name.clone()));
                    [way, Task::start(Arc::clone(&self).keep_trust(name.clone()))]
                };
                tasks.entry(name).or_insert_with_key(keep);
            }
            sleep(PING_INTERVAL).await;
        }
    }

    /// Pings one server of a datacenter for as long as it answers, then moves on to the next.
    /// Requests use only a server that has answered recently, so that they fail quickly when the
    /// datacenter is cut off, instead of waiting for a TCP timeout.
    async fn keep_way(self: Arc<Self>, datacenter: String) {
        // Fetch the datacenter's CAs first, because TLS fails until both sides trust each other.
        let _ = timeout(FIRST_PING_TIMEOUT, self.begin_trust(&datacenter)).await;
        // Start at a random server, so that the local servers do not all ping the same one.
        let mut turn = random::u32().unwrap_or_default() as usize;
        loop {
            let servers = self.servers(&datacenter);
            if let Some(server) = servers.get(turn % servers.len().max(1)) {
                let mut time = FIRST_PING_TIMEOUT;
                while timeout(time, self.answers(*server, &datacenter)).await == Ok(true) {
                    time = UNREACHABLE_TIMEOUT;
                    self.ways.locked().insert(datacenter.clone(), (*server, Instant::now()));
                    sleep(PING_INTERVAL).await;
                }
                self.links.close(*server);
            }
            turn = turn.wrapping_add(1);
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn answers(&self, server: NodeId, datacenter: &str) -> bool {
        let passed = Passed { datacenter: datacenter.to_owned(), asked: Asked::Ping };
        let request = Request::Pass(Caller::Anybody, Box::new(passed));
        let Some(answer) = self.links.send(server, request).await else { return false };
        answer.await == Ok(Response::Passed(Replied::Pong))
    }

    /// Whether there is such a datacenter. The name must be in lower case.
    pub(crate) fn knows(&self, datacenter: &str) -> bool {
        self.all().contains_key(datacenter)
    }

    /// The server to which a datacenter's requests are sent, if one has recently answered a ping.
    pub(crate) fn way(&self, datacenter: &str) -> Option<NodeId> {
        let (server, last) = *self.ways.locked().get(datacenter)?;
        (last.elapsed() < UNREACHABLE_TIMEOUT).then_some(server)
    }

    /// Whether a datacenter has ever answered this server or a leader. With TLS, that takes a
    /// certificate, while a gossip key is enough to make a datacenter up in the WAN pool.
    pub(crate) fn has_answered(&self, datacenter: &str) -> bool {
        let name = datacenter.to_ascii_lowercase();
        let is_recorded = self.recorded.locked().contains(&name);
        is_recorded || self.ways.locked().contains_key(&name)
    }

    /// Takes over the datacenters that have answered a leader.
    pub(crate) fn set_recorded(&self, names: Vec<String>) {
        *self.recorded.locked() = names;
    }

    /// The datacenters in the WAN pool that have ever answered.
    pub(crate) fn answered(&self) -> Vec<String> {
        self.all().into_keys().filter(|name| self.has_answered(name)).collect()
    }

    /// Whether a datacenter has answered no ping for so long that requests to it should fail
    /// immediately, instead of waiting for it to come back.
    fn is_lost(&self, datacenter: &str) -> bool {
        let ways = self.ways.locked();
        ways.get(datacenter).is_some_and(|(_, last)| last.elapsed() > 3 * UNREACHABLE_TIMEOUT)
    }

    /// The names of the datacenters, other than `own`, that have not answered a ping recently.
    pub fn silent(&self, own: &str) -> Vec<String> {
        let others = self.all().into_keys().filter(|name| !name.eq_ignore_ascii_case(own));
        let ways = self.ways.locked();
        let is_silent = |name: &String| {
            ways.get(name).is_none_or(|(_, last)| last.elapsed() > 3 * UNREACHABLE_TIMEOUT)
        };
        others.filter(is_silent).collect()
    }

    /// Sends a request to a datacenter. If the response is lost, retries if that is safe.
    async fn ask(&self, caller: &Caller, passed: Passed) -> Response {
        let datacenter = passed.datacenter.to_ascii_lowercase();
        let repeats = passed.asked.can_repeat();
        let request = Request::Pass(caller.clone(), Box::new(passed));
        if !self.knows(&datacenter) {
            return Response::NoPath(false);
        }
        let mut start = Instant::now();
        loop {
            if let Some(server) = self.way(&datacenter)
                && let Some(answer) = self.links.send(server, request.clone()).await
            {
                let silent = async {
                    while self.way(&datacenter) == Some(server) {
                        sleep(POLL_INTERVAL).await;
                    }
                };
                let answered = tokio::select! {
                    answer = answer => answer.ok(),
                    () = silent => None,
                };
                match answered {
                    Some(response) => return response,
                    None if !repeats => return server::Response::Unknown.into(),
                    // A blocking query may wait long before its connection fails, so give the retry
                    // a fresh timeout.
                    None if start.elapsed() > 2 * UNREACHABLE_TIMEOUT => start = Instant::now(),
                    None => {}
                }
            }
            if start.elapsed() >= UNREACHABLE_TIMEOUT || self.is_lost(&datacenter) {
                return Response::NoPath(true);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The response that makes the requesting agent try another server.
const fn refused() -> Response {
    Response::Store(server::Response::NotLeader)
}

/// The response to a request that no agent of this version would forward.
fn forbidden() -> Response {
    let why = "Permission denied: servers take no request of this kind or size from another agent";
    Response::Store(server::Response::Denied(why.into()))
}

impl Store {
    /// The WAN pool. `None` if this agent is not a server in it.
    pub const fn datacenters(&self) -> Option<&Arc<Datacenters>> {
        self.datacenters.as_ref()
    }

    /// Forwards a request to a server of `datacenter`, which may be the local datacenter if
    /// [`Answers::is_for_clients`] allows the request.
    pub async fn pass(
        &self,
        caller: &Caller,
        datacenter: &str,
        asked: Asked,
    ) -> Result<Replied, StoreError> {
        let passed = Passed { datacenter: datacenter.to_owned(), asked };
        let response = match self.datacenters() {
            Some(all) => all.ask(caller, passed).await,
            None => {
                let servers = other_servers(&self.view.load()).collect();
                self.pass_to_server(caller, passed, servers).await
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
    #[doc(hidden)]
    pub async fn pass_to_own_server(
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
        match self.pass_to_server(caller, passed, servers).await {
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

    /// Lets the leader answer a request. Returns `None` if this server leads.
    pub(crate) async fn pass_to_leader(
        &self,
        caller: &Caller,
        asked: Asked,
    ) -> Result<Option<Replied>, StoreError> {
        // The read waits for an election, and its error says why there is no leader.
        let _ = self.run(caller, ReadRotation {}).await?;
        let datacenter = self.view.load().label.to_string();
        let unreached = StoreError::NoServer(datacenter.clone());
        let Some(leader) = self.known_leader() else { return Err(unreached) };
        if leader.id == self.view.load().local_id {
            return Ok(None);
        }
        let request = Request::Pass(caller.clone(), Box::new(Passed { datacenter, asked }));
        match self.attempt_there(leader.id, request, FORWARD_TIMEOUT, false).await {
            Delivery::Answered(Response::Passed(reply)) => Ok(Some(reply)),
            Delivery::Lost => Err(StoreError::Unknown),
            Delivery::Answered(_) | Delivery::NotSent => Err(unreached),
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
        match self.pass_to_server(&Caller::Anybody, Passed { datacenter, asked }, servers).await {
            Response::Passed(Replied::Http { body, .. }) => {
                serde_json::from_slice(&body).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    /// The other datacenters that a prepared query fails over to, in the order in which to try
    /// them.
    pub async fn datacenters_for(&self, failover: &Failover) -> Vec<String> {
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
    pub async fn nearest_first(&self, names: &[String]) -> Vec<String> {
        let known = self.datacenter_names().await;
        let mut sorted = names.to_vec();
        sorted.sort_by_key(|name| {
            known.iter().position(|k| k.eq_ignore_ascii_case(name)).unwrap_or(usize::MAX)
        });
        sorted
    }

    /// Asks these servers of this datacenter in turn to forward a request to its datacenter.
    async fn pass_to_server(
        &self,
        caller: &Caller,
        passed: Passed,
        servers: Vec<NodeId>,
    ) -> Response {
        let start = Instant::now();
        let repeats = passed.asked.can_repeat();
        let request = Request::Pass(caller.clone(), Box::new(passed));
        // `last` is returned if no other server forwards the request. It starts as "unknown
        // datacenter" on a server, which may be the only one, and as "no server reached" on a
        // client agent.
        let is_alone = self.view.load().local().is_some_and(|m| m.record.role.is_server());
        let mut last = if is_alone { Response::NoPath(false) } else { refused() };
        for server in servers {
            match self.attempt_there(server, request.clone(), FORWARD_TIMEOUT, false).await {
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

    /// Answers a request that another agent has forwarded. Only an agent in this datacenter
    /// (`is_near`) may have its request forwarded again, to another datacenter.
    ///
    /// A handler checks the caller's token, but the store takes the handler's requests for this
    /// server's own. They escape the limits for clients, and the journal names this server. So
    /// within a datacenter, an agent may forward only what it cannot ask of the store itself.
    pub(crate) async fn answer(
        &self,
        answers: &Weak<dyn Answers>,
        sender: &Sender,
        caller: &Caller,
        passed: Passed,
        is_near: bool,
    ) -> Response {
        let is_client = is_near && !sender.is_server();
        if passed.asked.is_too_large() || is_client && is_from_replica(&passed.asked) {
            return forbidden();
        }
        let own = self.view.load().label.clone();
        if !passed.datacenter.eq_ignore_ascii_case(own.as_str()) {
            if !is_near {
                return refused();
            }
            let Some(all) = self.datacenters() else { return refused() };
            return all.ask(caller, passed).await;
        }
        match (passed.asked, answers.upgrade()) {
            (Asked::Ping, _) => Response::Passed(Replied::Pong),
            (asked, Some(answers)) if is_near && !answers.is_for_clients(&asked) => forbidden(),
            (asked, Some(answers)) => Response::Passed(match self.answer_replica(&asked).await {
                Some(reply) => reply,
                None => answers.answer(caller, asked).await,
            }),
            // The HTTP and DNS handler (`answers`) is missing while this agent starts or stops.
            (_, None) => refused(),
        }
    }
}
