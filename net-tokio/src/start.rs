//! Starts and stops an agent: its gossip task, the DNS and HTTP servers, and the configured joins.
//!
//! [`Agent::start`] returns only after all sockets are bound and the state is on disk, so that it
//! can report errors in the configuration, the addresses and the data directory.
//!
//! A module uses only those below it in this list:
//!
//! - `reconfigure` changes the settings of a running agent.
//! - `sockets` binds all sockets.
//! - `wan` is the WAN gossip pool, and `server` starts the other parts that only servers have.
//! - `migration` follows the Consul agent of this host during a live migration.
//! - `adopt` reads the data directory of a Consul agent.
//! - `former_trust` prepares the start of a host whose cluster is being adopted.
//! - `config` has the settings of an agent.
//! - `pool` is one gossip pool, and `tls` has the certificates.
//! - `address_watch`, `join`, `clock_watch` and `history_writer` are background tasks.
//! - `error` says why an agent cannot start.

mod address_watch;
mod adopt;
mod clock_watch;
mod config;
mod error;
mod former_trust;
mod history_writer;
mod join;
#[cfg(test)]
mod join_tests;
mod migration;
mod pool;
mod reconfigure;
mod server;
#[cfg(test)]
mod service_tests;
mod sockets;
#[cfg(test)]
mod tests;
mod tls;
mod wan;

use std::{sync::Arc, time::Duration};

use quorate_agent::{
    doctor::{Doctor, DoctorConfig, report_left},
    enrollment::{self, HostKeys},
    handle::{AgentHandle, HandleConfig},
    metrics::{intervals, snapshot::Sources, statsd},
    pool::{
        discover::{mdns, rendezvous},
        driver::stopping,
        node::Stopped,
        retry::{self, Join},
    },
    rpc::keys::FormerReach,
    servers::StoreServer,
    services::{self, LocalError, LocalParts, LocalTasks, Scripts},
};
use quorate_base::{
    clock::Clock as _,
    encryption::Recipients,
    task::{BoxFuture, Task},
};
use quorate_catalog::doctor::report::Report;
use quorate_core::{Config, Durable, Knowledge, catalog::Body};
use quorate_host::net::{DatagramSocket, KeptPorts};
use quorate_http::{HttpConfig, HttpServer};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{envoy, registration::Registration};
use address_watch::report_lost;
use history_writer::{load_history, save};
use pool::{Pool, StoredState};
use sockets::{RunningDns, Sockets};
use tls::Tls;
use wan::Wan;

pub use address_watch::ChooseAddrs;
#[doc(hidden)]
pub use adopt::{adoption_obstacle, adoption_warnings, is_settled};
pub use config::{AgentConfig, ServerConfig};
pub use error::{Service, StartError};
pub use pool::PoolConfig;
#[doc(hidden)]
pub use quorate_agent::snapshots::SnapshotName;
pub use quorate_agent::snapshots::{FILE_PLACEHOLDER, SnapshotConfig};
pub use quorate_certificates::renewal::AutoEncrypt;
pub use reconfigure::{Reconfiguration, ReconfigureError, Reconfigurer};
pub use tls::TlsConfig;

/// How long a stopping agent waits for gossip to tell the other members that it stops.
const GOODBYE_TIME: Duration = Duration::from_millis(100);
/// How long a server that can form a cluster alone tries its join addresses before it answers
/// lookups anyway.
const SINGLE_SERVER_WAIT: Duration = Duration::from_secs(2);
/// The longest time that startup waits for the gossip node to find its cluster again.
const MAX_START_WAIT: Duration = Duration::from_secs(3);

/// A running agent. Dropping it stops it in the background, without leaving the cluster.
pub struct Agent {
    handle: AgentHandle,
    /// Why the agent has stopped. If there are several reasons, the first is kept.
    stopped: watch::Receiver<Option<Stopped>>,
    tasks: Vec<Task>,
    /// The Raft server, if this agent is a server.
    store: Option<StoreServer>,
    http: HttpServer,
    ports: KeptPorts,
    hooks: ShutdownHooks,
    reconfigurer: Reconfigurer,
}

