//! Liveness connections: every member keeps an idle TCP stream to a few other members, its
//! observers. When its process dies, the kernel closes the streams, so the observers know within
//! milliseconds.
//!
//! A broken stream does not prove a failure, so it only triggers an immediate probe. The observers
//! of a member follow from the IDs alone (rendezvous hashing, Thaler and Ravishankar 1998), so few
//! streams have to be replaced when a member comes or goes.
//!
//! A host without power closes nothing. So a member sends a heartbeat in each probe interval, to
//! one observer after another, and says when the next one is due there. Heartbeats get no answer.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;
use siphasher::sip::SipHasher13;

use super::health;
use crate::{
    backoff::Backoff,
    error::JoinError,
    identity::NodeId,
    membership::{
        connection::Owner,
        context::{Action, Context, Outgoing, Reason},
        members::{Member, MemberChange, Members},
        timers::Timer,
    },
    stats::Counter,
    stream::StreamId,
    time::Instant,
    wire::{Heartbeat, Message, Reject, Sender},
};

/// After a change of the member list, this node waits between one and two times this long before it
/// chooses its observers again. A burst of joins then replaces its connections only once.
const OBSERVER_DELAY: Duration = Duration::from_millis(500);
/// The pause after a failed attempt to connect to an observer.
const RETRY: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(15));
/// The watched side sends a keep-alive this often, because a host that vanished cannot close its
/// streams.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// Number of missing keep-alives after which an observer closes a stream.
const MISSED_KEEP_ALIVES: u32 = 3;
/// Maximum number of probes per probe interval that broken liveness connections may trigger, since
/// many connections can break at the same time.
const PROBES_AFTER_BREAK: u32 = 8;
/// How late a heartbeat may be. The first value is for a steady member, which has had no packet
/// loss or delay lately, and the second for any other member.
const MARGIN: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(400));
/// The first protocol version with heartbeats. Observers with an older version are pinged instead.
const HEARTBEAT_VERSION: u8 = 4;

/// A member that this node has asked to watch it for failure, over the connection `stream`.
#[derive(Clone, Copy, Debug)]
struct Observer {
    stream: StreamId,
    /// Set once the observer has accepted: its generation, a number that rises when it restarts.
    accepted: Option<u64>,
    /// When the observer was last sent a heartbeat or, before the first one, when it accepted.
    served: Instant,
}

/// A member that this node observes.
#[derive(Clone, Copy, Debug)]
struct Observed {
    /// The liveness connection, which the observed member has opened.
    stream: StreamId,
    /// Whether the member's last heartbeat has arrived, and reported no recent packet loss or
    /// delay.
    steady: bool,
}

#[derive(Debug)]
pub(crate) struct Liveness {
    observers: BTreeMap<NodeId, Observer>,
    observed: BTreeMap<NodeId, Observed>,
    /// The pause between attempts to connect to observers. A successful attempt resets it.
    backoff: Backoff,
    /// Members that could not be reached or refused to observe this node. They are asked again at
    /// `retry_at`.
    unavailable: Vec<NodeId>,
    retry_at: Instant,
    /// Number of probes that broken liveness connections have triggered in this probe interval.
    probes_started: u32,
}

impl Default for Liveness {
    fn default() -> Self {
        Self {
            observers: BTreeMap::new(),
            observed: BTreeMap::new(),
            backoff: RETRY,
            unavailable: Vec::new(),
            retry_at: Instant::ZERO,
            probes_started: 0,
        }
    }
}

/// The rendezvous hash of two members: `member` chooses the observers with the highest weights.
fn weight(member: NodeId, observer: NodeId) -> u64 {
    let both = [*member.as_bytes(), *observer.as_bytes()];
    SipHasher13::new_with_keys(0x71_75_6f_72_61_74_65, 6).hash(both.as_flattened())
}

impl Liveness {
    /// The members that have agreed to watch this node for failure.
    pub(crate) fn observers(&self) -> impl Iterator<Item = NodeId> {
        self.observers.iter().filter(|(_, o)| o.accepted.is_some()).map(|(id, _)| *id)
    }

    fn observes(&self, id: NodeId) -> bool {
        self.observed.contains_key(&id)
    }

