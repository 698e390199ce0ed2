//! `/v1/quorate/journal`: who has changed what, as a list, a blocking query or a stream.

mod stream;

use std::{sync::Arc, time::Duration};

use quorate_agent::handle::AgentHandle;
use store::{
    access::Caller,
    journal::{Cursor, Entry, Keys, Page, Selection},
    manage::ops::{Operation, ReadJournal, Refusal},
};
use tokio::time::{Instant, timeout};

use crate::{
    call::Call,
    compute::{QUEUE_TIMEOUT, compute, too_many},
    error::ApiError,
    readers::{Lane, Readers, SMALL_BYTES, Turn},
    reply::Reply,
    state::ServerState,
};

const DEFAULT_ENTRIES: usize = 1000;
const MAX_ENTRIES: usize = 10_000;
/// A response gets no further page once its names and values have this size.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

const GAP: &str = "the journal lacks changes after this cursor, because they were too many or too \
                   old, or a snapshot was restored; get a new Cursor with limit=0, list the keys \
                   again, and continue from that cursor";

/// Why a request about the journal has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl Failure {
    pub(super) fn into_reply(self) -> Result<Reply, ApiError> {
        match self {
            Self::Api(e) => Err(e),
            Self::Refused(refusal) => Ok(refusal.into()),
        }
    }

    fn status(&self) -> u16 {
        match self {
            Self::Api(e) => e.status().as_u16(),
            Self::Refused(refusal) => refusal.status(),
        }
    }
}

pub(super) async fn ask<O: Operation>(
    handle: &AgentHandle,
    caller: &Caller,
    operation: O,
) -> Result<O::Output, Failure> {
    Ok(handle.store().run(caller, operation).await.map_err(ApiError::Store)??)
}

/// Whether a parameter is given, without a value or as `true`.
pub(super) fn is_on(call: &Call<'_>, name: &str) -> Result<bool, ApiError> {
    match call.query.get(name) {
        None => Ok(call.query.has(name)),
        Some("true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(other) => {
            Err(ApiError::Parameter(format!("Invalid {name} {other:?}; use true or false")))
        }
    }
}

/// The keys in `?key=` or `?prefix=`.
pub(super) fn keys(call: &Call<'_>) -> Result<Option<Keys>, ApiError> {
    match (call.query.all("key").next(), call.query.all("prefix").next()) {
        (Some(_), Some(_)) => Err(ApiError::Exclusive("key", "prefix")),
        (Some(key), None) => Ok(Some(Keys::One(key.into()))),
        (None, prefix) => Ok(prefix.map(|prefix| Keys::Prefix(prefix.into()))),
    }
}

pub(super) fn parse_id(text: &str) -> Result<u64, ApiError> {
    let invalid = |_| ApiError::Parameter(format!("Invalid ID {text:?}; use a change's number"));
    text.parse().map_err(invalid)
}

fn cursor(call: &Call<'_>, name: &str) -> Result<Option<Cursor>, ApiError> {
    let Some(text) = call.query.all(name).next() else { return Ok(None) };
    let invalid = |e| ApiError::Parameter(format!("Invalid cursor {text:?} in '{name}'; {e}"));
    text.parse().map(Some).map_err(invalid)
}

/// One client's way through the journal.
struct Reader {
    handle: AgentHandle,
    readers: Arc<Readers>,
    caller: Caller,
    selection: Selection,
    /// Whether the client wants what is left after a gap, instead of an error.
    accepts_gaps: bool,
}

impl Reader {
    fn new(server: &ServerState, call: &Call<'_>) -> Result<Self, ApiError> {
        let query = call.query;
        // A stream cannot be forwarded to another datacenter.
        let exclusive = [
            ("after", "before"),
            ("follow", "before"),
            ("follow", "limit"),
            ("follow", "dc"),
            ("follow", "datacenter"),
        ];
        if let Some((a, b)) = exclusive.into_iter().find(|(a, b)| query.has(a) && query.has(b)) {
            return Err(ApiError::Exclusive(a, b));
        }
        if query.has("index") || (query.has("wait") && !query.has("after")) {
            let why = "to wait for changes in the journal, use 'after' and 'wait' together";
            return Err(ApiError::Parameter(why.into()));
        }
        let text = |name: &str| query.get(name).map(str::to_owned);
        let selection = Selection {
            after: cursor(call, "after")?,
            before: cursor(call, "before")?,
            id: query.get("id").map(parse_id).transpose()?,
            kind: text("kind"),
            keys: keys(call)?,
            service: text("service"),
            node: text("node"),
            author: text("author"),
            since: query.moment("since")?,
            until: query.moment("until")?,
            has_values: is_on(call, "values")?,
            ..Selection::default()
        };
        let accepts_gaps = is_on(call, "accept-gaps")?;
        Ok(Self {
            handle: server.handle.clone(),
            readers: Arc::clone(&server.readers),
            caller: call.caller.clone(),
            selection,
            accepts_gaps,
        })
    }

