//! The errors of a live migration.

use hyper::StatusCode;

use crate::{acl::AccessError, external::WriteError, store_error::StoreError};

/// Why a step of a live migration has failed.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// Consul has answered with an error.
    #[error("Consul answers /v1/{path} with {status}: {why}")]
    Refused { path: String, status: StatusCode, why: String },
    /// The migration's stored state has changed during a step of the leader.
    #[error("the leader has changed, or an operator has interrupted it")]
    Interrupted,
    /// A request to quorate's leader has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A write to quorate's catalog has failed.
    #[error(transparent)]
    Catalog(#[from] WriteError),
    /// The caller's token cannot be resolved.
    #[error(transparent)]
    Token(#[from] AccessError),
    /// Any other failure, with its explanation for the operator.
    #[error("{0}")]
    Failed(String),
}

pub(super) fn failed(why: impl ToString) -> MigrationError {
    MigrationError::Failed(why.to_string())
}
