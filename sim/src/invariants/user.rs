//! Checks invariant S12: a user event is delivered at most once to each process, and the Lamport
//! clock for events never goes back.

use std::collections::BTreeSet;

use quorate_core::{EVENT_QUEUE, EVENT_WINDOW, EventId};

use super::{Invariant, Violation, broken};

/// Lamport time and id of an event.
pub type EventKey = (u64, EventId);

/// The user events that one process has delivered, and its Lamport clock.
#[derive(Clone, Debug, Default)]
struct Hearer {
    told: BTreeSet<EventKey>,
    clock: u64,
}

/// Records which user events were sent in a run, and which each process has delivered.
#[derive(Clone, Debug, Default)]
pub struct Events {
    fired: BTreeSet<EventKey>,
    hearers: Vec<Hearer>,
}

impl Events {
    fn hearer(&mut self, at: u32) -> &mut Hearer {
        let at = at as usize;
        if self.hearers.len() <= at {
            self.hearers.resize_with(at + 1, Hearer::default);
        }
        &mut self.hearers[at]
    }

    /// Forgets the delivered events and the clock of host `at`, because a new process starts there.
    pub fn starts(&mut self, at: u32) {
        *self.hearer(at) = Hearer::default();
    }

    /// Records that an application has fired the user event `key`.
    pub fn fires(&mut self, key: EventKey) {
        self.fired.insert(key);
    }

    /// The process at `at` delivered an event to its application.
    ///
    /// # Errors
    ///
    /// Fails if the process has delivered the event before, or nobody has sent it (S12).
    pub fn tells(&mut self, at: u32, key: EventKey) -> Result<(), Violation> {
        let (time, id) = key;
        if !self.fired.contains(&key) {
            return broken(Invariant::S12, format!("event {id} of time {time} was never sent"));
        }
        if !self.hearer(at).told.insert(key) {
            return broken(Invariant::S12, format!("event {id} of time {time} is delivered twice"));
        }
        Ok(())
    }

    /// Whether the process at index `at` has delivered the event `key`.
    pub fn was_told(&self, at: u32, key: &EventKey) -> bool {
        self.hearers.get(at as usize).is_some_and(|h| h.told.contains(key))
    }

    /// Checks a node's Lamport clock for user events, and how many events it remembers and queues.
    ///
    /// # Errors
    ///
    /// Fails if the clock went back (S12), or the node keeps more events than its limits allow
    /// (S8).
    pub fn shows(
        &mut self,
        at: u32,
        clock: u64,
        remembered: usize,
        queued: usize,
    ) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.hearer(at).clock, clock);
        if clock < before {
            let message = format!("the event clock goes from {before} to {clock}");
            return broken(Invariant::S12, message);
        }
        if remembered > EVENT_WINDOW || queued > EVENT_QUEUE {
            let message = format!("{remembered} events remembered, {queued} queued");
            return broken(Invariant::S8, message);
        }
        Ok(())
    }
}
