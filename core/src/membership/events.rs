//! User events: an application sends each of them to all members, once.
//!
//! An event spreads by gossip. A member that missed it has a different digest of recent events, and
//! gets it with the next exchange of member lists. So after a partition heals, each side gets the
//! other side's events.
//!
//! A process delivers an event to the application at most once. Events from before it joined are
//! stored but not delivered. The Lamport clock never goes down and never wraps.
//!
//! A server that signs seals its events, and the seal stays with the event wherever it goes. Its
//! note is the time of day, because a restarted node does not remember which events it delivered.

use alloc::{collections::BTreeSet, string::String, sync::Arc, vec::Vec};
use core::time::Duration;

use super::{
    context::{Action, Context},
    window::{EventKey, Seen, Window},
};
use crate::{
    bounded::BoundedVec,
    command::CommandOutcome,
    error::CommandError,
    event::Event,
    identity::NodeId,
    signed::{PublicKey, Reason, Subject},
    stats::Counter,
    stream::StreamId,
    time::Instant,
    user::{EVENT_BYTES, EVENT_QUEUE, EVENT_WINDOW, EventId, EventName, UserEvent},
    wire::{self, Message, Seal},
};

/// An event that is further ahead of this node's Lamport clock is ignored, so that one damaged or
/// forged event cannot push the clock to its maximum.
const MAX_AHEAD: u64 = 1 << 32;
/// The highest Lamport time that is accepted in the first exchange. It is far above [`MAX_AHEAD`],
/// because a new node's clock is 0 and the cluster may be old.
const MAX_AHEAD_AT_JOIN: u64 = 1 << 62;
/// An enforcing node delivers no event that was sealed more than this long before the node began to
/// enforce. The margin allows for clocks that differ.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);

#[derive(Debug)]
struct Stored {
    event: Arc<UserEvent>,
    /// Whether the event was delivered to the application.
    is_delivered: bool,
    /// A server's seal of the event as a `Message::UserEvent`.
    seal: Option<Seal>,
}

#[derive(Debug, Default)]
pub(crate) struct Events {
    clock: u64,
    /// Whether this node has completed its first exchange with a member. The user events in that
    /// exchange predate the join, so they are not delivered to the application.
    joined: bool,
    /// The recent user events.
    window: Window<Stored>,
    /// The authority whose seal this node requires, and since when.
    enforced: Option<(PublicKey, Instant)>,
    /// The events that were dropped then. They are not delivered again if they return with a seal.
    dropped: BTreeSet<EventKey>,
    /// The earliest time of day that a server has reported in this run, and when that arrived.
    server_time: Option<(Duration, Instant)>,
    /// The time from the Unix epoch to [`Instant::ZERO`].
    pub(super) wall_origin: Duration,
}

/// Encodes a message for the gossip queue.
pub(crate) fn encode(m: &Message) -> Arc<[u8]> {
    let mut bytes = Vec::new();
    wire::append_message(m, &mut bytes);
    bytes.into()
}

/// Reads the result of [`Events::time_note`].
fn time_of(seal: &Seal) -> Duration {
    Duration::from_secs(seal.note.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)))
}

impl Events {
    /// Lamport time of the newest event that is known.
    pub(crate) const fn clock(&self) -> u64 {
        self.clock
    }

    /// The recent user events, oldest first, each with whether it was delivered to the application.
    pub(crate) fn recent(&self) -> impl ExactSizeIterator<Item = (&Arc<UserEvent>, bool)> {
        self.window.iter().map(|(_, stored)| (&stored.event, stored.is_delivered))
    }

    /// Digest of the recent events. It is part of the digest on every ping and ack.
    pub(crate) const fn digest(&self) -> u64 {
        self.window.digest()
    }

    /// Notes that an exchange with another member has ended. User events from later exchanges are
    /// delivered to the application.
    pub(crate) const fn joined(&mut self) {
        self.joined = true;
    }

