//! Connections to servers. All concurrent requests to a server share one connection.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_base::task;
use quorate_catalog::view::{Member, Status, View};
use quorate_certificates::issuer::Application;
use quorate_core::NodeId;
use quorate_host::{net::TcpStream, process::ProcessLocal, sync::Lock as _};
use store::{server, versions::SENDERS};
use tokio::{
    runtime::Handle,
    sync::{OnceCell, mpsc, oneshot},
    time::{Instant, sleep, timeout},
};

use crate::rpc::{
    keys::{FormerReach, Keys},
    link::{self, Connection, Purpose, Reader, Writer},
    message::{Request, Response, SINCE, decode_response, encode_host, encode_request},
    requests::{Submitted, run},
};

/// Timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Requests within this time share one connection attempt. Later requests start their own, because
/// the older attempt may have lost its SYN, which TCP repeats only after a second.
const SHARED_ATTEMPT_TIME: Duration = Duration::from_millis(100);
/// Estimated time that a server needs to accept one agent's connection, when all agents connect to
/// it after an election. It is about twice the CPU time of one handshake.
const HANDSHAKE_TIME_PER_MEMBER: Duration = Duration::from_micros(500);
/// Time between checks of whether either end of a connection has changed its address.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(200);
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of requests queued for sending on one connection.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// Number of members that an agent adds to the real ones when it paces its connections. Only the
/// simulator sets it, before the agent starts, because it cannot run a cluster of that size.
#[doc(hidden)]
pub static IMAGINED_MEMBERS: ProcessLocal<AtomicUsize> = ProcessLocal::new();

/// The two ends of a connection to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    server: NodeId,
    /// This agent's advertised IP address.
    own: Option<IpAddr>,
    pub(super) to: SocketAddr,
}

impl Route {
    /// The current addresses of this agent and `server`. `None` if no such server is known.
    pub(crate) fn of(view: &View, server: NodeId) -> Option<Self> {
        let to = view.by_id(server).and_then(View::server_addr)?;
        Some(Self { server, own: view.local().map(|m| m.record.addr.ip()), to })
    }

    /// Returns when this agent or the server changes its address. The connection is dead then, but
    /// the operating system would take seconds to notice.
    pub(crate) async fn changed(&self, view: &ArcSwap<View>) {
        while Self::of(&view.load(), self.server).as_ref() == Some(self) {
            sleep(ROUTE_POLL_INTERVAL).await;
        }
    }

    /// Runs the handshakes on a new connection.
    pub(crate) async fn begin(
        &self,
        stream: TcpStream,
        view: &View,
        keys: &Keys,
        purpose: Purpose,
    ) -> io::Result<(Reader, Writer)> {
        let server = view.by_id(self.server);
        let ring = keys.get();
        let datacenter = server.map_or("", |m| view.datacenter(m));
        let reads_id = server.is_some_and(|m| m.record.protocol.1 >= link::NODE_ID_SINCE);
        let node = reads_id.then_some(view.local_id);
        let is_near = datacenter == view.label.as_str();
        link::set_timeout(&stream, purpose, is_near);
        let connection = link::open(stream, keys.tls(), datacenter, is_near, purpose).await?;
        let shows_host = match purpose {
            // Without TLS, whoever has the gossip key could read the token.
            _ if matches!(connection, Connection::Plain(_)) => false,
            // Older servers skip the token, but end a connection that is only for a certificate.
            Purpose::Everything => true,
            Purpose::Certificate => server.is_some_and(|m| m.record.protocol.1 >= SENDERS),
            Purpose::Raft | Purpose::Stream => false,
        };
        let (rd, mut wr) =
            link::begin(connection, &view.label, ring.as_ref(), purpose, node).await?;
        if shows_host && let Some(token) = keys.host_token() {
            wr.send(encode_host(token)).await?;
        }
        Ok((rd, wr))
    }
}

/// A connection for requests.
struct Link {
    requests: mpsc::Sender<Submitted>,
    opened: Instant,
    /// Closes the connection immediately, which fails its pending requests.
    close: oneshot::Sender<()>,
}

/// When an attempt to open a connection began, and whether it has succeeded.
type Attempt = (Instant, Arc<OnceCell<bool>>);

