//! Lets a restarted node of a large enforcing cluster get the member list once, from a server.
//!
//! A server vouches for its list, whereas a client's takes two verifications for each member. So
//! the node contacts one saved server first. Other contacts and joins wait, and then exchange only
//! differences.
//!
//! The wait is counted in polls, because the node's timers do not run while the agent loads its
//! saved catalog, and that time must not count against the server.

use core::{net::SocketAddr, time::Duration};

use super::{connection::Owner, context::Context};

/// Time between two checks of whether the head start is over.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of polls within which the server must begin to answer.
const ANSWER_POLLS: u32 = 5;
/// Number of polls after which even a server that keeps sending loses its head start.
const MAX_POLLS: u32 = 300;

#[derive(Debug)]
pub(crate) struct HeadStart {
    pub(super) server: SocketAddr,
    polls: u32,
}

impl HeadStart {
    pub(super) const fn new(server: SocketAddr) -> Self {
        Self { server, polls: 0 }
    }
}

impl Context {
    /// Counts a poll, and returns whether the server still has its head start.
    pub(super) fn poll_head_start(&mut self) -> bool {
        let Some(start) = &mut self.head_start else { return false };
        let mut exchanges = self.streams.values().filter(|s| s.owner == Owner::Exchange);
        let has_answered = exchanges.any(|s| s.remote == start.server && s.head_received);
        let limit = if has_answered { MAX_POLLS } else { ANSWER_POLLS };
        start.polls += 1;
        if start.polls >= limit {
            self.head_start = None;
        }
        self.head_start.is_some()
    }
}