    /// Whether a received Lamport time is not too far ahead.
    const fn is_plausible(&self, time: u64, joined: bool) -> bool {
        let limit = if joined { self.clock.saturating_add(MAX_AHEAD) } else { MAX_AHEAD_AT_JOIN };
        time <= limit
    }

    /// Creates a user event and gossips it. `queued` is the number of events in the gossip queue.
    pub(crate) fn fire(
        &mut self,
        cx: &mut Context,
        origin: NodeId,
        name: String,
        payload: Vec<u8>,
        queued: usize,
    ) -> Result<CommandOutcome, CommandError> {
        let size = name.len() + payload.len();
        let name = EventName::new(name).map_err(|e| CommandError::EventName(e.len))?;
        if name.is_empty() {
            return Err(CommandError::EventName(0));
        }
        if size > EVENT_BYTES {
            return Err(CommandError::EventTooLarge(size));
        }
        if queued >= EVENT_QUEUE {
            return Err(CommandError::EventsBusy(queued));
        }
        let time = self.clock.checked_add(1).ok_or(CommandError::EventClock)?;
        let id = EventId::from_bytes(cx.rng.salt());
        let payload = BoundedVec::truncated(payload);
        let event = UserEvent { time, id, origin, name, payload };
        let note = self.time_note(cx.now);
        let seal = cx.make_seal(&Message::UserEvent(event.clone()), note);
        self.store(cx, event, seal, true);
        Ok(CommandOutcome::Fired { id, time })
    }

    /// Stores a user event unless it is known or invalid. With `report`, it is also delivered to
    /// the application and gossiped.
    pub(crate) fn receive(&mut self, cx: &mut Context, e: UserEvent, report: bool) {
        if !e.is_valid() {
            cx.count(Counter::DropMalformed);
            return;
        }
        let key = e.key();
        match self.window.seen(&key) {
            Seen::Never => {}
            Seen::Before => return cx.act(Action::EventReceived(key)),
            Seen::TooOld => return cx.count(Counter::OldEvents),
        }
        let seal = cx.valid_seal(&Message::UserEvent(e.clone())).cloned();
        let was_dropped = self.dropped.contains(&key);
        if seal.is_none() && cx.enforced().is_some() {
            if !was_dropped {
                cx.refuse(None, None, Subject::Event, Reason::NotServer);
            }
            return;
        }
        if seal.is_none() && !self.is_plausible(key.0, report) {
            return cx.count(Counter::ImplausibleEvents);
        }
        let is_replay = was_dropped || seal.as_ref().is_some_and(|seal| self.is_stale(seal));
        if report && is_replay {
            cx.count(Counter::OldEvents);
        }
        self.store(cx, e, seal, report && !is_replay);
    }

    fn store(&mut self, cx: &mut Context, e: UserEvent, seal: Option<Seal>, report: bool) {
        let key = e.key();
        self.clock = self.clock.max(e.time);
        cx.count(Counter::UserEvents);
        let event = Arc::new(e);
        if report {
            let mut message = Vec::new();
            if let Some(seal) = &seal {
                seal.append(&mut message);
            }
            wire::append_message(&Message::UserEvent((*event).clone()), &mut message);
            cx.act(Action::SpreadEvent(key, message.into()));
            cx.event(Event::User { event: Arc::clone(&event) });
        }
        self.window.insert(key, Stored { event, is_delivered: report, seal });
    }

    // ---- seals ----

    fn wall_time(&self, at: Instant) -> Duration {
        self.wall_origin.saturating_add(at.since(Instant::ZERO))
    }

    /// The note that gives a seal the time of day.
    pub(crate) fn time_note(&self, now: Instant) -> Vec<u8> {
        self.wall_time(now).as_secs().to_le_bytes().to_vec()
    }

