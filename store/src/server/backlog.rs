//! Backpressure for writes: a window of writes in progress, and fair queues in front of it.
//!
//! The Raft log and a TCP connection are both first in, first out. If either took every write at
//! once, one caller's burst would delay everybody, until writes time out after they have used the
//! network. So the leader has a [`Backlog`] in front of its log, and each agent has one in front of
//! its connection to the leader. A write that waits too long is refused before it has any effect.
//!
//! Callers with waiting writes get equal shares of the bytes (self-clocked fair queuing, Golestani
//! 1994). Small writes, such as locks, have their own window and queues, because without ACLs the
//! programs on one host are the same caller.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use siphasher::sip::SipHasher13;

use super::{Call, Request};
use crate::{encoding::encoded_size, manage::Manage};

/// Longest wait of a write in one backlog. A write passes two backlogs, and then still has to
/// commit within the agent's `REQUEST_TIMEOUT`.
const MAX_WAIT: Duration = Duration::from_secs(6);
/// Maximum size of the waiting small writes, and of the waiting large ones.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// The window has room for what was finished in this time, so it adapts to links and disks.
const WINDOW_TIME: Duration = Duration::from_millis(250);
/// The smallest window with up to two followers. It holds two KV values of the largest default
/// size, so that the network carries one while the disks write the other.
const MIN_WINDOW_BYTES: usize = 1 << 20;
const MAX_WINDOW_BYTES: usize = 8 << 20;
/// The largest weight of a small write.
const SMALL_BYTES: usize = 4 << 10;
/// What each write weighs besides its data, because tiny writes cost time and memory, too.
const OVERHEAD_BYTES: usize = 512;

/// Identifies a caller, for fairness: a token and, for writes, the agent at which it is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin(u64);

impl Origin {
    pub(super) fn new(agent: u64, secret: &str) -> Self {
        Self(SipHasher13::new_with_keys(agent, 0).hash(secret.as_bytes()))
    }
}

impl Call {
    /// Whose share this request uses, if its agent is honest.
    pub fn origin(&self) -> Origin {
        let agent = self.attempt.map_or(0, |attempt| attempt.name.writer);
        Origin::new(agent, self.caller.secret())
    }

    /// The bytes that a write takes in a [`Backlog`]. `None` for other requests, which never wait
    /// in one.
    pub fn weight(&self) -> Option<usize> {
        match &self.request {
            Request::Write(command) => Some(weight_of(command)),
            Request::Manage(request) => request.weight(),
            _ => None,
        }
    }
}

impl Manage {
    /// See [`Call::weight`].
    pub(super) fn weight(&self) -> Option<usize> {
        (!self.is_read()).then(|| weight_of(self))
    }
}

pub(super) fn weight_of(write: &impl serde::Serialize) -> usize {
    encoded_size(write) + OVERHEAD_BYTES
}

/// What becomes of a write that leaves a [`Backlog`].
#[derive(Debug, PartialEq, Eq)]
pub enum Turn<T> {
    /// The window has room. Call [`Backlog::begin`] if the write is carried out.
    Admitted(T),
    /// The write has waited too long, or too many writes wait.
    Refused(T),
}

/// The writes that wait for a slow resource. All times are readings of one monotonic clock.
#[derive(Debug)]
pub struct Backlog<T> {
    small: SizeClass<T>,
    large: SizeClass<T>,
    refused: VecDeque<T>,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        Self { small: SizeClass::new(), large: SizeClass::new(), refused: VecDeque::new() }
    }
}

impl<T> Backlog<T> {
    const fn class(&mut self, weight: usize) -> &mut SizeClass<T> {
        if weight <= SMALL_BYTES { &mut self.small } else { &mut self.large }
    }

    /// Sets the number of servers to which each write is sent. The copies share the leader's link,
    /// so the smallest window shrinks as they get more, and always takes the same time to send.
    pub(super) const fn set_followers(&mut self, followers: usize) {
        self.small.window.followers = followers;
        self.large.window.followers = followers;
    }

    /// Whether a new write has to go through [`Backlog::push`]. Otherwise it may begin at once.
    pub fn must_wait(&mut self, now: Duration, weight: usize) -> bool {
        let class = self.class(weight);
        !class.queues.is_empty() || !class.window.has_room(now)
    }

    /// Lets a write wait. If too many wait, the caller with the most loses its newest writes.
    pub fn push(&mut self, now: Duration, origin: Origin, weight: usize, item: T) {
        self.class(weight).push(origin, Waiter { since: now, weight, item });
        while let Some(item) = self.class(weight).take_excess() {
            self.refused.push_back(item);
        }
    }

    /// The next write that waits no longer. Call this until `None` after each batch of changes.
    pub fn poll(&mut self, now: Duration) -> Option<Turn<T>> {
        if let Some(item) = self.refused.pop_front() {
            return Some(Turn::Refused(item));
        }
        self.small.admit(now).or_else(|| self.large.admit(now)).map(Turn::Admitted)
    }

    /// Removes a waiting write, even if the window is full.
    pub(super) fn take_any(&mut self) -> Option<T> {
        self.refused.pop_front().or_else(|| self.small.pop()).or_else(|| self.large.pop())
    }

    /// Refuses the writes that have waited too long. Call this regularly while writes wait.
    pub fn expire(&mut self, now: Duration) {
        self.small.expire(now, &mut self.refused);
        self.large.expire(now, &mut self.refused);
    }

    /// Takes room in the window.
    pub const fn begin(&mut self, weight: usize) {
        self.class(weight).window.used += weight;
    }

