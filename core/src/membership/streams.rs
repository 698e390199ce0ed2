//! Streams: opening, framing, encryption and deadlines. What is said on them is up to the part that
//! owns them.
//!
//! At most `Limits::streams` are open, and each ends by its deadline.

use alloc::vec::Vec;
use core::{net::SocketAddr, time::Duration};

use super::{
    connection::{Owner, Stream},
    context::{Context, LocalState},
    timers::Timer,
};
use crate::{
    error::JoinError,
    stats::Counter,
    stream::{StreamAction, StreamId},
    wire::{self, KeyId, Message, Salt, Seal, StreamCipher},
};

/// Maximum number of received bytes that are buffered for a paused stream, whose join has to wait.
const PAUSED_BYTES: usize = 1 << 20;
/// Maximum number of parallel connection attempts that are added while the first one hangs. The
/// wait between them doubles: from 500 ms, they begin after 0.5, 1.5 and 3.5 s. That is sooner than
/// the kernel, which repeats a lost SYN after 1, 3 and 7 s.
const HEDGES: u32 = 3;

#[derive(Debug)]
pub(crate) enum Received {
    /// An encrypted stream that this side opened is ready for the first message.
    Ready,
    /// A message.
    Message(Message),
    /// A message from another datacenter.
    Foreign(Message),
}

impl Context {
    /// Opens a stream that times out after `limit`. Returns `None` if too many streams are open.
    pub(crate) fn open(
        &mut self,
        to: SocketAddr,
        owner: Owner,
        limit: Duration,
    ) -> Option<StreamId> {
        if self.streams.len() >= self.config.limits.streams {
            self.count(Counter::StreamsDropped);
            return None;
        }
        self.count(Counter::Streams);
        self.streams_opened += 1;
        let id = StreamId::opened(self.streams_opened);
        self.streams.insert(id, Stream::new(to, owner));
        self.timers.set(Timer::Stream(id), self.now + limit);
        if owner == Owner::Exchange {
            self.arm_hedge(id, 0);
        }
        self.stream_actions.push_back(StreamAction::Open { id, to });
        Some(id)
    }

    /// Takes a stream that another member opened, or refuses it.
    pub(super) fn accept(&mut self, id: StreamId, from: SocketAddr) {
        let serving = matches!(self.state, LocalState::Running | LocalState::Leaving);
        if !serving || self.streams.len() >= self.config.limits.streams {
            self.count(Counter::StreamsDropped);
            self.stream_actions.push_back(StreamAction::Abort { id });
            return;
        }
        self.count(Counter::Streams);
        self.stats.activity.streams_accepted += 1;
        self.streams.insert(id, Stream::new(from, Owner::Unknown));
        self.timers.set(Timer::Stream(id), self.now + self.config.tuning.stream_timeout);
    }

    /// Whether at least half of the allowed streams are open. The node then opens none that it can
    /// do without, such as those for catalog comparisons.
    pub(crate) fn is_busy(&self) -> bool {
        self.streams.len() * 2 >= self.config.limits.streams
    }

    // ---- connecting ----

    fn arm_hedge(&mut self, id: StreamId, hedges: u32) {
        let wait = self.config.tuning.connect_hedge * (1 << hedges);
        if !wait.is_zero() && hedges < HEDGES {
            self.timers.set(Timer::Hedge(id), self.now + wait);
        }
    }

    /// Opens a parallel connection to the same address for a stream that has not connected yet, in
    /// case its SYN was lost.
    pub(super) fn on_hedge_timer(&mut self, id: StreamId) {
        if self.is_busy() {
            return;
        }
        let Some(s) = self.streams.get_mut(&id) else { return };
        s.hedges += 1;
        let to = s.remote;
        let hedges = s.hedges;
        if self.open(to, Owner::Hedge(id), self.config.tuning.stream_timeout).is_some() {
            self.arm_hedge(id, hedges);
        }
    }

    fn end_hedges(&mut self, first: StreamId) {
        self.timers.stop(Timer::Hedge(first));
        for id in self.streams_where(|s| s.owner == Owner::Hedge(first)) {
            self.abort(id);
        }
    }

