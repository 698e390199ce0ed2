//! Streams: a simple model of TCP that reports to both ends exactly what a kernel would.
//!
//! A connection is attempted at 0, 1, 3 and 7 seconds and times out after ten. Bytes travel in
//! order, in segments, one at a time in each direction. Lost segments are sent again with growing
//! delays, for at most thirty seconds. A killed process closes its idle streams and resets the
//! others, a host without power does not answer, and a host that comes back answers with resets.
//!
//! A stream belongs to the two kernels and can outlive both processes, because queued bytes, a FIN
//! or a reset must still be delivered. Its slot is freed only when both ends are closed and both
//! send queues are empty. Almost any call here can free it, so the functions pass a slot and its
//! reuse count (`generation`) around, and look the stream up again after each call.

pub(super) mod playback;
mod slab;

use std::collections::VecDeque;

use quorate_core::{NodeId, StreamAction, StreamError, StreamId};

pub(super) use slab::Conns;

use super::{
    World,
    host::{Input, OnStream, Process, number_of},
    queue::{Part, Plan, Side},
};
use crate::{
    invariants::StreamReader,
    keyed::{self, Purpose},
    trace::Kind,
};

const SECOND: u64 = 1_000_000_000;
/// First wait before a connection attempt is repeated. It doubles each time.
const SYN_RETRY: u64 = SECOND;
/// Time after which an attempt to connect fails.
const SYN_TIMEOUT: u64 = 10 * SECOND;
/// First wait before a segment is sent again. It doubles up to `RETRY_MAX`.
const RETRY: u64 = SECOND / 5;
const RETRY_MAX: u64 = 5 * SECOND;
/// A stream fails when one segment takes this long.
const SEND_TIMEOUT: u64 = 30 * SECOND;
/// Bytes that a kernel buffers for a stalled process.
const RECEIVE_BYTES: usize = 256 * 1024;
/// Connections that a kernel accepts for a stalled process.
const BACKLOG: usize = 128;
/// Bytes of the largest segment.
const SEGMENT: usize = 32 * 1024;

/// An item in the send queue of one direction of a stream.
#[derive(Debug)]
enum Chunk {
    Bytes(Vec<u8>),
    Fin,
    Rst,
}

impl Chunk {
    fn len(&self) -> usize {
        if let Self::Bytes(b) = self { b.len() } else { 0 }
    }
}

#[derive(Debug, Default)]
struct Direction {
    queue: VecDeque<Chunk>,
    /// The first segment of the queue is in the network, or waits to be sent again.
    busy: bool,
    attempt: u32,
    since: u64,
    /// Number of writes in this direction so far. It keys the random choice of where to split one.
    draws: u64,
}

#[derive(Debug)]
struct End {
    host: u32,
    life: u32,
    id: Option<StreamId>,
    /// The process still uses the stream.
    open: bool,
    /// This end can send.
    ready: bool,
}

#[derive(Debug)]
struct Conn {
    opener: End,
    acceptor: End,
    forth: Direction,
    back: Direction,
    since: u64,
    attempt: u32,
    cause: u64,
    /// Decodes the traffic to check invariants. `None` if a large run does not sample this stream.
    streams: Option<Box<StreamReader>>,
}

impl Conn {
    fn new(opener: End, to: u32, since: u64, cause: u64) -> Self {
        Self {
            opener,
            acceptor: End { host: to, life: 0, id: None, open: false, ready: false },
            forth: Direction::default(),
            back: Direction::default(),
            since,
            attempt: 0,
            cause,
            streams: None,
        }
    }

    fn end(&mut self, side: Side) -> &mut End {
        match side {
            Side::Opener => &mut self.opener,
            Side::Acceptor => &mut self.acceptor,
        }
    }

    /// The direction of the stream in which `side` sends.
    fn from(&mut self, side: Side) -> &mut Direction {
        match side {
            Side::Opener => &mut self.forth,
            Side::Acceptor => &mut self.back,
        }
    }

    fn is_over(&self) -> bool {
        let idle = |d: &Direction| d.queue.is_empty();
        !self.opener.open && !self.acceptor.open && idle(&self.forth) && idle(&self.back)
    }
}

const fn other(side: Side) -> Side {
    match side {
        Side::Opener => Side::Acceptor,
        Side::Acceptor => Side::Opener,
    }
}

