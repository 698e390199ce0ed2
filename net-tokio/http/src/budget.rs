//! What one attempt at a response may spend: steps of work, and bytes. A handler announces its
//! work, and stops when the budget refuses it. `compute` then repeats it with a larger budget.

use std::{
    io::Write as _,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use flate2::write::GzEncoder;
use hyper::body::Bytes;
use quorate_host::{sync::Lock as _, thread};
use tokio::sync::mpsc;

use crate::{
    gzip,
    readers::{BodyMemory, SMALL_BYTES},
    reply::{Content, LimitedBuffer, MAX_JSON_BYTES, Reply, Spill},
};

/// The cost of looking up a node or a service, in steps. A step is the unit of work: the time to
/// decode one record, about 0.15 µs.
pub(crate) const LOOKUP: usize = 4;
/// The cost of building one element of a JSON list, in steps.
pub(crate) const ELEMENT: usize = 32;

/// What it costs in addition, in steps, to decode or search a record or text of this size.
pub(crate) const fn steps_for(bytes: usize) -> usize {
    bytes / 128
}

/// The steps of work that a handler may do on the event loop before it moves to a thread: about 1
/// ms.
const LOOP_STEPS: usize = 8000;
/// The steps of work that a handler may do in its first attempt on a thread: about 0.5 s.
const SHORT_STEPS: usize = 3_000_000;
/// The largest response body that is sent in one piece, and so can be cached.
const WHOLE_BYTES: usize = 8 << 20;
/// The size of each part of a streamed response body, before compression.
const PART_BYTES: usize = 128 << 10;

/// What a worker thread needs to hand a response body to the HTTP client.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    /// Carries the parts of a streamed body. Closes when nobody waits for the response any more.
    pub(crate) parts: mpsc::Sender<Bytes>,
    pub(crate) memory: BodyMemory,
}

/// What happens when a response body outgrows its buffer.
#[derive(Debug)]
enum Overflow {
    /// The request fails.
    Refuse,
    /// The handler stops, and is run again with a larger budget or a streamed body.
    GiveUp,
    /// The body is dropped, but the handler goes on, because the response headers depend on all
    /// elements of its list. A later run streams the body.
    Discard,
    /// The buffer is sent to the client as one part of a streamed body, through the gzip encoder if
    /// there is one.
    Send(Option<Box<Mutex<GzEncoder<Vec<u8>>>>>),
}

/// The work and the bytes that one attempt at a response may still spend.
#[derive(Debug)]
pub(crate) struct Budget {
    steps_left: AtomicUsize,
    max_bytes: usize,
    overflow: Overflow,
    /// The channel from a worker thread to the HTTP client. `None` on the event loop.
    client: Option<Client>,
    is_spent: AtomicBool,
    lacks_body: AtomicBool,
}

impl Budget {
    fn new(steps: usize, max_bytes: usize, overflow: Overflow, client: Option<Client>) -> Self {
        Self {
            steps_left: steps.into(),
            max_bytes,
            overflow,
            client,
            is_spent: AtomicBool::new(false),
            lacks_body: AtomicBool::new(false),
        }
    }

    /// The budget of a handler that is not repeated: it may do unlimited work, but the request
    /// fails if the body exceeds `MAX_JSON_BYTES`.
    pub(crate) fn single() -> Self {
        Self::new(usize::MAX, MAX_JSON_BYTES, Overflow::Refuse, None)
    }

    /// The budget of the first attempt at a response, which runs on the event loop.
    pub(crate) fn on_event_loop() -> Self {
        Self::new(LOOP_STEPS, SMALL_BYTES, Overflow::GiveUp, None)
    }

    /// The budget of the second attempt, which runs on a thread and buffers the whole body.
    pub(crate) fn short(client: Client) -> Self {
        Self::new(SHORT_STEPS, WHOLE_BYTES, Overflow::GiveUp, Some(client))
    }

    /// The budget of the third attempt, with unlimited steps. That attempt yields the whole
    /// response if the body is small, and otherwise the headers for a streamed body.
    pub(crate) fn long(client: Client, needs_all_elements: bool) -> Self {
        let overflow = if needs_all_elements { Overflow::Discard } else { Overflow::GiveUp };
        Self::new(usize::MAX, SMALL_BYTES, overflow, Some(client))
    }

