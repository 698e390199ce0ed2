//! Asks servers, and repeats what is in doubt.
//!
//! If the leader is lost, reads are repeated at the next one. So are writes: they have names, by
//! which that leader knows whether they were carried out, see `store::state::Name`. Version 0.3.0
//! does not know that, so only those writes are repeated there that may be carried out twice.

use std::sync::{PoisonError, atomic::Ordering};

use quorate_catalog::{
    lead::{broken_disks, obstacle},
    view::{Status, View},
};
use quorate_certificates::tls::CLOSED;
use store::{
    access::Caller,
    server::{Call, Request, Response},
    state::Command,
    versions::{NAMES, RELEASED},
};
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{LEADER_TIME, LOOK, NodeId, Store, StoreError, WRITE_TIME};
use crate::{
    catalog::history::now,
    rpc::{keys::ServerTls, message},
};

/// Time during which a write is repeated.
const REPEAT_TIME: Duration = WRITE_TIME.saturating_add(LEADER_TIME);

/// Time after which the renewal of a session is repeated on a new connection. A firewall may have
/// forgotten the present one, and clients renew only 5 s before the shortest TTL ends.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of times that a leader has to say that it does not know what became of a write. One that
/// is about to stop says so for a moment.
const UNKNOWN: u32 = 50;

/// What became of one attempt.
pub(super) enum Attempt<R = Response> {
    Answered(R),
    /// The request had no effect.
    NotSent,
    /// The connection broke before the answer.
    Lost,
}

fn is_read(request: &Request) -> bool {
    match request {
        Request::Query { .. } | Request::Renew(_) => true,
        Request::Manage(request) => request.is_read(),
        _ => false,
    }
}

/// Whether it makes no difference if a write is carried out twice.
const fn can_double(request: &Request) -> bool {
    matches!(
        request,
        Request::Remove(_) | Request::Write(Command::CreateSession(_) | Command::End { .. })
    )
}

impl Store {
    /// Sends a request to the leader. Waits for a new one if necessary.
    pub(super) async fn ask_leader(
        &self,
        caller: &Caller,
        mut request: Request,
        time: Duration,
    ) -> Result<Response, StoreError> {
        let waits = matches!(request, Request::Query { after: Some(_), .. });
        let (is_read, can_double) = (is_read(&request), can_double(&request));
        let write = (!is_read).then(|| self.writes.begin(&mut request));
        let began = Instant::now();
        let (mut end, mut doubts, mut is_lost) = (began + LEADER_TIME, 0, false);
        let (mut unknown, mut is_repeated) = ((None, 0), false);
        loop {
            let tried = Instant::now();
            let lead = self.view.load().lead().map(|(node, lead)| (node, lead.term));
            let has_names = |node: &NodeId| self.knows(*node, NAMES);
            // An older one would carry the write out a second time.
            let lead = lead.filter(|(node, _)| !is_lost || can_double || has_names(node));
            let attempt = match lead {
                Some((leader, term)) => {
                    let attempt = write.as_ref().map(|write| write.attempt(term, doubts));
                    let call = Call { request: request.clone(), caller: caller.clone(), attempt };
                    self.attempt_leader(leader, call, time, is_repeated).await
                }
                None => Attempt::NotSent,
            };
            let leader = lead.map(|(leader, _)| leader);
            let unreachable = leader.filter(|_| matches!(attempt, Attempt::NotSent));
            let is_old = !is_read && leader.is_some_and(|leader| !has_names(&leader));
            match attempt {
                // Older ones also say so when they stop, whatever becomes of the write.
                Attempt::Answered(Response::NotLeader) => doubts += u32::from(is_old),
                Attempt::NotSent => {}
                Attempt::Lost if is_read && !is_repeated && tried.elapsed() < time => {
                    // It takes seconds to notice that a connection is dead.
                    (is_repeated, end) = (true, Instant::now() + LEADER_TIME);
                }
                Attempt::Answered(Response::Unknown) | Attempt::Lost if is_read => {}
                Attempt::Answered(Response::Unknown) | Attempt::Lost => {
                    let is_unknown = matches!(attempt, Attempt::Answered(_)) && unknown.0 == lead;
                    unknown = (lead, if is_unknown { unknown.1 + 1 } else { 1 });
                    // An older one has written no name.
                    let has_no_name = is_old && matches!(request, Request::Manage(_));
                    if has_no_name || unknown.1 >= UNKNOWN {
                        return Err(StoreError::Unknown);
                    }
                    (doubts, is_lost) = (doubts + 1, true);
                    end = (Instant::now() + LEADER_TIME).min(began + REPEAT_TIME);
                }
                Attempt::Answered(response) => return self.judge(leader, response),
            }
            let why = self.obstacle();
            // It was waiting for a change when the leader was lost, or for the disk of this server.
            if waits && tried.elapsed() > LOOK || self.is_reading.load(Ordering::Relaxed) {
                end = Instant::now() + LEADER_TIME;
            }
            if why.is_some() || Instant::now() >= end {
                if is_lost {
                    return Err(StoreError::Unknown);
                }
                let why = why.unwrap_or_else(|| self.why_not(unreachable));
                if unreachable.is_some() {
                    tracing::warn!(error = %why, "store: {why}");
                }
                return Err(StoreError::NoLeader(why));
            }
            sleep(LOOK).await;
        }
    }