    /// The members that should observe this node: those with the highest [`weight`]. Members that
    /// did not accept are skipped until `retry_at`.
    fn best_observers(&self, cx: &Context, members: &Members) -> Vec<NodeId> {
        let me = members.my_id();
        let available = members.live_ids().iter().filter(|id| !self.unavailable.contains(id));
        let mut all: Vec<(u64, NodeId)> = available.map(|id| (weight(me, *id), *id)).collect();
        let k = cx.config.tuning.observers.min(all.len());
        if k > 0 {
            all.select_nth_unstable_by(k - 1, |a, b| b.cmp(a));
        }
        all.truncate(k);
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Schedules the next choice of this node's observers, after a short random delay.
    fn arm(cx: &mut Context) {
        if cx.config.tuning.observers > 0 && cx.is_running() {
            let at = cx.now + OBSERVER_DELAY + cx.rng.part_of(OBSERVER_DELAY);
            // Bring the timer forward if it is set far ahead, as during the backoff after a failed
            // connection.
            let later = |old| old > cx.now + 2 * OBSERVER_DELAY;
            if cx.timers.deadline(Timer::Observers).is_none_or(later) {
                cx.timers.set(Timer::Observers, at);
            }
        }
    }

    /// Opens missing streams to observers, and closes those that are not needed any more.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, members: &Members) {
        if cx.now >= self.retry_at {
            self.unavailable.clear();
        }
        let wanted = self.best_observers(cx, members);
        self.dismiss_old(cx, &wanted);
        for observer in wanted {
            if self.observers.contains_key(&observer) {
                continue;
            }
            let Some(to) = members.addr(observer) else { continue };
            match cx.open(to, Owner::Liveness(observer), cx.config.tuning.stream_timeout) {
                Some(stream) => {
                    let asked = Observer { stream, accepted: None, served: cx.now };
                    self.observers.insert(observer, asked);
                }
                None => self.retry_later(cx, None),
            }
        }
        if !self.unavailable.is_empty() {
            cx.timers.set_earlier(Timer::Observers, self.retry_at);
        }
    }

    /// Closes the streams to observers that are not in `wanted`. An established one is kept until
    /// its replacement has accepted, so that this node stays watched.
    fn dismiss_old(&mut self, cx: &mut Context, wanted: &[NodeId]) {
        let accepted = |id: &&NodeId| self.observers().any(|o| o == **id);
        let mut vacant = wanted.len() - wanted.iter().filter(accepted).count();
        let mut old = Vec::new();
        self.observers.retain(|id, o| {
            let stays = wanted.contains(id) || vacant > 0 && o.accepted.is_some();
            if !stays {
                old.push(*o);
            } else if !wanted.contains(id) {
                vacant -= 1;
            }
            stays
        });
        old.into_iter().for_each(|o| o.dismiss(cx));
    }

    fn retry_later(&mut self, cx: &mut Context, observer: Option<NodeId>) {
        if !cx.is_running() {
            return;
        }
        let again = cx.now + self.backoff.pause();
        cx.timers.set_if_idle(Timer::Observers, again);
        if self.unavailable.is_empty() {
            self.retry_at = again;
            self.backoff.grow();
        }
        if let Some(id) = observer.filter(|id| !self.unavailable.contains(id)) {
            self.unavailable.push(id);
            // Choose observers again soon, so that another member replaces the unavailable one
            // until the retry.
            Self::arm(cx);
        }
    }

    // ---- the watched side ----

    /// Sends a heartbeat to the observer that has waited longest. `false` if there is none.
    pub(crate) fn beat(&mut self, cx: &mut Context, members: &Members, steady: bool) -> bool {
        let turns = u32::try_from(self.observers().count()).unwrap_or(1);
        let accepted = self.observers.iter_mut().filter(|(_, o)| o.accepted.is_some());
        let Some((&id, observer)) = accepted.min_by_key(|(_, o)| o.served) else { return false };
        observer.served = cx.now;
        match members.addr(id) {
            Some(to) if members.version_with(cx, id) >= Some(HEARTBEAT_VERSION) => {
                let next = health::scaled(cx, cx.config.tuning.probe_interval) * turns;
                let next_ms = u32::try_from(next.as_millis()).unwrap_or(u32::MAX);
                cx.send(to, Outgoing::Heartbeat { id, next_ms, steady });
            }
            _ => cx.act(Action::Probe(id, Reason::Contact)),
        }
        true
    }

