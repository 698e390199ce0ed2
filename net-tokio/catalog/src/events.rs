//! User events and their filters: regular expressions on node names, services and their tags.
//!
//! Patterns arrive over the network. Their memory is limited, and matching takes linear time.

use quorate_core::{EventId, UserEvent};
use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::record::ServiceRecord;

/// Maximum size of a compiled pattern. It is small because patterns are compiled on the gossip
/// task, where they delay packets.
const COMPILED_BYTES: usize = 64 << 10;

/// A user event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FiredEvent {
    /// The event's ID.
    pub id: EventId,
    /// The event's name.
    pub name: String,
    /// The payload.
    pub payload: Vec<u8>,
    /// The filters that select the agents which receive the event.
    pub filters: Filters,
    /// The version of the event's format, currently 1.
    pub version: u8,
    /// The event's Lamport time.
    pub time: u64,
}

/// Regular expressions that select agents. An empty one matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filters {
    /// Pattern for the node's name.
    pub node: String,
    /// Pattern for the names of the agent's services.
    pub service: String,
    /// Pattern for the tags of the matching service.
    pub tag: String,
}

/// Why a filter cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The pattern is not a valid regular expression, or too large.
    #[error("Invalid {which} filter '{text}': {cause}{}", place(*.at))]
    Pattern {
        /// `node`, `service` or `tag`.
        which: &'static str,
        /// The pattern.
        text: String,
        /// The cause.
        cause: String,
        /// The position of the error, counted in characters from 1, if it is known.
        at: Option<usize>,
    },
    /// A tag pattern without a service pattern.
    #[error("Cannot provide tag filter without service filter")]
    TagWithoutService,
}

fn place(at: Option<usize>) -> String {
    at.map_or_else(String::new, |n| format!(" (at character {n})"))
}

/// Compiles a pattern. As in Go, classes such as `\w` are ASCII only.
fn compile(which: &'static str, text: &str) -> Result<Option<Regex>, FilterError> {
    if text.is_empty() {
        return Ok(None);
    }
    let built = RegexBuilder::new(text).unicode(false).size_limit(COMPILED_BYTES).build();
    built.map(Some).map_err(|e| {
        let text_of_error = e.to_string();
        // The message marks the position with a caret below the pattern, indented by 4 spaces.
        let is_caret = |l: &&str| l.contains('^') && l.trim_matches([' ', '^']).is_empty();
        let caret = text_of_error.lines().find(is_caret).and_then(|l| l.find('^'));
        let at = caret.and_then(|column| (column + 1).checked_sub(4));
        let cause = text_of_error.lines().last().unwrap_or_default();
        let cause = cause.strip_prefix("error: ").unwrap_or(cause).to_owned();
        FilterError::Pattern { which, text: text.to_owned(), cause, at }
    })
}

impl Filters {
    /// Checks all patterns.
    ///
    /// # Errors
    /// Fails if a pattern is invalid, or if there is a tag filter without a service filter.
    pub fn check(&self) -> Result<(), FilterError> {
        if !self.tag.is_empty() && self.service.is_empty() {
            return Err(FilterError::TagWithoutService);
        }
        compile("node", &self.node)?;
        compile("service", &self.service)?;
        compile("tag", &self.tag).map(|_| ())
    }

    /// Whether the service filter lets an event apply to the service with this name.
    pub fn may_mean(&self, service: &str) -> bool {
        let pattern = compile("service", &self.service).ok().flatten();
        pattern.is_none_or(|pattern| pattern.is_match(service.as_bytes()))
    }

    /// Whether the filters match an agent with this name and these services. The services are read
    /// only if there is a pattern for them.
    ///
    /// # Errors
    /// [`FilterError`] if a pattern is invalid. The event is ignored then.
    pub fn matches(
        &self,
        node: &str,
        services: impl IntoIterator<Item = ServiceRecord>,
    ) -> Result<bool, FilterError> {
        let named = compile("node", &self.node)?.is_none_or(|r| r.is_match(node.as_bytes()));
        let Some(service) = compile("service", &self.service)? else { return Ok(named) };
        let tag = compile("tag", &self.tag)?;
        let serves = |s: ServiceRecord| {
            let tagged = |r: &Regex| s.tags.iter().any(|t| r.is_match(t.as_bytes()));
            service.is_match(s.name.as_bytes()) && tag.as_ref().is_none_or(tagged)
        };
        Ok(named && services.into_iter().any(serves))
    }
}

