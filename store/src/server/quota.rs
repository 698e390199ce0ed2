//! The quotas of the KV store and of sessions. The leader checks them before it writes to the Raft
//! log, so applying an entry does not depend on them.
//!
//! A write is refused only if it adds bytes, and a snapshot restore never is. Writes that are not
//! applied yet do not count towards the quota.

use std::collections::BTreeMap;

use super::answer_size::written;
use crate::state::{Command, Op, QuotaSize, State, Table, Verb, entry_bytes};

/// Maximum length of a new KV key, in bytes. A longer key would not fit into a URL. Keys need a
/// limit of their own, because tombstones keep them in memory outside the quota.
const MAX_KEY_BYTES: usize = 64 << 10;

/// Why the leader refuses a write.
#[derive(Debug, thiserror::Error)]
pub(super) enum QuotaError {
    #[error(
        "quota exceeded: all {what} take {used} bytes, this write needs {growth} more, and the \
         limit is {limit}; delete some, or raise limits.{setting} on the servers"
    )]
    Exceeded { what: &'static str, setting: &'static str, limit: u64, used: u64, growth: u64 },
    #[error("a key has {0} bytes; the limit is {MAX_KEY_BYTES}")]
    KeyTooLong(usize),
}

/// Maximum sizes in bytes. 0: no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quotas {
    /// All KV keys with their values (`limits.kv_max_total_size`).
    pub kv_bytes: u64,
    /// All sessions (`limits.session_max_total_size`).
    pub session_bytes: u64,
}

impl Default for Quotas {
    fn default() -> Self {
        Self { kv_bytes: 2 << 30, session_bytes: 256 << 20 }
    }
}

impl Quotas {
    pub(super) fn check(self, state: &State, command: &Command) -> Result<(), QuotaError> {
        match command {
            Command::Keys(ops) => {
                let growth = growth(state.keys(), ops)?;
                // A lock delay keeps its key in memory, even if the key is deleted.
                let delayed = state.sessions().delays().quota_bytes();
                let what = if delayed == 0 { "KV keys" } else { "KV keys and lock delays" };
                let quota = Quota { what, setting: "kv_max_total_size", limit: self.kv_bytes };
                quota.check(state.keys().quota_bytes() + delayed, growth)
            }
            Command::CreateSession(new) => {
                // A retry after a lost reply replaces the session, and needs no more room.
                let old = state.sessions().get(new.id).map_or(0, |old| old.quota_bytes(&new.id));
                let growth = new.quota_bytes(&new.id).saturating_sub(old);
                let quota = Quota {
                    what: "sessions",
                    setting: "session_max_total_size",
                    limit: self.session_bytes,
                };
                quota.check(state.sessions().quota_bytes(), growth)
            }
            _ => Ok(()),
        }
    }
}

/// One of the [`Quotas`], with the words for its error message.
struct Quota {
    what: &'static str,
    setting: &'static str,
    limit: u64,
}

impl Quota {
    fn check(self, used: u64, growth: u64) -> Result<(), QuotaError> {
        let Self { what, setting, limit } = self;
        if limit == 0 || growth == 0 || used + growth <= limit {
            return Ok(());
        }
        Err(QuotaError::Exceeded { what, setting, limit, used, growth })
    }
}

/// By how many bytes `ops` would enlarge the KV table. The space that a `delete-tree` frees is
/// ignored, because measuring it would mean visiting the whole tree.
fn growth(table: &Table, ops: &[Op]) -> Result<u64, QuotaError> {
    let mut sizes = BTreeMap::new();
    for op in ops {
        if let Some((key, value_bytes)) = written(op) {
            if key.len() > MAX_KEY_BYTES && table.peek(key).is_none() {
                return Err(QuotaError::KeyTooLong(key.len()));
            }
            sizes.insert(key, entry_bytes(key, value_bytes));
        } else if matches!(op.verb, Verb::Delete | Verb::DeleteCas(_)) {
            sizes.insert(&*op.key, 0);
        }
    }
    let stored =
        sizes.keys().filter_map(|key| Some(entry_bytes(key, table.peek(key)?.value.len())));
    Ok(sizes.values().sum::<u64>().saturating_sub(stored.sum()))
}
