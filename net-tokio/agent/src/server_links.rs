//! The connections to the servers of this datacenter: which server leads, how this agent reaches
//! it, and a single attempt to get an answer. The module `leader` adds the retries.
//!
//! - `detour` chooses another server to forward requests if this agent cannot reach the leader.
//! - `diagnosis` explains why no leader answers.
//! - `standby` keeps a client of a large cluster connected to a follower, for the next election.

mod detour;
mod diagnosis;
mod standby;
#[cfg(test)]
pub(crate) mod tests;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_catalog::{
    lead::obstacle,
    view::{Status, View},
};
use quorate_core::NodeId;
use quorate_host::random;
use store::{
    client::{Delivery, KnownLeader, LEADER_POLL_INTERVAL, LEADER_TIMEOUT},
    server::Response,
    versions::{NAMES, RELEASED},
};
use tokio::{
    io::DuplexStream,
    time::{Instant, sleep, timeout},
};

use crate::{
    catalog::history::{History, now},
    local_server::LocalServer,
    rpc::{keys::Keys, message, remote::Links, stream::STREAMS_SINCE},
};
use detour::Detour;
use standby::Standby;

/// This agent's ways to the servers of its datacenter.
pub(crate) struct ServerLinks {
    pub(crate) view: Arc<ArcSwap<View>>,
    pub(crate) links: Links,
    /// On a server, its replica may know the leader better than gossip does.
    pub(crate) local: Arc<LocalServer>,
    /// Remembers why the leader could not be reached.
    pub(crate) history: Arc<History>,
    detour: Mutex<Option<Detour>>,
    standby: Mutex<Option<Standby>>,
}

impl ServerLinks {
    pub(crate) fn new(links: Links, local: Arc<LocalServer>, history: Arc<History>) -> Self {
        let view = Arc::clone(&links.view);
        Self { view, links, local, history, detour: Mutex::default(), standby: Mutex::default() }
    }

    /// The current keys for traffic between agents.
    pub(crate) const fn keys(&self) -> &Keys {
        &self.links.keys
    }

    /// The leader with the highest term, according to gossip or the local Raft replica. The replica
    /// matters when this server's gossip is blocked, or the leader is falsely reported as failed.
    pub(crate) fn known_leader(&self) -> Option<KnownLeader> {
        let view = self.view.load();
        let told = view.lead().map(|(id, lead)| (id, lead.term));
        let is_alive = |id| view.by_id(id).is_some_and(|m| m.status == Status::Alive);
        let own = self.local.raft_leader();
        let own = own.filter(|(id, _)| is_alive(*id) || self.local.is_falsely_failed(*id));
        let (id, term) = own.into_iter().chain(told).max_by_key(|(_, term)| *term)?;
        Some(KnownLeader { id, term, knows_write_ids: self.links.knows(id, NAMES) })
    }

    /// Picks a server for a stale read: the local server, or else a live one, preferably
    /// unsuspected and with an open connection.
    pub(crate) fn any_server(&self) -> Option<NodeId> {
        let view = self.view.load();
        let own = self.local.is_running().then_some(view.local_id);
        let best =
            || view.live_servers().min_by_key(|m| (m.suspect, !self.links.is_open(m.record.id)));
        own.or_else(|| Some(best()?.record.id))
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

    /// Opens a stream to the leader, or to any server if `is_stale`. Returns `None` if that server
    /// is this agent, is too old for streams, or cannot be reached.
    pub(crate) async fn stream_to_server(&self, is_stale: bool) -> Option<DuplexStream> {
        let end = Instant::now() + LEADER_TIMEOUT;
        loop {
            let view = self.view.load_full();
            let server = match is_stale {
                true => self.any_server(),
                false => self.known_leader().map(|leader| leader.id),
            };
            if let Some(server) = server {
                if server == view.local_id || !self.links.knows(server, STREAMS_SINCE) {
                    return None;
                }
                // If the leader is reached only through another server, stream from that server. It
                // fetches the leader's state, and adds the agent CAs.
                let via = if is_stale { None } else { self.via(server) };
                if let Some(stream) = self.links.stream(via.unwrap_or(server)).await {
                    return Some(stream);
                }
                if !is_stale {
                    self.give_up(server, via);
                }
            }
            if Instant::now() >= end || obstacle(&view).is_some() {
                return None;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }
}

/// A random time below `max`.
pub(crate) fn jitter(max: Duration) -> Duration {
    max * (random::u32().unwrap_or_default() % 1000) / 1000
}

/// The live servers besides this agent.
pub(crate) fn other_servers(view: &View) -> impl Iterator<Item = NodeId> {
    view.live_servers().map(|m| m.record.id).filter(|id| *id != view.local_id)
}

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