    /// Sends a request to the leader once. The first attempt at a renewal has little time.
    async fn attempt_leader(
        &self,
        leader: NodeId,
        call: Call,
        time: Duration,
        is_repeated: bool,
    ) -> Attempt {
        if is_repeated || !matches!(call.request, Request::Renew(_)) {
            return self.attempt(leader, call, time, true).await;
        }
        let attempt = self.attempt(leader, call, RENEWAL_TIMEOUT, true).await;
        if matches!(attempt, Attempt::Lost) {
            self.links.replace(leader, RENEWAL_TIMEOUT);
        }
        attempt
    }

    /// What an answer means for the client.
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
                let name = |id: &NodeId| {
                    view.by_id(*id).map_or_else(
                        || format!("{id} (gone; it is removed soon)"),
                        |m| m.record.name.to_string(),
                    )
                };
                let names: Vec<String> = servers.iter().map(name).collect();
                Err(StoreError::Upgrade(names.join(", ")))
            }
            response => {
                self.writes.learn(&response);
                Ok(response)
            }
        }
    }

    /// Why no leader can be elected. An agent that knows no server may know why it has found none.
    fn obstacle(&self) -> Option<String> {
        let view = self.view.load();
        let why = obstacle(&view)?;
        Some(self.history.trouble(&view).filter(|_| view.servers().next().is_none()).unwrap_or(why))
    }

    /// Why there was no answer in time. `unreachable`: the leader, if no connection to it works.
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

    /// Why connections to this leader fail. `None`: they do not, or it may be the network.
    fn failure(&self, leader: NodeId) -> Option<String> {
        let view = self.view.load();
        let member = view.by_id(leader)?;
        let at = View::server_addr(member)?;
        let mut why = self.keys().failures.with(at.ip())?;
        let uses_tls = |tls: &ServerTls| tls.certificates.settings().verify_outgoing;
        if why == CLOSED && !self.keys().tls().is_some_and(uses_tls) {
            why += ", and whether it requires TLS, which this agent does not use (auto_encrypt)";
        }
        Some(format!("{} leads, but the connection to {at} fails: {why}", member.record.name))
    }

    /// Sends a request to the store of a server. `leads`: it has to be the leader.
    pub(super) async fn attempt(
        &self,
        server: NodeId,
        mut call: Call,
        time: Duration,
        leads: bool,
    ) -> Attempt {
        if server == self.view.load().local_id {
            return match timeout(time, self.ask_self(call)).await {
                _ if self.server().is_none() => Attempt::NotSent,
                Ok(Some(response)) => Attempt::Answered(response),
                _ => Attempt::Lost,
            };
        }
        if let Request::Query { ack, .. } = &mut call.request {
            *ack = *self.ack.lock().unwrap_or_else(PoisonError::into_inner);
        }
        match self.attempt_there(server, call.into(), time, leads).await {
            Attempt::Answered(message::Response::Store(response)) => Attempt::Answered(response),
            Attempt::NotSent => Attempt::NotSent,
            Attempt::Answered(_) | Attempt::Lost => Attempt::Lost,
        }
    }

    /// Sends a request to another agent, which is a server. `leads`: it has to be the leader.
    pub(super) async fn attempt_there(
        &self,
        server: NodeId,
        request: message::Request,
        time: Duration,
        leads: bool,
    ) -> Attempt<message::Response> {
        let since = request.since();
        if since > RELEASED && !self.knows(server, since) {
            return Attempt::Answered(Response::Upgrade(vec![server]).into());
        }
        let sent = self.links.send(server, request).await;
        if leads {
            let why = if sent.is_some() { None } else { self.failure(server) };
            self.history.asked(now(), why);
        }
        let Some(mut answer) = sent else { return Attempt::NotSent };
        let end = Instant::now() + time;
        loop {
            match timeout(Duration::from_millis(250), &mut answer).await {
                Ok(response) => return response.map_or(Attempt::Lost, Attempt::Answered),
                Err(_) if Instant::now() >= end => return Attempt::Lost,
                Err(_) => {}
            }
            // A host that is gone does not end its connections, nor does a process that hangs.
            let view = self.view.load();
            let is_deposed = leads && view.lead().is_some_and(|(leader, _)| leader != server);
            if is_deposed || view.by_id(server).is_none_or(|m| m.status == Status::Failed) {
                return Attempt::Lost;
            }
        }
    }
}
