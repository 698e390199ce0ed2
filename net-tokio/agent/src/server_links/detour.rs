//! Detours: if this agent cannot reach the leader, another server forwards its requests.
//!
//! After a failure, an agent tries the servers in turn, and then the leader again. It returns to
//! the direct connection as soon as that opens. A request is forwarded only once.

use quorate_base::task;
use quorate_core::NodeId;
use quorate_host::sync::Lock as _;
use store::{
    access::Sender,
    client::{Delivery, REQUEST_TIMEOUT},
    server::{self, Call},
    state::Query,
    versions::{FORWARDING, SENDERS},
};
use tokio::time::{Duration, Instant};

use crate::{
    leader::of_store,
    rpc::message::{Request, Response},
    servers::Store,
};

/// Minimum time between attempts to reach the leader directly while another server forwards to it.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Upper bound on the wait for a forwarded request, longer than any blocking query.
const MAX_WAIT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Detour {
    leader: NodeId,
    via: NodeId,
    next_probe: Instant,
}

impl Store {
    /// Sends a request to the leader: directly, or through another server (a detour) if the direct
    /// connection has failed.
    pub(crate) async fn deliver(&self, leader: NodeId, call: Call, time: Duration) -> Delivery {
        // Never send a snapshot query through another server: the answer would lack the CAs that
        // sign agent certificates, which only a snapshot streamed from a server includes.
        let is_snapshot =
            matches!(call.request, server::Request::Query { query: Query::Snapshot, .. });
        let detour = self.via(leader);
        let via = if is_snapshot { None } else { detour };
        let began = Instant::now();
        let is_blocking = matches!(call.request, server::Request::Query { after: Some(_), .. });
        let delivery = match via {
            None => self.attempt(leader, call, time, true).await,
            Some(via) => {
                let request = Request::Forward(leader, call);
                match Box::pin(self.attempt_there(via, request, time, false)).await {
                    Delivery::Answered(Response::NoPath(false)) => Delivery::NotSent,
                    delivery => of_store(delivery),
                }
            }
        };
        let is_answered = matches!(delivery, Delivery::Answered(_));
        let has_blocked_to_the_end = || is_blocking && began.elapsed() >= time;
        if !is_answered && !has_blocked_to_the_end() {
            self.give_up(leader, via);
        }
        delivery
    }

    /// The server through which requests to `leader` are routed, or `None` if they are sent
    /// directly.
    pub(crate) fn via(&self, leader: NodeId) -> Option<NodeId> {
        let mut detour = self.detour.locked();
        let ended = detour.take_if(|d| d.leader != leader || self.links.is_open(leader));
        if let Some(ended) = ended.filter(|ended| ended.via != leader) {
            self.links.replace(ended.via, Duration::ZERO);
        }
        let detour = detour.as_mut()?;
        if detour.next_probe <= Instant::now() {
            detour.next_probe = Instant::now() + PROBE_INTERVAL;
            let links = self.links.clone();
            task::spawn(async move { drop(links.open(leader).await) });
        }
        Some(detour.via)
    }

    /// Switches to the next route to the leader after `failed` (`None` for the direct connection),
    /// unless a concurrent request has already switched.
    pub(crate) fn give_up(&self, leader: NodeId, failed: Option<NodeId>) {
        let view = self.view.load();
        let mut detour = self.detour.locked();
        if leader == view.local_id
            || detour.map(|d| (d.leader, d.via)) != failed.map(|via| (leader, via))
        {
            return;
        }
        let able = view.live_servers().filter(|m| m.record.protocol.1 >= FORWARDING);
        let others = able.map(|m| m.record.id).filter(|id| ![leader, view.local_id].contains(id));
        let next = others.filter(|id| Some(*id) > failed).min();
        *detour =
            next.map(|via| Detour { leader, via, next_probe: Instant::now() + PROBE_INTERVAL });
    }

    /// Forwards another agent's request to the leader, which checks it as if it had come directly.
    pub(crate) async fn forward(&self, leader: NodeId, sender: Sender, mut call: Call) -> Response {
        // Refuse if this server is the leader itself: the request would be handed in as a local
        // one, and skip the restrictions on what other agents may ask.
        if leader == self.view.load().local_id {
            return Response::NoPath(false);
        }
        let time = match call.request {
            server::Request::Query { time, .. } => time,
            _ => REQUEST_TIMEOUT,
        };
        if let server::Request::Query { ack, .. } = &mut call.request {
            *ack = *self.ack.locked();
        }
        let request = if self.links.knows(leader, SENDERS) {
            Request::Relayed(sender, call)
        } else if self.confines(&sender) {
            // The leader would take the request for one of this server.
            return Response::NoPath(false);
        } else {
            Request::Store(call)
        };
        match of_store(self.attempt_there(leader, request, time.min(MAX_WAIT), true).await) {
            Delivery::Answered(response) => response.into(),
            Delivery::NotSent => Response::NoPath(false),
            Delivery::Lost => Response::NoPath(true),
        }
    }
}
