//! The replicated store in an agent: keys and values, sessions and locks.
//!
//! Every agent takes every request. `Store` passes it to the leader, through a connection to its
//! server port if the leader is another agent.

pub mod access;
#[cfg(feature = "fuzzing")]
pub mod fuzz_tests;
pub mod leaves;
pub mod login;

use std::{
    ops::ControlFlow,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_base::task::BoxFuture;
use quorate_catalog::view::View;
use quorate_certificates::service;
use quorate_core::{ClusterId, NodeId};
use quorate_host::{random, standby::Standby, sync::Lock as _};
use store::{
    access::{Caller, Sender},
    client::{Delivery, LEADER_POLL_INTERVAL, REQUEST_TIMEOUT, WriteIds},
    manage::{
        Manage, Managed, Proof, Question, UNKNOWN_TOKEN,
        ops::{FetchGossipKeys, Operation, Refusal, SignLeaf},
    },
    replica::{Ack, Position},
    server::{Attempt, Call, Request, RequestLimits, Response},
    state::{Answer, Command, Entry, Key, Outcome, Query, Session, SessionId, State},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    acl, admission, ca,
    catalog::history::History,
    federation::replication::PrimaryState,
    leader::reads,
    local_server::stats::StoreStats,
    login::Logins,
    rpc::{keys::Keys, remote::Links},
    server_links::detour,
};

pub use crate::{
    ca::agents::CertifyError,
    federation::{Datacenter, Datacenters, datacenters::Answers},
    leader::reads::Read,
    raft::{
        StoreParts, StoreServer, channel,
        sessions::{NODE_CHECK, anchor, rules_out},
        start,
    },
    store_error::StoreError,
};
pub use store::client::ReadOptions;

/// Time that a leaving server waits for its removal from the Raft configuration.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to wait for a server to report the last entry of its Raft log.
pub(crate) const LOG_END_TIMEOUT: Duration = Duration::from_secs(2);

/// A request of this agent to the server in this process.
pub type LocalRequest = (Call, oneshot::Sender<Response>);
/// A request of another agent to the server in this process.
pub(crate) type RemoteRequest = (Sender, LocalRequest);

/// A copy of the local Raft server's state, from which a snapshot is saved.
pub(crate) struct ReplicaCopy {
    pub(crate) cluster: ClusterId,
    /// The last index of the Raft log. After a restart, `state` may not have applied it yet.
    pub(crate) last_index: u64,
    pub(crate) state: Box<State>,
}

/// The client of the replicated store. Every agent has one, which sends its requests to the
/// servers.
pub struct Store {
    pub(crate) view: Arc<ArcSwap<View>>,
    /// Sends requests to the Raft server in this process. `None` on a client agent.
    pub(crate) server: Option<mpsc::Sender<LocalRequest>>,
    /// Sends the requests of other agents to that server, once it has started.
    pub(crate) remote: Mutex<Option<mpsc::Sender<RemoteRequest>>>,
    /// Whether the local server is still loading its database file.
    pub(crate) is_reading: AtomicBool,
    /// The local server's statement of which leader it follows. It is attached to reads, so that
    /// the leader can count this server toward the quorum that confirms its leadership. It must be
    /// updated before this server sends a Raft packet that contradicts it, such as a vote.
    pub(crate) ack: Mutex<Option<Ack>>,
    /// The leader and the term according to the local server's Raft replica.
    pub(crate) raft_leader: Mutex<Option<(NodeId, u64)>>,
    /// The servers that gossip lists as failed, although the local Raft replica hears them.
    pub(crate) falsely_failed: Mutex<Vec<NodeId>>,
    pub(crate) freshness: Mutex<reads::Freshness>,
    /// Whether the local server lags although the cluster has a leader.
    pub(crate) is_left_behind: watch::Sender<bool>,
    /// The pending call of [`Self::copy_replica`], which the local server answers on a tick.
    pub(crate) copy_request: Mutex<Option<oneshot::Sender<ReplicaCopy>>>,
    /// The pending call of [`Self::own_sessions`], which the local server answers on a tick.
    pub(crate) sessions_request: Mutex<Option<oneshot::Sender<Vec<Session>>>>,
    /// The rate limits, which the local server reads before each request.
    pub(crate) request_limits: Mutex<RequestLimits>,
    /// The tasks of the local Raft server, which go on while the event loop is stalled.
    pub(crate) standby: Standby,
    /// A change of `config_entries.bootstrap`, which the local server takes on a tick.
    pub(crate) entries_change: Mutex<Option<EntriesChange>>,
    pub(crate) links: Links,
    pub(crate) detour: Mutex<Option<detour::Detour>>,
    /// The WAN pool, if this agent is a server in it.
    pub(crate) datacenters: Option<Arc<Datacenters>>,
    pub(crate) logins: Logins,
    /// This agent's replica of the ACLs, by which a server knows the hosts that call it.
    pub(crate) resolver: OnceLock<Weak<acl::AclResolver>>,
    pub(crate) host: admission::OwnHost,
    /// The certificates of services.
    pub leaves: leaves::Leaves,
    pub(crate) domain: String,
    /// The state of replication from the primary datacenter.
    pub(crate) replication: Mutex<PrimaryState>,
    pub(crate) write_ids: Arc<WriteIds>,
    pub(crate) history: Arc<History>,
    /// The local server's counters and timings, which the metrics report.
    pub stats: Arc<StoreStats>,
}

store::shows!(Store {});

/// The config entries in `config_entries.bootstrap` before and after a reload, in JSON.
pub(crate) struct EntriesChange {
    pub(crate) old: Vec<Vec<u8>>,
    pub(crate) new: Vec<Vec<u8>>,
}

impl Store {
    /// Tells the local server that a reload has changed `config_entries.bootstrap`.
    pub fn reload_initial_entries(&self, old: &[Vec<u8>], new: &[Vec<u8>]) {
        let mut pending = self.entries_change.locked();
        let old = pending.take().map_or_else(|| old.to_vec(), |earlier| earlier.old);
        *pending = Some(EntriesChange { old, new: new.to_vec() });
    }

    /// Creates the store. On a server, `server` is the sending end of [`channel`], and [`start`]
    /// gets the receiving end.
    pub(crate) fn new(
        links: Links,
        history: Arc<History>,
        server: Option<mpsc::Sender<LocalRequest>>,
        datacenters: Option<Arc<Datacenters>>,
        domain: String,
    ) -> Self {
        Self {
            history,
            domain,
            leaves: leaves::Leaves::default(),
            view: Arc::clone(&links.view),
            links,
            standby: Standby::default(),
            detour: Mutex::default(),
            is_reading: AtomicBool::new(server.is_some()),
            server,
            remote: Mutex::default(),
            datacenters,
            ack: Mutex::default(),
            raft_leader: Mutex::default(),
            falsely_failed: Mutex::default(),
            freshness: Mutex::default(),
            is_left_behind: watch::Sender::new(false),
            copy_request: Mutex::default(),
            entries_change: Mutex::default(),
            sessions_request: Mutex::default(),
            request_limits: Mutex::default(),
            logins: Logins::default(),
            resolver: OnceLock::new(),
            host: admission::OwnHost::default(),
            replication: Mutex::default(),
            // The default is never used: an agent without a source of randomness does not start.
            write_ids: Arc::new(WriteIds::new(random::u64().unwrap_or_default())),
            stats: Arc::default(),
        }
    }

    /// The channel to the local Raft server. `None` on a client, and while the database is loading.
    pub(crate) fn server(&self) -> Option<&mpsc::Sender<LocalRequest>> {
        if self.is_reading.load(Ordering::Relaxed) {
            return None;
        }
        self.server.as_ref()
    }

    /// Copies the local server's replica, once it has caught up with a leader. This bypasses ACLs,
    /// so it is deliberately not a request that a client could send. Returns `None` if a later call
    /// has superseded this one, or if the replica is replaced meanwhile.
    pub(crate) async fn copy_replica(&self) -> Option<ReplicaCopy> {
        let (request, copy) = oneshot::channel();
        *self.copy_request.locked() = Some(request);
        copy.await.ok()
    }

    /// Lists all sessions at the local server, bypassing ACLs. Returns `None` if the server does
    /// not lead, or if Consul still holds the sessions during a live migration.
    pub(crate) async fn own_sessions(&self) -> Option<Vec<Session>> {
        let (request, sessions) = oneshot::channel();
        *self.sessions_request.locked() = Some(request);
        timeout(REQUEST_TIMEOUT, sessions).await.ok()?.ok()
    }

    /// Why this agent cannot reach other agents or the leader, if the cause is known.
    pub fn trouble(&self) -> Option<String> {
        self.history.trouble(&self.view.load())
    }

    /// Sets the rate limits of the server in this process. They have no effect on a client agent.
    pub fn set_request_limits(&self, limits: RequestLimits) {
        *self.request_limits.locked() = limits;
    }

    /// The current keys for traffic between agents.
    pub const fn keys(&self) -> &Keys {
        &self.links.keys
    }

    /// Commits a command through the Raft leader. Returns the command's Raft index and result.
    pub async fn write(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<(u64, Outcome), StoreError> {
        let operations = if let Command::Keys(ops) = &command { ops.len() } else { 0 };
        match self.ask_leader(caller, Request::Write(command), REQUEST_TIMEOUT).await? {
            Response::Written(index, mut outcome) => {
                // Each write carries an ID by which retries are recognized. A leader of version
                // 0.3.0 treats that ID as one more KV operation, so drop its extra result.
                if let Outcome::Found(found) = &mut outcome {
                    found.truncate(operations);
                }
                Ok((index, outcome))
            }
            _ => Err(StoreError::Unknown),
        }
    }

    /// Renews a session. Returns `false` if it is about to end.
    pub async fn renew(&self, caller: &Caller, session: SessionId) -> Result<bool, StoreError> {
        let response = self.ask_leader(caller, Request::Renew(session), REQUEST_TIMEOUT).await?;
        Ok(response != Response::SessionEnds)
    }

    /// Sends a management request (ACLs, intentions, CAs and so on) to the leader. Returns the Raft
    /// index of the leader's state, and the HTTP status and body.
    pub async fn manage(
        &self,
        caller: &Caller,
        request: Manage,
    ) -> Result<(u64, Managed), StoreError> {
        match self.ask_leader(caller, Request::Manage(Box::new(request)), REQUEST_TIMEOUT).await? {
            Response::Managed(index, managed) => Ok((index, managed)),
            _ => Err(StoreError::Unknown),
        }
    }

    /// Runs a typed management operation at the leader. The inner result is the operation's output,
    /// or the leader's reason to refuse it.
    #[doc(hidden)]
    pub async fn run<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<Result<O::Output, Refusal>, StoreError> {
        Ok(self.manage(caller, operation.encode(ca::leaves::random()?)).await?.1.decode::<O>())
    }

    /// Removes a server from the Raft configuration.
    pub async fn remove_server(&self, caller: &Caller, server: NodeId) -> Result<(), StoreError> {
        self.ask_leader(caller, Request::Remove(server), REQUEST_TIMEOUT).await.map(drop)
    }

    /// Sends a request to the server in this process.
    pub async fn ask_self(&self, call: impl Into<Call>) -> Option<Response> {
        self.ask_self_for(None, call.into()).await
    }

    /// This agent as the sender of a request to its own server.
    pub(crate) fn own_sender(&self) -> Sender {
        let name = self.view.load().local().map(|own| own.record.name.to_string());
        Sender::new(true, self.keys().host_proof(), name.unwrap_or_default())
    }

    /// Passes the request of the agent `sender` to the local server. `None` is this agent.
    pub(crate) async fn ask_self_for(
        &self,
        sender: Option<Sender>,
        call: Call,
    ) -> Option<Response> {
        let Call { request: Request::Manage(asked), caller, attempt } = call else {
            return self.hand_in(sender, call).await;
        };
        self.manage_self(sender, asked, caller, attempt).await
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
        match self.ask_self(request).await? {
            Response::Answer(_, Answer::Entries(all)) => Some(all),
            _ => None,
        }
    }

    /// Runs a management request at the local server, and does the IO that the server asks for:
    /// verifying a login, signing a certificate, or contacting the primary datacenter.
    ///
    /// The future is large, so it is boxed: it is compiled once, and KV requests do not copy it.
    #[inline(never)]
    fn manage_self(
        &self,
        sender: Option<Sender>,
        asked: Box<Manage>,
        caller: Caller,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move {
            if let Some(primary) = self.primary_for(&asked) {
                return Some(self.forward_change(&caller, &primary, &asked).await);
            }
            let mut proof = None;
            // The request is submitted again after each piece of IO that the server asks for. Allow
            // three tries, because a login is verified again if its auth method changes meanwhile.
            for _ in 0..3 {
                let request = Manage { proof: proof.take(), ..(*asked).clone() };
                let request = Request::Manage(Box::new(request));
                let call = Call { request, caller: caller.clone(), attempt };
                match self.hand_in(sender.clone(), call).await? {
                    Response::Ask(question) => {
                        match self.find_out(*question, sender.as_ref(), &asked).await {
                            ControlFlow::Continue(found) => proof = Some(found),
                            ControlFlow::Break(answer) => {
                                return Some(Response::Managed(0, answer));
                            }
                        }
                    }
                    Response::AskPrimary(name) => {
                        return Some(self.forward_change(&caller, &name, &asked).await);
                    }
                    Response::Denied(why) if why == UNKNOWN_TOKEN => {
                        if !self.learn_token(&caller).await {
                            return Some(Response::Denied(why));
                        }
                    }
                    Response::Managed(index, Managed { status: 200, .. })
                        if FetchGossipKeys::ROUTE.is_for(&asked) =>
                    {
                        let body = serde_json::json!(self.keys().in_base64()).to_string();
                        return Some(Response::Managed(index, Managed { status: 200, body }));
                    }
                    Response::Managed(index, here) if asked.reads_global_acls() => {
                        let answer = self.complete_read(&caller, &asked, here).await;
                        return Some(Response::Managed(index, answer));
                    }
                    response => {
                        admission::log_replacement(&asked, &response);
                        return Some(response);
                    }
                }
            }
            Some(Response::Busy)
        })
    }

    /// Verifies a login or signs a certificate for the store, which does no IO or signing itself.
    /// Breaks with the response if the store has nothing more to do.
    async fn find_out(
        &self,
        question: Question,
        sender: Option<&Sender>,
        asked: &Manage,
    ) -> ControlFlow<Managed, Proof> {
        match question {
            Question::Login(question) => {
                let proof = self.logins.handle(question, asked).await?;
                ControlFlow::Continue(Proof::Login(Box::new(proof)))
            }
            Question::Sign(order) => {
                let known = if SignLeaf::ROUTE.is_for(asked) {
                    sender.and_then(Sender::host_tag)
                } else {
                    None
                };
                let host = known.or_else(|| SignLeaf::host_of(asked));
                match service::make_for_host(order, &self.domain, host) {
                    Ok(made) => ControlFlow::Continue(Proof::Made(Box::new(made))),
                    Err(e) => ControlFlow::Break(Managed::failed(e.to_string())),
                }
            }
        }
    }

    pub(crate) async fn hand_in(&self, sender: Option<Sender>, call: Call) -> Option<Response> {
        let (tx, rx) = oneshot::channel();
        let local = self.server()?;
        if let Some(sender) = sender {
            let remote = self.remote.locked().clone()?;
            remote.send((sender, (call, tx))).await.ok()?;
        } else {
            local.send((call, tx)).await.ok()?;
        }
        // If the server stops without replying, the request may still have been carried out.
        Some(rx.await.unwrap_or(Response::Unknown))
    }

    /// Removes this server from the Raft configuration, so that it no longer counts for the quorum.
    /// Gives up after a few seconds if the change does not commit.
    pub async fn leave(&self) {
        self.retire().await;
        let own = self.view.load().local_id;
        let end = Instant::now() + LEAVE_TIMEOUT;
        let is_needed = || self.view.load().is_needed();
        // A non-voting server (learner) may be in the middle of its promotion to voter, so it also
        // keeps requesting its removal, until it no longer has a Raft log.
        let is_learner = !is_needed();
        while self.server().is_some() && Instant::now() < end {
            let leader = self.view.load().lead().map(|(node, _)| node).filter(|l| *l != own);
            let is_listed = is_learner && leader.is_some() && self.log_end(own).await.is_some();
            if !is_needed() && !is_listed {
                return;
            }
            self.ask_self(Request::Leave).await;
            if let Some(leader) = leader {
                self.attempt(leader, Request::Remove(own).into(), LEAVE_TIMEOUT, true).await;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Finds the live server with the most recent Raft log. Returns `None` if no server that
    /// answers is ahead of the local server.
    pub async fn newer_server(&self) -> Option<NodeId> {
        let view = self.view.load_full();
        let mut newest = None;
        for server in std::iter::once(view.local_id).chain(other_servers(&view)) {
            if let Some((end, _)) = self.log_end(server).await
                && newest.is_none_or(|(newest, _)| end > newest)
            {
                newest = Some((end, server));
            }
        }
        newest.map(|(_, server)| server).filter(|server| *server != view.local_id)
    }

    /// The last entry in the log of a server, and how long it took to answer. `None`: no answer.
    pub async fn log_end(&self, server: NodeId) -> Option<(Position, Duration)> {
        let start = Instant::now();
        match self.attempt(server, Request::LogEnd.into(), LOG_END_TIMEOUT, false).await {
            Delivery::Answered(Response::LogEnd(end)) => Some((end, start.elapsed())),
            _ => None,
        }
    }

    /// Picks a server for a stale read: the local server, or else a live one, preferably
    /// unsuspected and with an open connection.
    pub(crate) fn any_server(&self) -> Option<NodeId> {
        let view = self.view.load();
        let own = self.server().map(|_| view.local_id);
        let best =
            || view.live_servers().min_by_key(|m| (m.suspect, !self.links.is_open(m.record.id)));
        own.or_else(|| Some(best()?.record.id))
    }
}

/// The live servers besides this agent.
pub(crate) fn other_servers(view: &View) -> impl Iterator<Item = NodeId> {
    view.live_servers().map(|m| m.record.id).filter(|id| *id != view.local_id)
}