    pub(crate) fn on_keep_alive_timer(&self, cx: &mut Context) {
        for o in self.observers.values().filter(|o| o.accepted.is_some()) {
            cx.say(o.stream, &[Message::KeepAlive(())]);
        }
        if !self.observers.is_empty() {
            cx.timers.set(Timer::KeepAlive, cx.now + KEEP_ALIVE);
        }
    }

    // ---- the observing side ----

    /// Accepts or refuses a member's request to observe it. `target` is the node that the member
    /// expects at this address.
    pub(crate) fn on_hello(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        from: Sender,
        target: NodeId,
    ) {
        let same_run =
            |m: &Member| m.is_live() && m.claim.version().generation == from.version.generation;
        let known = members.get(from.id).is_some_and(same_run);
        let room = self.observes(from.id) || self.observed.len() < cx.config.limits.watched;
        let wanted = cx.config.tuning.observers > 0 && target == members.my_id();
        if !(known && room && wanted) {
            cx.count(Counter::WatchesRefused);
            cx.say_last(id, Message::Reject(Reject::Unavailable));
            return;
        }
        if let Some(s) = cx.streams.get_mut(&id) {
            s.owner = Owner::Liveness(from.id);
        }
        if let Some(old) = self.observed.insert(from.id, Observed { stream: id, steady: false }) {
            dismiss(cx, old.stream);
        }
        cx.say(id, &[Message::Watching(members.sender())]);
        expect_keep_alive(cx, id);
        set_default_deadline(cx, from.id);
    }

    pub(crate) fn on_heartbeat(&mut self, cx: &mut Context, h: &Heartbeat) {
        let Some(o) = self.observed.get_mut(&h.from.id) else { return };
        o.steady = h.steady;
        let next = Duration::from_millis(h.next_ms.into()).min(KEEP_ALIVE);
        let margin = health::scaled(cx, if h.steady { MARGIN.0 } else { MARGIN.1 });
        cx.timers.set(Timer::Overdue(h.from.id), cx.now + next + margin);
    }

    /// Counts a ping as a heartbeat if the observed member's version is too old to send heartbeats.
    pub(crate) fn on_ping(&self, cx: &mut Context, members: &Members, from: NodeId) {
        if self.observes(from) && members.version_with(cx, from) < Some(HEARTBEAT_VERSION) {
            set_default_deadline(cx, from);
        }
    }

    /// Sets a new deadline for a member whose heartbeat is overdue. Returns whether it was free of
    /// packet loss and delays until now, or `None` if this node does not observe it.
    pub(crate) fn on_overdue(&mut self, cx: &mut Context, id: NodeId) -> Option<bool> {
        let o = self.observed.get_mut(&id)?;
        set_default_deadline(cx, id);
        Some(core::mem::take(&mut o.steady))
    }

    // ---- both sides ----

