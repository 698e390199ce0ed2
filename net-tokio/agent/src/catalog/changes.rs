//! Blocking queries: when each answer last changed, and who waits for the next change.
//!
//! Every blocking endpoint depends on one [`Topic`], for example the list of nodes or a single
//! node. [`Changes`] remembers the index of the last change of each topic. A waiting query sleeps
//! until its own topic changes, so all other changes cost it nothing.
//!
//! **To add a blocking endpoint:**
//!
//! 1. Choose its topic in the route table (`http/src/routes.rs`). If none fits, add a [`Topic`].
//!    A topic is what one query waits for. It is not a type of record: [`Topic::Service`] covers
//!    everything that a lookup of that service returns, which includes nodes and checks.
//! 2. Where the data changes (`pool/driver/publish.rs`), add the topic to the [`Touched`] of that
//!    update. If a name is gone for good, use [`Touched::forget`], so that the table stays small.
//!
//! An update stores the new view and its indexes in one step. A reader takes the index first and
//! the view afterwards. Its data is then at least as new as the index that it reports, so its next
//! query misses nothing.

use std::{
    collections::HashMap,
    hash::BuildHasher as _,
    sync::{Arc, Mutex},
    time::Duration,
};

pub use quorate_catalog::topics::{Topic, Touched, changed_at, first_index};
use quorate_catalog::topics::{is_own, next_index};
use quorate_host::sync::Lock as _;
use tokio::{sync::Notify, time::timeout};

use super::jobs::Jobs;

/// Longest time for which [`Changes::wait`] blocks if the client's index came from another agent.
pub const FOREIGN_WAIT: Duration = Duration::from_secs(1);
#[derive(Debug, Default)]
struct Table {
    /// The index at which this agent started. No topic has a lower one.
    first: u64,
    latest: u64,
    /// The index at which a topic was last dropped from `changed`, because its name no longer
    /// exists.
    forgotten: u64,
    /// The index of the last change of each topic, by [`Table::key`].
    changed: HashMap<u64, u64>,
    /// Wakes the queries that wait for a topic. Only topics with waiting queries are in it.
    waiting: HashMap<Topic, Arc<Notify>>,
}

impl Table {
    /// The key of a topic in `changed`. It is a hash, because storing topics with their node names
    /// would take ten times the memory. A collision only makes a blocking query return early.
    fn key(&self, topic: &Topic) -> u64 {
        self.changed.hasher().hash_one(topic)
    }

    fn wake(&self, topic: &Topic) {
        if let Some(waiting) = self.waiting.get(topic) {
            waiting.notify_waiters();
        }
    }
}

/// The state behind blocking queries: the index at which each topic (such as one service, or the
/// node list) last changed, and the queries that wait for its next change.
#[derive(Debug, Default)]
pub struct Changes(Mutex<Table>, Jobs);

impl Changes {
    /// Creates a table in which nothing has changed since `first`.
    pub fn new(first: u64) -> Self {
        let table = Table { first, latest: first, forgotten: first, ..Table::default() };
        Self(Mutex::new(table), Jobs::default())
    }

    /// The queue through which other tasks have the gossip task read or write the catalog records
    /// that belong to no agent.
    pub(crate) const fn jobs(&self) -> &Jobs {
        &self.1
    }

    /// The index of the last change of a topic. For a node or service that does not exist, returns
    /// the index at which any name was last removed, because the table does not remember which
    /// names were removed.
    pub fn index(&self, topic: &Topic) -> u64 {
        let table = self.0.locked();
        let unknown = if topic.is_named() { table.forgotten } else { table.first };
        table.changed.get(&table.key(topic)).copied().unwrap_or(unknown)
    }

    /// The index of the last change of any topic.
    pub fn latest(&self) -> u64 {
        self.0.locked().latest
    }

    /// Sets the index of the changed topics and wakes the queries that wait for them. Call it after
    /// the new data can be read.
    pub fn publish(&self, index: u64, touched: Touched) {
        self.publish_with(index, touched, || ());
    }

