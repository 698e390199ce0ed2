//! Starts and stops an agent: the driver, the DNS and HTTP servers, and the configured joins.
//!
//! [`Agent::start`] returns only after all sockets are bound and the state is on disk, so that
//! errors of the configuration, the addresses and the data directory appear at once.
//!
//! A module uses only those below it in this list:
//!
//! - `sockets` binds all sockets.
//! - `wan` is the pool of the servers of all datacenters, and `server` what else only servers have.
//! - `migration` follows the Consul agent of this host during a live migration.
//! - `adopt` reads the data directory of a Consul agent.
//! - `config` has the settings of an agent.
//! - `pool` is one gossip pool, and `tls` has the certificates.
//! - `address_watch`, `join`, `clock_watch` and `history_writer` are tasks.
//! - `error` says why it cannot start.

mod address_watch;
mod adopt;
mod clock_watch;
mod config;
mod error;
mod history_writer;
mod join;
#[cfg(test)]
mod join_tests;
mod migration;
mod pool;
mod server;
#[cfg(test)]
mod service_tests;
mod sockets;
#[cfg(test)]
mod tests;
mod tls;
mod wan;

use std::{collections::BTreeSet, pin::Pin, sync::Arc, time::Duration};

use quorate_agent::{
    dns::DnsServer,
    doctor::{Doctor, DoctorConfig},
    enrollment,
    handle::{AgentHandle, HandleConfig},
    metrics::{
        snapshot::Sources,
        statsd::{self, Telemetry},
    },
    pool::{
        discover::{mdns, rendezvous},
        driver::stopping,
        node::Stopped,
        retry::{self, Join},
    },
    rpc::keys::Keys,
    servers::StoreServer,
    services::{self, LocalError, LocalParts, LocalTasks, Scripts},
};
use quorate_base::task::{BoxFuture, Task};
use quorate_catalog::doctor::report::Report;
use quorate_core::{Config, Durable, Knowledge, catalog::Body};
use quorate_host::net::DatagramSocket;
use quorate_http::{HttpConfig, HttpServer};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{envoy, registration::Registration};
use address_watch::report_lost;
use history_writer::{remember, save};
use pool::{Pool, StoredState};
use sockets::Sockets;
use tls::Tls;
use wan::Wan;

pub use address_watch::ChooseAddrs;
#[doc(hidden)]
pub use adopt::{adoption_warnings, is_settled};
pub use config::{AgentConfig, ServerConfig};
pub use error::{Service, StartError};
pub use pool::PoolConfig;
#[doc(hidden)]
pub use quorate_agent::snapshots::SnapshotName;
pub use quorate_agent::snapshots::{FILE_PLACEHOLDER, SnapshotConfig};
pub use quorate_certificates::renewal::AutoEncrypt;
pub use tls::TlsConfig;

/// Time to tell other members that this agent stops. Each is told several times.
const GOODBYE_TIME: Duration = Duration::from_millis(100);
/// Time for which a server that is a cluster by itself waits for its join addresses.
const SINGLE_SERVER_WAIT: Duration = Duration::from_secs(2);
/// The start goes on after this time, even if the node's task is stuck.
const MAX_START_WAIT: Duration = Duration::from_secs(3);

/// A running agent. Dropping it stops it in the background, without leaving the cluster.
pub struct Agent {
    handle: AgentHandle,
    /// The first reason counts.
    stopped: watch::Receiver<Option<Stopped>>,
    tasks: Vec<Task>,
    /// Only on servers.
    store: Option<StoreServer>,
    ends: ShutdownHooks,
}

