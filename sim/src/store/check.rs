//! What must hold for every history of the store.
//!
//! The log is a total order of all writes, and each answer names its place there. A history is
//! linearizable if this order agrees with real time: a request sees everything that was answered
//! before it began.
//!
//! So the checker need not search for a valid order. It tracks the highest Raft index that any
//! client has been told. A request notes that index as its floor when it begins. A write must then
//! get a higher index, and a consistent read must see at least the floor.
//!
//! # Invariants
//!
//! Each invariant is named after the failure that it reports, and its text says what must hold.
//!
//! - `write-order`: Each write's response names its Raft index, which is higher than that of
//!   everything that was acknowledged before the write began.
//! - `stale-read`: A consistent read sees everything that was acknowledged before it began. With
//!   `write-order`, that makes the history linearizable.
//! - `not-expired`: At the end, no key is left whose TTL has expired.
//! - `woken-early`: A blocking query does not return before there is a change.
//! - `not-woken`: A blocking query returns when there is a change.
//! - `lost-write`: Nothing that was acknowledged is missing at the end.
//! - `refused-write`: A write that was refused never appears.
//! - `written-twice`: A write is applied exactly once, however often its client retries it, and
//!   each retry gets the response of the first attempt.
//! - `two-holders`: No two clients can believe that they hold the lock.
//! - `lock-index`: The lock's `LockIndex` grows.
//! - `lock-without-session`: A lock ends with its session.
//! - `log-agreement`: All servers have the same state at the same index.

use std::{collections::BTreeMap, rc::Rc};

use store::{
    server::Request,
    state::{Key, Query, State, Table},
};
use xxhash_rust::xxh3::xxh3_64;

use super::journal::JournalChecks;

/// Microseconds after a change within which all blocking queries for it must be answered. This
/// allows for one disk write.
const MAX_WAKE_DELAY: u64 = 100_000;

/// A broken rule, with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the rule.
    pub rule: &'static str,
    /// What was seen.
    pub what: String,
}

/// A client's belief that it holds the lock.
#[derive(Clone, Copy, Debug)]
struct Belief {
    /// The time until which the client relies on the lock, in microseconds.
    until: u64,
    lock_index: u64,
}

/// Collects what clients and servers see.
#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The state at each Raft index, for comparing servers: a hash of the data that clients see,
    /// and the table of internal records. The table is shared instead of hashed, because it is
    /// larger and changes less often.
    states: BTreeMap<u64, (u64, Rc<Table>)>,
    /// The highest Raft index that a server has returned to any client.
    answered: u64,
    /// For each key, the highest modify index that a client has been told, and the time at which a
    /// client last learned of a write to it.
    known: BTreeMap<Key, (u64, u64)>,
    holders: BTreeMap<usize, Belief>,
    highest_lock: u64,
    /// The values of refused writes, which must never appear in the store.
    refused: std::collections::BTreeSet<bytes::Bytes>,
    /// The index at which each value was written. Every write has a unique value, so a second index
    /// means that a write was applied twice.
    values: BTreeMap<bytes::Bytes, u64>,
    /// `None` if the servers announce a protocol version without a journal.
    journal: Option<JournalChecks>,
    pub(super) violation: Option<Violation>,
}

impl Checks {
    pub(super) fn new(has_journal: bool) -> Self {
        Self { journal: has_journal.then(JournalChecks::default), ..Self::default() }
    }

    pub(super) fn fail(&mut self, rule: &'static str, what: String) {
        self.violation.get_or_insert(Violation { rule, what });
    }

    /// Checks a server's state, which must equal that of every other server at the same index.
    pub(super) fn on_state(&mut self, state: &State) {
        let seen = (state, state.keys().expiry());
        let hash =
            xxh3_64(&postcard::to_extend(&seen, Vec::with_capacity(4096)).unwrap_or_default());
        let latest = self.states.range(..=state.index()).next_back();
        let own = latest.map(|(_, (_, own))| own).filter(|own| ***own == *state.own()).cloned();
        let first = latest.filter(|(index, _)| **index == state.index()).map(|(_, seen)| seen.0);
        if first.is_none() {
            let own = own.unwrap_or_else(|| Rc::new(state.own().clone()));
            self.states.insert(state.index(), (hash, own));
        } else if first != Some(hash) || own.is_none() {
            let what = format!("two servers have different states at index {}", state.index());
            self.fail("log-agreement", what);
        }
        for (key, entry) in state.keys().tree("") {
            // Check only the writers' keys: the index of a lock also changes when its session ends.
            if first.is_none() && key.starts_with('k') {
                self.on_value(&entry.value, entry.modify_index);
            }
            if entry.session.is_some_and(|id| state.sessions().get(id).is_none()) {
                self.fail("lock-without-session", format!("{key} at index {}", state.index()));
            }
            if self.refused.contains(&entry.value) {
                self.fail("refused-write", format!("{key} at index {}", state.index()));
            }
        }
        if let Some(Err(violation)) = self.journal.as_mut().map(|j| j.on_state(state)) {
            self.violation.get_or_insert(violation);
        }
    }

    /// Notes that a client was told that its `value` was written at `index`.
    pub(super) fn on_acknowledgement(&mut self, value: &bytes::Bytes, index: u64) {
        self.on_value(value, index);
        if let Some(journal) = &mut self.journal {
            journal.on_acknowledgement(value, index);
        }
    }

