//! Errors of HTTP requests, with their status codes.

use hyper::StatusCode;
use quorate_agent::{
    catalog::events::FilterError as EventFilterError,
    external::WriteError,
    handle::AgentHandle,
    migration::MigrationError,
    pool::{near::Unknown, node::RequestError},
    servers::{StoreError, access::AccessError},
    services::{DefinitionError, LocalError},
};
use quorate_core::CommandError::{self, EventsBusy};
use store::{
    access::Denied,
    prepared::NotPrepared,
    text::{duration::DurationError, filter::FilterError},
};

/// Why a time in a query parameter, such as `at` or `since`, cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MomentError {
    /// The time cannot be parsed.
    #[error(
        "Invalid time '{text}' in '{name}'; write it like 2026-12-24T18:00:00Z, as seconds since \
         1970, or like 1h for an hour ago"
    )]
    Invalid {
        /// The name of the parameter.
        name: String,
        /// The value of the parameter.
        text: String,
    },
    /// The request asks for a past state with `?at=`, which this endpoint does not support.
    #[error("this path knows only what is now; leave out 'at', or use /v1/health/service/NAME")]
    OnlyNow,
    /// The time is in the future.
    #[error("'{0}' is in the future")]
    Future(String),
    /// The time is older than the agent's history. The value says when the history begins.
    #[error("this agent knows nothing of that time; its history begins at {0}")]
    Forgotten(String),
}

