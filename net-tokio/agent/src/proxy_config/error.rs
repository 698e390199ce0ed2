//! Why a proxy gets no configuration.

use std::net::Ipv4Addr;

use quorate_proxy::plan::Problem;
use store::{access::Denied, prepared::NotPrepared};

use crate::{
    acl::AccessError,
    services::{DefinitionError, LocalError},
    store_error::StoreError,
};

/// Why a proxy gets no configuration. Do not reword the messages, because proxies of all versions
/// match on the text of some.
#[derive(Debug, thiserror::Error)]
pub enum ProxyConfigError {
    /// The proxy's token cannot be resolved.
    #[error(transparent)]
    Token(#[from] AccessError),
    /// The leader knows the proxy's token, but it has not reached this agent yet.
    #[error("the agent has not received the token yet")]
    TokenNotReplicated,
    /// The leader could not be asked whether the proxy's token exists.
    #[error("only the leader can check this token: {0}")]
    TokenUnchecked(StoreError),
    /// The proxy's token lacks a permission.
    #[error(transparent)]
    Denied(#[from] Denied),
    /// The servers have not answered.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A prepared query cannot be used.
    #[error(transparent)]
    Query(#[from] NotPrepared),
    /// The servers have not created a CA for the service mesh yet.
    #[error("the servers have no authority for services yet")]
    NoCa,
    /// The proxy's own service gets no certificate, for the given reason.
    #[error("{0}")]
    Certificate(String),
    /// The sidecar with this ID is not registered.
    #[error("{phrase}{0:?} here", phrase = Problem::UNKNOWN_ID)]
    Unregistered(String),
    /// The service with this ID was requested as a sidecar, but is not a proxy.
    #[error("the service {0:?}{phrase}", phrase = Problem::NO_PROXY)]
    NotProxy(String),
    /// This virtual IP is not assigned.
    #[error("no service has the virtual address {0}")]
    UnknownAddress(Ipv4Addr),
    /// The agent has not received the whole catalog yet, so instances could be missing.
    #[error("the agent does not know the services of its cluster yet")]
    CatalogIncomplete,
    /// The service definition that registers this host's mesh proxy in the catalog is invalid.
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    /// This host's mesh proxy cannot be registered as a service in the catalog.
    #[error(transparent)]
    Register(#[from] LocalError),
    /// The named datacenter has answered with an error.
    #[error("{0} answers: {1}")]
    RemoteRefused(String, String),
    /// The named datacenter has sent something other than an HTTP response.
    #[error("{0} has answered something else")]
    RemoteUnexpected(String),
    /// The answer of another datacenter cannot be parsed.
    #[error(transparent)]
    RemoteJson(#[from] serde_json::Error),
}

impl ProxyConfigError {
    /// Whether this or another datacenter has said that there is no such prepared query.
    pub(super) fn is_missing_query(&self) -> bool {
        match self {
            Self::Query(why) => matches!(why, NotPrepared::Unknown | NotPrepared::Template(_)),
            Self::RemoteRefused(_, why) => why.trim() == NotPrepared::Unknown.to_string(),
            _ => false,
        }
    }
}
