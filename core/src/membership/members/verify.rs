//! Which claims an enforcing node believes.

use alloc::sync::Arc;

use super::{MemberChange, Members};
use crate::{
    identity::NodeId,
    membership::context::{Context, Origin},
    merge::{Order, compare},
    record::{State, Statement},
    signed::{Identity, Reason, Subject, Verifier, member::authenticate},
    wire::Packed,
};

impl Members {
    /// Checks that a claim is authentic, and that its credential is still valid.
    pub(crate) fn check(&self, verifier: &Verifier, claim: &Packed) -> Result<Identity, Reason> {
        let known = self.claim(claim.id()).or_else(|| self.last_claim(claim.id()));
        let identity = authenticate(&verifier.authority, claim, known.map(|known| &**known))?;
        if verifier.is_revoked(claim.id(), &identity) {
            return Err(Reason::Revoked);
        }
        Ok(identity)
    }

    /// Why this node refuses a claim. `None` if the claim is valid, or if nothing is enforced.
    pub(crate) fn objection(&self, cx: &Context, claim: &Packed) -> Option<Reason> {
        self.check(cx.enforced()?, claim).err()
    }

    /// Whether a claim may be compared with the known one. Every claim passes here first, also one
    /// about this node.
    pub(crate) fn believes(&self, cx: &mut Context, claim: &Packed, origin: Origin) -> bool {
        if cx.enforced().is_none() {
            return true;
        }
        // Most gossip repeats the known claim or an outdated one. That changes nothing about
        // another member, so it is not worth a verification.
        let known = self.claim(claim.id());
        let is_repeated = known.is_some_and(|known| **known == *claim);
        let is_outdated = known.is_some_and(|k| compare(k.rank(), claim.rank()) == Order::Older);
        if is_repeated || is_outdated && claim.id() != self.my_id() {
            return true;
        }
        let Some(reason) = self.objection(cx, claim) else {
            if claim.state() == State::Alive {
                cx.refusals.forget(claim.id(), &Subject::Member);
            }
            return true;
        };
        // Members that hear of an eviction or of the enforcement a moment later still report on
        // those that this node has dropped. That is no cause for alarm.
        let is_late_report = known.is_none()
            && claim.state() != State::Alive
            && matches!(reason, Reason::Unsigned | Reason::Revoked);
        if origin != Origin::Own && !is_outdated && !is_late_report {
            let name = known.map_or(&claim.record.name, |known| &known.record.name);
            let has_left = claim.state() == State::Left;
            let subject = if has_left { Subject::Leave } else { Subject::Member };
            cx.refuse(Some(claim.id()), Some(name), subject, reason);
        }
        false
    }

    /// Marks a member as left and pruned if this node would now refuse its stored claim.
    pub(crate) fn expel_if_refused(
        &mut self,
        cx: &mut Context,
        id: NodeId,
    ) -> Option<MemberChange> {
        let claim = Arc::clone(&self.get(id)?.claim);
        let reason = self.objection(cx, &claim)?;
        if claim.is_live() && reason != Reason::Revoked {
            cx.refuse(Some(id), Some(&claim.record.name), Subject::Member, reason);
        }
        let left = claim.restate(Statement::Left { by: self.my_id(), prune: true });
        Some(self.change(cx, &left, Origin::Stream { spread: false }))
    }

    /// Drops a member's tombstone if this node would now refuse the claim in it.
    pub(crate) fn forget_if_refused(&mut self, cx: &Context, id: NodeId) {
        if self.last_claim(id).is_some_and(|claim| self.objection(cx, claim).is_some())
            && let Some(tombstone) = self.tombstones.remove(&id)
        {
            self.tombstone_times.remove(&(tombstone.since, id));
        }
    }
}
