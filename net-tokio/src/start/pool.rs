//! One gossip pool: its settings, and how this agent's node in it starts and ends. An agent is in
//! the pool of its datacenter, and a server also in that of all datacenters, see [`super::wan`].

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use ipnet::IpNet;
use quorate_agent::{
    enrollment::HostKeys,
    pool::{
        driver::{Disk, Driver, Parts, Publisher, meta_entry},
        gossip::{Allowed, Gossip, GossipStreams},
        node::{NodeHandle, Stopped},
        retry::{self, JoinTarget, RetryPolicy},
    },
    rpc::keys::Keys,
};
use quorate_base::{
    clock::{Clock, TokioClock},
    counters::IoCounters,
    persist::{DataDir, KEYRING, Writer, load_catalog, load_member_list, on_thread, random_id},
    task::{self, Task},
};
use quorate_catalog::view::AgentInfo;
use quorate_core::{
    ClusterIdentity, Command, Config, ConfigError, Durable, Instant, MemberListCopy, Node, NodeId,
    Tuning, catalog::CatalogCopy, wire::Keyring,
};
use quorate_host::{clock, fs, random, thread::EventLoop};
use tokio::{
    sync::oneshot,
    task::{AbortHandle, JoinHandle},
    time::timeout,
};

use super::{
    address_watch::{Addrs, ChooseAddrs, follow},
    clock_watch,
    error::StartError,
    join::{Joiner, suffix},
};

/// How long a shutdown waits for the gossip node to stop, before it aborts the node's task.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a gossip pool. The field comments name the flags of the LAN pool, and those of
/// the WAN pool have `wan` in their names.
#[derive(Clone, Debug)]
pub struct PoolConfig {
    /// Address to listen on, UDP and TCP (`-bind`, `-serf-lan-port`). Port 0 chooses a free port
    /// for both.
    pub bind: SocketAddr,
    /// Address announced to other members (`-advertise`). Port 0 means the bound port.
    pub advertise: SocketAddr,
    /// Chooses `bind` and `advertise` again when this host has lost the address. `None` means that
    /// they never change.
    pub choose_addrs: Option<Arc<dyn ChooseAddrs>>,
    /// Only hosts in these networks may be members (`serf_lan_allowed_cidrs`). Empty: all.
    pub allowed: Vec<IpNet>,
    /// Addresses to join once, at startup (`-join`). If no join of the LAN pool succeeds, the agent
    /// stops. For the WAN pool, it only warns.
    pub start_join: Vec<String>,
    /// Addresses to join in repeated rounds, until a join succeeds (`-retry-join`).
    pub retry_join: Vec<String>,
    /// Time between two rounds of `retry_join` (`-retry-interval`).
    pub retry_interval: Duration,
    /// Rounds of `retry_join` before the agent gives up (`-retry-max`). 0 means no limit.
    pub retry_max: u32,
    /// Timing of the protocol.
    pub tuning: Tuning,
}

impl PoolConfig {
    /// Consul's defaults, without joins.
    pub const fn new(addr: SocketAddr, tuning: Tuning) -> Self {
        Self {
            bind: addr,
            advertise: addr,
            choose_addrs: None,
            allowed: Vec::new(),
            start_join: Vec::new(),
            retry_join: Vec::new(),
            retry_interval: Duration::from_secs(30),
            retry_max: 0,
            tuning,
        }
    }
}

/// The sockets of a pool, and the addresses in use.
pub(super) struct PoolSockets {
    gossip: Gossip,
    pub(super) addrs: Addrs,
    /// The event loop to which the sockets belong, and on which the pool's node will run.
    event_loop: EventLoop,
}

impl PoolSockets {
    /// Binds the pool's UDP and TCP sockets. `allowed` is the name of the pool's CIDR setting, for
    /// messages. The flag in an error is true if the UDP socket failed.
    pub(super) fn bind(
        config: &PoolConfig,
        allowed: &'static str,
        event_loop: &EventLoop,
    ) -> Result<Self, (bool, std::io::Error)> {
        let _on_its_loop = event_loop.enter();
        let mut addrs = Addrs { bind: config.bind, advertise: config.advertise };
        let allowed = Allowed::new(allowed, &config.allowed);
        let gossip = Gossip::bind(addrs.bind, addrs.source(), allowed)?;
        let port = gossip.port().map_err(|e| (false, e))?;
        addrs.bind.set_port(port);
        if addrs.advertise.port() == 0 {
            addrs.advertise.set_port(port);
        }
        Ok(Self { gossip, addrs, event_loop: event_loop.clone() })
    }
}

/// What an earlier run has left in the directory of a pool.
pub(super) struct StoredState {
    pub(super) dir: Option<DataDir>,
    pub(super) durable: Durable,
    cluster: ClusterIdentity,
    catalog: Option<CatalogCopy>,
    members: Option<MemberListCopy>,
}

