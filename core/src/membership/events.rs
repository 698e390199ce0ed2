//! User events: an application sends each of them to all members, once.
//!
//! An event spreads by gossip. A member that missed it has a different digest of recent events, and
//! gets it with the next exchange of member lists. So after a partition heals, each side gets the
//! other side's events.
//!
//! A process delivers an event to the application at most once. Events from before it joined are
//! stored but not delivered. The Lamport clock never goes down and never wraps.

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
    stats::Counter,
    stream::StreamId,
    user::{EVENT_BYTES, EVENT_QUEUE, EventId, EventName, UserEvent},
    wire::{self, Message},
};

/// An event that is further ahead of this node's Lamport clock is ignored, so that one damaged or
/// forged event cannot push the clock to its maximum.
const MAX_AHEAD: u64 = 1 << 32;
/// The highest Lamport time that is accepted in the first exchange. It is far above [`MAX_AHEAD`],
/// because a new node's clock is 0 and the cluster may be old.
const MAX_AHEAD_AT_JOIN: u64 = 1 << 62;

#[derive(Debug, Default)]
pub(crate) struct Events {
    clock: u64,
    /// Whether this node has completed its first exchange with a member. The user events in that
    /// exchange predate the join, so they are not delivered to the application.
    joined: bool,
    /// The recent user events, each with whether it was delivered to the application.
    window: Window<(Arc<UserEvent>, bool)>,
    /// The time from the Unix epoch to [`Instant::ZERO`].
    pub(super) wall_origin: Duration,
}

/// Encodes a message for the gossip queue.
pub(crate) fn encode(m: &Message) -> Arc<[u8]> {
    let mut bytes = Vec::new();
    wire::append_message(m, &mut bytes);
    bytes.into()
}

impl Events {
    /// Lamport time of the newest event that is known.
    pub(crate) const fn clock(&self) -> u64 {
        self.clock
    }

    /// The recent user events, oldest first, each with whether it was delivered to the application.
    pub(crate) fn recent(&self) -> impl ExactSizeIterator<Item = (&Arc<UserEvent>, bool)> {
        self.window.iter().map(|(_, (e, reported))| (e, *reported))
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

    /// Advances the Lamport clock to a received time. Returns `false` if that time is implausibly
    /// far ahead.
    fn witness(&mut self, cx: &mut Context, time: u64, joined: bool) -> bool {
        let limit = if joined { self.clock.saturating_add(MAX_AHEAD) } else { MAX_AHEAD_AT_JOIN };
        if time > limit {
            cx.count(Counter::ImplausibleEvents);
            return false;
        }
        self.clock = self.clock.max(time);
        true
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
        self.receive(cx, UserEvent { time, id, origin, name, payload }, true);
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
        if !self.witness(cx, key.0, report) {
            return;
        }
        cx.count(Counter::UserEvents);
        let event = Arc::new(e);
        self.window.insert(key, (Arc::clone(&event), report));
        if report {
            let message = encode(&Message::UserEvent((*event).clone()));
            cx.act(Action::SpreadEvent(key, message));
            cx.event(Event::User { event });
        }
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
        let all: Vec<UserEvent> = wanted.map(|(_, (e, _))| (**e).clone()).collect();
        out.extend(BoundedVec::parts(&all).map(Message::Events));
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
                cx.say(id, &missing);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
