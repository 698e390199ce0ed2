//! The client of the store, without IO. The code that drives it, in the agent or in the simulator,
//! tells it the time and the current Raft leader, and sends its requests.
//!
//! A module uses only those below it in this list:
//!
//! - `reads` builds queries, including those that keep an agent's ACL replica up to date.
//! - `retry` decides when a request is sent again, and when it fails.
//! - `write_ids` numbers the writes, so that servers apply each one once.

mod reads;
mod retry;
mod write_ids;

pub use reads::{ACL_POLL_INTERVAL, ReadOptions, next_acl_query};
pub use retry::{
    ClusterStatus, Delivery, KnownLeader, LEADER_POLL_INTERVAL, LEADER_TIMEOUT, LeaderRequest,
    REQUEST_TIMEOUT, RetryError, Transmit,
};
pub use write_ids::WriteIds;