impl StoredState {
    /// Loads the state from the directory `path`. Without a directory, returns a fresh state.
    pub(super) async fn open(
        path: Option<PathBuf>,
        node_id: Option<NodeId>,
        forgets_keys: bool,
    ) -> Result<Self, StartError> {
        let Some(path) = path else {
            let id = node_id.map_or_else(random_id, Ok)?;
            let durable = Durable::new(id);
            let cluster = ClusterIdentity::default();
            return Ok(Self { dir: None, durable, cluster, catalog: None, members: None });
        };
        let open = move || {
            let (mut dir, durable) = DataDir::open(&path, node_id)?;
            if forgets_keys {
                dir.forget_keys();
            }
            let cluster = dir.load_cluster(&durable);
            let catalog = load_catalog(&path);
            let members = load_member_list(&path);
            Ok(Self { dir: Some(dir), durable, cluster, catalog, members })
        };
        Ok(on_thread(open).await?)
    }

    /// Chooses between the keyring of the directory, which contains the latest keys of the cluster,
    /// and the `given` key of `-encrypt`. A saved keyring that never worked may be the result of a
    /// typing error, so it gives way to `-encrypt`. An enrolled agent always prefers the saved one.
    pub(super) fn keys(&self, given: Option<Keyring>, is_enrolled: bool) -> Option<Keyring> {
        let Some((dir, stored)) = self.dir.as_ref().and_then(|d| Some((d, d.keys()?))) else {
            return given;
        };
        let file = dir.path().join(KEYRING);
        if !is_enrolled && stored.sends_plaintext() {
            // An aborted adoption has left this keyring, which protects nothing.
            let _ = fs::remove_file(file);
            return given;
        }
        let path = file.display();
        match &given {
            Some(given) if is_enrolled || given.primary() == stored.primary() => {}
            Some(_) if !self.durable.keys_proven => {
                tracing::info!(%path, "replacing the saved keyring, which never worked: {path}");
                return given;
            }
            Some(_) => tracing::warn!(
                %path,
                "-encrypt has no effect: the saved keyring has another primary key: {path} (move \
                 the file away to use -encrypt)"
            ),
            None => tracing::info!(
                %path,
                "using the saved keyring: {path} (move the file away to run without encryption)"
            ),
        }
        Some(stored.clone())
    }
}

/// This agent's membership in a gossip pool, prepared but not yet running.
pub(super) struct Pool {
    pub(super) joiner: Joiner,
    pub(super) driver: Parts<GossipStreams, TokioClock>,
    pub(super) start_join: Vec<JoinTarget>,
    pub(super) retry_join: Vec<JoinTarget>,
    event_loop: EventLoop,
    policy: RetryPolicy,
    addrs: Addrs,
    choose_addrs: Option<Arc<dyn ChooseAddrs>>,
    is_encrypted: bool,
}

impl Pool {
    /// Creates the gossip node with the configuration `own`, and saves its state. `info` describes
    /// this agent. The shared handle `keys` is updated whenever the pool's keyring changes.
    pub(super) async fn new(
        config: &PoolConfig,
        own: Config,
        info: AgentInfo,
        stored: StoredState,
        sockets: PoolSockets,
        keys: Keys,
        host: Option<&HostKeys>,
    ) -> Result<Self, StartError> {
        let PoolSockets { gossip, addrs, event_loop } = sockets;
        let targets = |setting, texts: &[String]| {
            let parse = |text: &String| {
                JoinTarget::parse(text, addrs.bind.port()).map_err(|e| StartError::JoinTarget {
                    setting: format!("{setting}{}", suffix(&own.label)),
                    reason: e.to_string(),
                })
            };
            texts.iter().map(parse).collect::<Result<Vec<_>, _>>()
        };
        let start_join = targets("start_join", &config.start_join)?;
        let retry_join = targets("retry_join", &config.retry_join)?;
        if own.addr.ip().is_multicast() {
            return Err(ConfigError::Address(own.addr).into());
        }
        let clock = TokioClock::new();
        let label = own.label.clone();
        let meta = own.meta.clone();
        let is_encrypted = own.keys.is_some();
        // Incoming streams may use half of the limit. The rest is for streams that this agent
        // opens.
        let accepted_max = own.limits.streams / 2;
        let mut seed = [0; 32];
        random::fill(&mut seed).map_err(StartError::Random)?;
        let mut node = Node::new(own, seed, clock.now())?;
        node.read_records_with(quorate_catalog::record::needs);
        node.restore_cluster(stored.cluster);
        if let Some(copy) = stored.members {
            node.restore_member_list(copy);
        }
        // The first save starts the node, which prefers servers as its contacts if it enforces.
        node.set_verifier(clock.now(), host.and_then(HostKeys::verifier));
        let disk = first_save(&mut node, stored.dir, &clock).await?;
        if let Some(copy) = stored.catalog {
            node.restore_catalog(copy);
        }
        if let Some(host) = host {
            host.apply(&mut node, clock.now());
        }
        // Metadata that does not fit in the node's member record goes into a catalog record.
        let changes = meta_entry(&meta).into_iter().collect();
        if let Err(e) = node.command(clock.now(), Command::SetRecords { changes, replace: false }) {
            tracing::warn!(error = %e, "node_meta is incomplete in the catalog: {e}");
        }
        // The Unix time at which the monotonic clock was zero.
        let origin = clock::since_epoch().saturating_sub(clock.now().since(Instant::ZERO));
        let publisher = Publisher::with_keys(&mut node, label, origin, keys.clone());
        let (mut handle, requests) = NodeHandle::new(info, publisher.published().clone());
        handle.join_port = addrs.bind.port();
        handle.allowed = config.allowed[..].into();
        let servers = stored.durable.peers.iter().filter(|peer| peer.role.is_server());
        handle.saved_servers = Arc::new(servers.map(|server| (server.id, server.addr)).collect());
        let driver = Parts {
            node,
            clock,
            net: GossipStreams(gossip.clone()),
            udp: gossip.clone(),
            listener: GossipStreams(gossip),
            accepted_max,
            disk,
            publisher,
            requests,
            io: Arc::new(IoCounters::default()),
            events: Arc::clone(handle.events()),
        };
        let policy = RetryPolicy { interval: config.retry_interval, max: config.retry_max };
        let joiner = Joiner { node: handle, keys };
        let choose_addrs = config.choose_addrs.clone();
        Ok(Self {
            joiner,
            driver,
            start_join,
            retry_join,
            event_loop,
            policy,
            addrs,
            choose_addrs,
            is_encrypted,
        })
    }