    /// The budget for streaming a body to the client in parts.
    pub(crate) fn streamed(client: Client, is_compressed: bool) -> Self {
        let encoder = is_compressed.then(|| Box::new(Mutex::new(gzip::encoder(0))));
        Self::new(usize::MAX, PART_BYTES, Overflow::Send(encoder), Some(client))
    }

    pub(crate) const fn is_on_event_loop(&self) -> bool {
        self.client.is_none()
    }

    /// Marks the budget as used up, so that the handler stops and this attempt does not count as
    /// complete.
    pub(crate) fn give_up(&self) {
        self.is_spent.store(true, Relaxed);
    }

    /// Returns whether the handler may do `steps` more units of work. If fewer are left or the
    /// client has disconnected, marks the budget as used up.
    pub(crate) fn affords(&self, steps: usize) -> bool {
        let is_gone = self.client.as_ref().is_some_and(|client| client.parts.is_closed());
        if is_gone || steps > self.steps_left.load(Relaxed) {
            self.give_up();
        }
        !self.is_spent.load(Relaxed)
    }

    /// Like [`Self::affords`], but also deducts the steps.
    pub(crate) fn spend(&self, steps: usize) -> bool {
        let goes_on = self.affords(steps);
        self.steps_left.store(self.steps_left.load(Relaxed).saturating_sub(steps), Relaxed);
        goes_on
    }

    /// Whether the body was dropped because it exceeded the buffer or the available memory.
    pub(crate) fn lacks_body(&self) -> bool {
        self.lacks_body.load(Relaxed)
    }

    /// Whether the handler has finished within this budget, so that its reply has the complete
    /// body.
    pub(crate) fn has_sufficed(&self) -> bool {
        !self.is_spent.load(Relaxed)
            && !self.lacks_body()
            && !matches!(self.overflow, Overflow::Send(_))
    }

    /// Creates the buffer for the handler's JSON, with this budget's size limit.
    pub(crate) fn buffer(&self) -> LimitedBuffer<'_> {
        LimitedBuffer::new(self.max_bytes, Some(self))
    }

    /// Builds the reply from the bytes in `out`. For a streamed body, those are only the unsent
    /// rest.
    pub(crate) fn reply(&self, out: LimitedBuffer<'_>, written: serde_json::Result<()>) -> Reply {
        let body = match (out.finish(written), &self.client) {
            _ if self.lacks_body() => None,
            (Err(e), _) => return e.into(),
            (Ok(bytes), Some(client)) if self.has_sufficed() => client.memory.hold(bytes),
            (Ok(bytes), _) => Some(bytes.into()),
        };
        self.lacks_body.store(body.is_none(), Relaxed);
        Reply::text(Content::Json, body.unwrap_or_default())
    }

    /// Sends a part of a streamed body, and blocks while the client is behind. Returns `false` if
    /// the part could not be sent.
    fn send(&self, plain: &[u8], is_last: bool) -> bool {
        let (Overflow::Send(encoder), Some(client)) = (&self.overflow, &self.client) else {
            return false;
        };
        let part = match encoder.as_ref().map(|encoder| encoder.locked()) {
            Some(mut encoder) => {
                if encoder.write_all(plain).is_err() || is_last && encoder.try_finish().is_err() {
                    return false;
                }
                std::mem::take(encoder.get_mut())
            }
            None => plain.to_vec(),
        };
        // An empty part marks the end of the stream, so none may be sent earlier.
        if !part.is_empty() && !thread::send(&client.parts, part.into()) {
            return false;
        }
        if is_last { thread::send(&client.parts, Bytes::new()) } else { true }
    }

    /// Sends the rest of a streamed body. After a failure no end marker is sent, so the client sees
    /// that the body is incomplete.
    pub(crate) fn end_stream(&self, reply: &Reply) {
        if reply.status.is_success() && self.affords(0) {
            self.send(&reply.body, true);
        }
    }
}

impl Spill for Budget {
    fn spill(&self, bytes: &[u8]) -> bool {
        match self.overflow {
            Overflow::Refuse => return false,
            Overflow::Send(_) if self.send(bytes, false) => return true,
            Overflow::Send(_) | Overflow::GiveUp => self.give_up(),
            Overflow::Discard => {}
        }
        self.lacks_body.store(true, Relaxed);
        false
    }
}
