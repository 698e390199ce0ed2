//! Reads of keys with a leading or doubled slash.
//!
//! Consul redirects `/v1/kv//a` to `/v1/kv/a`, and clients that name their keys like files rely on
//! that. In quorate, `/a` can be a key of its own, so a read gets `a` only if `/a` is missing.

use quorate_agent::{
    handle::AgentHandle,
    servers::{Read, ReadOptions, StoreError},
};
use store::state::{Answer, Key, Query};

use super::{read_within_max_stale, reading};
use crate::{
    call::Call,
    error::ApiError,
    path::{HAD_DOUBLE_SLASH, without_empty_parts},
};

/// The key that Consul would read. `None` if the path has no double slash. A slash that the client
/// has escaped does not count, which is how the CLI and the web UI ask for exactly one key.
pub(super) fn cleaned(call: &Call<'_>) -> Option<Key> {
    let has_double_slash = call.path.contains("//") || call.query.has(HAD_DOUBLE_SLASH);
    has_double_slash.then(|| Key::from(without_empty_parts(call.param).trim_start_matches('/')))
}

/// Answers `exact` if it finds something, and otherwise `clean`. A blocking query waits for a
/// change of either that could alter this answer.
pub(super) async fn read(
    handle: &AgentHandle,
    call: &Call<'_>,
    exact: Query,
    clean: Query,
) -> Result<Read, ApiError> {
    let options = reading(call)?;
    let (now, sources) = read_at_once(handle, call, &exact, &clean).await?;
    if options.blocking.is_none_or(|(known, _)| now.index > known) {
        return Ok(now);
    }
    let wait = |query: &Query| read_within_max_stale(handle, call, query.clone(), options);
    // The read after the wait has the answer, and meets any error of the wait again.
    let _ = match sources {
        Sources::Exact => wait(&exact).await,
        Sources::Clean => wait(&clean).await,
        Sources::Both => tokio::select! {
            changed = wait(&exact) => changed,
            changed = wait(&clean) => changed,
        },
    };
    Ok(read_at_once(handle, call, &exact, &clean).await?.0)
}

/// The queries on which an answer depends.
enum Sources {
    Exact,
    Clean,
    Both,
}

/// A query that the caller's token may not ask counts as finding nothing, because policies for
/// Consul name only the clean key.
async fn read_at_once(
    handle: &AgentHandle,
    call: &Call<'_>,
    exact: &Query,
    clean: &Query,
) -> Result<(Read, Sources), ApiError> {
    let options = ReadOptions { blocking: None, ..reading(call)? };
    let read = |query: &Query| read_within_max_stale(handle, call, query.clone(), options);
    let missing = match read(exact).await {
        Ok(found) if !is_empty(&found.answer) => return Ok((found, Sources::Exact)),
        Ok(missing) => missing,
        Err(e) if is_denied(&e) => return Ok((read(clean).await?, Sources::Clean)),
        Err(e) => return Err(e),
    };
    match read(clean).await {
        // An empty listing has the index of the last write to any key, so it would wake the client
        // at each write. The client learns of a new key below `exact` when its wait ends.
        Ok(found) if !matches!(exact, Query::Key(_)) && !is_empty(&found.answer) => {
            Ok((found, Sources::Clean))
        }
        Ok(mut found) => {
            // With the higher index, the client's next query waits for both keys.
            found.index = found.index.max(missing.index);
            Ok((found, Sources::Both))
        }
        Err(e) if is_denied(&e) => Ok((missing, Sources::Exact)),
        Err(e) => Err(e),
    }
}

const fn is_denied(error: &ApiError) -> bool {
    matches!(error, ApiError::Store(StoreError::Denied(_)))
}

fn is_empty(answer: &Answer) -> bool {
    match answer {
        Answer::Entries(all) => all.is_empty(),
        Answer::Names(all) => all.is_empty(),
        _ => true,
    }
}
