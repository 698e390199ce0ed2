//! The WAN gossip pool, which connects the servers of all datacenters. A server runs a second
//! gossip node for it, with longer timeouts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use quorate_agent::{
    handle::AgentHandle,
    pool::{driver::SERVER_TAG, node::Stopped},
    proxy_config::copy_revocations,
    rpc::keys::Keys,
    servers::Datacenters,
};
use quorate_base::{
    persist::{DataDir, KEYRING},
    task::Task,
};
use quorate_catalog::view::{ALL_DATACENTERS, AgentInfo, Member, Status};
use quorate_core::{
    BUILD_TAG, Config, KeySharing, Label, Limits, Name, NodeId, Pairs, Role, Tuning,
};
use quorate_host::{fs, thread::EventLoop};
use tokio::time::sleep;

use super::{
    config::AgentConfig,
    error::StartError,
    pool::{Pool, PoolSockets, RunningPool, StoredState},
};

/// The LAN tag in which a server announces its WAN gossip address, so that the other servers of its
/// datacenter can join it there.
const ADDRESS_TAG: &str = "wan";
/// The directory with the state of the pool, inside the data directory.
const DIRECTORY: &str = "wan";
/// Time between two checks for servers of this datacenter that are not in the WAN pool.
const SERVER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A WAN member that claims this datacenter but is missing from the LAN pool for this many polls is
/// reported as belonging to another cluster.
const FOREIGN_SERVER_POLLS: u32 = 10;

/// Binds the sockets of the WAN pool. Returns `None` if this agent takes no part in it. A failure,
/// such as a busy port, is only logged, because a server works without the WAN pool.
pub(super) fn bind(config: &AgentConfig, event_loop: &EventLoop) -> Option<PoolSockets> {
    if !config.role.is_server() {
        return None;
    }
    let wan = config.wan.as_ref()?;
    let failed = |(_, e): &_| {
        tracing::info!(
            addr = %wan.bind, error = %e,
            "this server cannot join other datacenters: cannot listen on {}: {e} (choose another \
             port with -serf-wan-port)",
            wan.bind
        );
    };
    PoolSockets::bind(wan, "serf_wan_allowed_cidrs", event_loop).inspect_err(failed).ok()
}

/// Builds the [`ADDRESS_TAG`] for the WAN address `at`. If its IP equals `lan_ip`, the LAN address,
/// the tag holds a wildcard instead, so that it stays right when the LAN address changes.
pub(super) fn tag(mut at: SocketAddr, lan_ip: IpAddr) -> (&'static str, String) {
    if at.ip() == lan_ip {
        at.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    (ADDRESS_TAG, at.to_string())
}

/// Removes the saved WAN keyring if the LAN keyring is gone, so that both pools start over with the
/// key of `-encrypt`.
pub(super) fn forget_keys(dir: Option<&DataDir>) {
    if let Some(dir) = dir.filter(|dir| dir.keys().is_none()) {
        // Ignore the error, because the file usually does not exist.
        let _ = fs::remove_file(dir.path().join(DIRECTORY).join(KEYRING));
    }
}

/// This server's membership in the WAN pool, prepared but not yet running.
pub(super) struct Wan {
    pub(super) all: Arc<Datacenters>,
    pub(super) pool: Pool,
}

impl Wan {
    /// Creates the WAN gossip node from `own` and `info`, which describe this agent in the LAN
    /// pool. `keys` are the gossip keys and certificates that protect RPC connections. Returns
    /// `None` if this agent is not in the WAN pool.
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
            // The pool has no services, and no signatures that would keep made-up ones out.
            limits: Arc::new(Limits { catalog_bytes: 0, ..Limits::clone(&own.limits) }),
            ..own
        };
        let keys = keys.with_own_ring();
        let mut pool = Pool::new(wan, own, info, stored, sockets, keys.clone(), None).await?;
        if keys.tls().is_some_and(|tls| tls.is_enrolled) {
            // The agent opens the keyring once it knows that its cluster does not enforce.
            pool.driver.node.set_key_sharing(KeySharing::Fixed);
        }
        let view = Arc::clone(&pool.driver.publisher.published().view);
        let all = Arc::new(Datacenters::new(pool.joiner.node.clone(), view, keys));
        Ok(Some(Self { all, pool }))
    }

    /// Starts the WAN gossip node, and the tasks that look for other servers and keep connections
    /// to their datacenters. If the node fails, that is only logged, because a datacenter works
    /// alone.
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
        let moves = follow_moves(handle.clone(), Arc::clone(&self.all));
        let revocations = copy_revocations(handle.clone(), Arc::clone(&self.all));
        running.tasks.push(Task::start(revocations));
        let neighbours = meet_neighbours(handle.clone(), self.all);
        running.tasks.extend([Task::start(ways), Task::start(moves), Task::start(neighbours)]);
        running
    }
}

