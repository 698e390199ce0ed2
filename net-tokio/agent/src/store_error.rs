//! Why a request to the servers has failed.

/// Why a request to the store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// There is no leader, and the text says why.
    #[error("No cluster leader: {0}")]
    NoLeader(String),
    /// The outcome of a write is unknown: it may or may not have been committed.
    #[error(
        "the leader did not confirm this write: it may have been carried out or not; read the key \
         before you repeat it"
    )]
    Unknown,
    /// The caller lacks an ACL permission, which the text names.
    #[error("{0}")]
    Denied(String),
    /// The servers are overloaded, or the request exceeds a rate limit. It had no effect.
    #[error(
        "too many writes are waiting for the servers' disks or network, or rate limit exceeded \
         (limits.request_limits); try again"
    )]
    Busy,
    /// The leader cannot write to its disk. Holds the leader's name and the reason.
    #[error("the leader {0} cannot write to its disk: {1}")]
    Disk(String, String),
    /// The requested datacenter is unknown.
    #[error("No path to datacenter")]
    NoDatacenter,
    /// The named datacenter is known, but none of its servers answers.
    #[error("the datacenter {0} cannot be reached; see 'members -wan' and the log of a server")]
    CutOff(String),
    /// No local server answers, so the request cannot be forwarded to the named datacenter.
    #[error("no server of this datacenter answers, and only they can ask {0}")]
    NoServer(String),
    /// Some servers are too old to understand the request. Holds their names.
    #[error("these servers are too old for this request: {0}; upgrade them, and try again")]
    Upgrade(String),
}