    /// Takes the time from a seal that a server has made since this node's start. If this node's
    /// clock is ahead, it would otherwise take new events for old ones.
    pub(crate) fn on_fresh_seal(&mut self, now: Instant, seal: &Seal) {
        let time = time_of(seal);
        if self.server_time.is_none_or(|(earliest, _)| time < earliest) {
            self.server_time = Some((time, now));
        }
    }

    /// Whether an event was sealed before this node began to enforce, so that the node may have
    /// delivered and forgotten it.
    fn is_stale(&self, seal: &Seal) -> bool {
        let Some((_, since)) = self.enforced else { return false };
        let mut began = self.wall_time(since);
        if let Some((time, at)) = self.server_time {
            began = began.min(time.saturating_add(since.since(at)));
        }
        time_of(seal) < began.saturating_sub(MAX_CLOCK_SKEW)
    }

    /// Drops the events without a valid seal when enforcement begins. New members would refuse
    /// them, so the digests would never agree.
    pub(crate) fn on_verifier_change(&mut self, cx: &Context) {
        let authority = cx.enforced().map(|verifier| verifier.authority);
        if authority == self.enforced.map(|(authority, _)| authority) {
            return;
        }
        self.enforced = authority.map(|authority| (authority, cx.now));
        let Some(authority) = authority else { return };
        let is_sealed = |stored: &Stored| {
            let message = Message::UserEvent((*stored.event).clone());
            stored.seal.as_ref().is_some_and(|seal| seal.is_valid(&authority, &message))
        };
        let unsealed = self.window.iter().filter(|(_, stored)| !is_sealed(stored));
        let unsealed: Vec<EventKey> = unsealed.map(|(key, _)| *key).collect();
        for key in unsealed {
            self.window.remove(&key);
            self.dropped.insert(key);
            if self.dropped.len() > EVENT_WINDOW {
                self.dropped.pop_first();
            }
        }
    }

    /// The seal to send before a `Message::Events`. A sealed event has such a message to itself.
    pub(crate) fn seal_of(&self, message: &Message) -> Option<Seal> {
        let Message::Events(events) = message else { return None };
        self.window.get(&events.first()?.key())?.seal.clone()
    }

    // ---- exchanges ----

    /// Appends what a member list exchange first says about user events: all recent events in a
    /// join, and otherwise only their digest.
    pub(crate) fn begin_exchange(&self, join: bool, out: &mut Vec<Message>) {
        if join {
            self.events_where(|_| true, out);
        } else if self.window.iter().len() > 0 {
            out.push(Message::EventDigest(self.window.digest()));
        }
    }

    fn events_where(&self, want: impl Fn(&EventKey) -> bool, out: &mut Vec<Message>) {
        let wanted = self.window.iter().filter(|(key, _)| want(key));
        let all: Vec<&Stored> = wanted.map(|(_, stored)| stored).collect();
        for run in all.chunk_by(|a, b| a.seal.is_none() && b.seal.is_none()) {
            let events: Vec<UserEvent> = run.iter().map(|stored| (*stored.event).clone()).collect();
            out.extend(BoundedVec::parts(&events).map(Message::Events));
        }
    }

    pub(crate) fn on_stream_message(&mut self, cx: &mut Context, id: StreamId, m: Message) {
        match m {
            Message::Events(all) => {
                let joined = self.joined;
                all.into_inner().into_iter().for_each(|e| self.receive(cx, e, joined));
            }
            Message::EventDigest(theirs) if theirs != self.window.digest() => {
                let keys = self.window.iter().map(|(key, _)| *key).collect();
                cx.say(id, &[Message::EventKeys(BoundedVec::truncated(keys))]);
            }
            Message::EventKeys(theirs) => {
                let theirs: BTreeSet<&EventKey> = theirs.iter().collect();
                let mut missing = Vec::new();
                self.events_where(|key| !theirs.contains(key), &mut missing);
                cx.say_with_seals(id, missing.iter().map(|m| (self.seal_of(m), m)));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
