//! The Raft server in this process, as the rest of the agent sees it: the queues to the server, and
//! what the server has last said about itself. The module `raft` runs the server.
//!
//! - `freshness` tracks how old the server's data are.
//! - `stats` has the server's metrics.

pub(crate) mod freshness;
pub(crate) mod stats;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_core::{ClusterId, NodeId};
use quorate_host::{standby::Standby, sync::Lock as _};
use store::{
    access::Sender,
    client::{LEADER_POLL_INTERVAL, REQUEST_TIMEOUT},
    replica::{Ack, Replica},
    server::{Call, Request, RequestLimits, Response},
    state::{Answer, Entry, Key, Query, Session, State},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout},
};

use freshness::Freshness;
use stats::StoreStats;

/// Capacity of each of the Raft server's input queues, for packets and for requests.
pub(crate) const QUEUE_CAPACITY: usize = 4096;
/// Time that a stopping server gets to transfer its leadership and answer pending requests.
pub(crate) const RETIRE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before a server stops, so that its last responses are still sent.
const FLUSH_TIME: Duration = Duration::from_millis(20);

/// A request of this agent to the server in this process.
pub type LocalRequest = (Call, oneshot::Sender<Response>);
/// A request of another agent to the server in this process.
pub(crate) type RemoteRequest = (Sender, Call, ReplyTo);

/// Where the server's response goes. If the server stops first, it drops this without a response.
pub(crate) enum ReplyTo {
    Task(oneshot::Sender<Response>),
    /// The server's driver calls this, so it must not block.
    Callback(Box<dyn FnOnce(Response) + Send + Sync>),
}

impl ReplyTo {
    pub(crate) fn send(self, response: Response) {
        match self {
            // Sending fails if the client has gone.
            Self::Task(task) => drop(task.send(response)),
            Self::Callback(callback) => callback(response),
        }
    }

    /// Whether the client is known to have gone.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self, Self::Task(task) if task.is_closed())
    }
}

/// A copy of the local Raft server's state, from which a snapshot is saved.
pub(crate) struct ReplicaCopy {
    pub(crate) cluster: ClusterId,
    /// The last index of the Raft log. After a restart, `state` may not have applied it yet.
    pub(crate) last_index: u64,
    pub(crate) state: Box<State>,
}

/// The config entries in `config_entries.bootstrap` before and after a reload, in JSON.
pub(crate) struct ReloadedEntries {
    pub(crate) old: Vec<Vec<u8>>,
    pub(crate) new: Vec<Vec<u8>>,
}

/// What the server knows of Raft, for the code that sends requests.
#[derive(Default)]
struct RaftStatus {
    /// The server's statement of which leader it follows. It is attached to reads, so that the
    /// leader can count this server toward the quorum that confirms its leadership. It must be
    /// updated before this server sends a Raft packet that contradicts it, such as a vote.
    ack: Option<Ack>,
    /// The leader and the term according to the server's replica.
    leader: Option<(NodeId, u64)>,
    /// The servers that gossip lists as failed, although the replica hears them.
    falsely_failed: Vec<NodeId>,
}

/// The calls that the server takes on its next tick. They bypass ACLs, so they are deliberately no
/// requests that a client could send.
#[derive(Default)]
struct PendingCalls {
    copy: Option<oneshot::Sender<ReplicaCopy>>,
    sessions: Option<oneshot::Sender<Vec<Session>>>,
    reloaded_entries: Option<ReloadedEntries>,
}

/// The handle of the Raft server in this process. A client agent has one too, which takes no
/// requests.
pub(crate) struct LocalServer {
    /// The queue for this agent's requests. `None` on a client agent.
    requests: Option<mpsc::Sender<LocalRequest>>,
    /// The queue for the requests of other agents, once the server has started.
    remote_requests: Mutex<Option<mpsc::Sender<RemoteRequest>>>,
    /// Whether the server is still loading its database file.
    is_loading: AtomicBool,
    status: Mutex<RaftStatus>,
    pending: Mutex<PendingCalls>,
    /// The rate limits, which the server reads before each batch of requests.
    request_limits: Mutex<RequestLimits>,
    pub(crate) freshness: Freshness,
    /// The tasks of the server, which go on while the event loop is stalled.
    pub(crate) standby: Standby,
    pub(crate) stats: Arc<StoreStats>,
}

