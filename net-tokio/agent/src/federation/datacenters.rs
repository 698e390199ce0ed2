//! The WAN pool, which the servers of all datacenters form.
//!
//! Each server keeps a connection to every other datacenter open, and so knows which ones it can
//! reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_base::task::Task;
use quorate_catalog::view::{Member, Status, View};
use quorate_core::{Coordinate, NodeId};
use quorate_host::{random, sync::Lock as _};
use store::{access::Caller, manage::ops::Sites, server};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    pool::node::NodeHandle,
    rpc::{
        keys::Keys,
        message::{Asked, Passed, Replied, Request, Response},
        remote::Links,
    },
};

/// A datacenter counts as cut off if it has not answered for this long.
pub(super) const UNREACHABLE_TIMEOUT: Duration = Duration::from_millis(900);
/// Time between a datacenter's reply to a ping and the next ping.
const PING_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the first ping to a remote server, whose new connection takes several round trips.
const FIRST_PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between checks of which server, if any, answers for a datacenter.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of servers whose addresses a secondary datacenter gets.
const MAX_ADDRESSES: usize = 16;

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
    pub(super) links: Links,
    /// For each other datacenter, the server that last answered a ping, and when.
    ways: Mutex<BTreeMap<String, (NodeId, Instant)>>,
    /// The datacenters that have answered a leader, perhaps before this server has started.
    recorded: Mutex<Vec<String>>,
    /// The secure and the removed datacenters. `None` until an enrolled server has read its list.
    sites: Mutex<Option<Sites>>,
}

store::shows!(Datacenters {});

impl Datacenters {
    /// Takes this server's node in the WAN pool, with that pool's view and keys.
    pub fn new(node: NodeHandle, view: Arc<ArcSwap<View>>, keys: Keys) -> Self {
        let links = Links::new(view, keys);
        Self {
            node,
            links,
            ways: Mutex::default(),
            recorded: Mutex::default(),
            sites: Mutex::default(),
        }
    }

    /// This server's node in the WAN pool.
    pub const fn node(&self) -> &NodeHandle {
        &self.node
    }

    pub(crate) const fn keys(&self) -> &Keys {
        &self.links.keys
    }

    pub(crate) fn set_sites(&self, sites: Sites) {
        *self.sites.locked() = Some(sites);
    }

    /// Whether this server has read which datacenters are secure ones.
    pub(crate) fn knows_sites(&self) -> bool {
        self.sites.locked().is_some()
    }

    /// Whether a datacenter is a secure one, or was removed. Neither has the keys of this one.
    pub(crate) fn is_site(&self, datacenter: &str) -> bool {
        let name = datacenter.to_ascii_lowercase();
        self.sites.locked().as_ref().is_some_and(|sites| sites.contains_key(&name))
    }

    /// The names, in lower case, of the datacenters that an operator has removed.
    pub(crate) fn removed(&self) -> BTreeSet<String> {
        let sites = self.sites.locked();
        let removed = sites.iter().flatten().filter(|(_, site)| site.removed);
        removed.map(|(name, _)| name.clone()).collect()
    }

    /// The members of the pool, except those that have left or whose datacenter was removed.
    fn members<'a>(&self, view: &'a View) -> impl Iterator<Item = &'a Member> + use<'a> {
        let removed = self.removed();
        let is_removed = move |m: &Member| removed.contains(&view.datacenter(m).to_lowercase());
        view.members().filter(move |m| m.status != Status::Left && !is_removed(m))
    }

    /// The servers of a datacenter that are alive.
    pub(crate) fn servers(&self, datacenter: &str) -> Vec<NodeId> {
        self.all().remove(datacenter).unwrap_or_default()
    }

    /// The gossip address and the server address of some live servers of a datacenter.
    #[doc(hidden)]
    pub fn addresses(&self, datacenter: &str) -> Vec<(SocketAddr, SocketAddr)> {
        let view = self.node.view();
        let servers = self.servers(&datacenter.to_ascii_lowercase());
        let members = servers.into_iter().filter_map(|id| view.by_id(id)).take(MAX_ADDRESSES);
        members.filter_map(|m| Some((m.record.addr, View::server_addr(m)?))).collect()
    }

    /// The names of all datacenters, with their servers that are alive.
    fn all(&self) -> BTreeMap<String, Vec<NodeId>> {
        let view = self.node.view();
        let mut all = BTreeMap::<String, Vec<NodeId>>::new();
        for m in self.members(&view) {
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
        for m in self.members(&view) {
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
    pub(super) fn knows(&self, datacenter: &str) -> bool {
        self.all().contains_key(datacenter)
    }

    /// The server to which a datacenter's requests are sent, if one has recently answered a ping.
    pub(super) fn way(&self, datacenter: &str) -> Option<NodeId> {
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

    /// Forwards a request to its datacenter. If the response is lost, retries if that is safe.
    pub(crate) async fn ask(&self, request: Request) -> Response {
        let Some(passed) = request.passed() else { return Response::NoPath(false) };
        let datacenter = passed.datacenter.to_ascii_lowercase();
        let repeats = passed.asked.can_repeat();
        if !self.knows(&datacenter) {
            // A secure datacenter exists although a restarted server cannot find it in the pool.
            let exists = self.is_site(&datacenter) && !self.removed().contains(&datacenter);
            return Response::NoPath(exists);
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
