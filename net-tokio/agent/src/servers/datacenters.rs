//! Questions for other datacenters.
//!
//! The servers of all datacenters are in a pool of their own. Each of them keeps a connection to
//! every other datacenter open, and so knows which ones it can reach. All other agents pass their
//! questions to one of the servers. Whoever answers does it as if the client had asked there.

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
use store::{access::Caller, limits::MAX_FAILOVER_DATACENTERS, prepared::Failover, server};
use tokio::{
    io::DuplexStream,
    time::{Instant, sleep, timeout},
};

use super::{Delivery, Store, StoreError, other_servers};
use crate::{
    pool::node::NodeHandle,
    rpc::{
        keys::Keys,
        message::{Asked, Passed, Replied, Request, Response},
        remote::Links,
    },
};

/// A datacenter counts as cut off if it has not answered for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(900);
/// Time between an answer and the next look whether a datacenter still answers.
const PING_INTERVAL: Duration = Duration::from_millis(200);
/// Time for the first answer, because a new connection takes several round trips.
const FIRST_PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two looks at what has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that any question may take. Blocking queries wait for up to ten minutes, and a bit longer.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(11 * 60);

type Answer<'a> = BoxFuture<'a, Replied>;

/// Answers questions that other agents pass on.
pub trait Answers: fmt::Debug + Send + Sync {
    /// Answers `caller`.
    fn answer<'a>(&'a self, caller: &'a Caller, asked: Asked) -> Answer<'a>;

    /// Answers HTTP requests for snapshots. `is_near`: the agent that passes them on is in this
    /// datacenter.
    fn serve(&self, stream: DuplexStream, is_near: bool) -> BoxFuture<'_, ()>;
}

/// A datacenter, with the coordinates of its servers by their names.
pub struct Datacenter {
    /// Its name.
    pub name: String,
    /// The names and network coordinates of its servers.
    pub servers: Vec<(String, Coordinate)>,
    /// Half of its servers are nearer.
    distance: Duration,
}

/// The servers of all datacenters, as one of them knows them.
pub struct Datacenters {
    node: NodeHandle,
    pub(super) links: Links,
    /// Who answers for each other datacenter, and when it last did.
    ways: Mutex<BTreeMap<String, (NodeId, Instant)>>,
}

store::shows!(Datacenters {});

impl Datacenters {
    /// `node`: this server in the pool, with its view and the keys of the pool.
    pub fn new(node: NodeHandle, view: Arc<ArcSwap<View>>, keys: Keys) -> Self {
        Self { node, links: Links::new(view, keys), ways: Mutex::default() }
    }

    /// This server in the pool.
    pub const fn node(&self) -> &NodeHandle {
        &self.node
    }

    pub(crate) const fn keys(&self) -> &Keys {
        &self.links.keys
    }

    /// The servers of a datacenter that are alive.
    pub(super) fn servers(&self, datacenter: &str) -> Vec<NodeId> {
        self.all().remove(datacenter).unwrap_or_default()
    }

    /// The names of all datacenters, with their servers that are alive.
    fn all(&self) -> BTreeMap<String, Vec<NodeId>> {
        let view = self.node.view();
        let mut all = BTreeMap::<String, Vec<NodeId>>::new();
        for m in view.members().filter(|m| m.status != Status::Left) {
            let servers = all.entry(view.datacenter(m).to_ascii_lowercase()).or_default();
            servers.extend((m.status == Status::Alive).then_some(m.record.id));
        }
        all
    }

