//! The replicated store in an agent: keys and values, sessions and locks.
//!
//! Every agent takes every request. `Store` passes it to the leader, through a connection to its
//! server port if the leader is another agent.
//!
//! - `leader_client` sends requests to the leader, by the rules of [`store::client`].
//! - `reads` has queries, and avoids servers that lag.
//! - `detour` lets another server forward them.
//! - `reconnect` keeps the agents of a large cluster from connecting to a new leader at once.
//! - `leader_transfer` lets another server lead, before this one stops and during an upgrade.
//! - `server` runs the server of this agent, which is in [`store::server`].
//! - `sessions` says whether a session may go on.
//! - `disk` writes in the background, many changes at a time.
//! - `datacenters` passes questions to other datacenters.
//! - `listener` accepts connections of other agents.
//! - `history` compares what this agent remembers with the leader.
//! - `sign` signs certificates for agents. `leaves` has those of the services of this one.
//! - `enroll` answers hosts with an invitation.
//! - `stats` has the metrics.
//! - `stream` lets servers answer requests for snapshots.
//! - `replication` copies tokens from another datacenter.
//! - `trust` accepts certificates that other datacenters have issued.
//! - [`access`] decides who may do what. `login` asks other systems whose tokens these are.

pub mod access;
mod datacenters;
mod detour;
mod disk;
pub(crate) mod enroll;
#[cfg(feature = "fuzzing")]
pub mod fuzz_tests;
mod history;
mod leader_client;
mod leader_transfer;
pub mod leaves;
mod listener;
pub mod login;
mod reads;
mod reconnect;
mod replication;
mod server;
mod sessions;
mod sign;
mod stats;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod trust;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_base::task::BoxFuture;
use quorate_catalog::view::View;
use quorate_certificates::service;
use quorate_core::{ClusterId, NodeId};
use quorate_host::{random, sync::Lock as _};
use store::{
    access::Caller,
    client::{Delivery, LEADER_POLL_INTERVAL, LEADER_TIMEOUT, REQUEST_TIMEOUT, WriteIds},
    manage::{
        Manage, Managed, Proof, Question, UNKNOWN_TOKEN,
        ops::{Operation, Refusal, SignLeaf},
    },
    replica::{Ack, Position},
    server::{Attempt, Call, Request, Response},
    state::{Answer, Command, Entry, Key, Outcome, Query, Session, SessionId, State},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    catalog::history::History,
    rpc::{keys::Keys, remote::Links},
};
use login::Logins;
use replication::PrimaryState;

pub use datacenters::{Answers, Datacenter, Datacenters};
pub use reads::Read;
pub use server::{StoreParts, StoreServer, channel, start};
pub(crate) use sessions::followed_session;
pub use sessions::{NODE_CHECK, anchor, rules_out};
pub use sign::CertifyError;
pub(crate) use stats::{Metric, StoreStats, Summary, Value};
pub use store::client::ReadOptions;

/// Time for a server to leave the log.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a server to answer where its log ends.
pub(crate) const LOG_END_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a request to the store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// There is no leader, and the text says why.
    #[error("No cluster leader: {0}")]
    NoLeader(String),
    /// A write may have been carried out.
    #[error(
        "the leader did not confirm this write: it may have been carried out or not; read the key \
         before you repeat it"
    )]
    Unknown,
    /// The client lacks a right. The text says which one.
    #[error("{0}")]
    Denied(String),
    /// Too many writes wait.
    #[error("too many writes are waiting for the servers' disks; try again")]
    Busy,
    /// The leader cannot write. Its name and the reason.
    #[error("the leader {0} cannot write to its disk: {1}")]
    Disk(String, String),
    /// Nobody knows the datacenter.
    #[error("No path to datacenter")]
    NoDatacenter,
    /// A datacenter does not answer, or no server of this one can ask it.
    #[error("the datacenter {0} cannot be reached; see 'members -wan' and the log of a server")]
    CutOff(String),
    /// No server of this datacenter can ask the other one.
    #[error("no server of this datacenter answers, and only they can ask {0}")]
    NoServer(String),
    /// Some servers do not know the request. Their names.
    #[error("these servers are too old for this request: {0}; upgrade them, and try again")]
    Upgrade(String),
}

/// A request to the server in this process.
pub type LocalRequest = (Call, oneshot::Sender<Response>);

