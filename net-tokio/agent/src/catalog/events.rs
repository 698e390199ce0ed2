//! User events: filters, and the list of recent events.
//!
//! As in Consul, filters are sent with the event. Each receiver checks whether they match.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use quorate_catalog::topics::Topic;
use quorate_core::UserEvent;
use quorate_host::sync::Lock as _;

use crate::catalog::changes::Changes;

pub(crate) use quorate_catalog::events::EventBody;
pub use quorate_catalog::events::{FilterError, Filters, FiredEvent};

/// Number of events to keep, as in Consul.
const MAX_EVENTS: usize = 256;

/// The last 256 events, in the order of their arrival.
#[derive(Debug, Default)]
pub struct EventLog {
    events: Mutex<VecDeque<Arc<FiredEvent>>>,
    /// How many of the oldest events `hide_all` has hidden. It changes under the lock of `events`.
    hidden: AtomicUsize,
    changes: Arc<Changes>,
}

impl EventLog {
    /// Creates an empty log. New events wake the queries that wait for [`Topic::Events`].
    pub fn new(changes: Arc<Changes>) -> Self {
        Self { events: Mutex::default(), hidden: AtomicUsize::new(0), changes }
    }

    /// Adds an event, and wakes blocking queries.
    pub fn push(&self, e: FiredEvent) {
        let mut events = self.events.locked();
        if events.len() >= MAX_EVENTS {
            events.pop_front();
            let hidden = self.hidden.load(Ordering::Relaxed);
            self.hidden.store(hidden.saturating_sub(1), Ordering::Relaxed);
        }
        events.push_back(Arc::new(e));
        drop(events);
        self.changes.wake(&Topic::Events);
    }

    /// Hides all current events from listings. They stay stored, so that `is_missing` does not
    /// report them, which would add them again.
    #[doc(hidden)]
    pub fn hide_all(&self) {
        let events = self.events.locked();
        self.hidden.store(events.len(), Ordering::Relaxed);
    }

    /// Whether an event is missing although it is recent enough to be in the list.
    pub(crate) fn is_missing(&self, e: &UserEvent) -> bool {
        let events = self.events.locked();
        let key = (e.time, e.id);
        let oldest = events.iter().map(|x| (x.time, x.id)).min();
        let newer = events.len() < MAX_EVENTS || oldest.is_some_and(|oldest| key > oldest);
        newer && !events.iter().any(|x| (x.time, x.id) == key)
    }

    /// The events with this name, or all events. The oldest comes first.
    pub fn list(&self, name: Option<&str>) -> Vec<Arc<FiredEvent>> {
        let wanted = |e: &&Arc<FiredEvent>| name.is_none_or(|n| e.name == n);
        let events = self.events.locked();
        events.iter().skip(self.hidden.load(Ordering::Relaxed)).filter(wanted).cloned().collect()
    }

    /// The index of a list for blocking queries. As in Consul, it is the XOR of both halves of the
    /// last event's ID, or 1 for an empty list. A new event changes the index, but not always
    /// upwards.
    pub fn index(list: &[Arc<FiredEvent>]) -> u64 {
        let Some(last) = list.last() else { return 1 };
        let bits = u128::from_be_bytes(*last.id.as_bytes());
        let half = |x: u128| u64::try_from(x & u128::from(u64::MAX)).unwrap_or(u64::MAX);
        (half(bits >> 64) ^ half(bits)).max(1)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::EventId;

    use super::*;

    fn event(n: u8, time: u64, name: &str) -> FiredEvent {
        let id = EventId::from_bytes([n; 16]);
        let name = name.to_owned();
        FiredEvent { id, name, payload: vec![], filters: Filters::default(), version: 1, time }
    }

    #[test]
    fn the_last_256_events_are_kept() {
        let log = EventLog::default();
        assert_eq!(EventLog::index(&log.list(None)), 1);
        for i in 0..300 {
            log.push(event(1, i, if i % 2 == 0 { "even" } else { "odd" }));
        }
        let all = log.list(None);
        assert_eq!((all.len(), all[0].time, all[255].time), (256, 44, 299));
        assert_eq!(log.list(Some("odd")).len(), 128);
        assert_eq!(log.list(Some("none")).len(), 0);
        log.hide_all();
        log.push(event(1, 300, "new"));
        assert_eq!(Vec::from_iter(log.list(None).iter().map(|e| e.time)), [300]);
    }

    #[test]
    fn the_index_is_calculated_as_in_consul() {
        let mut e = event(0, 1, "x");
        let id = 0xb54fe110_7af5_cafc_d1fb_afc8ba432b1c_u128;
        e.id = EventId::from_bytes(id.to_be_bytes());
        assert_eq!(e.id.to_string(), "b54fe110-7af5-cafc-d1fb-afc8ba432b1c");
        assert_eq!(EventLog::index(&[Arc::new(e)]), 0xb54f_e110_7af5_cafc ^ 0xd1fb_afc8_ba43_2b1c);
    }
}