    /// All datacenters, the nearest first. Nothing if this server stops.
    pub async fn by_distance(&self) -> Vec<Datacenter> {
        let (view, known) = (self.node.view(), self.node.coordinates().await);
        let Some(known) = known else { return Vec::new() };
        let (here, own) = (known.of(view.local_id), view.local().map(|m| view.datacenter(m)));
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

    /// Marks a server as left. There, its name has that of its datacenter at the end. Returns
    /// `None` if there is none, and false if it is alive and stays.
    pub async fn force_leave(&self, name: &str, datacenter: &str, prune: bool) -> Option<bool> {
        let (view, own) = (self.node.view(), format!("{name}.{datacenter}"));
        let found = [own.as_str(), name].into_iter().find_map(|n| view.by_name(n));
        let server = found?.record.name.clone();
        self.node.force_leave(server, prune).await.ok()
    }

    /// Keeps a connection to each datacenter but `own`.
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

    async fn keep_way(self: Arc<Self>, datacenter: String) {
        // Connections fail until both sides accept the certificates of each other.
        let _ = timeout(FIRST_PING_TIMEOUT, self.begin_trust(&datacenter)).await;
        // Without random numbers, all servers ask the same one.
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
    pub(super) fn knows(&self, datacenter: &str) -> bool {
        self.all().contains_key(datacenter)
    }

    /// The server that answers for a datacenter.
    pub(super) fn way(&self, datacenter: &str) -> Option<NodeId> {
        let (server, last) = *self.ways.locked().get(datacenter)?;
        (last.elapsed() < UNREACHABLE_TIMEOUT).then_some(server)
    }

    /// Whether a datacenter has been silent for so long that a question need not wait for it.
    fn is_lost(&self, datacenter: &str) -> bool {
        let ways = self.ways.locked();
        ways.get(datacenter).is_some_and(|(_, last)| last.elapsed() > 3 * UNREACHABLE_TIMEOUT)
    }

    /// The datacenters except `own` that do not answer.
    pub fn silent(&self, own: &str) -> Vec<String> {
        let others = self.all().into_keys().filter(|name| !name.eq_ignore_ascii_case(own));
        let ways = self.ways.locked();
        let is_silent = |name: &String| {
            ways.get(name).is_none_or(|(_, last)| last.elapsed() > 3 * UNREACHABLE_TIMEOUT)
        };
        others.filter(is_silent).collect()
    }

    /// Asks a datacenter. If the answer is lost, it asks again where that does no harm.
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
                    // It has waited for a change until now.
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

/// Another server may answer.
const fn refused() -> Response {
    Response::Store(server::Response::NotLeader)
}

impl Store {
    /// The servers of all datacenters. `None`: this agent is not one of them.
    pub const fn datacenters(&self) -> Option<&Arc<Datacenters>> {
        self.datacenters.as_ref()
    }

    /// Asks a datacenter, which may be the own one.
    pub async fn pass(
        &self,
        caller: &Caller,
        datacenter: &str,
        asked: Asked,
    ) -> Result<Replied, StoreError> {
        let passed = Passed { datacenter: datacenter.to_owned(), asked };
        let response = match self.datacenters() {
            Some(all) => all.ask(caller, passed).await,
            None => self.pass_to_server(caller, passed).await,
        };
        match response {
            Response::Passed(reply) => Ok(reply),
            Response::NoPath(false) => Err(StoreError::NoDatacenter),
            Response::Store(server::Response::Unknown) => Err(StoreError::Unknown),
            Response::NoPath(true) => Err(StoreError::CutOff(datacenter.to_owned())),
            _ => Err(StoreError::NoServer(datacenter.to_owned())),
        }
    }

    /// The names of all datacenters, the nearest first. Nothing if no server answers.
    pub(crate) async fn datacenter_names(&self) -> Vec<String> {
        if let Some(all) = self.datacenters() {
            return all.by_distance().await.into_iter().map(|d| d.name).collect();
        }
        let own = self.view.load().label.to_string();
        let (method, target) = ("GET".into(), "/v1/catalog/datacenters".into());
        let asked = Asked::Http { method, target, headers: Vec::new(), body: Default::default() };
        match self.pass(&Caller::Anybody, &own, asked).await {
            Ok(Replied::Http { body, .. }) => serde_json::from_slice(&body).unwrap_or_default(),
            _ => Vec::new(),
        }
    }

    /// The datacenters that answer a prepared query if there is no instance here.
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

    /// Sorts datacenters by their distance, if a server knows that.
    pub async fn nearest_first(&self, names: &[String]) -> Vec<String> {
        let known = self.datacenter_names().await;
        let mut sorted = names.to_vec();
        sorted.sort_by_key(|name| {
            known.iter().position(|k| k.eq_ignore_ascii_case(name)).unwrap_or(usize::MAX)
        });
        sorted
    }

    /// Asks the servers of this datacenter, one after the other.
    async fn pass_to_server(&self, caller: &Caller, passed: Passed) -> Response {
        let (view, start) = (self.view.load_full(), Instant::now());
        let repeats = passed.asked.can_repeat();
        let request = Request::Pass(caller.clone(), Box::new(passed));
        // A server that is alone knows no other datacenter. A client may have lost its servers.
        let is_alone = view.local().is_some_and(|m| m.record.role.is_server());
        let mut last = if is_alone { Response::NoPath(false) } else { refused() };
        for server in other_servers(&view) {
            match self.attempt_there(server, request.clone(), FORWARD_TIMEOUT, false).await {
                // One that has just started knows less than the others.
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

    /// Answers a question that another agent has passed on, with the help of `answers`. `is_near`:
    /// the agent is in this datacenter, so the question may be for another one.
    pub(super) async fn answer(
        &self,
        answers: &Weak<dyn Answers>,
        caller: &Caller,
        passed: Passed,
        is_near: bool,
    ) -> Response {
        let own = self.view.load().label.clone();
        if !passed.datacenter.eq_ignore_ascii_case(own.as_str()) {
            let Some(all) = self.datacenters().filter(|_| is_near) else { return refused() };
            return all.ask(caller, passed).await;
        }
        match (passed.asked, answers.upgrade()) {
            (Asked::Ping, _) => Response::Passed(Replied::Pong),
            (asked, Some(answers)) => Response::Passed(match self.answer_replica(&asked).await {
                Some(reply) => reply,
                None => answers.answer(caller, asked).await,
            }),
            // It is starting, or it stops.
            (_, None) => refused(),
        }
    }
}
