//! Drives [`store::client`], which has the retry rules, and explains why a request failed.

pub(crate) mod reads;
pub(crate) mod reconnect;
#[cfg(test)]
mod tests;

use std::sync::atomic::Ordering;

use quorate_base::task::BoxFuture;
use quorate_catalog::{
    lead::{broken_disks, obstacle},
    view::{Status, View},
};
use quorate_core::NodeId;
use quorate_host::sync::Lock as _;
use store::{
    access::Caller,
    client::{
        ClusterStatus, Delivery, KnownLeader, LEADER_POLL_INTERVAL, LeaderRequest, RetryError,
        Transmit,
    },
    server::{Call, Request, Response},
    versions::{NAMES, RELEASED},
};
use tokio::time::{Duration, Instant, sleep, timeout};

use crate::{
    catalog::history::now,
    rpc::{failures::LinkError, keys::ServerTls, message},
    servers::Store,
    store_error::StoreError,
};

/// Extracts the store's response. Any other response leaves the outcome unknown, as if it was lost.
pub(crate) fn of_store(delivery: Delivery<message::Response>) -> Delivery {
    match delivery {
        Delivery::Answered(
            message::Response::Store(response) | message::Response::Aged(response, _),
        ) => Delivery::Answered(response),
        Delivery::NotSent => Delivery::NotSent,
        Delivery::Answered(_) | Delivery::Lost => Delivery::Lost,
    }
}