/// The futures that stop each part of the agent. Dropping them drops the parts, which they own.
#[derive(Default)]
struct ShutdownHooks(Vec<BoxFuture<'static, ()>>);

impl ShutdownHooks {
    /// Registers `end` to stop `part` at shutdown. Does nothing if `part` is `None`.
    fn add<P, F>(&mut self, part: Option<P>, end: impl FnOnce(P) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        if let Some(part) = part {
            self.0.push(Box::pin(end(part)));
        }
    }
}

impl Agent {
    /// Starts an agent. It answers requests when this returns. Joins continue in the background.
    /// Needs a tokio runtime with I/O and time.
    ///
    /// # Errors
    /// Fails if the configuration, a port or the data directory is unusable. Nothing keeps running
    /// after a failure.
    pub async fn start(config: AgentConfig) -> Result<Self, StartError> {
        let mut agent = Self::begin(config).await?;
        agent.ready().await?;
        Ok(agent)
    }

    /// Like [`Agent::start`], but a server may still be loading its Raft data when this returns.
    /// [`Agent::ready`] waits for that.
    ///
    /// # Errors
    /// Fails if the configuration, a port or the data directory is unusable.
    pub async fn begin(config: AgentConfig) -> Result<Self, StartError> {
        let tokens = enrollment::ServiceTokens::new();
        Self::begin_with(config, tokens, None, KeptPorts::default(), Recipients::default()).await
    }

    /// Like [`Agent::begin`], with the ACL tokens from the configured service definitions. An
    /// adopted host also has the TLS settings from before, as `former`. `ports` comes from
    /// [`Agent::hand_over`]. Snapshots are encrypted to `recipients`. The future is boxed, so that
    /// the calling package does not compile the whole agent again.
    #[doc(hidden)]
    #[inline(never)]
    pub fn begin_with(
        config: AgentConfig,
        tokens: enrollment::ServiceTokens,
        former: Option<TlsConfig>,
        ports: KeptPorts,
        recipients: Recipients,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_parts(config, tokens, former, ports, recipients))
    }

    async fn start_parts(
        mut config: AgentConfig,
        tokens: enrollment::ServiceTokens,
        former: Option<TlsConfig>,
        mut ports: KeptPorts,
        recipients: Recipients,
    ) -> Result<Self, StartError> {
        // Load the node's identity and keys from the data directory.
        let dir = config.data_dir.clone();
        let consul = adopt::identity(&config)?;
        let stored = StoredState::open(dir.clone(), config.node_id, config.forgets_keys).await?;
        wan::forget_keys(stored.dir.as_ref());
        config.enrollment.add_peers(&stored.durable);
        let configured = config.keys.take();
        let is_enrolled = config.enrollment.is_on();
        let has_left = stored.durable.left && !config.rejoin_after_leave;
        let former_member = stored.durable.peers.first().map(|peer| peer.addr);
        let has_run = stored.durable.generation > 0;
        config.keys = stored.keys(configured.clone(), is_enrolled);
        let trust = former_trust::prepare(&mut config, former.is_some(), has_run).await?;
        let reach = trust.reach;

        // Load certificates and bind all sockets, so that mistakes show before gossip starts.
        let has_https = !config.http.https_addrs.is_empty();
        let tls = Tls::new(config.tls.clone(), has_https, !config.grpc.tls_addrs.is_empty())?;
        let tls = match (&trust.tokens, &dir) {
            (Some(_), Some(dir)) if reach != FormerReach::Nobody => {
                tls.with_former(former, FormerReach::Nobody)?.with_exposed(dir)?
            }
            _ => tls.with_former(former, reach)?,
        };
        config.http.bridge = migration::bridge(&mut config, &tls)?;
        let sockets = Sockets::bind(&config, &tls, &mut ports)?;

        // Create the LAN and WAN gossip nodes, and the `AgentHandle` through which all other parts
        // reach them. The nodes send nothing yet.
        let info = sockets.info(&config, stored.durable.id);
        let own = own_node(&config, &sockets, stored.durable.clone())?;
        let keys = tls.keys(&info, is_enrolled, reach);
        keys.set_configured(configured.as_ref());
        if let Some(token) = &config.enrollment.host_token {
            keys.set_host_token(token);
        }
        let ca_file = config.tls.servers.ca_file.as_deref();
        let mut host = HostKeys::open(&config.enrollment, &info, &keys, dir.clone(), ca_file).await;
        let mut pool = Pool::new(
            &config.pool,
            own.clone(),
            info.clone(),
            stored,
            sockets.pool,
            keys.clone(),
            host.as_ref(),
        )
        .await?;
        let wan = Wan::new(&config, own, info, sockets.wan, &keys).await?;
        let (mut handle, local, store) = AgentHandle::with(
            pool.joiner.node.clone(),
            pool.driver.publisher.published().clone(),
            HandleConfig {
                access: config.access.clone(),
                data_dir: dir.clone(),
                keys,
                check_tls: tls.for_checks(),
                runs_store: config.role.is_server(),
                datacenters: wan.as_ref().map(|wan| Arc::clone(&wan.all)),
            },
        );
        handle.late_ports = ports.late();
        if let Some([former, new]) = trust.tokens {
            handle.access().use_former_tokens(former, new);
        }
        handle.snapshot_recipients = Arc::new(recipients);
        if let Some(host) = &mut host {
            host.complete(&handle, has_run).await;
            host.apply(&mut pool.driver.node, pool.driver.clock.now());
        }

        // Start the background tasks, the local services and Raft.
        let expectation = expect_cluster(&handle, must_join(&pool, &config, has_left));
        let certificates = tls.all();
        let io = Arc::clone(&pool.driver.io);
        let mut metrics = Sources { certificates, io, ..Sources::default() };
        let mut tasks = tls.clone().start(&handle, dir.clone(), config.pool.choose_addrs.clone());
        tasks.extend(expectation);
        if has_left && !must_join(&pool, &config, has_left) {
            tasks.extend(former_member.map(|addr| Task::start(report_left(handle.clone(), addr))));
        }
        tasks.push(start_doctor(&handle, &pool, wan.as_ref(), &metrics, &mut config));
        tasks.push(Task::start(Arc::clone(handle.access()).follow(dir.clone())));
        tasks.extend(load_history(&handle, dir.clone()).await);
        let local = start_services(&handle, local, &config, tokens, has_run, &mut tasks).await;
        let mut hooks = ShutdownHooks::default();
        hooks.add(Some(local.map_err(StartError::Services)?), LocalTasks::finish);
        adopt::services(consul, &handle, &config).await?;
        let forwarded_dns = server::dns_responder(&handle, &config)?;
        let mut responders = Vec::from_iter(forwarded_dns.clone());
        let store = server::start(&handle, &config, sockets.server, forwarded_dns, store).await?;
        tasks.extend(migration::tasks(&handle, &config).into_iter().flatten());
        tasks.extend(server::start_tasks(&handle, &config));
        if is_enrolled && let Some(dir) = dir.clone() {
            tasks.push(enrollment::enforce_from_start(&handle, dir.clone()));
            if config.role.is_server() {
                tasks.push(enrollment::follow_federation(&handle, dir.clone()));
                tasks.push(enrollment::follow_adoption(&handle, dir.clone(), reach));
            }
            tasks.push(enrollment::remember_servers(&handle, dir).await);
        }
        tasks.extend(enrollment::start(&handle, &config.enrollment, &config.access));
        tasks.extend(start_discovery(&pool, &config, sockets.rendezvous));
        if config.pool.choose_addrs.is_some() {
            tasks.push(Task::start(report_lost(Arc::clone(&handle.info))));
        }

        // Start gossip only now, so that other members see this agent with all its services.
        let (reason, stopped) = watch::channel(None);
        let pool = pool.start(move |why| reason.send_modify(|first| _ = first.get_or_insert(why)));
        hooks.add(Some(pool), |pool| async { report_abort(pool.finish().await) });
        hooks.add(wan.map(|wan| wan.start(&handle)), |wan| async { _ = wan.finish().await });
        tasks.extend(host.into_iter().flat_map(|host| host.start(&handle)));

        // Serve clients last. Until then, their requests wait in the bound sockets.
        until_started(&handle).await;
        if is_enrolled && let Some(dir) = &dir {
            enrollment::until_linked(&handle, dir).await;
        }
        let dns = sockets.dns.start(&handle, config.dns, config.http.max_connections)?;
        responders.extend(dns.as_ref().map(|dns| dns.server.responder()));
        metrics.dns = dns.as_ref().map(|dns| dns.server.counters());
        hooks.add(dns, RunningDns::shutdown);
        tasks.push(Task::start(intervals::keep(handle.clone(), metrics.clone())));
        if config.telemetry.is_on() {
            let report = statsd::report(handle.clone(), metrics.clone(), config.telemetry);
            tasks.push(Task::start(report));
        }
        if let Some(doctor) = &config.http.doctor {
            doctor.scraper().offer(&metrics);
        }
        let http = HttpConfig { data_dir: dir, metrics, ..config.http };
        let http = HttpServer::start_on(handle.clone(), sockets.http.listeners, http);
        tasks.extend(envoy::start(&handle, sockets.grpc.listeners, http.streams()));
        let http_limit = http.connection_limit();
        let reconfigurer = Reconfigurer { handle: handle.clone(), tls, responders, http_limit };
        Ok(Self { handle, stopped, tasks, store, http, ports, hooks, reconfigurer })
    }

    /// Waits until a server has loaded its Raft data. Gossip already runs meanwhile. Cancel safe.
    ///
    /// # Errors
    /// Fails with [`StartError::Store`] if the Raft data cannot be read.
    pub async fn ready(&mut self) -> Result<(), StartError> {
        match &mut self.store {
            Some(store) => store.opened().await.map_err(StartError::Store),
            None => Ok(()),
        }
    }

    /// The handle through which callers read the agent's catalog and send it commands, such as join
    /// or leave.
    pub const fn handle(&self) -> &AgentHandle {
        &self.handle
    }

    /// The handle through which callers change the agent's settings while it runs.
    pub const fn reconfigurer(&self) -> &Reconfigurer {
        &self.reconfigurer
    }

    /// Waits until the agent stops by itself or cannot continue, and returns the reason. Call
    /// [`Agent::shutdown`] afterwards to stop the parts that still run. Cancel safe.
    pub async fn stopped(&mut self) -> Stopped {
        match self.stopped.wait_for(Option::is_some).await {
            Ok(stopped) => stopped.clone().unwrap_or(Stopped::Shutdown),
            // The gossip and join tasks ended without reporting a reason, which means a panic.
            Err(_) => {
                let reason = "internal error: the agent's tasks have stopped; see the log";
                Stopped::Fatal { reason: reason.to_owned() }
            }
        }
    }

    /// Stops everything without leaving the cluster: unless the agent has left before, other
    /// members will see a failure. Returns when all tasks have stopped and the last state is on
    /// disk, or after a timeout of a few seconds.
    pub async fn shutdown(self) {
        self.shutdown_boxed().await;
    }

    /// Like [`Agent::shutdown`], before a restart within this process. Open requests are answered,
    /// and new ones wait in the returned ports for the next agent.
    #[doc(hidden)]
    pub async fn hand_over(mut self) -> KeptPorts {
        let ports = std::mem::take(&mut self.ports).hand_over();
        self.http.drain().await;
        self.shutdown_boxed().await;
        ports
    }

    /// Boxes the shutdown future, so that the calling package does not compile it again.
    #[inline(never)]
    fn shutdown_boxed(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_parts())
    }

    async fn stop_parts(self) {
        if self.stopped.borrow().is_none() {
            self.handle.store().retire().await;
            // Tell the other members that this agent is stopping. If that takes too long, shut down
            // anyway.
            let _ = timeout(10 * GOODBYE_TIME, say_goodbye(&self.handle)).await;
        }
        let Self { handle, tasks, store, http, ports, mut hooks, .. } = self;
        drop((tasks, ports));
        hooks.add(Some(http), HttpServer::shutdown);
        hooks.add(store, StoreServer::finish);
        hooks.0.into_iter().collect::<JoinSet<()>>().join_all().await;
        save(handle.history()).await;
        handle.store().save_leaves().await;
    }
}