/// What a snapshot of the server in this process contains.
pub(crate) struct ReplicaCopy {
    pub(crate) cluster: ClusterId,
    /// The last index of the log. After a restart, the state can be behind it.
    pub(crate) last_index: u64,
    pub(crate) state: Box<State>,
}

/// The store as every agent sees it.
pub struct Store {
    view: Arc<ArcSwap<View>>,
    /// The server in this process, if it is one.
    server: Option<mpsc::Sender<LocalRequest>>,
    /// Whether that server still reads its file.
    pub(crate) is_reading: AtomicBool,
    /// What that server can confirm to the leader. It must be set before a packet leaves that says
    /// something else.
    ack: Mutex<Option<Ack>>,
    /// The leader that it follows, and its term.
    raft_leader: Mutex<Option<(NodeId, u64)>>,
    freshness: Mutex<reads::Freshness>,
    /// Whether that server lags although the cluster has a leader.
    is_left_behind: watch::Sender<bool>,
    /// Who waits for a copy of that server's replica.
    pub(crate) copy_request: Mutex<Option<oneshot::Sender<ReplicaCopy>>>,
    /// Who waits for its sessions.
    sessions_request: Mutex<Option<oneshot::Sender<Vec<Session>>>>,
    links: Links,
    detour: Mutex<Option<detour::Detour>>,
    /// The servers of all datacenters, if this agent is one of them.
    datacenters: Option<Arc<Datacenters>>,
    logins: Logins,
    pub(crate) host: enroll::OwnHost,
    /// The certificates of services.
    pub leaves: leaves::Leaves,
    domain: String,
    /// Whom to ask about unknown tokens.
    keeper: Mutex<PrimaryState>,
    write_ids: Arc<WriteIds>,
    history: Arc<History>,
    /// For the metrics.
    pub stats: Arc<StoreStats>,
}

store::shows!(Store {});

