//! The handle through which other tasks use the gossip node. Reads come from the published view,
//! and commands are sent to the driver.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use quorate_catalog::view::{AgentInfo, Member, Status, View};
use quorate_core::{
    CommandError, Coordinate, JoinError, KeyringReport, Knowledge, Name, Node, NodeId, Pairs,
    Stats, Version,
    catalog::{Body, Entry, RecordKey},
    wire::KeyOp,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    catalog::{
        changes::Changes,
        events::{EventLog, Filters, FiredEvent},
        history::History,
        published::Published,
    },
    samples::GossipSamples,
};

/// Time that a force-leave waits for the member to prove that it is still alive.
const OBJECTION_TIME: Duration = Duration::from_secs(1);
/// Time between checks of whether a suspected member has refuted the suspicion.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A command to the driver (the task that runs the gossip protocol), with a channel for the reply.
#[derive(Debug)]
pub enum Request {
    /// Join the cluster of another agent. The reply comes when the join has finished.
    Join {
        /// The agent's gossip address.
        addr: SocketAddr,
        /// Receives the number of members that the join has learned of.
        reply: oneshot::Sender<Result<usize, RequestError>>,
    },
    /// Leave the cluster. The reply comes when the driver has stopped and released its sockets and
    /// files.
    Leave {
        /// Receives the number of members that have acknowledged the leave.
        reply: oneshot::Sender<Result<usize, RequestError>>,
    },
    /// Mark a failed member as left.
    ForceLeave {
        /// The member's name.
        name: Name,
        /// Whether to also remove the member from the member list immediately.
        prune: bool,
        /// Receives success, or why the member cannot be marked as left.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Start a SWIM suspicion of a member that is listed as alive, which a live member will refute.
    Suspect {
        /// The ID of the member to suspect.
        id: NodeId,
        /// Receives success, or why the suspicion was not started.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Send an event to all members.
    Fire {
        /// Name, payload and filters.
        event: Box<(String, Vec<u8>, Filters)>,
        /// The event as it was sent.
        reply: FireReply,
    },
    /// Run a keyring operation on all live members. The reply comes when it has finished.
    Keyring {
        /// The operation.
        op: KeyOp,
        /// The results of all members.
        reply: oneshot::Sender<Result<Box<KeyringReport>, RequestError>>,
    },
    /// Read the node's counters.
    Stats {
        /// A copy of the counters.
        reply: oneshot::Sender<Box<Stats>>,
    },
    /// Replace the node's metadata.
    SetMeta {
        /// The new metadata.
        meta: Pairs,
        /// Receives success, or why the metadata was refused.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Announce another gossip address.
    SetAddr {
        /// The new address.
        addr: SocketAddr,
        /// Receives success, or why the address was refused.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Reseed the node's random number generator, and derive a fresh encryption key.
    Reseed {
        /// Random bytes.
        seed: [u8; 32],
        /// Receives success, or an error if the agent is leaving.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Change services and checks of this agent.
    SetRecords {
        /// Records to write, or to remove (`None`).
        changes: Vec<Entry>,
        /// Whether to remove all other records of this agent.
        replace: bool,
        /// Receives success, or why the changes were refused.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Change shared catalog records, which belong to no agent, such as external nodes.
    SetShared {
        /// The key of each record, with its new content or `None` to remove it.
        entries: Vec<Entry>,
        /// Receives success, or why the changes were refused.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
    /// Read the network coordinates.
    Coordinates {
        /// A copy of the coordinates.
        reply: oneshot::Sender<Coordinates>,
    },
    /// Join an address from the configuration or from discovery, unless the agent there belongs to
    /// another cluster.
    AutoJoin {
        /// The agent's gossip address.
        addr: SocketAddr,
        /// Whether another cluster may be joined after all, because most join addresses lead to it.
        is_fallback: bool,
        /// Receives the number of members that the join has learned of.
        reply: oneshot::Sender<Result<usize, RequestError>>,
    },
    /// Join an agent whose ID is known from another gossip pool (LAN or WAN), unless an agent of
    /// another cluster now has its address.
    JoinNode {
        /// The agent's gossip address.
        addr: SocketAddr,
        /// The agent's node ID.
        id: NodeId,
        /// Receives the number of members that the join has learned of.
        reply: oneshot::Sender<Result<usize, RequestError>>,
    },
    /// Change the keyring of this agent alone. A key is removed even if others still use it.
    OwnKeyring {
        /// The operation.
        op: KeyOp,
        /// Receives success, or why the keyring was not changed.
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
}

/// Network coordinates of this agent and of the members that have sent theirs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coordinates(BTreeMap<NodeId, Coordinate>);

impl Coordinates {
    /// Combines the coordinate of the local agent with those of other members.
    pub fn new(
        local: NodeId,
        own: Coordinate,
        others: impl IntoIterator<Item = (NodeId, Coordinate)>,
    ) -> Self {
        Self(others.into_iter().chain([(local, own)]).collect())
    }

    /// All coordinates that a node knows.
    pub fn of_node(node: &Node) -> Self {
        Self::new(node.local().record.id, node.coordinate(), node.coordinates())
    }

    /// Adds the coordinates of external nodes.
    #[must_use]
    pub fn with(mut self, hosts: impl IntoIterator<Item = (NodeId, Coordinate)>) -> Self {
        self.0.extend(hosts);
        self
    }

    /// The coordinate of a member, if it is known.
    pub fn of(&self, id: NodeId) -> Option<&Coordinate> {
        self.0.get(&id)
    }
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The node refused the command.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The join failed.
    #[error("{0}")]
    Join(#[from] JoinError),
    /// The result of a keyring operation was lost, because the gossip node's event queue
    /// overflowed. The operation may have succeeded.
    #[error(
        "the result of the keyring operation was lost because this agent was busy; check the keys \
         with 'keyring -list', and repeat the operation if needed"
    )]
    OutcomeLost,
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    Stopped,
}

/// The reply channel of [`Request::Fire`], which receives the event as it was sent.
pub(crate) type FireReply = oneshot::Sender<Result<FiredEvent, RequestError>>;

/// Why a running agent stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stopped {
    /// The agent left the cluster on request.
    Left {
        /// Number of members that confirmed the leave.
        confirmed: usize,
    },
    /// No join of `start_join` succeeded.
    StartJoinFailed {
        /// The addresses, as configured, and why each join failed.
        failures: Vec<(String, String)>,
    },
    /// No join of `retry_join` succeeded within `retry_max` attempts.
    RetryJoinExhausted {
        /// How many times the list of addresses was tried.
        attempts: u32,
    },
    /// The agent cannot continue.
    Fatal {
        /// The cause.
        reason: String,
    },
    /// `Agent::shutdown` was called.
    Shutdown,
}

impl Stopped {
    /// Whether somebody asked the agent to stop. The exit code is 0 then, and 1 otherwise.
    pub const fn is_wanted(&self) -> bool {
        matches!(self, Self::Left { .. } | Self::Shutdown)
    }
}

impl fmt::Display for Stopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Left { confirmed } => write!(f, "left the cluster: confirmed={confirmed}"),
            Self::StartJoinFailed { failures } => {
                f.write_str("could not join the cluster:")?;
                for (target, why) in failures {
                    write!(f, " {target}: {why};")?;
                }
                f.write_str(" fix the cause, or use -retry-join to keep trying")
            }
            Self::RetryJoinExhausted { attempts } => write!(
                f,
                "could not join the cluster: every attempt of -retry-join failed \
                 (rounds={attempts}); see the log for the causes, or raise -retry-max (0 means no \
                 limit)"
            ),
            Self::Fatal { reason } => f.write_str(reason),
            Self::Shutdown => f.write_str("shut down"),
        }
    }
}

/// A handle for reading a gossip pool's state and sending commands to its task. Clones are cheap.
#[derive(Clone, Debug)]
pub struct NodeHandle {
    /// Data that does not change while the agent runs.
    pub info: Arc<AgentInfo>,
    /// The default port for join addresses. Behind NAT, it differs from the advertised port.
    pub join_port: u16,
    /// The networks from which members are accepted. If empty, all are.
    pub allowed: Arc<[IpNet]>,
    /// The gossip addresses of the servers among the members that the last run has saved.
    pub saved_servers: Arc<BTreeMap<NodeId, SocketAddr>>,
    published: Published,
    requests: mpsc::Sender<Request>,
    events: Arc<EventLog>,
    pub(crate) gossip_samples: Arc<GossipSamples>,
}

impl NodeHandle {
    /// Creates a handle, and the driver's receiver for its commands. Up to 256 commands are queued.
    pub fn new(info: AgentInfo, published: Published) -> (Self, mpsc::Receiver<Request>) {
        let (tx, requests) = mpsc::channel(256);
        let events = Arc::new(EventLog::new(Arc::clone(&published.changes)));
        let join_port = info.advertise.port();
        let info = Arc::new(info);
        let handle = Self {
            info,
            join_port,
            allowed: Arc::default(),
            saved_servers: Arc::default(),
            published,
            requests: tx,
            events,
            gossip_samples: Arc::default(),
        };
        (handle, requests)
    }

    /// The current snapshot of the members and the catalog. Never waits.
    pub fn view(&self) -> Arc<View> {
        self.published.view.load_full()
    }

    /// The IP address that this agent advertises now. [`AgentInfo`] has the one of its start.
    pub(crate) fn own_ip(&self) -> IpAddr {
        self.view().local().map_or(self.info.advertise, |own| own.record.addr).ip()
    }

    /// The history of changes that this agent has seen in the cluster.
    pub const fn history(&self) -> &Arc<History> {
        &self.published.history
    }

    /// Whether the view contains the services of the whole cluster. A missing service may still
    /// exist in three cases:
    ///
    /// - This agent was told to join a cluster, and has not heard from it yet.
    /// - This agent has left, perhaps only to restart, which hides its own services.
    /// - This agent has restarted, and has not yet listed all of its former members again.
    pub fn is_complete(&self, view: &View) -> bool {
        let has_left = view.local().is_some_and(|m| m.status == Status::Left);
        !has_left
            && view.knowledge() == Knowledge::Complete
            && self.history().is_complete(view.is_synced)
    }

    /// The indexes for blocking queries, and the means to wait until one of them changes.
    pub fn changes(&self) -> &Changes {
        &self.published.changes
    }

    /// Sends a request and waits for the reply. `None` means that the agent has stopped.
    async fn request<T>(&self, make: impl FnOnce(oneshot::Sender<T>) -> Request) -> Option<T> {
        let (tx, rx) = oneshot::channel();
        self.requests.send(make(tx)).await.ok()?;
        rx.await.ok()
    }

    /// Like [`Self::request`] for a command that can fail. A stopped agent is an error too.
    async fn command<T>(
        &self,
        make: impl FnOnce(oneshot::Sender<Result<T, RequestError>>) -> Request,
    ) -> Result<T, RequestError> {
        self.request(make).await.unwrap_or(Err(RequestError::Stopped))
    }

    /// Joins the cluster of the agent at `addr`. Returns the number of members learned.
    ///
    /// # Errors
    /// Fails if the other agent is unreachable or refuses, or if this agent is leaving or stopped.
    pub async fn join(&self, addr: SocketAddr) -> Result<usize, RequestError> {
        self.command(|reply| Request::Join { addr, reply }).await
    }

    /// Like [`Self::join`] for an address that may be stale. See
    /// [`quorate_core::Command::AutoJoin`].
    pub async fn auto_join(
        &self,
        addr: SocketAddr,
        is_fallback: bool,
    ) -> Result<usize, RequestError> {
        self.command(|reply| Request::AutoJoin { addr, is_fallback, reply }).await
    }

    /// Like [`Self::join`] for an agent whose ID is known. See [`quorate_core::Command::JoinNode`].
    pub async fn join_node(&self, addr: SocketAddr, id: NodeId) -> Result<usize, RequestError> {
        self.command(|reply| Request::JoinNode { addr, id, reply }).await
    }

    /// Leaves the cluster. Returns the number of members that confirmed, once the agent has
    /// released its gossip sockets and its data directory.
    ///
    /// # Errors
    /// [`RequestError::Command`] if the agent is leaving already, or [`RequestError::Stopped`].
    pub async fn leave(&self) -> Result<usize, RequestError> {
        self.command(|reply| Request::Leave { reply }).await
    }

    /// Marks a failed member as left. `prune` also removes it from the member list immediately.
    /// Returns `false`, and removes nothing, if a member with this name proves to be alive.
    ///
    /// # Errors
    /// [`RequestError::Command`] if the name is unknown or belongs to this agent, or
    /// [`RequestError::Stopped`].
    pub async fn force_leave(&self, name: Name, prune: bool) -> Result<bool, RequestError> {
        let has_name = |m: &&Member| m.record.name.eq_ignore_case(&name) && m.external.is_none();
        let named = || Vec::from_iter(self.view().members().filter(has_name).map(|m| m.record.id));
        // Several members can share a name, and removal goes by name, here and in the callers. So
        // check that none of them is alive.
        let mut gone = Vec::new();
        while named() != [self.info.id]
            && let Some(id) = named().into_iter().find(|id| gone.iter().all(|(g, _)| g != id))
        {
            let version = self.live_version(id);
            if id == self.info.id || self.is_alive(id).await? {
                return Ok(false);
            }
            gone.push((id, version));
        }
        // A member may have refuted its suspicion late, while the next member was being checked.
        if gone.iter().any(|(id, asked)| self.live_version(*id) > *asked) {
            return Ok(false);
        }
        let remove =
            || self.command(|reply| Request::ForceLeave { name: name.clone(), prune, reply });
        remove().await?;
        if prune {
            for _ in 1..gone.len() {
                let _ = remove().await;
            }
        }
        Ok(true)
    }

    /// The version of a member's record, if it counts as alive.
    fn live_version(&self, id: NodeId) -> Option<Version> {
        self.view().by_id(id).filter(|m| m.status == Status::Alive).map(|m| m.record.version)
    }

    /// Suspects a member, and returns whether it refutes that in time. Without this check, a
    /// force-leave of a live member would drop its services everywhere until it objects.
    async fn is_alive(&self, id: NodeId) -> Result<bool, RequestError> {
        let Some(version) = self.live_version(id) else { return Ok(false) };
        self.command(|reply| Request::Suspect { id, reply }).await?;
        let answer = async {
            loop {
                match self.live_version(id) {
                    Some(now) if now <= version => sleep(POLL_INTERVAL).await,
                    known => return known.is_some(),
                }
            }
        };
        Ok(timeout(OBJECTION_TIME, answer).await.unwrap_or(false))
    }

    /// The latest events whose filters match this agent.
    pub const fn events(&self) -> &Arc<EventLog> {
        &self.events
    }

    /// Sends an event to all members, including this agent. Where the filters match, it appears in
    /// [`NodeHandle::events`].
    ///
    /// # Errors
    /// [`RequestError::Command`] if the name is invalid, the event is too large, too many events
    /// were fired in a short time, or the agent is leaving. [`RequestError::Stopped`] if it has
    /// stopped.
    pub async fn fire(
        &self,
        name: String,
        payload: Vec<u8>,
        filters: Filters,
    ) -> Result<FiredEvent, RequestError> {
        let event = Box::new((name, payload, filters));
        self.command(|reply| Request::Fire { event, reply }).await
    }

    /// Replaces the node's metadata.
    ///
    /// # Errors
    /// [`RequestError::Command`] if the agent is leaving, or [`RequestError::Stopped`].
    pub async fn set_meta(&self, meta: Pairs) -> Result<(), RequestError> {
        self.command(|reply| Request::SetMeta { meta, reply }).await
    }

    /// Announces that the agent has another gossip address now.
    ///
    /// # Errors
    /// [`RequestError::Command`] if other members cannot reach the address, or if the agent is
    /// leaving. [`RequestError::Stopped`] if the agent has stopped.
    pub async fn set_addr(&self, addr: SocketAddr) -> Result<(), RequestError> {
        self.command(|reply| Request::SetAddr { addr, reply }).await
    }

    /// Reseeds the node's random number generator, and derives a fresh encryption key. `seed` must
    /// be random.
    ///
    /// # Errors
    /// [`RequestError::Command`] if the agent is leaving, or [`RequestError::Stopped`].
    pub async fn reseed(&self, seed: [u8; 32]) -> Result<(), RequestError> {
        self.command(|reply| Request::Reseed { seed, reply }).await
    }

    /// Changes services and checks of this agent: writes records, or removes them (`None`). Other
    /// agents see all of the changes or none. `replace` removes all other records of this agent.
    /// Returns once gossip of the changes has begun, except after a burst of 32 calls, when gossip
    /// is delayed by up to a second. Prefer [`crate::services`], which also saves the changes and
    /// runs the checks.
    ///
    /// # Errors
    /// [`RequestError::Command`] if there are too many records or the agent is leaving, or
    /// [`RequestError::Stopped`].
    pub async fn set_records(
        &self,
        changes: Vec<Entry>,
        replace: bool,
    ) -> Result<(), RequestError> {
        self.command(|reply| Request::SetRecords { changes, replace, reply }).await
    }

    /// Writes a catalog record that belongs to no agent, such as an external node, or removes it
    /// (`None`). Returns once gossip of the change has begun.
    ///
    /// # Errors
    /// [`RequestError::Command`] if the catalog is full or the agent is leaving, or
    /// [`RequestError::Stopped`].
    pub async fn set_shared(&self, key: RecordKey, body: Option<Body>) -> Result<(), RequestError> {
        self.set_all_shared(vec![(key, body)]).await
    }

    /// Like [`Self::set_shared`] for several records, which readers see together. If the catalog
    /// has no room for all of them, none is written.
    pub async fn set_all_shared(
        &self,
        entries: Vec<(RecordKey, Option<Body>)>,
    ) -> Result<(), RequestError> {
        self.command(|reply| Request::SetShared { entries, reply }).await
    }

    /// The network coordinates, or `None` if the agent has stopped.
    pub async fn coordinates(&self) -> Option<Coordinates> {
        self.request(|reply| Request::Coordinates { reply }).await
    }

    /// Runs a keyring operation on all live members. It is safe to repeat one. The report contains
    /// the errors of single members.
    ///
    /// # Errors
    /// [`RequestError::Command`] if the cluster is not encrypted or another operation is running,
    /// [`RequestError::OutcomeLost`] or [`RequestError::Stopped`].
    pub async fn keyring(&self, op: KeyOp) -> Result<Box<KeyringReport>, RequestError> {
        self.command(|reply| Request::Keyring { op, reply }).await
    }

    /// Runs a keyring operation on this agent alone.
    pub(crate) async fn change_own_keyring(&self, op: KeyOp) -> Result<(), RequestError> {
        self.command(|reply| Request::OwnKeyring { op, reply }).await
    }

    /// The node's counters, or `None` if the agent has stopped.
    pub async fn stats(&self) -> Option<Box<Stats>> {
        self.request(|reply| Request::Stats { reply }).await
    }
}