    /// Starts the node's task, the joins, and the watches on this host's address and clock.
    /// `report` is called with the reason when the node's task stops, or when joining has failed
    /// for good.
    pub(super) fn start(self, report: impl Fn(Stopped) + Send + Sync + 'static) -> RunningPool {
        // The watch on the address runs on the pool's event loop too, because it binds new sockets.
        let on_its_loop = self.event_loop.enter();
        let node = self.joiner.node.clone();
        let sockets = self.driver.udp.relocation();
        let follow = |choice| Task::start(follow(node, sockets, self.addrs, choice));
        let mut tasks = Vec::from_iter(self.choose_addrs.map(follow));
        let (stop, stopping) = oneshot::channel();
        let report = Arc::new(report);
        let driver = Driver::new(self.driver).with_metrics_of(&self.joiner.node);
        let report_exit = Arc::clone(&report);
        // The driver runs in a task of its own, so that a second task can report its panic.
        let node = tokio::spawn(driver.run(stopping));
        let abort = node.abort_handle();
        let event_loop = self.event_loop.clone();
        let driver = task::spawn(async move {
            let _keeps_running = event_loop;
            report_exit(node.await.unwrap_or_else(|e| Stopped::Fatal {
                reason: format!("internal error in the agent's main task: {e}"),
            }));
        });
        drop(on_its_loop);
        if self.is_encrypted {
            tasks.push(Task::start(clock_watch::follow(self.joiner.node.clone())));
        }
        let joining = retry::run(self.joiner, self.start_join, self.retry_join, self.policy);
        tasks.push(Task::start(async move {
            if let Some(stopped) = joining.await {
                report(stopped);
            }
        }));
        RunningPool { stop, driver, abort, tasks }
    }
}

/// Saves the state for the first time, so that a full or read-only disk stops the start.
async fn first_save(
    node: &mut Node,
    dir: Option<DataDir>,
    clock: &TokioClock,
) -> Result<Disk, StartError> {
    let Some(mut dir) = dir else { return Ok(Disk::None) };
    if let Some(p) = node.poll_persist() {
        let state = p.state;
        let keys = p.keys;
        dir = on_thread(move || {
            keys.iter().try_for_each(|k| dir.save_keys(k))?;
            dir.save(&state).map(|()| dir)
        })
        .await?;
        node.handle_persisted(clock.now(), p.token);
    }
    Ok(Disk::Writer(Writer::start(dir)))
}

/// This agent's running node in a gossip pool. Dropping the value stops the node.
#[derive(Debug)]
pub(super) struct RunningPool {
    stop: oneshot::Sender<()>,
    driver: JoinHandle<()>,
    abort: AbortHandle,
    pub(super) tasks: Vec<Task>,
}

impl RunningPool {
    /// Stops the node, and saves its state. Returns false if that takes too long.
    pub(super) async fn finish(self) -> bool {
        let Self { stop, mut driver, abort, tasks } = self;
        drop((stop, tasks));
        let finished = timeout(SHUTDOWN_TIMEOUT, &mut driver).await.is_ok();
        if !finished {
            driver.abort();
            abort.abort();
        }
        finished
    }
}