/// The connections for requests to other servers.
#[derive(Clone)]
pub(crate) struct Links {
    pub(crate) view: Arc<ArcSwap<View>>,
    pub(crate) keys: Keys,
    open: Arc<Mutex<BTreeMap<NodeId, Link>>>,
    opening: Arc<Mutex<BTreeMap<NodeId, Attempt>>>,
    /// The event loop that runs the connections for requests, whichever task opens them. Otherwise
    /// the DNS server's event loop could end up decoding the responses for all HTTP clients.
    event_loop: Option<Handle>,
    imagined_members: usize,
}

impl Links {
    pub(crate) fn new(view: Arc<ArcSwap<View>>, keys: Keys) -> Self {
        Self {
            view,
            keys,
            open: Arc::default(),
            opening: Arc::default(),
            event_loop: Handle::try_current().ok(),
            imagined_members: IMAGINED_MEMBERS.get().load(Ordering::Relaxed),
        }
    }

    /// Whether a server speaks this protocol version.
    pub(crate) fn knows(&self, server: NodeId, version: u8) -> bool {
        self.view.load().by_id(server).is_some_and(|m| m.record.protocol.1 >= version)
    }

    /// Returns when a connection that is opened after this call must be opened anew: an address has
    /// changed, or the servers have stopped using the TLS settings from before an adoption.
    pub(crate) fn outdated(&self, route: Route) -> impl Future<Output = ()> + use<> {
        let (view, keys) = (Arc::clone(&self.view), self.keys.clone());
        let may_be_former = keys.former_reach() == FormerReach::Servers;
        async move {
            tokio::select! {
                biased;
                () = keys.former_narrowed(FormerReach::Servers), if may_be_former => {}
                () = route.changed(&view) => {}
            }
        }
    }

    /// Opens a connection, and records the cause if that fails.
    pub(crate) async fn connect(
        &self,
        route: Route,
        purpose: Purpose,
    ) -> io::Result<(Reader, Writer)> {
        // While the servers join an adoption, each of them accepts the former settings. One that
        // refuses them is a phase ahead.
        if self.keys.former_reach() == FormerReach::Servers || self.is_unadopted(route.server) {
            let former = self.keys.former();
            let opened = Box::pin(self.connect_with(&former, route, purpose)).await;
            let is_down = |e: &io::Error| e.kind() == io::ErrorKind::TimedOut;
            if opened.as_ref().err().is_none_or(is_down) {
                return opened;
            }
        }
        self.connect_with(&self.keys, route, purpose).await
    }

    /// Whether a server is in another datacenter, which knows only the former TLS settings.
    fn is_unadopted(&self, server: NodeId) -> bool {
        let view = self.view.load();
        let datacenter = view.by_id(server).map(|m| view.datacenter(m));
        datacenter.is_some_and(|dc| dc != view.label.as_str() && self.keys.is_former_towards(dc))
    }

