//! The standby connection, with which a client of a large cluster reaches a new leader at once.
//!
//! A new leader needs seconds for the TLS handshakes of thousands of clients, and a client misses
//! changes of tokens and intentions until it is connected. So each client keeps an idle connection
//! to one follower. After an election, that server either leads, or forwards the client's requests
//! (see `detour`). The clients then connect to the leader one after the other.

use quorate_catalog::view::Member;
use quorate_core::NodeId;
use quorate_host::{random, sync::Lock as _};
use store::versions::SENDERS;
use tokio::time::{Duration, Instant, sleep};

use super::{ServerLinks, jitter};

/// Clients keep a standby connection if a new leader needs this long to accept all of them.
const MIN_HANDSHAKE_TIME: Duration = Duration::from_millis(250);
/// The shortest round. In each round, a client opens at most one connection, at a random time.
const MIN_ROUND: Duration = Duration::from_secs(10);
/// Time in which gossip reports a crashed leader as failed, with a margin.
const DETECTION_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) struct Standby {
    /// The server at the other end of the connection.
    server: NodeId,
    /// The last leader that this agent has known. Only the change to another one starts a detour.
    leader: NodeId,
    /// When a request to the leader has first failed since the last round that found it connected.
    leader_lost_at: Option<Instant>,
}

impl ServerLinks {
    /// Keeps a client of a large cluster connected to the leader and to one follower.
    pub(crate) async fn keep_standby(&self) {
        if self.local.exists() {
            return;
        }
        loop {
            let round = self.round();
            if self.links.handshake_time() < MIN_HANDSHAKE_TIME {
                sleep(round).await;
                continue;
            }
            let turn = jitter(round);
            sleep(turn).await;
            self.open_missing_connection().await;
            sleep(round - turn).await;
        }
    }

    /// The time over which clients spread their connections, so that handshakes take only a small
    /// part of a server's time.
    pub(super) fn round(&self) -> Duration {
        self.links.patience().max(MIN_ROUND)
    }

    /// A failure needs no handling, because the next round tries again.
    async fn open_missing_connection(&self) {
        let Some(leader) = self.known_leader().map(|leader| leader.id) else { return };
        if !self.links.is_open(leader) {
            return drop(self.links.open(leader).await);
        }
        let Some(server) = self.choose_standby(leader) else { return };
        if self.links.is_open(server) || self.links.open(server).await.is_some() {
            *self.standby.locked() = Some(Standby { server, leader, leader_lost_at: None });
        }
    }

    /// A follower with an open connection, or else a random one. It must be able to tell the leader
    /// on whose behalf it forwards.
    fn choose_standby(&self, leader: NodeId) -> Option<NodeId> {
        let view = self.view.load();
        let is_able = |m: &&Member| !m.suspect && m.record.protocol.1 >= SENDERS;
        let able = view.live_servers().filter(is_able).map(|m| m.record.id);
        let followers = Vec::from_iter(able.filter(|id| *id != leader));
        let connected = followers.iter().find(|id| self.links.is_open(**id));
        let random = || {
            let number = random::u32().unwrap_or_default() as usize;
            followers.get(number.checked_rem(followers.len())?)
        };
        connected.or_else(random).copied()
    }

    /// Whether the connection to `server` has to stay open while it is idle.
    pub(super) fn is_standby(&self, server: NodeId) -> bool {
        self.standby.locked().is_some_and(|standby| standby.server == server)
    }

    /// The standby, as the only detour to `leader`, while this agent is connected to it and gossip
    /// has not had the time to report a crash of the leader. The first call starts that time.
    pub(super) fn spare_for(&self, leader: NodeId) -> Option<NodeId> {
        let mut standby = self.standby.locked();
        let standby = standby.as_mut().filter(|standby| standby.server != leader)?;
        let lost_at = *standby.leader_lost_at.get_or_insert_with(Instant::now);
        let is_spare = lost_at.elapsed() < DETECTION_TIME && self.links.is_open(standby.server);
        is_spare.then_some(standby.server)
    }

    /// The server that can forward to a new `leader` without a handshake. It is returned only once
    /// for each change of the leader, so that a request goes another way if this one fails.
    pub(super) fn standby_for_new(&self, leader: NodeId) -> Option<NodeId> {
        let mut standby = self.standby.locked();
        let standby = standby.as_mut().filter(|standby| standby.leader != leader)?;
        standby.leader = leader;
        let server = standby.server;
        let is_alive = self.view.load().live_servers().any(|m| m.record.id == server && !m.suspect);
        let is_needed = !self.links.is_open(leader);
        (is_needed && is_alive && self.links.is_open(server)).then_some(server)
    }
}
