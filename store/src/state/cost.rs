//! Estimates the work of a command before it is applied. The unit is a visit of one record.

use super::{
    external,
    keys::{Op, Table, Verb},
    machine::{Command, State},
};

/// Decoding this many bytes of a snapshot counts as one record.
const SNAPSHOT_BYTES_PER_RECORD: usize = 32;

impl State {
    /// The number of keys, sessions and internal records.
    pub(crate) fn records(&self) -> usize {
        self.keys.len() + self.own.len() + self.sessions.iter().len()
    }

    /// About how many records `command` would visit. Counting stops above `limit`, so that the
    /// estimate itself is cheap.
    pub(crate) fn cost(&self, command: &Command, limit: usize) -> usize {
        let most = limit.saturating_add(1);
        match command {
            Command::Keys(ops) => self.cost_of_ops(&self.keys, ops, most),
            Command::Own(ops) => self.cost_of_ops(&self.own, ops, most),
            Command::End { sessions, delays } => {
                let locks = sessions.iter().flat_map(|id| self.keys.locked_by(*id));
                sessions.len() + delays.len() + locks.take(most).count()
            }
            Command::Restore { part, is_last: true, .. } => {
                self.records() + (self.restoring() + part.len()) / SNAPSHOT_BYTES_PER_RECORD
            }
            Command::Expire(now) => self.keys.next_expired(*now).take(most).count(),
            Command::CreateSession(_) | Command::Restore { .. } => 1,
        }
    }

    fn cost_of_ops(&self, table: &Table, ops: &[Op], most: usize) -> usize {
        let mut cost = ops.len();
        for op in ops {
            let Some(rest) = most.checked_sub(cost) else { break };
            cost += match &op.verb {
                Verb::GetTree | Verb::DeleteTree => table.tree(&op.key).take(rest).count(),
                Verb::Set(change, _) if external::is_change(op) => {
                    external::cost(&self.own, change, rest)
                }
                _ => 0,
            };
        }
        cost
    }
}
