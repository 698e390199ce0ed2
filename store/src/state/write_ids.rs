//! Writes with a name, so that a repeated one is not carried out again.
//!
//! If the leader is lost, an agent does not know what has become of its writes. It sends them to
//! the next leader under the same names, and that one looks here first.
//!
//! A name is the last operation of a command. It reads the keys below a text that no key begins
//! with, so it changes nothing, and servers of earlier versions carry it out as well. They do not
//! know what it means, and they need not: only leaders look for names, before they write.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::keys::{Entry, Found, Op, Outcome, Verb};

/// The beginning of an operation that is a name.
const WRITE_ID_PREFIX: &str = "\0write/";
/// Number of agents whose writes are remembered.
const MAX_WRITERS: usize = 4096;
/// Size of all remembered answers, in bytes.
const MAX_TOTAL_BYTES: usize = 16 << 20;
/// Answers that are larger are not remembered.
const MAX_ANSWER_BYTES: usize = 64 << 10;

/// The name of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// A random number of the agent. It has another one after each start.
    pub writer: u64,
    /// Counts the writes of the agent.
    pub number: u64,
    /// The agent has the answers to all writes with lower numbers, and never repeats them.
    pub open: u64,
}

impl Name {
    /// The operation that names a command. `note` is returned with the answer.
    pub fn to_op(self, note: &str) -> Op {
        let Self { writer, number, open } = self;
        let key = format!("{WRITE_ID_PREFIX}{writer:x}/{number:x}/{open:x}/{note}");
        Op { key: key.into(), verb: Verb::GetTree }
    }

    fn read(op: &Op) -> Option<(Self, &str)> {
        let mut parts = op.key.strip_prefix(WRITE_ID_PREFIX)?.splitn(4, '/');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let name = Self { writer: number()?, number: number()?, open: number()? };
        Some((name, parts.next()?)).filter(|_| op.verb == Verb::GetTree)
    }

    /// Removes the name from the operations of a command.
    pub(super) fn take(ops: &mut Vec<Op>) -> Option<(Self, String)> {
        let (name, note) = ops.last().and_then(Self::read)?;
        let note = note.to_owned();
        ops.pop();
        Some((name, note))
    }
}

/// An attempt at a write. An agent makes another one if it does not know what has become of the
/// last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The name of the write. It is the same for all attempts.
    pub name: Name,
    /// The term of the leader to which it is sent. It has no effect in another term, so it cannot
    /// come late.
    pub term: u64,
    /// Number of earlier attempts that may have had an effect.
    pub doubts: u32,
    /// An index of the log that the agent knew before the first attempt.
    pub known: u64,
}

/// The answer to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answered {
    /// The index at which it was carried out.
    pub index: u64,
    /// The result. `None`: it was too large.
    pub outcome: Option<Outcome>,
    /// What the leader has noted in the name.
    pub note: String,
}

/// The writes of an agent.
#[derive(Clone, Debug, Default)]
struct Writer {
    answers: BTreeMap<u64, Answered>,
    bytes: usize,
    /// The index of its last write.
    last: u64,
    /// It never repeats writes with lower numbers.
    open: u64,
}

/// The latest writes that have a name.
///
/// What a server remembers depends on when it has started. That is no part of the state on which
/// all servers agree: two of them are always equal.
#[derive(Clone, Debug, Default)]
pub struct Named {
    writers: BTreeMap<u64, Writer>,
    bytes: usize,
    /// Writes up to this index may be missing.
    since: u64,
    /// The index at which a snapshot was restored.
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
    /// It was carried out.
    Done(Answered),
    /// It was not.
    Not,
    /// Nobody remembers.
    Forgotten,
}

impl Named {
    /// A server that has this index, and nothing that led to it.
    pub(super) fn since(index: u64) -> Self {
        Self { since: index, ..Self::default() }
    }

    /// What has become of a write that an agent has first sent when it knew this index.
    pub fn find(&self, name: Name, known: u64) -> WriteStatus {
        let writer = self.writers.get(&name.writer);
        let is_over = writer.is_some_and(|writer| name.number < writer.open);
        match writer.and_then(|writer| writer.answers.get(&name.number)) {
            Some(answered) => WriteStatus::Done(answered.clone()),
            None if is_over => WriteStatus::Forgotten,
            None => self.unknown(known),
        }
    }

    /// What has become of a write that is not here.
    pub(super) const fn unknown(&self, known: u64) -> WriteStatus {
        if known < self.since { WriteStatus::Forgotten } else { WriteStatus::Not }
    }

    pub(super) fn add(&mut self, index: u64, (name, note): (Name, String), outcome: &Outcome) {
        let writer = self.writers.entry(name.writer).or_default();
        writer.last = index;
        writer.open = writer.open.max(name.open);
        let before = writer.bytes;
        while let Some(old) = writer.answers.first_entry().filter(|old| *old.key() < writer.open) {
            writer.bytes -= size(&old.remove());
        }
        let outcome = (outcome_size(outcome) <= MAX_ANSWER_BYTES).then(|| outcome.clone());
        let answered = Answered { index, outcome, note };
        writer.bytes += size(&answered);
        // If a condition had failed, the leader may have written it again under the same name.
        if let Some(old) = writer.answers.insert(name.number, answered) {
            writer.bytes -= size(&old);
        }
        self.bytes = self.bytes + writer.bytes - before;
        if self.writers.len() > MAX_WRITERS || self.bytes > MAX_TOTAL_BYTES {
            self.forget_half();
        }
    }

    /// Forgets the agents that have not written for the longest time.
    fn forget_half(&mut self) {
        let mut all: Vec<u64> = self.writers.values().map(|writer| writer.last).collect();
        all.sort_unstable();
        self.since = all[(all.len() - 1) / 2];
        self.writers.retain(|_, writer| writer.last > self.since);
        self.bytes = self.writers.values().map(|writer| writer.bytes).sum();
    }
}

fn size(answered: &Answered) -> usize {
    answered.outcome.as_ref().map_or(0, outcome_size) + answered.note.len() + 128
}

fn outcome_size(outcome: &Outcome) -> usize {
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
    use crate::state::{Command, Servers, State, tests::set};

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
        let note = "a/note".to_owned();
        let answered = Answered { index: 2, outcome: Some(outcome), note };
        assert_eq!(state.named().find(first, 0), WriteStatus::Done(answered));
        assert_eq!(state.named().find(name(5, 8, 7), 0), WriteStatus::Not);
        state.apply(4, put("3", Some(name(u64::MAX, 8, 8))));
        assert_eq!(state.named().find(first, 0), WriteStatus::Forgotten);
        // A server that got a snapshot does not know what was carried out before.
        let copy = State::from_bytes(&state.to_bytes()).unwrap();
        let next = name(u64::MAX, 8, 8);
        assert_eq!(copy.named().find(next, 3), WriteStatus::Forgotten);
        assert_eq!(copy.named().find(next, 4), WriteStatus::Not);
    }

    #[test]
    fn a_name_changes_nothing_on_servers_that_do_not_know_it() {
        let (mut new, mut old) = (State::new(Servers::default()), State::new(Servers::default()));
        let (outcome, _) = new.apply(2, put("1", Some(name(1, 2, 3))));
        let Command::Keys(ops) = put("1", Some(name(1, 2, 3))) else { unreachable!() };
        // As version 0.3.0 does it.
        let old_outcome = old.keys.run(2, ops, (&old.sessions, 0), &mut Vec::new()).unwrap();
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
}
