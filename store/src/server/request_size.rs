//! Limits the size of a request. An honest agent has applied stricter limits in its HTTP API, but
//! a server cannot rely on that.

use super::Request;
use crate::{
    limits::{MAX_BODY_BYTES, MAX_NAME_BYTES, PUBLIC_BODY_BYTES},
    manage::{Manage, ops::WriteExternal},
    state::{Command, Op, Query, Verb},
};

/// Maximum number of operations or sessions in a request. An undo sends about half as many.
const MAX_ITEMS: usize = 2048;
/// Maximum number of reads in a transaction. Checking each one takes a pass over all operations.
const MAX_READS: usize = 256;
/// Maximum size of a management request without its body. A parameter can hold an ACME request.
const MAX_HEAD_BYTES: usize = 1 << 20;
/// Maximum number of the characters that begin a JSON value, because a parsed value takes far more
/// memory than its text. No body of the default size has more.
const MAX_JSON_SEPARATORS: usize = 512 << 10;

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
            at_most(MAX_ITEMS, lists.map(Vec::len).iter().sum(), "checks")?;
            // The leader looks these names up in each review of the sessions. A check's ID can be
            // derived from that of its service, and so be a little longer than a name.
            let names = lists.into_iter().flatten().chain([&session.node]);
            let longest = names.map(String::len).max().unwrap_or(0);
            at_most(2 * MAX_NAME_BYTES, longest, "bytes in the name of a node or check")
        }
        Request::Manage(request) => check_management(request),
        _ => Ok(()),
    }
}

fn check_management(request: &Manage) -> Result<(), TooMany> {
    let Manage { method, path, item, query, body, .. } = request;
    at_most(MAX_ITEMS, query.len(), "parameters")?;
    let parameters: usize = query.iter().map(|(name, value)| name.len() + value.len()).sum();
    let head = method.len() + path.len() + item.len() + parameters;
    at_most(MAX_HEAD_BYTES, head, "bytes in its path and parameters")?;
    // This body is not JSON, and also has the stored records on which the change is based.
    if WriteExternal::ROUTE.is_for(request) {
        return Ok(());
    }
    let limit = if request.is_public() { PUBLIC_BODY_BYTES } else { MAX_BODY_BYTES };
    at_most(limit, body.len(), "bytes in its body")?;
    let separators = body.iter().filter(|byte| matches!(byte, b'[' | b'{' | b',' | b':'));
    at_most(MAX_JSON_SEPARATORS, separators.count(), "commas, colons and opening brackets")
}

impl Request {
    /// Why a server refuses this request of a client agent as too large, if it does.
    #[doc(hidden)]
    pub fn excess(&self) -> Option<String> {
        check(self).err().map(|e| e.to_string())
    }
}
