//! The client of the Raft leader. It drives [`store::client`], which has the retry rules.
//!
//! Every agent takes every request, and passes it to the leader: through a connection to its server
//! port, or to the local server if this agent leads.
//!
//! - `reads` has queries, and avoids servers that lag.
//! - `membership` removes servers from the Raft configuration, and compares their logs.
//! - `reconnect` spreads out the connections of a large cluster's agents to a new leader.

mod membership;
mod reads;
mod reconnect;
#[cfg(test)]
mod tests;

use std::sync::{Arc, atomic::AtomicU64};

use arc_swap::ArcSwap;
use quorate_base::{counters::count, task::BoxFuture};
use quorate_catalog::view::View;
use quorate_core::NodeId;
use quorate_host::random;
use store::{
    access::Caller,
    client::{
        ClusterStatus, Delivery, KnownLeader, LEADER_POLL_INTERVAL, LeaderRequest, REQUEST_TIMEOUT,
        RetryError, Transmit, WriteIds,
    },
    manage::{
        Manage, Managed,
        ops::{Operation, ReadOwnToken, Refusal},
    },
    server::{Call, Request, Response},
    state::{Command, Outcome, Query, SessionId},
};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{
    federation::FORWARD_TIMEOUT,
    local_server::LocalServer,
    management::Management,
    rpc::message::{self, Asked, Passed, Replied},
    server_links::{ServerLinks, of_store},
    store_error::StoreError,
};

pub use reads::Read;

/// Sends requests to the Raft leader, and retries them until they have an outcome. Every agent has
/// one.
pub(crate) struct LeaderClient {
    view: Arc<ArcSwap<View>>,
    pub(crate) servers: Arc<ServerLinks>,
    local: Arc<LocalServer>,
    /// Takes the requests while this agent is the leader itself.
    management: Arc<Management>,
    /// The IDs by which the leader recognizes a retried write.
    write_ids: Arc<WriteIds>,
    pub(crate) stats: RpcCounters,
}

/// This agent's requests to servers. A request counts once, however often it is retried.
#[derive(Debug, Default)]
pub(crate) struct RpcCounters {
    pub(crate) requests: AtomicU64,
    /// Requests that were refused because of a rate limit or a full backlog.
    pub(crate) exceeded: AtomicU64,
    /// Requests that ended with any other error.
    pub(crate) failed: AtomicU64,
}

impl LeaderClient {
    pub(crate) fn new(servers: Arc<ServerLinks>, management: Arc<Management>) -> Self {
        Self {
            view: Arc::clone(&servers.view),
            local: Arc::clone(&servers.local),
            servers,
            management,
            // The default is never used: an agent without a source of randomness does not start.
            write_ids: Arc::new(WriteIds::new(random::u64().unwrap_or_default())),
            stats: RpcCounters::default(),
        }
    }

    /// The leader to which a request would go now.
    pub(crate) fn known_leader(&self) -> Option<KnownLeader> {
        self.servers.known_leader()
    }

    /// Commits a command through the Raft leader. Returns the command's Raft index and result.
    pub(crate) async fn write(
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
    pub(crate) async fn renew(
        &self,
        caller: &Caller,
        session: SessionId,
    ) -> Result<bool, StoreError> {
        let response = self.ask_leader(caller, Request::Renew(session), REQUEST_TIMEOUT).await?;
        Ok(response != Response::SessionEnds)
    }

    /// Sends a management request (ACLs, intentions, CAs and so on) to the leader. Returns the Raft
    /// index of the leader's state, and the HTTP status and body.
    pub(crate) async fn manage(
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
    pub(crate) async fn run<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<Result<O::Output, Refusal>, StoreError> {
        Ok(self.manage(caller, operation.encode(random_bytes()?)).await?.1.decode::<O>())
    }

    /// Lets the leader answer a request. Returns `None` if this server leads.
    pub(crate) async fn pass_to_leader(
        &self,
        caller: &Caller,
        asked: Asked,
    ) -> Result<Option<Replied>, StoreError> {
        // The read waits for an election, and its error says why there is no leader. It must need
        // no permission, or `acl suggest` would propose that permission.
        let _ = self.run(caller, ReadOwnToken {}).await?;
        let datacenter = self.view.load().label.to_string();
        let unreached = StoreError::NoServer(datacenter.clone());
        let Some(leader) = self.known_leader() else { return Err(unreached) };
        if leader.id == self.view.load().local_id {
            return Ok(None);
        }
        let request =
            message::Request::Pass(caller.clone(), Box::new(Passed { datacenter, asked }));
        match self.servers.attempt_there(leader.id, request, FORWARD_TIMEOUT, false).await {
            Delivery::Answered(message::Response::Passed(reply)) => Ok(Some(reply)),
            Delivery::Lost => Err(StoreError::Unknown),
            Delivery::Answered(_) | Delivery::NotSent => Err(unreached),
        }
    }

    /// Sends a request to the leader. Waits for a new one if necessary.
    ///
    /// The future is boxed so that it is compiled once, and not in each calling crate.
    #[inline(never)]
    fn ask_leader<'a>(
        &'a self,
        caller: &'a Caller,
        request: Request,
        time: Duration,
    ) -> BoxFuture<'a, Result<Response, StoreError>> {
        count(&self.stats.requests);
        Box::pin(self.retry(caller, request, time))
    }