impl Store {
    /// Sends a request to the leader. Waits for a new one if necessary.
    ///
    /// The future is boxed so that it is compiled once, and not in each calling crate.
    #[inline(never)]
    pub(crate) fn ask_leader<'a>(
        &'a self,
        caller: &'a Caller,
        request: Request,
        time: Duration,
    ) -> BoxFuture<'a, Result<Response, StoreError>> {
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
                        let age = timeout.max(self.links.patience());
                        self.links.replace(to, age);
                        // A firewall that has lost the state of one connection may have lost all.
                        // If another server forwards requests to the leader, reconnect to that
                        // server too.
                        if let Some(via) = self.via(to) {
                            self.links.replace(via, age);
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
            let obstacle = self.obstacle();
            let is_loading = self.is_reading.load(Ordering::Relaxed);
            // A follower hears only the leader, and cannot check the other reports. So one false
            // report is reason enough to keep trying.
            let cannot_elect = obstacle.is_some() && self.falsely_failed.locked().is_empty();
            let status = ClusterStatus { cannot_elect, is_loading };
            request.check_retry(began.elapsed(), status).map_err(|e| self.explain(e, obstacle))?;
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// The leader with the highest term, according to gossip or the local Raft replica. The replica
    /// matters when this server's gossip is blocked, or the leader is falsely reported as failed.
    pub(crate) fn known_leader(&self) -> Option<KnownLeader> {
        let view = self.view.load();
        let told = view.lead().map(|(id, lead)| (id, lead.term));
        let is_alive = |id| view.by_id(id).is_some_and(|m| m.status == Status::Alive);
        let own = *self.raft_leader.locked();
        let own = own.filter(|(id, _)| is_alive(*id) || self.falsely_failed.locked().contains(id));
        let (id, term) = own.into_iter().chain(told).max_by_key(|(_, term)| *term)?;
        Some(KnownLeader { id, term, knows_write_ids: self.links.knows(id, NAMES) })
    }

    /// Converts a failed request into a `StoreError` that names the cause. `obstacle` is the reason
    /// why no leader can be elected, if one is known.
    fn explain(&self, error: RetryError, obstacle: Option<String>) -> StoreError {
        let RetryError::NoLeader { unreachable } = error else { return StoreError::Unknown };
        let why = obstacle.unwrap_or_else(|| self.why_not(unreachable));
        if unreachable.is_some() {
            tracing::warn!(error = %why, "store: {why}");
        }
        StoreError::NoLeader(why)
    }

    /// Turns a response that reports a failure into a [`StoreError`].
    fn judge(&self, leader: Option<NodeId>, response: Response) -> Result<Response, StoreError> {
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

    /// Why no leader can be elected. If no server is known, prefers the reason why joining failed.
    fn obstacle(&self) -> Option<String> {
        let view = self.view.load();
        let why = obstacle(&view)?;
        match self.history.trouble(&view) {
            Some(trouble) if view.servers().next().is_none() => Some(trouble),
            _ => Some(why),
        }
    }

    /// Explains to the user why no leader has answered a request in time. `unreachable` is the
    /// leader, if one is known but no connection to it works.
    fn why_not(&self, unreachable: Option<NodeId>) -> String {
        if let Some(why) = unreachable.and_then(|id| self.failure(id)) {
            return why;
        }
        let view = self.view.load();
        let leader = unreachable.and_then(|id| view.by_id(id));
        if let Some((member, at)) = leader.and_then(|m| Some((m, View::server_addr(m)?))) {
            let name = &member.record.name;
            return format!(
                "{name} leads, but this agent cannot reach {at} (TCP); check firewalls"
            );
        }
        if let Some(why) = self.history.trouble(&view) {
            return why;
        }
        let why = broken_disks(&view).unwrap_or_else(|| "see the servers' logs".into());
        format!("no server was elected in time; {why}")
    }

    /// Why connections to the leader fail. `None` if they work, or the network may be the cause.
    fn failure(&self, leader: NodeId) -> Option<String> {
        let view = self.view.load();
        let member = view.by_id(leader)?;
        let at = View::server_addr(member)?;
        let cause = self.keys().failures.with(at.ip())?;
        let mut why = cause.to_string();
        let uses_tls = |tls: &ServerTls| tls.certificates.current().verify_outgoing;
        if cause == LinkError::Closed && !self.keys().tls().is_some_and(uses_tls) {
            why += ", and whether it requires TLS, which this agent does not use (auto_encrypt)";
        }
        Some(format!("{} leads, but the connection to {at} fails: {why}", member.record.name))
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
            return match timeout(time, self.ask_self(call)).await {
                _ if self.server().is_none() => Delivery::NotSent,
                Ok(Some(response)) => Delivery::Answered(response),
                _ => Delivery::Lost,
            };
        }
        if let Request::Query { ack, .. } = &mut call.request {
            *ack = *self.ack.locked();
        }
        of_store(Box::pin(self.attempt_there(server, call.into(), time, leads)).await)
    }

    /// Sends a request to a remote server, without retries. If it is addressed as the leader
    /// (`leads`), the wait ends when another server takes over.
    pub(crate) async fn attempt_there(
        &self,
        server: NodeId,
        request: message::Request,
        time: Duration,
        leads: bool,
    ) -> Delivery<message::Response> {
        let since = request.since();
        if since > RELEASED && !self.links.knows(server, since) {
            return Delivery::Answered(Response::Upgrade(vec![server]).into());
        }
        let sent = self.links.send(server, request).await;
        if leads {
            let why = if sent.is_some() { None } else { self.failure(server) };
            self.history.asked(now(), why);
        }
        let Some(mut answer) = sent else { return Delivery::NotSent };
        let end = Instant::now() + time;
        loop {
            match timeout(Duration::from_millis(250), &mut answer).await {
                Ok(response) => return response.map_or(Delivery::Lost, Delivery::Answered),
                Err(_) if Instant::now() >= end => return Delivery::Lost,
                Err(_) => {}
            }
            // Stop waiting if gossip says that the server has failed or no longer leads. The
            // connection cannot tell, because a dead host or a hung process leaves it open.
            let view = self.view.load();
            let is_deposed = leads
                && view.lead().is_some_and(|(leader, _)| leader != server)
                && self.known_leader().is_some_and(|leader| leader.id != server);
            let has_failed = view.by_id(server).is_none_or(|m| m.status == Status::Failed);
            // A failed server remains the known leader only while Raft hears it.
            let still_leads = || leads && self.known_leader().is_some_and(|l| l.id == server);
            if is_deposed || (has_failed && !still_leads()) {
                return Delivery::Lost;
            }
        }
    }
}
