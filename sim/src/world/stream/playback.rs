//! Replayed streams: an attacker in the network records what a node sends on the streams that it
//! opens, and sends it again from the node's address.
//!
//! A replayed stream has no process at the opener's end, so all answers are dropped.

use quorate_core::StreamId;

use super::{
    super::{
        World,
        host::{GossipHost, OnStream},
        queue::Side,
    },
    Chunk, Conn, End, push_bytes,
};
use crate::{invariants, trace::Kind};

/// Number of streams that are recorded per node.
const STREAMS: usize = 32;
/// Number of bytes that are recorded per stream, from its beginning.
const BYTES: usize = 16 * 1024;

/// The recording of one stream.
#[derive(Debug)]
pub(in crate::world) struct RecordedStream {
    id: StreamId,
    to: u32,
    /// When the node last wrote to the stream.
    at: u64,
    bytes: Vec<u8>,
}

impl GossipHost {
    /// The node opens a stream to host `to`. Begins a recording.
    pub(in crate::world) fn records_stream(&mut self, id: StreamId, to: u32, now: u64) {
        if self.recorded_streams.len() >= STREAMS {
            self.recorded_streams.pop_front();
        }
        self.recorded_streams.push_back(RecordedStream { id, to, at: now, bytes: Vec::new() });
    }

    /// Appends `bytes`, which the node has written to stream `id`, to that stream's recording.
    pub(in crate::world) fn speaks(&mut self, id: StreamId, bytes: &[u8], now: u64) {
        // Search from the end, because an earlier process may have used the same stream ID.
        if let Some(s) = self.recorded_streams.iter_mut().rev().find(|s| s.id == id) {
            let room = BYTES - s.bytes.len();
            s.bytes.extend_from_slice(&bytes[..bytes.len().min(room)]);
            s.at = now;
        }
    }
}

impl Conn {
    pub(super) const fn is_playback(&self) -> bool {
        self.opener.id.is_none()
    }

    /// Is the data from `side` replayed?
    pub(super) fn is_played_from(&self, side: Side) -> bool {
        self.is_playback() && side == Side::Opener
    }

    /// Closes the attacker's end of a replayed stream once its FIN has arrived. Does nothing if
    /// `side` is a real node.
    pub(super) fn end_playback(&mut self, side: Side) {
        if self.is_played_from(side) {
            self.opener.open = false;
        }
    }
}

impl World {
    /// Whether the host at `side` can receive packets now. The sender of a replay always can.
    pub(super) fn receives_end(&mut self, slot: u32, generation: u32, side: Side) -> bool {
        let Some(c) = self.conns.get(slot, generation) else { return false };
        c.is_played_from(side) || self.hosts[c.end(side).host as usize].receives(self.now)
    }

    /// Opens new streams that repeat those on which `h` has written at or after time `since`.
    pub(in crate::world) fn replay_streams(&mut self, h: usize, since: u64) {
        let recent = |s: &&RecordedStream| s.at >= since && !s.bytes.is_empty();
        let again: Vec<_> = self.hosts[h]
            .recorded_streams
            .iter()
            .filter(recent)
            .map(|s| (s.to, s.bytes.clone()))
            .collect();
        for (to, bytes) in again {
            let words = || (String::new(), "replayed".into());
            let seq = self.note(h, Kind::Open, Some(to), (bytes.len(), 0), words);
            let from = &self.hosts[h];
            let opener =
                End { host: from.number, life: from.life, id: None, open: true, ready: false };
            let mut conn = Conn::new(opener, to, self.now, seq);
            push_bytes(&mut conn.forth, bytes);
            conn.forth.queue.push_back(Chunk::Fin);
            let (slot, generation) = self.conns.put(conn);
            self.send_syn(slot, generation);
        }
    }

    /// Passes an event of a replayed stream to node `h`. With encryption, checks that it has no
    /// effect (invariant S9).
    pub(in crate::world) fn takes_playback(
        &mut self,
        h: usize,
        id: StreamId,
        opener: u32,
        what: &OnStream,
    ) {
        let before = self.effects(h);
        self.stream_input(h, id, opener, what);
        if self.ring.is_some() {
            let checked = invariants::encrypted(false, before == self.effects(h));
            self.check(h, checked);
        }
    }

    /// Called after node `h` writes to stream `id`. With encryption, checks that it answers a
    /// replayed stream with at most one write: the stream header or a refusal (invariant S9).
    pub(in crate::world) fn checks_answer(&mut self, h: usize, id: StreamId) {
        if self.ring.is_some()
            && let Some((slot, generation, Side::Acceptor)) = self.side_of(h, id)
            && let Some(c) = self.conns.get(slot, generation)
            && c.is_playback()
        {
            let checked = invariants::encrypted(false, c.back.draws <= 1);
            self.check(h, checked);
        }
    }
}