impl Store {
    /// `server`: the way to the one in this process, for which [`start`] gets the other side.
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
            detour: Mutex::default(),
            is_reading: AtomicBool::new(server.is_some()),
            server,
            datacenters,
            ack: Mutex::default(),
            raft_leader: Mutex::default(),
            freshness: Mutex::default(),
            is_left_behind: watch::Sender::new(false),
            copy_request: Mutex::default(),
            sessions_request: Mutex::default(),
            logins: Logins::default(),
            host: enroll::OwnHost::default(),
            keeper: Mutex::default(),
            // Without random numbers, no agent starts.
            write_ids: Arc::new(WriteIds::new(random::u64().unwrap_or_default())),
            stats: Arc::default(),
        }
    }

    /// The server in this process, once it has read its file.
    fn server(&self) -> Option<&mpsc::Sender<LocalRequest>> {
        self.server.as_ref().filter(|_| !self.is_reading.load(Ordering::Relaxed))
    }

    /// Copies the replica of the server in this process, once it has caught up with a leader. No
    /// ACL applies, so this is no request that a client could send. `None`: a later call waits.
    pub(crate) async fn copy_replica(&self) -> Option<ReplicaCopy> {
        let (request, copy) = oneshot::channel();
        *self.copy_request.locked() = Some(request);
        copy.await.ok()
    }

    /// All sessions, from the server in this process. No ACL applies here either. `None`: that
    /// server does not lead, or Consul has the sessions.
    pub(crate) async fn own_sessions(&self) -> Option<Vec<Session>> {
        let (request, sessions) = oneshot::channel();
        *self.sessions_request.locked() = Some(request);
        timeout(REQUEST_TIMEOUT, sessions).await.ok()?.ok()
    }

    /// Why this agent reaches no other one, or not the leader, if it knows.
    pub fn trouble(&self) -> Option<String> {
        self.history.trouble(&self.view.load())
    }

    /// The current keys for traffic between agents.
    pub const fn keys(&self) -> &Keys {
        &self.links.keys
    }

    /// Writes a command. Returns its index and its result.
    pub async fn write(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<(u64, Outcome), StoreError> {
        let operations = if let Command::Keys(ops) = &command { ops.len() } else { 0 };
        match self.ask_leader(caller, Request::Write(command), REQUEST_TIMEOUT).await? {
            Response::Written(index, mut outcome) => {
                // Version 0.3.0 takes the name for one more.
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

    /// Sends a request of the HTTP API to the leader, which answers it. The index is that of its
    /// state.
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

    /// Lets the leader carry out an operation. The inner result is the leader's answer.
    #[doc(hidden)]
    pub async fn run<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<Result<O::Output, Refusal>, StoreError> {
        Ok(self.manage(caller, operation.encode(leaves::random()?)).await?.1.decode::<O>())
    }

    /// Removes a server from the log.
    pub async fn remove_server(&self, caller: &Caller, server: NodeId) -> Result<(), StoreError> {
        self.ask_leader(caller, Request::Remove(server), REQUEST_TIMEOUT).await.map(drop)
    }

    /// Sends a request to the server in this process.
    pub async fn ask_self(&self, call: impl Into<Call>) -> Option<Response> {
        let call = call.into();
        let Call { request: Request::Manage(asked), caller, attempt } = call else {
            return self.hand_in(call).await;
        };
        self.manage_self(asked, caller, attempt).await
    }

    /// The internal entries with a prefix, from the server in this process.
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

    /// The future is large. Boxed, it is compiled once, and KV requests do not copy it.
    #[inline(never)]
    fn manage_self(
        &self,
        asked: Box<Manage>,
        caller: Caller,
        attempt: Option<Attempt>,
    ) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move {
            if let Some(primary) = self.primary_for(&asked) {
                return Some(self.forward_change(&caller, &primary, &asked).await);
            }
            let mut proof = None;
            // An auth method may change in the meantime.
            for _ in 0..3 {
                let request = Manage { proof: proof.take(), ..(*asked).clone() };
                let request = Request::Manage(Box::new(request));
                match self.hand_in(Call { request, caller: caller.clone(), attempt }).await? {
                    Response::Ask(question) => match self.find_out(*question, &asked).await {
                        Ok(found) => proof = Some(found),
                        Err(e) => return Some(Response::Managed(0, Managed::failed(e))),
                    },
                    Response::AskPrimary(name) => {
                        return Some(self.forward_change(&caller, &name, &asked).await);
                    }
                    Response::Denied(why) if why == UNKNOWN_TOKEN => {
                        if !self.learn_token(&caller).await {
                            return Some(Response::Denied(why));
                        }
                    }
                    Response::Managed(index, here) if asked.reads_global_acls() => {
                        let answer = self.complete_read(&caller, &asked, here).await;
                        return Some(Response::Managed(index, answer));
                    }
                    response => {
                        enroll::log_replacement(&asked, &response);
                        return Some(response);
                    }
                }
            }
            Some(Response::Busy)
        })
    }

    /// Answers what the store cannot know.
    async fn find_out(&self, question: Question, asked: &Manage) -> Result<Proof, String> {
        match question {
            Question::Login(question) => {
                let proof = self.logins.answer(question).await.map_err(|e| e.to_string())?;
                Ok(Proof::Login(Box::new(proof)))
            }
            Question::Sign(order) => {
                service::make_for_host(order, &self.domain, SignLeaf::host_of(asked))
                    .map(|made| Proof::Made(Box::new(made)))
                    .map_err(|e| e.to_string())
            }
        }
    }

    async fn hand_in(&self, call: Call) -> Option<Response> {
        let (tx, rx) = oneshot::channel();
        self.server()?.send((call, tx)).await.ok()?;
        // It may have been carried out before the server stopped.
        Some(rx.await.unwrap_or(Response::Unknown))
    }

    /// Takes this server out of the log, so that the others do not count it any more. Gives up
    /// after a few seconds if they cannot agree on that.
    pub async fn leave(&self) {
        self.retire().await;
        let own = self.view.load().local_id;
        let end = Instant::now() + LEAVE_TIMEOUT;
        let is_needed = || self.view.load().is_needed();
        // One without a vote may be getting it, so it stays until its replica was removed.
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

    /// Another server that is alive and has data that this one lacks. If there are several, the one
    /// with the newest data.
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

    /// This agent, if it is a server, or another one. One with an open connection comes first.
    fn any_server(&self) -> Option<NodeId> {
        let view = self.view.load();
        let own = self.server().map(|_| view.local_id);
        let others = view.live_servers().map(|m| m.record.id);
        own.or_else(|| others.min_by_key(|id| !self.links.is_open(*id)))
    }
}

/// The live servers besides this agent.
fn other_servers(view: &View) -> impl Iterator<Item = NodeId> {
    view.live_servers().map(|m| m.record.id).filter(|id| *id != view.local_id)
}
