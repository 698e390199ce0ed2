//! What agents ask the store, and its answers.

use std::time::Duration;

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    access::Caller,
    manage::{
        Manage, Managed, Question,
        ops::{ListExternal, RestoreAgentCas},
    },
    replica::{Ack, Position},
    state::{Answer, Attempt, Command, Op, Outcome, Query, SessionId},
    versions::{NAMES, OWN, RELEASED},
};

/// A request to a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Writes a command to the log.
    Write(Command),
    /// Renews a session.
    Renew(SessionId),
    /// Reads from the state, optionally as a blocking query.
    Query {
        /// What to read.
        query: Query,
        /// Whether any server may answer.
        is_stale: bool,
        /// Wait until the answer has changed after this index.
        after: Option<u64>,
        /// The client waits no longer than this.
        time: Duration,
        /// If a follower forwards the query, its Raft ID and term. The leader counts them towards
        /// the quorum that confirms its leadership for the read.
        ack: Option<Ack>,
    },
    /// Removes a server from the Raft configuration.
    Remove(NodeId),
    /// Tells this server that it is leaving the cluster. If it leads, it transfers leadership.
    Leave,
    /// Makes this server continue as the only voter, after a loss of quorum.
    Recover,
    /// Asks for the term and index of the last log entry on this server's disk.
    LogEnd,
    /// Never constructed. Reserves the wire tag of an agent's request for a certificate.
    Sign(Elsewhere),
    /// A request of the HTTP API that only the leader can answer.
    Manage(Box<Manage>),
    /// Never constructed. Reserves the wire tag of a request to another datacenter.
    Pass(Elsewhere),
    /// Never constructed. Reserves the wire tag of a request for the cluster's history.
    History(Elsewhere),
    /// Tells this server that it is about to shut down. If it leads, it transfers leadership. The
    /// answer is `Busy` until the transfer is over and only reads are pending, and then `Done`.
    Retire,
}

/// A request with its caller's token and, for a write, its retry information.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// What the client wants.
    pub request: Request,
    /// The token with which the client has sent the request.
    pub caller: Caller,
    /// Identifies this attempt at a write, so that a retry is applied once. `None` for reads.
    /// Version 0.3.0 ignores the field.
    pub attempt: Option<Attempt>,
}

impl From<Request> for Call {
    fn from(request: Request) -> Self {
        Self { request, caller: Caller::default(), attempt: None }
    }
}

/// The payload of placeholder variants. These reserve the wire tags of RPCs that the store does not
/// handle, which `net-tokio/agent/src/rpc/message.rs` defines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Elsewhere {}

/// A server's answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The write was carried out.
    Written(u64, Outcome),
    /// The result of a query, preceded by the index at which the queried data last changed.
    Answer(u64, Answer),
    /// The last entry of the server's log.
    LogEnd(Position),
    /// The request was carried out.
    Done,
    /// The session was not renewed, because it does not exist or is about to end.
    SessionEnds,
    /// The server does not lead. The request had no effect.
    NotLeader,
    /// Too many writes wait, or a rate limit is exceeded. The request had no effect. For
    /// `Request::Retire`: the server is not ready to stop yet.
    Busy,
    /// The request may have had an effect or not.
    Unknown,
    /// The server cannot use its Raft file, because of this error. The request had no effect.
    Disk(String),
    /// These servers do not know this kind of request and have to be upgraded. It had no effect.
    /// Only clients that use such a request get this answer.
    Upgrade(Vec<NodeId>),
    /// Never constructed. Reserves the wire tag of the answer with a signed certificate.
    Signed(Elsewhere),
    /// The log index and the HTTP response for a [`Request::Manage`].
    Managed(u64, Managed),
    /// The client lacks an ACL permission. The request had no effect.
    Denied(String),
    /// Never constructed. Reserves the wire tag of the answer from another datacenter.
    Passed(Elsewhere),
    /// Never constructed. Reserves the wire tag of the error that a datacenter is unreachable.
    NoPath(Elsewhere),
    /// Never constructed. Reserves the wire tag of the answer with the cluster's history.
    History(Elsewhere),
    /// A [`Response::Answer`] from which the ACLs have removed some results. Agents of version
    /// 0.3.0 get the plain answer, and do not learn that it was filtered.
    #[serde(skip)]
    Filtered(Box<Self>),
    /// The agent that runs this server has to verify a login or sign a certificate, and then submit
    /// the request again with the result. Clients never see this.
    #[serde(skip)]
    Ask(Box<Question>),
    /// The agent that runs this server has to forward the request to the primary datacenter, which
    /// is named here. Clients never see this.
    #[serde(skip)]
    AskPrimary(String),
}

impl Request {
    /// The first protocol version that supports this request.
    pub fn since(&self) -> u8 {
        match self {
            Self::Write(command) => command.since(),
            Self::Query { query, .. } => query.since(),
            Self::Manage(_) => OWN,
            Self::Retire => NAMES,
            _ => RELEASED,
        }
    }

    /// Whether this request is accepted only from the server's own agent, and not over the network.
    pub const fn stays_here(&self) -> bool {
        matches!(
            self,
            Self::Recover
                | Self::Leave
                | Self::Retire
                | Self::Write(Command::Own(_) | Command::Expire(_))
                | Self::Query { query: Query::Own(_), .. }
        )
    }

    /// Whether the leader's agent must check this request before the store gets it from a client.
    #[doc(hidden)]
    pub fn needs_vetting(&self) -> bool {
        match self {
            Self::Write(Command::Keys(ops)) => ops.iter().any(Op::is_external_change),
            Self::Manage(request) => request.needs_vetting(),
            _ => false,
        }
    }

    /// Whether a restore depends on this request. A restore is one request of the client, which has
    /// to upload the whole snapshot again if one step fails.
    pub(crate) fn is_step_of_restore(&self) -> bool {
        match self {
            Self::Write(command) => matches!(command, Command::Restore { .. }),
            Self::Manage(request) => {
                ListExternal::ROUTE.is_for(request) || RestoreAgentCas::ROUTE.is_for(request)
            }
            _ => false,
        }
    }

    /// Whether this request needs a quorum.
    pub(super) const fn needs_others(&self) -> bool {
        !matches!(
            self,
            Self::Query { is_stale: true, .. }
                | Self::Leave
                | Self::Recover
                | Self::Retire
                | Self::LogEnd
        )
    }
}