    /// Asks the leader for the next page. The leader checks the token each time.
    async fn next(&mut self, limit: Option<usize>, wait: Duration) -> Result<Page, Failure> {
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        let selection = Selection { limit, wait_ms, ..self.selection.clone() };
        let page = ask(&self.handle, &self.caller, ReadJournal { selection }).await?;
        if page.gap && !self.accepts_gaps {
            return Err(Refusal::Removed(GAP.into()).into());
        }
        match &mut self.selection.after {
            Some(after) => *after = page.cursor,
            None => self.selection.before = page.older,
        }
        Ok(page)
    }

    /// Joins pages until they have `limit` entries. Without any entry, waits for one.
    ///
    /// A large list needs a turn. If none is free, this returns `None`, and puts the reader back
    /// before the list.
    async fn collect(
        &mut self,
        limit: usize,
        wait: Duration,
        mut turn: Option<Turn>,
    ) -> Result<Option<List>, Failure> {
        let mut start = self.selection.clone();
        let is_forward = self.selection.after.is_some();
        let deadline = Instant::now() + wait;
        let mut all = self.next(Some(limit), wait).await?;
        let mut bytes = size(&all.entries);
        loop {
            if bytes > SMALL_BYTES && turn.is_none() {
                turn = self.readers.free_turn(Lane::JournalList);
                if turn.is_none() {
                    self.selection = start;
                    return Ok(None);
                }
            }
            if all.entries.len() >= limit || bytes >= MAX_RESPONSE_BYTES {
                break;
            }
            if is_forward && all.entries.is_empty() && !all.gap {
                start.after = self.selection.after;
            }
            let wait = match all.entries.is_empty() && !all.gap {
                true => deadline.saturating_duration_since(Instant::now()),
                false => Duration::ZERO,
            };
            if !all.more && wait.as_millis() == 0 {
                break;
            }
            let page = self.next(Some(limit - all.entries.len()), wait).await?;
            bytes += size(&page.entries);
            all.entries.extend(page.entries);
            all.more = page.more;
            all.older = page.older;
            all.gap |= page.gap;
            if is_forward {
                all.cursor = page.cursor;
            }
        }
        if !is_forward {
            all.entries.reverse();
        }
        Ok(Some(List { page: all, _turn: turn }))
    }
}

/// The entries for a response that is no stream.
struct List {
    page: Page,
    _turn: Option<Turn>,
}

impl List {
    fn reply(&self, call: &Call<'_>) -> Reply {
        call.reply(&self.page)
    }
}

/// About how many bytes the entries take, in memory or as JSON.
fn size(entries: &[Entry]) -> usize {
    let versions = entries.iter().flat_map(|entry| entry.before.iter().chain(&entry.after));
    let values = versions.filter_map(|version| version.value.as_ref());
    values.chain(entries.iter().map(|entry| &entry.text)).map(String::len).sum()
}

/// `GET /v1/quorate/journal`.
pub(crate) async fn read(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut reader = Reader::new(server, call)?;
    if is_on(call, "follow")? {
        return stream::follow(reader).await.or_else(Failure::into_reply);
    }
    let limit = call.query.count("limit", MAX_ENTRIES)?.unwrap_or(DEFAULT_ENTRIES);
    let mut wait = if call.query.has("wait") { call.query.wait()? } else { Duration::ZERO };
    let mut turn = None;
    let list = loop {
        match reader.collect(limit, wait, turn).await {
            Ok(Some(list)) => break list,
            Ok(None) => {}
            Err(e) => return e.into_reply(),
        }
        let Ok(granted) = timeout(QUEUE_TIMEOUT, server.readers.turn(Lane::JournalList)).await
        else {
            return Ok(too_many());
        };
        turn = Some(granted?);
        wait = Duration::ZERO;
    };
    compute(server, call, Arc::new(move |_, _, call| Ok(list.reply(call)))).await
}