    /// Like [`Self::connect`], with the certificates of `keys`.
    pub(crate) async fn connect_with(
        &self,
        keys: &Keys,
        route: Route,
        purpose: Purpose,
    ) -> io::Result<(Reader, Writer)> {
        let view = &self.view;
        let to = route.to;
        let view_now = view.load_full();
        let opened = async {
            let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect_from(to, route.own)).await;
            let stream = stream.unwrap_or_else(|e| Err(e.into())).inspect_err(|e| {
                let is_alive = |m: &Member| m.status == Status::Alive && !m.suspect;
                if view.load().by_id(route.server).is_some_and(is_alive) {
                    keys.failures.add_unreachable(to, e);
                }
            })?;
            route.begin(stream, &view_now, keys, purpose).await
        };
        let opened = tokio::select! {
            opened = opened => opened,
            () = route.changed(view) => Err(io::Error::other("an address has changed")),
        };
        match &opened {
            Ok(_) => keys.failures.clear(to.ip()),
            Err(e) => keys.failures.add("connection to server", to, e),
        }
        opened
    }

    fn existing(&self, server: NodeId) -> Option<mpsc::Sender<Submitted>> {
        let open = self.open.locked();
        open.get(&server).map(|link| link.requests.clone()).filter(|link| !link.is_closed())
    }

    pub(crate) fn is_open(&self, server: NodeId) -> bool {
        self.existing(server).is_some()
    }

    /// Sends a request, or returns `None` if it cannot. The returned receiver fails if the
    /// connection breaks before the response.
    pub(crate) async fn send(
        &self,
        server: NodeId,
        request: Request,
    ) -> Option<oneshot::Receiver<Response>> {
        let (tx, rx) = oneshot::channel();
        let link = match self.existing(server) {
            Some(link) => link,
            // Boxed, so that the future of each request has no room for a handshake.
            None => Box::pin(self.open(server)).await?,
        };
        link.send((request, tx)).await.ok()?;
        Some(rx)
    }

    /// Ends the connection to a server. The next request opens another one.
    pub(crate) fn close(&self, server: NodeId) {
        let link = self.open.locked().remove(&server);
        if let Some(link) = link {
            // Sending fails if the connection has already ended.
            let _ = link.close.send(());
        }
    }

    /// Makes the next request to `server` open a new connection, unless the current connection is
    /// younger than `age`. The old connection stays open for its pending responses, in case it was
    /// only slow.
    pub(crate) fn replace(&self, server: NodeId, age: Duration) {
        let mut open = self.open.locked();
        open.retain(|id, link| *id != server || link.opened.elapsed() < age);
    }

    /// Sends a request for a certificate, on a connection of its own.
    pub(crate) async fn apply(
        &self,
        server: NodeId,
        application: Application,
    ) -> io::Result<Response> {
        let gone = || io::Error::other("it is no server any more");
        let route = Route::of(&self.view.load(), server).ok_or_else(gone)?;
        let (mut rd, mut wr) = self.connect(route, Purpose::Certificate).await?;
        wr.send(encode_request(1, &Request::Sign(application))).await?;
        wr.flush().await?;
        let answer = timeout(CERTIFICATE_TIMEOUT, rd.receive()).await??;
        let unknown = server::Response::Unknown.into();
        Ok(decode_response(&answer).map_or(unknown, |(_, response)| response))
    }

    /// Opens the RPC connection to `server`, and returns its request queue. Concurrent callers
    /// share one attempt, because all blocking queries of an agent reconnect at the same moment.
    pub(crate) async fn open(&self, server: NodeId) -> Option<mpsc::Sender<Submitted>> {
        let attempt = {
            let time = self.patience().max(SHARED_ATTEMPT_TIME);
            let mut all = self.opening.locked();
            all.retain(|_, (began, end)| !end.initialized() && began.elapsed() < time);
            Arc::clone(&all.entry(server).or_insert_with(|| (Instant::now(), Arc::default())).1)
        };
        let mut add = Box::pin(self.add(server));
        let add = poll_fn(|cx| {
            let _on_its_loop = self.event_loop.as_ref().map(Handle::enter);
            add.as_mut().poll(cx)
        });
        let is_open = *attempt.get_or_init(|| add).await;
        if is_open { self.existing(server) } else { None }
    }

    /// The time in which a new leader can accept a connection from every member.
    pub(crate) fn handshake_time(&self) -> Duration {
        let members = self.view.load().count(Status::Alive) + self.imagined_members;
        HANDSHAKE_TIME_PER_MEMBER * u32::try_from(members).unwrap_or(u32::MAX)
    }

    /// The minimum age of a connection before it is replaced. Until then, a slow server may just be
    /// busy with the handshakes of other agents, and reconnecting would add to its load.
    pub(crate) fn patience(&self) -> Duration {
        4 * self.handshake_time()
    }

    /// Connects to a server and starts the connection's task. Returns whether a connection exists.
    async fn add(&self, server: NodeId) -> bool {
        let Some(route) = Route::of(&self.view.load(), server) else { return false };
        let outdated = self.outdated(route);
        let Ok((rd, wr)) = self.connect(route, Purpose::Everything).await else { return false };
        let mut open = self.open.locked();
        open.retain(|_, link| !link.requests.is_closed());
        // Keep the existing connection if a concurrent request has opened one.
        open.entry(server).or_insert_with(|| {
            let (requests, rx) = mpsc::channel(MAX_QUEUED_REQUESTS);
            let (close, closed) = oneshot::channel();
            let outdated = async move {
                tokio::select! {
                    () = outdated => {}
                    Ok(()) = closed => {}
                }
            };
            task::spawn(run(rd, wr, rx, self.knows(server, SINCE), outdated));
            Link { requests, opened: Instant::now(), close }
        });
        true
    }
}