    /// The lowest index that a request which begins now may observe.
    pub(super) const fn begin(&self) -> u64 {
        self.answered
    }

    /// The lowest index of `key` that a read which begins now may observe.
    pub(super) fn known(&self, key: &Key) -> u64 {
        self.known.get(key).map_or(0, |known| known.0)
    }

    /// Checks that an acknowledged write got an `index` above `floor`, the highest Raft index that
    /// any client had seen when the write was sent.
    pub(super) fn on_write(&mut self, now: u64, floor: u64, index: u64, key: Option<&Key>) {
        if index <= floor {
            let what = format!("a write got index {index}, but {floor} was answered before");
            self.fail("write-order", what);
        }
        self.answered = self.answered.max(index);
        if let Some(key) = key {
            let last = self.known.entry(key.clone()).or_default();
            *last = (index.max(last.0), now);
        }
    }

    /// Checks the modify `index` that a read of `key` returned. It must be at least `floor`, which
    /// clients knew before the read began, and above `after`, the index of a blocking query.
    pub(super) fn on_key_read(&mut self, now: u64, floor: u64, after: u64, index: u64, key: &Key) {
        if index < floor {
            let what = format!("{key} had index {index}, but {floor} was answered before");
            self.fail("stale-read", what);
        }
        if index <= after {
            let what = format!("{key} has index {index}, and the client knows {after}");
            self.fail("woken-early", what);
        }
        let last = self.known.entry(key.clone()).or_default();
        // A read can see a write that is not acknowledged yet. Later reads must then see it too.
        if index > last.0 {
            *last = (index, now);
        }
    }

    /// Checks that a blocking query, which began at `sent` and has timed out, missed no change.
    pub(super) fn on_silence(&mut self, now: u64, sent: u64, request: &Request) {
        if let Request::Query { query: Query::Key(key), after: Some(after), .. } = request
            && let Some((index, written)) = self.known.get(key)
            && sent >= super::RECOVERED
            && index > after
            && *written + MAX_WAKE_DELAY < now
        {
            let what = format!("{key} has index {index}, and the client waits since {after}");
            self.fail("not-woken", what);
        }
    }

    /// Checks that a consistent read saw at least `floor`, the highest Raft index that any client
    /// had seen when the read began.
    pub(super) fn on_read(&mut self, floor: u64, index: u64) {
        if index < floor {
            let what = format!("a read saw index {index}, but {floor} was answered before");
            self.fail("stale-read", what);
        }
        self.answered = self.answered.max(index);
    }

    /// Records that `client` relies on holding the lock until `until`, after acquiring it or
    /// renewing its session. Checks that no other client holds the lock too.
    pub(super) fn on_hold(&mut self, now: u64, client: usize, until: u64, lock_index: u64) {
        let is_new = self.holders.get(&client).is_none_or(|b| b.until <= now);
        let other = self.holders.iter().find(|(c, b)| **c != client && b.until > now);
        if let Some((other, belief)) = other {
            let what = format!(
                "clients {client} and {other} hold it, with lock indexes {lock_index} and {}",
                belief.lock_index
            );
            self.fail("two-holders", what);
        }
        if is_new && lock_index < self.highest_lock {
            let what = format!("{lock_index} after {}", self.highest_lock);
            self.fail("lock-index", what);
        }
        self.highest_lock = self.highest_lock.max(lock_index);
        self.holders.insert(client, Belief { until, lock_index });
    }

    /// A client gives the lock back, or knows that it has lost it.
    pub(super) fn on_release(&mut self, client: usize) {
        self.holders.remove(&client);
    }

    /// Notes that a server reports `value` as written at `index`. Fails if it had another index.
    fn on_value(&mut self, value: &bytes::Bytes, index: u64) {
        let first = *self.values.entry(value.clone()).or_insert(index);
        if first != index {
            self.fail("written-twice", format!("{value:?} at index {first} and {index}"));
        }
    }

    /// Records the value of a refused write, which must never appear in the store.
    pub(super) fn on_refusal(&mut self, value: &bytes::Bytes) {
        self.refused.insert(value.clone());
    }

    /// Restarts the checks from the surviving server's `state` after a recovery from quorum loss,
    /// which may lose acknowledged writes.
    pub(super) fn continue_from(&mut self, state: &State) {
        self.states.clear();
        self.values.clear();
        self.journal = self.journal.as_ref().map(|_| JournalChecks::after_recovery());
        self.holders.clear();
        self.answered = state.index();
        self.highest_lock = 0;
        let known = state.keys().tree("").map(|(key, e)| (key.clone(), (e.modify_index, 0)));
        self.known = known.collect();
    }

    /// Checks the final state: no acknowledged write is missing, and no expired key remains.
    pub(super) fn on_end(&mut self, state: &State) {
        let lost: Vec<String> = self
            .known
            .iter()
            .filter(|(key, known)| state.keys().index_of(key) < known.0)
            .map(|(key, (index, _))| format!("{key} at {index}"))
            .collect();
        if let Some(key) = state.keys().expiry().over(super::STOP / 1000).next() {
            self.fail("not-expired", key.to_string());
        }
        if !lost.is_empty() {
            self.fail("lost-write", lost.join(", "));
        }
        if let Some(Err(violation)) = self.journal.as_ref().map(|j| j.on_end(state)) {
            self.violation.get_or_insert(violation);
        }
    }
}