impl World {
    /// Carries out the request of node `h` to open, write to, close or abort a stream.
    pub(super) fn stream_action(&mut self, h: usize, action: StreamAction) {
        match action {
            StreamAction::Open { id, to } => self.opens(h, id, to),
            StreamAction::Write { id, bytes } => {
                self.measures.stream_bytes += bytes.len() as u64;
                self.hosts[h].sent_bytes += bytes.len() as u64;
                let len = bytes.len();
                self.note(h, Kind::Write, None, (len, id.number()), Default::default);
                if self.keeps_history {
                    self.hosts[h].speaks(id, &bytes, self.now);
                }
                self.queue_chunk(h, id, Chunk::Bytes(bytes));
                self.checks_answer(h, id);
            }
            StreamAction::Close { id } => {
                self.queue_chunk(h, id, Chunk::Fin);
                self.let_go(h, id);
            }
            StreamAction::Abort { id } => {
                self.queue_chunk(h, id, Chunk::Rst);
                self.let_go(h, id);
            }
        }
    }

    /// Checks that the member `own` on host `h` does not call itself suspect or failed in the bytes
    /// that `action` writes (invariant S5).
    pub(super) fn checks_stream(&mut self, h: usize, own: NodeId, action: &StreamAction) {
        let StreamAction::Write { id, bytes } = action else { return };
        let Some((slot, generation, side)) = self.side_of(h, *id) else { return };
        let Some(c) = self.conns.get(slot, generation) else { return };
        let Some(heard) = &mut c.streams else { return };
        let checked = heard.writes(side == Side::Opener, own, bytes, self.ring.as_ref());
        self.check(h, checked);
    }

    fn opens(&mut self, h: usize, id: StreamId, to: std::net::SocketAddr) {
        let target = number_of(to).filter(|n| (*n as usize) < self.hosts.len()).unwrap_or(0);
        let seq = self.note(h, Kind::Open, Some(target), (0, id.number()), Default::default);
        let host = &self.hosts[h];
        // Route an address that is no longer in use to host 0, which never runs and so never
        // answers.
        let target = if self.hosts[target as usize].addr == to { target } else { 0 };
        let opener =
            End { host: host.number, life: host.life, id: Some(id), open: true, ready: false };
        let mut conn = Conn::new(opener, target, self.now, seq);
        conn.streams = self.is_looked_at(seq).then(Box::default);
        let (slot, generation) = self.conns.put(conn);
        self.hosts[h].streams.insert(id.number(), slot);
        if self.keeps_history {
            self.hosts[h].records_stream(id, target, self.now);
        }
        self.send_syn(slot, generation);
    }

    /// Sends a packet with `len` bytes of a stream from `from` to `to`. Returns its delay; none if
    /// it is lost.
    fn stream_packet(&mut self, from: u32, to: u32, len: usize) -> Option<u64> {
        if from == to {
            return Some(20_000);
        }
        if self.network.is_blocked(from, to) {
            return None;
        }
        let hosts = self.hosts.len();
        let nth = self.hosts[from as usize].count_packet(to, hosts);
        let link = keyed::link(from, to);
        let p = self.network.profile(from, to);
        if self.loses(&p, link, nth) {
            return None;
        }
        let queueing = self.queueing(from as usize, &p, len)?;
        Some(queueing + self.latency(&p, link, nth))
    }

