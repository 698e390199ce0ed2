//! The lease that lets one rotation of the gossip key run at a time. Two would remove each other's
//! new keys, which can leave members without a common one.

use serde::{Deserialize, Serialize};

use crate::access::{Access, Whole};
use crate::manage::{
    operation::{Handled, Step, commit},
    request::{PlanContext, content, delete, put},
};

/// The store key of the lease for gossip key rotations. It is outside `acl/`, so the lease is
/// neither in saved snapshots nor replicated to agents.
const KEY: &str = "key-rotation";
/// A lease expires this long after its last renewal. It also counts as expired if the renewal lies
/// this far in the future, as after a backward clock step.
const TTL_MS: u64 = 15_000;

/// The lease as it is stored, in JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Lease {
    holder: u64,
    /// When the lease was last taken or renewed, in milliseconds since 1970.
    renewed: u64,
}

/// Takes or renews the lease that a rotation of the gossip key needs. `holder` identifies the
/// rotation. Answers `false` if another rotation has the lease.
pub(in crate::manage) fn hold(cx: &PlanContext<'_>, holder: u64) -> Handled<bool> {
    cx.who.check_whole(Whole::Keyring, Access::Write)?;
    let entry = cx.state.own().get(KEY);
    let lasts = |lease: &Lease| lease.renewed.abs_diff(cx.now) < TTL_MS;
    if entry.map(content).filter(lasts).is_some_and(|lease| lease.holder != holder) {
        return Ok(Step::Done(Vec::new(), false));
    }
    commit(vec![put(KEY.into(), &Lease { holder, renewed: cx.now }, entry)])
}

/// Releases the lease, if `holder` has it.
pub(in crate::manage) fn release(cx: &PlanContext<'_>, holder: u64) -> Handled<bool> {
    cx.who.check_whole(Whole::Keyring, Access::Write)?;
    let own = cx.state.own().get(KEY).filter(|entry| content::<Lease>(entry).holder == holder);
    commit(Vec::from_iter(own.map(|_| delete(KEY.into()))))
}
