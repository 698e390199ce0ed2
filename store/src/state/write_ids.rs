//! Write IDs ([`Name`]), by which a retried write is applied only once.
//!
//! If the leader is lost, an agent does not know the outcome of its writes. It sends them to the
//! next leader with the same IDs, and that leader first looks them up here.
//!
//! A write carries its ID through the Raft log, see `codec`. Only leaders look up IDs, before they
//! propose a write.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    keys::{Entry, Found, Outcome},
    shareable::Shareable,
};

/// Maximum number of agents whose write results are kept for retries.
const MAX_WRITERS: usize = 4096;
/// Maximum total size of the write results that are kept for retries, in bytes.
const MAX_TOTAL_BYTES: usize = 16 << 20;
/// Maximum size of one write's result that is kept for retries, in bytes.
const MAX_ANSWER_BYTES: usize = 64 << 10;

/// The ID of a write, which stays the same across retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// A random number that identifies the agent until it restarts.
    pub writer: u64,
    /// The sequence number of this write among those of the agent.
    pub number: u64,
    /// The lowest sequence number that the agent may still retry. Servers can drop the results of
    /// its earlier writes.
    pub open: u64,
}

/// An attempt at a write. An agent makes another one if it does not know what has become of the
/// last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The ID of the write. It is the same for all attempts.
    pub name: Name,
    /// The term of the leader to which the attempt is sent. It is refused in any other term, so a
    /// delayed attempt cannot take effect under a later leader.
    pub term: u64,
    /// Number of earlier attempts that may have had an effect.
    pub doubts: u32,
    /// The latest log index that the agent knew before the first attempt. The write can only have
    /// been applied after it.
    pub known: u64,
}

/// The result of an applied write, kept to answer a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answered {
    /// The index at which the write was applied.
    pub index: u64,
    /// The result of the write. `None` if it was too large to keep.
    pub outcome: Option<Outcome>,
    /// The free text that was passed to [`Name::to_op`]. For a management request, it says how the
    /// leader builds the response to a retry. It is empty for a write of KV keys.
    pub note: String,
}

#[derive(Clone, Debug)]
struct Kept {
    answered: Answered,
    /// The text of the write's stamp for the journal, which names its author.
    stamp: Option<Arc<str>>,
}

/// The results of one agent's recent writes.
#[derive(Clone, Debug, Default)]
struct Writer {
    answers: BTreeMap<u64, Kept>,
    bytes: usize,
    /// The index at which the agent's latest write was applied.
    last: u64,
    /// The lowest sequence number that the agent may still retry. Earlier results are dropped.
    open: u64,
}

/// The results of recent writes, by write ID.
///
/// Snapshots do not contain them, so what a server remembers depends on when it has started. They
/// are therefore no part of the replicated state, and any two values compare as equal.
#[derive(Clone, Debug, Default)]
pub struct Named {
    writers: Shareable<BTreeMap<u64, Writer>>,
    bytes: usize,
    /// The results of writes up to this index may be missing, because they were evicted or precede
    /// the snapshot from which the state was loaded.
    since: u64,
    /// The index of the latest snapshot restore, or 0.
    pub(super) restored: u64,
}

impl PartialEq for Named {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Named {}

/// What is known about a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteStatus {
    /// The write was applied, with this result.
    Done(Answered),
    /// The write was certainly not applied.
    Not,
    /// This server no longer knows whether the write was applied.
    Forgotten,
}

impl Named {
    /// For a state from a snapshot at `index`: nothing is known about the writes up to there.
    pub(super) fn since(index: u64) -> Self {
        Self { since: index, ..Self::default() }
    }

    /// An equal value, in constant time.
    pub(super) fn share(&self) -> Self {
        Self { writers: self.writers.share(), ..*self }
    }

    /// Whether a write was applied. `known` is the latest index that the agent knew before its
    /// first attempt.
    pub fn find(&self, name: Name, known: u64) -> WriteStatus {
        let writer = self.writers.get(&name.writer);
        let is_over = writer.is_some_and(|writer| name.number < writer.open);
        match writer.and_then(|writer| writer.answers.get(&name.number)) {
            Some(kept) => WriteStatus::Done(kept.answered.clone()),
            None if is_over => WriteStatus::Forgotten,
            None => self.unknown(known),
        }
    }

    pub(super) fn stamp(&self, name: Name) -> Option<Arc<str>> {
        self.writers.get(&name.writer)?.answers.get(&name.number)?.stamp.clone()
    }

    /// The status of a write without a stored result. It can only have been applied after the index
    /// `known`, so it was not applied if all writes since then are remembered.
    pub(super) const fn unknown(&self, known: u64) -> WriteStatus {
        if known < self.since { WriteStatus::Forgotten } else { WriteStatus::Not }
    }

    pub(super) fn add(
        &mut self,
        index: u64,
        name: Name,
        note: String,
        stamp: Option<Arc<str>>,
        outcome: &Outcome,
    ) {
        let writer = self.writers.entry(name.writer).or_default();
        writer.last = index;
        writer.open = writer.open.max(name.open);
        let before = writer.bytes;
        while let Some(old) = writer.answers.first_entry().filter(|old| *old.key() < writer.open) {
            writer.bytes -= size(&old.remove());
        }
        let outcome = (entries_size(outcome) <= MAX_ANSWER_BYTES).then(|| outcome.clone());
        let kept = Kept { answered: Answered { index, outcome, note }, stamp };
        writer.bytes += size(&kept);
        // A write ID can occur twice in the log: if the check-and-set of a management request
        // fails, the leader proposes a new write under the same ID.
        if let Some(old) = writer.answers.insert(name.number, kept) {
            writer.bytes -= size(&old);
        }
        debug_assert!(before <= self.bytes, "the total includes each writer's answers");
        self.bytes = self.bytes + writer.bytes - before;
        if self.writers.len() > MAX_WRITERS || self.bytes > MAX_TOTAL_BYTES {
            self.forget_half();
        }
    }