/// What is left to do for each part at a shutdown. Dropping it drops the parts.
#[derive(Default)]
struct ShutdownHooks(Vec<BoxFuture<'static, ()>>);

impl ShutdownHooks {
    /// Adds a part, if the agent has it. `end` runs at the shutdown.
    fn add<P, F>(&mut self, part: Option<P>, end: impl FnOnce(P) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.0.extend(part.map(|part| Box::pin(end(part)) as Pin<Box<_>>));
    }
}

impl Agent {
    /// Starts an agent. It answers requests when this returns. Joins continue in the background.
    /// Needs a tokio runtime with I/O and time.
    ///
    /// # Errors
    /// [`StartError`]. Nothing keeps running then.
    pub async fn start(config: AgentConfig) -> Result<Self, StartError> {
        let mut agent = Self::begin(config).await?;
        agent.ready().await?;
        Ok(agent)
    }

    /// The same, but a server may still read its keys when this returns, see [`Agent::ready`].
    ///
    /// # Errors
    /// As [`Agent::start`].
    pub async fn begin(config: AgentConfig) -> Result<Self, StartError> {
        Self::begin_with(config, BTreeSet::new()).await
    }

    /// The same with the tokens in its service definitions. The box keeps the whole agent from
    /// being compiled again in the calling package.
    #[doc(hidden)]
    #[inline(never)]
    pub fn begin_with(
        config: AgentConfig,
        tokens: BTreeSet<String>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_parts(config, tokens))
    }

    async fn start_parts(
        mut config: AgentConfig,
        tokens: BTreeSet<String>,
    ) -> Result<Self, StartError> {
        let (dir, consul) = (config.data_dir.clone(), adopt::identity(&config)?);
        let stored = StoredState::open(dir.clone(), config.node_id, config.forgets_keys).await?;
        wan::forget_keys(stored.dir.as_ref());
        config.enrollment.add_peers(&stored.durable);
        let (configured, is_enrolled) = (config.keys.take(), config.enrollment.is_on());
        let has_left = stored.durable.left && !config.rejoin_after_leave;
        let has_run = stored.durable.generation > 0;
        config.keys = stored.keys(configured.clone(), is_enrolled);
        let has_https = !config.http.https_addrs.is_empty();
        let tls = Tls::new(config.tls.clone(), has_https, !config.grpc.tls_addrs.is_empty())?;
        config.http.bridge = migration::bridge(&mut config, &tls)?;
        let sockets = Sockets::bind(&config, &tls)?;
        let info = sockets.info(&config, stored.durable.id);
        let own = own_node(&config, &sockets, stored.durable.clone())?;
        let keys = Keys::new(tls.for_servers(&info, is_enrolled));
        keys.set_configured(configured.as_ref());
        let (node, at) = (own.clone(), sockets.pool);
        let pool = Pool::new(&config.pool, node, info.clone(), stored, at, keys.clone()).await?;
        let wan = Wan::new(&config, own, info, sockets.wan, &keys).await?;
        let (handle, local, store) = AgentHandle::with(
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
        let expectation = expect_cluster(&handle, must_join(&pool, &config, has_left));
        let (certificates, io) = (tls.all(), Arc::clone(&pool.driver.io));
        let mut metrics = Sources { certificates, io, ..Sources::default() };
        let mut tasks = tls.start(&handle, dir.clone(), config.pool.choose_addrs.clone());
        tasks.extend(expectation);
        tasks.push(start_doctor(&handle, &pool, wan.as_ref(), &metrics, &mut config));
        tasks.push(Task::start(Arc::clone(handle.access()).follow(dir.clone())));
        tasks.extend(remember(&handle, dir.clone()).await);
        let local = start_services(&handle, local, &config, (tokens, has_run), &mut tasks).await;
        let mut ends = ShutdownHooks::default();
        ends.add(Some(local.map_err(StartError::Services)?), LocalTasks::finish);
        adopt::services(consul, &handle, &config).await?;
        let store = server::start(&handle, &config, sockets.server, store).await?;
        tasks.extend(migration::tasks(&handle, &config).into_iter().flatten());
        tasks.extend(server::start_tasks(&handle, &config));
        tasks.extend(enrollment::start(&handle, &config.enrollment, &config.access));
        tasks.extend(help_others(&pool, &config, sockets.rendezvous));
        let may_move = config.pool.choose_addrs.is_some();
        tasks.extend(may_move.then(|| Task::start(report_lost(Arc::clone(&handle.info)))));
        let (reason, stopped) = watch::channel(None);
        let pool = pool.start(move |why| reason.send_modify(|first| _ = first.get_or_insert(why)));
        ends.add(Some(pool), |pool| async { report_abort(pool.finish().await) });
        ends.add(wan.map(|wan| wan.start(&handle)), |wan| async { _ = wan.finish().await });
        until_started(&handle).await;
        let dns = sockets.dns.start(&handle, config.dns, config.http.max_connections)?;
        metrics.dns = dns.as_ref().map(DnsServer::counters);
        ends.add(dns, DnsServer::shutdown);
        let report = |to| Task::start(statsd::report(handle.clone(), metrics.clone(), to));
        tasks.extend(Some(config.telemetry).filter(Telemetry::is_on).map(report));
        config.http.doctor.iter().for_each(|doctor| doctor.scraper().offer(&metrics));
        let http = HttpConfig { data_dir: dir, metrics, ..config.http };
        let http = HttpServer::start_on(handle.clone(), sockets.http.listeners, http);
        tasks.extend(envoy::start(&handle, sockets.grpc.listeners, http.streams()));
        ends.add(Some(http), HttpServer::shutdown);
        Ok(Self { handle, stopped, tasks, store, ends })
    }

    /// Waits until a server has read its keys. It is a member in the meantime. Cancel safe.
    ///
    /// # Errors
    /// [`StartError::Store`]: they cannot be read.
    pub async fn ready(&mut self) -> Result<(), StartError> {
        match &mut self.store {
            Some(store) => store.opened().await.map_err(StartError::Store),
            None => Ok(()),
        }
    }

    /// The handle for reads and commands.
    pub const fn handle(&self) -> &AgentHandle {
        &self.handle
    }

    /// Waits until the agent stops by itself or cannot continue, and returns the reason. Call
    /// [`Agent::shutdown`] afterwards to stop the parts that still run. Cancel safe.
    pub async fn stopped(&mut self) -> Stopped {
        match self.stopped.wait_for(Option::is_some).await {
            Ok(stopped) => stopped.clone().unwrap_or(Stopped::Shutdown),
            // Both senders are gone without a reason: both tasks have panicked.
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

    /// The box keeps this from being compiled again in the calling package.
    #[inline(never)]
    fn shutdown_boxed(self) -> BoxFuture<'static, ()> {
        Box::pin(self.stop_parts())
    }

    async fn stop_parts(self) {
        if self.stopped.borrow().is_none() {
            self.handle.store().retire().await;
            // Whether others have heard it does not matter for the shutdown.
            let _ = timeout(10 * GOODBYE_TIME, say_goodbye(&self.handle)).await;
        }
        let Self { handle, tasks, store, mut ends, .. } = self;
        drop(tasks);
        ends.add(store, StoreServer::finish);
        ends.0.into_iter().collect::<JoinSet<()>>().join_all().await;
        save(handle.history()).await;
        handle.store().save_leaves().await;
    }
}

fn report_abort(has_finished: bool) {
    if !has_finished {
        tracing::error!("shutdown timed out: the agent's main task was aborted");
    }
}

/// An agent whose configuration names others knows no cluster until it has joined them, unless it
/// continues with the members and the catalog of its last run.
fn must_join(pool: &Pool, config: &AgentConfig, has_left: bool) -> bool {
    let names_others =
        retry::awaits(&pool.start_join, &pool.retry_join) || config.meeting_point.is_some();
    let node = &pool.driver.node;
    let has_copy = node.catalog().owners().any(|id| id != node.record().id);
    names_others && (has_left || !has_copy)
}

/// Lets lookups fail until the agent has joined. For a single server, the task ends that wait.
fn expect_cluster(handle: &AgentHandle, must_join: bool) -> Option<Task> {
    let history = Arc::clone(handle.history());
    history.expect_cluster(must_join);
    retry::is_whole(handle.info.role).then(|| {
        Task::start(async move {
            sleep(SINGLE_SERVER_WAIT).await;
            history.expect_cluster(false);
        })
    })
}

/// Lets requests wait in the sockets while the node is about to find its cluster again, so that a
/// restart causes no errors.
async fn until_started(handle: &AgentHandle) {
    let started = async {
        while handle.view().knowledge() == Knowledge::Starting {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = timeout(MAX_START_WAIT, started).await;
}

/// Lets this agent report to others, and its HTTP API ask them.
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
    (tokens, has_run): (BTreeSet<String>, bool),
    tasks: &mut Vec<Task>,
) -> Result<LocalTasks, LocalError> {
    let (local, dir, files) = (handle.local(), config.data_dir.clone(), config.services.clone());
    enrollment::set_service_tokens(handle, tokens);
    let guard =
        enrollment::ServiceGuard::open(handle, &config.enrollment, dir.clone(), has_run).await;
    let found = Registration::restore(&config.registration, local, dir.as_deref(), files.settings);
    let local = services::start(local, handle, parts, dir, files)?;
    tasks.extend(guard.map(enrollment::ServiceGuard::start));
    tasks.extend(found.start(&config.registration, handle));
    Ok(local)
}

/// This agent's node in the pool of its datacenter.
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

/// Tells the other members that this agent stops without leaving, so that they wait for it.
async fn say_goodbye(handle: &AgentHandle) {
    if let (Ok(key), Ok(body)) = (stopping(), Body::new(Vec::new()))
        && handle.view().members().count() > 1
        && handle.set_records(vec![(key, Some(body))], false).await.is_ok()
    {
        sleep(GOODBYE_TIME).await;
    }
}

/// Starts the tasks that look for other agents, answer those which do the same, and watch the clock
/// if gossip is encrypted.
fn help_others(pool: &Pool, config: &AgentConfig, rendezvous: Option<DatagramSocket>) -> Vec<Task> {
    let mut tasks = Vec::from_iter(rendezvous.map(rendezvous::start));
    let services = retry::mdns_services(pool.start_join.iter().chain(&pool.retry_join));
    let joiner = pool.joiner.clone();
    if !services.is_empty() {
        let joiner = joiner.clone();
        tasks.push(Task::start(mdns::respond(services, move || joiner.own())));
    }
    if config.keys.is_some() {
        tasks.push(Task::start(clock_watch::follow(joiner.node.clone())));
    }
    let point = config.meeting_point.clone();
    tasks.extend(point.map(|point| Task::start(retry::meet(joiner, point))));
    tasks
}