    async fn retry(
        &self,
        caller: &Caller,
        request: Request,
        time: Duration,
    ) -> Result<Response, StoreError> {
        let can_wait = reconnect::can_wait(&request);
        let mut request = LeaderRequest::new(&self.write_ids, caller.clone(), request, time);
        let began = Instant::now();
        loop {
            if can_wait {
                self.await_turn().await;
            }
            let leader = self.known_leader();
            let delivery = match request.next_attempt(began.elapsed(), leader) {
                Some(Transmit { to, call, timeout, reconnects_if_lost }) => {
                    let delivery = self.deliver(to, call, timeout).await;
                    if reconnects_if_lost && matches!(delivery, Delivery::Lost) {
                        let age = timeout.max(self.servers.links.patience());
                        self.servers.links.replace(to, age);
                        // A firewall that has lost the state of one connection may have lost all.
                        // If another server forwards requests to the leader, reconnect to that
                        // server too.
                        if let Some(via) = self.servers.via(to) {
                            self.servers.links.replace(via, age);
                        }
                    }
                    delivery
                }
                None => Delivery::NotSent,
            };
            match request.on_delivery(began.elapsed(), delivery) {
                Ok(Some(response)) => return self.judge(leader.map(|leader| leader.id), response),
                Ok(None) => {}
                Err(e) => return Err(self.explain(e, None)),
            }
            let obstacle = self.servers.obstacle();
            let is_loading = self.local.is_loading();
            // A follower hears only the leader, and cannot check the other reports. So one false
            // report is reason enough to keep trying.
            let cannot_elect = obstacle.is_some() && !self.local.knows_false_failure();
            let status = ClusterStatus { cannot_elect, is_loading };
            request.check_retry(began.elapsed(), status).map_err(|e| self.explain(e, obstacle))?;
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Converts a failed request into a `StoreError` that names the cause. `obstacle` is the reason
    /// why no leader can be elected, if one is known.
    fn explain(&self, error: RetryError, obstacle: Option<String>) -> StoreError {
        count(&self.stats.failed);
        let RetryError::NoLeader { unreachable } = error else { return StoreError::Unknown };
        let why = obstacle.unwrap_or_else(|| self.servers.why_not(unreachable));
        if unreachable.is_some() {
            tracing::warn!(error = %why, "store: {why}");
        }
        StoreError::NoLeader(why)
    }

    /// Turns a response that reports a failure into a [`StoreError`].
    fn judge(&self, leader: Option<NodeId>, response: Response) -> Result<Response, StoreError> {
        match response {
            Response::Busy => count(&self.stats.exceeded),
            Response::Denied(_) | Response::Disk(_) | Response::Upgrade(_) => {
                count(&self.stats.failed);
            }
            _ => {}
        }
        let view = self.view.load();
        match response {
            Response::Busy => Err(StoreError::Busy),
            Response::Denied(why) => Err(StoreError::Denied(why)),
            Response::Disk(why) => {
                let name = leader.and_then(|id| view.by_id(id)).map(|m| m.record.name.as_str());
                Err(StoreError::Disk(name.unwrap_or_default().into(), why))
            }
            Response::Upgrade(servers) => {
                let name = |id: &NodeId| match view.by_id(*id) {
                    Some(m) => m.record.name.to_string(),
                    None => format!("{id} (gone; it is removed soon)"),
                };
                let names: Vec<String> = servers.iter().map(name).collect();
                Err(StoreError::Upgrade(names.join(", ")))
            }
            response => Ok(response),
        }
    }

    /// Sends a request to a server's store, without retries. If it is addressed as the leader
    /// (`leads`), the wait ends when another server takes over.
    pub(crate) async fn attempt(
        &self,
        server: NodeId,
        mut call: Call,
        time: Duration,
        leads: bool,
    ) -> Delivery {
        if server == self.view.load().local_id {
            return match timeout(time, self.management.ask_self(call)).await {
                _ if !self.local.is_running() => Delivery::NotSent,
                Ok(Some(response)) => Delivery::Answered(response),
                _ => Delivery::Lost,
            };
        }
        if let Request::Query { ack, .. } = &mut call.request {
            *ack = self.local.ack();
        }
        of_store(self.servers.attempt_there(server, call.into(), time, leads).await)
    }

    /// Sends a request to the leader: directly, or through another server (a detour) if the direct
    /// connection has failed.
    async fn deliver(&self, leader: NodeId, call: Call, time: Duration) -> Delivery {
        // Never send a snapshot query through another server: the answer would lack the CAs that
        // sign agent certificates, which only a snapshot streamed from a server includes.
        let is_snapshot = matches!(call.request, Request::Query { query: Query::Snapshot, .. });
        let detour = self.servers.via(leader);
        let via = if is_snapshot { None } else { detour };
        let began = Instant::now();
        let is_blocking = matches!(call.request, Request::Query { after: Some(_), .. });
        let delivery = match via {
            None => self.attempt(leader, call, time, true).await,
            Some(via) => {
                let request = message::Request::Forward(leader, call);
                match Box::pin(self.servers.attempt_there(via, request, time, false)).await {
                    Delivery::Answered(message::Response::NoPath(false)) => Delivery::NotSent,
                    delivery => of_store(delivery),
                }
            }
        };
        let is_answered = matches!(delivery, Delivery::Answered(_));
        let has_blocked_to_the_end = || is_blocking && began.elapsed() >= time;
        if !is_answered && !has_blocked_to_the_end() {
            self.servers.give_up(leader, via);
        }
        delivery
    }
}

/// Random bytes for new IDs.
pub fn random_bytes() -> Result<[u8; 32], StoreError> {
    let mut bytes = [0; 32];
    random::fill(&mut bytes).map_err(|e| StoreError::NoLeader(e.to_string()))?;
    Ok(bytes)
}
