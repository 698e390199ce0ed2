//! Filters the result of an event watch, so that its handler gets each event only once.

use std::collections::VecDeque;

use hyper::body::Bytes;
use serde_json::Value;

use crate::config::subject::EVENTS;

/// Number of event IDs to remember. It is more than one agent lists, because successive responses
/// may come from different agents.
const MAX_SEEN_EVENTS: usize = 1024;

/// Remembers the events to withhold from a handler: those it has received, and those from before
/// its watch began.
#[derive(Debug)]
pub(crate) enum SeenEvents {
    /// The watch is not about events, so each state is passed on unchanged.
    State,
    /// The watch is about events, and only unseen ones are passed on.
    Events {
        /// The IDs of the events seen so far, the latest last.
        known: VecDeque<String>,
        /// Whether the events in the next response predate the watch, and so are only remembered.
        are_old: bool,
    },
}

impl SeenEvents {
    /// Creates the filter for a watch that begins now. The events in its first answer count as old.
    pub(crate) fn new(path: &str) -> Self {
        match path.starts_with(EVENTS) {
            true => Self::Events { known: VecDeque::new(), are_old: true },
            false => Self::State,
        }
    }

    /// Creates a filter that withholds only the events with the IDs in `old`, which are from the
    /// local datacenter. For a watch that names a datacenter, it behaves like [`Self::new`]
    /// instead.
    pub(crate) fn after(old: impl IntoIterator<Item = String>, path: &str) -> Self {
        match Self::new(path) {
            Self::Events { .. } if !path.contains("dc=") => {
                Self::Events { known: old.into_iter().collect(), are_old: false }
            }
            news => news,
        }
    }

    /// Removes the events already seen from a watch's result. `None` if no event is left.
    pub(crate) fn of(&mut self, state: Bytes) -> Option<Bytes> {
        let Self::Events { known, are_old } = self else { return Some(state) };
        // An answer that is not a list has no event IDs, so it is passed on unchanged.
        let Ok(mut events) = serde_json::from_slice::<Vec<Value>>(&state) else {
            return Some(state);
        };
        let are_old = std::mem::replace(are_old, false);
        events.retain(|event| {
            let Some(id) = event.get("ID").and_then(Value::as_str) else { return true };
            let is_new = !known.iter().any(|known| known == id);
            if is_new {
                known.push_back(id.to_owned());
            }
            is_new && !are_old
        });
        known.drain(..known.len().saturating_sub(MAX_SEEN_EVENTS));
        (!events.is_empty()).then(|| Value::Array(events).to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(ids: &[u32]) -> Bytes {
        let events = ids.iter().map(|id| format!(r#"{{"ID":"{id}","Name":"deploy"}}"#));
        format!("[{}]", events.collect::<Vec<_>>().join(",")).into()
    }

    #[test]
    fn each_event_comes_once_also_from_another_agent() {
        let mut news = SeenEvents::new("/v1/event/list?");
        assert_eq!(news.of(list(&[1, 2])), None);
        assert_eq!(news.of(list(&[1, 2, 3, 4])), Some(list(&[3, 4])));
        // A restarted agent lists no events. If another agent then lists the old ones, they are not
        // new.
        assert_eq!(news.of(list(&[])), None);
        assert_eq!(news.of(list(&[1, 2, 3, 4])), None);
        assert_eq!(news.of(list(&[2, 3, 4, 5])), Some(list(&[5])));
        for id in 6..3000 {
            news.of(list(&[id]));
        }
        assert!(matches!(news, SeenEvents::Events { known, .. } if known.len() == MAX_SEEN_EVENTS));
    }

    #[test]
    fn an_agent_knows_its_own_old_events() {
        let after = |path| SeenEvents::after(["1".to_owned()], path).of(list(&[1, 2]));
        assert_eq!(after("/v1/event/list?name=deploy"), Some(list(&[2])));
        assert_eq!(after("/v1/event/list?name=deploy&dc=dc2"), None);
    }

    #[test]
    fn other_states_are_whole() {
        let mut news = SeenEvents::new("/v1/catalog/nodes?");
        assert_eq!(news.of(list(&[1])), Some(list(&[1])));
        assert_eq!(news.of(list(&[1])), Some(list(&[1])));
    }
}
