//! Limits what a transaction reads. The leader checks that before it writes to the Raft log,
//! because every server computes the answer of an entry.

use crate::{
    access::{Access, Kind, Who},
    state::{Op, Refused, State, Verb, without_write_id},
};

/// Maximum size of the keys and values in an answer, in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Overhead that each entry adds to the size of an answer, besides its key and value.
const ENTRY_BYTES: usize = 256;
/// Maximum number of `get-tree` operations in a transaction that cover the same key. This bounds
/// the work for keys that the client may not read. Such keys do not count towards `MAX_BYTES`,
/// because a refusal would reveal that they exist.
const MAX_OVERLAP: usize = 8;

/// The operations that put stored values into the answer.
pub(super) fn reads(ops: &[Op]) -> impl Iterator<Item = &Op> {
    without_write_id(ops).iter().filter(|op| matches!(op.verb, Verb::Get | Verb::GetTree))
}

/// If a transaction would read too much, the position of the operation that exceeds a limit, and
/// the error.
pub(super) fn excess(who: &Who, state: &State, ops: &[Op]) -> Option<(u32, Refused)> {
    let ops = without_write_id(ops);
    let trees = || ops.iter().filter(|op| op.verb == Verb::GetTree);
    let mut total = 0;
    for (place, op) in (0..).zip(ops) {
        let is_tree = match op.verb {
            Verb::Get => false,
            Verb::GetTree => true,
            _ => continue,
        };
        if is_tree && trees().filter(|tree| op.key.starts_with(&*tree.key)).count() > MAX_OVERLAP {
            let why = format!(
                "too many get-tree operations read the same keys; the limit is {MAX_OVERLAP}"
            );
            return Some((place, Refused::Denied(why)));
        }
        let is_read = |key: &str| key == &*op.key || is_tree && key.starts_with(&*op.key);
        let stored = state.keys().scan(&op.key).map(|entry| (entry.key, entry.value.len()));
        let stored = stored.take_while(|(key, _)| is_read(key));
        let written = ops.iter().take(place as usize).filter_map(written);
        let all = stored.chain(written.filter(|(key, _)| is_read(key)));
        let visible = all.filter(|(key, _)| who.may(Kind::Key, key, Access::Read));
        total += visible.map(|(key, bytes)| key.len() + bytes + ENTRY_BYTES).sum::<usize>();
        if total > MAX_BYTES {
            let why = format!(
                "the answer is too large; the limit is {} MiB, so split the transaction, or use \
                 GET /v1/kv/PREFIX?recurse",
                MAX_BYTES >> 20
            );
            return Some((place, Refused::Denied(why)));
        }
    }
    None
}

/// The key that an operation writes, and the size of the value.
pub(super) fn written(op: &Op) -> Option<(&str, usize)> {
    match &op.verb {
        _ if op.is_external_change() => None,
        Verb::Set(v, _) | Verb::Cas(v, ..) | Verb::Lock(v, ..) | Verb::Unlock(v, ..) => {
            Some((&*op.key, v.len()))
        }
        _ => None,
    }
}