/// Creates the channel for requests to the server in this process.
pub fn channel() -> (mpsc::Sender<LocalRequest>, mpsc::Receiver<LocalRequest>) {
    mpsc::channel(QUEUE_CAPACITY)
}

/// What the rest of the agent asks of the server.
impl LocalServer {
    /// On a server, `requests` is the sending end of [`channel`].
    pub(crate) fn new(requests: Option<mpsc::Sender<LocalRequest>>) -> Self {
        Self {
            is_loading: AtomicBool::new(requests.is_some()),
            requests,
            remote_requests: Mutex::default(),
            status: Mutex::default(),
            pending: Mutex::default(),
            request_limits: Mutex::default(),
            freshness: Freshness::default(),
            standby: Standby::default(),
            stats: Arc::default(),
        }
    }

    /// Whether this agent is a server, even if it takes no requests yet.
    pub(crate) const fn exists(&self) -> bool {
        self.requests.is_some()
    }

    /// Whether the server is still loading its database file.
    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Relaxed)
    }

    /// Whether the server takes requests: this agent is a server, and has loaded its database.
    pub(crate) fn is_running(&self) -> bool {
        self.exists() && !self.is_loading()
    }

    /// Submits a request of this agent, and waits for the response. Returns `None` if the server
    /// is not running.
    ///
    /// A management request can make the server ask for IO in return. The module `management` does
    /// that IO, so such requests go through it.
    pub(crate) async fn submit(&self, call: impl Into<Call>) -> Option<Response> {
        self.submit_for(None, call.into()).await
    }

    /// Like [`Self::submit`], for a request of the agent `sender`. `None` is this agent.
    pub(crate) async fn submit_for(&self, sender: Option<Sender>, call: Call) -> Option<Response> {
        if self.is_loading() {
            return None;
        }
        let requests = self.requests.as_ref()?;
        let (reply, response) = oneshot::channel();
        if let Some(sender) = sender {
            let remote_requests = self.remote_requests.locked().clone()?;
            remote_requests.send((sender, call, ReplyTo::Task(reply))).await.ok()?;
        } else {
            requests.send((call, reply)).await.ok()?;
        }
        // If the server stops without replying, the request may still have been carried out.
        Some(response.await.unwrap_or(Response::Unknown))
    }

    /// A place in the queue for the requests of other agents. `None` if the server is not running,
    /// or the queue is full.
    pub(crate) fn reserve_remote(&self) -> Option<mpsc::OwnedPermit<RemoteRequest>> {
        if !self.is_running() {
            return None;
        }
        let remote_requests = self.remote_requests.locked().clone()?;
        remote_requests.try_reserve_owned().ok()
    }

    /// Reads the cluster's internal entries under `prefix`, such as CAs, from the local Raft
    /// server.
    pub(crate) async fn own_entries(
        &self,
        prefix: &str,
        is_stale: bool,
        time: Duration,
    ) -> Option<Vec<(Key, Entry)>> {
        let query = Query::Own(prefix.into());
        let request = Request::Query { query, is_stale, after: None, time, ack: None };
        match self.submit(request).await? {
            Response::Answer(_, Answer::Entries(all)) => Some(all),
            _ => None,
        }
    }

    /// Copies the server's replica, bypassing ACLs, once it has caught up with a leader. Returns
    /// `None` if a later call has superseded this one, or if the replica is replaced meanwhile.
    pub(crate) async fn copy_replica(&self) -> Option<ReplicaCopy> {
        let (request, copy) = oneshot::channel();
        self.pending.locked().copy = Some(request);
        copy.await.ok()
    }

    /// Lists all sessions, bypassing ACLs. Returns `None` if the server does not lead, or if Consul
    /// still holds the sessions during a live migration.
    pub(crate) async fn own_sessions(&self) -> Option<Vec<Session>> {
        let (request, sessions) = oneshot::channel();
        self.pending.locked().sessions = Some(request);
        timeout(REQUEST_TIMEOUT, sessions).await.ok()?.ok()
    }

    /// Tells the server that a reload has changed `config_entries.bootstrap`.
    pub(crate) fn reload_initial_entries(&self, old: &[Vec<u8>], new: &[Vec<u8>]) {
        let pending = &mut self.pending.locked().reloaded_entries;
        let old = pending.take().map_or_else(|| old.to_vec(), |earlier| earlier.old);
        *pending = Some(ReloadedEntries { old, new: new.to_vec() });
    }

    pub(crate) fn set_request_limits(&self, limits: RequestLimits) {
        *self.request_limits.locked() = limits;
    }

    /// Prepares the local server for stopping. If it leads, it transfers leadership and answers its
    /// pending requests.
    pub(crate) async fn retire(&self) {
        let end = Instant::now() + RETIRE_TIMEOUT;
        while self.is_running() && Instant::now() < end {
            match self.submit(Request::Retire).await {
                Some(Response::Busy) => sleep(LEADER_POLL_INTERVAL).await,
                _ => return sleep(FLUSH_TIME).await,
            }
        }
    }

    /// The server's statement of which leader it follows, to be attached to a read.
    pub(crate) fn ack(&self) -> Option<Ack> {
        self.status.locked().ack
    }

    /// The leader and the term according to the server's replica.
    pub(crate) fn raft_leader(&self) -> Option<(NodeId, u64)> {
        self.status.locked().leader
    }

    /// Whether gossip lists `server` as failed, although the replica hears it.
    pub(crate) fn is_falsely_failed(&self, server: NodeId) -> bool {
        self.status.locked().falsely_failed.contains(&server)
    }

    /// Whether gossip lists any server as failed that the replica hears.
    pub(crate) fn knows_false_failure(&self) -> bool {
        !self.status.locked().falsely_failed.is_empty()
    }
}

