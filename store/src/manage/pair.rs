//! Stores which services have connected to which, as agents report it.

use std::collections::BTreeSet;

use super::{
    operation::{Handled, commit},
    request::{PlanContext, delete, put},
};
use crate::{
    pairs::{MAX_PAIRS_PER_HOST, Pair, PairRecord, Sighting, id},
    state::{Key, Op, own::key},
};

/// Maximum number of expired (source, destination) pairs that are deleted when an agent reports
/// connections. A report that writes more pairs than this may delete as many as it writes.
const MAX_REMOVED_PAIRS: usize = 500;

/// The check-and-set that lets only one of a host's concurrent reports add pairs, because all have
/// counted the same room. The others are planned again. Hosts share 256 guards, so that they rarely
/// wait for each other. The value is the index, because an unchanged record would keep its own.
fn guard(cx: &PlanContext<'_>, host: u64) -> Op {
    let key = Key::from(format!("acl-pair-guard/{}", host % 256));
    put(key.clone(), &cx.state.index(), cx.state.own().get(&key))
}

/// Stores the connections between services that an agent reports, and deletes expired pairs. The
/// agent has checked the ACLs.
pub(super) fn add(cx: &PlanContext<'_>, seen: &[Sighting]) -> Handled<bool> {
    let pairs = cx.acls.pairs();
    let now = cx.now / 1000;
    let place = |pair: &Pair<'_>| key("pair", &id(pair.source, pair.destination));
    let reporter = if cx.acls.confines(cx.sender) { cx.sender.host_tag() } else { None };
    let mut used = reporter.and_then(|host| pairs.shares(now).remove(&host)).unwrap_or(0);
    let used_before = used;
    let mut ops: Vec<Op> = Vec::new();
    for pair in pairs.changes(seen, now) {
        let host = match pairs.get(&pair, now) {
            Some(known) => known.host,
            None if reporter.is_some() && used >= MAX_PAIRS_PER_HOST => continue,
            None => {
                used += 1;
                reporter
            }
        };
        let record = PairRecord { times: pair.times, host };
        ops.push(cx.put("pair", &id(pair.source, pair.destination), &record));
    }
    if ops.is_empty() {
        return commit(ops);
    }
    let written: BTreeSet<Key> = ops.iter().map(|op| op.key.clone()).collect();
    let expired = pairs.expired(now).map(|pair| place(&pair));
    // Allow at least as many deletions as writes, so that the stored pairs never exceed their
    // limit.
    let most = written.len().max(MAX_REMOVED_PAIRS);
    ops.extend(expired.filter(|key| !written.contains(key)).take(most).map(delete));
    if used > used_before {
        ops.extend(reporter.map(|host| guard(cx, host)));
    }
    commit(ops)
}