    /// Gives back the room that [`Backlog::begin`] has taken.
    pub fn finish(&mut self, now: Duration, weight: usize) {
        self.class(weight).window.finish(now, weight);
    }

    /// The weight of all waiting writes.
    pub const fn waiting_bytes(&self) -> usize {
        self.small.bytes + self.large.bytes
    }
}

/// Limits the bytes in progress.
///
/// A slow disk finishes a whole window at once, after several periods. Such a batch counts only
/// with its share for one period. Otherwise the window would never shrink, and the write that
/// overshoots it would make each batch larger and slower than the one before.
#[derive(Debug, Default)]
struct Window {
    used: usize,
    /// See [`Backlog::set_followers`].
    followers: usize,
    /// The number of the current period. A period lasts for [`WINDOW_TIME`].
    period: u128,
    /// The bytes that were finished in the current period.
    finished: usize,
    /// The bytes that were finished in the period before.
    finished_before: usize,
    /// The last period in which a write was finished, or none was in progress.
    last_progress: u128,
    /// The number of whole periods without progress directly before the current one.
    silent_periods: u128,
}

impl Window {
    const fn advance(&mut self, now: Duration) {
        let period = now.as_millis() / WINDOW_TIME.as_millis();
        if self.used == 0 {
            self.last_progress = period;
        }
        if period != self.period {
            self.silent_periods = period.saturating_sub(self.last_progress + 1);
            self.finished_before = if period == self.period + 1 { self.finished } else { 0 };
            self.finished = 0;
            self.period = period;
        }
    }

    fn finish(&mut self, now: Duration, weight: usize) {
        self.advance(now);
        self.used -= weight;
        self.last_progress = self.period;
        let periods = usize::try_from(self.silent_periods + 1).unwrap_or(usize::MAX);
        self.finished = self.finished.saturating_add(weight / periods);
    }

    fn has_room(&mut self, now: Duration) -> bool {
        self.advance(now);
        let carried = self.finished.max(self.finished_before);
        let smallest = 2 * MIN_WINDOW_BYTES / self.followers.max(2);
        self.used < carried.clamp(smallest, MAX_WINDOW_BYTES)
    }
}

#[derive(Debug)]
struct Waiter<T> {
    since: Duration,
    weight: usize,
    item: T,
}

/// The waiting writes of one caller. It is never empty.
#[derive(Debug)]
struct Queue<T> {
    waiters: VecDeque<Waiter<T>>,
    bytes: usize,
    /// The value of [`SizeClass::served`] at which the first write is due.
    due: u64,
}

/// The small writes, or the large ones.
#[derive(Debug)]
struct SizeClass<T> {
    window: Window,
    queues: BTreeMap<Origin, Queue<T>>,
    /// The keys of `queues`, ordered by [`Queue::due`].
    order: BTreeSet<(u64, Origin)>,
    /// Virtual time: the bytes that a caller would have got if it had always had a waiting write.
    served: u64,
    bytes: usize,
}

impl<T> SizeClass<T> {
    fn new() -> Self {
        let window = Window::default();
        Self { window, queues: BTreeMap::new(), order: BTreeSet::new(), served: 0, bytes: 0 }
    }

    fn push(&mut self, origin: Origin, waiter: Waiter<T>) {
        let queue = self.queues.entry(origin).or_insert_with(|| {
            let due = self.served + waiter.weight as u64;
            self.order.insert((due, origin));
            Queue { waiters: VecDeque::new(), bytes: 0, due }
        });
        queue.bytes += waiter.weight;
        self.bytes += waiter.weight;
        queue.waiters.push_back(waiter);
    }

    /// Removes the write that `choose` takes from a caller's queue. The caller keeps its place.
    fn take(
        &mut self,
        origin: Origin,
        choose: impl FnOnce(&mut VecDeque<Waiter<T>>) -> Option<Waiter<T>>,
    ) -> Option<T> {
        let queue = self.queues.get_mut(&origin)?;
        let waiter = choose(&mut queue.waiters)?;
        queue.bytes -= waiter.weight;
        self.bytes -= waiter.weight;
        if queue.waiters.is_empty() {
            self.order.remove(&(queue.due, origin));
            self.queues.remove(&origin);
        }
        Some(waiter.item)
    }

    fn admit(&mut self, now: Duration) -> Option<T> {
        if self.queues.is_empty() || !self.window.has_room(now) { None } else { self.pop() }
    }

    /// Removes the write that is due first.
    fn pop(&mut self) -> Option<T> {
        let (due, origin) = self.order.pop_first()?;
        self.served = due;
        let item = self.take(origin, VecDeque::pop_front);
        if let Some(queue) = self.queues.get_mut(&origin) {
            queue.due = due + queue.waiters[0].weight as u64;
            self.order.insert((queue.due, origin));
        }
        debug_assert_eq!(self.order.len(), self.queues.len(), "each caller has one place");
        item
    }

    fn take_excess(&mut self) -> Option<T> {
        if self.bytes <= MAX_WAITING_BYTES {
            return None;
        }
        let (&origin, _) = self.queues.iter().max_by_key(|(_, queue)| queue.bytes)?;
        self.take(origin, VecDeque::pop_back)
    }

    fn expire(&mut self, now: Duration, refused: &mut VecDeque<T>) {
        let is_late = |waiter: &mut Waiter<T>| now >= waiter.since + MAX_WAIT;
        for origin in Vec::from_iter(self.queues.keys().copied()) {
            while let Some(item) = self.take(origin, |waiters| waiters.pop_front_if(is_late)) {
                refused.push_back(item);
            }
        }
    }
}