    /// Handles a message on a liveness connection. Returns whether the other side has closed the
    /// connection on purpose.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        id: StreamId,
        m: &Message,
    ) -> Result<bool, JoinError> {
        match m {
            Message::Watching(s) if !id.is_accepted() => {
                // Check the ID, because another member may have taken the observer's address.
                let asked = self.observers.get_mut(&s.id).filter(|o| o.stream == id);
                let o = asked.ok_or(JoinError::NotQuorate)?;
                o.accepted = Some(s.version.generation);
                o.served = cx.now;
                self.backoff.reset();
                cx.timers.stop(Timer::Stream(id));
                cx.timers.set_if_idle(Timer::KeepAlive, cx.now + KEEP_ALIVE);
                if self.observers.len() > cx.config.tuning.observers {
                    Self::arm(cx);
                }
                cx.act(Action::Verified(s.id));
            }
            Message::KeepAlive(()) if id.is_accepted() => expect_keep_alive(cx, id),
            Message::Done(()) => return Ok(true),
            Message::Reject(_) => return Err(JoinError::Unavailable),
            _ => return Err(cx.malformed()),
        }
        Ok(false)
    }

    /// Handles the end of a liveness connection that this node did not close. If it broke, returns
    /// the member at the other end, which should be probed immediately.
    pub(crate) fn on_end(
        &mut self,
        cx: &mut Context,
        id: StreamId,
        other: NodeId,
        on_purpose: bool,
    ) -> Option<NodeId> {
        let established = if id.is_accepted() {
            self.observed.retain(|_, o| o.stream != id);
            true
        } else {
            let accepted = self.observers.get(&other).is_some_and(|o| o.accepted.is_some());
            self.observers.retain(|_, o| o.stream != id);
            let unavailable = if accepted { None } else { Some(other) };
            self.retry_later(cx, unavailable);
            accepted
        };
        if !established || on_purpose {
            return None;
        }
        cx.count(Counter::WatchesBroken);
        if self.probes_started >= PROBES_AFTER_BREAK || !cx.is_running() {
            return None;
        }
        self.probes_started += 1;
        Some(other)
    }

    /// Resets the limit on probes after broken streams, at the start of a probe interval.
    pub(crate) const fn refill(&mut self) {
        self.probes_started = 0;
    }

    pub(crate) fn on_change(&mut self, cx: &mut Context, members: &Members, c: &MemberChange) {
        let id = c.id();
        let generation = c.after.version().generation;
        if !c.is_live() || c.restarted() {
            // The member is gone or has restarted, so its old connections are dead even if no reset
            // has arrived.
            if let Some(o) = self.observed.remove(&id) {
                dismiss(cx, o.stream);
            }
            let old = |o: &Observer| !c.is_live() || o.accepted.is_some_and(|g| g < generation);
            if let Some(o) = self.observers.get(&id).copied().filter(old) {
                self.observers.remove(&id);
                o.dismiss(cx);
            }
        }
        let has_new_status = c.is_live() != c.was_live() || c.restarted();
        if has_new_status && self.may_change(cx, members, id) {
            Self::arm(cx);
        }
    }

    /// Whether the arrival or loss of this member can change which observers this node should have.
    /// This check avoids needless scans of a large member list.
    fn may_change(&self, cx: &Context, members: &Members, id: NodeId) -> bool {
        let me = members.my_id();
        self.observers.len() != cx.config.tuning.observers
            || self.observers.keys().any(|o| weight(me, *o) <= weight(me, id))
    }

    /// Closes a liveness connection whose gossip key was removed, and schedules a new choice of
    /// observers to replace it.
    pub(crate) fn renew(&mut self, cx: &mut Context, id: StreamId) {
        self.observers.retain(|_, o| o.stream != id);
        self.observed.retain(|_, o| o.stream != id);
        dismiss(cx, id);
        Self::arm(cx);
    }

    /// This node leaves: closes all streams.
    pub(crate) fn stop(&mut self, cx: &mut Context) {
        cx.timers.stop(Timer::Observers);
        cx.timers.stop(Timer::KeepAlive);
        let all = core::mem::take(self);
        all.observers.into_values().for_each(|o| o.dismiss(cx));
        all.observed.into_values().for_each(|o| dismiss(cx, o.stream));
    }
}

fn expect_keep_alive(cx: &mut Context, id: StreamId) {
    cx.timers.set(Timer::Stream(id), cx.now + KEEP_ALIVE * MISSED_KEEP_ALIVES);
}

/// Sets the heartbeat deadline for an observed member that has not said when its next one is due.
/// It gets enough time to contact each of its observers twice, because older versions need that.
fn set_default_deadline(cx: &mut Context, id: NodeId) {
    let t = &cx.config.tuning;
    let turns = 2 * u32::try_from(t.observers).unwrap_or(1);
    let wait = health::scaled(cx, t.probe_interval * turns + MARGIN.1);
    cx.timers.set(Timer::Overdue(id), cx.now + wait);
}

/// Closes a stream on purpose. The other side is told, so that it does not probe this node.
fn dismiss(cx: &mut Context, id: StreamId) {
    cx.say_last(id, Message::Done(()));
}

impl Observer {
    fn dismiss(self, cx: &mut Context) {
        if self.accepted.is_some() {
            dismiss(cx, self.stream);
        } else {
            cx.abort(self.stream);
        }
    }
}
