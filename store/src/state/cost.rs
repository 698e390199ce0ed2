//! Estimates the work of a command or a query in advance. The unit is a visit of one record.

use super::{
    command::Command,
    external,
    journal::records::{PURGE, SETTINGS},
    keys::{Op, Table, Verb},
    machine::State,
    query::Query,
    sessions::Behavior,
};

/// Decoding this many bytes of a snapshot counts as one record.
const SNAPSHOT_BYTES_PER_RECORD: usize = 32;

impl State {
    /// The number of keys, sessions, internal records, tombstones and changes in the journal.
    pub(crate) fn records(&self) -> usize {
        let sessions = self.sessions.iter().len() + self.sessions.delays().len();
        self.keys.records() + self.own.records() + sessions + self.journal.records()
    }

    /// About how many records `command` would visit. Counting stops above `limit`, so that the
    /// estimate itself is cheap.
    pub(crate) fn cost(&self, command: &Command, limit: usize) -> usize {
        let most = limit.saturating_add(1);
        let tombstones = self.keys.excess_tombstones();
        let trimmed = if tombstones > 0 && self.deletes_keys(command) { tombstones } else { 0 };
        let visited = match command {
            Command::Keys(ops) => self.cost_of_ops(&self.keys, ops, most),
            Command::Own(ops) => {
                let is_purge = ops.iter().any(|op| [PURGE, SETTINGS].contains(&&*op.key));
                let purged = if is_purge { self.journal.records() } else { 0 };
                self.cost_of_ops(&self.own, ops, most) + purged
            }
            Command::End { sessions, delays } => {
                let locks = sessions.iter().flat_map(|id| self.keys.locked_by(*id));
                sessions.len() + delays.len() + locks.take(most).count()
            }
            Command::Restore { part, is_last: true, .. } => {
                self.records() + (self.restoring() + part.len()) / SNAPSHOT_BYTES_PER_RECORD
            }
            Command::Expire(now) => self.keys.next_expired(*now).take(most).count(),
            Command::CreateSession(_) | Command::Restore { .. } => 1,
        };
        visited + trimmed
    }

    /// Like [`State::cost`], for the answer to `query` and its index.
    pub(crate) fn cost_of_query(&self, query: &Query, limit: usize) -> usize {
        let most = limit.saturating_add(1);
        match query {
            Query::Tree(prefix) | Query::Names(prefix, _) => self.keys.records_below(prefix, most),
            Query::Own(prefix) => self.own.scan(prefix).take(most).count(),
            Query::Ops(ops) => self.cost_of_transaction(ops, limit),
            Query::Sessions(_) => self.sessions.iter().len(),
            Query::Snapshot | Query::Access(_) => self.records(),
            Query::Key(_) | Query::Expiry(_) | Query::Session(_) | Query::Servers => 1,
        }
    }

    /// Like [`State::cost`], for operations on KV keys.
    pub(crate) fn cost_of_transaction(&self, ops: &[Op], limit: usize) -> usize {
        self.cost_of_ops(&self.keys, ops, limit.saturating_add(1))
    }

    /// Whether `command` would delete one of the current KV keys.
    fn deletes_keys(&self, command: &Command) -> bool {
        match command {
            Command::Keys(ops) => ops.iter().any(|op| match op.verb {
                Verb::Delete | Verb::DeleteCas(_) => self.keys.peek(&op.key).is_some(),
                Verb::DeleteTree => self.keys.scan(&op.key).next().is_some(),
                _ => false,
            }),
            Command::End { sessions, .. } => {
                let mut ended = sessions.iter().filter_map(|id| self.sessions.get(*id));
                ended.any(|s| {
                    s.behavior == Behavior::Delete && self.keys.locked_by(s.id).next().is_some()
                })
            }
            Command::Expire(now) => self.keys.next_expired(*now).next().is_some(),
            Command::Own(_) | Command::CreateSession(_) | Command::Restore { .. } => false,
        }
    }

    fn cost_of_ops(&self, table: &Table, ops: &[Op], most: usize) -> usize {
        let mut cost = ops.len();
        for op in ops {
            let Some(rest) = most.checked_sub(cost) else { break };
            cost += match &op.verb {
                Verb::GetTree | Verb::DeleteTree => table.scan(&op.key).take(rest).count(),
                _ => {
                    op.external_change().map_or(0, |change| external::cost(&self.own, change, rest))
                }
            };
        }
        cost
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        journal::Author,
        state::{
            journal::Stamp,
            keys::{delete, set},
        },
    };

    const LIMIT: usize = 100;

    fn write_keys(count: usize) -> Command {
        Command::Keys((0..count).map(|n| set(n.to_string().into(), "")).collect())
    }

    #[test]
    fn a_purge_costs_as_much_as_the_journal_is_long() {
        let mut state = State::default();
        state.apply(1, write_keys(LIMIT).stamped(&Stamp::new(1, &Author::default())).unwrap());
        for (key, is_large) in [(PURGE, true), (SETTINGS, true), ("acl/token/a", false)] {
            let command = Command::Own(vec![set(key.into(), "{}")]);
            assert_eq!(state.cost(&command, LIMIT) > LIMIT, is_large, "{key}");
        }
    }

    #[test]
    fn only_the_first_deletion_after_a_restore_pays_for_its_tombstones() {
        let mut state = State::default();
        state.apply(1, write_keys(2));
        let part = state.to_bytes().into();
        state.apply(2, write_keys(10_000));
        state.apply(3, Command::Restore { offset: 0, part, is_last: true });
        let deletion = |key: &str| Command::Keys(vec![delete(key.into())]);
        assert!(state.cost_of_query(&Query::Tree("".into()), LIMIT) > LIMIT);
        assert_eq!(state.cost(&deletion("missing"), LIMIT), 1);
        assert!(state.cost(&deletion("0"), LIMIT) > LIMIT);
        state.apply(4, deletion("0"));
        assert_eq!(state.cost(&deletion("1"), LIMIT), 1);
    }
}