/// Why an HTTP request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// An invalid `%xx`, or text that is not UTF-8.
    #[error("the parameter '{0}' has an invalid % escape or is not UTF-8")]
    Encoding(String),
    /// Too many parameters in the query string.
    #[error("too many parameters in the query string; the limit is {0}")]
    TooManyParameters(usize),
    /// `index` is not a number.
    #[error("Invalid index '{0}'; use a number of 0 or more")]
    Index(String),
    /// `wait` is not a duration.
    #[error("Invalid wait time '{text}': {cause}; write it like 10s or 1m30s")]
    Wait {
        /// The value of the parameter.
        text: String,
        /// Why the duration is invalid.
        cause: DurationError,
    },
    /// A query parameter has an invalid time, or one outside the agent's history.
    #[error(transparent)]
    Moment(#[from] MomentError),
    /// An event filter is invalid.
    #[error("{0}")]
    EventFilter(#[from] EventFilterError),
    /// This agent's gossip node refused to fire a user event.
    #[error("{0}")]
    Event(CommandError),
    /// Two parameters that exclude each other.
    #[error("'{0}' and '{1}' cannot be combined; use one of them")]
    Exclusive(&'static str, &'static str),
    /// Too many open connections.
    #[error(
        "too many connections are open, from this address or in total; reuse connections, or raise \
         limits.http_max_conns_per_client"
    )]
    Connections,
    /// The open requests hold too much memory. The value is the limit in MiB.
    #[error(
        "too many large heads, bodies and filters in open requests; the limit is {0} MiB for all \
         of them, so try again later"
    )]
    RequestMemory(usize),
    /// `filter` is invalid.
    #[error("invalid filter: {0}")]
    Filter(#[from] FilterError),
    /// The request names a namespace, partition, peer or sameness group, which quorate lacks.
    #[error(
        "there are no {what} here, and all clients share the same keys and services; leave out \
         '{name}', which is '{value}'{}",
        if *what == "peers" { "" } else { " (it asks for a Consul Enterprise feature)" }
    )]
    Place {
        /// The unsupported feature in the plural, such as `peers`.
        what: &'static str,
        /// The parameter or header.
        name: String,
        /// The value of the parameter or header.
        value: String,
    },
    /// A client agent was asked to join the WAN pool. API clients match on this text of Consul.
    #[error("Must be a server to join WAN cluster")]
    Wan,
    /// An unknown network segment.
    #[error("there is no network segment '{0}'; leave 'segment' out")]
    Segment(String),
    /// An unknown log level.
    #[error("Bad request: Unknown log level: {0}; use trace, debug, info, warn or err")]
    LogLevel(String),
    /// An unknown metrics format.
    #[error("unknown metrics format '{0}'; use 'prometheus', or leave 'format' out for JSON")]
    Format(String),
    /// The agent was told to join a cluster, but has not heard from one. The text says why, or what
    /// to do.
    #[error(
        "this agent has not reached its cluster yet, so it does not know all nodes and services; \
         {0}"
    )]
    NoCluster(String),
    /// An unknown datacenter.
    #[error("No path to datacenter")]
    Datacenter,
    /// `passing` is neither true nor false.
    #[error("Invalid value for ?passing: '{0}'; use true or false")]
    Passing(String),
    /// The last part of the path is empty.
    #[error("Missing {0} at the end of the path")]
    MissingParameter(String),
    /// An unknown health state.
    #[error("'{given}' is not a health state; use one of {known}")]
    HealthState {
        /// The requested state.
        given: String,
        /// All valid states.
        known: String,
    },
    /// A path that exists in Consul, but not in quorate.
    #[error("'{0}' exists in Consul, but not in this version of quorate")]
    NotSupported(String),
    /// This agent has no certificate from the cluster.
    #[error(
        "no certificates from the cluster; set auto_encrypt on all agents, or try again in a moment"
    )]
    NoAuthority,
    /// Plain HTTP on the port for HTTPS. Go's servers have the same text.
    #[error("Client sent an HTTP request to an HTTPS server.")]
    NeedsTls,
    /// `http_config`, or the protection against cross-site requests, forbids the request.
    #[error("{0}")]
    Closed(&'static str),
    /// The caller does not have the right that the request needs.
    #[error(transparent)]
    Denied(#[from] Denied),
    /// The request's token cannot be resolved.
    #[error(transparent)]
    Unidentified(#[from] AccessError),
    /// The path of `agent/token/NAME` names an unknown kind of agent token.
    #[error("Token '{0}' is unknown; use default, dns, agent, recovery or replication")]
    NoToken(String),
    /// An ACL endpoint was called while ACLs are off. Clients match on Consul's text and status.
    #[error("ACL support disabled")]
    Access,
    /// The path does not support this method.
    #[error("method {0} not allowed")]
    Method(String),
    /// The request body exceeds the limit.
    #[error("the request body is too large; the limit is {0} bytes (limits.kv_max_value_size)")]
    BodyTooLarge(usize),
    /// Nothing more of the request body has arrived for some time.
    #[error("the request body did not arrive in time")]
    BodyTimeout,
    /// The request body is incomplete or invalid.
    #[error("the request body is incomplete or invalid")]
    BodyBroken,
    /// Two snapshots are restored at the same time, or one cannot be read.
    #[error("invalid snapshot: another restore has begun, or its content cannot be read")]
    Restoring,
    /// A join failed. The text contains the error of each address.
    #[error("{0}")]
    Join(String),
    /// The configuration cannot be reloaded. The previous one stays in effect.
    #[error("{0}")]
    Reload(String),
    /// The request body or a parameter has a mistake.
    #[error("{0}")]
    Body(String),
    /// An invalid definition of a service or check.
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    /// No service of this agent has this ID.
    #[error("unknown service ID: {0}")]
    UnknownServiceId(String),
    /// A change of services or checks failed.
    #[error(transparent)]
    Local(#[from] LocalError),
    /// A catalog registration would change a node, service or check that an agent owns.
    #[error("{what} belongs to the agent of '{node}', so change it there: {how}")]
    Owned {
        /// The node, service or check, with its ID.
        what: String,
        /// The name of the node.
        node: String,
        /// How to make the change at that agent.
        how: String,
    },
    /// A check in a registration refers to a service that its node does not have.
    #[error("Missing service registration: there is no service with the ID '{0}' on '{1}'")]
    NoSuchService(String, String),
    /// `force-leave` names an external node, which has no agent and so is not a gossip member.
    #[error("'{0}' has no agent; remove it with PUT /v1/catalog/deregister {{\"Node\": \"{0}\"}}")]
    NoAgent(String),
    /// A member that is alive cannot be removed from the catalog.
    #[error("'{0}' is alive; to remove it, run 'leave' there")]
    IsAlive(String),
    /// The request body contains no valid gossip key.
    #[error("{0}")]
    Key(String),
    /// A keyring operation failed on some members, or its result is unknown.
    #[error("{0}")]
    Keyring(String),
    /// The tokens of a removed host were not deleted.
    #[error("the host's tokens still work, so repeat this command: {0}")]
    TokensKept(String),
    /// This agent's gossip node refused a command.
    #[error("agent: {0}")]
    Command(CommandError),
    /// The requested node name is invalid, so no member can have it.
    #[error("agent: No node found with name '{0}'")]
    UnknownName(String),
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    Stopped,
    /// This agent's gossip node did not answer in time.
    #[error("the agent is busy and did not answer in time; try again")]
    Busy,
    /// There is no prepared query that can answer.
    #[error(transparent)]
    NotPrepared(#[from] NotPrepared),
    /// A parameter is missing or wrong. The text says which one.
    #[error("{0}")]
    Parameter(String),
    /// A step of a live migration from Consul has failed.
    #[error("{0}")]
    Migration(String),
    /// A request to the servers' Raft store has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A request tries to lock a key with a session that does not exist.
    #[error("invalid session \"{0}\"")]
    NoSession(String),
    /// The definition of a session is invalid. Clients expect Consul's text and status 500.
    #[error("{0}")]
    Session(String),
    /// There is no session with this ID, or it is about to end.
    #[error("Session id '{0}' not found")]
    UnknownSession(String),
    /// No Raft peer has the requested ID or address.
    #[error("{0}")]
    NoPeer(String),
    /// A transaction with too many operations.
    #[error("{0}")]
    TransactionTooLarge(String),
    /// The reply cannot be encoded.
    #[error("internal error: {0}")]
    Internal(String),
}

/// The status for temporary overload, which tells the client to try again later.
const BUSY: StatusCode = StatusCode::TOO_MANY_REQUESTS;

impl ApiError {
    pub(super) fn internal(why: impl ToString) -> Self {
        Self::Internal(why.to_string())
    }

    /// The error for an agent that has not reached its cluster yet, with the reason if known.
    pub(super) fn no_cluster(handle: &AgentHandle) -> Self {
        let advice = || "see the log for the reason, or ask another agent".into();
        Self::NoCluster(handle.store().trouble().unwrap_or_else(advice))
    }

    /// The error of an agent that may be cut off, and so cannot confirm that its answer is current.
    /// It is reported as a missing leader, which Consul's clients already handle.
    pub(super) fn in_doubt(why: &str) -> Self {
        Self::Store(StoreError::NoLeader(format!("this agent may be cut off, and {why}")))
    }

    /// The status code of the reply.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Method(_) => StatusCode::METHOD_NOT_ALLOWED,
            Self::NotSupported(_) | Self::NoAuthority => StatusCode::NOT_IMPLEMENTED,
            Self::Access => StatusCode::UNAUTHORIZED,
            Self::Closed(_)
            | Self::Denied(_)
            | Self::Unidentified(AccessError::Unknown)
            | Self::Store(StoreError::Denied(_)) => StatusCode::FORBIDDEN,
            Self::TransactionTooLarge(_)
            | Self::BodyTooLarge(_)
            | Self::Event(CommandError::EventTooLarge(_)) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NeedsTls | Self::Event(CommandError::EventName(_)) => StatusCode::BAD_REQUEST,
            Self::Connections | Self::RequestMemory(_) | Self::Event(EventsBusy(_)) => BUSY,
            Self::Store(StoreError::Busy) => BUSY,
            Self::UnknownSession(_)
            | Self::NotPrepared(NotPrepared::Unknown)
            | Self::NoToken(_)
            | Self::UnknownServiceId(_)
            | Self::Local(
                LocalError::UnknownService(_)
                | LocalError::Nothing(_)
                | LocalError::CheckOfNothing(..),
            ) => StatusCode::NOT_FOUND,
            Self::BodyTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::Local(e) if is_invalid(e) => StatusCode::BAD_REQUEST,
            Self::BodyBroken | Self::Restoring => StatusCode::BAD_REQUEST,
            Self::NoCluster(_)
            | Self::Unidentified(AccessError::NoCopy(_))
            | Self::NotPrepared(NotPrepared::NoCopy)
            | Self::Store(_)
            | Self::Migration(_)
            | Self::NoSession(_)
            | Self::Session(_)
            | Self::NoPeer(_)
            | Self::Datacenter
            | Self::Wan
            | Self::Join(_)
            | Self::Keyring(_)
            | Self::TokensKept(_)
            | Self::Command(_)
            | Self::Event(_)
            | Self::Reload(_)
            | Self::UnknownName(_)
            | Self::Stopped
            | Self::Busy
            | Self::Local(_)
            | Self::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Encoding(_)
            | Self::Key(_)
            | Self::Body(_)
            | Self::Owned { .. }
            | Self::IsAlive(_)
            | Self::NoSuchService(..)
            | Self::NoAgent(_)
            | Self::Definition(_)
            | Self::TooManyParameters(_)
            | Self::Index(_)
            | Self::Wait { .. }
            | Self::Moment(_)
            | Self::EventFilter(_)
            | Self::Exclusive(..)
            | Self::Filter(_)
            | Self::Place { .. }
            | Self::Segment(_)
            | Self::Format(_)
            | Self::LogLevel(_)
            | Self::MissingParameter(_)
            | Self::Passing(_)
            | Self::Parameter(_)
            | Self::NotPrepared(_)
            | Self::HealthState { .. } => StatusCode::BAD_REQUEST,
        }
    }
}

/// Whether the client's service or check definition has caused the error, rather than the agent.
const fn is_invalid(e: &LocalError) -> bool {
    use LocalError::{ApiScripts, Scripts, TooLong, Unsupported};
    matches!(e, ApiScripts | Scripts(_) | TooLong(..) | Unsupported(..))
}

impl From<Unknown> for ApiError {
    fn from(e: Unknown) -> Self {
        match e {
            Unknown::Stopped => Self::Stopped,
            Unknown::Busy => Self::Busy,
        }
    }
}

impl From<WriteError> for ApiError {
    fn from(e: WriteError) -> Self {
        match e {
            WriteError::Node(e) => e.into(),
            WriteError::Store(e) => e.into(),
            WriteError::Refused(_) | WriteError::Contended => Self::internal(e),
        }
    }
}

impl From<MigrationError> for ApiError {
    fn from(e: MigrationError) -> Self {
        match e {
            MigrationError::Store(e) => e.into(),
            MigrationError::Catalog(e) => e.into(),
            MigrationError::Token(e) => e.into(),
            other => Self::Migration(other.to_string()),
        }
    }
}

impl From<RequestError> for ApiError {
    fn from(e: RequestError) -> Self {
        match e {
            RequestError::Command(e) => Self::Command(e),
            RequestError::Join(e) => Self::Join(e.to_string()),
            RequestError::OutcomeLost => Self::Keyring(e.to_string()),
            RequestError::Stopped => Self::Stopped,
        }
    }
}