/// Returns the `gossip_wan` settings, or the WAN defaults if the settings are inconsistent.
fn tuning(given: &Tuning) -> Tuning {
    let Err(e) = given.check() else { return given.clone() };
    tracing::warn!(error = %e, "gossip_wan has no effect: {e}");
    let Tuning { protocol, coordinates, reconnect_timeout, .. } = *given;
    Tuning { protocol, coordinates, reconnect_timeout, ..Tuning::wan() }
}

/// Encodes a server's role as a WAN tag. All WAN nodes have the role of a client, so that the
/// gossip protocol does not take them for the servers of one datacenter.
fn server_tag(role: Role) -> String {
    match role {
        Role::Server { port, expect, bootstrap } => format!("{port} {expect} {bootstrap}"),
        Role::Client => String::new(),
    }
}

/// Gives up a server's old address in the WAN pool once the LAN pool has accepted a new one.
///
/// A pool refuses a join while a live member has the same name at another address. With its long
/// timeouts, the WAN pool would need many seconds to find that the old address is dead, and would
/// take the moved server for a clone meanwhile.
async fn follow_moves(handle: AgentHandle, all: Arc<Datacenters>) {
    // The WAN members that had the same IP address in both pools at the last poll. The LAN address
    // says nothing about a server that has a separate address for the WAN.
    let mut agreeing = BTreeSet::new();
    loop {
        let agreed = std::mem::take(&mut agreeing);
        let mut outdated = Vec::new();
        let here = handle.view();
        let pool = all.node().view();
        for server in here.servers().filter(|m| m.record.id != here.local_id) {
            let name = format!("{}.{}", server.record.name, here.label);
            let Some(member) = pool.member_by_name(&name) else { continue };
            let ip = member.record.addr.ip();
            if ip == server.record.addr.ip() {
                agreeing.insert((member.record.id, ip));
            } else if member.status == Status::Alive && agreed.contains(&(member.record.id, ip)) {
                outdated.push(member);
            }
        }
        // While two LAN members have one name, the WAN member agrees with the older one.
        outdated.retain(|m| !agreeing.contains(&(m.record.id, m.record.addr.ip())));
        let names = Vec::from_iter(outdated.into_iter().map(|m| m.record.name.clone()));
        drop((here, pool));
        for name in names {
            // A member that still answers is kept. After an error, failure detection does the job.
            let _ = all.node().force_leave(name, false).await;
        }
        sleep(SERVER_POLL_INTERVAL).await;
    }
}

/// Keeps joining this datacenter's other servers in the WAN pool, because they may know more
/// datacenters.
pub(super) async fn meet_neighbours(handle: AgentHandle, all: Arc<Datacenters>) {
    // WAN members that claim this datacenter but are not in the LAN pool, each with the number of
    // consecutive polls that found it so.
    let mut strangers = BTreeMap::<NodeId, u32>::new();
    loop {
        let here = handle.view();
        let pool = all.node().view();
        handle.history().note_silent(all.silent(here.label.as_str()));
        let is_stranger = |m: &&Member| {
            m.status == Status::Alive
                && pool.datacenter(m).eq_ignore_ascii_case(here.label.as_str())
                && here.by_id(m.record.id).is_none()
        };
        let found = pool.members().filter(is_stranger);
        let found = found.map(|m| (m.record.id, strangers.get(&m.record.id).unwrap_or(&0) + 1));
        strangers = found.collect();
        for (id, polls) in &mut strangers {
            if *polls != FOREIGN_SERVER_POLLS {
                continue;
            }
            let Some(stranger) = pool.by_id(*id) else { continue };
            // The LAN pool may have removed a dead server that the slower WAN pool still lists as
            // alive. Only a server that answers belongs to another cluster.
            if all.node().join_node(stranger.record.addr, *id).await.is_err() {
                *polls = 0;
                continue;
            }
            let name = stranger.record.name.as_str();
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
            // Ignore a failed join, because the next poll tries again.
            let _ = all.node().join_node(addr, id).await;
        }
        sleep(SERVER_POLL_INTERVAL).await;
    }
}
