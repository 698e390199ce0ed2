//! Limits the lists in a request. An honest agent has applied stricter limits in its HTTP API, but
//! a server cannot rely on that.

use super::Request;
use crate::state::{Command, Op, Query, Verb};

/// Maximum number of operations or sessions in a request. An undo sends about half as many.
const MAX_ITEMS: usize = 2048;
/// Maximum number of reads in a transaction. Checking each one takes a pass over all operations.
const MAX_READS: usize = 256;

/// Why a server does not look at a request.
#[derive(Debug, thiserror::Error)]
#[error("the request has {count} {what}; the limit is {limit}")]
pub(super) struct TooMany {
    what: &'static str,
    count: usize,
    limit: usize,
}

const fn at_most(limit: usize, count: usize, what: &'static str) -> Result<(), TooMany> {
    if count > limit { Err(TooMany { what, count, limit }) } else { Ok(()) }
}

/// Checks the request of a client agent.
pub(super) fn check(request: &Request) -> Result<(), TooMany> {
    match request {
        Request::Write(Command::Keys(ops)) | Request::Query { query: Query::Ops(ops), .. } => {
            at_most(MAX_ITEMS, ops.len(), "operations")?;
            let is_read = |op: &&Op| matches!(op.verb, Verb::Get | Verb::GetTree);
            at_most(MAX_READS, ops.iter().filter(is_read).count(), "reads")
        }
        Request::Write(Command::End { sessions, .. }) => {
            at_most(MAX_ITEMS, sessions.len(), "sessions")
        }
        Request::Write(Command::CreateSession(session)) => {
            let lists = [&session.checks, &session.node_checks, &session.service_checks];
            at_most(MAX_ITEMS, lists.map(Vec::len).iter().sum(), "checks")
        }
        _ => Ok(()),
    }
}