    /// Like [`Self::publish`], for data that `store` makes readable. A reader on another thread
    /// that has seen this data never gets an older index, under which an outdated reply may be
    /// cached. `store` runs under the lock, so it must be quick.
    pub(crate) fn publish_with<T>(
        &self,
        index: u64,
        touched: Touched,
        store: impl FnOnce() -> T,
    ) -> T {
        let mut table = self.0.locked();
        let stored = store();
        table.latest = table.latest.max(index);
        let is_health =
            |topic: &Topic| matches!(topic, Topic::Service(_) | Topic::Checks | Topic::Nodes);
        let has_health = touched.0.iter().any(|(topic, _)| is_health(topic));
        let implied = has_health.then_some((Topic::AllInstances, true));
        for (topic, exists) in implied.into_iter().chain(touched.0) {
            table.wake(&topic);
            let key = table.key(&topic);
            if exists {
                table.changed.insert(key, index);
            } else {
                table.changed.remove(&key);
                table.forgotten = index;
            }
        }
        stored
    }

    /// Gives a topic a new index and wakes its blocking queries. This is for data that is kept
    /// outside of the catalog's `View`, such as intentions.
    pub fn change(&self, topic: Topic, since_epoch: Duration) {
        let index = next_index(self.0.locked().latest, since_epoch);
        self.publish(index, Touched(vec![(topic, true)]));
    }

    /// Wakes the queries that wait for a topic, without a new index.
    pub(crate) fn wake(&self, topic: &Topic) {
        self.0.locked().wake(topic);
    }

    /// Waits until the topic has changed after the index `since`, but no longer than `limit`.
    pub async fn wait(&self, topic: &Topic, since: u64, limit: Duration) {
        let current = self.index(topic);
        let latest = self.0.locked().latest;
        if since < current {
            return;
        }
        // Indexes of different agents cannot be compared. With another agent's index, wait only
        // briefly, because the client may already have missed a change.
        let (since, limit) =
            if is_own(since, latest) { (since, limit) } else { (current, limit.min(FOREIGN_WAIT)) };
        self.wait_until(topic, limit, || self.index(topic) > since).await;
    }

    /// Waits until `is_done` returns true, but no longer than `limit`. `is_done` is called
    /// immediately, and again after each change of the topic.
    pub async fn wait_until(
        &self,
        topic: &Topic,
        limit: Duration,
        mut is_done: impl FnMut() -> bool,
    ) {
        let wake = Arc::clone(self.0.locked().waiting.entry(topic.clone()).or_default());
        let waiter = Waiter { changes: self, topic, wake };
        let done = async {
            loop {
                // Created before the check, so that no change is missed in between.
                let changed = waiter.wake.notified();
                if is_done() {
                    return;
                }
                changed.await;
            }
        };
        // After a timeout, the caller answers with the current data.
        let _ = timeout(limit, done).await;
    }
}

