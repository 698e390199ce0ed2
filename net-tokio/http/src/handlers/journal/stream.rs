//! `?follow`: the journal as a stream of JSON lines.
//!
//! A client may stop reading at any time, and one entry can have megabytes. So a stream keeps only
//! small entries while it waits for its client. It fetches a large entry during a turn, sends what
//! the client takes in that time, and fetches the entry again for the rest. Stalled clients
//! therefore neither fill the memory nor keep others waiting, and slow ones lose nothing.

use std::{convert::Infallible, slice, time::Duration};

use hyper::body::Bytes;
use quorate_base::task;
use serde::Serialize;
use serde_json::json;
use store::{
    journal::{Cursor, Entry, Page, Selection},
    manage::ops::{ReadJournal, Refusal},
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

use super::{Failure, Reader, ask, size};
use crate::{
    readers::{ENDS, Lane, SMALL_BYTES},
    reply::{Content, Reply},
};

/// A stream without entries sends its cursor this often, which also shows that it is alive.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(4);
/// How long a stream may keep a large entry in memory, before others get their turn.
const TURN_TIME: Duration = Duration::from_secs(1);
/// The connection gets copies of this size, because a slice would keep its whole line in memory.
const PIECE_BYTES: usize = 64 << 10;

const CHANGED: &str = "an entry was dropped or purged while it was sent; ignore its incomplete \
                       line, and continue from the cursor before it";

/// Begins a stream. The first page is read before, so that a gap or a wrong token gets a status.
pub(super) async fn follow(mut reader: Reader) -> Result<Reply, Failure> {
    let start = reader.selection.after;
    let limit = if start.is_some() { None } else { Some(0) };
    let first = reader.next(limit, Duration::ZERO).await?;
    let start = start.unwrap_or(first.cursor);
    let (client, body) = mpsc::channel(1);
    let mut stream = Stream { reader, client: client.clone(), is_within_line: false };
    let send = async move {
        tokio::select! {
            biased;
            () = client.closed() => {}
            () = stream.run(start, first) => {}
        }
    };
    // Turns are shared out by client, which a task knows by the ends of its connection.
    task::spawn(ENDS.scope(ENDS.try_with(|ends| *ends).ok().flatten(), send));
    Ok(Reply { content: Content::Other("application/x-ndjson"), ..Reply::stream(body) })
}

/// The stream is dropped as soon as its client has gone, so it ignores errors in sending.
struct Stream {
    reader: Reader,
    client: mpsc::Sender<Bytes>,
    /// Whether the client has got only the beginning of a line.
    is_within_line: bool,
}

/// What identifies an entry that is too large to keep.
#[derive(Clone, Copy)]
struct LargeEntry {
    id: u64,
    cursor: Cursor,
}

impl Stream {
    /// Sends `first`, the page after `start`, and all later pages. An error is the last line.
    async fn run(&mut self, start: Cursor, first: Page) {
        let Err(e) = self.send_pages(start, first).await;
        let mut out = Vec::from(if self.is_within_line { "\n" } else { "" });
        add_line(&mut out, &json!({ "Error": e.to_string(), "Status": e.status() }));
        self.send(&out).await;
    }

    async fn send_pages(
        &mut self,
        mut position: Cursor,
        mut page: Page,
    ) -> Result<Infallible, Failure> {
        let mut progress_due = Instant::now();
        let mut is_in_gap = false;
        loop {
            let large = page.entries.iter().position(is_large);
            let mut out = Vec::new();
            if page.gap && !is_in_gap {
                add_line(&mut out, &json!({ "Gap": true }));
            }
            is_in_gap = page.gap && (page.more || large.is_some());
            for entry in &page.entries[..large.unwrap_or(page.entries.len())] {
                add_line(&mut out, entry);
                position = entry.cursor;
            }
            if page.entries.is_empty() && Instant::now() >= progress_due {
                add_line(&mut out, &json!({ "Cursor": page.cursor }));
            }
            if !out.is_empty() {
                progress_due = Instant::now() + PROGRESS_INTERVAL;
            }
            let large = large.map(|at| &page.entries[at]);
            let large = large.map(|entry| LargeEntry { id: entry.id, cursor: entry.cursor });
            let end = page.cursor;
            drop(page);
            let began = Instant::now();
            self.send(&out).await;
            drop(out);
            position = match large {
                Some(entry) => self.send_large(position, entry).await?,
                None => end,
            };
            // While a client stalls, the journal may drop more. It must hear of that gap, too.
            is_in_gap &= began.elapsed() < TURN_TIME;
            self.reader.selection.after = Some(position);
            page = self.reader.next(None, Duration::MAX).await?;
        }
    }

    async fn send(&self, lines: &[u8]) {
        for piece in lines.chunks(PIECE_BYTES) {
            let _ = self.client.send(Bytes::copy_from_slice(piece)).await;
        }
    }

    /// Sends the entry that follows `position`, and returns the new position. If the entry has
    /// vanished, the position stays, so that the next page reports the gap.
    async fn send_large(&mut self, position: Cursor, entry: LargeEntry) -> Result<Cursor, Failure> {
        let mut length = None;
        let mut sent = 0;
        while length != Some(sent) {
            // Take no turn before the client reads again.
            drop(self.client.reserve().await);
            let _turn = self.reader.readers.turn(Lane::JournalEntry).await?;
            // An entry changes only by losing or gaining fields, which its length shows.
            let line = match self.fetch(position, entry).await? {
                Some(line) if sent == 0 || length == Some(line.len()) => line,
                None if sent == 0 => return Ok(position),
                _ => return Err(Refusal::Removed(CHANGED.into()).into()),
            };
            length = Some(line.len());
            let end = Instant::now() + TURN_TIME;
            for piece in line[sent..].chunks(PIECE_BYTES) {
                let Ok(Ok(room)) = timeout_at(end, self.client.reserve()).await else { break };
                room.send(Bytes::copy_from_slice(piece));
                sent += piece.len();
                self.is_within_line = sent < line.len();
            }
        }
        Ok(entry.cursor)
    }

    /// The line of the entry that follows `position`, if that is still `entry`.
    async fn fetch(&self, position: Cursor, entry: LargeEntry) -> Result<Option<Vec<u8>>, Failure> {
        let Reader { handle, caller, selection, .. } = &self.reader;
        let selection = Selection {
            after: Some(position),
            id: Some(entry.id),
            limit: Some(1),
            ..selection.clone()
        };
        let page = ask(handle, caller, ReadJournal { selection }).await?;
        let Some(found) = page.entries.first().filter(|found| found.cursor == entry.cursor) else {
            return Ok(None);
        };
        let mut line = Vec::new();
        add_line(&mut line, found);
        Ok(Some(line))
    }
}

fn is_large(entry: &Entry) -> bool {
    size(slice::from_ref(entry)) > SMALL_BYTES
}

fn add_line(out: &mut Vec<u8>, value: &impl Serialize) {
    // These types have no map with other keys than strings, so encoding them cannot fail.
    let _ = serde_json::to_writer(&mut *out, value);
    out.push(b'\n');
}