fn report_abort(has_finished: bool) {
    if !has_finished {
        tracing::error!("shutdown timed out: the agent's main task was aborted");
    }
}

/// Whether the agent has to join before it can answer lookups. That is so if join targets are
/// configured, unless it can resume with the members and catalog of its last run.
fn must_join(pool: &Pool, config: &AgentConfig, has_left: bool) -> bool {
    let names_others =
        retry::awaits(&pool.start_join, &pool.retry_join) || config.meeting_point.is_some();
    let node = &pool.driver.node;
    let has_copy = node.catalog().owners().any(|id| id != node.record().id);
    names_others && (has_left || !has_copy)
}

/// If `must_join` is true, makes catalog lookups fail until the agent has joined its cluster. For a
/// server that can form a cluster alone, returns a task that allows lookups again after
/// [`SINGLE_SERVER_WAIT`].
fn expect_cluster(handle: &AgentHandle, must_join: bool) -> Option<Task> {
    let history = Arc::clone(handle.history());
    history.expect_cluster(must_join);
    if !retry::is_whole(handle.info.role) {
        return None;
    }
    Some(Task::start(async move {
        sleep(SINGLE_SERVER_WAIT).await;
        history.expect_cluster(false);
    }))
}

/// Waits up to `MAX_START_WAIT` for the gossip node to find its cluster again after a restart, and
/// for the host's new token in a rekeying. DNS and HTTP requests queue in their sockets meanwhile,
/// instead of getting errors.
async fn until_started(handle: &AgentHandle) {
    let started = async {
        while handle.view().knowledge() == Knowledge::Starting
            || handle.access().is_between_tokens()
        {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = timeout(MAX_START_WAIT, started).await;
}

/// Starts answering the `doctor` requests of other agents, and lets the HTTP API send its own.
fn start_doctor(
    handle: &AgentHandle,
    pool: &Pool,
    wan: Option<&Wan>,
    metrics: &Sources,
    config: &mut AgentConfig,
) -> Task {
    let [has_open_http, has_open_grpc] = config.open_addrs().map(|addr| addr.is_some());
    let has_remote_scripts = config.services.settings.scripts == Scripts::Always;
    let known = DoctorConfig {
        data_dir: config.data_dir.clone(),
        certificates: metrics.certificates.clone(),
        snapshot_interval: config.server.snapshots.interval,
        wan: wan.map(|wan| wan.pool.driver.udp.for_doctor()),
        settings: Report { has_open_http, has_open_grpc, has_remote_scripts, ..Report::default() },
    };
    let (doctor, serve) = Doctor::new(handle.clone(), pool.driver.udp.for_doctor(), known);
    config.http.doctor = Some(doctor);
    Task::start(serve)
}

/// Starts the services and checks of this node. Adds the tasks that follow Docker and Nomad.
async fn start_services(
    handle: &AgentHandle,
    parts: LocalParts,
    config: &AgentConfig,
    tokens: enrollment::ServiceTokens,
    has_run: bool,
    tasks: &mut Vec<Task>,
) -> Result<LocalTasks, LocalError> {
    let local = handle.local();
    let dir = config.data_dir.clone();
    let files = config.services.clone();
    enrollment::set_service_tokens(handle, tokens);
    let guard =
        enrollment::ServiceGuard::open(handle, &config.enrollment, dir.clone(), has_run).await;
    let found = Registration::restore(&config.registration, handle, dir.as_deref(), files.settings);
    let local = services::start(local, handle, parts, dir, files)?;
    tasks.extend(guard.map(enrollment::ServiceGuard::start));
    tasks.extend(found.start(&config.registration, handle));
    Ok(local)
}

/// The configuration of this agent's node in the LAN gossip pool.
fn own_node(
    config: &AgentConfig,
    sockets: &Sockets,
    durable: Durable,
) -> Result<Config, StartError> {
    let has_target = !config.pool.start_join.is_empty() || !config.pool.retry_join.is_empty();
    if config.rejoin_after_leave && durable.peers.is_empty() && !has_target {
        tracing::info!("rejoin: the data directory names no other agent; join one with retry_join");
    }
    Ok(Config {
        name: config.name.clone(),
        addr: sockets.pool.addrs.advertise,
        label: config.label.clone(),
        keys: config.keys.clone(),
        role: config.role,
        tags: sockets.tags(config)?,
        meta: config.meta.clone(),
        durable,
        rejoin_after_leave: config.rejoin_after_leave,
        tuning: Arc::new(config.pool.tuning.clone()),
        limits: Arc::new(config.limits.clone()),
    })
}

/// Tells the other members that this agent stops without leaving, so that they expect it to
/// restart.
async fn say_goodbye(handle: &AgentHandle) {
    if let (Ok(key), Ok(body)) = (stopping(), Body::new(Vec::new()))
        && handle.view().members().count() > 1
        && handle.set_records(vec![(key, Some(body))], false).await.is_ok()
    {
        sleep(GOODBYE_TIME).await;
    }
}

/// Starts the configured discovery tasks: a rendezvous server (which tells agents each other's
/// addresses), a client of such a server, and the mDNS responder.
fn start_discovery(
    pool: &Pool,
    config: &AgentConfig,
    rendezvous: Option<DatagramSocket>,
) -> Vec<Task> {
    let mut tasks = Vec::from_iter(rendezvous.map(rendezvous::start));
    let services = retry::mdns_services(pool.start_join.iter().chain(&pool.retry_join));
    let joiner = pool.joiner.clone();
    if !services.is_empty() {
        let joiner = joiner.clone();
        tasks.push(Task::start(mdns::respond(services, move || joiner.own())));
    }
    let point = config.meeting_point.clone();
    tasks.extend(point.map(|point| Task::start(retry::meet(joiner, point))));
    tasks
}