/// What the driver of the server takes and reports.
impl LocalServer {
    /// Sets the queue for the requests of other agents, and returns the former one.
    pub(crate) fn set_remote_queue(
        &self,
        queue: mpsc::Sender<RemoteRequest>,
    ) -> Option<mpsc::Sender<RemoteRequest>> {
        self.remote_requests.locked().replace(queue)
    }

    pub(crate) fn set_loading(&self, is_loading: bool) {
        self.is_loading.store(is_loading, Ordering::Relaxed);
    }

    pub(crate) fn set_ack(&self, ack: Option<Ack>) {
        self.status.locked().ack = ack;
    }

    pub(crate) fn set_raft_leader(&self, leader: Option<(NodeId, u64)>) {
        self.status.locked().leader = leader;
    }

    /// Notes which servers the replica hears. `replica` is `None` while Raft is not running.
    pub(crate) fn follow_replica(&self, replica: Option<&Replica>) {
        self.set_raft_leader(replica.and_then(|r| Some((r.leader()?, r.term()))));
        let falsely_failed = replica.map(Replica::falsely_failed).unwrap_or_default();
        self.status.locked().falsely_failed = falsely_failed;
    }

    pub(crate) fn request_limits(&self) -> RequestLimits {
        *self.request_limits.locked()
    }

    /// Whether a call of [`Self::copy_replica`] is pending.
    pub(crate) fn has_copy_request(&self) -> bool {
        self.pending.locked().copy.is_some()
    }

    /// Takes the pending call of [`Self::copy_replica`].
    pub(crate) fn take_copy_request(&self) -> Option<oneshot::Sender<ReplicaCopy>> {
        self.pending.locked().copy.take()
    }

    /// Takes the pending call of [`Self::own_sessions`].
    pub(crate) fn take_sessions_request(&self) -> Option<oneshot::Sender<Vec<Session>>> {
        self.pending.locked().sessions.take()
    }

    /// Takes the pending call of [`Self::reload_initial_entries`].
    pub(crate) fn take_reloaded_entries(&self) -> Option<ReloadedEntries> {
        self.pending.locked().reloaded_entries.take()
    }
}
