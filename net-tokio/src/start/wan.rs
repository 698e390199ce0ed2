//! The pool of the servers of all datacenters: a second node, with slower timeouts.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use quorate_agent::{
    handle::AgentHandle,
    pool::{driver::SERVER_TAG, node::Stopped},
    rpc::keys::Keys,
    servers::Datacenters,
};
use quorate_base::{
    persist::{DataDir, KEYRING},
    task::Task,
};
use quorate_catalog::view::{ALL_DATACENTERS, AgentInfo, Member, Status};
use quorate_core::{BUILD_TAG, Config, Label, Name, NodeId, Pairs, Role, Tuning};
use quorate_host::fs;
use tokio::time::sleep;

use super::{
    config::AgentConfig,
    error::StartError,
    pool::{Pool, PoolSockets, RunningPool, StoredState},
};

/// The tag of a server with the address on which it listens for the pool. Others in its datacenter
/// join it there.
const ADDRESS_TAG: &str = "wan";
/// The directory with the state of the pool, inside the data directory.
const DIRECTORY: &str = "wan";
/// Time between two looks for servers of this datacenter that are not in the pool.
const SERVER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A server belongs to another cluster if it is unknown here for so many looks.
const FOREIGN_SERVER_POLLS: u32 = 10;

/// Binds the sockets of the pool. `None`: this agent is not in the pool. A server works without it,
/// for example if another program uses the port.
pub(super) fn bind(config: &AgentConfig) -> Option<PoolSockets> {
    let wan = config.wan.as_ref().filter(|_| config.role.is_server())?;
    let failed = |(_, e): &_| {
        tracing::info!(
            addr = %wan.bind, error = %e,
            "this server cannot join other datacenters: cannot listen on {}: {e} (choose another \
             port with -serf-wan-port)",
            wan.bind
        );
    };
    PoolSockets::bind(wan, "serf_wan_allowed_cidrs").inspect_err(failed).ok()
}

