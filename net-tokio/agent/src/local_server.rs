//! The Raft server in this process, as the rest of the agent sees it.

pub(crate) mod stats;
