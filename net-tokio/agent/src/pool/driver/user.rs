//! Sends and receives user events.

use std::sync::Arc;

use quorate_catalog::record::ServiceRecord;
use quorate_core::{Command, CommandOutcome, Event, Instant, Node, UserEvent, catalog::RecordKind};
use quorate_host::clock;

use crate::{
    catalog::{
        events::{EventBody, EventLog, Filters, FiredEvent},
        history::History,
    },
    pool::node::RequestError,
};

#[derive(Debug)]
pub(crate) struct UserEvents {
    log: Arc<EventLog>,
    history: Arc<History>,
}

impl UserEvents {
    pub(crate) const fn new(log: Arc<EventLog>, history: Arc<History>) -> Self {
        Self { log, history }
    }

    /// Sends an event to all members.
    pub(crate) fn fire(
        node: &mut Node,
        now: Instant,
        name: String,
        payload: Vec<u8>,
        filters: Filters,
    ) -> Result<FiredEvent, RequestError> {
        let wrapped = EventBody::new(&filters, payload.clone());
        let command = Command::UserEvent { name: name.clone(), payload: wrapped.encode() };
        match node.command(now, command) {
            Ok(CommandOutcome::Fired { id, time }) => {
                Ok(FiredEvent { id, name, payload, filters, version: EventBody::VERSION, time })
            }
            Ok(_) => Err(RequestError::Stopped),
            Err(e) => Err(e.into()),
        }
    }

    /// Handles an output of the gossip node if it concerns user events, and ignores it otherwise.
    pub(crate) fn on_event(&self, node: &Node, event: &Event) {
        match event {
            Event::User { event } => self.log_event(node, event),
            Event::Lost { .. } => self.recover(node),
            _ => {}
        }
    }

    /// After the gossip node's event queue has overflowed, adds the missed user events that the
    /// node still remembers.
    fn recover(&self, node: &Node) {
        for (event, told) in node.recent_events() {
            if told && self.log.is_missing(event) {
                self.log_event(node, event);
            }
        }
    }

    fn log_event(&self, node: &Node, event: &UserEvent) {
        let name = event.name.escape_debug();
        let id = event.id;
        let Some(wrapped) = EventBody::decode(&event.payload) else {
            return tracing::warn!(
                event = %name, event_id = %id,
                "event ignored: {name} id={id} (unknown format; upgrade this agent)"
            );
        };
        if let Some(mut at) = self.history.at(clock::since_epoch(), node.catalog().is_synced()) {
            at.event(id, event.name.as_str(), wrapped.payload(), wrapped.filters());
        }
        let local = node.local().record;
        let records = node.catalog().records(local.id);
        let services = records.filter(|(key, _)| key.kind == RecordKind::SERVICE);
        let services = services.filter_map(|(_, body)| ServiceRecord::decode(body));
        match wrapped.filters().matches(local.name.as_str(), services) {
            Ok(true) => {
                tracing::debug!(event = %name, event_id = %id, "event received: {name} id={id}");
                self.log.push(wrapped.into_event(event));
            }
            Ok(false) => {}
            Err(e) => tracing::warn!(
                event = %name, event_id = %id, error = %e,
                "event ignored: {name} id={id} error={e}"
            ),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use quorate_core::{Config, Durable, Event, Label, Limits, Name, NodeId, Pairs, Role};

    pub(crate) fn node(events: usize) -> Node {
        let config = Config {
            name: Name::new("n1").unwrap(),
            addr: ([127, 0, 0, 1], 8301).into(),
            label: Label::new("dc1").unwrap(),
            keys: None,
            role: Role::Client,
            tags: Pairs::new([("build", "1.2.3")]).unwrap(),
            meta: Pairs::default(),
            durable: Durable::new(NodeId::from_bytes([1; 16])),
            rejoin_after_leave: false,
            tuning: Arc::default(),
            limits: Arc::new(Limits { events, ..Limits::default() }),
        };
        let mut node = Node::new(config, [1; 32], Instant::ZERO).unwrap();
        let p = node.poll_persist().unwrap();
        node.handle_persisted(Instant::ZERO, p.token);
        node
    }

    fn events(log: &Arc<EventLog>) -> UserEvents {
        let history = History::new(NodeId::from_bytes([1; 16]));
        UserEvents::new(Arc::clone(log), Arc::new(history))
    }

    fn drain(events: &UserEvents, node: &mut Node) -> bool {
        let mut lost = false;
        while let Some(event) = node.poll_event() {
            lost |= matches!(event, Event::Lost { .. });
            events.on_event(node, &event);
        }
        lost
    }

    #[test]
    fn events_dropped_by_the_node_are_recovered_once() {
        let log = Arc::new(EventLog::default());
        let mut node = node(16);
        let events = events(&log);
        for i in 0..40 {
            let name = format!("e{i}");
            UserEvents::fire(&mut node, Instant::ZERO, name, vec![i], Filters::default()).unwrap();
        }
        assert!(drain(&events, &mut node));
        let mut names: Vec<_> = log.list(None).iter().map(|e| e.payload[0]).collect();
        names.sort_unstable();
        assert_eq!(names, (0..40).collect::<Vec<_>>());
        events.recover(&node);
        assert_eq!(log.list(None).len(), 40);
    }

    #[test]
    fn filters_are_applied() {
        let log = Arc::new(EventLog::default());
        let mut node = node(64);
        let events = events(&log);
        for pattern in ["^n1$", "^n2$"] {
            let filters = Filters { node: pattern.into(), ..Filters::default() };
            UserEvents::fire(&mut node, Instant::ZERO, pattern.into(), vec![], filters).unwrap();
        }
        assert!(!drain(&events, &mut node));
        assert_eq!(log.list(None).len(), 1);
    }
}
