//! Keeps a host from starving the writes that limit or remove it.
//!
//! Each write of a host's record is a check-and-set, so a host that always had one in the log would
//! defeat all others. The leader and operators therefore claim the records that they write, and any
//! other request for a claimed record waits. A claimed write can then lose to a host only through
//! entries that were in the log before the claim.

use std::{collections::BTreeMap, sync::Arc};

use crate::state::{Key, Op, State, Verb, own::HOSTS};

/// A request's claim on one record. It ends when it is dropped.
pub(super) type Claim = Arc<()>;

/// The records of hosts for which a write with precedence is pending.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// What the latest review has proposed. The next review repeats the writes that have lost.
    of_leader: BTreeMap<Key, Verb>,
    /// Each unanswered request has a clone of the value.
    of_requests: BTreeMap<Key, Claim>,
}

fn on_hosts(ops: &[Op]) -> impl Iterator<Item = &Op> {
    ops.iter().filter(|op| op.key.starts_with(HOSTS))
}

fn is_held(claim: &Claim) -> bool {
    Arc::strong_count(claim) > 1
}

fn is_written(state: &State, key: &Key, verb: &Verb) -> bool {
    match (verb, state.own().get(key)) {
        (Verb::Cas(value, ..), Some(entry)) => entry.value == *value,
        (Verb::Delete | Verb::DeleteCas(_), None) => true,
        _ => false,
    }
}

impl Claims {
    /// Ends the claims of the leader's previous review, and forgets those of answered requests.
    pub(super) fn begin_review(&mut self) {
        self.of_leader.clear();
        self.of_requests.retain(|_, claim| is_held(claim));
    }

    /// Claims the records in `ops` until they are written, or the next review begins.
    pub(super) fn add_for_leader(&mut self, ops: &[Op]) {
        self.of_leader.extend(on_hosts(ops).map(|op| (op.key.clone(), op.verb.clone())));
    }

    /// Claims the records in `ops` for as long as the result is kept.
    pub(super) fn add_for_request(&mut self, ops: &[Op]) -> Vec<Claim> {
        let claim = |op: &Op| Arc::clone(self.of_requests.entry(op.key.clone()).or_default());
        on_hosts(ops).map(claim).collect()
    }

    /// Whether `ops` touch a claimed record. Ends the leader's claim on one that is written.
    pub(super) fn cover(&mut self, state: &State, ops: &[Op]) -> bool {
        on_hosts(ops).any(|Op { key, .. }| {
            if self.of_leader.get(key).is_some_and(|verb| is_written(state, key, verb)) {
                self.of_leader.remove(key);
            }
            self.of_leader.contains_key(key) || self.of_requests.get(key).is_some_and(is_held)
        })
    }
}
