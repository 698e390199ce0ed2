//! Queries and their timeouts.

use std::time::Duration;

use super::retry::REQUEST_TIMEOUT;
use crate::{access::AclReplica, server::Request, state::Query};

/// Pause between two queries for changed ACLs, so that changes arrive in batches.
pub const ACL_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time that a blocking query for ACLs waits for a change.
const ACL_WAIT_TIME: Duration = Duration::from_secs(30);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The consistency mode of a read, and whether it is a blocking query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOptions {
    /// Any server may answer. It may miss the latest writes.
    pub is_stale: bool,
    /// For a blocking query: the index that the client knows, and the longest time to wait for a
    /// change.
    pub blocking: Option<(u64, Duration)>,
}

impl ReadOptions {
    /// The request for a query, and its timeout.
    pub fn request(self, query: Query) -> (Request, Duration) {
        let (after, time) = match self.blocking {
            Some((index, time)) => (Some(index), time),
            None if query == Query::Snapshot => (None, SNAPSHOT_TIMEOUT),
            None => (None, REQUEST_TIMEOUT),
        };
        (Request::Query { query, is_stale: self.is_stale, after, time, ack: None }, time)
    }

    /// The options for fetching the current value after a blocking query has timed out. That takes
    /// a second read, because servers send nothing at a timeout.
    pub const fn after_timeout(self) -> Self {
        Self { blocking: None, ..self }
    }
}

/// The query whose answer updates an agent's replica of the ACLs. `is_confirmed` says whether the
/// leader has answered such a query since the agent started.
pub fn next_acl_query(replica: &AclReplica, is_confirmed: bool) -> (Query, ReadOptions) {
    // The first query after a start must not block, because its answer confirms that the replica
    // saved by an earlier run is current.
    let blocking = is_confirmed.then_some((replica.index, ACL_WAIT_TIME));
    // Never read stale, because a follower could have missed the deletion of a token.
    (Query::Access(replica.index), ReadOptions { is_stale: false, blocking })
}