    /// Drops the results of the half of the agents whose last writes are the oldest.
    fn forget_half(&mut self) {
        let mut all: Vec<u64> = self.writers.values().map(|writer| writer.last).collect();
        all.sort_unstable();
        self.since = all[(all.len() - 1) / 2];
        self.writers.retain(|_, writer| writer.last > self.since);
        self.bytes = self.writers.values().map(|writer| writer.bytes).sum();
    }
}

fn size(Kept { answered, stamp }: &Kept) -> usize {
    let texts = answered.note.len() + stamp.as_deref().map_or(0, str::len);
    answered.outcome.as_ref().map_or(0, outcome_size) + texts + 128
}

fn outcome_size(outcome: &Outcome) -> usize {
    // Even an operation that returns no entry has a place in the list.
    let list = match outcome {
        Outcome::Found(found) => found.len(),
        Outcome::Refused(refused) => refused.len(),
        Outcome::Done | Outcome::BadSnapshot => 0,
    };
    list * 128 + entries_size(outcome)
}

fn entries_size(outcome: &Outcome) -> usize {
    let Outcome::Found(found) = outcome else { return 0 };
    let size = |key: &str, entry: &Entry| key.len() + entry.value.len() + 128;
    let read = |found: &Found| match found {
        Found::Nothing => 0,
        Found::Changed(key, entry) => size(key, entry),
        Found::Read(entries) => entries.iter().map(|(key, entry)| size(key, entry)).sum(),
    };
    found.iter().map(read).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Op, Servers, State, Verb, keys::Locking, tests::set};

    fn put(value: &str, name: Option<Name>) -> Command {
        let Command::Keys(mut ops) = set("a", value.to_owned()) else { unreachable!() };
        ops.extend(name.map(|name| name.to_op("a/note")));
        Command::Keys(ops)
    }

    fn name(writer: u64, number: u64, open: u64) -> Name {
        Name { writer, number, open }
    }

    #[test]
    fn the_first_answer_to_a_write_is_known_until_the_agent_has_it() {
        let mut state = State::new(Servers::default());
        let first = name(u64::MAX, 7, 7);
        let (outcome, _) = state.apply(2, put("1", Some(first)));
        state.apply(3, put("2", Some(name(5, 7, 7))));
        let answered = Answered { index: 2, outcome: Some(outcome), note: String::new() };
        assert_eq!(state.named().find(first, 0), WriteStatus::Done(answered));
        assert_eq!(state.named().find(name(5, 8, 7), 0), WriteStatus::Not);
        state.apply(4, put("3", Some(name(u64::MAX, 8, 8))));
        assert_eq!(state.named().find(first, 0), WriteStatus::Forgotten);
        // Snapshots lack the results of writes, so a server that has loaded one cannot tell whether
        // an earlier write was applied.
        let copy = State::from_bytes(&state.to_bytes()).unwrap();
        let next = name(u64::MAX, 8, 8);
        assert_eq!(copy.named().find(next, 3), WriteStatus::Forgotten);
        assert_eq!(copy.named().find(next, 4), WriteStatus::Not);
    }

    #[test]
    fn a_name_changes_nothing_on_servers_that_do_not_know_it() {
        let mut new = State::new(Servers::default());
        let mut old = State::new(Servers::default());
        let (outcome, _) = new.apply(2, put("1", Some(name(1, 2, 3))));
        let Command::Keys(ops) = put("1", Some(name(1, 2, 3))) else { unreachable!() };
        // Run the write ID as an ordinary operation, as version 0.3.0 does.
        let locking = Locking { sessions: &old.sessions, floor: 0 };
        let old_outcome = old.keys.run(2, ops, locking, &mut Vec::new()).unwrap();
        old.index = 2;
        assert_eq!(old.to_bytes(), new.to_bytes());
        let Outcome::Found(mut found) = outcome else { panic!("{outcome:?}") };
        found.push(Found::Read(Vec::new()));
        assert_eq!(old_outcome, found);
    }

    #[test]
    fn memory_is_bounded() {
        let mut state = State::new(Servers::default());
        for index in 2..3 * MAX_WRITERS as u64 {
            state.apply(index, put("1", Some(name(index, 1, 1))));
        }
        let named = state.named();
        assert!(named.writers.len() <= MAX_WRITERS, "{}", named.writers.len());
        let sizes = named.writers.values().map(|writer| writer.bytes);
        assert_eq!(named.bytes, sizes.sum::<usize>());
        assert_eq!(named.find(name(2, 1, 1), 1), WriteStatus::Forgotten);
        let last = 3 * MAX_WRITERS as u64 - 1;
        assert!(matches!(named.find(name(last, 1, 1), 1), WriteStatus::Done(_)));
    }

    #[test]
    fn empty_and_refused_results_count_towards_the_limit() {
        for verb in [Verb::Delete, Verb::GetTree, Verb::Get] {
            let mut state = State::new(Servers::default());
            for number in 2..140 {
                let mut ops = vec![Op { key: "missing".into(), verb: verb.clone() }; 1024];
                ops.push(name(1, number, 0).to_op(""));
                state.apply(number, Command::Keys(ops));
            }
            let find = |number| state.named().find(name(1, number, 0), 1);
            assert_eq!(find(2), WriteStatus::Forgotten, "{verb:?}");
            assert!(matches!(find(139), WriteStatus::Done(Answered { outcome: Some(_), .. })));
        }
    }
}
