//! User events in a run, and expectations about them.

use std::collections::BTreeMap;

use quorate_core::{Event, Node};

use super::{World, host::Order};
use crate::{
    checks::{Wrong, wrong},
    invariants::EventKey,
    scenario::{NodeSet, Topic, Viewers},
    trace::Kind,
};

/// The user events that applications have sent so far.
#[derive(Debug, Default)]
pub(super) struct Said {
    /// For each event name, the virtual time and the key of every event sent under it.
    events: BTreeMap<String, Vec<(u64, EventKey)>>,
}

impl World {
    /// Records that an application on host `h` has fired a user event, to check its delivery later.
    pub(super) fn fired(&mut self, h: usize, what: &Order, key: EventKey) {
        let (time, id) = key;
        let Order::Event(name) = what else { return };
        self.dirty = true;
        self.has_changed();
        self.cause = self.note(h, Kind::UserEvent, None, (0, time), || {
            (String::new(), format!("{name} {id} at {time}"))
        });
        self.checker.events.fires(key);
        self.said.events.entry(name.to_string()).or_default().push((self.now, key));
    }

    /// Handles a user event that the node at `h` delivers. Returns false for other events.
    pub(super) fn told_of_user(&mut self, h: usize, event: &Event) -> bool {
        let Event::User { event } = event else { return false };
        self.note(h, Kind::Told, None, (0, event.time), || {
            (String::new(), format!("{} {}", &*event.name, event.id))
        });
        let checked = self.checker.events.tells(h as u32, (event.time, event.id));
        self.check(h, checked);
        self.dirty = true;
        true
    }

    /// Checks that the Lamport clock for user events on `h` never goes back, and that the node
    /// keeps no more events than its limits allow.
    pub(super) fn checks_events(&mut self, h: usize, node: &Node) {
        if node.event_time() == 0 {
            return;
        }
        let remembered = node.recent_events().len();
        let queued = node.queued_events();
        let checked = self.checker.events.shows(h as u32, node.event_time(), remembered, queued);
        self.check(h, checked);
    }

    /// Checks that each of `viewers` has delivered all user events called `name` that were sent
    /// since its process started.
    pub(super) fn is_told(
        &self,
        name: &Topic,
        viewers: &Viewers,
        first: usize,
    ) -> Result<(), Wrong> {
        let all = self.said.events.get(name.as_str()).ok_or_else(|| unsent(name))?;
        let mut asked = false;
        for h in self.viewers(viewers, first) {
            for (_, key) in all.iter().filter(|(at, _)| self.hosts[h].started_at <= *at) {
                asked = true;
                if !self.checker.events.was_told(h as u32, key) {
                    return wrong(h, format!("n{h} did not deliver {name} of time {}", key.0));
                }
            }
        }
        if asked { Ok(()) } else { Err(Wrong::Nobody) }
    }

    /// Passes a command to each of the nodes.
    pub(super) fn order_each(&mut self, on: &NodeSet, order: impl Fn() -> Order) {
        self.each(on, |w, h| w.order(h, order()));
    }
}

fn unsent(name: &Topic) -> Wrong {
    Wrong::Unsent(name.to_string())
}
