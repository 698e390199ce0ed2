//! The handle of a running agent, for the DNS and HTTP servers and for the program: its node, its
//! services and checks, and the store.

use std::{
    collections::BTreeMap,
    ops::Deref,
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use quorate_base::encryption::Recipients;
use quorate_catalog::view::{AgentInfo, View};
use quorate_core::{NodeId, wire::Keyring};
use quorate_host::{clock::now_ms, net::LatePorts};
use quorate_proxy::plan::Endpoints;
use store::{
    access::{Access, Caller, Kind},
    manage::ops::ReportAlias,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use crate::{
    acl::{AccessConfig, AclResolver},
    admission::HostAdmission,
    ca::{
        agents::AgentCas,
        leaves::{LeafSigner, Leaves},
    },
    catalog::published::Published,
    federation::{Datacenters, Federation},
    leader::LeaderClient,
    local_server::{self, LocalRequest, LocalServer},
    own_host::OwnHost,
    pool::{
        near::{Distances, Unknown},
        node::{Coordinates, NodeHandle, Request, RequestError},
    },
    rpc::keys::Keys,
    rpc::message::{self, Asked, Passed, Replied, Visitor},
    samples::{Interval, RequestSamples, Timer},
    server_links::ServerLinks,
    servers::{Store, StoreConfig},
    services::{CheckTls, Local, LocalParts},
    store_error::StoreError,
};

/// How long a renamed agent waits for the leader to note its member.
const ALIAS_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle of a running agent. Clones are cheap. It dereferences to a [`NodeHandle`].
#[derive(Clone, Debug)]
pub struct AgentHandle {
    node: NodeHandle,
    local: Arc<Local>,
    store: Arc<Store>,
    access: Arc<AclResolver>,
    distances: Arc<Distances>,
    proxies: Arc<Proxies>,
    pub(crate) request_samples: Arc<RequestSamples>,
    /// The last finished interval of the metrics in JSON.
    pub(crate) metrics_interval: Arc<Mutex<Option<Arc<Interval>>>>,
    /// Binds the ports for applications that were busy at the start.
    #[doc(hidden)]
    pub late_ports: LatePorts,
    /// The keys to which snapshots are encrypted (`snapshots.recipients`).
    #[doc(hidden)]
    pub snapshot_recipients: Arc<Recipients>,
}

/// State shared by the configuration streams of all mesh proxies on this agent.
#[derive(Debug, Default)]
pub(crate) struct Proxies {
    /// For each sidecar's service ID, how many proxy processes currently follow its configuration.
    pub(crate) claims: watch::Sender<BTreeMap<String, usize>>,
    /// When other datacenters were last asked for their CAs, and the CAs in PEM by datacenter.
    pub authorities: watch::Sender<(Option<Instant>, BTreeMap<String, String>)>,
    /// The cached instances of each service that a proxy connects to.
    pub found: Mutex<BTreeMap<String, Weak<CachedEndpoints>>>,
    pub(crate) host_streams: Mutex<HostStreams>,
}

/// The streams on which the host's proxy follows its configuration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostStreams {
    pub(crate) open: usize,
    pub(crate) last_closed: Option<Instant>,
}

/// The cached addresses at which proxies can reach the instances of one service.
#[derive(Debug)]
pub(crate) struct CachedEndpoints {
    /// The combined index of the catalog data from which this entry was computed. The entry is
    /// stale once that data has another index.
    pub index: u64,
    /// The addresses and weights of the instances, as sent to proxies.
    pub reach: Arc<Endpoints>,
    /// The node behind each address in `reach`.
    pub nodes: BTreeMap<String, NodeId>,
}

impl Deref for AgentHandle {
    type Target = NodeHandle;

    fn deref(&self) -> &NodeHandle {
        &self.node
    }
}

/// The other ends of an [`AgentHandle`]'s channels, for the tasks that carry out its requests.
#[derive(Debug)]
pub struct HandleParts {
    /// The cluster state that the handle reads, and that the serving tasks must update.
    pub published: Published,
    /// Receives the commands that the handle sends to the gossip node.
    pub requests: mpsc::Receiver<Request>,
    /// The channels that [`crate::services::start`] needs to run the local services and checks.
    pub local: LocalParts,
}

/// The settings for building an `AgentHandle`. The default is for a client without certificates.
#[derive(Default)]
pub struct HandleConfig {
    /// The ACL settings.
    pub access: AccessConfig,
    /// The data directory, if there is one.
    pub data_dir: Option<PathBuf>,
    /// The gossip keys and certificates for RPC connections.
    pub keys: Keys,
    /// The agent's TLS certificates, if health checks are configured to use them.
    pub check_tls: Option<CheckTls>,
    /// Whether this agent runs a Raft server.
    pub runs_store: bool,
    /// The WAN pool, if this agent is a server in it.
    pub datacenters: Option<Arc<Datacenters>>,
}

impl AgentHandle {
    /// Creates the handle of a client agent, and the other ends of its channels for the tasks that
    /// carry out its requests. Up to 256 commands are queued.
    pub fn new(
        info: AgentInfo,
        published: impl Into<Published>,
        access: AccessConfig,
    ) -> (Self, HandleParts) {
        let published = published.into();
        let (node, requests) = NodeHandle::new(info, published.clone());
        let config = HandleConfig { access, ..HandleConfig::default() };
        let (handle, local, _) = Self::with(node, published.clone(), config);
        (handle, HandleParts { published, requests, local })
    }

    /// Creates a handle for a client or server from an existing node handle. Also returns the
    /// receiver of requests for the Raft server in this process.
    pub fn with(
        node: NodeHandle,
        published: Published,
        config: HandleConfig,
    ) -> (Self, LocalParts, mpsc::Receiver<LocalRequest>) {
        let HandleConfig { access, data_dir, keys, check_tls, runs_store, datacenters } = config;
        let name = node.info.name.to_string();
        let Published { view, changes, .. } = published.clone();
        let (local, parts) = Local::new(&name, view, changes, check_tls);
        let (server, requests) = local_server::channel();
        let server = runs_store.then_some(server);
        let config = StoreConfig { access, data_dir, keys, server, datacenters };
        let store = Arc::new(Store::new(&node.info, published, config));
        let access = Arc::clone(&store.access);
        let handle = Self {
            node,
            local,
            store,
            access,
            distances: Arc::default(),
            proxies: Arc::default(),
            request_samples: Arc::default(),
            metrics_interval: Arc::default(),
            late_ports: LatePorts::default(),
            snapshot_recipients: Arc::default(),
        };
        (handle, parts, requests)
    }

    /// The handle of this agent's gossip node.
    pub const fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// The services and checks of this agent.
    pub const fn local(&self) -> &Arc<Local> {
        &self.local
    }

    /// The client of the replicated store, which holds KV entries, sessions and locks.
    pub const fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The client of the Raft leader.
    pub(crate) fn leader(&self) -> &Arc<LeaderClient> {
        &self.store.leader
    }

    /// The Raft server in this process.
    pub(crate) fn local_server(&self) -> &Arc<LocalServer> {
        &self.store.local_server
    }

    /// The connections to the servers of this datacenter.
    pub(crate) fn server_links(&self) -> &ServerLinks {
        &self.store.server_links
    }

    /// Forwards requests to other datacenters.
    pub(crate) fn federation(&self) -> &Federation {
        &self.store.federation
    }

    /// The enrollment of this host.
    pub(crate) fn own_host(&self) -> &Arc<OwnHost> {
        &self.store.own_host
    }

    /// The CAs that sign the certificates of agents.
    pub(crate) fn agent_cas(&self) -> &AgentCas {
        &self.store.agent_cas
    }

    /// The cached certificates of this host's services.
    pub(crate) fn leaves(&self) -> &Leaves {
        &self.store.leaves
    }

    /// Requests the certificates that [`Self::leaves`] lacks.
    pub(crate) fn leaf_signer(&self) -> &LeafSigner {
        &self.store.leaf_signer
    }

    /// The server's side of enrollment.
    pub(crate) fn admission(&self) -> &Arc<HostAdmission> {
        &self.store.admission
    }

    /// The current keys for traffic between agents.
    pub(crate) fn keys(&self) -> &Keys {
        &self.store.keys
    }

    /// Whether this agent encrypts its traffic with the first of these keys.
    pub fn encrypts_with(&self, keys: &Keyring) -> bool {
        self.keys().get().is_some_and(|used| used.keys().next() == keys.keys().next())
    }

    /// The resolver for ACL tokens.
    pub const fn access(&self) -> &Arc<AclResolver> {
        &self.access
    }

    /// Whether this agent is a client under enforcement. Other members then believe it only about
    /// itself, so it must ask a server for whatever concerns the whole cluster.
    #[doc(hidden)]
    pub fn is_confined(&self) -> bool {
        !self.info.role.is_server() && self.own_host().enforces_hosts()
    }

    /// The caller of a request that is forwarded to `datacenter`. A local token counts only in this
    /// agent's own datacenter.
    #[doc(hidden)]
    pub async fn caller_in(&self, datacenter: &str, caller: &Caller) -> Caller {
        if datacenter == self.info.label.as_str() {
            return caller.clone();
        }
        self.access().elsewhere(caller).await
    }

    /// Forwards a request of `caller` to `datacenter`, with the token or the rules that stand for
    /// the caller there.
    #[doc(hidden)]
    pub async fn pass_as(
        &self,
        caller: &Caller,
        datacenter: &str,
        mut asked: Asked,
    ) -> Result<Replied, StoreError> {
        let there = self.caller_in(datacenter, caller).await;
        asked.set_token(&there);
        let passed = Box::new(Passed { datacenter: datacenter.to_owned(), asked });
        let mut request = match there == *caller {
            true => message::Request::Pass(there, passed),
            false => message::Request::Visit(Visitor::Local(caller.clone()), passed),
        };
        if self.datacenters().is_some() {
            request = self.access().depart(request).await;
        }
        self.federation().send(datacenter, request).await
    }

    pub(crate) fn proxies(&self) -> &Proxies {
        &self.proxies
    }

    /// Measures a registration of a node, a service or a check, until the result is dropped.
    #[doc(hidden)]
    pub fn time_registration(&self) -> Timer<'_> {
        self.request_samples.registrations.timer()
    }

    /// Like [`Self::time_registration`], for a deregistration.
    #[doc(hidden)]
    pub fn time_deregistration(&self) -> Timer<'_> {
        self.request_samples.deregistrations.timer()
    }

    /// The network coordinates, cached for up to a second.
    ///
    /// # Errors
    /// Fails if the agent has stopped, or if the gossip task is too busy to answer and no
    /// coordinates are cached.
    pub async fn distances(&self) -> Result<Arc<(Instant, Coordinates)>, Unknown> {
        self.distances.get(&self.node).await
    }

    /// The current network coordinates, read afresh from the gossip task.
    ///
    /// # Errors
    /// Fails if the agent has stopped, or if the gossip task is too busy to answer and no
    /// coordinates are cached.
    pub async fn latest_distances(&self) -> Result<Arc<(Instant, Coordinates)>, Unknown> {
        self.distances.latest(&self.node).await
    }

    /// The members, sorted by their distance from `near`.
    pub async fn nearest_first(&self, view: Arc<View>, near: &str) -> Arc<View> {
        self.distances.sort(&self.node, view, near).await
    }

    /// The WAN pool. `None` if this agent is not a server in it.
    pub fn datacenters(&self) -> Option<&Arc<Datacenters>> {
        self.federation().datacenters()
    }

    /// Tells the leader if this agent runs under another name than its host token was issued for.
    /// Returns `false` if that has to be repeated.
    pub(crate) async fn report_alias(&self) -> bool {
        let Some(token) = self.own_host().token.get() else { return true };
        let who = self
            .access
            .with_book(|acls| if acls.is_on() { acls.who(token, now_ms()) } else { None });
        let Some(who) = who else { return false };
        if who.unobserved().may(Kind::Node, self.info.name.as_str(), Access::Write) {
            return true;
        }
        let caller = Caller::new(token);
        let report = self.leader().run(&caller, ReportAlias { member: self.info.id });
        matches!(timeout(ALIAS_TIMEOUT, report).await, Ok(Ok(Ok(_))))
    }

    /// Leaves the cluster. A server first leaves the Raft configuration. Returns the number of
    /// members that confirmed, once the agent has released its gossip sockets and its data
    /// directory.
    ///
    /// # Errors
    /// Fails if the agent is already leaving, or has stopped.
    pub async fn leave(&self) -> Result<usize, RequestError> {
        // A removal often follows a leave, and must find the host of this member.
        self.report_alias().await;
        self.leader().leave().await;
        if let Some(all) = self.datacenters() {
            // Leave the WAN pool first, because leaving the LAN pool stops the agent. This is best
            // effort.
            let _ = all.node().leave().await;
        }
        self.node.leave().await
    }
}