    /// Marks an outgoing stream as connected, and aborts parallel attempts for it. If it is such an
    /// attempt itself, it replaces the original stream, whose ID is returned.
    pub(super) fn on_connected(&mut self, id: StreamId) -> Option<StreamId> {
        let s = self.streams.get_mut(&id)?;
        s.connected = true;
        let Owner::Hedge(first) = s.owner else {
            self.end_hedges(id);
            return None;
        };
        let owner = self.streams.get(&first)?.owner;
        self.streams.get_mut(&id)?.owner = owner;
        self.end_hedges(first);
        self.abort(first);
        Some(first)
    }

    /// Sends the header of an encrypted stream. Returns `false` if gossip encryption is off.
    pub(super) fn send_encrypted_head(&mut self, id: StreamId) -> bool {
        let Some(ring) = self.keyring() else { return false };
        // The seal on a keyring request names the salt of its stream, which plaintext lacks.
        let needs_salt = self.streams.get(&id).is_some_and(|s| matches!(s.owner, Owner::Keyring));
        if ring.sends_plaintext() && !needs_salt {
            return false;
        }
        self.say_encrypted_head(id, ring.primary());
        true
    }

    fn say_encrypted_head(&mut self, id: StreamId, key: KeyId) -> Salt {
        let salt = self.rng.salt();
        if let Some(s) = self.streams.get_mut(&id) {
            s.key = Some((key, salt));
            s.head_sent = true;
        }
        let bytes = wire::encrypted_stream_head(&self.config.label, key, &salt);
        self.write(id, bytes);
        salt
    }

    // ---- reading ----

    /// Buffers received bytes. Returns `false` if the stream is paused and its buffer exceeds
    /// `PAUSED_BYTES`.
    pub(super) fn receive(&mut self, id: StreamId, bytes: &[u8]) -> bool {
        self.stats.add(Counter::StreamBytesIn, bytes.len() as u64);
        let Some(s) = self.streams.get_mut(&id) else { return true };
        s.reader.push(bytes);
        s.answered_bytes = 0;
        !s.paused || s.reader.buffered() <= PAUSED_BYTES
    }

    /// Parses the next message from a stream's buffer, after the header if that is still unread.
    /// Returns `None` if more bytes are needed or the stream is paused.
    pub(super) fn next_received(&mut self, id: StreamId) -> Result<Option<Received>, JoinError> {
        let Some(s) = self.streams.get_mut(&id).filter(|s| !s.paused) else { return Ok(None) };
        if !s.head_received {
            let own = self.config.label.as_str().as_bytes();
            match s.reader.label() {
                Ok(None) => return Ok(None),
                Ok(Some(theirs)) => s.foreign = theirs != own,
                Err(_) => {
                    self.count(Counter::DropNotOurs);
                    return Err(JoinError::NotQuorate);
                }
            }
            s.head_received = true;
            if self.agree_on_encryption(id)? {
                return Ok(Some(Received::Ready));
            }
        }
        let Some(s) = self.streams.get_mut(&id) else { return Ok(None) };
        let next = s.reader.next_message();
        if let Ok(Some(_)) = next {
            self.sender = Some(s.remote.ip());
            self.seal = s.reader.take_seal();
        }
        match next {
            Ok(m) if s.foreign => Ok(m.map(Received::Foreign)),
            Ok(m) => Ok(m.map(Received::Message)),
            Err(_) => Err(self.malformed()),
        }
    }

