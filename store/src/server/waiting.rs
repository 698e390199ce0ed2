//! Blocking queries: each waits for its own key, or for the keys below its prefix.

use std::collections::BTreeMap;

use super::acl_changes::PREFIXES;
use crate::{
    access::Caller,
    state::{Changes, Key, Query, Topic},
};

/// If more keys have changed, every query is checked, so that the work does not grow with them.
const MAX_MATCHED_KEYS: usize = 65_536;

#[derive(Debug)]
pub(super) struct Waiting<C> {
    pub(super) query: Query,
    pub(super) is_stale: bool,
    /// The index that the client already knows. The query blocks until its result changes after
    /// that.
    pub(super) after: u64,
    pub(super) caller: Caller,
    pub(super) client: C,
}

#[derive(Debug)]
pub(super) struct WaitingQueries<C> {
    by_topic: BTreeMap<Topic, Vec<Waiting<C>>>,
    /// How many key prefixes of each length the blocking queries watch. For a changed key, only its
    /// prefixes of these lengths have to be looked up.
    lengths: BTreeMap<usize, usize>,
    /// Number of queries that only a leader may answer.
    consistent: usize,
}

impl<C> Default for WaitingQueries<C> {
    fn default() -> Self {
        Self { by_topic: BTreeMap::new(), lengths: BTreeMap::new(), consistent: 0 }
    }
}

impl<C> WaitingQueries<C> {
    pub(super) fn add(&mut self, topic: Topic, waiting: Waiting<C>) {
        let length = length(&topic);
        let all = self.by_topic.entry(topic).or_default();
        if all.is_empty()
            && let Some(length) = length
        {
            *self.lengths.entry(length).or_default() += 1;
        }
        self.consistent += usize::from(!waiting.is_stale);
        all.push(waiting);
    }

    fn take(&mut self, topic: &Topic) -> Vec<Waiting<C>> {
        let Some(taken) = self.by_topic.remove(topic) else { return Vec::new() };
        self.consistent -= taken.iter().filter(|waiting| !waiting.is_stale).count();
        if let Some(length) = length(topic)
            && let Some(count) = self.lengths.get_mut(&length)
        {
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&length);
            }
        }
        debug_assert!(
            !self.by_topic.is_empty() || (self.consistent == 0 && self.lengths.is_empty()),
            "the counters follow the queries"
        );
        taken
    }

    /// Removes the queries whose answers may have changed.
    pub(super) fn wake(&mut self, changes: &Changes) -> Vec<Waiting<C>> {
        if self.by_topic.is_empty() || changes.is_empty() {
            return Vec::new();
        }
        if changes.all || changes.keys.len() > MAX_MATCHED_KEYS {
            return self.take_all(|_| true);
        }
        let mut woken = self.take(&Topic::All);
        if changes.own.iter().any(|key| PREFIXES.iter().any(|prefix| key.starts_with(prefix))) {
            woken.extend(self.take(&Topic::Access));
        }
        if changes.sessions {
            woken.extend(self.take(&Topic::Sessions));
        }
        for key in &changes.keys {
            woken.extend(self.take(&Topic::Key(key.clone())));
            let lengths: Vec<usize> = self.lengths.range(..=key.len()).map(|(n, _)| *n).collect();
            for prefix in lengths.into_iter().filter_map(|n| key.get(..n)) {
                woken.extend(self.take(&Topic::Tree(Key::from(prefix))));
            }
        }
        woken
    }

    /// Removes and returns the queries that only a leader may answer. A follower calls this after
    /// each input, so it must not scan the stale queries if there is nothing to take.
    pub(super) fn take_consistent(&mut self) -> Vec<Waiting<C>> {
        if self.consistent == 0 { Vec::new() } else { self.take_all(|waiting| !waiting.is_stale) }
    }

    pub(super) fn take_all(&mut self, matches: impl Fn(&Waiting<C>) -> bool) -> Vec<Waiting<C>> {
        let topics: Vec<Topic> = self.by_topic.keys().cloned().collect();
        let mut taken = Vec::new();
        for topic in topics {
            for waiting in self.take(&topic) {
                if matches(&waiting) {
                    taken.push(waiting);
                } else {
                    self.add(topic.clone(), waiting);
                }
            }
        }
        taken
    }
}

/// The length of the key prefix, if the topic watches a prefix.
fn length(topic: &Topic) -> Option<usize> {
    match topic {
        Topic::Tree(prefix) => Some(prefix.len()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_wakes_only_the_queries_that_see_it() {
        let mut all = WaitingQueries::default();
        let queries = [
            Query::Key("web/a".into()),
            Query::Key("web/b".into()),
            Query::Tree("web/".into()),
            Query::Tree("w".into()),
            Query::Names("db/".into(), "/".into()),
            Query::Tree("web/aa".into()),
            Query::Sessions(None),
        ];
        for (query, client) in queries.into_iter().zip(0..) {
            all.add(
                query.topic(),
                Waiting { query, is_stale: false, after: 1, caller: Caller::Anybody, client },
            );
        }
        let changes = Changes { keys: vec!["web/a".into()], ..Changes::default() };
        let mut woken: Vec<u32> = all.wake(&changes).iter().map(|w| w.client).collect();
        woken.sort_unstable();
        assert_eq!(woken, [0, 2, 3]);
        assert!(all.wake(&changes).is_empty());
        assert_eq!(all.wake(&Changes { sessions: true, ..Changes::default() }).len(), 1);
        all.take_all(|_| true);
        assert!(all.by_topic.is_empty() && all.lengths.is_empty());
    }

    #[test]
    fn a_follower_looks_at_its_stale_queries_only_after_it_has_led() {
        let mut all = WaitingQueries::default();
        for (key, is_stale, client) in [("a", true, 0), ("a", false, 1), ("b", false, 2)] {
            let query = Query::Key(key.into());
            all.add(
                query.topic(),
                Waiting { query, is_stale, after: 1, caller: Caller::Anybody, client },
            );
        }
        assert_eq!(all.wake(&Changes { keys: vec!["b".into()], ..Changes::default() }).len(), 1);
        assert_eq!(all.consistent, 1);
        assert_eq!(Vec::from_iter(all.take_consistent().iter().map(|w| w.client)), [1]);
        assert_eq!((all.consistent, all.by_topic.len()), (0, 1));
    }

    #[test]
    fn only_records_for_agents_wake_their_queries() {
        for (own, expected) in [
            (None, &[][..]),
            (Some("authority/1"), &["servers"]),
            (Some("acl/token/a"), &["servers", "agent"]),
            (Some("revoked/a"), &["servers", "agent"]),
        ] {
            let mut all = WaitingQueries::default();
            for (query, client) in [(Query::Servers, "servers"), (Query::Access(1), "agent")] {
                all.add(
                    query.topic(),
                    Waiting { query, is_stale: false, after: 1, caller: Caller::Anybody, client },
                );
            }
            let changes = Changes { own: Vec::from_iter(own.map(Key::from)), ..Changes::default() };
            let woken = Vec::from_iter(all.wake(&changes).iter().map(|w| w.client));
            assert_eq!(woken, expected, "{own:?}");
        }
    }
}
