//! Keeps a client's services in DNS during `join -rotate`, and a host working during a rekeying.
//!
//! The old token is void at once. The gossip credential that it has obtained counts a little
//! longer, because the agent needs a moment to notice its new secrets and to sign with them.

use super::encoding::save_revocation;
use crate::{
    access::{AclState, revocations::Revocation},
    state::{Op, State},
};

/// How long the old credential counts. Neither the host nor a thief of its token can extend that.
const HANDOVER_MS: u64 = 15_000;

/// The operations that end the chosen handovers.
pub(super) fn end(
    state: &State,
    acls: &AclState,
    is_chosen: impl Fn(&Revocation) -> bool,
) -> Vec<Op> {
    let mut ops = Vec::new();
    for (accessor, old) in &acls.revoked().by_accessor {
        if old.handover.is_some() && is_chosen(old) {
            let new = Revocation { handover: None, successor: None, ..old.clone() };
            ops.extend(save_revocation(state, accessor, &new));
        }
    }
    ops
}

/// The operations that end the handovers whose time is over, also if the clock was set back.
pub(crate) fn end_handovers(state: &State, acls: &AclState, now: u64) -> Vec<Op> {
    end(state, acls, |one| one.handover.is_some_and(|since| since.abs_diff(now) >= HANDOVER_MS))
}