/// What the other servers of this datacenter have to know: where this one listens for the pool.
/// `usual`: where it listens for its own datacenter. That address can change, and is not repeated.
pub(super) fn tag(mut at: SocketAddr, usual: IpAddr) -> (&'static str, String) {
    if at.ip() == usual {
        at.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    (ADDRESS_TAG, at.to_string())
}

/// Without its keyring, this agent begins with the key of `-encrypt`, also in the pool.
pub(super) fn forget_keys(dir: Option<&DataDir>) {
    if let Some(dir) = dir.filter(|dir| dir.keys().is_none()) {
        // Usually, there is no such file.
        let _ = fs::remove_file(dir.path().join(DIRECTORY).join(KEYRING));
    }
}

/// This server in the pool, before it starts.
pub(super) struct Wan {
    pub(super) all: Arc<Datacenters>,
    pub(super) pool: Pool,
}

impl Wan {
    /// `own` and `info`: this agent in its datacenter. `keys`: those of the server port. `None`:
    /// this agent is not in the pool.
    pub(super) async fn new(
        config: &AgentConfig,
        own: Config,
        info: AgentInfo,
        sockets: Option<PoolSockets>,
        keys: &Keys,
    ) -> Result<Option<Self>, StartError> {
        let (Some(sockets), Some(wan)) = (sockets, &config.wan) else { return Ok(None) };
        let name = Name::new(format!("{}.{}", own.name, own.label));
        let (Ok(name), Ok(label)) = (name, Label::new(ALL_DATACENTERS)) else {
            tracing::warn!("this server cannot join other datacenters: its name is too long");
            return Ok(None);
        };
        let dir = config.data_dir.as_ref().map(|dir| dir.join(DIRECTORY));
        let stored = StoredState::open(dir, Some(info.id), config.forgets_keys).await?;
        let tags = [(BUILD_TAG, config.version.as_str()), (SERVER_TAG, &server_tag(own.role))];
        let advertise = sockets.addrs.advertise;
        let info = AgentInfo { name: name.clone(), label: label.clone(), advertise, ..info };
        let own = Config {
            name,
            addr: advertise,
            label,
            keys: stored.keys(own.keys, false),
            role: Role::Client,
            tags: Pairs::new(tags)?,
            meta: Pairs::default(),
            durable: stored.durable.clone(),
            tuning: Arc::new(tuning(&wan.tuning)),
            ..own
        };
        let keys = keys.with_own_ring();
        let pool = Pool::new(wan, own, info, stored, sockets, keys.clone()).await?;
        let view = Arc::clone(&pool.driver.publisher.published().view);
        let all = Arc::new(Datacenters::new(pool.joiner.node.clone(), view, keys));
        Ok(Some(Self { all, pool }))
    }

    /// Starts the node, and the tasks that look for other servers and keep connections to their
    /// datacenters. A datacenter does not need the others, so the agent goes on without them.
    pub(super) fn start(self, handle: &AgentHandle) -> RunningPool {
        let mut running = self.pool.start(|stopped| match stopped {
            Stopped::Fatal { reason } => {
                tracing::error!(
                    error = %reason,
                    "this server has lost the other datacenters: {reason}"
                );
            }
            Stopped::StartJoinFailed { .. } | Stopped::RetryJoinExhausted { .. } => {
                tracing::warn!(
                    "no other datacenter answers; run 'quorate join -wan' when one does"
                );
            }
            Stopped::Left { .. } | Stopped::Shutdown => {}
        });
        let ways = Arc::clone(&self.all).keep_ways(handle.info.label.to_string());
        let neighbours = meet_neighbours(handle.clone(), self.all);
        running.tasks.extend([Task::start(ways), Task::start(neighbours)]);
        running
    }
}

/// The usual constants count if those of `gossip_wan` do not fit together.
fn tuning(given: &Tuning) -> Tuning {
    let Err(e) = given.check() else { return given.clone() };
    tracing::warn!(error = %e, "gossip_wan has no effect: {e}");
    let Tuning { protocol, coordinates, reconnect_timeout, .. } = *given;
    Tuning { protocol, coordinates, reconnect_timeout, ..Tuning::wan() }
}

/// The role of a server, for the pool. There, all nodes are clients, because nobody may take them
/// for the servers of one datacenter.
fn server_tag(role: Role) -> String {
    match role {
        Role::Server { port, expect, bootstrap } => format!("{port} {expect} {bootstrap}"),
        Role::Client => String::new(),
    }
}

/// Joins the other servers of this datacenter, which may know more datacenters.
pub(super) async fn meet_neighbours(handle: AgentHandle, all: Arc<Datacenters>) {
    // How long each server has been a stranger.
    let mut strangers = BTreeMap::<NodeId, u32>::new();
    loop {
        let (here, pool) = (handle.view(), all.node().view());
        handle.history().note_silent(all.silent(here.label.as_str()));
        let is_stranger = |m: &&Member| {
            m.status == Status::Alive
                && pool.datacenter(m).eq_ignore_ascii_case(here.label.as_str())
                && here.by_id(m.record.id).is_none()
        };
        let found = pool.members().filter(is_stranger);
        let found = found.map(|m| (m.record.id, strangers.get(&m.record.id).unwrap_or(&0) + 1));
        strangers = found.collect();
        for (id, _) in strangers.iter().filter(|(_, looks)| **looks == FOREIGN_SERVER_POLLS) {
            let name = pool.by_id(*id).map_or("", |m| m.record.name.as_str());
            tracing::warn!(
                datacenter = %here.label, node = %name,
                "two clusters are called {}: {name} is not a member of this one, and other \
                 datacenters may ask it instead; start its cluster with another -datacenter",
                here.label
            );
        }
        let is_missing = |id| pool.by_id(id).is_none_or(|m| m.status != Status::Alive);
        let missing = here.live_servers().filter(|m| is_missing(m.record.id));
        let addrs = missing.filter_map(|m| {
            let at: SocketAddr = m.record.tags.get(ADDRESS_TAG)?.parse().ok()?;
            let ip = if at.ip().is_unspecified() { m.record.addr.ip() } else { at.ip() };
            Some((SocketAddr::new(ip, at.port()), m.record.id))
        });
        for (addr, id) in addrs.collect::<Vec<_>>() {
            // The next look repeats it.
            let _ = all.node().join_node(addr, id).await;
        }
        sleep(SERVER_POLL_INTERVAL).await;
    }
}
