//! Why an operation of a transaction fails.

use crate::handlers::kv::InvalidTtl;

/// An operation that is well-formed JSON, but cannot run.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidOp {
    #[error("Must provide key")]
    MissingKey,
    #[error("Must provide node")]
    MissingNode,
    #[error("Must provide the ID of the {kind}")]
    MissingId { kind: String },
    #[error("{verb:?} has no TTL; add an operation \"expire\" after it")]
    UnexpectedTtl { verb: String },
    #[error("invalid TTL: {0}")]
    Ttl(InvalidTtl),
    #[error("unknown KV verb {verb:?}")]
    UnknownVerb { verb: String },
}