    fn send_syn(&mut self, slot: u32, generation: u32) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        let from = c.opener.host;
        let to = c.acceptor.host;
        let attempt = c.attempt;
        c.attempt += 1;
        match self.stream_packet(from, to, 0) {
            Some(delay) if self.hosts[to as usize].receives(self.now) => {
                let plan = Plan::Stream(slot, generation, Part::SynArrives);
                self.queue.plan(self.now + delay, plan);
            }
            _ => self.retry_syn(slot, generation, attempt),
        }
    }

    fn retry_syn(&mut self, slot: u32, generation: u32, attempt: u32) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        let limit = c.since + SYN_TIMEOUT;
        let at = (self.now + (SYN_RETRY << attempt.min(6))).min(limit).max(self.now + 1);
        self.queue.plan(at, Plan::Stream(slot, generation, Part::SynRetry));
    }

    /// Handles a scheduled `part` of a stream, such as an arrival, unless the stream is gone.
    pub(super) fn stream_goes_on(&mut self, slot: u32, generation: u32, part: Part) {
        let now = self.now;
        let Some(c) = self.conns.get(slot, generation) else { return };
        let cause = c.cause;
        match part {
            Part::SynRetry => {
                if !c.opener.open {
                    c.forth.queue.clear();
                } else if now >= c.since + SYN_TIMEOUT {
                    self.cause = cause;
                    self.breaks(slot, generation, Side::Opener, StreamError::TimedOut);
                } else {
                    self.send_syn(slot, generation);
                }
            }
            Part::SynArrives => {
                self.cause = cause;
                self.syn_arrives(slot, generation);
            }
            Part::Opened => {
                self.cause = cause;
                self.answer_arrives(slot, generation);
            }
            Part::Refused => {
                self.cause = cause;
                self.breaks(slot, generation, Side::Opener, StreamError::Refused);
            }
            Part::ResetArrives(side) => {
                self.cause = cause;
                self.breaks(slot, generation, side, StreamError::Reset);
            }
            Part::Arrives(from) => {
                self.cause = cause;
                self.segment_arrives(slot, generation, from);
            }
            Part::Retry(from) => self.resend(slot, generation, from),
        }
        self.conns.drop_if_over(slot);
    }

    fn syn_arrives(&mut self, slot: u32, generation: u32) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        let from = c.opener.host;
        let to = c.acceptor.host;
        let attempt = c.attempt - 1;
        let host = &self.hosts[to as usize];
        let full = host.is_stopped(self.now) && host.inbox.len() >= BACKLOG + RECEIVE_BYTES / 1024;
        if !host.receives(self.now) || full {
            return self.retry_syn(slot, generation, attempt);
        }
        let refused = host.process != Process::Up;
        if !refused {
            self.accepts(slot, generation);
        }
        let part = if refused { Part::Refused } else { Part::Opened };
        let mut delay = self.stream_packet(to, from, 0);
        // If the SYN-ACK is lost, the acceptor's kernel would retransmit it. Model that as a delay.
        if delay.is_none() && !self.network.is_blocked(to, from) && !refused {
            delay = Some(SYN_RETRY << attempt.min(3));
        }
        match delay {
            Some(d) => self.queue.plan(self.now + d, Plan::Stream(slot, generation, part)),
            None => self.retry_syn(slot, generation, attempt),
        }
    }

    /// The kernel accepts the connection, even if the process is stalled.
    fn accepts(&mut self, slot: u32, generation: u32) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        if c.acceptor.id.is_some() {
            return;
        }
        let h = c.acceptor.host as usize;
        let from = c.opener.host;
        let host = &mut self.hosts[h];
        host.accepted += 1;
        let id = StreamId::accepted(host.accepted);
        let life = host.life;
        host.streams.insert(id.number(), slot);
        if let Some(c) = self.conns.get(slot, generation) {
            c.acceptor = End { host: h as u32, life, id: Some(id), open: true, ready: true };
        }
        self.note(h, Kind::Accept, Some(from), (0, id.number()), Default::default);
        self.tell(slot, generation, Side::Acceptor, OnStream::Accepted);
    }

    /// The opener's kernel learns that the connection was accepted.
    fn answer_arrives(&mut self, slot: u32, generation: u32) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        if c.opener.ready || !self.receives_end(slot, generation, Side::Opener) {
            return;
        }
        let Some(c) = self.conns.get(slot, generation) else { return };
        c.opener.ready = true;
        if c.opener.open {
            self.tell(slot, generation, Side::Opener, OnStream::Connected);
        } else {
            // The process has closed the stream meanwhile, so its kernel answers with a reset.
            c.forth.queue.clear();
            c.forth.queue.push_back(Chunk::Rst);
        }
        self.pump(slot, generation, Side::Opener);
    }

    /// Passes a stream event to the process at one end, now or when it has the CPU.
    fn tell(&mut self, slot: u32, generation: u32, side: Side, what: OnStream) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        let end = c.end(side);
        if !end.open {
            return;
        }
        let h = end.host as usize;
        let life = end.life;
        if self.hosts[h].life != life || !self.hosts[h].is_up() {
            return;
        }
        if self.is_ready(h) {
            self.takes_stream(slot, generation, side, what);
        } else {
            let cause = self.cause;
            self.waits(h, Input::Stream { slot, generation, side, what, cause });
        }
    }

    /// The process at one end handles a stream event.
    pub(super) fn takes_stream(&mut self, slot: u32, generation: u32, side: Side, what: OnStream) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        let opener = c.opener.host;
        let is_playback = c.is_playback();
        let end = c.end(side);
        let h = end.host as usize;
        let Some(id) = end.id else { return };
        // Drop the event if the process closed the stream while the event was waiting.
        if !end.open && !matches!(what, OnStream::Failed(_)) {
            return;
        }
        if self.hosts[h].streams.get(&id.number()) != Some(&slot) {
            return;
        }
        if matches!(what, OnStream::Failed(_)) {
            end.open = false;
            self.hosts[h].streams.remove(&id.number());
        }
        if is_playback {
            self.takes_playback(h, id, opener, &what);
        } else {
            self.stream_input(h, id, opener, &what);
        }
        self.conns.drop_if_over(slot);
    }

    /// Fails the stream at `side`: discards its unsent data, and reports `error` to its process.
    fn breaks(&mut self, slot: u32, generation: u32, side: Side, error: StreamError) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        c.from(side).queue.clear();
        c.from(side).busy = false;
        c.end(side).ready = false;
        self.tell(slot, generation, side, OnStream::Failed(error));
        // If the process has ended, nobody will close this end, so close it here.
        if let Some(c) = self.conns.get(slot, generation) {
            let end = c.end(side);
            let h = end.host as usize;
            if self.hosts[h].life != end.life || !self.hosts[h].is_up() || end.id.is_none() {
                end.open = false;
            }
        }
        self.conns.drop_if_over(slot);
    }

    fn side_of(&mut self, h: usize, id: StreamId) -> Option<(u32, u32, Side)> {
        let slot = *self.hosts[h].streams.get(&id.number())?;
        let generation = self.conns.generation(slot);
        let side = if id.is_accepted() { Side::Acceptor } else { Side::Opener };
        let c = self.conns.get(slot, generation)?;
        if c.end(side).id == Some(id) { Some((slot, generation, side)) } else { None }
    }

    fn queue_chunk(&mut self, h: usize, id: StreamId, chunk: Chunk) {
        let Some((slot, generation, side)) = self.side_of(h, id) else { return };
        let cause = self.cause;
        let keyed = self.keyed;
        let Some(c) = self.conns.get(slot, generation) else { return };
        c.cause = cause;
        let link = keyed::link(c.opener.host, c.acceptor.host);
        let d = c.from(side);
        match chunk {
            Chunk::Bytes(mut bytes) => {
                // Sometimes split the write at a random point, to test partial reads. Then split by
                // segment size.
                d.draws += 1;
                let n = keyed.below(Purpose::Cut, link, d.draws ^ id.number() << 32, 4);
                if n == 0 && bytes.len() > 1 {
                    let len = bytes.len() as u64 - 1;
                    let at = 1 + keyed.below(Purpose::Cut, !link, d.draws, len) as usize;
                    let tail = bytes.split_off(at);
                    push_bytes(d, bytes);
                    bytes = tail;
                }
                push_bytes(d, bytes);
            }
            Chunk::Rst => {
                // The segment in the network still arrives, the rest is dropped.
                d.queue.truncate(usize::from(d.busy));
                d.queue.push_back(Chunk::Rst);
            }
            Chunk::Fin => d.queue.push_back(Chunk::Fin),
        }
        self.pump(slot, generation, side);
    }

    /// The process closes the stream. Queued data is still sent.
    fn let_go(&mut self, h: usize, id: StreamId) {
        let Some((slot, generation, side)) = self.side_of(h, id) else { return };
        self.hosts[h].streams.remove(&id.number());
        if let Some(c) = self.conns.get(slot, generation) {
            c.end(side).open = false;
            // The stream was never connected, so nothing can be sent.
            if side == Side::Opener && !c.opener.ready {
                c.forth.queue.clear();
            }
        }
        self.conns.drop_if_over(slot);
    }

    /// Sends the next segment, unless one is in the network.
    fn pump(&mut self, slot: u32, generation: u32, side: Side) {
        let now = self.now;
        let Some(c) = self.conns.get(slot, generation) else { return };
        if !c.end(side).ready {
            return;
        }
        let d = c.from(side);
        if d.busy || d.queue.is_empty() {
            return;
        }
        d.busy = true;
        d.attempt = 0;
        d.since = now;
        self.transmit(slot, generation, side);
    }

    fn transmit(&mut self, slot: u32, generation: u32, side: Side) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        let from = c.end(side).host;
        let to = c.end(other(side)).host;
        let d = c.from(side);
        let attempt = d.attempt;
        d.attempt += 1;
        let len = d.queue.front().map_or(0, Chunk::len);
        let delay = self.stream_packet(from, to, len);
        let (at, part) = match delay {
            Some(delay) if self.receives_end(slot, generation, other(side)) => {
                (self.now + delay, Part::Arrives(side))
            }
            _ => (self.now + (RETRY << attempt.min(6)).min(RETRY_MAX), Part::Retry(side)),
        };
        self.queue.plan(at, Plan::Stream(slot, generation, part));
    }

    fn resend(&mut self, slot: u32, generation: u32, side: Side) {
        let now = self.now;
        let Some(c) = self.conns.get(slot, generation) else { return };
        let host = c.end(side).host as usize;
        let is_played = c.is_played_from(side);
        let d = c.from(side);
        if !d.busy {
            return;
        }
        // A host without power retransmits nothing, so give up its end of the stream.
        if self.hosts[host].process == Process::Off && !is_played {
            if let Some(c) = self.conns.get(slot, generation) {
                c.from(side).queue.clear();
                c.from(side).busy = false;
                c.end(side).open = false;
            }
            return;
        }
        if now >= d.since + SEND_TIMEOUT {
            self.breaks(slot, generation, side, StreamError::TimedOut);
        } else {
            self.transmit(slot, generation, side);
        }
    }

    fn segment_arrives(&mut self, slot: u32, generation: u32, side: Side) {
        let now = self.now;
        let Some(c) = self.conns.get(slot, generation) else { return };
        let to = other(side);
        let end = c.end(to);
        let open = end.open;
        let h = end.host as usize;
        let host = &self.hosts[h];
        let buffered = host.inbox.iter().map(held_bytes).sum::<usize>();
        let stalls = open && !host.inbox.is_empty() && buffered >= RECEIVE_BYTES;
        if stalls || !self.receives_end(slot, generation, to) {
            let plan = Plan::Stream(slot, generation, Part::Retry(side));
            return self.queue.plan(now + RETRY, plan);
        }
        let Some(c) = self.conns.get(slot, generation) else { return };
        let d = c.from(side);
        d.busy = false;
        let Some(chunk) = d.queue.pop_front() else { return };
        match chunk {
            Chunk::Bytes(bytes) if open => {
                self.tell(slot, generation, to, OnStream::Data(bytes));
            }
            Chunk::Bytes(_) => return self.answer_reset(slot, generation, side),
            Chunk::Fin => {
                if let Some(c) = self.conns.get(slot, generation) {
                    c.end_playback(side);
                }
                self.tell(slot, generation, to, OnStream::Finished);
            }
            Chunk::Rst => self.breaks(slot, generation, to, StreamError::Reset),
        }
        self.pump(slot, generation, side);
    }

    /// Bytes arrived for a closed stream, so the kernel answers with a reset.
    fn answer_reset(&mut self, slot: u32, generation: u32, side: Side) {
        let Some(c) = self.conns.get(slot, generation) else { return };
        c.from(side).queue.clear();
        let from = c.end(other(side)).host;
        let to = c.end(side).host;
        // If the reset is lost, a retransmission would cause another one. Model that as a delay.
        let delay = self.stream_packet(from, to, 0).unwrap_or(RETRY * 2);
        if self.network.is_blocked(from, to) {
            return;
        }
        let plan = Plan::Stream(slot, generation, Part::ResetArrives(side));
        self.queue.plan(self.now + delay, plan);
    }

    /// The process at `h` has ended. Its kernel ends its streams, unless the host has no power.
    pub(super) fn drop_streams(&mut self, h: usize, silent: bool) {
        let held = std::mem::take(&mut self.hosts[h].streams);
        for (number, slot) in held {
            let generation = self.conns.generation(slot);
            let accepted = number & 1 == 1;
            let side = if accepted { Side::Acceptor } else { Side::Opener };
            let Some(c) = self.conns.get(slot, generation) else { continue };
            c.end(side).open = false;
            let d = c.from(side);
            if silent {
                d.queue.clear();
                d.busy = false;
            } else if d.queue.is_empty() {
                d.queue.push_back(Chunk::Fin);
            } else {
                d.queue.truncate(usize::from(d.busy));
                d.queue.push_back(Chunk::Rst);
            }
            if !c.end(side).ready {
                c.from(side).queue.clear();
            }
            self.pump(slot, generation, side);
            self.conns.drop_if_over(slot);
        }
    }
}

fn push_bytes(d: &mut Direction, bytes: Vec<u8>) {
    if bytes.len() <= SEGMENT {
        return d.queue.push_back(Chunk::Bytes(bytes));
    }
    d.queue.extend(bytes.chunks(SEGMENT).map(|part| Chunk::Bytes(part.to_vec())));
}

fn held_bytes(i: &Input) -> usize {
    if let Input::Stream { what, .. } = i { what.bytes() } else { 0 }
}
