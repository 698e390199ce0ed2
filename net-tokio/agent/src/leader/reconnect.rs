//! Spreads the connections to a new leader over time.
//!
//! Every agent keeps a blocking query for its replica of the ACLs at the leader. If all of them
//! connected at once, the requests of clients would wait behind thousands of TLS handshakes. So
//! that query waits for a random time, unless another request opens the connection first.
//!
//! A client with a standby connection (see `server_links`) needs no handshake, and does not wait.

use quorate_core::NodeId;
use store::{server::Request, state::Query};
use tokio::time::{Duration, Instant, sleep_until};

use super::LeaderClient;
use crate::server_links::jitter;

/// Time between checks of whether the leader has changed, or the connection has opened.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a request is the blocking query that replicates ACLs. An agent's first ACL query does
/// not block, so it is never delayed.
pub(super) const fn can_wait(request: &Request) -> bool {
    matches!(request, Request::Query { query: Query::Access(_), after: Some(_), .. })
}

impl LeaderClient {
    /// Sleeps for a random time if this client agent needs a new connection to the leader, so that
    /// agents do not all connect together after an election. Only for requests that [`can_wait`].
    pub(super) async fn await_turn(&self) {
        let mut turn: Option<(NodeId, Instant)> = None;
        while let Some(leader) = self.unconnected_leader() {
            let now = Instant::now();
            turn.take_if(|(former, _)| *former != leader);
            let (_, end) = *turn
                .get_or_insert_with(|| (leader, now + jitter(self.servers.links.handshake_time())));
            if end <= now {
                return;
            }
            sleep_until(end.min(now + POLL_INTERVAL)).await;
        }
    }

    /// The leader, if this agent is a client that needs a new connection to reach it.
    fn unconnected_leader(&self) -> Option<NodeId> {
        let leader = self.known_leader()?.id;
        if self.local.exists() {
            return None;
        }
        let next_hop = self.servers.via(leader).unwrap_or(leader);
        if self.servers.links.is_open(next_hop) { None } else { Some(leader) }
    }
}