/// An entry in [`Table::waiting`]. The last waiter of a topic removes it.
struct Waiter<'a> {
    changes: &'a Changes,
    topic: &'a Topic,
    wake: Arc<Notify>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut table = self.changes.0.locked();
        // Two references, the table's and this waiter's, mean that this is the last waiter. No new
        // one can appear while the lock is held.
        if Arc::strong_count(&self.wake) == 2 {
            table.waiting.remove(self.topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_catalog::topics::STEP;
    use quorate_core::NodeId;
    use tokio::time::Instant;

    const LONG: Duration = Duration::from_secs(300);

    fn touched(topics: &[Topic]) -> Touched {
        let mut t = Touched::default();
        topics.iter().for_each(|topic| t.change(topic.clone()));
        t
    }

    /// Spawns a blocking query on the topic, and returns once that query is waiting.
    async fn waiting(
        changes: &Arc<Changes>,
        topic: Topic,
        since: u64,
    ) -> tokio::task::JoinHandle<()> {
        let changes = Arc::clone(changes);
        let task = tokio::spawn(async move { changes.wait(&topic, since, LONG).await });
        tokio::time::sleep(Duration::from_millis(1)).await;
        task
    }

    #[test]
    fn no_index_can_be_read_between_new_data_and_its_index() {
        let changes = Changes::new(STEP);
        let is_locked = || changes.0.try_lock().is_err();
        assert!(changes.publish_with(2 * STEP, touched(&[Topic::Nodes]), is_locked));
        assert_eq!(changes.index(&Topic::Nodes), 2 * STEP);
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_waits_for_its_own_topic_only() {
        let first = STEP;
        let second = 2 * STEP;
        let changes = Arc::new(Changes::new(first));
        let web = waiting(&changes, Topic::node("Web"), first).await;
        let db = waiting(&changes, Topic::node("db"), first).await;
        changes.publish(second, touched(&[Topic::Nodes, Topic::node("web")]));
        web.await.unwrap();
        assert!(!db.is_finished());
        assert_eq!(changes.index(&Topic::node("web")), second);
        assert_eq!(changes.index(&Topic::node("db")), first);
        assert_eq!(changes.index(&Topic::Checks), first);
        assert_eq!(changes.0.locked().waiting.len(), 1);
        db.abort();
        assert!(db.await.is_err());
        assert_eq!(changes.0.locked().waiting.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_forgotten_name_wakes_its_query_and_leaves_the_table() {
        let changes = Arc::new(Changes::new(STEP));
        changes.publish(2 * STEP, touched(&[Topic::node("web"), Topic::node("db")]));
        let web = waiting(&changes, Topic::node("web"), 2 * STEP).await;
        let mut gone = Touched::default();
        gone.forget(Topic::node("web"));
        changes.publish(3 * STEP, gone);
        web.await.unwrap();
        assert_eq!(changes.index(&Topic::node("web")), 3 * STEP);
        assert_eq!(changes.index(&Topic::node("db")), 2 * STEP);
        assert_eq!(changes.0.locked().changed.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_index_of_another_agent_waits_for_a_second() {
        let changes = Arc::new(Changes::new(5 * STEP));
        for since in [5 * STEP + 1, 99 * STEP] {
            let start = Instant::now();
            changes.wait(&Topic::Nodes, since, LONG).await;
            assert_eq!(start.elapsed(), FOREIGN_WAIT);
            // A change ends the wait, although its index is lower than the requested one.
            let waits = waiting(&changes, Topic::Nodes, since).await;
            let next = next_index(changes.index(&Topic::Nodes), Duration::ZERO);
            changes.publish(next, touched(&[Topic::Nodes]));
            waits.await.unwrap();
            assert!(start.elapsed() < 2 * FOREIGN_WAIT);
            changes.publish(5 * STEP, touched(&[Topic::Nodes]));
        }
        // A query with an index below the current one returns immediately, even if that index is
        // from another agent.
        let start = Instant::now();
        changes.wait(&Topic::Nodes, 3, LONG).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[test]
    fn the_index_is_higher_after_a_restart_and_has_14_digits() {
        let id = |last| {
            let mut bytes = [7; 16];
            bytes[15] = last;
            NodeId::from_bytes(bytes)
        };
        let at = |id, ms| first_index(id, Duration::from_millis(ms));
        let now = 1_800_000_000_000;
        let later = (0..40).fold(at(id(1), now), |i, _| next_index(i, Duration::ZERO));
        assert!(later < at(id(1), now + 500));
        assert_eq!(later % STEP, at(id(1), now + 500) % STEP);
        assert_ne!(at(id(1), now) % STEP, at(id(2), now) % STEP);
        let in_28_years = now + 28 * 365 * 86_400_000;
        assert!(at(id(255), in_28_years) < 10_u64.pow(14));
        // An index encodes the time of its change, as long as there are at most 100 changes a
        // second.
        let later = next_index(at(id(1), now), Duration::from_millis(now + 70));
        assert_eq!(changed_at(later), Duration::from_millis(now + 70));
        assert_eq!(later % STEP, at(id(1), now) % STEP);
        // HashiCorp's client waits until the index is at least 2.
        assert!(at(id(0), 0) >= 2);
    }
}
