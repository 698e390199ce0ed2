//! Removes servers from the Raft configuration, and compares the logs of servers.

use std::time::Duration;

use quorate_core::NodeId;
use store::{
    access::Caller,
    client::{Delivery, LEADER_POLL_INTERVAL, REQUEST_TIMEOUT},
    replica::Position,
    server::{Request, Response},
};
use tokio::time::{Instant, sleep};

use super::LeaderClient;
use crate::{server_links::other_servers, store_error::StoreError};

/// Time that a leaving server waits for its removal from the Raft configuration.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to wait for a server to report the last entry of its Raft log.
const LOG_END_TIMEOUT: Duration = Duration::from_secs(2);

impl LeaderClient {
    /// Removes a server from the Raft configuration.
    pub(crate) async fn remove_server(
        &self,
        caller: &Caller,
        server: NodeId,
    ) -> Result<(), StoreError> {
        self.ask_leader(caller, Request::Remove(server), REQUEST_TIMEOUT).await.map(drop)
    }

    /// Removes this server from the Raft configuration, so that it no longer counts for the quorum.
    /// Gives up after a few seconds if the change does not commit.
    pub(crate) async fn leave(&self) {
        self.local.retire().await;
        let own = self.view.load().local_id;
        let end = Instant::now() + LEAVE_TIMEOUT;
        let is_needed = || self.view.load().is_needed();
        // A non-voting server (learner) may be in the middle of its promotion to voter, so it also
        // keeps requesting its removal, until it no longer has a Raft log.
        let is_learner = !is_needed();
        while self.local.is_running() && Instant::now() < end {
            let leader = self.view.load().lead().map(|(node, _)| node).filter(|l| *l != own);
            let is_listed = is_learner && leader.is_some() && self.log_end(own).await.is_some();
            if !is_needed() && !is_listed {
                return;
            }
            self.local.submit(Request::Leave).await;
            if let Some(leader) = leader {
                self.attempt(leader, Request::Remove(own).into(), LEAVE_TIMEOUT, true).await;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Finds the live server with the most recent Raft log. Returns `None` if no server that
    /// answers is ahead of the local server.
    pub(crate) async fn newer_server(&self) -> Option<NodeId> {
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
    pub(crate) async fn log_end(&self, server: NodeId) -> Option<(Position, Duration)> {
        let start = Instant::now();
        match self.attempt(server, Request::LogEnd.into(), LOG_END_TIMEOUT, false).await {
            Delivery::Answered(Response::LogEnd(end)) => Some((end, start.elapsed())),
            _ => None,
        }
    }
}