/// The content of an event on the network: its payload and filters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBody {
    version: u8,
    node: String,
    service: String,
    tag: String,
    payload: Vec<u8>,
}

impl EventBody {
    /// The current version of this format. Consul's events have the same number.
    pub const VERSION: u8 = 1;

    /// Combines filters and a payload.
    pub fn new(f: &Filters, payload: Vec<u8>) -> Self {
        let node = f.node.clone();
        let service = f.service.clone();
        let tag = f.tag.clone();
        Self { version: Self::VERSION, node, service, tag, payload }
    }

    /// The payload, as the application has sent it.
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// The bytes for the network.
    pub fn encode(&self) -> Vec<u8> {
        // Encoding strings and bytes cannot fail.
        postcard::to_allocvec(self).unwrap_or_default()
    }

    /// Decodes an event's content. Returns `None` if the bytes are damaged, or have another format
    /// version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let all = postcard::take_from_bytes::<Self>(bytes).ok();
        all.filter(|(w, rest)| w.version == Self::VERSION && rest.is_empty()).map(|(w, _)| w)
    }

    /// The filters that select the agents which receive the event.
    pub fn filters(&self) -> Filters {
        let Self { node, service, tag, .. } = self.clone();
        Filters { node, service, tag }
    }

    /// Combines this content with the ID, name and time of the gossiped event that carried it.
    pub fn into_event(self, e: &UserEvent) -> FiredEvent {
        let filters = self.filters();
        let id = e.id;
        let name = e.name.as_str().to_owned();
        let time = e.time;
        FiredEvent { id, name, payload: self.payload, filters, version: self.version, time }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn filters(node: &str, service: &str, tag: &str) -> Filters {
        Filters { node: node.into(), service: service.into(), tag: tag.into() }
    }

    #[test]
    fn filters_match_as_in_consul() {
        let service = |name: &str, tags: &[&str]| ServiceRecord {
            name: name.into(),
            tags: tags.iter().map(|t| (*t).to_owned()).collect(),
            ..ServiceRecord::default()
        };
        let services = [service("web", &["v1", "eu"]), service("db", &[])];
        for (f, hit) in [
            (filters("", "", ""), true),
            (filters("agent-(one|two)", "", ""), true),
            (filters("^one", "", ""), false),
            (filters(r"^agent-\w+$", "", ""), true),
            (filters("", "web", ""), true),
            (filters("", "we", "^v1$"), true),
            (filters("", "db", "v1"), false),
            (filters("", "cache", ""), false),
            (filters("two", "web", ""), false),
        ] {
            assert_eq!(f.matches("agent-one", services.clone()), Ok(hit), "{f:?}");
        }
        assert_eq!(filters("", "web", "").matches("agent-one", []), Ok(false));
    }

    #[test]
    fn errors_contain_the_position() {
        let message = |f: Filters| f.check().unwrap_err().to_string();
        assert_eq!(
            message(filters("agent-(one", "", "")),
            "Invalid node filter 'agent-(one': unclosed group (at character 7)"
        );
        assert!(
            message(filters("", "[a", "")).starts_with("Invalid service filter '[a': unclosed")
        );
        assert!(message(filters("", "a", "*")).contains("(at character 1)"));
        assert_eq!(
            message(filters("", "", "v1")),
            "Cannot provide tag filter without service filter"
        );
        let huge = filters(&r"\w{1000}".repeat(50), "", "");
        assert!(huge.check().is_err());
    }

    proptest! {
        #[test]
        fn events_round_trip(
            (node, service, tag) in ("\\PC{0,9}", "\\PC{0,9}", "\\PC{0,9}"),
            payload in proptest::collection::vec(any::<u8>(), 0..300),
        ) {
            let w = EventBody::new(&filters(&node, &service, &tag), payload);
            prop_assert_eq!(EventBody::decode(&w.encode()), Some(w));
        }

        #[test]
        fn any_bytes_can_be_decoded(bytes in proptest::collection::vec(any::<u8>(), 0..99)) {
            if let Some(w) = EventBody::decode(&bytes) {
                let _ = w.filters().matches("n", []);
            }
        }
    }
}