    /// Derives the stream keys once the other side's header has arrived. Fails unless both sides
    /// have the opener's gossip key, or neither is encrypted. Returns whether this node has opened
    /// an encrypted stream, and must now send its first message.
    fn agree_on_encryption(&mut self, id: StreamId) -> Result<bool, JoinError> {
        let Some(s) = self.streams.get(&id) else { return Ok(false) };
        let theirs = s.reader.key();
        let ours = s.key;
        let key = match (self.keyring(), theirs) {
            (None, None) => return Ok(false),
            (Some(ring), None) if ring.accepts_plaintext() && ours.is_none() => return Ok(false),
            (Some(ring), Some((key, _))) => ring.get(key).cloned(),
            _ => None,
        };
        let (Some(key), Some((key_id, theirs))) = (key, theirs) else {
            return Err(self.refuse_encryption(id));
        };
        let (out, back) = if id.is_accepted() {
            let ours = self.say_encrypted_head(id, key_id);
            let (theirs, ours) = StreamCipher::pair(&key, &theirs, &ours);
            (ours, theirs)
        } else {
            let Some((_, ours)) = ours.filter(|ours| ours.0 == key_id) else {
                return Err(self.refuse_encryption(id));
            };
            StreamCipher::pair(&key, &ours, &theirs)
        };
        if let Some(s) = self.streams.get_mut(&id) {
            s.cipher = Some(out);
            s.reader.decrypt_with(back);
        }
        Ok(!id.is_accepted())
    }

    /// Tells the other side, unencrypted, that the keys do not match.
    fn refuse_encryption(&mut self, id: StreamId) -> JoinError {
        self.count(Counter::DropKey);
        if id.is_accepted() {
            let mut bytes = wire::stream_head(&self.config.label);
            wire::append_frame(&Message::Reject(wire::Reject::Key), &mut bytes);
            self.write(id, bytes);
            self.close(id);
        }
        JoinError::Key
    }

    // ---- writing and closing ----

    fn write(&mut self, id: StreamId, bytes: Vec<u8>) {
        self.stats.add(Counter::StreamBytesOut, bytes.len() as u64);
        if let Some(s) = self.streams.get_mut(&id) {
            s.answered_bytes = s.answered_bytes.saturating_add(bytes.len());
        }
        self.stream_actions.push_back(StreamAction::Write { id, bytes });
    }

    pub(crate) fn say(&mut self, id: StreamId, messages: &[Message]) {
        self.say_with_seals(id, messages.iter().map(|m| (None, m)));
    }

    /// Sends messages, each after its seal if it has one.
    pub(crate) fn say_with_seals<'a>(
        &mut self,
        id: StreamId,
        messages: impl IntoIterator<Item = (Option<Seal>, &'a Message)>,
    ) {
        let Some(s) = self.streams.get_mut(&id) else { return };
        let mut bytes = Vec::new();
        if !core::mem::replace(&mut s.head_sent, true) {
            bytes = wire::stream_head(&self.config.label);
        }
        for (seal, m) in messages {
            if let Some(seal) = seal {
                seal.append_frame(s.cipher.as_mut(), &mut bytes);
            }
            match &mut s.cipher {
                Some(cipher) => wire::append_encrypted_frame(m, cipher, &mut bytes),
                None => wire::append_frame(m, &mut bytes),
            }
        }
        self.write(id, bytes);
    }

    /// Sends a last message and closes the stream.
    pub(crate) fn say_last(&mut self, id: StreamId, m: Message) {
        self.say(id, &[m]);
        self.close(id);
    }

    /// Drops a stream's state and timers, without asking the driver to close its socket.
    pub(super) fn forget_stream(&mut self, id: StreamId) -> Option<Stream> {
        self.timers.stop(Timer::Stream(id));
        let s = self.streams.remove(&id)?;
        if s.owner == Owner::Exchange && !s.connected {
            self.end_hedges(id);
        }
        Some(s)
    }

    /// Closes a stream after everything was sent.
    pub(crate) fn close(&mut self, id: StreamId) -> Option<Stream> {
        let s = self.forget_stream(id)?;
        self.stream_actions.push_back(StreamAction::Close { id });
        Some(s)
    }

    /// Closes a stream without waiting for queued bytes to be sent.
    pub(crate) fn abort(&mut self, id: StreamId) -> Option<Stream> {
        let s = self.forget_stream(id)?;
        self.stream_actions.push_back(StreamAction::Abort { id });
        Some(s)
    }
}

#[cfg(test)]
mod tests;
